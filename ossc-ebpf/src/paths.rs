//! Classifies the paths that a traced program opens, and finds the weights among them.
//!
//! A trace of a program's startup shows when the program imports Python modules, waits for lock files, and reads
//! weights. The end of a path, such as `.pyc` or `.safetensors`, tells these cases apart. A file of weights is then
//! *watched*, which means that other eBPF programs report each access to the file. The watch begins before open(2)
//! returns, so no access is missed.
//!
//! The path is taken from the argument of open(2). The resolved path would not do: in the cache of a model hub,
//! `model.safetensors` is a link to a file that is named after its hash.

use core::mem::MaybeUninit;

use aya_ebpf::{
    helpers::{bpf_probe_read_user, generated},
    macros::tracepoint,
    programs::TracePointContext,
};
use ossc_common::{
    ATTEMPT_EXISTS, KIND_CALL, KIND_NO_BYTECODE, KIND_WEIGHTS, LOST_RECORDS, PATH_BYTECODE, PATH_BYTES,
    PATH_HUB_LOCK, PATH_LOCK, PATH_OTHER, PATH_SOURCE, PATH_WEIGHTS, Record,
};

use crate::filter::{NO_FILE, Thread, now_ns, watched};
use crate::kernel::{Address, file_of_descriptor, identity, inode_of_file, member, read};
use crate::maps::{LongRecord, RECORDS, WATCHED, count_loss, send, setting, wake};
use crate::syscall::{argument, result};
use crate::threads;

/// Stored in place of a thread's `PATH_` value after the thread has tried to open a placeholder.
///
/// A *placeholder* is a symbolic link that stands in for an incomplete file, and fails with `ELOOP`. ossc's
/// `LD_PRELOAD` library then opens the real file, whose path need not look like weights.
const BEHIND_PLACEHOLDER: u32 = u32::MAX;
/// Smaller files are not weights, whatever their names. Python's `.pth` files are an example.
const WEIGHTS_BYTES_MIN: u64 = 64 << 10;
/// A bit in a file id. It says that this module has found the file, and that user space did not supply the id.
const FOUND: u32 = 1 << 31;
/// Error numbers from include/uapi/asm-generic/errno-base.h and errno.h.
const ENOENT: u64 = 2;
const EEXIST: u64 = 17;
const ELOOP: u64 = 40;
#[expect(clippy::cast_possible_truncation, reason = "the length is small")]
const PATH_LIMIT: u32 = PATH_BYTES as u32;

#[tracepoint]
pub(crate) fn openat_enter(ctx: TracePointContext) -> Option<()> {
    enter(argument::<1>(&ctx) as Address)
}

#[tracepoint]
pub(crate) fn open_enter(ctx: TracePointContext) -> Option<()> {
    enter(argument::<0>(&ctx) as Address)
}

/// Reports a mkdir(2), which can mark the end of a compilation.
///
/// After Python has compiled a module, it may have to create the folder for the bytecode.
#[tracepoint]
pub(crate) fn mkdir_enter(_ctx: TracePointContext) -> Option<()> {
    other_call()
}

/// Reports that the current thread enters a call that does not open a file.
pub(crate) fn other_call() -> Option<()> {
    threads::current()?;
    send(&call(PATH_OTHER));
    Some(())
}

/// Creates the record of a call with this `PATH_` value.
#[inline(always)]
fn call(path: u32) -> Record {
    Record { address: path.into(), ..Thread::current().record(NO_FILE, KIND_CALL) }
}

/// Classifies and reports the path of an open(2). `path` is an address in user memory.
#[inline(always)]
fn enter(path: Address) -> Option<()> {
    // The state of this thread, which exists only if the thread is traced.
    let activity = threads::current()?;

    let mut copy = MaybeUninit::<[u8; PATH_BYTES]>::uninit();
    // SAFETY: the buffer has this size, and the helper checks the address itself.
    let length =
        unsafe { generated::bpf_probe_read_user_str(copy.as_mut_ptr().cast(), PATH_LIMIT, path.cast()) };
    // `length` includes the NUL. `classify` needs at least four characters, and a path that fills the buffer may have
    // been cut off.
    let length = usize::try_from(length).ok().filter(|length| (5..PATH_BYTES).contains(length));
    let kind = length.and_then(|length| classify(path, length - 1)).unwrap_or(PATH_OTHER);

    // Remember the kind for `exit`. But keep `BEHIND_PLACEHOLDER` while the library opens the real file.
    if kind != PATH_OTHER || activity.path != BEHIND_PLACEHOLDER {
        activity.path = kind;
    }
    // The thread has moved on, so its next sleep no longer counts as a wait for the model.
    activity.awaits_model = 0;

    // The kinds from `PATH_WEIGHTS` upwards are weights and lock files. Only their paths are sent.
    if kind >= PATH_WEIGHTS {
        send_path(kind, copy.as_ptr().cast());
    } else {
        send(&call(kind));
    }
    Some(())
}

/// Sends the record of a call, followed by a path from kernel memory.
///
/// The record is built in the ring buffer, because the stack is too small for it.
#[inline(always)]
fn send_path(kind: u32, path: Address) {
    let Some(mut entry) = RECORDS.reserve::<LongRecord>(0) else {
        count_loss(LOST_RECORDS);
        return;
    };

    // SAFETY: the entry is reserved for this program, and any bytes are a valid one.
    let LongRecord { record, bytes: to } = unsafe { entry.assume_init_mut() };
    *record = call(kind);
    // SAFETY: the buffer has this size, and the helper checks the address itself.
    unsafe { generated::bpf_probe_read_kernel_str(to.as_mut_ptr().cast(), PATH_LIMIT, path.cast()) };

    entry.submit(wake(now_ns()).into());
}

/// Returns the `PATH_` value of a path that has `length` bytes before its NUL.
#[inline(always)]
fn classify(path: Address, length: usize) -> Option<u32> {
    let end = path.wrapping_add(length);
    // SAFETY: the helper checks the address itself.
    // `before(n)` returns the four bytes that begin `n` bytes before the end of the path.
    let before = |bytes| unsafe { bpf_probe_read_user::<[u8; 4]>(end.wrapping_sub(bytes).cast()) }.ok();
    let has_slash_before = |bytes| bytes <= length && matches!(before(bytes), Some([b'/', ..]));
    // `huggingface_hub` names its lock files `HASH.lock`, with 64 (SHA-256) or 40 (SHA-1) hexadecimal digits. The slash
    // and `.lock` add 6 bytes.
    let is_blob_lock = || has_slash_before(70) || has_slash_before(46);

    let kind = match &before(4)? {
        [_, b'.', b'p', b'y'] => PATH_SOURCE,
        b".pyc" => PATH_BYTECODE,
        // `sors` is the end of `.safetensors`.
        b"sors" | b"gguf" | b"onnx" | b".bin" | b".pth" | [_, b'.', b'p', b't'] => PATH_WEIGHTS,
        b"lock" if is_blob_lock() => PATH_HUB_LOCK,
        b"lock" => PATH_LOCK,
        _ => PATH_OTHER,
    };
    Some(kind)
}

/// Handles the result of an open(2).
#[inline(always)]
pub(crate) fn exit(ctx: &TracePointContext) -> Option<()> {
    let activity = threads::current()?;
    // At this tracepoint, "argument 0" is the call's result. A failed call returns the negated error number.
    let errno = argument::<0>(ctx).wrapping_neg();

    match (activity.path, errno) {
        (PATH_BYTECODE, ENOENT) => send(&Thread::current().record(NO_FILE, KIND_NO_BYTECODE)),
        (PATH_LOCK, EEXIST) => threads::report_lock_attempt(ATTEMPT_EXISTS),
        (PATH_WEIGHTS, ELOOP) => activity.path = BEHIND_PLACEHOLDER,
        (PATH_WEIGHTS | BEHIND_PLACEHOLDER, _) => {
            let file = file_of_descriptor(result(ctx)?)?;
            watch(inode_of_file(file)?)?;
            activity.path = PATH_OTHER;
        }
        _ => {}
    }
    Some(())
}

/// Watches a `struct file` if it is a model file in anonymous memory.
///
/// A program receives such a file without calling open(2). The file's name is `memfd:ossc-model/NAME`
/// (ossc-agent/crates/sys/src/anonymous_file.rs).
#[inline(always)]
pub(crate) fn watch_if_in_memory(file: Address, inode: Address) -> Option<u32> {
    const PREFIX: &[u8; 16] = b"memfd:ossc-model";

    // Go on only if a startup is being traced and the file has no hard links, as is true of anonymous memory.
    if setting!(starts) == 0 || member::<u32>(inode, setting!(offsets.inode_links))? != 0 {
        return None;
    }

    let dentry: Address = member(file, setting!(offsets.file_dentry))?;
    let name: Address = member(dentry, setting!(offsets.dentry_name))?;
    if read::<u128>(name)? != u128::from_ne_bytes(*PREFIX) {
        return None;
    }

    send_path(PATH_WEIGHTS, name);
    threads::current()?.path = PATH_OTHER;
    watch(inode)
}

/// Watches a file unless it is too small to be weights. Returns its file id.
#[inline(always)]
fn watch(inode: Address) -> Option<u32> {
    let size: u64 = member(inode, setting!(offsets.inode_size))?;
    if size < WEIGHTS_BYTES_MIN {
        return None;
    }

    // Mix the id from the inode number and the device. A counter would need an atomic increment that returns its value,
    // which Linux 5.10 lacks.
    let key = identity(inode)?;
    #[expect(clippy::cast_possible_truncation, reason = "the lower half tells the files of a model apart")]
    let new_id = (key.number as u32 ^ key.device.rotate_left(7)) | FOUND;
    let file = watched(inode).unwrap_or(new_id);

    WATCHED.insert(&key, &file, 0).ok()?;
    send(&Record { length: size, ..Thread::current().record(file, KIND_WEIGHTS) });
    Some(file)
}
