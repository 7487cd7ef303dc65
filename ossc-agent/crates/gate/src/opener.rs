//! Decides which open(2) calls must wait until the whole file is downloaded.
//!
//! With fanotify's pre-content events, the kernel reports each read before it happens, and the gate holds the read
//! until its bytes have arrived. So an open(2) normally continues at once. It must wait in three cases:
//! - The program's later accesses would send no events.
//! - The program searches files for holes, and would skip the bytes that have not arrived.
//! - The agent cannot see the program's system calls.
//!
//! `event_loop` calls this module.

use std::collections::HashSet;
use std::io;
use std::os::fd::BorrowedFd;

use super::visibility::HiddenReaders;
use ossc_sys::{mounts, procfs};

/// Process names of the programs whose open(2) waits for the whole file (proc_pid_comm(5), at most 15 bytes).
///
/// Some of these programs search for holes in the files that they copy. The kernel lock would kill them for that, like any
/// other program, so the wait is what lets them succeed. The others attach a file to a loop device, whose reads send no
/// events. docs/reference/readers.md has the same list.
const WHOLE_FILE_PROGRAMS: [&str; 18] = [
    // Programs that archive or copy files. They find holes with SEEK_HOLE, SEEK_DATA or FIEMAP.
    "tar",
    "bsdtar",
    "bsdcpio",
    "cp",
    "mv",
    "install",
    "borg",
    // Programs that handle disk images. They find holes with the same calls.
    "qemu-img",
    "qemu-nbd",
    "qemu-system-x86",
    "qemu-system-aar",
    "mke2fs",
    "mkfs.ext4",
    // Programs that attach loop devices.
    "losetup",
    "mount",
    "udisksd",
    "cryptsetup",
    "systemd-dissect",
];

/// Decides for each open(2) whether it must wait for the whole file.
#[derive(Debug, Default)]
pub(super) struct OpenPolicy {
    /// Unique ids of the mounts that `is_in_mount_table` has already found, so that each is looked up only once.
    known_mounts: HashSet<u64>,
    /// Whether the agent has warned that it cannot see the system calls of some programs.
    warned: bool,
}

impl OpenPolicy {
    /// Returns why this open(2) must wait for the whole file, or `None` if it may continue. `file` is the descriptor of
    /// the event.
    pub(super) fn whole_file_reason(&mut self, file: BorrowedFd<'_>, pid: u32) -> Option<String> {
        // The kernel reports the pid 0 for a process outside of the agent's pid namespace.
        if pid == 0 {
            self.warn_once(HiddenReaders::PidNamespace.advice(), None);
            return Some("the program is outside of the agent's pid namespace".into());
        }

        // `thread_state` is called only because it fails if the agent may not see the program's system calls. An error
        // of either check makes the open(2) wait.
        let is_ordinary_mount = procfs::thread_state(pid).and_then(|_| self.is_in_mount_table(file, pid));
        match is_ordinary_mount {
            Ok(true) => {}
            // A mapping through an overlay sends no event.
            Ok(false) => return Some("the file is opened through an overlay mount".into()),
            Err(error) => {
                // A process that has just exited causes other errors, which need no warning.
                if error.kind() == io::ErrorKind::PermissionDenied {
                    self.warn_once(HiddenReaders::advice_when_denied(), Some(error));
                }
                return Some("the agent may not see the system calls of the program".into());
            }
        }

        // If the process name cannot be read, let the open(2) continue.
        let name = procfs::name_of(pid).ok()?;
        if WHOLE_FILE_PROGRAMS.contains(&name.as_str()) {
            Some(format!("{name} may search for holes or attach a loop device"))
        } else {
            None
        }
    }

    /// Whether the file was opened through an ordinary mount, and not through an overlay file system.
    ///
    /// An overlay opens the underlying files through an internal mount of its own. Unlike an ordinary mount, that mount
    /// is not listed in any mount table (/proc/PID/mountinfo).
    fn is_in_mount_table(&mut self, file: BorrowedFd<'_>, pid: u32) -> io::Result<bool> {
        let mount = mounts::unique_mount_id(file)?;
        if self.known_mounts.contains(&mount) {
            return Ok(true);
        }

        let is_listed = mounts::is_in_mount_table(file, pid)?;
        if is_listed {
            self.known_mounts.insert(mount);
        }
        Ok(is_listed)
    }

    /// Warns that some programs wait in open(2) and not in their individual reads. Only the first call logs anything.
    fn warn_once(&mut self, advice: &str, error: Option<io::Error>) {
        if self.warned {
            return;
        }
        self.warned = true;

        let error = error.map(tracing::field::display);
        tracing::warn!(
            event = "reader_hidden",
            error,
            "open(2) of some programs waits for the whole file; hint: {advice}"
        );
    }
}
