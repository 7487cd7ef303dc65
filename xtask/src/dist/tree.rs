//! Creates the tree of installed files, which is the same for all packages. It also sets the modes of the files. `pack`
//! sets their times and owners.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use nix::sys::stat::{Mode, umask};

use super::notices;
use crate::arch::Arch;
use crate::cmd;

/// Folder for documents.
pub(super) const DOC: &str = "usr/share/doc/ossc";
/// The configuration file, which the administrator writes. No package contains it, so none replaces it.
const CONFIG: &str = "etc/oss-connector/config.json";
/// Folder for zsh completions on distributions with rpm.
pub(super) const ZSH: &str = "usr/share/zsh/site-functions";
pub(super) const PROGRAM: &str = "usr/bin/ossc-agent";
const UNITS: &str = "usr/lib/systemd/system";
/// Hides incomplete files early at boot.
const BOOT_UNIT: &str = "ossc-hide.service";
/// Modes of programs and of all other files.
const EXECUTABLE: u32 = 0o755;
const PLAIN: u32 = 0o644;

/// Root certificates, with which the agent verifies OSS. The image gets those of this machine.
const AUTHORITIES: &str = "etc/ssl/certs/ca-certificates.crt";
pub(super) const LICENCES: [&str; 2] = ["LICENSE-MIT", "LICENSE-APACHE"];
pub(super) const THIRD_PARTY: &str = "THIRD-PARTY";

/// Creates the tree with this program and all other files. `own` is the same program for this machine, which writes the
/// manual.
pub(super) fn lay_out(arch: Arch, built: &Path, own: &Path, tree: &Path) -> Result<()> {
    // Determines the modes of folders. `install` sets those of files.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);
    let root = cmd::root();
    let program = tree.join(PROGRAM);
    install(built, &program, EXECUTABLE)?;
    // The names of functions are kept for the messages of panics.
    cmd::run_quietly(Command::new(arch.tool("strip")).arg("--strip-debug").arg(&program))?;
    create_parent(&tree.join(CONFIG))?;
    for unit in ["ossc-agent.service", "ossc-agent@.service", "ossc-keeper.service", BOOT_UNIT] {
        install(&root.join("packaging").join(unit), &tree.join(UNITS).join(unit), PLAIN)?;
    }
    // Enables the unit on every machine.
    let wanted = tree.join(UNITS).join("basic.target.wants").join(BOOT_UNIT);
    create_parent(&wanted)?;
    symlink(Path::new("..").join(BOOT_UNIT), wanted).context("cannot enable a unit")?;
    manual(own, tree)?;
    documents(tree)
}

/// Copies the files that the container image needs from the tree to another directory.
pub(super) fn lay_out_image(tree: &Path, image: &Path) -> Result<()> {
    install(&tree.join(PROGRAM), &image.join(PROGRAM), EXECUTABLE)?;
    for name in LICENCES.into_iter().chain([THIRD_PARTY]) {
        install(&tree.join(DOC).join(name), &image.join(DOC).join(name), PLAIN)?;
    }
    install(&Path::new("/").join(AUTHORITIES), &image.join(AUTHORITIES), PLAIN)
}

/// Installs the manual pages and the shell completions, which the program generates.
fn manual(built: &Path, tree: &Path) -> Result<()> {
    let written = tempfile::tempdir().context("cannot create a directory for manual pages")?;
    cmd::run_quietly(Command::new(built).arg("manual").arg(written.path()))?;
    for file in fs::read_dir(written.path()).context("cannot list manual pages")? {
        let file = file.context("cannot list manual pages")?;
        let name = file.file_name().to_string_lossy().into_owned();
        let to = match name.as_str() {
            "ossc-agent.bash" => "usr/share/bash-completion/completions/ossc-agent".to_owned(),
            "_ossc-agent" => format!("{ZSH}/{name}"),
            "ossc-agent.fish" => format!("usr/share/fish/vendor_completions.d/{name}"),
            page => format!("usr/share/man/man1/{page}"),
        };
        let to = tree.join(to);
        install(&file.path(), &to, PLAIN)?;
        if name.ends_with(".1") {
            // Without the name and the time of the file, so that the result is reproducible.
            cmd::run_quietly(Command::new("gzip").args(["--best", "--no-name"]).arg(&to))?;
        }
    }
    Ok(())
}

fn documents(tree: &Path) -> Result<()> {
    let (root, doc) = (cmd::root(), tree.join(DOC));
    for name in ["README.md", "README.zh-CN.md", "CHANGELOG.md"].into_iter().chain(LICENCES) {
        install(&root.join(name), &doc.join(name), PLAIN)?;
    }
    copy_folder(&root.join("docs"), &doc.join("docs"))?;
    copy_folder(&root.join("packaging/examples"), &doc.join("examples"))?;
    write(&doc.join(THIRD_PARTY), &notices::text()?)
}

fn copy_folder(from: &Path, to: &Path) -> Result<()> {
    for entry in fs::read_dir(from).with_context(|| format!("cannot list {}", from.display()))? {
        let entry = entry.with_context(|| format!("cannot list {}", from.display()))?;
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_folder(&entry.path(), &target)?;
        } else {
            install(&entry.path(), &target, PLAIN)?;
        }
    }
    Ok(())
}

/// Copies a file, creates its parent folders, and sets its mode.
pub(super) fn install(from: &Path, to: &Path, mode: u32) -> Result<()> {
    create_parent(to)?;
    fs::copy(from, to).with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    set_mode(to, mode)
}

/// Writes a generated file.
pub(super) fn write(to: &Path, text: &str) -> Result<()> {
    create_parent(to)?;
    fs::write(to, text).with_context(|| format!("cannot write {}", to.display()))?;
    set_mode(to, PLAIN)
}

fn create_parent(file: &Path) -> Result<()> {
    let folder = file.parent().context("a file has no parent folder")?;
    fs::create_dir_all(folder).with_context(|| format!("cannot create {}", folder.display()))?;
    Ok(())
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
        .with_context(|| format!("cannot set the mode of {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_template_unit_differs_from_the_plain_unit_only_in_names() {
        let read = |name: &str| {
            let text = fs::read_to_string(cmd::root().join("packaging").join(name)).unwrap();
            text.lines().filter(|line| !line.starts_with('#')).map(str::to_owned).collect::<Vec<_>>()
        };
        let many = read("ossc-agent@.service").into_iter().map(|line| {
            let line = line.replace(" (%i)", "").replace(" --config /etc/oss-connector/%i.json", "");
            line.replace("%i.environment", "environment").replace("ossc:ossc.%i", "ossc")
        });
        assert_eq!(read("ossc-agent.service"), many.collect::<Vec<_>>());
    }
}
