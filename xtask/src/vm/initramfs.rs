//! Builds the initramfs of an emulated machine. It contains busybox, a few kernel modules, and an `/init` that runs a
//! shell script.
//!
//! `vm` supplies the script. `programs` says whose programs, libraries and Python the machine has. Those of the host are
//! mounted read-only, and any others are in the initramfs. The script writes to `/run` and `/dev/shm`, which are in memory.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::kernel::Kernel;
use super::programs;
use crate::cmd;

/// Name of the shared root file system in the machine.
pub(super) const ROOT_TAG: &str = "host";

/// Kernel modules for loop devices and ext4, for overlays, and for links of limited speed.
const MODULES: [&str; 5] = ["ext4", "loop", "overlay", "veth", "sch_tbf"];
/// Kernel modules for the root file system of the host.
const SHARING_MODULES: [&str; 2] = ["virtio_pci", "virtiofs"];

/// Script of `/init`, which prepares the machine and runs `script`. An error ends `/init`, which stops the machine, and
/// the console shows the error.
fn init(is_shared: bool, script: &str) -> String {
    let (mount, root, start) = if is_shared {
        (format!("mount -t virtiofs -o ro {ROOT_TAG} /root"), "/root", "/bin/busybox switch_root /root")
    } else {
        (String::new(), "", "")
    };
    format!(
        "#!/bin/sh
set -e
export PATH=/bin
for module in $(ls /modules); do insmod /modules/$module; done
{mount}
mount -t proc proc {root}/proc
mount -t sysfs sysfs {root}/sys
mount -t securityfs securityfs {root}/sys/kernel/security
mount -t tracefs tracefs {root}/sys/kernel/tracing
mount -t cgroup2 cgroup2 {root}/sys/fs/cgroup
mount -t bpf bpf {root}/sys/fs/bpf
mount -t devtmpfs devtmpfs {root}/dev
mkdir -p {root}/dev/shm
mount -t tmpfs tmpfs {root}/dev/shm
mount -t tmpfs tmpfs {root}/run
ip link set lo up
# The machine is powered off after the script, whatever its exit status.
cat >{root}/run/script <<'END'
{script}
END
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TMPDIR=/run
exec {start} /bin/sh -c 'sh /run/script; busybox poweroff -f; sleep 60'
"
    )
}

/// Writes the initramfs for this kernel, with `modules` besides [`MODULES`].
pub(crate) fn write(
    kernel: &Kernel,
    modules: &[&str],
    root: &Path,
    script: &str,
    archive: &Path,
) -> Result<()> {
    let is_shared = programs::is_shared(root);
    let busybox = programs::busybox(root)?;
    let stage = tempfile::tempdir().context("cannot create a folder for the initramfs")?;
    let path = |name: &str| stage.path().join(name);
    for folder in ["bin", "modules", "root"] {
        fs::create_dir(path(folder))?;
    }
    fs::copy(&busybox, path("bin/busybox")).with_context(|| format!("cannot copy {}", busybox.display()))?;
    for applet in ["sh", "insmod", "mount", "mkdir", "ip", "cat", "ls"] {
        std::os::unix::fs::symlink("busybox", path("bin").join(applet))?;
    }
    let sharing = if is_shared { &SHARING_MODULES[..] } else { &[] };
    for (number, module) in kernel.modules(&[sharing, &MODULES, modules].concat())?.iter().enumerate() {
        let name = module.file_stem().unwrap_or_default().to_string_lossy().replace(".ko", "");
        fs::write(path(&format!("modules/{number:02}-{name}")), read_module(module)?)?;
    }
    fs::write(path("init"), init(is_shared, script))?;
    fs::set_permissions(path("init"), fs::Permissions::from_mode(0o755))?;
    let archive = File::create(archive).with_context(|| format!("cannot write {}", archive.display()))?;
    pack(stage.path(), &archive)?;
    // The kernel unpacks one archive after the other. The programs of the second replace those of the first.
    if is_shared { Ok(()) } else { pack(root, &archive) }
}

/// Reads a module, and decompresses it if necessary. busybox loads only uncompressed modules.
fn read_module(module: &Path) -> Result<Vec<u8>> {
    if module.extension().is_none_or(|extension| extension != "xz") {
        return fs::read(module).with_context(|| format!("cannot read {}", module.display()));
    }
    let output = Command::new("busybox").args(["unxz", "-c"]).arg(module).output()?;
    ensure!(output.status.success(), "busybox cannot unpack {}", module.display());
    Ok(output.stdout)
}

/// Appends all files below `folder` in the format of an initramfs
/// (Documentation/driver-api/early-userspace/buffer-format.rst).
fn pack(folder: &Path, archive: &File) -> Result<()> {
    let mut command = Command::new("cpio");
    command.args(["--create", "--format=newc", "--quiet"]).current_dir(folder);
    let mut child =
        command.stdin(Stdio::piped()).stdout(archive.try_clone()?).spawn().context("cannot start cpio")?;
    let mut names = child.stdin.take().context("cpio has no standard input")?;
    let listed = list(folder, "", &mut names);
    drop(names);
    cmd::check_status(child.wait()?, &command)?;
    listed
}

/// Writes one path per line. Folders come before their contents.
fn list(stage: &Path, folder: &str, out: &mut impl Write) -> Result<()> {
    for entry in fs::read_dir(stage.join(folder))? {
        let entry = entry?;
        let name = entry.file_name().into_string().ok().context("a file name is not UTF-8")?;
        let path = if folder.is_empty() { name } else { format!("{folder}/{name}") };
        writeln!(out, "{path}")?;
        if entry.file_type()?.is_dir() {
            list(stage, &path, out)?;
        }
    }
    Ok(())
}
