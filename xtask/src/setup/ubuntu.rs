//! Names the setting that Ubuntu needs for the tests, before a build begins.

use std::fs;

use anyhow::{Result, ensure};

/// On by default since Ubuntu 23.10.
const USERNS_RESTRICTION: &str = "kernel.apparmor_restrict_unprivileged_userns";

/// Fails if the setting is missing. It changes the whole machine, so it is left to its owner.
pub(crate) fn check() -> Result<()> {
    let path = format!("/proc/sys/{}", USERNS_RESTRICTION.replace('.', "/"));
    let is_restricted = fs::read_to_string(path).is_ok_and(|value| value.trim() == "1");
    ensure!(
        !is_restricted,
        "tests create user namespaces as an ordinary user: run `sysctl {USERNS_RESTRICTION}=0`"
    );
    Ok(())
}
