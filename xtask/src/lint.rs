//! `cargo xtask lint`: checks formatting, clippy lints, Python files, project rules and dependency licences. It runs
//! rustfmt, ruff and mypy, a check that the eBPF object file is up to date, the rules of [`crate::tidy`], and clippy. The
//! licences and sources of the dependencies are checked last, if cargo-deny is installed. Clippy does not check the eBPF
//! crate, which compiles only for the BPF target, but `tidy` does.

use std::process::Command;

use anyhow::Result;

use crate::{build, cmd, deny, ebpf, setup, tidy, toolchain};

/// Runs all checks, the slow ones last, and stops at the first that fails.
pub(crate) fn lint() -> Result<()> {
    cmd::run(&mut cmd::cargo(&["fmt", "--check"]))?;
    cmd::run(&mut cmd::cargo(&["fmt", "--check", "--manifest-path", "tests/fuzz/Cargo.toml"]))?;
    python()?;
    ebpf::lint()?;
    tidy::tidy(&cmd::root())?;
    let clippy = ["--all-targets", "--", "-D", "warnings"];
    cmd::run(cmd::cargo(&["clippy"]).args(build::WORKSPACE_PACKAGES).args(clippy))?;
    let Some(tool) = setup::installed_deny() else {
        println!("lint: licences of dependencies not checked: run `cargo xtask setup` to install cargo-deny");
        return Ok(());
    };
    deny::check(&tool)
}

/// Checks the Python files. `.ruff.toml` and `.mypy.ini` name those that are left out.
fn python() -> Result<()> {
    let packages = setup::python_linters()?;
    cmd::run(Command::new(packages.join("bin/ruff")).args(["check", "."]).current_dir(cmd::root()))?;
    let mut mypy = Command::new(toolchain::venv_python()?);
    cmd::run(mypy.args(["-m", "mypy", "."]).env("PYTHONPATH", packages).current_dir(cmd::root()))
}
