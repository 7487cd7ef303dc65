//! Tests of access to incomplete files after the agent has ended. Ctrl-C has ended the agent, so these files will never
//! be complete. Every way to reach them gives an error or no bytes, but never zeros.

use std::fs::File;
use std::io::Read;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;

use e2e::agent::{ALL_COMPLETE, exit};
use e2e::scratch::{FileSystem, run, unmount};
use nix::sys::signal::Signal;

use super::{StalledLoad, TIMEOUT};
use crate::keeper::wait_keeper_exit;

const FILE_SYSTEMS: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Tmpfs];

/// Checks that a read of the file fails, or that the file is empty.
fn expect_no_bytes(path: &Path) -> anyhow::Result<()> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|mut file| file.read_to_end(&mut bytes)) {
        Ok(0) | Err(_) if bytes.is_empty() => Ok(()),
        other => anyhow::bail!("{} gave {} bytes: {other:?}", path.display(), bytes.len()),
    }
}

/// Creates a second path to the file, ends the agent and its keeper, and checks that path. Then another agent loads the
/// model.
fn check_after_agent_exit(
    file_system: FileSystem,
    make: impl FnOnce(&Path, &Path) -> anyhow::Result<()>,
    undo: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let StalledLoad { site, agent } = StalledLoad::on(file_system)?;
    let other = site.scratch_dir().join("other");
    make(site.targets()[0].path(), &other)?;
    agent.interrupt()?;
    wait_keeper_exit(&site)?;
    expect_no_bytes(&other)?;
    site.origin().server().set_rate(0);
    let next = site.agent().spawn()?;
    next.wait_for(ALL_COMPLETE)?;
    next.terminate()?.expect_status(exit::OK)?;
    site.verify_files()?;
    undo(&other)
}

#[test]
fn hard_links_show_no_bytes_after_the_agent_exits() -> anyhow::Result<()> {
    FILE_SYSTEMS.into_iter().try_for_each(|file_system| {
        check_after_agent_exit(file_system, |file, other| Ok(std::fs::hard_link(file, other)?), |_| Ok(()))
    })
}

#[test]
fn bind_mounts_show_no_bytes_after_the_agent_exits() -> anyhow::Result<()> {
    FILE_SYSTEMS.into_iter().try_for_each(|file_system| {
        check_after_agent_exit(
            file_system,
            |file, other| {
                File::create(other)?;
                run(Command::new("mount").arg("--bind").args([file, other]))
            },
            unmount,
        )
    })
}

#[test]
fn proc_descriptors_show_no_bytes_after_the_agent_exits() -> anyhow::Result<()> {
    // Not on tmpfs, where open(2) waits, so that no process has a descriptor of an incomplete file.
    let StalledLoad { site, mut agent } = StalledLoad::on(FileSystem::Ext4)?;
    let open = File::open(site.targets()[0].path())?;
    agent.process().signal(Signal::SIGINT)?;
    agent.process().wait(TIMEOUT)?;
    expect_no_bytes(Path::new(&format!("/proc/self/fd/{}", open.as_raw_fd())))?;
    drop(open);
    wait_keeper_exit(&site)
}
