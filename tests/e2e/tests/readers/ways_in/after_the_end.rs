//! Tests of access to incomplete files after the agent has ended. Ctrl-C has ended the agent, so these files will never
//! be complete. Every way to reach them gives an error or no bytes, but never zeros.

use std::fs::File;
use std::io::Read;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Command;

use e2e::agent::{ALL_COMPLETE, exit};
use e2e::origin::ModelFile;
use e2e::scratch::{FileSystem, run, unmount};
use e2e::test_node::TestNode;
use e2e::user;
use nix::sys::signal::Signal;

use super::{FILE, STALLED_RATE, StalledLoad, TIMEOUT};
use crate::recovery::keeper::wait_keeper_exit;

const FILE_SYSTEMS: [FileSystem; 2] = [FileSystem::Ext4, FileSystem::Tmpfs];

/// Checks that a read of the file fails, or that the file is empty.
fn expect_no_bytes(path: &Path) -> anyhow::Result<()> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|mut file| file.read_to_end(&mut bytes)) {
        Ok(0) | Err(_) if bytes.is_empty() => Ok(()),
        other => anyhow::bail!("{} gave {} bytes: {other:?}", path.display(), bytes.len()),
    }
}

/// Checks that open(2) fails.
fn expect_refusal(path: &Path) -> anyhow::Result<()> {
    anyhow::ensure!(File::open(path).is_err(), "root can open {}", path.display());
    expect_refusal_for_user(path)
}

/// The same for an ordinary user.
fn expect_refusal_for_user(path: &Path) -> anyhow::Result<()> {
    let read = user::command("cat").arg(path).output()?;
    anyhow::ensure!(!read.status.success() && read.stdout.is_empty(), "a user can read {}", path.display());
    Ok(())
}

/// Another agent loads the model.
fn load_again(site: &TestNode) -> anyhow::Result<()> {
    site.origin().server().set_rate(0);
    let next = site.agent().spawn()?;
    next.wait_for(ALL_COMPLETE)?;
    next.terminate()?.expect_status(exit::OK)?;
    site.verify_files()
}

#[test]
fn hard_links_show_no_bytes_after_the_agent_exits_slow() -> anyhow::Result<()> {
    for file_system in FILE_SYSTEMS {
        let StalledLoad { site, agent } = StalledLoad::on(file_system)?;
        let link = site.scratch_dir().join("link");
        std::fs::hard_link(site.targets()[0].path(), &link)?;
        agent.interrupt()?;
        wait_keeper_exit(&site)?;
        expect_no_bytes(&link)?;
        expect_refusal_for_user(&link)?;
        load_again(&site)?;
    }
    Ok(())
}

#[test]
fn bind_mounts_fail_after_the_agent_exits_slow() -> anyhow::Result<()> {
    for file_system in FILE_SYSTEMS {
        // The keepers of other tests would take a file of the same name for their own.
        let files = vec![ModelFile::synthetic("mounted-on-the-host.bin", FILE)];
        let StalledLoad { site, mut agent } = StalledLoad::of(file_system, files, STALLED_RATE)?;
        let mount = site.scratch_dir().join("mount");
        File::create(&mount)?;
        run(Command::new("mount").arg("--bind").args([site.targets()[0].path(), &mount]))?;
        agent.process().signal(Signal::SIGINT)?;
        agent.process().wait(TIMEOUT)?;
        agent.wait_for("incomplete_file_truncated")?;
        expect_refusal(&mount)?;
        load_again(&site)?;
        expect_refusal(&mount)?;
        unmount(&mount)?;
        wait_keeper_exit(&site)?;
    }
    Ok(())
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
