//! Lets the users of the tests reach a clone below a private home folder.
//!
//! Readers run as `nobody`, and start programs of `target`. Homes have mode 0700 on Debian, and 0750 on Ubuntu. So the tests
//! get a mount namespace in which an open folder with the same entries covers each closed one. No mode changes on the machine.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Covers each folder in front of `--`, and runs the command behind it.
const SCRIPT: &str = r#"while [ "$1" != -- ]; do
    open=$(mktemp -d)
    mount -t tmpfs -o mode=755 none "$open"
    for entry in "$1"/* "$1"/.[!.]*; do
        copy=$open/${entry##*/}
        if [ -L "$entry" ]; then
            cp -P "$entry" "$copy"
        elif [ -d "$entry" ]; then
            mkdir "$copy" && mount --rbind "$entry" "$copy"
        elif [ -f "$entry" ]; then
            touch "$copy" && mount --bind "$entry" "$copy"
        fi
    done
    mount --move "$open" "$1"
    rmdir "$open"
    shift
done
shift
exec "$@""#;

/// The same command, in which each user can reach `folder`. It needs root, unless each user can do so already.
pub(super) fn to(folder: &Path, command: Command) -> Command {
    let is_closed = |path: &&Path| fs::metadata(path).is_ok_and(|it| it.permissions().mode() & 0o001 == 0);
    let closed: Vec<_> = folder.ancestors().skip(1).filter(is_closed).collect();
    if closed.is_empty() {
        return command;
    }

    let mut unshare = Command::new("unshare");
    unshare.args(["--mount", "sh", "-ec", SCRIPT, "xtask"]).args(closed).arg("--");
    unshare.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => unshare.env(name, value),
            None => unshare.env_remove(name),
        };
    }
    if let Some(directory) = command.get_current_dir() {
        unshare.current_dir(directory);
    }
    unshare
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;

    use super::*;
    use crate::cmd;

    #[test]
    fn another_user_reaches_a_clone_below_closed_folders() {
        let home = tempfile::tempdir().unwrap();
        let (projects, clone) = (home.path().join("my projects"), home.path().join("my projects/ossc"));
        fs::create_dir_all(&clone).unwrap();
        fs::write(clone.join("program"), "reached").unwrap();
        fs::write(home.path().join(".settings"), " too").unwrap();
        for folder in [home.path(), &projects] {
            fs::set_permissions(folder, Permissions::from_mode(0o750)).unwrap();
        }
        let read = || {
            let mut command = Command::new("setpriv");
            command.args(["--reuid=65534", "--regid=65534", "--clear-groups", "cat"]);
            command.args([clone.join("program"), home.path().join(".settings")]);
            command
        };

        assert_eq!(cmd::output(&mut to(&clone, read())).unwrap(), "reached too");
        assert!(!read().output().unwrap().status.success(), "the folders are open outside of the command");
    }
}
