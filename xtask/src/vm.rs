//! `cargo xtask vm`: runs tests on several kernels. `local` is the running kernel. The others are kernels of Debian, which
//! are booted in emulated machines.
//!
//! `kernel` downloads the kernels, `programs` has what runs on them, and `initramfs` and `machine` boot them. `end_to_end` and
//! `unit_tests` run tests in them, and `document` writes docs/reference/kernels.md. Their output is kept in target/vm.

mod archive;
pub(crate) mod document;
mod end_to_end;
mod initramfs;
mod kernel;
mod machine;
mod programs;
mod unit_tests;

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::arch::{AARCH64, Arch, HOST, X86_64};
use crate::{build, cmd, setup};
use end_to_end::{KERNEL_TESTS, Selection};
use kernel::Source;

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Kernels to test [default: all, with the results written to docs/reference/kernels.md]
    #[arg(value_enum)]
    kernels: Vec<KernelChoice>,
    /// Run the end-to-end tests whose names contain one of these
    #[arg(long, value_name = "NAME", num_args = 1.., requires = "kernels", default_value = KERNEL_TESTS)]
    test: Vec<String>,
    /// Run the unit tests of the parts that depend on the kernel and the processor instead
    #[arg(long, requires = "kernels", conflicts_with = "test")]
    unit_tests: bool,
    /// Give the machines one processor, and a clock that counts a nanosecond for each instruction
    #[arg(long, requires = "kernels", conflicts_with = "unit_tests")]
    count_instructions: bool,
    /// More parameters for the command line of the emulated kernels, such as "preempt=full"
    #[arg(long, value_name = "PARAMETERS", requires = "kernels", default_value = "")]
    boot: String,
}

/// A kernel to check. Those without an architecture in their names are for that of this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum KernelChoice {
    /// The running kernel.
    Local,
    /// Kernel of Debian 11.
    #[value(name = "5.10")]
    V5_10,
    /// Kernel of Debian 12.
    #[value(name = "6.1")]
    V6_1,
    /// Kernel of Debian 13, also in the updates of Debian 12.
    #[value(name = "6.12")]
    V6_12,
    /// Kernel of Debian's next release.
    #[value(name = "7.2")]
    V7_2,
    /// That of Debian 13 for 64-bit Arm, with pages of 4 KiB.
    Arm64,
    /// That of Debian's next release for 64-bit Arm, with pages of 16 KiB.
    #[value(name = "arm64-16k")]
    Arm64Pages16K,
    /// The same version with pages of 64 KiB, which is compiled first.
    #[value(name = "arm64-64k")]
    Arm64Pages64K,
}

impl KernelChoice {
    /// Kernels of docs/reference/kernels.md, in the order in which they are checked.
    pub(crate) const ALL: [Self; 5] = [Self::Local, Self::V7_2, Self::V6_12, Self::V6_1, Self::V5_10];
    /// Kernels of `cargo xtask test --all`. Debian keeps these as long as Debian 12.
    pub(crate) const INTEGRATION: [Self; 3] = [Self::Local, Self::V6_12, Self::V6_1];

    /// Name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::V5_10 => "5.10",
            Self::V6_1 => "6.1",
            Self::V6_12 => "6.12",
            Self::V7_2 => "7.2",
            Self::Arm64 => "arm64",
            Self::Arm64Pages16K => "arm64-16k",
            Self::Arm64Pages64K => "arm64-64k",
        }
    }

    /// Where the kernel comes from. `None` for the running kernel.
    fn source(self) -> Option<Source> {
        const UPDATES: &str = "debian-security bookworm-security";
        const OWN: &str = if cfg!(target_arch = "aarch64") { "cloud-arm64" } else { "cloud-amd64" };
        let (series, archive, flavour, arch) = match self {
            Self::Local => return None,
            Self::V5_10 => ("5.10", "debian-security bullseye-security", OWN, HOST),
            Self::V6_1 => ("6.1", UPDATES, OWN, HOST),
            Self::V6_12 => ("6.12", UPDATES, OWN, HOST),
            Self::V7_2 => ("7.2", "debian sid", OWN, HOST),
            Self::Arm64 => ("6.12", UPDATES, "cloud-arm64", AARCH64),
            Self::Arm64Pages16K => ("7.2", "debian sid", "arm64-16k", AARCH64),
            Self::Arm64Pages64K => ("7.2", "debian sid", "arm64-64k", AARCH64),
        };
        let options = (self == Self::Arm64Pages64K).then_some(include_str!("vm/kernel/arm64-64k.config"));
        Some(Source { series, archive, flavour, arch, options })
    }

    /// Parameters of the kernel's command line, with `more` last. Debian's kernels have the BPF security module, and the
    /// older ones do not preempt. One of them is booted the other way, so that the lock is checked with both.
    fn boot(self, more: &str) -> String {
        let own = if self == Self::V6_1 { "preempt=full lsm=landlock,lockdown,yama,apparmor" } else { "" };
        format!("{own} {more}")
    }

    fn arch(self) -> Arch {
        self.source().map_or(HOST, |source| source.arch)
    }
}

/// Installs and builds everything, and runs the tests.
pub(crate) fn vm(args: &Args) -> Result<()> {
    cmd::require_root("vm")?;
    if args.unit_tests {
        setup::machines()?;
        return unit_tests::run(&args.kernels, &args.boot);
    }
    setup::tests()?;
    let all = args.kernels.is_empty();
    let kernels = if all { &KernelChoice::ALL } else { &args.kernels[..] };
    let agent = env::var_os("OSSC_AGENT").map(PathBuf::from);
    if agent.is_none() && kernels.iter().any(|kernel| kernel.arch() == HOST) {
        build::build()?;
    }
    let agent = agent.unwrap_or_else(|| cmd::root().join("target/release/ossc-agent"));
    let names: Vec<_> = args.test.iter().map(String::as_str).collect();
    let selection =
        Selection { names: &names, boot: &args.boot, counts_instructions: args.count_instructions };
    let outputs = end_to_end::run(kernels, &selection, &agent)?;
    // The table has the results of x86-64.
    if all && HOST == X86_64 { document::write(&outputs) } else { Ok(()) }
}

/// Runs the tests of what differs between kernels. The dependencies of the tests must be installed already.
pub(crate) fn run(kernels: &[KernelChoice], agent: &Path) -> Result<()> {
    end_to_end::run(kernels, &Selection { names: &[KERNEL_TESTS], ..Selection::default() }, agent).map(drop)
}

/// Folder for the output of the machines.
fn output_folder() -> Result<PathBuf> {
    let folder = cmd::root().join("target/vm");
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    Ok(folder)
}

/// Quotes a path for the shell.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}
