//! Builds the packages with the tools of the distributions: dpkg-deb, rpmbuild and tar. These tools define each format,
//! support SOURCE_DATE_EPOCH, and are installed in seconds. cargo-deb and cargo-generate-rpm would take minutes to
//! compile, and each needs its own list of files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::Release;
use super::tree::{self, DOC, ZSH};
use crate::arch::Arch;
use crate::cmd;

const SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];
const EXECUTABLE: u32 = 0o755;
const PLAIN: u32 = 0o644;
/// Folder for zsh completions on Debian.
const DEBIAN_ZSH: &str = "usr/share/zsh/vendor-completions";

/// Copies the tree with hard links.
fn copy(tree: &Path, to: &Path) -> Result<()> {
    cmd::run_quietly(Command::new("cp").args(["-a", "--link"]).arg(tree).arg(to))
}

/// Builds the .deb.
pub(super) fn deb(release: &Release, arch: Arch, tree: &Path, scratch: &Path, out: &Path) -> Result<PathBuf> {
    let root = scratch.join("deb");
    copy(tree, &root)?;
    let packaging = cmd::root().join("packaging/debian");
    fs::create_dir_all(root.join(DEBIAN_ZSH)).context("cannot create a folder")?;
    fs::rename(root.join(ZSH).join("_ossc-agent"), root.join(DEBIAN_ZSH).join("_ossc-agent"))
        .context("cannot move the completions for zsh")?;
    fs::remove_dir(root.join(ZSH)).context("cannot remove a folder")?;
    tree::install(&packaging.join("copyright"), &root.join(DOC).join("copyright"), PLAIN)?;
    let size = cmd::output(
        Command::new("du").args(["--apparent-size", "--summarize", "--block-size=1K"]).arg(&root),
    )?;
    let size = size.split_whitespace().next().unwrap_or("0").to_owned();
    let md5sums = "cd \"$1\" && find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum";
    let md5sums = cmd::output(Command::new("sh").args(["-ec", md5sums, "-"]).arg(&root))?;
    let control = packaging.join("control.in");
    let control =
        fs::read_to_string(&control).with_context(|| format!("cannot read {}", control.display()))?;
    let control = control.replace("@VERSION@", &release.version).replace("@SIZE@", &size);
    let control = control.replace("@ARCHITECTURE@", arch.debian);
    let about = root.join("DEBIAN");
    tree::write(&about.join("control"), &control)?;
    tree::write(&about.join("md5sums"), &md5sums)?;
    for script in SCRIPTS {
        tree::install(&packaging.join(script), &about.join(script), EXECUTABLE)?;
    }
    let package = out.join(format!("ossc_{}_{}.deb", release.version, arch.debian));
    let mut command = Command::new("dpkg-deb");
    // The output of xz depends on the number of threads.
    command.env("SOURCE_DATE_EPOCH", &release.epoch).env("DPKG_DEB_THREADS_MAX", "1");
    cmd::run(
        command
            .args(["-Zxz", "--root-owner-group", "--build"])
            .arg(&root)
            .arg(&package)
            .stdout(std::process::Stdio::null()),
    )?;
    Ok(package)
}

/// Builds the .rpm.
pub(super) fn rpm(release: &Release, arch: Arch, tree: &Path, scratch: &Path, out: &Path) -> Result<PathBuf> {
    let top = scratch.join("rpm");
    let mut command = Command::new("rpmbuild");
    command.env("SOURCE_DATE_EPOCH", &release.epoch).args(["-bb", "--quiet"]);
    command.arg(format!("--target={}", arch.name));
    let define = [
        ("_topdir", top.display().to_string()),
        ("tree", tree.display().to_string()),
        ("version", release.version.clone()),
        ("_buildhost", "ossc".to_owned()),
        ("use_source_date_epoch_as_buildtime", "1".to_owned()),
        ("clamp_mtime_to_source_date_epoch", "1".to_owned()),
        ("_binary_payload", "w6.xzdio".to_owned()),
        ("_build_id_links", "none".to_owned()),
        // The files need no post-processing such as stripping.
        ("__os_install_post", "%{nil}".to_owned()),
        ("debug_package", "%{nil}".to_owned()),
    ];
    for (name, value) in define {
        command.arg("--define").arg(format!("{name} {value}"));
    }
    cmd::run(command.arg(cmd::root().join("packaging/rpm/ossc.spec")))?;
    let name = format!("ossc-{}-1.{}.rpm", release.version, arch.name);
    let package = out.join(&name);
    fs::copy(top.join("RPMS").join(arch.name).join(&name), &package)
        .context("cannot copy the package of rpmbuild")?;
    Ok(package)
}

/// Builds the .tar.gz. Users unpack it in `/`, without its top folder.
pub(super) fn tarball(
    release: &Release,
    arch: Arch,
    tree: &Path,
    scratch: &Path,
    out: &Path,
) -> Result<PathBuf> {
    let name = format!("ossc-{}-{}", release.version, arch.name);
    copy(tree, &scratch.join(&name))?;
    archive(release, scratch, &name, out.join(format!("{name}.tar.gz")))
}

/// Builds the archive of the Helm chart, as `helm package` names it.
pub(super) fn chart(release: &Release, out: &Path) -> Result<PathBuf> {
    let package = out.join(format!("ossc-{}.tgz", release.version));
    archive(release, &cmd::root().join("packaging/helm"), "ossc", package)
}

/// Packs the folder `name` of `parent`. Contains the files that links lead to, instead of the links.
fn archive(release: &Release, parent: &Path, name: &str, package: PathBuf) -> Result<PathBuf> {
    let mut command = Command::new("tar");
    command.args(["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mode=go-w"]);
    command.args(["--dereference", "--hard-dereference"]);
    command.args(["--format=gnu", "--use-compress-program=gzip --best --no-name"]);
    command.arg(format!("--mtime=@{}", release.epoch)).arg("--directory").arg(parent);
    cmd::run(command.arg("--create").arg("--file").arg(&package).arg(name))?;
    Ok(package)
}
