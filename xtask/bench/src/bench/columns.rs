//! Columns of the comparison: which store, which model, which tools, and what is timed. `comparison` measures them.

use xtask::server::Settings;

use super::contenders::Tool::{
    self, Agent, AgentDownload, AgentInMemory, Aria2, Cached, Connector, Crt, HfDownload, HfTransfer,
    LikeOssutil, Rclone, S3fs, S5cmd, Streamer,
};

const MIB: u64 = 1 << 20;
const MEGABYTE: u64 = 1_000_000;

/// A column of a table.
#[derive(Debug)]
pub(super) struct Column {
    /// Name on the command line.
    pub(super) name: &'static str,
    pub(super) goal: Goal,
    pub(super) path: NetworkPath,
    pub(super) tools: &'static [Tool],
}

/// What ends the time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// A program has read this many files of this size.
    Read(u32, u64),
    /// This many files of this size are complete in memory.
    Loaded(u32, u64),
    LlamaAnswers,
}

/// The path to the store. A rate of 0 means no limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct NetworkPath {
    pub(super) tls: bool,
    pub(super) latency_ms: u32,
    /// Bytes per second of one connection.
    pub(super) connection_rate: u64,
    /// Bytes per second of all together.
    pub(super) link_rate: u64,
}

const NEAR: NetworkPath = NetworkPath { tls: false, latency_ms: 0, connection_rate: 0, link_rate: 0 };

/// A path with this latency, and these rates in MB/s.
pub(super) const fn distant(latency_ms: u32, connection: u64, link: u64) -> NetworkPath {
    NetworkPath { tls: false, latency_ms, connection_rate: connection * MEGABYTE, link_rate: link * MEGABYTE }
}

const DOWNLOADS: &[Tool] = &[AgentInMemory, AgentDownload, S5cmd, Crt, HfTransfer];
const WITH_ENGINES: &[Tool] = &[Agent, AgentInMemory, AgentDownload, S5cmd, Rclone, Cached];

/// All columns. AWS names 100 to 200 ms for a first byte ("Optimizing Amazon S3 performance"), and most edges of Hugging
/// Face's CDN gave a connection 8.7 MB/s (github.com/huggingface/xet-core/issues/821).
pub(super) const COLUMNS: [Column; 8] = [
    Column {
        name: "near-files",
        goal: Goal::Read(8, 192 * MIB),
        path: NEAR,
        tools: &[
            Agent,
            AgentInMemory,
            AgentDownload,
            S5cmd,
            Crt,
            HfTransfer,
            HfDownload,
            LikeOssutil,
            Aria2,
            Rclone,
            S3fs,
            Connector,
            Streamer,
        ],
    },
    Column {
        name: "near-https",
        goal: Goal::Read(1, 1536 * MIB),
        path: NetworkPath { tls: true, ..NEAR },
        tools: &[Agent, AgentInMemory, AgentDownload, S5cmd, Crt, LikeOssutil, Rclone, Connector],
    },
    Column {
        name: "distant-30ms",
        goal: Goal::Loaded(4, 1024 * MIB),
        path: distant(30, 60, 600),
        tools: &[AgentInMemory, AgentDownload, S5cmd, Crt, HfTransfer, HfDownload],
    },
    Column {
        name: "distant-100ms",
        goal: Goal::Loaded(4, 1024 * MIB),
        path: distant(100, 60, 600),
        tools: DOWNLOADS,
    },
    Column {
        name: "distant-cdn",
        goal: Goal::Loaded(4, 512 * MIB),
        path: distant(100, 9, 300),
        tools: DOWNLOADS,
    },
    Column {
        name: "distant-gigabit",
        goal: Goal::Loaded(2, 500 * MIB),
        path: distant(100, 20, 125),
        tools: DOWNLOADS,
    },
    Column {
        name: "distant-small",
        goal: Goal::Loaded(1000, MIB / 4),
        path: distant(30, 60, 600),
        // hf_transfer is for one large file at a time.
        tools: &[AgentInMemory, AgentDownload, S5cmd, Crt, HfDownload],
    },
    Column { name: "llama", goal: Goal::LlamaAnswers, path: distant(30, 60, 250), tools: WITH_ENGINES },
];

impl NetworkPath {
    /// Settings of a server at the end of this path, without TLS and objects.
    pub(super) fn settings(self) -> Settings {
        Settings {
            latency_ms: self.latency_ms,
            connection_rate: Some(self.connection_rate),
            rate: Some(self.link_rate),
            public: true,
            ..Settings::default()
        }
    }

    /// Short description, such as `30 ms, 60 / 600 MB/s`.
    pub(super) fn describe(self) -> String {
        let Self { tls, latency_ms, connection_rate, link_rate } = self;
        match link_rate {
            0 => if tls { "https" } else { "http" }.to_owned(),
            _ => format!("{latency_ms} ms, {} / {} MB/s", connection_rate / MEGABYTE, link_rate / MEGABYTE),
        }
    }
}

/// Short description of a model, such as `4 x 512 MiB`.
pub(super) fn describe_files(files: u32, bytes: u64) -> String {
    if bytes >= MIB {
        format!("{files} x {} MiB", bytes / MIB)
    } else {
        format!("{files} x {} KiB", bytes >> 10)
    }
}
