//! The features that the tests expect of each kernel version.
//!
//! The agent itself never checks the version, but tries each feature. If a change makes another feature work on an old kernel, a
//! test fails until this file says so.

use anyhow::Context;
use e2e::scratch::FileSystem;
use nix::unistd::{SysconfVar, sysconf};

use super::trace::{FAULT_AROUND, Seen};

/// The running kernel.
pub(crate) struct Kernel {
    /// The upstream version, not that of the distribution, such as `6.1.192`.
    pub(super) version: String,
    series: (u32, u32),
    pub(super) page_size: u64,
}

impl Kernel {
    pub(crate) fn running() -> anyhow::Result<Self> {
        let banner = std::fs::read_to_string("/proc/version")?;
        let version = version(&banner).with_context(|| format!("no version in {banner:?}"))?.to_owned();
        let mut numbers = version.split('.').map_while(|number| number.parse().ok());
        let series = numbers.next().zip(numbers.next()).context("no series")?;
        let page_size = sysconf(SysconfVar::PAGE_SIZE)?.context("no page size")?.try_into()?;
        Ok(Self { version, series, page_size })
    }

    /// The beginning of the gate's name. Pre-content events exist since Linux 6.14, and not on tmpfs.
    pub(super) fn gate(&self, file_system: FileSystem) -> &'static str {
        if self.series >= (6, 14) && file_system != FileSystem::Tmpfs { "pre-content" } else { "open" }
    }

    /// The error of a denied reader. The agent can choose it since Linux 6.14 (`FAN_ERRNO`, include/uapi/linux/fanotify.h).
    pub(super) fn denial(&self) -> &'static str {
        if self.series >= (6, 14) { "EIO" } else { "EPERM" }
    }

    /// The tracepoints that the kernel lacks. Those of the page cache exist since Linux 6.12 (include/trace/events/filemap.h),
    /// and arm64 has none for page faults by address.
    pub(super) fn missing_probes(&self) -> Vec<&'static str> {
        let of_page_cache = ["mm_filemap_fault", "mm_filemap_get_pages", "mm_filemap_map_pages"];
        let by_address = ["page_fault_kernel", "page_fault_user"];
        let by_address = by_address.into_iter().filter(|_| cfg!(target_arch = "aarch64"));
        of_page_cache.into_iter().filter(|_| self.series < (6, 12)).chain(by_address).collect()
    }

    pub(super) fn reads(&self, file_system: FileSystem) -> Seen {
        if self.series >= (6, 12) && file_system != FileSystem::Tmpfs { Seen::Pages } else { Seen::Exact }
    }

    /// tmpfs reports only pages that are mapped together with the accessed one.
    pub(super) fn faults(&self, file_system: FileSystem) -> Seen {
        let is_single_page = self.page_size >= FAULT_AROUND && file_system == FileSystem::Tmpfs;
        if is_single_page { Seen::Nothing } else { Seen::Windows }
    }

    /// Kinds of reads that fail for any file. `MADV_POPULATE_READ` exists since Linux 5.14 (madvise(2)), and tmpfs supports
    /// `O_DIRECT` since 6.6 (`shmem_file_open`, mm/shmem.c).
    pub(crate) fn refused_kinds(&self, file_system: FileSystem) -> Vec<&'static str> {
        let populate = (self.series < (5, 14)).then_some("madv-populate-read");
        let direct = (self.series < (6, 6) && file_system == FileSystem::Tmpfs).then_some("o-direct");
        populate.into_iter().chain(direct).collect()
    }

    /// Whether the lock works on btrfs, a module. Linux describes the types of modules since 5.11.
    pub(super) fn describes_modules(&self) -> bool {
        self.series >= (5, 11)
    }
}

/// The version in /proc/version. Debian's kernels have another number at its beginning, and the version near its end.
fn version(banner: &str) -> Option<&str> {
    let debian = banner.rsplit_once(" Debian ").map(|(_, version)| version);
    let version = debian.or_else(|| banner.strip_prefix("Linux version "))?;
    version.split(['-', '+', ' ']).next()
}

#[test]
fn the_upstream_version_is_read_from_the_banner() {
    for (banner, expected) in [
        ("Linux version 6.18.44-custom (a@b) (gcc 12) #1 SMP", Some("6.18.44")),
        ("Linux version 6.1.0-56-cloud-amd64 (Debian 2.40) #1 SMP Debian 6.1.192-2 (2026)", Some("6.1.192")),
        ("Linux version 6.12.117+deb12-cloud-amd64 #1 SMP Debian 6.12.117-1~deb12u1", Some("6.12.117")),
        ("something else", None),
    ] {
        assert_eq!(version(banner), expected, "{banner}");
    }
}
