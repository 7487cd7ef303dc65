//! Drops capabilities that are no longer needed, and hides secrets of the process.
//!
//! The agent, its gate, its probes and the keeper each need only a few capabilities (capabilities(7)), and give up the
//! rest as soon as possible.
//!
//! Capabilities belong to a thread, and a new thread inherits the capabilities of the thread that started it. So
//! [`spawn`] starts each long-lived thread with only the capabilities that it needs, and the main threads call
//! [`retain_capabilities`] when their set-up is done.
//!
//! docs/reference/privileges.md explains what each capability is for. If a capability cannot be dropped, that is only
//! logged, because the program works the same with the capability.

use std::ffi::{CStr, CString};
use std::thread::{self, JoinHandle};
use std::{io, ptr};

pub use caps::Capability;
use caps::{CapSet, CapsHashSet};
use nix::sys::prctl;
use nix::unistd::{self, User, getgrouplist};
use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::process::disable_core_files;

/// The capabilities that the agent keeps once the gate is running.
///
/// - `SYS_ADMIN`: the agent marks its own files with a `trusted.` attribute (xattr(7)).
/// - `DAC_OVERRIDE`, `FOWNER`: the model directory may belong to another user.
/// - `CHOWN`: new folders in a model hub's local cache must belong to the user of that cache.
/// - `LEASE`: a file lease shows whether any process has a file open (fcntl(2)). The file may belong to another user.
/// - `KILL`: the agent sends signals to the program that it has started, which may run as another user.
/// - `BPF`: before Linux 5.19, every access to the probes' maps needs a capability.
/// - `SYS_RESOURCE`: a restarted keeper asks the OOM killer to spare it.
/// - `SYS_PTRACE`, `DAC_READ_SEARCH`: threads that start later inherit these two. The gate needs both when it guards a
///   file again whose data was evicted. Further download threads need `DAC_READ_SEARCH`.
pub const AGENT: &[Capability] = &[
    Capability::CAP_SYS_ADMIN,
    Capability::CAP_DAC_OVERRIDE,
    Capability::CAP_DAC_READ_SEARCH,
    Capability::CAP_FOWNER,
    Capability::CAP_CHOWN,
    Capability::CAP_LEASE,
    Capability::CAP_KILL,
    Capability::CAP_BPF,
    Capability::CAP_SYS_PTRACE,
    Capability::CAP_SYS_RESOURCE,
];
/// The capabilities of the keeper. The keeper moves incomplete files out of the readers' view, checks whether they are
/// in use, and changes their owner to the user who owns a model hub's cache.
pub const KEEPER: &[Capability] = &[
    Capability::CAP_SYS_ADMIN,
    Capability::CAP_DAC_OVERRIDE,
    Capability::CAP_FOWNER,
    Capability::CAP_CHOWN,
    Capability::CAP_LEASE,
];
/// The capability of a thread that reads the files of any user into the page cache. Without this capability, mincore(2)
/// does not report which pages of these files are cached.
pub const WARMUP: &[Capability] = &[Capability::CAP_FOWNER];
/// The capability of a thread that uses the network. The thread reads credentials files, which may belong to another
/// user.
pub const FETCH: &[Capability] = &[Capability::CAP_DAC_READ_SEARCH];
/// The capability of the thread that reads the probes' records.
pub const PROBES: &[Capability] = &[Capability::CAP_BPF];
/// No capabilities, for a thread that only uses descriptors that are already open.
pub const NONE: &[Capability] = &[];

/// The capabilities of the gate, which reads /proc/PID/syscall to tell whether a reader maps or reads a file.
///
/// Reading /proc/PID/syscall needs the right to trace the reader (proc_pid_syscall(5)). The file also has mode 0400 and
/// belongs to the reader (fs/proc/base.c), so the gate needs `DAC_READ_SEARCH`. If the process lacks that capability,
/// the gate instead keeps the broader `DAC_OVERRIDE`, which container runtimes grant by default.
#[must_use]
pub fn caller_inspection() -> &'static [Capability] {
    if has(Capability::CAP_DAC_READ_SEARCH) {
        &[Capability::CAP_SYS_PTRACE, Capability::CAP_DAC_READ_SEARCH]
    } else {
        &[Capability::CAP_SYS_PTRACE, Capability::CAP_DAC_OVERRIDE]
    }
}

/// Whether this thread has a capability.
#[must_use]
pub fn has(capability: Capability) -> bool {
    caps::has_cap(None, CapSet::Effective, capability).unwrap_or(false)
}

/// Whether a set-user-ID program such as sudo would gain this capability if this thread started it. By default,
/// containers forbid such a gain.
#[must_use]
pub fn may_gain(capability: Capability) -> bool {
    prctl::get_no_new_privs() == Ok(false)
        && caps::has_cap(None, CapSet::Bounding, capability).unwrap_or(false)
}

/// Drops all capabilities of this thread except `kept`. The threads and programs that this thread starts cannot gain
/// other capabilities, whatever their user or file capabilities are (`PR_SET_NO_NEW_PRIVS`).
pub fn retain_capabilities(kept: &[Capability]) {
    if let Err(error) = try_retain_capabilities(kept) {
        tracing::warn!(
            event = "capabilities_not_dropped",
            %error,
            "cannot drop unneeded capabilities; the process continues with them"
        );
    }
}

fn try_retain_capabilities(kept: &[Capability]) -> Result<(), caps::errors::CapsError> {
    if let Err(error) = prctl::set_no_new_privs() {
        tracing::warn!(
            event = "no_new_privs_failed",
            %error,
            "cannot set PR_SET_NO_NEW_PRIVS; programs started from here could gain capabilities"
        );
    }

    let permitted = caps::read(None, CapSet::Permitted)?;
    let remaining: CapsHashSet =
        kept.iter().copied().filter(|capability| permitted.contains(capability)).collect();

    // Reduce the effective set first, because it must be a subset of the permitted set at every step.
    caps::set(None, CapSet::Effective, &remaining)?;
    caps::set(None, CapSet::Permitted, &remaining)?;
    caps::clear(None, CapSet::Inheritable)
}

/// Starts a thread that drops all of the caller's capabilities except `kept`.
pub fn spawn<T: Send + 'static>(
    name: &str,
    kept: &'static [Capability],
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        retain_capabilities(kept);
        run()
    })
}

/// Makes this thread access files as `user`, with that user's supplementary groups. New threads inherit these ids.
///
/// By default, only the effective ids change. With `all_ids`, the real and the saved ids change, too. A FUSE mount
/// without `allow_other` can be accessed only if all three ids match its owner (`fuse_allow_current_process()` in
/// fs/fuse/dir.c). The drawback is that the user can then send signals to this process (kill(2)).
pub fn access_files_as(user: u32, group: u32, all_ids: bool) -> io::Result<()> {
    // If neither source knows the user's groups, the thread gets no supplementary groups.
    let groups =
        groups_of_ancestor(user).unwrap_or_else(|| groups_of_account(user, group).unwrap_or_default());
    let groups: Vec<Gid> = groups.into_iter().map(Gid::from_raw_unchecked).collect();
    let group = Gid::from_raw_unchecked(group);
    let user = Uid::from_raw_unchecked(user);

    // Use the raw system calls, because the C library's wrappers would change all threads. The arguments are the real,
    // the effective and the saved id, and `None` leaves an id unchanged.
    set_thread_groups(&groups)?;
    set_thread_res_gid(all_ids.then_some(group), group, all_ids.then_some(group))?;
    set_thread_res_uid(all_ids.then_some(user), user, all_ids.then_some(user))?;

    // Changing ids resets the dumpable flag to the value of `fs.suid_dumpable`. That value may let the user trace the
    // thread (prctl(2)), so clear the flag again.
    Ok(prctl::set_dumpable(false)?)
}

/// The groups that the account database lists for `user`.
fn groups_of_account(user: u32, group: u32) -> Option<Vec<libc::gid_t>> {
    let Ok(Some(account)) = User::from_uid(user.into()) else { return None };
    let name = CString::new(account.name).ok()?;
    let groups = getgrouplist(&name, group.into()).ok()?;
    Some(groups.into_iter().map(unistd::Gid::as_raw).collect())
}

/// The supplementary groups of the nearest ancestor process that runs as `user` (proc_pid_status(5)).
///
/// These groups are more reliable than those in the account database, because the accounts may be in LDAP, which a
/// static build cannot query.
fn groups_of_ancestor(user: u32) -> Option<Vec<libc::gid_t>> {
    let mut pid = std::os::unix::process::parent_id();
    loop {
        let status = crate::procfs::read(pid, "status").ok()?;
        let numbers = |name| -> Option<Vec<u32>> {
            let line = crate::procfs::field(&status, name)?;
            line.split_whitespace().map(|number| number.parse().ok()).collect()
        };

        // The first number is the real user id. The loop ends above process 1, whose parent 0 has no status file.
        if numbers("Uid:")?.first() == Some(&user) {
            return numbers("Groups:");
        }
        pid = *numbers("PPid:")?.first()?;
    }
}

/// Hides the memory of this process from all users but root, because the memory contains keys.
///
/// This also hides most of what /proc shows of the process, and disables core files. Programs that this process starts
/// are not affected.
pub fn set_nondumpable() -> io::Result<()> {
    prctl::set_dumpable(false)?;
    disable_core_files()
}

/// Erases the values of these environment variables from /proc/PID/environ (proc_pid_environ(5)), and leaves them
/// empty. Call it after the values are copied, and before any other thread exists.
pub fn wipe_env_vars(names: &[&CStr]) {
    for name in names {
        // SAFETY: the name ends with a NUL, and no other thread changes the environment.
        let value = unsafe { libc::getenv(name.as_ptr()) };
        if value.is_null() {
            continue;
        }

        // SAFETY: getenv returned a C string.
        let length = unsafe { libc::strlen(value) };
        // SAFETY: exactly the bytes of that string, which lie in the writable block that the kernel made at exec.
        unsafe { ptr::write_bytes(value, 0, length) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_keeps_what_is_named_and_others_keep_theirs() {
        let before = caps::read(None, CapSet::Permitted).unwrap();
        let (inner, child) = std::thread::spawn(|| {
            retain_capabilities(&[Capability::CAP_FOWNER]);
            let inner = caps::read(None, CapSet::Permitted).unwrap();
            let child =
                std::process::Command::new("grep").args(["CapEff", "/proc/self/status"]).output().unwrap();
            (inner, String::from_utf8(child.stdout).unwrap())
        })
        .join()
        .unwrap();
        assert_eq!(inner, [Capability::CAP_FOWNER].into());
        assert_eq!(child.split_whitespace().last(), Some("0000000000000008"), "a program gets nothing back");
        assert_eq!(caps::read(None, CapSet::Permitted).unwrap(), before);
    }
}
