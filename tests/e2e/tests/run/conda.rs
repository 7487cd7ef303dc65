//! Installs programs of conda-forge for the long tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use e2e::scratch::{run, unshare_mount_namespace};

/// Where the processes of a test find the installation, which is in a closed home directory.
pub(crate) const PREFIX: &str = "/mnt";

/// Installs packages beside the other tools of the project, unless they are there, and mounts them for this test. `complete` adds what
/// conda-forge lacks, and runs again when its `inputs` change.
pub(super) fn install(
    name: &str,
    packages: &[&str],
    inputs: &[&str],
    complete: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(std::env::home_dir()?.join(".cache"))).context("no home directory")?;
    let tools = cache.join("ossc/tools");
    let folder = tools.join(name);

    // Tests run in parallel, and several of them need the same programs.
    fs::create_dir_all(&tools)?;
    let lock = fs::File::create(tools.join(format!("{name}.lock")))?;
    lock.lock()?;

    let (installed, wanted) = (folder.join("installed"), [packages, inputs].concat().join(" "));
    if !fs::read_to_string(&installed).is_ok_and(|found| found == wanted) {
        let mut create = Command::new("micromamba");
        create.args(["create", "--quiet", "--yes", "--channel=conda-forge", "--prefix"]).arg(&folder);
        run(create.args(packages))
            .with_context(|| format!("install {name} with micromamba (https://mamba.readthedocs.io)"))?;
        complete(&folder)?;
        fs::write(installed, wanted)?;
    }
    drop(lock);

    unshare_mount_namespace()?;
    run(Command::new("mount").args(["-o", "bind,ro"]).arg(folder).arg(PREFIX))
}
