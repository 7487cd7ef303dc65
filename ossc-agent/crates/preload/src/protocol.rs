//! Defines the messages between ossc's `LD_PRELOAD` library and the process that downloads a model.
//!
//! `ossc-agent run` can start a program before the program's model is complete. The library runs inside the program,
//! and makes it wait for missing bytes. The downloader writes each file as a *hidden file* in the state directory,
//! `.ossc`. When a file is complete, the downloader *publishes* it under its real name.
//!
//! # Placeholders
//!
//! Until then, the real name is a *placeholder*: a symbolic link that cannot be followed. So an access fails, and the
//! library reads the link to find the hidden file. The link's target is `NAME/HIDDEN` followed by
//! [`PLACEHOLDER_SUFFIX`], where `HIDDEN` is the relative path of the hidden file. `NAME` is the link's own name, so
//! the link is a loop, and accesses fail with ELOOP. In the cache of a model hub, [`DANGLING_PREFIX`] replaces `NAME`,
//! so accesses fail with ENOENT.
//!
//! # Requests
//!
//! Each connection to [`SOCKET`] carries one message, whose last byte gives its type. To wait for bytes, the library
//! sends:
//! 1. an offset and a length, as native 64-bit integers;
//! 2. the name of the hidden file;
//! 3. [`BYTES_REQUEST`].
//!
//! The answer is [`READY`] or [`FAILED`]. If the model is kept in memory, the answer is [`PART_IN_MEMORY`] or
//! [`WHOLE_IN_MEMORY`] instead, and carries a descriptor of the file in memory (`SCM_RIGHTS`).
//!
//! The connection closes without an answer when the file is published, or when the download ends. If the file is still
//! hidden, the library retries for as long as a downloader is alive. To show that it is alive, each downloader holds a
//! shared flock(2) on the folder of the hidden files. So does a downloader that is only waiting to take over.
//!
//! If the disk is slower than the network, a file that is complete on the disk may be downloaded into memory again.
//! Such a *cold* file has no placeholder and no hidden file, so a request names it by its [`ColdFile`].

use crate::env_vars;

/// The type of a request of the library.
pub const BYTES_REQUEST: u8 = 0;
/// The type of a request of another `run`, which follows the hash that identifies its load. The answer is [`READY`] if
/// the downloader has the same load, and otherwise [`FAILED`].
pub const JOIN_REQUEST: u8 = 1;
/// The hidden file contains the requested bytes.
pub const READY: u8 = 1;
/// The download cannot fetch the requested bytes.
pub const FAILED: u8 = 0;
/// The attached file contains the requested bytes.
pub const PART_IN_MEMORY: u8 = 2;
/// The attached file is complete and verified.
pub const WHOLE_IN_MEMORY: u8 = 3;
/// The file cannot be loaded, because the disk has no room for its model.
pub const NO_SPACE: u8 = 4;
/// The flags of a lazy descriptor: access mode 3, which grants neither reading nor writing (open(2)), and `O_DSYNC`.
///
/// Programs also use access mode 3 for devices, so `O_DSYNC` is added as a mark that only lazy descriptors have.
pub const LAZY_FLAGS: i32 = 0o10_003;
/// The offset and length with which the library asks only where a file is, and whether it is complete. The downloader
/// answers at once.
pub const NO_BYTES: [isize; 2] = [-1, 0];
/// The end of a placeholder's target.
pub const PLACEHOLDER_SUFFIX: &str = "/ossc-incomplete-file";
/// The beginning of a dangling placeholder's target. No file has this name.
pub const DANGLING_PREFIX: &str = "ossc-absent";
/// Name of the socket in the state directory, of the type `SOCK_SEQPACKET`.
pub const SOCKET: &str = "readers";
/// The environment variable that lets open(2) return before the weights are complete.
///
/// The wait then happens later, in read(2) or mmap(2). So the variable is set only for a program that makes these calls
/// through the C library, where the preloaded library can intercept them.
pub const LAZY_OPEN_VARIABLE: &str = env_vars::internal::OSSC_LAZY_OPEN;
/// The environment variable that holds the absolute path of the load's model directory.
pub const MODEL_DIR_VARIABLE: &str = env_vars::internal::OSSC_RUN_DIR;
/// What /proc shows before the name of a file in memory (`ossc_sys::anonymous_file`).
pub const ANONYMOUS_PREFIX: &str = "/memfd:ossc-model/";
/// The minimum size of a file in memory. Smaller files always stay on the disk.
pub const MIN_ANONYMOUS_BYTES: u64 = 1 << 20;
/// The environment variable with the process ID of the program that `run` started. All of its descendants inherit it.
pub const PROGRAM_VARIABLE: &str = env_vars::internal::OSSC_RUN_PID;
/// The variable and value that raise vLLM's startup timeout to one day.
///
/// vLLM exits if its engine is not ready after this many seconds, by default 600 (its `envs.py`). A stalled load fails
/// after a timeout of its own, so the long timeout does not make vLLM hang.
pub const VLLM_READY_TIMEOUT: (&str, &str) = ("VLLM_ENGINE_READY_TIMEOUT_S", "86400");
/// The paths at which the library looks for the `ossc-agent` executable, in order. Before these, the library tries its
/// own folder.
pub const AGENTS: [&core::ffi::CStr; 3] =
    [c"ossc-agent", c"/usr/bin/ossc-agent", c"/usr/local/bin/ossc-agent"];

/// Identifies a complete file by its stat(2) fields, so that an edited or replaced file does not match.
#[derive(Debug, Clone, Copy)]
pub struct ColdFile {
    /// `st_dev`.
    pub device: u64,
    /// `st_ino`.
    pub inode: u64,
    /// `st_mtim`: seconds and nanoseconds.
    pub modified: [i64; 2],
}

impl ColdFile {
    /// Whether two names of the form `DEVICE-INODE-SECONDS-NANOSECONDS` have the same device and inode.
    #[must_use]
    pub fn is_same_inode(name: &[u8], other_name: &[u8]) -> bool {
        let is_separator = |byte: &u8| *byte == b'-';
        name.split(is_separator).take(2).eq(other_name.split(is_separator).take(2))
    }
}

impl core::fmt::Display for ColdFile {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let Self { device, inode, modified: [seconds, nanoseconds] } = self;
        write!(f, "{device}-{inode}-{seconds}-{nanoseconds}")
    }
}

/// The further requests for a *view*, the folder that shows a library of models.
///
/// A view has the placeholders, the state directory and the socket of a model directory. But its files are never
/// published. Each hidden file is only a *stand-in*, which has the size and the time of its object, and no bytes. The
/// answers carry descriptors, as for a model in memory: of a file in the user's cache, or of a copy of its header.
///
/// A request for the whole file of a placeholder's stand-in opens that file, in the version that the process must get.
/// A lazy descriptor has a stand-in of its own, and so keeps its version.
pub mod view {
    use crate::env_vars;

    /// The environment variable with the path of the view. Each line is one spelling of it.
    pub const VARIABLE: &str = env_vars::internal::OSSC_RUN_VIEW;
    /// The beginning of a stand-in's name. No other hidden file has it.
    pub const STAND_IN_PREFIX: &str = "+";
    /// The offset and length that open a file lazily. The answer is [`super::PART_IN_MEMORY`] with a lazy descriptor,
    /// or the whole file.
    pub const LAZY_OPEN: [isize; 2] = [-2, 0];
    /// The offset and length that ask for a new listing of the source. In place of a hidden file, the request names the
    /// path below the view that is missing, or the folder that is about to be listed.
    pub const LISTING: [isize; 2] = [-3, 0];
}

/// The messages with which the library starts a download when the program was not started by `run`.
///
/// ossc can replace another model loader, the OSS Connector, whose users only set `LD_PRELOAD`, `OSS_PATH` and
/// `MODEL_DIR`. A *tree* is the first process with these variables, together with all its descendants. Each tree has a
/// *coordinator*, an `ossc-agent` process that starts the download.
///
/// The coordinator listens at an abstract address (unix(7)), with `SOCK_SEQPACKET`. Each connection sends one request,
/// which consists of:
/// 1. the name of the tree, a space, and the value of `OSS_PATH`;
/// 2. [`tree::SEPARATOR`];
/// 3. one byte for the kind of access;
/// 4. eight random bytes, which change when the process executes another program;
/// 5. the path below `MODEL_DIR`.
///
/// The answer is one byte. If no answer arrives, the library retries. A process that opens weights also receives a
/// descriptor (SCM_RIGHTS) with a lock, which prevents an update of the model. A process keeps its first connection
/// open, as a sign that the tree is alive.
pub mod tree {
    use crate::env_vars;

    /// The environment variable with the name of the tree: the ID of its first process, a hyphen, and a secret random
    /// number.
    pub const VARIABLE: &str = env_vars::internal::OSSC_TREE;
    /// The variables that choose the files. Processes that differ in them have different coordinators.
    pub const SELECTING_VARIABLES: [&str; 5] = [
        "OSS_PATH",
        env_vars::OSSC_FROM,
        env_vars::OSSC_INCLUDE,
        env_vars::OSSC_EXCLUDE,
        "CONNECTOR_CONFIG_PATH",
    ];
    /// The separator between fields. No environment variable or path can contain this byte.
    pub const SEPARATOR: u8 = 0;
    /// A kind of access: the process examines a file, as stat(2) does.
    pub const LOOK: u8 = 1;
    /// A kind of access: the process lists a folder, or did not find a file.
    pub const LIST: u8 = 2;
    /// A kind of access: the path is among the process's arguments, and the process's `main` has not started yet.
    pub const START: u8 = 3;
    /// A kind of access: the process opens the path.
    pub const OPEN: u8 = 4;
    /// Answers up to this value mean that the download failed to start. The answer is then the download's exit status.
    pub const MAX_STATUS: u8 = 127;
    /// Every file of the model is visible, or has a placeholder.
    pub const READY: u8 = 128;
    /// Like [`READY`], and the program may read headers early.
    pub const READY_FOR_LAZY_OPEN: u8 = 129;
}

/// The messages with which a downloader reports that it has started.
///
/// When the program is already running, the coordinator starts a `run` process that attaches to the program as its
/// downloader. That process sends these messages to the coordinator.
///
/// A message may carry a descriptor, which the receiver keeps open.
pub mod attached {
    /// Further messages follow.
    pub const NOT_YET: u8 = 1;
    /// Every file of the model is visible, or has a placeholder.
    pub const READY: u8 = 2;
    /// Like [`READY`], and the program may read headers early.
    pub const READY_FOR_LAZY_OPEN: u8 = 3;
}
