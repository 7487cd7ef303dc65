//! Runs single commands as root for an ordinary user, through sudo.
//!
//! `setup`, `demo` and `test` download and compile as the user, with the user's Rust and caches. Only apt, a mount, the
//! demo's load and the tests themselves get root. For root, this module changes nothing.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};
use nix::unistd::{Gid, Uid};

use crate::{cmd, toolchain};

/// sudo forgets a password after 5 minutes without use, or after 15 on Debian (`timestamp_timeout` in sudoers(5)).
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Beginnings of the variables that describe the user's account and session. Root has its own.
const PERSONAL_VARIABLES: [&str; 7] = ["HOME=", "USER=", "LOGNAME=", "MAIL=", "XDG_", "DBUS_", "SUDO_"];

/// Runs its arguments with the variables of its standard input, and then gives root's new files to the user, also after
/// Ctrl-C. On the command line, sudo would log the values, such as the password of a proxy. sudo's own variables are
/// removed, because the agent would act for the user whom they name.
const SCRIPT: &str = r#"eval "$(cat)"
unset SUDO_COMMAND SUDO_USER SUDO_UID SUDO_GID SUDO_HOME
PATH=$PATH:/usr/sbin:/sbin
trap : HUP INT TERM
"$@"
status=$?
return_files
exit $status"#;

/// Asks for the password now, and keeps it valid until xtask exits, so that no question follows a long build.
pub(crate) fn authorize(purpose: &str) -> Result<()> {
    if Uid::effective().is_root() {
        return Ok(());
    }
    println!("xtask: using sudo {purpose}");
    // `sudo --validate` would ask for a password even where a rule waives it, as on cloud images.
    cmd::run_quietly(sudo()?.arg("true")).context("this command needs root, or a user who may use sudo")?;

    let mut refresh = sudo()?;
    refresh.args(["-n", "true"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    thread::spawn(move || {
        while refresh.status().is_ok_and(|status| status.success()) {
            thread::sleep(REFRESH_INTERVAL);
        }
    });
    Ok(())
}

/// The same command as root, with its arguments, directory and variables. Set its standard output and error afterwards.
pub(crate) fn as_root(command: Command) -> Result<Command> {
    if Uid::effective().is_root() {
        return Ok(command);
    }
    let mut sudo = sudo()?;
    wrap(&mut sudo, &command, &own_folders())?;
    Ok(sudo)
}

/// Runs a command as root, and fails unless its exit status is 0.
pub(crate) fn run(command: Command) -> Result<()> {
    let line = cmd::command_line(&command);
    let status = as_root(command)?.status().with_context(|| format!("cannot start {line}"))?;
    ensure!(status.success(), "{line} failed: {status}");
    Ok(())
}

fn sudo() -> Result<Command> {
    ensure!(
        cmd::find("sudo").is_some(),
        "this command needs root, and sudo is not installed; hint: run it as root"
    );
    Ok(Command::new("sudo"))
}

/// Makes `wrapper` run `command` through [`SCRIPT`]. Root's files in `folders` then go to the user.
fn wrap(wrapper: &mut Command, command: &Command, folders: &[PathBuf]) -> Result<()> {
    let mut input = Vec::new();
    for (name, value) in variables(command) {
        write!(input, "export {name}=")?;
        input.extend(quoted(&value));
        input.push(b'\n');
    }
    write!(input, "return_files() {{ :")?;
    for folder in folders {
        write!(input, "; chown --recursive --from=0 {}:{} ", Uid::current(), Gid::current())?;
        input.extend(quoted(folder.as_os_str()));
    }
    writeln!(input, "; }}")?;

    let mut file = tempfile::tempfile().context("cannot create a temporary file for sudo")?;
    file.write_all(&input)?;
    file.rewind()?;

    wrapper.args(["sh", "-c", SCRIPT, "xtask"]).arg(command.get_program()).args(command.get_args());
    wrapper.stdin(file);
    if let Some(directory) = command.get_current_dir() {
        wrapper.current_dir(directory);
    }
    Ok(())
}

/// The variables that the command would have without sudo, except for personal ones and those that a shell cannot set.
fn variables(command: &Command) -> BTreeMap<String, OsString> {
    let mut variables = BTreeMap::new();
    variables.extend(cargo_home().map(|folder| ("CARGO_HOME".to_owned(), folder.into())));

    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        let is_personal = PERSONAL_VARIABLES.iter().any(|start| format!("{name}=").starts_with(start));
        if is_shell_name(&name) && !is_personal {
            variables.insert(name, value);
        }
    }

    for (name, value) in command.get_envs() {
        let name = name.to_string_lossy().into_owned();
        match value {
            Some(value) => variables.insert(name, value.to_owned()),
            None => variables.remove(&name),
        };
    }
    variables
}

fn is_shell_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// A word of a shell script with exactly this value.
fn quoted(value: &OsStr) -> Vec<u8> {
    let parts: Vec<_> = value.as_bytes().split(|byte| *byte == b'\'').collect();
    [b"'", parts.join(br"'\''".as_slice()).as_slice(), b"'"].concat()
}

fn cargo_home() -> Option<PathBuf> {
    env::var_os("CARGO_HOME").map(PathBuf::from).or_else(|| Some(env::home_dir()?.join(".cargo")))
}

/// The user's folders in which a command of root may leave files, on which the user's next build would fail.
fn own_folders() -> Vec<PathBuf> {
    let is_own = |folder: &PathBuf| fs::metadata(folder).is_ok_and(|it| it.uid() == Uid::current().as_raw());
    let folders = [cmd::root(), toolchain::cache_dir()].into_iter().chain(cargo_home());
    folders.filter_map(|folder| folder.canonicalize().ok()).filter(is_own).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The command behind a wrapper that replaces the variables as sudo does.
    fn wrapped(command: &Command) -> Command {
        let mut wrapper = Command::new("env");
        wrapper.args(["-i", "PATH=/usr/bin:/bin", "HOME=/root", "SUDO_UID=1000"]);
        wrap(&mut wrapper, command, &[]).unwrap();
        wrapper
    }

    #[test]
    fn a_command_keeps_its_variables_without_showing_them_to_sudo() {
        let secret = "it's a $secret\n`with` \"quotes\"";
        let mut command = Command::new("sh");
        command.args(["-c", r#"printf '%s|' "$0" "$SECRET" "$CARGO_PKG_NAME" "$HOME" "$SUDO_UID" "$(pwd)""#]);
        command.arg("two words").env("SECRET", secret).env_remove("CARGO_PKG_NAME").current_dir("/usr");

        let mut wrapper = wrapped(&command);

        assert!(wrapper.get_args().all(|argument| !argument.to_string_lossy().contains("secret")));
        assert_eq!(cmd::output(&mut wrapper).unwrap(), format!("two words|{secret}||/root||/usr|"));
    }

    #[test]
    fn a_command_keeps_its_exit_status() {
        let status = wrapped(Command::new("sh").args(["-c", "exit 7"])).status().unwrap();
        assert_eq!(status.code(), Some(7));
    }
}
