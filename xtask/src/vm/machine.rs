//! Runs an emulated machine in qemu, from power-on to power-off. The processor is emulated, without KVM, so that this
//! works inside any virtual machine. The root file system is that of the host, read-only over virtiofs, or it is in the
//! machine's memory. The machine has two serial ports. The first is the console, which is written to a log, and the second
//! transmits the results.
//!
//! A machine that is still running at the deadline is terminated.

use std::fs;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::fcntl::{FcntlArg, FdFlag, fcntl};

use super::initramfs::ROOT_TAG;
use super::kernel::Kernel;
use super::{initramfs, programs};
use crate::arch::{self, Arch};
use crate::cmd::{self, ChildGuard};
use crate::setup;

/// Time limit of all checks: many times the time that they take on an idle host.
pub(super) const DEADLINE: Duration = Duration::from_secs(3600);
/// Memory in MiB, for the files of the checks, Python, and the page cache. The host allocates it only when it is used.
pub(super) const MEMORY: u32 = 2048;
/// Interval at which a running process is polled.
const POLL: Duration = Duration::from_millis(50);

/// The clock counts instructions, one in a nanosecond. While all programs wait, it moves on to the end of the shortest wait
/// at once.
const INSTRUCTION_CLOCK: [&str; 2] = ["-icount", "shift=0,sleep=off"];
/// The same, but waits take real time. A machine with the host's file system needs this clock: the other one would skip to
/// the end of a time limit while a program waits for a slow host.
const SLEEPING_INSTRUCTION_CLOCK: [&str; 2] = ["-icount", "shift=0,sleep=on"];

/// What differs between the machines of two architectures.
struct Platform {
    options: &'static [&'static str],
    /// More options of a machine whose times need not be exact.
    inexact: &'static [&'static str],
    /// Device of the first serial port, for the console.
    console: &'static str,
    /// Device of the second one, for results.
    results: &'static str,
    /// Options that connect it with the character device `results`.
    results_options: [&'static str; 2],
}

const X86_64: Platform = Platform {
    // One thread emulates both processors. When probes are attached, the kernel patches its own code with the help of
    // a breakpoint. With a thread per processor, this breakpoint can crash the kernel ("Oops: int3").
    options: &["-accel", "tcg,thread=single", "-cpu", "max"],
    // qemu emulates `rep movsb` byte by byte, and carry-less multiplication bit by bit. Without them, copies and checksums are
    // faster.
    inexact: &["-smp", "2", "-cpu", "max,-erms,-fsrm,-pclmulqdq"],
    console: "ttyS0",
    results: "/dev/ttyS1",
    results_options: ["-serial", "chardev:results"],
};
const AARCH64: Platform = Platform {
    // A processor without signatures of pointers, which take long to emulate.
    options: &["-accel", "tcg,thread=single", "-machine", "virt", "-cpu", "neoverse-n1"],
    // This machine is the slowest one. As nothing in it waits for the host, the checks do not run into their time limits on
    // a busy one, and their pauses take no time.
    inexact: &INSTRUCTION_CLOCK,
    console: "ttyAMA0",
    results: "/dev/ttyS0",
    results_options: ["-device", "pci-serial,chardev=results"],
};

fn platform(arch: Arch) -> &'static Platform {
    if arch == arch::AARCH64 { &AARCH64 } else { &X86_64 }
}

/// Device of the port for results in a machine.
pub(crate) fn result_port(arch: Arch) -> &'static str {
    platform(arch).results
}

/// Parameters of a machine.
#[derive(Debug)]
pub(crate) struct Machine<'a> {
    pub(crate) arch: Arch,
    /// Folder with its root file system.
    pub(crate) root: &'a Path,
    pub(crate) kernel: &'a Kernel,
    /// Kernel modules that it needs for the script, besides those that it always has.
    pub(crate) modules: &'a [&'a str],
    /// Shell script that it runs.
    pub(crate) script: &'a str,
    /// Whether the machine has the [`INSTRUCTION_CLOCK`]. Times are exact then, but there is only one processor.
    pub(crate) counts_instructions: bool,
    /// Memory in MiB.
    pub(crate) memory: u32,
    /// Whether each of two processors is a NUMA node with half of the memory. That needs a shared root.
    pub(crate) has_two_nodes: bool,
    /// More parameters of the kernel's command line.
    pub(crate) boot: &'a str,
    /// File for the output of the console.
    pub(crate) console: PathBuf,
}

impl Machine<'_> {
    /// Boots the machine and waits until it powers off. The data from the port for results is written to the file
    /// `result`, which is emptied first.
    pub(crate) fn run(&self, result: &Path) -> Result<()> {
        fs::write(result, "").with_context(|| format!("cannot write {}", result.display()))?;
        // The path of a socket must be short, so it is not in the source tree.
        let folder = tempfile::tempdir().context("cannot create a folder for a machine")?;
        let (socket, initramfs) = (folder.path().join("root"), folder.path().join("initramfs"));
        initramfs::write(self.kernel, self.modules, self.root, self.script, &initramfs)?;
        let shared_root = programs::is_shared(self.root).then(|| share_root(&socket)).transpose()?;
        let platform = platform(self.arch);
        let mut qemu = cmd::die_with_parent(format!("qemu-system-{}", self.arch.name));
        qemu.args(platform.options);
        if self.counts_instructions {
            // Linux 5.10 does not find a second processor then.
            qemu.args(if shared_root.is_some() { SLEEPING_INSTRUCTION_CLOCK } else { INSTRUCTION_CLOCK });
        } else {
            qemu.args(platform.inexact);
        }
        qemu.args(["-nodefaults", "-no-user-config"]);
        qemu.args(["-display", "none", "-no-reboot", "-monitor", "none"]);
        qemu.args(["-m", &format!("{}M", self.memory)]);
        if shared_root.is_some() {
            // virtiofsd reads and writes the memory.
            let nodes = if self.has_two_nodes { 2 } else { 1 };
            for node in 0..nodes {
                let memory =
                    format!("memory-backend-memfd,id=memory{node},size={}M,share=on", self.memory / nodes);
                let processor = if self.has_two_nodes { format!(",cpus={node}") } else { String::new() };
                qemu.args(["-object", &memory, "-numa", &format!("node,memdev=memory{node}{processor}")]);
            }
            qemu.args(["-chardev", &format!("socket,id=root,path={}", socket.display())]);
            qemu.args(["-device", &format!("vhost-user-fs-pci,chardev=root,tag={ROOT_TAG}")]);
        }
        qemu.args(["-serial", &format!("file:{}", self.console.display())]);
        qemu.args(["-chardev", &format!("file,id=results,path={}", result.display())]);
        qemu.args(platform.results_options);
        qemu.arg("-kernel").arg(self.kernel.image()).arg("-initrd").arg(initramfs);
        // After a panic, the machine reboots at once, which ends qemu.
        qemu.arg("-append").arg(format!("console={} panic=-1 loglevel=5 {}", platform.console, self.boot));
        let mut machine = ChildGuard::spawn(qemu.stdin(Stdio::null()).stdout(Stdio::null()))?;
        let status = wait(&mut machine, DEADLINE)?;
        let console = self.console.display();
        let status = status.with_context(|| {
            format!("the machine did not power off within {DEADLINE:?}; see its console in {console}")
        })?;
        ensure!(status.success(), "qemu failed: {status}; see the console in {console}");
        Ok(())
    }
}

/// Waits until a child process exits. `None` if it is still running after `limit`.
pub(crate) fn wait(child: &mut ChildGuard, limit: Duration) -> Result<Option<ExitStatus>> {
    let deadline = Instant::now() + limit;
    loop {
        match child.child().try_wait().context("cannot wait for a child")? {
            Some(status) => return Ok(Some(status)),
            None if Instant::now() >= deadline => return Ok(None),
            None => thread::sleep(POLL),
        }
    }
}

/// Starts virtiofsd, which shares the root file system with one machine through a socket.
fn share_root(socket: &Path) -> Result<ChildGuard> {
    let Some((program, arguments)) = setup::virtiofsd() else { bail!("virtiofsd is not installed") };
    // virtiofsd inherits the listening socket, so qemu can connect at once.
    let listener = UnixListener::bind(socket).with_context(|| format!("cannot bind {}", socket.display()))?;
    fcntl(&listener, FcntlArg::F_SETFD(FdFlag::empty())).context("cannot pass a socket on")?;
    let mut command = cmd::die_with_parent(program);
    command.arg(format!("--fd={}", listener.as_raw_fd()));
    command.args(arguments);
    // Its output is discarded, because it also prints messages without any problem.
    ChildGuard::spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_child_ends_at_the_deadline() {
        let mut child = ChildGuard::spawn(cmd::die_with_parent("sleep").arg("1000")).unwrap();
        assert_eq!(wait(&mut child, Duration::from_millis(1)).unwrap(), None);
        let mut child = ChildGuard::spawn(cmd::die_with_parent("sh").args(["-c", "exit 3"])).unwrap();
        let status = wait(&mut child, Duration::from_secs(60)).unwrap();
        assert_eq!(status.and_then(|status| status.code()), Some(3));
    }
}
