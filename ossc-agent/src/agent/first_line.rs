//! Builds the first message of `ossc-agent run`, which says how the program starts.
//!
//! `run` starts a program, such as an inference engine, while it downloads the program's model. Depending on the
//! machine and the model, the program waits for its files in different ways, or does not wait at all. The first line of
//! the log tells the user which case applies.
//!
//! Every form of that line is in this file. The line is logged by whichever process first knows the size of the
//! download: the `run` process itself, or the child process that downloads.

use ossc_base::ByteSize;
use ossc_config::{LoadSpec, Weights};
use ossc_load::Load;
use ossc_load::medium::{Medium, MemoryFacts};

/// The `tracing` target of the informational lines that `run` shows even in its brief log.
pub const RUN_TARGET: &str = "ossc_agent::run";

/// How the program starts. Each `bytes` is the size of the download.
#[derive(Clone, Copy)]
pub(crate) enum FirstLine<'a> {
    /// The program starts at once, and the kernel blocks its reads of missing bytes (fanotify).
    Gate { bytes: u64 },
    /// The program uses the client of a hub such as Hugging Face. ossc holds the client's lock files until the files
    /// are complete, so the client waits for them.
    Locks { bytes: u64 },
    /// The program waits in ossc's `LD_PRELOAD` library for files on the disk.
    Library { bytes: u64 },
    /// The program waits in ossc's `LD_PRELOAD` library for files in memory.
    Memory { bytes: u64, load: &'a Load },
    /// The program starts after the download, for this reason.
    DownloadFirst { bytes: u64, reason: &'a str },
    /// The program starts after ossc has updated an earlier version of the model. No size is shown, because the update
    /// may still be refused, or may need only a few bytes.
    UpdateFirst { reason: &'a str },
    /// The model directory already has a copy of each of the source's files.
    Copy,
    /// The cache of the hub's client already has all files.
    Cached,
    /// The program starts on the files of an earlier load, which have not been compared with the source.
    LocalFiles,
    /// The source has none of the files that the program reads.
    NoFiles,
    /// Another process loads the model.
    OtherLoad,
    /// The hub's client began its own download before the downloader could begin.
    ClientIsLoading,
    /// The load has failed while the program runs, and the hub's client fetches the rest.
    LeftToClient { cause: &'a str },
    /// The program starts with the command that the user typed, and ossc loads nothing.
    Alone { cause: &'a str },
    /// ossc does not load an adapter (such as LoRA weights), and leaves its URL in the command. ossc may still load the
    /// command's other models.
    UrlKept { cause: &'a str },
}

impl FirstLine<'_> {
    /// Logs the line for the model of `spec`.
    pub(crate) fn log(self, spec: &LoadSpec) {
        let way = self.way();
        let version_id = spec.version_id.as_deref().filter(|_| way != "alone");
        let prefix = version_id.map(|id| format!("version {id}: ")).unwrap_or_default();
        tracing::info!(target: RUN_TARGET, event = "way_chosen", way, version_id, "{prefix}{}", self.text(spec));
    }

    /// Returns the name of the way in which the program starts, for the field `way` of the log event.
    fn way(self) -> &'static str {
        match self {
            Self::Gate { .. } => "gate",
            Self::Locks { .. } => "locks",
            Self::Library { .. } | Self::Memory { .. } => "preload",
            Self::DownloadFirst { .. } | Self::UpdateFirst { .. } => "download_first",
            Self::Copy
            | Self::Cached
            | Self::LocalFiles
            | Self::NoFiles
            | Self::OtherLoad
            | Self::ClientIsLoading => "present",
            Self::LeftToClient { .. } | Self::Alone { .. } | Self::UrlKept { .. } => "alone",
        }
    }

    fn text(self, spec: &LoadSpec) -> String {
        let url = spec.url();
        let folder = spec.folder().display();

        match self {
            Self::Gate { bytes: 0 } | Self::Locks { bytes: 0 } | Self::Cached => {
                format!("no download is needed for {}", spec.urls())
            }
            Self::Gate { bytes } => self.disk_text(
                spec,
                bytes,
                "while the program starts; reads of missing bytes wait in the kernel",
            ),
            Self::Locks { bytes } | Self::Library { bytes } => {
                self.disk_text(spec, bytes, "while the program starts; it waits for each file that it needs")
            }
            Self::Memory { bytes, load } => memory_text(spec, bytes, load),
            Self::DownloadFirst { bytes, reason } => {
                self.disk_text(spec, bytes, &format!("before the program starts; {reason}"))
            }
            Self::UpdateFirst { reason } => format!(
                "comparing {url} with the files in {folder}, and the program starts after any download; {reason}"
            ),
            Self::Copy => {
                format!("this machine has a copy of {url}; the program starts after ossc has checked it")
            }
            Self::LocalFiles => format!("starting the program on the files in {folder}, without a download"),
            Self::NoFiles => {
                let kind =
                    if matches!(spec.weights, Some(Weights::Gguf { .. })) { "GGUF file" } else { "file" };
                format!(
                    "starting the program without a download: {url} has no {kind} that matches the command"
                )
            }
            Self::OtherLoad => format!("another ossc-agent is loading {url}; starting the program"),
            Self::ClientIsLoading => format!("the hub's client has begun to download {url} itself"),
            Self::LeftToClient { cause } => format!("the program downloads the model itself: {cause}"),
            Self::Alone { cause } => format!("starting the program without ossc: {cause}"),
            Self::UrlKept { cause } => format!("leaving {url} to the program: {cause}"),
        }
    }

    /// Returns the line for a download to the disk. The line suggests `--in-memory` where that option would help.
    fn disk_text(self, spec: &LoadSpec, bytes: u64, when: &str) -> String {
        // Whether `--in-memory` is an alternative to this way of starting.
        let has_memory_option = match spec.hub_cache {
            Some(_) => matches!(self, Self::Locks { .. } | Self::DownloadFirst { .. }),
            None => matches!(self, Self::Gate { .. } | Self::Library { .. }),
        };
        // `choose` picks the disk or the memory, from facts such as the free memory. It may find memory unsuitable.
        let rules_out_memory =
            || matches!(MemoryFacts::of(spec, bytes).choose(), Ok(Medium::Disk { suggests_memory: false }));
        let suggests_memory = has_memory_option && !spec.in_memory && !rules_out_memory();
        let advice = if suggests_memory {
            "; --in-memory is faster if the disk is slower than the network, and the program can spare the memory"
        } else {
            ""
        };

        let size = ByteSize(bytes);
        format!("downloading {size} of {} into {} {when}{advice}", spec.urls(), spec.folder().display())
    }
}

/// The line of a download into memory.
fn memory_text(spec: &LoadSpec, bytes: u64, load: &Load) -> String {
    let size = ByteSize(bytes);
    let url = spec.urls();
    let folder = spec.folder().display();

    // This text completes the sentence below: "it finds the files in FOLDER, which ...".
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

    format!(
        "downloading {size} of {url} into memory while the program starts; it finds the files in {folder}, which {copy}{advice}"
    )
}
