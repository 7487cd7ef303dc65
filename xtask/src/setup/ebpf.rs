//! Installs the toolchain for the eBPF programs: the sources of `core`, and bpf-linker.

use std::process::Command;

use anyhow::{Context as _, Error, Result};

use super::{Dependency, needs, programs};
use crate::cmd;
use crate::toolchain::Toolchain;

const EBPF_DEPENDENCIES: [Dependency; 1] = [needs("c++", "g++", "links bpf-linker with LLVM")];

/// Version of bpf-linker. Its `llvm-N` features select the LLVM version.
const BPF_LINKER: &str = "0.13.0";

/// Installs the toolchain for the eBPF programs.
pub(crate) fn ebpf() -> Result<()> {
    let toolchain = Toolchain::of_workspace().map_err(Error::msg)?;
    if !toolchain.has_source() {
        println!("setup: the eBPF programs need rust-src; installing it with rustup");
        cmd::run_quietly(Command::new("rustup").args(["component", "add", "rust-src"]))?;
    }
    if !toolchain.linker().is_file() {
        programs(&EBPF_DEPENDENCIES)?;
        build_linker(&toolchain)?;
    }
    Ok(())
}

fn build_linker(toolchain: &Toolchain) -> Result<()> {
    let root = toolchain.linker_root();
    println!("setup: compiling bpf-linker {BPF_LINKER} into {} (about a minute)", root.display());

    let mut cargo = Command::new("cargo");
    for outer in ["CARGO", "CARGO_TARGET_DIR", "RUSTC", "RUSTC_WRAPPER"] {
        cargo.env_remove(outer);
    }
    cargo.args(["install", "bpf-linker", "--locked", "--force", "--quiet", "--version", BPF_LINKER]);
    // Outside of the workspace, because its settings do not apply to this build.
    cargo.current_dir("/").arg("--root").arg(&root);

    // The linker's build would ask `llvm-config` for the library, but rustup has no such program.
    let features = format!("--features=llvm-{},no-llvm-linking", toolchain.llvm_major());
    let folder = toolchain.llvm.parent().context("the LLVM library is in no folder")?;
    let library = format!("-Clink-arg={}", toolchain.llvm.display());
    let search_path = format!("-Clink-arg=-Wl,-rpath,{}", folder.display());
    cargo.args(["--no-default-features", &features]);
    cargo.env("CARGO_ENCODED_RUSTFLAGS", [library, search_path].join("\x1f"));

    // LLVM does the work, so optimising the program around it would only take minutes.
    cargo.env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0").env("CARGO_PROFILE_RELEASE_DEBUG", "0");
    cmd::run_quietly(&mut cargo)
}
