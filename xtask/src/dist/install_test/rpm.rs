//! Test of the .rpm package in a new root directory. The package is installed, inspected, upgraded with an edited
//! configuration file, and removed. Debian's rpm does this in a Debian root, so dependencies are not resolved. The
//! install scripts are those of the .deb, whose test runs them with systemd.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::{container, report_step};
use crate::cmd;

/// Files that the package must contain.
const FILES: [&str; 5] = [
    "/usr/bin/ossc-agent",
    "/usr/lib/systemd/system/ossc-agent.service",
    "/usr/lib/systemd/system/ossc-agent@.service",
    "/usr/lib/systemd/system/basic.target.wants/ossc-hide.service",
    "/usr/share/man/man1/ossc-agent.1.gz",
];
const CONFIG: &str = "etc/oss-connector/config.json";
const EXAMPLE: &str = "usr/share/doc/ossc/examples/config.json";
const EDIT: &str = "\n";

/// Runs the test.
pub(super) fn test_rpm(first: &Path, next: &Path) -> Result<()> {
    let root = container::unpack_root(&container::own_release()?)?;
    let root = root.path();
    let rpm = |arguments: &[&str], package: Option<&Path>| {
        let mut command = Command::new("rpm");
        command.arg("--root").arg(root).args(["--dbpath", "/var/lib/rpm"]);
        command.args(arguments).args(package);
        cmd::output(&mut command)
    };
    let inside = |line: &str| cmd::output(Command::new("chroot").arg(root).args(["sh", "-ec", line]));
    rpm(&["--initdb"], None)?;
    let before = files(root)?;
    rpm(&["--install", "--nodeps"], Some(first))?;
    let listed = rpm(&["--query", "--list", "ossc"], None)?;
    for file in FILES {
        ensure!(listed.lines().any(|line| line == file), "the .rpm lacks {file}:\n{listed}");
    }
    rpm(&["--verify", "--nodeps", "ossc"], None).context("the installed files differ from the .rpm")?;
    inside("ossc-agent --version")?;
    inside("systemd-analyze verify --man=no ossc-agent.service ossc-hide.service ossc-keeper.service")?;
    inside("systemctl --quiet enable ossc-agent.service")?;
    let config = root.join(CONFIG);
    ensure!(!config.exists(), "the .rpm installs a configuration");
    let edited =
        fs::read_to_string(root.join(EXAMPLE)).context("cannot read the sample configuration")? + EDIT;
    fs::write(&config, &edited)?;
    rpm(&["--upgrade", "--nodeps"], Some(next))?;
    ensure!(fs::read_to_string(&config)? == edited, "an upgrade changed the edited configuration");
    rpm(&["--erase", "--nodeps", "ossc"], None)?;
    ensure!(fs::read_to_string(&config)? == edited, "removing the .rpm lost the edited configuration");
    fs::remove_file(&config)?;
    fs::remove_dir(config.parent().unwrap_or(root))?;
    let left: Vec<_> = files(root)?.difference(&before).cloned().collect();
    ensure!(left.is_empty(), "removing the .rpm left {left:?}");
    report_step("tested the .rpm: installed, upgraded with an edited configuration, and removed completely");
    Ok(())
}

/// All files of the root directory, without the state of rpm and systemctl.
fn files(root: &Path) -> Result<BTreeSet<String>> {
    let line = "find . -xdev \\( -path ./var/lib/rpm -o -path ./run \\) -prune -o -print";
    let found = cmd::output(Command::new("sh").args(["-ec", line]).current_dir(root))?;
    Ok(found.lines().map(str::to_owned).collect())
}
