//! Makes the next boot remove the files that a power loss would leave with zeros.
//!
//! An agent shows files before their bytes are on the disk, and after a reset nothing holds their readers. So while a
//! model directory has such files, a *boot rule* in /etc/tmpfiles.d lists them. systemd-tmpfiles removes them before any
//! ordinary service starts (tmpfiles.d(5)), whether or not ossc is installed. No progress is lost, because no load trusts
//! the unsynced blocks of an earlier boot.
//!
//! The rule names paths, not inodes. So it lists only files that the agent writes, and whoever hides these files or gives
//! their names to others removes the rule.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use ossc_base::{FileId, lock};
use ossc_modeldir::File;

/// The folder of the rules. A machine or container without it gets no rule.
const RULES: &str = "/etc/tmpfiles.d";

/// The boot rule of one model directory.
#[derive(Debug)]
pub(super) struct BootRule {
    model_dir: PathBuf,
    /// The listed files. This mutex is held while the rule is written.
    files: Mutex<BTreeMap<FileId, Arc<File>>>,
    /// Those of them that are complete, and only wait for the disk.
    released: Mutex<HashSet<FileId>>,
}

impl BootRule {
    /// A rule that lists no file, and is not written yet.
    pub(super) fn new(model_dir: &Path) -> Self {
        Self { model_dir: resolve(model_dir), files: Mutex::default(), released: Mutex::default() }
    }

    /// Adds files that lack bytes, or are about to. The rule is on the disk when this returns.
    pub(super) fn add<'f>(&self, files: impl IntoIterator<Item = &'f Arc<File>>) {
        let mut listed = lock(&self.files);
        for file in files.into_iter().filter(|file| file.is_on_disk()) {
            listed.insert(file.id(), Arc::clone(file));
            lock(&self.released).remove(&file.id());
        }
        log_failure(self.write(&listed), &self.model_dir);
    }

    /// Notes that a file is complete. It stays in the rule until it is synced.
    pub(super) fn release(&self, file: &File) {
        lock(&self.released).insert(file.id());
    }

    /// Leaves the rule as it is from now on, to the keeper or to [`remove`].
    pub(super) fn freeze(&self) {
        lock(&self.files).clear();
    }

    /// Takes the files out of the rule that are complete and synced. Waits for the disk, unless another call does.
    pub(super) fn remove_synced(&self) {
        let Ok(mut listed) = self.files.try_lock() else { return };
        let released = lock(&self.released).clone();
        let count = listed.len();
        listed.retain(|id, file| !released.contains(id) || file.is_unsynced() || !file.is_complete());

        if listed.len() != count {
            log_failure(self.write(&listed), &self.model_dir);
        }
    }

    fn write(&self, listed: &BTreeMap<FileId, Arc<File>>) -> io::Result<()> {
        let rule = rule_path(&self.model_dir);
        if listed.is_empty() {
            return delete(&rule);
        }

        // The last line removes the rule itself.
        let mut text = b"# Written by ossc-agent: a power loss would leave zeros in these files.\n".to_vec();
        let paths = listed.values().map(|file| self.model_dir.join(file.name()));
        for path in paths.chain([rule.clone()]) {
            text.extend(removal_of(&path));
        }

        ossc_sys::file::replace(&rule, |new| {
            let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(new)?;
            file.write_all(&text)?;
            file.sync_all()
        })?;
        fs::File::open(RULES)?.sync_all()
    }
}

/// Removes the rule of a load that has ended. Its incomplete files must be hidden.
pub(super) fn remove(model_dir: &Path) {
    remove_after(model_dir, || fs::File::open(model_dir)?.sync_all());
}

/// Like [`remove`], for the load of an agent that is gone, and may not have synced its complete files.
///
/// `path` leads to the directory in this process, and `model_dir` is the path that the agent saw.
pub(crate) fn remove_abandoned(path: &Path, model_dir: &Path) {
    remove_after(model_dir, || Ok(nix::unistd::syncfs(fs::File::open(path)?)?));
}

/// Removes the rule, if there is one. `sync` must make sure that the hidden files stay hidden after a power loss.
fn remove_after(model_dir: &Path, sync: impl FnOnce() -> io::Result<()>) {
    let rule = rule_path(&resolve(model_dir));
    if rule.exists() {
        log_failure(sync().and_then(|()| delete(&rule)), model_dir);
    }
}

fn delete(rule: &Path) -> io::Result<()> {
    // On a read-only file system, even the removal of a missing file fails.
    if !rule.exists() {
        return Ok(());
    }
    fs::remove_file(rule)?;
    fs::File::open(RULES)?.sync_all()
}

/// The path of a directory without symbolic links, which may not exist at boot.
fn resolve(model_dir: &Path) -> PathBuf {
    fs::canonicalize(model_dir).unwrap_or_else(|_| model_dir.to_owned())
}

fn rule_path(model_dir: &Path) -> PathBuf {
    let id = ossc_sys::crc64::hex_id(model_dir.as_os_str().as_bytes());
    Path::new(RULES).join(format!("ossc-{id}.conf"))
}

/// The line that removes one file, and only at boot.
///
/// systemd-tmpfiles resolves backslashes, then specifiers, then wildcards. Only its later versions know `\xNN`.
fn removal_of(path: &Path) -> Vec<u8> {
    let mut line = b"r! \"".to_vec();
    for &byte in path.as_os_str().as_bytes() {
        match byte {
            b'%' => line.extend(b"%%"),
            b'"' => line.extend(br#"\""#),
            b'\\' => line.extend(br"\\\\"),
            b'*' | b'?' | b'[' | b']' | b'{' | b'}' => line.extend([b'\\', b'\\', byte]),
            _ if byte.is_ascii_control() => line.extend(b"[[:cntrl:]]"),
            _ => line.push(byte),
        }
    }
    line.extend(b"\"\n");
    line
}

fn log_failure(result: io::Result<()>, model_dir: &Path) {
    if let Err(error) = result
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(
            event = "boot_rule_failed",
            model_dir = %model_dir.display(),
            %error,
            "cannot update the rule that removes incomplete files after a power loss; hint: make {RULES} writable"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_rule_removes_its_file_and_no_other_whatever_the_name() {
        let folder = tempfile::tempdir().unwrap();
        let listed = ["a b", "x*", "y?", "[z]", "{k,l}", "%t", "q\"'", r"b\c", "line\nr! z", "模型"];
        let others = ["a", "x1", "y1", "z", "k", "bc", "line"];
        for name in listed.iter().chain(&others) {
            fs::write(folder.path().join(name), "").unwrap();
        }
        let lines = listed.map(|name| removal_of(&folder.path().join(name)));
        let rule = tempfile::NamedTempFile::new().unwrap();
        fs::write(&rule, lines.concat()).unwrap();

        let status = Command::new("systemd-tmpfiles").args(["--remove", "--boot"]).arg(rule.path()).status();

        assert!(status.unwrap().success());
        let exists = |name: &&str| folder.path().join(name).exists();
        assert_eq!(listed.into_iter().chain(others).filter(exists).collect::<Vec<_>>(), others);
    }
}
