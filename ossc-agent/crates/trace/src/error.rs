//! Errors of a trace.

use std::io;
use std::path::PathBuf;

use ossc_bpf::MAX_WATCHED_FILES;

/// A trace that failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// A path to trace cannot be read.
    #[error("cannot trace {}", path.display())]
    Path { path: PathBuf, source: io::Error },
    /// The paths hold nothing to trace.
    #[error(
        "no regular file is at or below the given paths, so there is nothing to trace; to trace weights that appear later, name a PROGRAM, --pid or --cgroup"
    )]
    NoFiles,
    /// The paths hold more files than the probes can watch.
    #[error(
        "cannot trace {}: a trace is limited to {MAX_WATCHED_FILES} files; name fewer files or a smaller folder with --path",
        path.display()
    )]
    TooManyFiles { path: PathBuf },
    /// The probes refuse a target or a file, or the kernel refuses the probes.
    #[error(transparent)]
    Probes(#[from] ossc_bpf::Error),
    /// Programs are loaded but none could be attached.
    #[error("this kernel supports none of the eBPF probes for file accesses: {why}")]
    NoProbes { why: String },
    /// The command cannot be started.
    #[error("cannot start {program}")]
    Command { program: String, source: io::Error },
    /// The trace cannot be written.
    #[error("cannot write the trace to {}", path.display())]
    Output { path: PathBuf, source: io::Error },
    /// The operating system refused something that should always work.
    #[error(transparent)]
    System(#[from] ossc_sys::Error),
}

impl Error {
    /// Whether the kernel or the privileges do not allow eBPF.
    #[must_use]
    pub fn is_unsupported(&self) -> bool {
        match self {
            Self::Probes(error) => error.is_unsupported(),
            Self::NoProbes { .. } => true,
            _ => false,
        }
    }

    /// Whether an argument of the command line is wrong.
    #[must_use]
    pub fn is_usage(&self) -> bool {
        match self {
            Self::Path { .. } | Self::NoFiles | Self::TooManyFiles { .. } => true,
            Self::Output { source, .. } => source.kind() == io::ErrorKind::NotFound,
            Self::Probes(error) => !error.is_unsupported(),
            Self::NoProbes { .. } | Self::Command { .. } | Self::System(_) => false,
        }
    }
}
