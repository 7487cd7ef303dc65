//! Checks how other programs on this machine affect a download.
//!
//! `ossc-agent doctor` looks for three things that interfere with the [gate](ossc_gate):
//! - Virus scanners receive descriptors of opened files through fanotify(7). The agent cannot block reads through such
//!   a descriptor, so a scanner sees zeros in an incomplete file.
//! - The agent may be unable to see the system calls of other users. Their open(2) then waits for the whole file.
//! - A killed agent may have left a [kernel lock](ossc_bpf::lock) behind, which makes reads of incomplete files fail.

use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use nix::unistd::geteuid;

use super::report::Check;
use ossc_base::error_chain;
use ossc_bpf::lock::Leftovers;
use ossc_gate::HiddenReaders;
use ossc_modeldir::STATE_DIR;
use ossc_sys::privileges;
use ossc_sys::procfs::{self, FanotifyGroup, FanotifyMark, MarkedObject};

const SCANNERS: &str = "scanners";
/// The flags `FAN_REPORT_FID`, `FAN_REPORT_DIR_FID` and `FAN_REPORT_NAME`. A fanotify group (a listener) with one of
/// these flags receives events without descriptors.
const FID_FLAGS: u32 = 0xe00;
/// The flag with which a fanotify group watches all files of a directory.
///
/// The agent watches only single files and never sets this flag. So an agent is not mistaken for a scanner.
const FAN_EVENT_ON_CHILD: u64 = 0x0800_0000;

fn scanners() -> Check {
    let found = suspected_scanners();
    if found.is_empty() {
        return Check::ok(SCANNERS, "no other program receives opened files");
    }

    let advice = "a virus scanner sees zeros in incomplete model files, and accepts them: exempt the model directory, \
                  and scan it after the load (docs/concepts/security.md)";
    Check::warn(SCANNERS, format!("programs with fanotify marks: {}", found.join(", ")), advice)
}

/// Returns the name and pid of each process that looks like a virus scanner (see [`reports_descriptors`]).
fn suspected_scanners() -> Vec<String> {
    let processes = procfs::process_ids().unwrap_or_default().into_iter();
    let found = processes.filter(|pid| procfs::fanotify_groups(*pid).iter().any(reports_descriptors));
    found.map(|pid| format!("{} ({pid})", procfs::name_of(pid).unwrap_or_default())).collect()
}

/// Whether the group receives descriptors of all files in a directory, mount or file system.
fn reports_descriptors(group: &FanotifyGroup) -> bool {
    let covers_many_files = |mark: &FanotifyMark| {
        matches!(mark.object, MarkedObject::Mount | MarkedObject::FileSystem)
            || mark.mask & FAN_EVENT_ON_CHILD != 0
    };
    let receives_descriptors = group.flags & FID_FLAGS == 0;
    receives_descriptors && group.marks.iter().any(covers_many_files)
}

const OTHER_USERS: &str = "other users";
/// User and group `nobody` (`overflowuid` in proc_sys_kernel(5)).
const NOBODY: u32 = 65534;

/// Checks whether the agent can see the system calls of other users' processes.
///
/// The check tries to read the current system call of such a process, on a thread with the capabilities of the agent's
/// fanotify thread. For this purpose, it starts a process as the user `nobody`. The packaged systemd unit and pods do
/// not permit that, so the check then uses a process that is already running.
///
/// Returns `None` if the agent cannot see the system calls of any process. The checks named `privileges` and `gate`
/// report that case.
fn other_users() -> Option<Check> {
    if matches!(HiddenReaders::find(), Some(HiddenReaders::NoCapability | HiddenReaders::Yama)) {
        return None;
    }

    let child = start_as_nobody().ok();
    let child_pid = child.as_ref().map(Child::id);
    let candidates = child_pid.into_iter().chain(procfs::process_ids().unwrap_or_default());

    let inspect_first = move || candidates.filter_map(inspect).next();
    let check = match privileges::spawn("ossc-doctor", privileges::caller_inspection(), inspect_first) {
        Ok(thread) => thread.join().unwrap_or_default(),
        Err(_) => None,
    };

    if let Some(mut child) = child {
        // `wait` closes the child's input, so the child exits. Its status does not matter.
        child.wait().ok();
    }

    let not_tried = || Check::ok(OTHER_USERS, "not tried, because no process of another user was found");
    Some(check.unwrap_or_else(not_tried))
}

/// Starts cat(1) as the user `nobody`, and waits until cat has echoed a byte.
///
/// The echo proves that execve(2) has finished. Until then, /proc may not show the process as belonging to its new
/// user.
fn start_as_nobody() -> io::Result<Child> {
    let mut command = Command::new("cat");
    command.env_clear().uid(NOBODY).gid(NOBODY).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn()?;

    if let Some(input) = &mut child.stdin
        && let Some(output) = &mut child.stdout
    {
        // Ignore a failure. If the child does not answer, it has exited, and `inspect` skips it.
        drop(input.write_all(b"?").and_then(|()| output.read_exact(&mut [0])));
    }
    Ok(child)
}

/// Tries to read the current system call of a process. Returns `None` if the process belongs to this user or to root,
/// or if it has exited.
fn inspect(pid: u32) -> Option<Check> {
    let user = procfs::user_of(pid).ok()?;
    let is_root = user == 0;
    if is_root || user == geteuid().as_raw() {
        return None;
    }

    match procfs::thread_state(pid) {
        Ok(_) => Some(Check::ok(
            OTHER_USERS,
            format!("the agent sees the system calls of process {pid} of user {user}"),
        )),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Some(Check::warn(
            OTHER_USERS,
            format!(
                "open(2) of user {user} waits for the whole file: cannot read /proc/{pid}/syscall: {error}"
            ),
            HiddenReaders::advice_when_denied(),
        )),
        Err(_) => None,
    }
}

const LEFTOVER_LOCKS: &str = "leftover locks";

/// Reports the kernel locks that killed agents have left behind, and removes the locks whose files are gone.
fn leftover_locks() -> Check {
    let leftovers = match Leftovers::remove_unneeded(STATE_DIR) {
        Ok(leftovers) => leftovers,
        Err(error) => {
            return Check::warn(
                LEFTOVER_LOCKS,
                error_chain(&error),
                "run `ossc-agent hide` as root on the node",
            );
        }
    };

    let kept = leftovers.kept().map(|(lock, model_dir)| match model_dir {
        Some(model_dir) => format!("{} for {}", lock.display(), model_dir.display()),
        None => lock.display().to_string(),
    });
    let kept: Vec<_> = kept.collect();

    if !kept.is_empty() {
        return Check::warn(
            LEFTOVER_LOCKS,
            format!("kernel locks of killed agents refuse incomplete files: {}", kept.join(", ")),
            "start these agents again, or stop the readers and run `ossc-agent hide` as root on the node",
        );
    }

    match leftovers.removed.len() {
        0 => Check::ok(LEFTOVER_LOCKS, "no killed agent has left a kernel lock"),
        removed => Check::ok(
            LEFTOVER_LOCKS,
            format!("kernel locks removed, because their files are gone: {removed}"),
        ),
    }
}

/// Returns all checks about other programs.
pub(super) fn checks() -> Vec<Check> {
    let mut checks = vec![scanners()];
    if let Some(check) = other_users() {
        checks.push(check);
    }
    checks.push(leftover_locks());
    checks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scanners_are_told_from_agents_and_from_watchers_of_names() {
        let inode = MarkedObject::Inode { device: 0x80_0013, number: 0x4f969 };
        let mark = |object, mask| vec![FanotifyMark { object, mask }];
        for (flags, marks, expected) in [
            (0x4, mark(MarkedObject::Mount, 0x1_0000), true),
            (0x4, mark(MarkedObject::FileSystem, 0x1_0000), true),
            (0x4, mark(inode, 0x801_0000), true),
            (0x38, mark(inode, 0x11_0000), false),
            (0xe00, mark(MarkedObject::Mount, 0x1_0000), false),
            (0x4, Vec::new(), false),
        ] {
            let group = FanotifyGroup { flags, marks };
            assert_eq!(reports_descriptors(&group), expected, "{group:?}");
        }
    }
}
