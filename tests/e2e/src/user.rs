//! Runs readers as an ordinary user without capabilities, as pods and services do.
//!
//! The tests run as root, who may do what real readers may not, and whom the agent may inspect more easily. So this
//! module starts every program that reads a model, unless its test is about root. The user changes before execve(2): a
//! process that changes it later is not dumpable, and its files in /proc belong to root (proc_pid(5)).

use std::collections::BTreeMap;
use std::ffi::{CString, OsStr};
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::sys::{self, OpenView};

/// User and group `nobody`.
pub const ID: u32 = 65534;
/// A prefix for a command line that root starts, such as the PROGRAM of an agent, to run it as this user.
pub const SETPRIV: [&str; 5] =
    ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "--pdeathsig=keep"];

/// A command of this user. The program itself may be in a directory that only root can enter.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    sys::change_user(&mut command, ID);
    command
}

/// The same for a program that needs the files in these directories, as [`expose`] provides them.
pub fn command_with(program: impl AsRef<OsStr>, directories: &[PathBuf]) -> anyhow::Result<Command> {
    let mut command = Command::new(program);
    expose(&mut command, directories)?;
    sys::change_user(&mut command, ID);
    Ok(command)
}

/// Lets this user create files in a directory of a test.
pub fn allow_writes(directory: &Path) -> anyhow::Result<()> {
    fs::set_permissions(directory, Permissions::from_mode(0o777))
        .with_context(|| format!("change the mode of {}", directory.display()))
}

/// Lets every user in the command's process reach these directories, even below a closed one such as /root.
///
/// The process runs in a mount namespace in which the closed directory contains nothing else. No file mode changes on
/// the machine.
pub fn expose(command: &mut Command, directories: &[PathBuf]) -> anyhow::Result<()> {
    let is_closed =
        |path: &&Path| fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 1 == 0);
    let mut directories: Vec<_> = directories.iter().filter_map(|path| path.canonicalize().ok()).collect();
    directories.sort();
    directories.dedup_by(|later, earlier| later.starts_with(earlier));

    let mut below_closed = BTreeMap::<&Path, Vec<&Path>>::new();
    for directory in &directories {
        if let Some(closed) = directory.ancestors().skip(1).filter(is_closed).last() {
            below_closed.entry(closed).or_default().push(directory);
        }
    }

    let text = |path: &Path| CString::new(path.as_os_str().as_bytes());
    for (closed, directories) in below_closed {
        let mut view = OpenView { closed: text(closed)?, directories: Vec::new(), binds: Vec::new() };
        for directory in directories {
            let parents: Vec<_> = directory.ancestors().take_while(|path| *path != closed).collect();
            for parent in parents.into_iter().rev() {
                view.directories.push(text(parent)?);
            }
            view.binds.push((text(directory.strip_prefix(closed)?)?, text(directory)?));
        }
        sys::mount_view(command, view);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scratch::Scratch;

    #[test]
    fn the_user_has_no_capabilities_and_reaches_only_what_is_exposed() {
        let closed = Scratch::directory().unwrap();
        for name in ["a/exposed", "other"] {
            fs::create_dir_all(closed.path().join(name)).unwrap();
            fs::write(closed.path().join(name).join("file"), name).unwrap();
        }
        fs::set_permissions(closed.path(), Permissions::from_mode(0o700)).unwrap();
        let script = r#"stat -c %u /proc/$$/syscall; grep CapPrm /proc/$$/status; cat "$0"/other/file "$0"/a/exposed/file"#;
        let output = |mut command: Command| {
            String::from_utf8(command.args(["-c", script]).arg(closed.path()).output().unwrap().stdout)
                .unwrap()
        };
        let identity = format!("{ID}\nCapPrm:\t0000000000000000\n");
        assert_eq!(
            output(command_with("sh", &[closed.path().join("a/exposed")]).unwrap()),
            format!("{identity}a/exposed")
        );
        assert_eq!(output(command("sh")), identity);
    }
}
