//! Runs one load of the real agent in the scale model of `xtask/bench/large.c`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use jiff::Timestamp;
use nix::sched::{CloneFlags, unshare};
use xtask::agent_log::Event;
use xtask::cmd::{self, ChildGuard};
use xtask::server::{Dialect, REPOSITORY, Server, Settings};

use crate::bench::mount::{Mount, TMPFS_OPTIONS};
use crate::bench::reader::Done;
use crate::bench::{PREFIX, Workload, compile};

/// Real bytes for each byte of the model. The smallest block then stands for four of the 16 MiB that a large load has.
const SCALE: u64 = 512;
/// Real bytes of a load: 53.1 s at 100 Gbit/s.
const BYTES: u64 = 664_000_000_000;
const LINK_RATE: u64 = 12_500_000_000;
/// Real bytes per second of a connection to the store, and its latency.
const CONNECTION_RATE: u64 = 200_000_000;
const LATENCY_MS: u32 = 20;
/// Bytes of the model that the store sends at once. Each chunk costs the real processors three wake-ups.
const CHUNK: u64 = 64 << 10;
/// Real bytes of a part of an upload, as s5cmd makes them.
const PART_BYTES: u64 = 50 << 20;

/// Seconds for a GB, measured on a Xeon with 2 GHz. The report has the method.
mod cost {
    pub(super) const RECEIVE: f64 = 0.79;
    pub(super) const RECEIVE_TLS: f64 = 2.2;
    pub(super) const WRITE_LARGE_FOLIOS: f64 = 0.59;
    pub(super) const WRITE_SMALL_FOLIOS: f64 = 1.11;
    /// An AMD EPYC needs 1.27 and 3.4 times as long through a mapping as in pwrite(2) with large folios.
    pub(super) const OVERFLOW_LARGE_FOLIOS: f64 = 1.27 * WRITE_LARGE_FOLIOS;
    pub(super) const OVERFLOW_SMALL_FOLIOS: f64 = 3.4 * WRITE_LARGE_FOLIOS;
    pub(super) const WRITE_MEMORY: f64 = 0.26;
    /// These two are twice the time of an AMD EPYC, for small pages of an anonymous file.
    pub(super) const WRITE_ANONYMOUS: f64 = 2.1;
    pub(super) const MAP: f64 = 0.26;
    /// LZ4 and byte grouping of BF16 weights from Xet.
    pub(super) const UNPACK: f64 = 0.87;
    pub(super) const SEND: f64 = 0.26;
    pub(super) const SEND_TLS: f64 = 1.8;
    /// That Xeon has no SHA instructions, so this is twice the time of an AMD EPYC.
    pub(super) const SHA_256: f64 = 2.2;
    /// A GB of each of 16 MD5s in vector lanes, with their reads. This is twice the time of an AMD EPYC, too.
    pub(super) const MD5_BATCH: f64 = 16.0 * 0.5;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    /// A reader maps the files in turn, on a kernel with FAN_PRE_ACCESS and large folios. All others have Linux 5.10.
    HeldAtMmap,
    HeldAtOpen,
    /// It waits in the preloaded library, without capabilities, and pays for its mappings in so many threads.
    Preloaded(u32),
    Download,
    /// The only checksum of the store is the MD5 of an upload in parts.
    Md5Download,
    HubDownload,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    FastDisk,
    SlowDisk,
    Memory,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Case {
    pub(super) program: Program,
    pub(super) place: Place,
    pub(super) files: u32,
    pub(super) nodes: u8,
    /// To the store, and between peers.
    pub(super) has_tls: bool,
    pub(super) has_order: bool,
    /// Each byte costs the time to unpack it from Xet's chunks.
    pub(super) is_packed: bool,
    /// The link has so many times 100 Gbit/s. The model slows the processors and the store instead, which spares the real ones.
    pub(super) dilation: u32,
    /// Speed of a processor, as a multiple of the measured one.
    pub(super) speed: f64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Outcome {
    pub(super) seconds: f64,
    pub(super) share_of_link: f64,
    pub(super) first_file_seconds: f64,
}

pub(super) struct Model {
    agent: PathBuf,
    library: PathBuf,
    reader: PathBuf,
    /// Profile of the test server.
    build: Option<&'static str>,
}

impl Case {
    /// About how many percent of a real processor of 2 GHz the load takes.
    pub(super) fn weight(self) -> u64 {
        let of_node = match (self.program, self.place) {
            (_, Place::SlowDisk) => 8,
            (Program::HeldAtOpen, Place::FastDisk) if self.files == 1 => 5,
            (Program::HubDownload | Program::Md5Download, _) => 45,
            (_, Place::Memory) if self.has_tls => 45,
            _ if self.has_tls => 30,
            _ => 20,
        };
        if self.nodes == 1 { of_node } else { (of_node + 8) * u64::from(self.nodes) }
    }

    fn is_preloaded(self) -> bool {
        matches!(self.program, Program::Preloaded(_))
    }

    fn workload(self) -> Workload {
        Workload { files: self.files, file_bytes: BYTES / SCALE / u64::from(self.files), connections: 0 }
    }

    /// Otherwise only the cost of TLS applies. The test server has no hub with TLS, and peers need the real processors for their own.
    fn store_encrypts(self) -> bool {
        self.has_tls && self.program != Program::HubDownload && self.nodes == 1
    }

    /// The variables of the library.
    fn variables(self) -> impl Iterator<Item = (String, String)> {
        let (receive, send) =
            if self.has_tls { (cost::RECEIVE_TLS, cost::SEND_TLS) } else { (cost::RECEIVE, cost::SEND) };
        let speed = self.speed / f64::from(self.dilation);
        let unpack = if self.is_packed { cost::UNPACK } else { 0.0 };
        let is_old = self.program != Program::HeldAtMmap;
        // Any number of threads write to a file in memory, so that counts as a part of receiving.
        let (parallel, locked) = match self.place {
            Place::Memory if self.is_preloaded() => (cost::WRITE_ANONYMOUS, 0.0),
            Place::Memory => (cost::WRITE_MEMORY, 0.0),
            _ if is_old => (0.0, cost::WRITE_SMALL_FOLIOS),
            _ => (0.0, cost::WRITE_LARGE_FOLIOS),
        };
        let overflow = if is_old { cost::OVERFLOW_SMALL_FOLIOS } else { cost::OVERFLOW_LARGE_FOLIOS };
        let lanes = if self.program == Program::Md5Download { cost::MD5_BATCH } else { 0.0 };
        [
            ("PROCESSORS", 192.0),
            ("SCALE", SCALE as f64),
            ("RECEIVE", (receive + unpack + parallel) / speed),
            ("WRITE", locked / speed),
            ("OVERFLOW", overflow / speed),
            ("LANES", lanes / speed),
            ("HASH", cost::SHA_256 / speed),
            ("SEND", send / speed),
            (
                "MAP",
                if let Program::Preloaded(threads) = self.program {
                    cost::MAP / speed / f64::from(threads)
                } else {
                    0.0
                },
            ),
            ("DISK", if self.place == Place::FastDisk { 15.0 } else { 2.0 }),
            ("DIRTY", 100.0),
            ("OLD_KERNEL", is_old.into()),
        ]
        .into_iter()
        .map(|(name, value)| (format!("LARGE_{name}"), value.to_string()))
    }
}

impl Model {
    pub(super) fn new(agent: PathBuf, build: Option<&'static str>) -> Result<Self> {
        Ok(Self {
            agent: agent.canonicalize()?,
            library: compile("large.c")?,
            reader: compile("reader.c")?,
            build,
        })
    }

    /// Loads into empty directories, with these further options of the agent. Moves this thread to a new network that has
    /// only loopback, and to mounts that end with it.
    pub(super) fn load(&self, case: Case, options: &str, scratch: &Path) -> Result<Outcome> {
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWNET).context("cannot create namespaces")?;
        cmd::run_quietly(Command::new("mount").args(["--make-rprivate", "/"]))?;
        cmd::run_quietly(Command::new("ip").args(["link", "set", "lo", "up"]))?;
        let (folder, workload) = (tempfile::tempdir_in(scratch)?, case.workload());
        let (work, rate) = (folder.path(), LINK_RATE / SCALE);
        // A tmpfs has no FAN_PRE_ACCESS, and needs no anonymous files.
        let has_tmpfs = case.program != Program::HeldAtMmap && !case.is_preloaded();
        let _mount = has_tmpfs.then(|| Mount::tmpfs(work.to_owned(), TMPFS_OPTIONS)).transpose()?;
        let mut store = Settings {
            synthetic: workload.objects(),
            md5_part_size: (case.program == Program::Md5Download).then_some(PART_BYTES / SCALE),
            dialect: match case.program {
                Program::HubDownload => Dialect::HuggingFace,
                Program::Md5Download => Dialect::S3,
                _ => Dialect::Oss,
            },
            tls: case.store_encrypts().then(|| work.join("ca.pem")),
            listen: Some(([127, 0, 0, 1], 9000).into()),
            public: true,
            min_chunk: Some(CHUNK),
            build: self.build,
            ..Settings::default()
        };
        if case.has_order {
            let server = Server::start(&store)?;
            let first = self.command(case, "", 1, &server, work)?.output()?;
            ensure!(first.status.success(), "{first:?}");
            fs::remove_dir_all(work.join("model1"))?;
        }
        (store.rate, store.connection_rate, store.latency_ms) = (
            Some(rate),
            Some(CONNECTION_RATE / SCALE / u64::from(case.dilation)),
            LATENCY_MS * case.dilation,
        );
        let server = Server::start(&store)?;
        if case.program == Program::HubDownload {
            // The server computes its digests for the first listing.
            cmd::output(&mut self.command(case, "--dry-run", 1, &server, work)?)?;
        }
        let commands: Result<Vec<_>> =
            (1..=case.nodes).map(|node| self.command(case, options, node, &server, work)).collect();
        let (began, log) =
            (Timestamp::now(), File::options().create(true).append(true).open(work.join("log"))?);
        let spawn = |mut command: Command| {
            command.env("LD_PRELOAD", &self.library).envs(case.variables());
            ChildGuard::spawn(command.stdout(log.try_clone()?).stderr(log.try_clone()?))
        };
        for mut agent in commands?.into_iter().map(spawn).collect::<Result<Vec<_>>>()? {
            ensure!(agent.child().wait()?.success(), "{}", fs::read_to_string(work.join("log"))?);
        }
        let log = fs::read_to_string(work.join("log"))?;
        let times = |name| {
            let events = log.lines().filter_map(Event::parse).filter(move |event| event.is(name));
            events.map(|event| event.timestamp.duration_since(began).as_secs_f64())
        };
        ensure!(!log.contains(r#""way":"download_first""#), "the reader started after the load:\n{log}");
        ensure!(times("learned_order_found").next().is_some() == case.has_order, "{log}");
        let (first, last) =
            times("file_completed").next().zip(times("file_completed").next_back()).context(log.clone())?;
        let reader = log.lines().rev().find_map(|line| serde_json::from_str::<Done>(line).ok());
        let last = reader.map_or(last, |done| done.ended - began.as_duration().as_secs_f64());
        Ok(Outcome {
            seconds: last / f64::from(case.dilation),
            share_of_link: workload.bytes() as f64 / rate as f64 / last,
            first_file_seconds: first / f64::from(case.dilation),
        })
    }

    fn command(&self, case: Case, options: &str, node: u8, server: &Server, work: &Path) -> Result<Command> {
        let agent = |line: &str| {
            let mut command = cmd::die_with_parent("setpriv");
            command.args(case.is_preloaded().then_some("--bounding-set=-all")).arg(&self.agent);
            command.current_dir(work).args(line.split_whitespace()).stdin(Stdio::null());
            command.env_remove("SUDO_UID").env_remove("HF_TOKEN").env("HOME", work);
            command
        };
        let mut line = match case.program {
            Program::Download | Program::Md5Download => {
                format!("download {} model{node}", server.url(PREFIX))
            }
            Program::HubDownload => format!("download hf://{REPOSITORY} model{node}"),
            _ => format!(
                "run --no-warm --from {} --model-dir model{node} --state-dir state{node}",
                server.url(PREFIX)
            ),
        };
        line += &format!(" --block-size 128KiB --log-format json --log-level info {options}");
        line += if case.store_encrypts() { " --ca-file ca.pem" } else { "" };
        line += match (case.program, case.place) {
            (Program::HeldAtOpen | Program::HeldAtMmap, Place::Memory) => " --sudo --in-memory",
            (Program::HeldAtOpen | Program::HeldAtMmap, _) => " --sudo",
            (Program::Preloaded(_), _) => " --in-memory --ld-preload on",
            _ => "",
        };
        if case.nodes > 1 {
            let all: Vec<_> = (1..=case.nodes).map(|node| format!("127.0.1.{node}:7600")).collect();
            line += &format!(
                " --peers-listen 127.0.1.{node}:7600 --peers {} --peers-cluster c --peers-node n{node}",
                all.join(",")
            );
            if node == 1 {
                cmd::run_quietly(&mut agent("peers init-ca --cluster c --dir ca"))?;
            }
            cmd::run_quietly(&mut agent(&format!("peers issue --node n{node} --dir ca --out n{node}")))?;
            let keys = format!(
                " --peers-ca n{node}/ca.pem --peers-cert n{node}/n{node}.pem --peers-key n{node}/n{node}-key.pem"
            );
            line += if case.has_tls { &keys } else { " --insecure-peers" };
        }
        let mut command = agent(&line);
        command
            .envs(server.environment(PREFIX))
            .env_remove("OSS_PATH")
            .env_remove("OSSC_FROM")
            .env("HF_ENDPOINT", server.endpoint());
        if matches!(case.program, Program::HeldAtOpen | Program::HeldAtMmap | Program::Preloaded(_)) {
            let mut files = case.workload().names();
            // An order matters only if it is not that of the names.
            if case.has_order {
                files.reverse();
            }
            command
                .arg(&self.reader)
                .arg("mapped")
                .args(files.iter().map(|name| format!("model{node}/{name}")));
        }
        Ok(command)
    }
}
