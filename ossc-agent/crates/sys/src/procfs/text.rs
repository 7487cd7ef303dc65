//! Reads the text of a file of /proc.

use std::fmt::Display;
use std::os::fd::{AsFd, AsRawFd as _};
use std::{fs, io};

/// The name in /proc that stands for this process. Unlike a pid, it also works if /proc belongs to another pid
/// namespace.
pub(super) const OWN: &str = "self";

/// Reads a file about a process or thread, and replaces invalid UTF-8. The name of a process may be invalid UTF-8,
/// because the kernel truncates it after 15 bytes.
pub fn read(process: impl Display, file: &str) -> io::Result<String> {
    let bytes = fs::read(format!("/proc/{process}/{file}"))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The kernel's description of a descriptor of this process (proc_pid_fdinfo(5)).
pub fn fd_info(fd: impl AsFd) -> io::Result<String> {
    read(OWN, &format!("fdinfo/{}", fd.as_fd().as_raw_fd()))
}

/// Reads a file of /proc or /sys that contains a single number.
pub fn read_number<T: std::str::FromStr>(path: impl AsRef<std::path::Path>) -> Option<T> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Returns the value in the first line that starts with `label`. For the label `Pid:`, the line `Pid: 7` gives `7`.
pub fn field<'t>(text: &'t str, label: &str) -> Option<&'t str> {
    text.lines().find_map(|line| line.strip_prefix(label)).map(str::trim)
}
