//! Tests a share on a real NFS server. Run it with `cargo xtask vm 6.12 --test nfs`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command};

use anyhow::ensure;
use e2e::agent::{FILES_VISIBLE, exit};
use e2e::eventually::eventually;
use e2e::scratch::{run, unmount};
use e2e::user;
use nix::mount::{MsFlags, mount};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::shares::{expect_error, share};
use super::{Site, shard, with};
use crate::download::MISSING;

/// A hard mount, whose attributes may be a minute old. The emulated machine has no network, so the usual port is free.
const MOUNT_OPTIONS: &str = "vers=4.1,addr=127.0.0.1,clientaddr=127.0.0.1,hard,actimeo=60,timeo=20";

/// nfs-ganesha, which ends when this is dropped.
struct Server(Child);

impl Server {
    fn start(site: &Site, export: &Path) -> anyhow::Result<Self> {
        let (folder, export) = (site.node.scratch_dir(), export.display());
        let settings = format!(
            "NFS_CORE_PARAM {{ Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; }}
             NFSV4 {{ Graceless = true; RecoveryRoot = {}; }}
             EXPORT {{ Export_Id = 1; Path = {export}; Pseudo = /models; Access_Type = RO; Squash = root_squash; SecType = sys;
                       Anonymous_Uid = 4000; Anonymous_Gid = 4000; Attr_Expiration_Time = 0; FSAL {{ Name = VFS; }} }}",
            folder.display()
        );
        fs::write(folder.join("ganesha.conf"), settings)?;
        let mut server = Command::new("ganesha.nfsd");
        server.args(["-F", "-N", "WARN", "-L", "STDERR", "-f"]).arg(folder.join("ganesha.conf"));
        Ok(Self(server.arg("-p").arg(folder.join("ganesha.pid")).spawn()?))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}

#[test]
#[ignore = "needs the NFS client of an emulated kernel"]
fn a_share_of_nfs_gives_a_whole_model_or_an_error() -> anyhow::Result<()> {
    let (mut site, export, files) = share()?;
    let (mounted, large) = (site.node.scratch_dir().join("qwen"), shard(1, 2));
    run(Command::new("chown").args(["-R", &user::ID.to_string()]).arg(&export))?;
    fs::set_permissions(&export, Permissions::from_mode(0o700))?;
    fs::create_dir(&mounted)?;
    let server = Server::start(&site, &export)?;
    let source = Some("127.0.0.1:/models");
    eventually(|| Ok(mount(source, &mounted, Some("nfs4"), MsFlags::empty(), Some(MOUNT_OPTIONS))?))?;
    let as_root = site.agent().env("OSSC_FROM", &mounted).arg("--exit-when-complete");
    let with_sudo = as_root.clone().envs(["SUDO_UID", "SUDO_GID"].map(|name| (name, user::ID.to_string())));
    let slow = with_sudo.clone().option("--bandwidth-limit", "300K").option("--request-timeout", "2");
    let clear = |site: &Site| {
        run(Command::new("find").arg(site.node.model_dir()).args(["-mindepth", "1", "-delete"]))
    };

    expect_error(&as_root, exit::REFUSED, &["root_squash"])?;
    for start in [&site.download_from(&mounted.to_string_lossy()), &with_sudo] {
        start.run()?.expect_status(exit::OK)?;
        site.expect(&files)?;
        clear(&site)?;
    }

    // The server stops, a load ends meanwhile, and a new server continues another one.
    let running = slow.spawn()?;
    running.wait_for(FILES_VISIBLE)?;
    kill(Pid::from_raw(server.0.id().try_into()?), Signal::SIGSTOP)?;
    let other = site.agent().subcommand("download").arg(&mounted).arg(site.node.scratch_dir().join("other"));
    expect_error(&other.option("--request-timeout", "2"), exit::NETWORK, &["qwen", "has not answered"])?;
    drop(server);
    let server = Server::start(&site, &export)?;
    running.wait()?.expect_status(exit::OK)?;
    site.expect(&files)?;
    clear(&site)?;

    // Another machine writes a file in place, and then replaces it.
    for (digit, is_in_place) in [("8", true), ("9", false)] {
        let (running, new) = (slow.spawn()?, with(&files, &large, &files[&large].replace('0', digit)));
        running.wait_for(FILES_VISIBLE)?;
        if !is_in_place {
            fs::remove_file(export.join(&large))?;
        }
        let listed = site.uploaded.clone();
        site.publish(&new)?;
        let ended = running.wait()?;
        // A server may keep a removed file for the requests that have it open.
        if !is_in_place && ended.status.success() {
            site.expect(&listed)?;
        } else {
            ended.expect_status(MISSING)?;
            ensure!(!site.node.model_dir().join(&large).exists(), "{}", ended.log_text());
        }
        // The client's attributes are old, and the next start must not depend on them.
        with_sudo.run()?.expect_status(exit::OK)?;
        site.expect(&new)?;
        clear(&site)?;
    }
    unmount(&mounted)?;
    drop(server);
    Ok(())
}
