//! Names the settings that Ubuntu needs for the tests, before a build begins.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};

use super::ebpf::BPF_LINKER_LLVM;
use super::succeeds;
use crate::toolchain::Toolchain;

/// On by default since Ubuntu 23.10.
const USERNS_RESTRICTION: &str = "kernel.apparmor_restrict_unprivileged_userns";

/// Fails with all that is missing. These are changes to the whole machine, so they are left to its owner.
pub(crate) fn check(needs_ebpf: bool) -> Result<()> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let is_restricted = read(&format!("/proc/sys/{}", USERNS_RESTRICTION.replace('.', "/"))).trim() == "1";
    let has_package = |llvm| succeeds(Command::new("apt-cache").args(["show", &format!("llvm-{llvm}-dev")]));
    let lacks_llvm = needs_ebpf
        && read("/etc/os-release").lines().any(|line| line == "ID=ubuntu")
        && Toolchain::find().is_err()
        && !BPF_LINKER_LLVM.into_iter().any(has_package);
    let missing = [
        is_restricted.then(|| format!("tests create user namespaces as an ordinary user: run `sysctl {USERNS_RESTRICTION}=0`")),
        lacks_llvm.then(|| "bpf-linker needs a newer LLVM than apt knows: add https://apt.llvm.org, as .github/prepare does".to_owned()),
    ];
    let missing: Vec<_> = missing.into_iter().flatten().collect();
    ensure!(missing.is_empty(), "this machine is not ready:\n- {}", missing.join("\n- "));
    Ok(())
}
