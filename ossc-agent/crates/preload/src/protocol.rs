//! What the preloaded library and a download agree on.
//!
//! The name of an incomplete file is a symbolic link to `NAME/HIDDEN` and [`PLACEHOLDER_SUFFIX`], where `HIDDEN` is the relative path
//! of the hidden file. The link leads through itself, so each program gets ELOOP.
//!
//! A connection to [`SOCKET`] has one request: offset and length, as 64-bit numbers of this machine, the name of the hidden file, and
//! [`REQUEST_END`]. The answer is [`READY`] or [`FAILED`]. The connection closes without one when the file has its name, or when the
//! download ends. For a model in memory, the answer is [`PART_IN_MEMORY`] or [`WHOLE_IN_MEMORY`] instead, with a descriptor (SCM_RIGHTS).
//!
//! A complete file on a slow disk may be in memory, too. Its name in a request is its [`ColdFile`].
//!
//! Each downloader has a shared flock(2) of the folder of the hidden files, also while it waits to take over from another one. The
//! library repeats its request for as long as that lock exists.

use crate::env_vars;

/// Last byte of a request. The library of release 0.4 sends none, and gets no answer, because it would take any for [`READY`].
pub const REQUEST_END: u8 = 0;
/// The hidden file has the bytes of the request.
pub const READY: u8 = 1;
/// The download cannot get them.
pub const FAILED: u8 = 0;
/// The file that comes with the answer has the bytes of the request.
pub const PART_IN_MEMORY: u8 = 2;
/// It has all bytes, and has been compared with its checksum.
pub const WHOLE_IN_MEMORY: u8 = 3;
/// Offset and length of a request for no bytes, which is answered at once.
pub const NO_BYTES: [isize; 2] = [-1, 0];
/// End of the target of a placeholder.
pub const PLACEHOLDER_SUFFIX: &str = "/ossc-incomplete-file";
/// Name of the socket in the state directory, of the type `SOCK_SEQPACKET`.
pub const SOCKET: &str = "readers";
/// Set for a program that maps or reads its weights by the C library, so that their open(2) need not wait.
pub const LAZY_OPEN_VARIABLE: &str = env_vars::internal::OSSC_LAZY_OPEN;
/// Has the absolute path of the model directory of a load.
pub const MODEL_DIR_VARIABLE: &str = env_vars::internal::OSSC_RUN_DIR;
/// A smaller file is never in memory.
pub const MIN_ANONYMOUS_BYTES: u64 = 1 << 20;
/// Has the process id of the program of a load, in each of its processes.
pub const PROGRAM_VARIABLE: &str = env_vars::internal::OSSC_RUN_PID;
/// vLLM ends if an engine has no model after so many seconds, by default 600 (its `envs.py`). A load that does not
/// advance fails by itself, so a day is no limit.
pub const VLLM_READY_TIMEOUT: (&str, &str) = ("VLLM_ENGINE_READY_TIMEOUT_S", "86400");
/// The library starts the `ossc-agent` in its own folder, or else the first of these programs that exists.
pub const AGENTS: [&core::ffi::CStr; 3] =
    [c"ossc-agent", c"/usr/bin/ossc-agent", c"/usr/local/bin/ossc-agent"];

/// Names a complete file by what stat(2) says of it, so an edited or replaced file has another name.
#[derive(Debug, Clone, Copy)]
pub struct ColdFile {
    /// `st_dev`.
    pub device: u64,
    /// `st_ino`.
    pub inode: u64,
    /// `st_mtim`: seconds and nanoseconds.
    pub modified: [i64; 2],
}

impl core::fmt::Display for ColdFile {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let Self { device, inode, modified: [seconds, nanoseconds] } = self;
        write!(f, "{device}-{inode}-{seconds}-{nanoseconds}")
    }
}

/// The messages between the library and the coordinator of a process tree with the OSS Connector's variables.
///
/// The coordinator listens at an abstract address (unix(7)), with `SOCK_SEQPACKET`. A connection has one request: the
/// name of the tree, a space, `OSS_PATH`, [`tree::SEPARATOR`], one byte for the kind of access, eight random bytes that
/// change when the process executes another program, and the path below `MODEL_DIR`. The library of release 0.6 ends
/// its request before the separator.
///
/// The answer is one byte. Without one, the library asks again. A process that opens weights also gets a descriptor
/// (SCM_RIGHTS), whose lock keeps their version. A process keeps its first connection open, as a sign that the tree is alive.
pub mod tree {
    use crate::env_vars;

    /// Has the name of the tree: the id of its first process, a hyphen, and a secret random number.
    pub const VARIABLE: &str = env_vars::internal::OSSC_TREE;
    /// The variables that choose the files. Processes that differ in them have different coordinators.
    pub const SELECTING_VARIABLES: [&str; 5] = [
        "OSS_PATH",
        env_vars::OSSC_FROM,
        env_vars::OSSC_INCLUDE,
        env_vars::OSSC_EXCLUDE,
        "CONNECTOR_CONFIG_PATH",
    ];
    /// No variable and no path has this byte.
    pub const SEPARATOR: u8 = 0;
    /// The process examines a file, as stat(2) does.
    pub const LOOK: u8 = 1;
    /// It lists a folder, or has looked for a file that is absent.
    pub const LIST: u8 = 2;
    /// It has the path among its arguments, and has not reached its `main` yet.
    pub const START: u8 = 3;
    /// It opens the path.
    pub const OPEN: u8 = 4;
    /// An answer up to this one is the exit status of a start that has failed.
    pub const MAX_STATUS: u8 = 127;
    /// The model directory has all names.
    pub const READY: u8 = 128;
    /// The model directory has all names, and the program gets headers early.
    pub const READY_FOR_LAZY_OPEN: u8 = 129;
}

/// A message of the `run` of a running program, to the coordinator or to the library of release 0.5. A message may also
/// bring a descriptor, which the receiver keeps open.
pub mod attached {
    /// Further messages follow.
    pub const NOT_YET: u8 = 1;
    /// The model directory has all names.
    pub const READY: u8 = 2;
    /// The same, for a program that gets headers early.
    pub const READY_FOR_LAZY_OPEN: u8 = 3;
}
