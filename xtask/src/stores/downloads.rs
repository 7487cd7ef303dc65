//! Checks with any real server: changed bits, a kill, and peers.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::Instant;

use anyhow::{Result, ensure};

use super::flipped_bits::{FILES, Proxy};
use super::{POLL, TIMEOUT, free_ports};
use crate::cmd::{self, ChildGuard};

/// A rate at which the files take some seconds, so that something can happen meanwhile.
const SLOW: [&str; 4] = ["--bandwidth-limit=4M", "--block-size=1M", "--threads=1", "--connections=2"];

/// A model with the files of the folder `files`.
pub(super) struct Downloads<'a> {
    /// The working directory of the agent.
    pub(super) dir: &'a Path,
    pub(super) url: String,
    /// The agent with the keys for the server.
    pub(super) agent: &'a dyn Fn() -> Command,
}

impl Downloads<'_> {
    pub(super) fn download(&self, to: &str) -> Command {
        let mut agent = (self.agent)();
        agent.args(["download", "--log-level=warn", &self.url, to]);
        agent
    }

    /// Starts a slow download, and returns when some of its blocks are on the disk. Its log is `TO.log`.
    pub(super) fn start(&self, to: &str) -> Result<ChildGuard> {
        let log = File::create(self.dir.join(format!("{to}.log")))?;
        let download = ChildGuard::spawn(self.download(to).args(SLOW).stdout(Stdio::null()).stderr(log))?;
        let began = Instant::now();
        while written_bytes(&self.dir.join(to)) < 6 << 20 {
            ensure!(began.elapsed() < TIMEOUT, "the download makes no progress");
            std::thread::sleep(POLL);
        }
        Ok(download)
    }

    pub(super) fn compare(&self, loaded: &str) -> Result<()> {
        cmd::run(
            Command::new("diff")
                .args(["--recursive", "--exclude=.ossc", "files", loaded])
                .current_dir(self.dir),
        )
    }

    /// The bytes come through `proxy`.
    pub(super) fn with_changed_bits(&self, proxy: &Proxy) -> Result<()> {
        proxy.flipped.store(0, Ordering::Relaxed);
        let line = cmd::output(&mut self.download("flipped"))?;
        ensure!(
            proxy.flipped.load(Ordering::Relaxed).count_ones() as usize == FILES.len(),
            "a file was not changed"
        );
        ensure!(!line.contains("not compared"), "a file has no checksum: {line}");
        println!("one bit of each file changed: {}", line.trim());
        self.compare("flipped")?;
        Ok(fs::remove_dir_all(self.dir.join("flipped"))?)
    }

    pub(super) fn with_kill(&self) -> Result<()> {
        let mut download = self.start("killed")?;
        download.child().kill()?;
        ensure!(download.child().wait()?.code().is_none(), "the download had ended");
        let line = cmd::output(self.download("killed").arg(SLOW[1]))?;
        ensure!(
            line.contains("23.0 MiB; fetched") && !line.contains("fetched 23."),
            "nothing was kept: {line}"
        );
        println!("after a kill: {}", line.trim());
        self.compare("killed")?;
        Ok(fs::remove_dir_all(self.dir.join("killed"))?)
    }

    /// Loads compressed layers with a changed bit, after a kill, and for a program. The files appear in `folder` of the model.
    pub(super) fn with_compression(&self, proxy: &Proxy, folder: &str) -> Result<()> {
        let check = |name: &str| {
            self.compare(&format!("{name}/{folder}"))?;
            anyhow::Ok(fs::remove_dir_all(self.dir.join(name))?)
        };
        proxy.flips_next.store(true, Ordering::Relaxed);
        let line = cmd::output(&mut self.download("flipped"))?;
        ensure!(!proxy.flips_next.load(Ordering::Relaxed), "no bit was changed");
        println!("one bit changed: {}", line.trim());
        check("flipped")?;
        drop(self.start("killed")?);
        println!("after a kill: {}", cmd::output(&mut self.download("killed"))?.trim());
        check("killed")?;
        let mut run = (self.agent)();
        run.args(["run", "--from", &self.url, "--model-dir", "run", "--state-dir", "state"]);
        cmd::run(run.args(["diff", "--recursive", "--exclude=.ossc", "files", &format!("run/{folder}")]))?;
        check("run")
    }

    /// The second node names the model in another way, and must get blocks from the first. Returns its audit file.
    pub(super) fn with_peers(&self, other_url: &str) -> Result<String> {
        let addresses = free_ports::<2>()?.map(|port| format!("127.0.0.1:{port}"));
        let start = |index: usize, url: &str| {
            let (mut agent, name) = ((self.agent)(), format!("nodes/{index}"));
            agent.args(["--from", url, "--model-dir", &name, "--state-dir", &format!("{name}.state")]);
            agent.args(["--log-level=warn", "--insecure-peers", "--peers-linger=0", "--takeover-deadline=0"]);
            agent.env("OSSC_PEERS_LISTEN", &addresses[index]).env("OSSC_PEERS", addresses.join(","));
            agent
        };
        fs::remove_dir_all(self.dir.join("nodes")).ok();
        fs::create_dir(self.dir.join("nodes"))?;
        let (_first, began) = (ChildGuard::spawn(&mut start(0, &self.url))?, Instant::now());
        while !FILES.iter().all(|(name, _)| self.dir.join("nodes/0").join(name).exists()) {
            ensure!(began.elapsed() < TIMEOUT, "the files do not appear");
            std::thread::sleep(POLL);
        }
        self.compare("nodes/0")?;
        cmd::run(start(1, other_url).args(["--audit-path", "nodes/audit", "--exit-when-complete"]))?;
        let audit = fs::read_to_string(self.dir.join("nodes/audit"))?;
        let of_peer = audit.lines().filter(|line| line.contains(r#""operation":"peer""#)).count();
        ensure!(of_peer > 0, "no block came from the peer:\n{audit}");
        println!("two peers: the second sent {of_peer} requests to the first");
        self.compare("nodes/1").map(|()| audit)
    }
}

/// About the bytes below a path that are not zeros. A file has its size and its space before it has contents.
fn written_bytes(path: &Path) -> usize {
    const STEP: usize = 4096;
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| written_bytes(&entry.path())).sum(),
        Err(_) => {
            fs::read(path).unwrap_or_default().iter().step_by(STEP).filter(|byte| **byte != 0).count() * STEP
        }
    }
}
