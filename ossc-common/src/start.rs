//! Records that explain a start: the states of threads, and the files that they open. The programs send them only with
//! `Settings::starts`.

/// A thread has a new state: `address` is one of the `STATE_` values. `offset` and `length` have the name of its process.
pub const KIND_STATE: u32 = 12;
/// A thread begins an open(2), a mkdir(2), or the mmap(2) of a watched file: `address` is one of the `PATH_` values. With
/// [`PATH_WEIGHTS`] and [`PATH_HUB_LOCK`], the path follows the record, in [`PATH_BYTES`] bytes that include a zero.
pub const KIND_CALL: u32 = 13;
/// A file of Python's bytecode does not exist, so the thread compiles the module next.
pub const KIND_NO_BYTECODE: u32 = 14;
/// The thread's last path of weights leads to the watched file `file`, which has `length` bytes.
pub const KIND_WEIGHTS: u32 = 15;
/// The thread listens on the TCP port `address`.
pub const KIND_LISTEN: u32 = 16;

/// The thread waits for the model: at a gate, in the preloaded library, or for a lock of a hub's client.
pub const STATE_MODEL: u32 = 0;
/// The thread waits for I/O (`io_schedule`, kernel/sched/core.c).
pub const STATE_DISK: u32 = 1;
/// The thread could run, but has no processor.
pub const STATE_RUNNABLE: u32 = 2;
/// The thread runs.
pub const STATE_RUNNING: u32 = 3;
/// The thread sleeps uninterruptibly, as for a journal or a share, but also for a lock of the kernel.
pub const STATE_BLOCKED: u32 = 4;
/// The thread sleeps for any other reason.
pub const STATE_ASLEEP: u32 = 5;
/// The thread has ended.
pub const STATE_ENDED: u32 = 6;

/// Any other path, or none.
pub const PATH_OTHER: u32 = 0;
/// The source of a Python module.
pub const PATH_SOURCE: u32 = 1;
/// The bytecode of a Python module.
pub const PATH_BYTECODE: u32 = 2;
/// A file of weights.
pub const PATH_WEIGHTS: u32 = 3;
/// huggingface_hub's lock of a blob.
pub const PATH_HUB_LOCK: u32 = 4;

/// Bytes of a path with its zero; a longer one counts as [`PATH_OTHER`]. The programs have it on their stack of 512 bytes.
pub const PATH_BYTES: usize = 320;
