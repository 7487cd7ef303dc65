//! Checks that the gate could see the system calls of other users.
//!
//! The check inspects a process of another user, on a thread with the gate's capabilities. The packaged unit and a pod may not
//! change their user, so there it takes a process that runs on the machine anyway.

use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use nix::unistd::geteuid;

use super::report::Check;
use ossc_gate::HiddenReaders;
use ossc_sys::{privileges, procfs};

const NAME: &str = "other users";
/// User and group `nobody` (`overflowuid` in proc_sys_kernel(5)).
const NOBODY: u32 = 65534;

/// `None` if the readers of all users are hidden, which the checks of the privileges and of the gate report.
pub(super) fn check() -> Option<Check> {
    if matches!(HiddenReaders::find(), Some(HiddenReaders::NoCapability | HiddenReaders::Yama)) {
        return None;
    }
    let child = start_as_nobody().ok();
    let own = child.as_ref().map(Child::id);
    let candidates = own.into_iter().chain(procfs::process_ids().unwrap_or_default());
    let inspect = move || candidates.filter_map(inspect).next();
    let thread = privileges::spawn("ossc-doctor", privileges::caller_inspection(), inspect);
    let found = thread.ok().and_then(|thread| thread.join().ok()?);
    // `wait` closes the input of the child, which then ends.
    drop(child.map(|mut child| child.wait()));
    Some(found.unwrap_or_else(|| Check::ok(NAME, "not tried, because no process of another user was found")))
}

/// Starts cat(1), and waits for its first answer: a process becomes visible to its user late in execve(2).
fn start_as_nobody() -> io::Result<Child> {
    let mut command = Command::new("cat");
    command.env_clear().uid(NOBODY).gid(NOBODY).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.spawn()?;
    if let Some((input, output)) = child.stdin.as_mut().zip(child.stdout.as_mut()) {
        // A child that does not answer has ended, and `inspect` skips it.
        drop(input.write_all(b"?").and_then(|()| output.read_exact(&mut [0])));
    }
    Ok(child)
}

/// `None` for a process of this user or of root, and for one that has ended.
fn inspect(pid: u32) -> Option<Check> {
    let user = procfs::user_of(pid).ok().filter(|user| ![0, geteuid().as_raw()].contains(user))?;
    match procfs::thread_state(pid) {
        Ok(_) => {
            Some(Check::ok(NAME, format!("the agent sees the system calls of process {pid} of user {user}")))
        }
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Some(Check::warn(
            NAME,
            format!(
                "open(2) of user {user} waits for the whole file: cannot read /proc/{pid}/syscall: {error}"
            ),
            HiddenReaders::advice_when_denied(),
        )),
        Err(_) => None,
    }
}
