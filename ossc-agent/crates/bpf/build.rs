//! Build script that locates the object file with ossc's eBPF programs.
//!
//! The binary `ossc-agent` embeds this file. The script takes the first of these that applies:
//!
//! - The file that the environment variable `OSSC_EBPF` names.
//! - The precompiled file in `ossc-ebpf/compiled`, if the programs' sources have not changed since.
//! - A newly compiled file. This needs the eBPF toolchain. Without it, the build fails with an error that gives the
//!   command to install the toolchain.

use std::env;
use std::path::PathBuf;
use std::process::ExitCode;

#[path = "build/object.rs"]
#[expect(dead_code, reason = "`cargo xtask` writes the object file; here it is used")]
mod object;
#[path = "build/toolchain.rs"]
#[expect(dead_code, reason = "only `cargo xtask` installs the linker")]
mod toolchain;

use toolchain::Toolchain;

fn main() -> ExitCode {
    match find() {
        Ok(object) => {
            println!("cargo::rustc-env=OSSC_EBPF_OBJECT={}", object.display());
            ExitCode::SUCCESS
        }
        Err(message) => {
            println!("cargo::error={message}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the path of the object file, and tells cargo which changes must run this script again.
fn find() -> Result<PathBuf, String> {
    let cargo_folder = |name| env::var_os(name).map(PathBuf::from).ok_or(format!("cargo did not set {name}"));
    // This crate is `ossc-agent/crates/bpf`, three levels below the workspace.
    let workspace = cargo_folder("CARGO_MANIFEST_DIR")?.join("../../..");
    println!("cargo::rerun-if-env-changed={}", object::GIVEN);
    if let Some(given) = env::var_os(object::GIVEN).map(PathBuf::from) {
        println!("cargo::rerun-if-changed={}", given.display());
        return Ok(given);
    }
    for input in object::INPUTS.into_iter().chain([object::OBJECT, object::RECORD]) {
        println!("cargo::rerun-if-changed={}", workspace.join(input).display());
    }

    let is_precompiled_current = object::is_current(&workspace)
        .map_err(|error| format!("cannot read the sources of the eBPF programs: {error}"))?;
    if is_precompiled_current {
        return Ok(workspace.join(object::OBJECT));
    }
    let toolchain = Toolchain::find()
        .map_err(|error| format!("{} was not made from these sources, and {error}", object::OBJECT))?;
    // Use a separate target folder, because the outer cargo keeps its own folder locked until this script ends.
    object::compile(&toolchain, &workspace, &cargo_folder("OUT_DIR")?.join("ebpf"))
}
