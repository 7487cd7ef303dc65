//! Installs the toolchain for the eBPF programs: a Rust that compiles them, and bpf-linker.

use std::env;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::{Dependency, install_packages, needs, programs, succeeds};
use crate::cmd;
use crate::toolchain::{Compiler, Toolchain, tools_dir};

const EBPF_DEPENDENCIES: [Dependency; 1] = [needs("c++", "g++", "links bpf-linker with LLVM")];

/// Debian packages with a recent Rust, which can compile for BPF. Debian maintains them for its browsers.
const DISTRIBUTION_RUST: [&str; 3] = ["rustc-web", "cargo-web", "rust-web-src"];
/// Version of bpf-linker. Its `llvm-N` features select the LLVM version.
const BPF_LINKER: &str = "0.13.0";
/// LLVM versions that this bpf-linker supports.
pub(super) const BPF_LINKER_LLVM: RangeInclusive<u32> = 21..=23;
/// Advice if no toolchain can be installed.
const BY_HAND: &str = "install rustup's nightly with rust-src, and bpf-linker for its LLVM, by hand \
     (https://github.com/aya-rs/bpf-linker#installation)";

/// Installs the toolchain for the eBPF programs.
pub(crate) fn ebpf() -> Result<()> {
    if Toolchain::find().is_ok() {
        return Ok(());
    }
    programs(&EBPF_DEPENDENCIES)?;
    if Compiler::all().is_empty() && !install_nightly() {
        distribution_rust()?;
    }
    if Toolchain::find().is_err() && !linker()? {
        // There is no LLVM package for the nightly, but the distribution has one for its own Rust.
        distribution_rust()?;
        ensure!(linker()?, "no LLVM package matches an installed Rust; {BY_HAND}");
    }
    Toolchain::find().map(drop).map_err(anyhow::Error::msg)
}

/// Installs a nightly Rust with rust-src through rustup. Returns whether this succeeded.
fn install_nightly() -> bool {
    println!("setup: the eBPF programs need a nightly Rust with rust-src; installing it with rustup");
    let rustup =
        |arguments: &[&str]| succeeds(Command::new("rustup").args(arguments)) && !Compiler::all().is_empty();
    // The first command does not update an installed nightly.
    rustup(&["component", "add", "rust-src", "--toolchain=nightly"])
        || rustup(&[
            "toolchain",
            "install",
            "nightly",
            "--profile=minimal",
            "--component=rust-src",
            "--no-self-update",
        ])
}

fn distribution_rust() -> Result<()> {
    let packages = DISTRIBUTION_RUST.join(" ");
    println!("setup: rustup has no suitable Rust for the eBPF programs; installing that of the distribution");
    install_packages(&DISTRIBUTION_RUST)
        .with_context(|| format!("no Rust for the eBPF programs; {BY_HAND}"))?;
    ensure!(!Compiler::all().is_empty(), "the Rust of {packages} is too old; {BY_HAND}");
    Ok(())
}

/// Builds bpf-linker for the first compiler whose LLVM can be installed. Returns false if there is none.
fn linker() -> Result<bool> {
    for Compiler { llvm, name, .. } in Compiler::all() {
        let prefix = PathBuf::from(format!("/usr/lib/llvm-{llvm}"));
        if !BPF_LINKER_LLVM.contains(&llvm) {
            continue;
        }
        if !prefix.join("bin/llvm-config").is_file() {
            println!("setup: installing LLVM {llvm}, the version of {name}, for bpf-linker");
            if install_packages(&[&format!("llvm-{llvm}-dev")]).is_err() {
                continue;
            }
        }
        return build_linker(llvm, &prefix).map(|()| true);
    }
    Ok(false)
}

fn build_linker(llvm: u32, prefix: &Path) -> Result<()> {
    println!("setup: compiling bpf-linker {BPF_LINKER} into {} (about a minute)", tools_dir().display());
    let path = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths([prefix.join("bin")].into_iter().chain(env::split_paths(&path)))?;
    let mut cargo = Command::new("cargo");
    cargo.args(["install", "bpf-linker", "--locked", "--force", "--quiet", "--version", BPF_LINKER]);
    cargo.args(["--no-default-features", "--features", &format!("llvm-{llvm}"), "--root"]).arg(tools_dir());
    // Outside of the workspace, because its settings do not apply to this build.
    cargo.current_dir("/").env("PATH", path).env("LLVM_PREFIX", prefix);
    // LLVM does the work, so optimising the program around it would only take minutes.
    cargo.env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "0").env("CARGO_PROFILE_RELEASE_DEBUG", "0");
    for outer in
        ["CARGO", "CARGO_TARGET_DIR", "RUSTC", "RUSTC_WRAPPER", "RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS"]
    {
        cargo.env_remove(outer);
    }
    cmd::run_quietly(&mut cargo)
}
