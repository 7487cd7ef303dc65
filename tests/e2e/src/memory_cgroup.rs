//! A memory cgroup with a limit, for tests with little memory.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;

/// Names of the files of a memory cgroup, which depend on the version.
struct CgroupFiles {
    limit: &'static str,
    peak: &'static str,
    oom_kills: &'static str,
}

const CGROUP_V1: CgroupFiles = CgroupFiles {
    limit: "memory.limit_in_bytes",
    peak: "memory.max_usage_in_bytes",
    oom_kills: "memory.oom_control",
};
const CGROUP_V2: CgroupFiles =
    CgroupFiles { limit: "memory.max", peak: "memory.peak", oom_kills: "memory.events" };

/// A new memory cgroup, which is removed when the handle is dropped.
pub struct MemoryCgroup {
    path: PathBuf,
    files: &'static CgroupFiles,
}

impl MemoryCgroup {
    /// Creates a cgroup in the hierarchy that this machine uses for memory.
    pub fn with_limit(bytes: u64) -> anyhow::Result<Self> {
        let root = Path::new("/sys/fs/cgroup");
        let (parent, files) = if root.join("memory").is_dir() {
            (root.join("memory"), &CGROUP_V1)
        } else {
            fs::write(root.join("cgroup.subtree_control"), "+memory").context("the memory controller")?;
            (root.to_owned(), &CGROUP_V2)
        };

        let path = parent.join(format!("ossc-e2e-{}", nix::unistd::gettid()));
        fs::create_dir(&path).with_context(|| format!("make {}", path.display()))?;
        let cgroup = Self { path, files };

        fs::write(cgroup.path.join(files.limit), bytes.to_string())?;
        Ok(cgroup)
    }

    /// A command prefix that runs a program in this cgroup.
    #[must_use]
    pub fn wrapper(&self) -> [String; 3] {
        let procs = self.path.join("cgroup.procs");
        ["sh", "-c", &format!("echo $$ > {} && exec \"$0\" \"$@\"", procs.display())].map(str::to_owned)
    }

    /// Peak memory use in bytes.
    pub fn peak_usage(&self) -> anyhow::Result<u64> {
        self.number(self.files.peak, "")
    }

    /// Number of processes that the OOM killer has killed.
    pub fn oom_kills(&self) -> anyhow::Result<u64> {
        self.number(self.files.oom_kills, "oom_kill ")
    }

    fn number(&self, file: &str, field: &str) -> anyhow::Result<u64> {
        let text = fs::read_to_string(self.path.join(file))?;
        let line = text.lines().find_map(|line| line.strip_prefix(field)).context("no such number")?;
        line.trim().parse().context("a number")
    }
}

impl Drop for MemoryCgroup {
    fn drop(&mut self) {
        // The cgroup is empty, because the agent has ended or, after a failure of the test, was killed.
        if let Err(error) = fs::remove_dir(&self.path) {
            eprintln!("cannot remove {}: {error}", self.path.display());
        }
    }
}
