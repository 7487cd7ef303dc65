//! Runs one row of the table, and checks the outcome. Each row has its own server, agent and reader.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use e2e::agent::{ALL_COMPLETE, Agent, AgentCommand, FILE_COMPLETE, FILES_VISIBLE, exit};
use e2e::events::{Event, named};
use e2e::origin::{self, ModelFile};
use e2e::scratch::{Scratch, unshare_mount_namespace};
use e2e::test_node::TestNode;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use oss_server::{Config, Fault, Operation, Rule, Server};

use super::background_reader::{BackgroundReader, ReadStats};
use super::rows::{ExpectedOutcome, Row};

/// The file with the faults, and a file without any.
pub(super) const FAULTY_FILE: &str = "a.bin";
const HEALTHY_FILE: &str = "b.bin";
/// Size of the file with the faults: several blocks, of which the last one is shorter.
pub(super) const FAULTY_FILE_SIZE: u64 = (6 << 20) + 77;
const HEALTHY_FILE_SIZE: u64 = (2 << 20) + 5;
/// Time limit of one step, shorter than the limit of the whole row.
const STEP_TIMEOUT: Duration = Duration::from_secs(45);
/// Event of a block whose readers get an error.
const BLOCK_FAILED: &str = "block_failed";
/// Event of a file whose readers all get an error.
const FILE_FAILED: &str = "file_failed";
/// Host name of the endpoint in the rows about name resolution.
const ENDPOINT_NAME: &str = "oss-fault.test";
/// Number of loopback addresses in use. Each server has its own address, so that its port is still free when it listens
/// again.
static ADDRESSES: AtomicU32 = AtomicU32::new(0);

/// Results of the reader of a row.
#[derive(Debug)]
pub(super) struct ReadCounts {
    pub(super) reads: u64,
    pub(super) errnos: u64,
}

/// Test node and settings of a row.
pub(super) struct FaultCase {
    site: TestNode,
    /// Files for name resolution, in the mount namespace of the row.
    resolver_dir: Scratch,
    start: std::cell::RefCell<AgentCommand>,
}

/// Runs one row.
pub(super) fn run(row: &Row, disk: &Path) -> anyhow::Result<ReadCounts> {
    let config = Config {
        // The certificate is only valid for this address.
        listen: SocketAddr::from((if row.tls { Ipv4Addr::LOCALHOST } else { own_address() }, 0)),
        page_limit: Some(1),
        tls: row.tls,
        ..Config::default()
    };
    let files = vec![
        ModelFile::synthetic(FAULTY_FILE, FAULTY_FILE_SIZE),
        ModelFile::synthetic(HEALTHY_FILE, HEALTHY_FILE_SIZE),
        small("z.bin"),
    ];
    let site = TestNode::on_disk(Scratch::in_directory(disk)?, config, files)?;
    // On a busy machine, a transient fault needs many retries. For a permanent one, a few are enough.
    let tries = if matches!(row.expect, ExpectedOutcome::Completes(_)) { 12 } else { 3 };
    let start = site
        .agent()
        .option("--threads", "1")
        .option("--connections", "4")
        .option("--request-timeout", row.request_timeout.to_string())
        .option("--request-tries", tries.to_string())
        .option("--retry-pause", "1");
    let start = match site.origin().server().ca_pem() {
        Some(pem) => {
            let authority = site.scratch_dir().join("authority.pem");
            fs::write(&authority, pem)?;
            start.option("--ca-file", authority)
        }
        None => start,
    };
    let case = FaultCase { site, resolver_dir: Scratch::directory()?, start: start.into() };
    (row.prepare)(&case).context("prepare the row")?;
    case.run(row)
}

fn small(name: &str) -> ModelFile {
    ModelFile::synthetic(name, 1000)
}

/// A loopback address (127.0.0.0/8) on which nothing else listens.
fn own_address() -> Ipv4Addr {
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let [_, _, _, row] = ADDRESSES.fetch_add(1, Ordering::Relaxed).to_be_bytes();
    Ipv4Addr::new(127, 100 | (high & 0x7f), low, row)
}

impl FaultCase {
    /// The server.
    pub(super) fn origin(&self) -> &Server {
        self.site.origin().server()
    }

    fn run(&self, row: &Row) -> anyhow::Result<ReadCounts> {
        let server = self.origin();
        for rule in &*row.rules {
            server.faults().add(rule.clone());
        }
        // The server holds the first request for the place until the fault is set up.
        let hold = row.during_request.map(|_| {
            let after = row.when.offset();
            let once = |fault| Rule::new(fault).operation(Operation::Get).key("*/a.bin").at(after).times(1);
            // The held response is reset afterwards, so that the agent needs another request.
            server.faults().add(once(Fault::Reset { after }));
            server.faults().add(once(Fault::Stall { after: Some(after), time: None }))
        });
        let start = self.start.borrow().clone();
        if let ExpectedOutcome::Exits(status, message_parts) = &row.expect {
            let ended = start.arg("--exit-when-complete").run()?;
            ended.expect_status(*status)?;
            let text = ended.log_text();
            let missing: Vec<_> = message_parts.iter().filter(|part| !text.contains(**part)).collect();
            ensure!(missing.is_empty(), "no {missing:?} in the log:\n{text}");
            ensure!(!self.site.model_dir().join(FAULTY_FILE).exists(), "a file is visible");
            return Ok(ReadCounts { reads: 0, errnos: 0 });
        }
        let agent = start.spawn()?;
        agent.wait_for(FILES_VISIBLE)?;
        let sizes = self.site.origin().files().iter().map(|file| file.size);
        let reader =
            BackgroundReader::start(self.site.targets().into_iter().zip(sizes).collect(), 7, row.reads_early);
        if let (Some(hold), Some(start_fault)) = (hold, row.during_request) {
            ensure!(hold.wait_held(1, STEP_TIMEOUT), "there was no request for the place");
            start_fault(self).context("start the fault")?;
            hold.release();
        }
        let result = self.check_expectation(row, &agent, &reader);
        let log = || e2e::events::text(&agent.log().snapshot());
        let result = result.with_context(|| format!("the log:\n{}", log()));
        // The agent ends first, because it answers held readers when it shuts down.
        let ended = agent.interrupt().and_then(|ended| ended.expect_status(exit::OK));
        let ReadStats { reads, errnos, .. } = reader.finish()?;
        result?;
        ended?;
        if matches!(row.expect, ExpectedOutcome::Completes(_)) {
            ensure!(errnos == 0, "{errnos} of {reads} reads ended with an errno");
        }
        Ok(ReadCounts { reads, errnos })
    }

    fn check_expectation(&self, row: &Row, agent: &Agent, reader: &BackgroundReader) -> anyhow::Result<()> {
        let place = row.when.offset();
        match &row.expect {
            ExpectedOutcome::Completes(event) => {
                wait_complete(agent)?;
                reader.include_first_file();
                if let Some(name) = event {
                    let log = agent.log().snapshot();
                    let is_logged =
                        named(&log, name).any(|event| event.str_field("object").ends_with(FAULTY_FILE));
                    ensure!(is_logged, "no event {name} of {FAULTY_FILE}");
                }
                self.site.verify_files()
            }
            ExpectedOutcome::Recovers(cause) => {
                wait_error(agent, BLOCK_FAILED, cause)?;
                // Each read tries again, and fails too.
                self.expect_errno(place)?;
                self.site.origin().files().iter().zip(self.site.targets()).skip(1).try_for_each(
                    |(file, target)| self.check_unaffected_file(row, file, &target).context("another file"),
                )?;
                self.origin().faults().clear();
                (row.end_fault)(self).context("end the fault")?;
                wait_complete(agent)?;
                self.site.verify_files()
            }
            ExpectedOutcome::FailsPermanently(cause) => {
                wait_error(agent, FILE_FAILED, cause)?;
                reader.include_first_file();
                // At the place of the fault, and far from it.
                for offset in [place, FAULTY_FILE_SIZE - 1 - place] {
                    self.expect_errno_unless_ready(offset)?;
                }
                self.origin().faults().clear();
                self.expect_errno(place)?;
                self.site
                    .origin()
                    .files()
                    .iter()
                    .zip(self.site.targets())
                    .skip(1)
                    .try_for_each(|(file, target)| target.verify_file(file.size).context("another file"))
            }
            ExpectedOutcome::Exits(..) => bail!("`run` checks this outcome"),
        }
    }

    /// Verifies another file, unless the fault affects the whole origin.
    fn check_unaffected_file(
        &self,
        row: &Row,
        file: &ModelFile,
        target: &e2e::content::Target,
    ) -> anyhow::Result<()> {
        if row.during_request.is_some() { Ok(()) } else { target.verify_file(file.size) }
    }

    fn read(&self, offset: u64) -> std::io::Result<()> {
        let mut byte = [0];
        let target = &self.site.targets()[0];
        fs::File::open(target.path())?.read_exact_at(&mut byte, offset)?;
        target.check(offset, &byte).map_err(std::io::Error::other)
    }

    fn expect_errno(&self, offset: u64) -> anyhow::Result<()> {
        match self.read(offset) {
            Err(error) if error.raw_os_error() == Some(Errno::EIO as i32) => Ok(()),
            other => bail!("a read at {offset} gave {other:?}, not EIO"),
        }
    }

    /// The same, but a block that was ready before the file failed may still be read.
    fn expect_errno_unless_ready(&self, offset: u64) -> anyhow::Result<()> {
        match self.read(offset) {
            Ok(()) => Ok(()),
            Err(error) if error.raw_os_error() == Some(Errno::EIO as i32) => Ok(()),
            Err(error) => Err(error).context("a read of the failed file"),
        }
    }

    fn change_command(&self, change: impl FnOnce(AgentCommand) -> AgentCommand) {
        let start = self.start.borrow().clone();
        self.start.replace(change(start));
    }

    /// Gives the endpoint a host name that only this row's thread, and the processes that it starts, can resolve.
    pub(super) fn use_host_name(&self) -> anyhow::Result<()> {
        unshare_mount_namespace()?;
        let address = self.origin().address();
        let resolv = self.resolver_dir.path().join("resolv.conf");
        fs::write(&resolv, format!("nameserver {}\noptions timeout:1 attempts:1\n", address.ip()))?;
        self.write_hosts()?;
        for (file, place) in [("hosts", "/etc/hosts"), ("resolv.conf", "/etc/resolv.conf")] {
            let file = self.resolver_dir.path().join(file);
            let real = Path::new(place).canonicalize().with_context(|| format!("find {place}"))?;
            mount(Some(&file), &real, None::<&str>, MsFlags::MS_BIND, None::<&str>)
                .with_context(|| format!("replace {place}"))?;
        }
        let endpoint = format!("http://{ENDPOINT_NAME}:{}", address.port());
        let [(variable, _), ..] = self.site.origin().environment();
        self.change_command(|start| start.env(variable, endpoint));
        Ok(())
    }

    fn write_hosts(&self) -> anyhow::Result<()> {
        // Clients of S3 may have the bucket in the path.
        let (address, bucket) = (self.origin().address().ip(), self.origin().bucket());
        let line = format!("{address} {bucket}.{ENDPOINT_NAME} {ENDPOINT_NAME}\n");
        fs::write(self.resolver_dir.path().join("hosts"), line).context("write the names")
    }

    /// The host name can no longer be resolved. The server refuses connections, because the agent may have found its
    /// address just before, and would then need no name.
    pub(super) fn break_name_resolution(&self) -> anyhow::Result<()> {
        fs::write(self.resolver_dir.path().join("hosts"), "").context("write the names")?;
        self.origin().set_refusing(true)
    }

    /// The host name can be resolved again.
    pub(super) fn restore_name_resolution(&self) -> anyhow::Result<()> {
        self.write_hosts()?;
        self.origin().set_refusing(false)
    }

    /// Puts the temporary keys with this number into the credentials file.
    pub(super) fn use_token(&self, number: u32) -> anyhow::Result<()> {
        let (id, secret, token) =
            (key_id(number), format!("SKTOKEN{number:04}"), format!("CAIStoken{number}=="));
        self.origin().keys().add_temporary(&id, &secret, &token, None);
        let file = self.site.state_dir().join("credentials");
        let (variable, text) = if origin::store().is_s3() {
            let keys = format!("aws_access_key_id = {id}\naws_secret_access_key = {secret}");
            ("AWS_SHARED_CREDENTIALS_FILE", format!("[default]\n{keys}\naws_session_token = {token}\n"))
        } else {
            let keys = format!("\"AccessKeyId\":\"{id}\",\"AccessKeySecret\":\"{secret}\"");
            ("ALIBABA_CLOUD_CREDENTIALS_FILE", format!("{{{keys},\"SecurityToken\":\"{token}\"}}"))
        };
        let new = file.with_extension("new");
        fs::write(&new, text).and_then(|()| fs::rename(new, &file)).context("write the credentials")?;
        let [_, _, (id_variable, _), (secret_variable, _), _] = self.site.origin().environment();
        self.change_command(|start| {
            let start = start.env_remove(id_variable).env_remove(secret_variable).env(variable, &file);
            // Without valid keys, the agent must not ask the metadata service of this machine.
            start.env("AWS_EC2_METADATA_DISABLED", "true")
        });
        Ok(())
    }

    /// From now on, OSS refuses the keys with this number.
    pub(super) fn expire_token(&self, number: u32) {
        self.origin().keys().expire(&key_id(number));
    }
}

fn key_id(number: u32) -> String {
    format!("STS.TOKEN{number:04}")
}

fn wait_complete(agent: &Agent) -> anyhow::Result<()> {
    agent.log().wait_for(ALL_COMPLETE, STEP_TIMEOUT, |event| event.name() == ALL_COMPLETE)?;
    ensure!(named(&agent.log().snapshot(), FILE_COMPLETE).count() > 0, "no event {FILE_COMPLETE}");
    Ok(())
}

/// Waits for an error with this name, whose cause names the faulty file and contains these parts.
fn wait_error(agent: &Agent, name: &str, parts: &[&str]) -> anyhow::Result<()> {
    let has_cause = |event: &Event| {
        let cause = event.str_field("cause");
        cause.contains(FAULTY_FILE) && parts.iter().all(|part| cause.contains(part))
    };
    let what = format!("{name} with {parts:?}");
    let is_expected = |event: &Event| event.name() == name && event.is_error() && has_cause(event);
    agent.log().wait_for(&what, STEP_TIMEOUT, is_expected).map(drop)
}
