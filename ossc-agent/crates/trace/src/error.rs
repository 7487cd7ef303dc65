//! Defines the errors of a trace, which records how a program accesses a model's files.
//!
//! Two parties take part, and they may be separate processes. The unprivileged caller requests the trace, and starts
//! the traced program. The privileged [tracer](crate::tracer) runs the probes.

use std::io;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use ossc_bpf::MAX_WATCHED_FILES;

/// The reason why a trace failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// A path to trace cannot be read.
    #[error("cannot trace {}", path.display())]
    Path { path: PathBuf, source: io::Error },
    /// The given paths contain no file that could be traced.
    #[error(
        "nothing to trace: the given paths contain no regular file; hint: to trace weights that appear later, name a PROGRAM, --pid or --cgroup"
    )]
    NoFiles,
    /// The paths hold more files than the probes can watch.
    #[error(
        "cannot trace {}: a trace is limited to {MAX_WATCHED_FILES} files; hint: name fewer files or a smaller folder with --path",
        path.display()
    )]
    TooManyFiles { path: PathBuf },
    /// The probes cannot be loaded into the kernel, or a process, cgroup or file cannot be added to them.
    #[error(transparent)]
    Probes(#[from] ossc_bpf::Error),
    /// The eBPF programs were loaded, but none of them could be attached.
    #[error("this kernel supports none of the eBPF probes for file accesses: {why}")]
    NoProbes { why: String },
    /// The command cannot be started.
    #[error("cannot start {program}")]
    Command { program: String, source: io::Error },
    /// The trace cannot be written.
    #[error("cannot write the trace to {name}")]
    Output { name: String, source: io::Error },
    /// The tracer has failed in another process, and has sent the text and the `Class` of its error to the caller.
    #[error("{message}")]
    Tracer { message: String, class: Class },
    /// The tracer has exited without a result.
    #[error("the trace is incomplete: the process that runs the probes has exited")]
    TracerExited,
    /// The caller has exited, so the tracer stops too.
    #[error("the process that requested the trace has exited")]
    CallerExited,
    /// A system call has failed unexpectedly.
    #[error(transparent)]
    System(#[from] ossc_sys::Error),
}

/// The kind of a failure, which determines the exit status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Class {
    /// An argument of the command line is wrong.
    Usage,
    /// The kernel or the privileges do not allow eBPF.
    Unsupported,
    /// The program cannot be started.
    Program,
    /// Any other failure.
    Other,
}

impl Error {
    /// The kind of this failure.
    #[must_use]
    pub fn class(&self) -> Class {
        match self {
            Self::Probes(error) if error.is_unsupported() => Class::Unsupported,
            Self::NoProbes { .. } => Class::Unsupported,
            // Any other error of the probes is attributed to the processes, cgroups or files that the user named.
            Self::Path { .. } | Self::NoFiles | Self::TooManyFiles { .. } | Self::Probes(_) => Class::Usage,
            Self::Output { source, .. } if source.kind() == io::ErrorKind::NotFound => Class::Usage,
            Self::Command { .. } => Class::Program,
            Self::Tracer { class, .. } => *class,
            Self::Output { .. } | Self::TracerExited | Self::CallerExited | Self::System(_) => Class::Other,
        }
    }
}
