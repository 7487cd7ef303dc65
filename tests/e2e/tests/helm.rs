//! Test of the Helm chart. A Python program renders it with the library of Helm itself.
//!
//! `helm/check.py` checks what the chart makes of several sets of values: all objects must be valid for the Kubernetes
//! API and consistent with each other, and wrong values must lead to a message that says what is wrong.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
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
