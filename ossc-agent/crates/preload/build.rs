//! Compiles the shared library that the agent embeds.
//!
//! The library is not linked against a C library, so it has no symbol versions, and works with whichever glibc or musl
//! a program uses. Cargo's flags are not passed on, because they may ask for a static program.

use std::env;
use std::error::Error;
use std::process::Command;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=src");
    println!("cargo::rerun-if-changed=../base/src/env_vars.rs");
    println!("cargo::rustc-check-cfg=cfg(shared_library)");

    let mut rustc = Command::new(env::var("RUSTC")?);
    rustc.args(["src/library/lib.rs", "--crate-name=ossc_wait", "--crate-type=cdylib", "--edition=2024"]);
    rustc.args([
        "--cfg=shared_library",
        "--target",
        &env::var("TARGET")?,
        "--out-dir",
        &env::var("OUT_DIR")?,
    ]);
    rustc.args([
        "-Copt-level=s",
        "-Clto",
        "-Cstrip=symbols",
        "-Ctarget-feature=-crt-static",
        "-Clink-arg=-nostdlib",
    ]);
    // pthread_cancel(3) unwinds through a hook.
    rustc.args(["-Cpanic=abort", "-Cforce-unwind-tables=yes"]);

    if env::var("CARGO_CFG_TARGET_ENV")? == "gnu" {
        // Before glibc 2.34, dlsym(3) is in libdl. musl resolves that name to itself.
        rustc.arg("-Clink-arg=-Wl,--no-as-needed,-l:libdl.so.2");
    }
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }

    if !rustc.status()?.success() {
        return Err(format!("{rustc:?} failed").into());
    }
    Ok(())
}
