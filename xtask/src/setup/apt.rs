//! Runs apt-get as root, and waits while another program has one of its locks.
//!
//! A new machine's own updates often hold them for minutes. apt's option `DPkg::Lock::Timeout` covers only the lock of
//! dpkg, and not those of the package lists and of the downloads. So a command that meets a lock is repeated.

use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::sudo;

/// Beginning of apt's error for a lock that is held (`GetLock` in apt-pkg/contrib/fileutl.cc). The path follows.
const LOCKED: &str = "E: Could not get lock ";
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(super) fn install(packages: &[&str]) -> Result<()> {
    println!("setup: apt-get install {}", packages.join(" "));
    run(&[&["install", "--yes", "--no-install-recommends"], packages].concat())
}

/// Updates the package lists. Errors are not fatal.
pub(super) fn update() {
    println!("setup: apt-get update");
    // If one package source of the user fails, the lists of the others are still updated.
    if let Err(error) = run(&["update"]) {
        println!("setup: {error:#}\nsetup: continuing with the existing package lists");
    }
}

fn run(arguments: &[&str]) -> Result<()> {
    let mut announced = String::new();
    let wait = |lock: &str| {
        if lock != announced {
            println!("setup: waiting for apt's lock {lock}");
            lock.clone_into(&mut announced);
        }
        thread::sleep(RETRY_INTERVAL);
    };
    run_when_unlocked(|| sudo::as_root(apt_get(arguments)), wait)
}

/// Runs the command until it meets no lock. In between, `wait` gets apt's words about the lock and its holder.
fn run_when_unlocked(command: impl Fn() -> Result<Command>, mut wait: impl FnMut(&str)) -> Result<()> {
    loop {
        let output = command()?.stdout(Stdio::null()).output().context("cannot start apt-get")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        if let Some(lock) = errors.lines().find_map(|line| line.strip_prefix(LOCKED)) {
            wait(lock);
            continue;
        }
        ensure!(output.status.success(), "apt-get failed: {}\n{}", output.status, errors.trim_end());
        return Ok(());
    }
}

fn apt_get(arguments: &[&str]) -> Command {
    let mut command = Command::new("apt-get");
    command.arg("--quiet=2").args(arguments).stdin(Stdio::null());
    // apt translates its errors.
    command.env("LC_ALL", "C").env("DEBIAN_FRONTEND", "noninteractive");
    command
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::path::Path;

    use nix::fcntl::{FcntlArg, fcntl};
    use nix::libc;
    use tempfile::TempDir;

    use super::*;

    /// A root folder for apt, with its own locks, and without packages or sources.
    fn empty_system() -> TempDir {
        let root = tempfile::tempdir().unwrap();
        for folder in ["etc/apt/apt.conf.d", "var/lib/apt/lists", "var/lib/dpkg", "var/cache/apt/archives"] {
            fs::create_dir_all(root.path().join(folder)).unwrap();
        }
        fs::write(root.path().join("var/lib/dpkg/status"), "").unwrap();
        fs::write(root.path().join("apt.conf"), format!("Dir \"{}\";\n", root.path().display())).unwrap();
        root
    }

    fn apt_get_in(root: &TempDir, arguments: &[&str]) -> Result<Command> {
        let mut command = apt_get(arguments);
        command.env("APT_CONFIG", root.path().join("apt.conf"));
        Ok(command)
    }

    /// Locks a file as apt does, until the result is dropped.
    fn lock(path: &Path) -> File {
        let file = File::create(path).unwrap();
        let l_type = libc::F_WRLCK.try_into().unwrap();
        let whole = libc::flock { l_type, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
        fcntl(&file, FcntlArg::F_SETLK(&whole)).unwrap();
        file
    }

    #[test]
    fn apt_get_waits_for_each_of_its_locks() {
        for (subcommand, name) in [
            ("update", "var/lib/apt/lists/lock"),
            ("install", "var/lib/dpkg/lock-frontend"),
            ("install", "var/lib/dpkg/lock"),
            ("install", "var/cache/apt/archives/lock"),
        ] {
            let root = empty_system();
            let mut held = Some(lock(&root.path().join(name)));
            let release = |words: &str| {
                assert!(words.contains(name), "{words}");
                assert!(held.take().is_some(), "{name} was released already");
            };

            run_when_unlocked(|| apt_get_in(&root, &[subcommand]), release).unwrap();

            assert!(held.is_none(), "{subcommand} has not waited for {name}");
        }
    }

    #[test]
    fn another_error_is_reported_at_once() {
        let root = empty_system();
        let install = || apt_get_in(&root, &["install", "no-such-package"]);
        let error = run_when_unlocked(install, |lock| panic!("waits for {lock}")).unwrap_err();
        assert!(error.to_string().contains("Unable to locate package no-such-package"), "{error}");
    }
}
