//! Tests that a private model stays private. New entries follow the umask, and a mode that the user has set stays.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, AgentCommand, FILES_VISIBLE, TIMEOUT, exit};
use e2e::origin::{ModelFile, PREFIX};
use e2e::scratch::{FileSystem, unshare_mount_namespace};
use e2e::test_node::TestNode;
use e2e::user;
use oss_server::{Config, Object};

use crate::MIB;

const WEIGHTS: &str = "onnx/model.bin";

/// A node whose model directory belongs to the ordinary user, and is open to all.
fn site() -> anyhow::Result<TestNode> {
    unshare_mount_namespace()?;
    let site =
        TestNode::new(FileSystem::Ext4, Config::default(), vec![ModelFile::synthetic(WEIGHTS, 5 * MIB)])?;
    chown(site.model_dir(), Some(user::ID), Some(user::ID))?;
    fs::set_permissions(site.model_dir(), Permissions::from_mode(0o755))?;
    Ok(site)
}

fn with_umask(mask: &str) -> Vec<String> {
    ["sh", "-c", &format!(r#"umask {mask}; exec "$@""#), "sh"].map(str::to_owned).into()
}

fn download(site: &TestNode, mask: &str) -> AgentCommand {
    let wrapper = user::SETPRIV.map(str::to_owned).into_iter().chain(with_umask(mask));
    site.agent().subcommand("download").arg(site.origin().path()).arg(site.model_dir()).wrapped_by(wrapper)
}

/// The files below a folder, records included, that a third user may read.
fn readable_by_others(folder: &Path) -> anyhow::Result<String> {
    let mut find = Command::new("setpriv");
    find.args(["--reuid=12345", "--regid=12345", "--clear-groups", "find"]).current_dir("/");
    let found = find.arg(folder).args(["-type", "f", "-readable"]).output()?;
    Ok(String::from_utf8(found.stdout)?)
}

fn mode_of(path: &Path) -> anyhow::Result<u32> {
    Ok(path.metadata()?.mode() & 0o777)
}

#[test]
fn a_download_follows_the_umask() -> anyhow::Result<()> {
    for (mask, expected) in [("022", [0o755, 0o444]), ("027", [0o750, 0o440]), ("077", [0o700, 0o400])] {
        let site = site()?;
        download(&site, mask).run()?.expect_status(exit::OK)?;

        let modes = [mode_of(&site.model_dir().join("onnx"))?, mode_of(&site.model_dir().join(WEIGHTS))?];
        ensure!(modes == expected, "umask {mask}: {modes:?}");
        let readable = readable_by_others(&site.model_dir())?;
        ensure!(readable.is_empty() == (mask != "022"), "umask {mask}: {readable}");

        // The private state directory still shows that the load has finished, so the next one has nothing to do.
        let again = download(&site, mask).run()?;
        again.expect_status(exit::OK)?;
        ensure!(!again.log_text().contains("files_laid_out"), "{}", again.log_text());
    }
    Ok(())
}

#[test]
fn a_mode_that_the_user_has_set_outlasts_loads_and_updates() -> anyhow::Result<()> {
    let site = site()?;
    let weights = site.model_dir().join(WEIGHTS);
    download(&site, "022").run()?.expect_status(exit::OK)?;
    fs::set_permissions(&weights, Permissions::from_mode(0o400))?;

    for changed in ["README.md", WEIGHTS] {
        site.origin().server().put(&format!("{PREFIX}{changed}"), Object::bytes("new"));
        download(&site, "022").arg("--force-update").run()?.expect_status(exit::OK)?;
        ensure!(fs::read_to_string(site.model_dir().join(changed))? == "new");
        ensure!(mode_of(&weights)? == 0o400, "after a change of {changed}");
    }
    Ok(())
}

#[test]
fn only_the_user_who_ran_sudo_reads_the_private_files_of_an_agent() -> anyhow::Result<()> {
    for in_memory in ["false", "true"] {
        let site = site()?;
        let agent = site.agent().env("OSSC_IN_MEMORY", in_memory).wrapped_by(with_umask("077"));
        let agent =
            agent.env("SUDO_UID", user::ID.to_string()).env("SUDO_GID", user::ID.to_string()).spawn()?;
        agent.wait_for(FILES_VISIBLE)?;

        let reader = crate::reader_command("pread", &site.scratch_dir()).ops(3);
        reader.spawn(&site.targets())?.expect_correct(TIMEOUT)?;
        agent.wait_for(ALL_COMPLETE)?;
        let readable = readable_by_others(&site.model_dir())?;
        ensure!(readable.is_empty(), "{readable}");

        agent.interrupt()?.expect_status(exit::OK)?;
        if in_memory == "false" {
            let weights = site.model_dir().join(WEIGHTS);
            ensure!((weights.metadata()?.uid(), mode_of(&weights)?) == (user::ID, 0o400));
        }
    }
    Ok(())
}

#[test]
fn a_tmpfs_takes_the_mode_and_the_owner_of_its_mount_point() -> anyhow::Result<()> {
    let site = site()?;
    fs::set_permissions(site.model_dir(), Permissions::from_mode(0o700))?;
    let disk = site.model_dir().metadata()?.dev();

    let agent = site.agent().arg("--in-memory").spawn()?;
    agent.wait_for(ALL_COMPLETE)?;
    let mount = site.model_dir().metadata()?;
    ensure!(mount.dev() != disk, "nothing is mounted");
    ensure!((mount.uid(), mount.gid(), mount.mode() & 0o777) == (user::ID, user::ID, 0o700));
    agent.interrupt()?.expect_status(exit::OK)
}
