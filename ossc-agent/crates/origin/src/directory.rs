//! Lists and reads a directory, usually on a shared file system (a *share*).
//!
//! A directory is the only kind of source that does not use HTTP. Files are opened only for reading, and only on the
//! threads of `thread_pool`. The code for the URLs and the settings of this kind of source is in
//! `sources/directory.rs`.

mod access;
mod file_reader;
mod listing;
mod thread_pool;

pub use self::access::DirectoryAccess;
pub(crate) use self::file_reader::FileReader;
pub(crate) use self::listing::{Directory, PROVIDER};
pub use self::thread_pool::MAX_PARALLEL_READS;
pub(crate) use self::thread_pool::ThreadPool;
