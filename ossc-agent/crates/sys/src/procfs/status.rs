//! Parser of /proc/PID/status (proc_pid_status(5)), for processes and threads.

use std::fmt::Display;
use std::io;

/// Signals of a thread. Signal N is bit N - 1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SignalMasks {
    /// Pending for the thread or for its process (`SigPnd`, `ShdPnd`).
    pub pending: u64,
    /// Blocked by the thread (`SigBlk`).
    pub blocked: u64,
    /// Handled by a function of the program (`SigCgt`).
    pub handled: u64,
}

/// The process that a thread belongs to (`Tgid`).
pub fn process_id_of(tid: u32) -> io::Result<u32> {
    parse_field(tid, &super::read(tid, "status")?, "Tgid", |value| value.parse().ok())
}

/// The parent of a process (`PPid`); 0 for the first one of the pid namespace.
pub fn parent_pid(pid: u32) -> io::Result<u32> {
    parse_field(pid, &super::read(pid, "status")?, "PPid", |value| value.parse().ok())
}

/// Whether a process exists and has not exited (`State`).
#[must_use]
pub fn is_alive(pid: u32) -> bool {
    let is_running = |state: &str| Some(!state.starts_with(['Z', 'X']));
    super::read(pid, "status")
        .and_then(|status| parse_field(pid, &status, "State", is_running))
        .unwrap_or(false)
}

/// Whether a process has `CAP_SYS_ADMIN`, and is in the pid namespace of this one and not in one below it (`CapEff`, `NSpid`).
pub fn is_local_administrator(pid: u32) -> io::Result<bool> {
    let has_one_id = |status: &str| parse_field(pid, status, "NSpid", |ids| Some(!ids.contains('\t')));
    let status = super::read(pid, "status")?;
    let capabilities = parse_field(pid, &status, "CapEff", |value| u64::from_str_radix(value, 16).ok())?;
    // If this process has several ids, /proc belongs to another namespace, and `pid` is another process there.
    Ok(has_one_id(&super::read(super::OWN, "status")?)?
        && has_one_id(&status)?
        && capabilities & caps::Capability::CAP_SYS_ADMIN.bitmask() != 0)
}

/// The signals of a thread, or of the first thread of a process.
pub fn signal_masks(id: u32) -> io::Result<SignalMasks> {
    parse_signal_masks(id, &super::read(id, "status")?)
}

fn parse_signal_masks(id: u32, status: &str) -> io::Result<SignalMasks> {
    let mask = |name| parse_field(id, status, name, |value| u64::from_str_radix(value, 16).ok());
    Ok(SignalMasks {
        pending: mask("SigPnd")? | mask("ShdPnd")?,
        blocked: mask("SigBlk")?,
        handled: mask("SigCgt")?,
    })
}

/// Parses the line `NAME:<tab>VALUE`. The kernel escapes line feeds in the name of the process, so that this name cannot
/// look like another field.
fn parse_field<T>(
    id: impl Display,
    status: &str,
    name: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> io::Result<T> {
    let value = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    let missing = || io::Error::other(format!("/proc/{id}/status shows no {name}"));
    value.and_then(|value| parse(value.trim())).ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATUS: &str = "Name:\tpython3 PPid:\\n\nUmask:\t0022\nState:\tS (sleeping)\nTgid:\t14630\nNgid:\t0\n\
        Pid:\t14631\nPPid:\t14627\nThreads:\t2\nSigQ:\t0/96356\nSigPnd:\t0000000000000002\n\
        ShdPnd:\t0000000000004000\nSigBlk:\t0000000000010000\nSigIgn:\t0000000000001000\n\
        SigCgt:\t0000000100004002\nCapInh:\t0000000000000000\nCapEff:\t000001fffeffffff\n";

    #[test]
    fn fields_are_found_by_name() {
        let decimal = |name| parse_field(1, STATUS, name, |value| value.parse::<u32>().ok()).ok();
        assert_eq!((decimal("Tgid"), decimal("PPid"), decimal("Gid")), (Some(14630), Some(14627), None));
        let expected = SignalMasks { pending: 0x4002, blocked: 0x1_0000, handled: 0x1_0000_4002 };
        assert_eq!(parse_signal_masks(1, STATUS).unwrap(), expected);
    }

    #[test]
    fn odd_texts_are_errors() {
        for status in ["", "Tgid", "Tgid:", "Tgid:\t-1\n", "Tgid:\t99999999999\n", "\u{fffd}\0:\n"] {
            let error = parse_field(7, status, "Tgid", |value| value.parse::<u32>().ok()).unwrap_err();
            assert_eq!(error.to_string(), "/proc/7/status shows no Tgid", "{status}");
            assert!(parse_signal_masks(7, status).is_err());
        }
    }

    #[test]
    fn own_status_is_understood() {
        let own = std::process::id();
        let tid = nix::unistd::gettid().as_raw().cast_unsigned();
        assert_eq!(process_id_of(tid).unwrap(), own);
        assert_eq!(parent_pid(own).unwrap(), std::os::unix::process::parent_id());
        assert_eq!(parent_pid(1).unwrap(), 0);
        assert!(parent_pid(u32::MAX).is_err());
        assert!(signal_masks(tid).is_ok());
    }
}
