//! Processor architectures for which the agent is built. The one of this machine is always possible, others if their
//! cross compiler is installed.

use std::path::Path;
use std::process::Command;

use crate::cmd;

/// An architecture, by the names that tools have for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Arch {
    /// The name in the kernel, in Rust, in GNU tools, in .rpm packages and in Python wheels.
    pub(crate) name: &'static str,
    /// The name in Debian and in container images.
    pub(crate) debian: &'static str,
}

/// The one of this machine comes first.
pub(crate) const ALL: [Arch; 2] =
    if cfg!(target_arch = "aarch64") { [AARCH64, X86_64] } else { [X86_64, AARCH64] };
/// The architecture of most machines.
pub(crate) const X86_64: Arch = Arch { name: "x86_64", debian: "amd64" };
/// 64-bit Arm.
pub(crate) const AARCH64: Arch = Arch { name: "aarch64", debian: "arm64" };
/// The architecture of this machine.
pub(crate) const HOST: Arch = ALL[0];

impl Arch {
    /// All architectures for which this machine has a compiler, its own first.
    pub(crate) fn available() -> Vec<Self> {
        ALL.into_iter().filter(|arch| *arch == HOST || arch.has_cross_compiler()).collect()
    }

    /// Target of Rust.
    pub(crate) fn target(self) -> String {
        format!("{}-unknown-linux-gnu", self.name)
    }

    /// A GNU tool for programs of this architecture, such as `strip`.
    pub(crate) fn tool(self, name: &str) -> String {
        if self == HOST { name.to_owned() } else { format!("{}-linux-gnu-{name}", self.name) }
    }

    /// Whether C and Rust can be compiled for this other architecture.
    pub(crate) fn has_cross_compiler(self) -> bool {
        let mut rustc = Command::new("rustc");
        rustc.args(["--print=target-libdir", "--target", &self.target()]);
        cmd::find(&self.tool("gcc")).is_some()
            && cmd::output(&mut rustc).is_ok_and(|folder| Path::new(folder.trim()).is_dir())
    }

    /// Adds the target, and the linker if it is not that of this machine. The build scripts of C code find their compiler by
    /// the name of the target.
    pub(crate) fn select(self, cargo: &mut Command) {
        cargo.args(["--target", &self.target()]);
        if self != HOST {
            let target = self.target().to_uppercase().replace('-', "_");
            cargo.env(format!("CARGO_TARGET_{target}_LINKER"), self.tool("gcc"));
        }
    }
}
