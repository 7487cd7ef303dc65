//! Lists and reads a directory, usually on a shared file system.
//!
//! This is the variant of `Source` without HTTP. Files are only opened for reading, and only by `thread_pool`. The URLs
//! and the settings of this kind of source are in `sources/directory.rs`.

mod access;
mod file_reader;
mod listing;
mod thread_pool;

pub use self::access::DirectoryAccess;
pub(crate) use self::file_reader::FileReader;
pub(crate) use self::listing::{Directory, PROVIDER};
pub use self::thread_pool::MAX_PARALLEL_READS;
pub(crate) use self::thread_pool::ThreadPool;
