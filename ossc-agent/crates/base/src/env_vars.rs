//! The names of all `OSSC_*` environment variables, each declared once.
//!
//! Users set the variables at the top level of this module. So the names of those variables never change, and
//! docs/reference describes each variable. The variables in [`internal`] pass values between ossc's own processes.
//!
//! Below, `run` is the command `ossc-agent run`, which starts a user's program while the program's model downloads. The
//! *agent* is ossc's privileged service. A *store* is an object store such as S3.
//!
//! `cargo xtask lint` reports two mistakes: a name that is written as a string literal in another file, and a public
//! variable that the reference does not mention.
//!
//! ossc also has a small library that programs load through `LD_PRELOAD`, the *preloaded library*. That library has no
//! standard library and includes this source file, so this file may use only `core`.

use core::ffi::CStr;

// The source of the model.

/// The URL of the model, or several URLs separated by spaces or commas. Same as `--from`.
pub const OSSC_FROM: &str = "OSSC_FROM";

/// The store's endpoint. Same as `--endpoint`.
pub const OSSC_ENDPOINT: &str = "OSSC_ENDPOINT";

/// The store's region. Same as `--region`.
pub const OSSC_REGION: &str = "OSSC_REGION";

/// Patterns that select the files to load. Same as `--include`.
pub const OSSC_INCLUDE: &str = "OSSC_INCLUDE";

/// Patterns that select the files to skip. Same as `--exclude`.
pub const OSSC_EXCLUDE: &str = "OSSC_EXCLUDE";

/// The version of the OSS request signature, 4 or 1. Same as `--signature-version`.
pub const OSSC_SIGNATURE_VERSION: &str = "OSSC_SIGNATURE_VERSION";

/// Whether requests name the bucket in the host name or in the path. Same as `--addressing`.
pub const OSSC_ADDRESSING: &str = "OSSC_ADDRESSING";

/// Makes requests name the bucket in the path. Same as `--path-style`.
pub const OSSC_PATH_STYLE: &str = "OSSC_PATH_STYLE";

/// Makes the requester pay instead of the bucket's owner. Same as `--request-payer`.
pub const OSSC_REQUEST_PAYER: &str = "OSSC_REQUEST_PAYER";

/// The network interfaces to connect through, separated by commas. Same as `--nic`.
pub const OSSC_NIC: &str = "OSSC_NIC";

/// The HTTP proxy for requests to the store. Unlike the flag `--origin-proxy`, the variable may contain a password.
pub const OSSC_ORIGIN_PROXY: &str = to_str(secret::OSSC_ORIGIN_PROXY);

/// Overrides the address of Alibaba Cloud's metadata service.
pub const OSSC_ECS_METADATA_ENDPOINT: &str = "OSSC_ECS_METADATA_ENDPOINT";

/// Overrides the address of Alibaba Cloud's Security Token Service.
pub const OSSC_STS_ENDPOINT: &str = "OSSC_STS_ENDPOINT";

// Where and how the model is stored.

/// Overrides the location of the cache for models from stores.
pub const OSSC_CACHE_DIR: &str = "OSSC_CACHE_DIR";

/// Limits the size of that cache.
pub const OSSC_CACHE_SIZE: &str = "OSSC_CACHE_SIZE";

/// The directory for state that outlives a run, such as the order in which a program read its files. Same as
/// `--state-dir`.
pub const OSSC_STATE_DIR: &str = "OSSC_STATE_DIR";

/// Forbids requests to the store. Same as `--offline`.
pub const OSSC_OFFLINE: &str = "OSSC_OFFLINE";

/// Keeps files that were edited after they were loaded. Same as `--keep-edited`.
pub const OSSC_KEEP_EDITED: &str = "OSSC_KEEP_EDITED";

/// Replaces the loaded model even if the source is provably incomplete. Same as `--force-update`.
pub const OSSC_FORCE_UPDATE: &str = "OSSC_FORCE_UPDATE";

/// Keeps the model in memory instead of on the disk. Same as `--in-memory`.
pub const OSSC_IN_MEMORY: &str = "OSSC_IN_MEMORY";

/// The directory for a disk copy of a model that is kept in memory. Same as `--copy-dir`.
pub const OSSC_COPY_DIR: &str = "OSSC_COPY_DIR";

/// Whether `run` copies a model from memory into its directory. Same as `--disk-copy`.
pub const OSSC_DISK_COPY: &str = "OSSC_DISK_COPY";

/// Whether complete files are read into the page cache ahead of their readers. `false` is the same as `--no-warm`.
pub const OSSC_WARM: &str = "OSSC_WARM";

/// Whether a model counts as complete only when it is on the disk. `false` is the same as `--no-fsync`.
pub const OSSC_FSYNC: &str = "OSSC_FSYNC";

/// The path of a lock file that two containers of a pod share. A sidecar container uses the lock to hand its download
/// over to `run` in the other container.
pub const OSSC_SIDECAR_LOCK: &str = "OSSC_SIDECAR_LOCK";

// Monitoring.

/// The address that serves the live page, the status and the metrics. Same as `--http`.
pub const OSSC_HTTP: &str = "OSSC_HTTP";

/// Additional host names under which the live page may be requested. Same as `--http-host`.
pub const OSSC_HTTP_HOST: &str = "OSSC_HTTP_HOST";

/// A shell command that succeeds once the user's program is ready. Same as `ossc-agent trace --ready`.
pub const OSSC_READY_COMMAND: &str = "OSSC_READY_COMMAND";

// Peers, which are other nodes that download the same model and exchange its blocks.

/// The addresses of other nodes. Same as `--peers`.
pub const OSSC_PEERS: &str = "OSSC_PEERS";

/// The secret key that all nodes have in common. Setting it enables the exchange of blocks between nodes.
pub const OSSC_PEERS_KEY: &str = to_str(secret::OSSC_PEERS_KEY);

/// The path of a file that contains the shared key. Same as `--peers-psk-file`.
pub const OSSC_PEERS_PSK_FILE: &str = "OSSC_PEERS_PSK_FILE";

/// The address on which this node serves its peers. Same as `--peers-listen`.
pub const OSSC_PEERS_LISTEN: &str = "OSSC_PEERS_LISTEN";

/// The address at which other nodes reach this one. Same as `--peers-advertise`.
pub const OSSC_PEERS_ADVERTISE: &str = "OSSC_PEERS_ADVERTISE";

/// The cluster's name. Same as `--peers-cluster`.
pub const OSSC_PEERS_CLUSTER: &str = "OSSC_PEERS_CLUSTER";

/// This node's unique name. Same as `--peers-node`.
pub const OSSC_PEERS_NODE: &str = "OSSC_PEERS_NODE";

/// This node's zone. Same as `--peers-zone`.
pub const OSSC_PEERS_ZONE: &str = "OSSC_PEERS_ZONE";

/// Variables that only ossc's own processes and its tests set.
pub mod internal {
    // Between the processes of `run`.

    /// Tells a helper process what to do, as `NAME:PID`. `NAME` is the helper's role, and `PID` is the process id of
    /// the user's program.
    pub const OSSC_RUN_ROLE: &str = "OSSC_RUN_ROLE";

    /// The program's command line.
    pub const OSSC_RUN_COMMAND: &str = "OSSC_RUN_COMMAND";

    /// The descriptor of a file that lists the source's objects. `run` passes the descriptor to an agent that runs
    /// behind sudo.
    pub const OSSC_RUN_LISTING: &str = "OSSC_RUN_LISTING";

    /// The model version that `run` chose, as JSON. The program does not inherit it.
    pub const OSSC_RUN_VERSION: &str = "OSSC_RUN_VERSION";

    // For the preloaded library. Libraries of earlier releases read these names too, so they never change.

    /// The absolute path of the model directory.
    pub const OSSC_RUN_DIR: &str = "OSSC_RUN_DIR";

    /// The process id of the user's program. All descendants of the program inherit this variable.
    pub const OSSC_RUN_PID: &str = "OSSC_RUN_PID";

    /// The absolute path of the folder that shows a library of models. A further line has its path without links.
    pub const OSSC_RUN_VIEW: &str = "OSSC_RUN_VIEW";

    /// Lets open(2) return before a file is complete.
    ///
    /// This is set if the program maps or reads its weights through the C library. The preloaded library then waits for
    /// the bytes in those calls instead.
    pub const OSSC_LAZY_OPEN: &str = "OSSC_LAZY_OPEN";

    /// Identifies a program and its descendants, if the program loads the preloaded library without `run`.
    ///
    /// The value is the program's process id, a hyphen, and a secret random number.
    pub const OSSC_TREE: &str = "OSSC_TREE";

    // From the Python package.

    /// Keeps `download --cache` from pinning its model, because a program has asked for it, and not the user.
    pub const OSSC_UNPINNED: &str = "OSSC_UNPINNED";

    // Across an execve(2) of ossc itself.

    /// Set when the agent restarts itself. The value is the program's process id, or 0 if there is no program.
    pub const OSSC_RESTARTED: &str = "OSSC_RESTARTED";

    /// The original arguments as a JSON list. It is set when ossc restarts itself to remove the secret signatures of
    /// Azure's URLs from its command line.
    pub const OSSC_SIGNED_URLS: &str = super::to_str(super::secret::OSSC_SIGNED_URLS);

    // From ossc's Kubernetes volume driver (the CSI driver) to the agent that fills one volume.

    /// The prefix of all variables that the CSI driver sets. In a variable for one kind of store, the prefix is
    /// followed by the store's URL scheme and the name of a setting.
    pub const OSSC_VOLUME_: &str = "OSSC_VOLUME_";

    /// The model version that the agent must load.
    pub const OSSC_VOLUME_VERSION: &str = "OSSC_VOLUME_VERSION";

    /// The folder inside the volume that holds the model's files.
    pub const OSSC_VOLUME_FOLDER: &str = "OSSC_VOLUME_FOLDER";

    /// Other copies of the model on the node, one path per line.
    pub const OSSC_VOLUME_COPIES: &str = "OSSC_VOLUME_COPIES";

    /// The directories that a volume may name as its source, with everything below them. One path per line.
    pub const OSSC_VOLUME_ROOTS: &str = "OSSC_VOLUME_ROOTS";

    /// The path of a new file into which the agent writes its fatal error.
    pub const OSSC_VOLUME_ERROR_FILE: &str = "OSSC_VOLUME_ERROR_FILE";

    // Test hooks. Release builds ignore them.

    /// The value `off` disables the gate, which blocks readers until their bytes have arrived. Tests use this to
    /// prove that they can fail.
    pub const OSSC_TEST_GATE: &str = "OSSC_TEST_GATE";

    /// Changes how a node serves its peers: `owners-only`, or `lies` for wrong checksums.
    pub const OSSC_TEST_PEERS: &str = "OSSC_TEST_PEERS";

    /// The time at which all nodes start to load, in milliseconds since 1970.
    pub const OSSC_TEST_PEERS_START: &str = "OSSC_TEST_PEERS_START";
}

/// The variables that contain secrets. Their names are C strings, because ossc wipes the values through getenv(3).
pub mod secret {
    use core::ffi::CStr;

    /// See [`super::OSSC_ORIGIN_PROXY`].
    pub const OSSC_ORIGIN_PROXY: &CStr = c"OSSC_ORIGIN_PROXY";

    /// See [`super::OSSC_PEERS_KEY`].
    pub const OSSC_PEERS_KEY: &CStr = c"OSSC_PEERS_KEY";

    /// See [`super::internal::OSSC_SIGNED_URLS`].
    pub const OSSC_SIGNED_URLS: &CStr = c"OSSC_SIGNED_URLS";
}

/// Converts a name to a `&str`. It is called only for constants, so its panic would be a compile error.
const fn to_str(name: &CStr) -> &str {
    match name.to_str() {
        Ok(name) => name,
        Err(_) => panic!("the name of an environment variable is not UTF-8"),
    }
}
