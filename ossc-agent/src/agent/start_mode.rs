//! The start modes of `ossc-agent run`, and the line that names the chosen one.

use std::fmt::Display;

use ossc_base::ByteSize;
use ossc_config::{ChosenVersion, LoadSpec, PEERS_KEY_VARIABLE};
use ossc_load::Load;
use ossc_load::medium::{Medium, MemoryFacts};

/// Target of the log lines that `run` shows at every log level.
pub const RUN_TARGET: &str = "ossc_agent::run";
/// The line by which the elevated agent tells the launcher that the files are visible.
pub const READY_LINE: &str = "ossc-agent: ready\n";
/// The environment variable that passes the program's command line to the processes of `run`.
pub const COMMAND_VARIABLE: &str = "OSSC_RUN_COMMAND";
/// The environment variable that passes the start time of `run`, in nanoseconds of the monotonic clock.
pub const BEGAN_VARIABLE: &str = "OSSC_RUN_BEGAN";
/// The environment variables that are set only for the processes of `run`.
pub const RUN_VARIABLES: [&str; 4] =
    [COMMAND_VARIABLE, BEGAN_VARIABLE, ChosenVersion::VARIABLE, PEERS_KEY_VARIABLE];

/// How `run` provides the files of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartMode {
    /// Readers wait in the kernel.
    Gate,
    /// The hub's client waits at its lock files.
    Locks,
    /// The program waits in its preloaded library.
    Preload,
    /// The program starts after the download.
    DownloadFirst,
    /// The files are there, or another process loads them.
    Present,
    /// The program starts without the agent's help.
    Alone,
}

impl StartMode {
    /// Logs that the program starts on the files of another load.
    pub fn announce_other_load(url: &str) {
        Self::Present.announce(format_args!("another ossc-agent is loading {url}; starting the program"));
    }

    /// Logs that the program starts on files that no source confirmed.
    pub fn announce_local_files(spec: &LoadSpec) {
        let folder = spec.folder().display();
        Self::Present
            .announce(format_args!("starting the program on the files in {folder}, without a download"));
    }

    /// Logs how many bytes of the model go where, and `when`.
    pub fn announce_load(self, spec: &LoadSpec, bytes: u64, when: impl Display) {
        let size = ByteSize(bytes);
        let url = spec.urls();
        let folder = spec.folder().display();

        let has_memory_option = match spec.hub_cache {
            Some(_) => matches!(self, Self::Locks | Self::DownloadFirst),
            None => matches!(self, Self::Gate | Self::Preload),
        };
        let is_suggested = has_memory_option
            && !spec.in_memory
            && !matches!(MemoryFacts::of(spec, bytes).choose(), Ok(Medium::Disk { suggests_memory: false }));
        let advice = if is_suggested {
            "; --in-memory is faster if the disk is slower than the network, and the program can spare the memory"
        } else {
            ""
        };

        self.announce(format_args!("downloading {size} of {url} into {folder} {when}{advice}"));
    }

    /// Like [`Self::announce_load`], for a model in anonymous files.
    pub fn announce_memory_load(spec: &LoadSpec, bytes: u64, load: &Load) {
        let size = ByteSize(bytes);
        let url = spec.urls();
        let folder = spec.folder().display();

        let copy = match load.no_copy {
            Some(reason) => reason.to_string(),
            None if load.is_stored() => "has a copy".to_owned(),
            None => "gets a copy afterwards".to_owned(),
        };
        let advice = match load.slow_disk_record() {
            Some(record) => format!(
                "; files that the disk has are downloaded again, because it is slower than the network. To read them \
                 from the disk, use `run --on-disk`, or remove {}",
                record.display()
            ),
            None => String::new(),
        };

        Self::Preload.announce(format_args!(
            "downloading {size} of {url} into memory while the program starts; it finds the files in {folder}, which {copy}{advice}"
        ));
    }

    /// Logs the line that names this mode.
    pub fn announce(self, message: impl Display) {
        let way = match self {
            Self::Gate => "gate",
            Self::Locks => "locks",
            Self::Preload => "preload",
            Self::DownloadFirst => "download_first",
            Self::Present => "present",
            Self::Alone => "alone",
        };
        tracing::info!(target: RUN_TARGET, event = "way_chosen", way, "{message}");
    }
}
