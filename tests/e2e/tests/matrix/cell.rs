//! The dimensions of the matrix, and which of their combinations can exist.

use std::fmt;

/// Declares a dimension. Each value has the name by which cells are printed and selected.
macro_rules! dimension {
    ($(#[$about:meta])* $name:ident { $($(#[$meaning:meta])* $value:ident = $text:literal,)* }) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum $name {
            $($(#[$meaning])* $value,)*
        }

        impl $name {
            pub(super) const ALL: &[Self] = &[$(Self::$value),*];

            fn name(self) -> &'static str {
                match self {
                    $(Self::$value => $text,)*
                }
            }
        }
    };
}

dimension! {
    /// How a user asks for the model.
    Entrance {
        Service = "service",
        Download = "download",
        DownloadCache = "download-cache",
        Python = "python",
        RunFolder = "run-folder",
        RunUrl = "run-url",
        RunHub = "run-hub",
        /// A start script with the variables of the OSS Connector, whose server has no argument in `MODEL_DIR`.
        Connector = "connector",
        /// A volume of the CSI driver. With `copy-dir` it is a claim, and otherwise it names its source.
        Volume = "volume",
    }
}

dimension! {
    /// Where the model comes from.
    SourceKind {
        Bucket = "bucket",
        Hub = "hub",
        Share = "share",
        /// A registry with a raw layer for each file.
        Artifact = "artifact",
        /// A registry with a container image, whose layers are compressed with gzip.
        Modelcar = "modelcar",
    }
}

dimension! {
    /// Where the user wants the model. The manual's table says where it goes.
    Place {
        Disk = "disk",
        /// `--in-memory`, and a disk with room for a copy.
        MemoryWithCopy = "memory-with-copy",
        /// `--in-memory` with `--copy-dir`, which only an agent has.
        CopyDir = "copy-dir",
        /// A full disk. An entrance that does not choose memory by itself gets `--in-memory`.
        MemoryWithoutRoom = "memory-without-room",
    }
}

dimension! {
    /// Who runs ossc.
    User {
        Ordinary = "user",
        Root = "root",
    }
}

dimension! {
    /// What happens before and during the start. `history` implements the steps.
    History {
        First = "first",
        /// A later start with an empty page cache, on a disk that the first one has found slow.
        ColdCopy = "cold-copy",
        /// The node has another version than the source.
        Update = "update",
        Outage = "outage",
        RefusedKey = "refused-key",
        DamagedObject = "damaged-object",
        Kill = "kill",
        Cancel = "cancel",
        ExpiredFile = "expired-file",
        OtherEntrance = "other-entrance",
        Image = "image",
    }
}

dimension! {
    /// The program behind `run`. Only the manual's table has other programs than an engine read a folder.
    Program {
        Engine = "engine",
        EngineWithoutLibrary = "engine-without-library",
        Other = "other",
        OtherWithLibrary = "other-with-library",
        /// llama.cpp with the URL of a split GGUF model.
        GgufModel = "gguf-model",
        /// llama.cpp with such a URL as its draft model.
        GgufDraft = "gguf-draft",
        /// vLLM with the URL of an adapter.
        Adapter = "adapter",
    }
}

impl Program {
    /// Whether only [`Cell::url_forms`] has this program.
    pub(super) fn needs_url(self) -> bool {
        self.reads_gguf() || self == Self::Adapter
    }

    /// Whether the shards are GGUF files, and the program reads nothing else.
    pub(super) fn reads_gguf(self) -> bool {
        matches!(self, Self::GgufModel | Self::GgufDraft)
    }
}

/// One value of each dimension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cell {
    pub(super) entrance: Entrance,
    pub(super) source: SourceKind,
    pub(super) place: Place,
    pub(super) user: User,
    pub(super) history: History,
    pub(super) program: Program,
}

impl Cell {
    /// All cells that can exist.
    pub(super) fn all() -> Vec<Self> {
        let mut cells = Vec::new();
        for &entrance in Entrance::ALL {
            for &source in SourceKind::ALL {
                for &place in Place::ALL {
                    for &user in User::ALL {
                        let program = Program::Engine;
                        let cell = |&history| Self { entrance, source, place, user, history, program };
                        cells.extend(History::ALL.iter().map(cell));
                    }
                }
            }
        }

        cells.retain(|cell| cell.why_impossible().is_none());
        cells
    }

    /// The cells of a bucket's URL in another form than as the folder of vLLM's model.
    pub(super) fn url_forms() -> Vec<Self> {
        // No other entrance chooses the same files, so none leaves a copy for these.
        let has_forms = |cell: &Self| {
            cell.has_values("run-url/bucket")
                && !matches!(cell.history, History::OtherEntrance | History::Image)
        };

        let mut cells = Vec::new();
        for cell in Self::all().into_iter().filter(has_forms) {
            cells.push(Self { program: Program::GgufModel, ..cell });
            // `--in-memory` applies only to the main model.
            if cell.place == Place::Disk {
                cells.extend([Program::GgufDraft, Program::Adapter].map(|program| Self { program, ..cell }));
            }
        }
        cells
    }

    /// Why no user can ask for this. What a user can ask for and ossc cannot serve is a row of the manual's table
    /// instead.
    fn why_impossible(self) -> Option<&'static str> {
        use {Entrance as E, History as H, Place as P, SourceKind as S};
        let Self { entrance, source, place, user, history, .. } = self;
        let is_root = user == User::Root;
        let is_copied = matches!(history, H::OtherEntrance | H::Image);

        Some(match entrance {
            E::Service | E::Volume if !is_root => "the service and the driver run only as root",
            E::Download | E::DownloadCache | E::Python | E::Connector if is_root => {
                "a download and the Connector's line use no privileges, so root is one more ordinary user"
            }
            E::Download | E::DownloadCache | E::Python if place != P::Disk => {
                "a download has no option for memory"
            }
            E::Service | E::Volume if place == P::MemoryWithCopy => "an agent's copy is in its `--copy-dir`",
            _ if place == P::CopyDir && !is_root => "an agent needs root",
            E::Connector if place == P::Disk => "the Connector's line has no option for the disk",
            E::RunHub if source != S::Hub => "only a hub has names",
            E::RunUrl if matches!(source, S::Hub | S::Share) => {
                "an engine takes a hub by a name, and a share by a path"
            }
            E::Volume if is_copied => {
                "the driver's folder is its own, so no other entrance or image has a copy in it"
            }
            E::Volume if history == H::Cancel => "a pod has no command to cancel its volume",
            E::Connector if history == H::ExpiredFile && source == S::Hub => {
                "only the configuration file has the time to expire, and that key is not read for a hub's model"
            }
            _ if history == H::ColdCopy && (place != P::MemoryWithCopy || source == S::Modelcar) => {
                "only the copy of anonymous files measures its disk"
            }
            _ if is_copied && place == P::MemoryWithoutRoom => "a disk with a copy has had room",
            _ if history == H::ExpiredFile && place == P::Disk => {
                "a file on a disk expires only from the page cache"
            }
            _ if history == H::ExpiredFile && place == P::MemoryWithCopy => {
                "without an agent, a file leaves the memory when it has its copy"
            }
            _ if history == H::ExpiredFile && source == S::Modelcar => {
                "files of compressed layers do not expire"
            }
            _ => return None,
        })
    }

    /// The names of its values, without that of the program. No two values have the same name.
    pub(super) fn values(self) -> [&'static str; 5] {
        [self.entrance.name(), self.source.name(), self.place.name(), self.user.name(), self.history.name()]
    }

    /// Whether the cell has all values of this slash-separated list.
    pub(super) fn has_values(self, values: &str) -> bool {
        values.split('/').all(|value| self.values().contains(&value) || value == self.program.name())
    }

    /// Whether `run` starts the program.
    pub(super) fn is_run(self) -> bool {
        matches!(self.entrance, Entrance::RunFolder | Entrance::RunUrl | Entrance::RunHub)
    }

    /// Whether the client of a hub waits at its locks, and not in the preloaded library or the kernel.
    pub(super) fn has_hub_locks(self) -> bool {
        self.entrance == Entrance::RunHub && self.place == Place::Disk
    }

    /// Whether the user names the model's directory.
    pub(super) fn has_model_dir(self) -> bool {
        matches!(
            self.entrance,
            Entrance::Service | Entrance::Download | Entrance::RunFolder | Entrance::Connector
        )
    }

    /// Whether the model is in the cache of URLs.
    pub(super) fn is_in_url_cache(self) -> bool {
        matches!(self.entrance, Entrance::DownloadCache | Entrance::Python | Entrance::RunUrl)
            && self.source != SourceKind::Hub
    }

    /// Whether the kernel holds the readers. Being root is not enough for that.
    pub(super) fn has_agent(self) -> bool {
        matches!(self.entrance, Entrance::Service | Entrance::Volume) || self.has_copy_dir()
    }

    /// Whether an agent has the model in memory.
    pub(super) fn has_tmpfs(self) -> bool {
        self.has_agent() && self.place != Place::Disk
    }

    /// For a `run` of root that asks for no agent, the same cell of an ordinary user.
    pub(super) fn twin(self) -> Option<Self> {
        let has_twin = self.is_run() && self.user == User::Root && !self.has_agent();
        has_twin.then_some(Self { user: User::Ordinary, ..self })
    }

    /// The cell of a start that follows an upload. Its program may read a complete model, which an agent without probes
    /// does not see. With `--expire-time`, the agent of `run` would then wait for a first reader.
    pub(super) fn after_upload(self) -> Self {
        let would_wait = self.is_run() && self.has_agent() && self.history == History::ExpiredFile;
        if would_wait { Self { history: History::First, ..self } } else { self }
    }

    /// Whether an agent has a tmpfs for the model, and a directory of its own for the copy.
    pub(super) fn has_copy_dir(self) -> bool {
        self.place == Place::CopyDir
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.values().join("/"))?;
        if self.program == Program::Engine { Ok(()) } else { write!(f, "/{}", self.program.name()) }
    }
}
