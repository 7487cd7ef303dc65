//! Tests of the Helm chart and its clean-up hook. A Python program renders the chart with the library of Helm itself.
//!
//! `helm/check.py` checks what the chart makes of several sets of values: all objects must be valid for the Kubernetes
//! API and consistent with each other, and wrong values must lead to a message that says what is wrong.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::Build;
use e2e::python;

#[test]
fn the_chart_makes_valid_objects_and_explains_mistakes_slow() -> anyhow::Result<()> {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/helm/check.py");
    // Without -B, Python writes a folder into the tree.
    let output =
        Command::new(python::interpreter()?).arg("-B").arg(program).output().context("start Python")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn the_clean_up_deletes_nothing_while_the_driver_is_installed_or_a_model_is_mounted() -> anyhow::Result<()> {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/helm/clean_up.py");
    let mut command = Command::new("unshare");
    command.args(["--pid", "--fork", "--mount-proc"]).arg(python::interpreter()?);
    command.arg("-B").arg(program).arg(Build::UnderTest.binary()?);
    let output = command.output().context("start Python")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
