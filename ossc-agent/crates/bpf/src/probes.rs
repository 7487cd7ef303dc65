//! Attaches the eBPF programs that report which parts of a model's files are read.
//!
//! The caller tells the probes which [targets](crate::Targets) to trace, and which files to *watch*. Only accesses to
//! those files are reported. The probes write a record for each access into a ring buffer. A thread reads the records,
//! and passes them to the caller as events.
//!
//! A read through a memory mapping shows up only as a page fault at some address. To translate the address into a file
//! and an offset, this module may also have to track the mappings of the targets.

use std::collections::BTreeSet;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, Mutex};

use aya::maps::{HashMap, MapData, PerCpuArray};

use super::address_resolver::AddressResolver;
use super::attach::AttachedProbes;
use super::consumer::Consumer;
use super::targets::{MappedRangeMap, TargetMap};
use super::{
    Error, Lockdown, ProbeConfig, ProbeEvent, ProbeSummary, Targets, btf, inode, load, mapping_table, targets,
};
use ossc_base::{FileId, lock};
use ossc_common::{Inode, LOSSES, WATCHED_MAX};
use ossc_sys::pages::page_size;
use ossc_sys::procfs;

/// Maximum number of files that the probes can watch, including the weights that they find themselves.
pub const MAX_WATCHED_FILES: usize = WATCHED_MAX as usize;

/// The attached programs. Dropping this value detaches the programs, and passes their remaining records to the callback
/// that was given to [`Self::start`].
pub struct Probes {
    /// The programs. This field comes before `_consumer`, so that it is dropped first. No new records can then arrive
    /// while the consumer reads the last records.
    attached: Mutex<AttachedProbes>,
    /// The thread that reads the programs' records from the ring buffer.
    _consumer: Consumer,
    /// The eBPF map of the processes that are traced by their pid.
    pub(super) targets: Mutex<TargetMap>,
    configured_targets: Targets,
    /// Translates the address of a page fault into a file and an offset.
    resolver: Arc<Mutex<AddressResolver>>,
    /// The eBPF map that tells the programs at which addresses each process maps watched files.
    mapped: Mutex<MappedRangeMap>,
    /// The eBPF map from the inode of each watched file to its file id.
    watched: Mutex<HashMap<MapData, Inode, u32>>,
    /// For each CPU, the counters of the records and processes that the programs had to drop.
    losses: PerCpuArray<MapData, u64>,
}

impl Probes {
    /// Loads and attaches the programs.
    ///
    /// `sink` is called with every event, in the order in which the events happened, on a thread that this function
    /// starts. `sink` must not block, because the kernel's ring buffer would fill up meanwhile.
    ///
    /// # Errors
    /// The kernel refuses BPF altogether ([`Error::is_unsupported`]), or a target does not exist.
    pub fn start(config: &ProbeConfig, sink: impl FnMut(ProbeEvent) + Send + 'static) -> Result<Self, Error> {
        if Lockdown::read() == Lockdown::Confidentiality {
            return Err(Error::LockedDown);
        }

        let mut summary = ProbeSummary::default();
        // The offsets of the kernel's fields come from BTF, its type information. Missing BTF is not an error.
        let offsets = btf::layout().map(|layout| layout.offsets);
        let mut programs = load::load(config, offsets.as_ref().ok(), &mut summary)?;
        let logger = load::init_logger(&mut programs, &mut summary);

        let records = load::take_map(&mut programs, "RECORDS")?;
        let losses = load::take_map(&mut programs, "LOST")?;
        let mut targets = TargetMap(load::take_map(&mut programs, "TARGETS")?);
        let mapped = MappedRangeMap(load::take_map(&mut programs, "MAPPED")?);
        let watched = load::take_map(&mut programs, "WATCHED")?;

        // Attach first, and add the targets afterwards, so that no child process is missed. The attached programs
        // follow new children, and `TargetMap::add` finds the existing children in /proc.
        let btf_outcome = offsets.map(drop);
        let attached = AttachedProbes::new(programs, config, btf_outcome, summary);
        if let Targets::Selected { pids, .. } = &config.targets {
            for &pid in pids {
                targets.add(pid)?;
            }
        }

        let resolver = Arc::new(Mutex::new(AddressResolver::new(page_size() as u64)));
        let consumer =
            Consumer::start(records, logger, Arc::clone(&resolver), sink).map_err(Error::Consumer)?;
        Ok(Self {
            attached: Mutex::new(attached),
            _consumer: consumer,
            targets: Mutex::new(targets),
            configured_targets: config.targets.clone(),
            resolver,
            mapped: Mutex::new(mapped),
            watched: Mutex::new(watched),
            losses,
        })
    }

    /// Starts to report accesses to `file`, under the file id `id`.
    ///
    /// Any descriptor of the file suffices, even one that was opened with `O_PATH`. The descriptor may be closed
    /// afterwards.
    ///
    /// # Errors
    /// The descriptor cannot be examined, or [`MAX_WATCHED_FILES`] files are watched already.
    pub fn watch(&self, file: impl AsFd, id: FileId) -> Result<(), Error> {
        let unidentified = |source| Error::Identify { file: id, source };
        let inode = inode::of(file.as_fd()).map_err(unidentified)?;
        // Reads are normally observed in the page cache. Some file systems, such as tmpfs, do not use those kernel
        // functions, so observe the read calls instead.
        if !inode::is_read_through_page_cache(file.as_fd()).map_err(unidentified)? {
            lock(&self.attached).attach_call_probes();
        }

        let has_cache_faults = inode::has_page_cache_faults(file.as_fd()).map_err(unidentified)?;
        let mut attached = lock(&self.attached);
        let cache_reports_faults = has_cache_faults && attached.has_cache_faults();
        // A page fault can be observed at a tracepoint of the page cache, or by its address. The address is used if:
        // - the page cache does not report this file's faults; or
        // - mappings are being tracked anyway. The address is then better, because the page cache misses accesses to
        //   huge pages.
        if !cache_reports_faults || attached.has_memory_probes() {
            attached.attach_address_probes();
            lock(&self.resolver).resolve_by_address(id);
        }
        drop(attached);

        // The flags 0 (`BPF_ANY`) create the entry or replace it.
        lock(&self.watched).insert(&inode, &id.0, 0).map_err(|source| Error::Watch { file: id, source })
    }

    /// Whether the file behind this descriptor is watched.
    #[must_use]
    pub fn is_watched(&self, file: impl AsFd) -> bool {
        inode::of(file.as_fd()).is_ok_and(|inode| lock(&self.watched).get(&inode, 0).is_ok())
    }

    /// Whether [`MAX_WATCHED_FILES`] files are watched, so that the probes can add no further files with weights.
    #[must_use]
    pub fn is_at_file_limit(&self) -> bool {
        lock(&self.watched).keys().count() >= MAX_WATCHED_FILES
    }

    /// Starts to report when any process, target or not, asks where a watched file has holes (unwritten ranges).
    pub fn report_hole_searches(&self) {
        lock(&self.attached).attach_hole_probes();
    }

    /// Finds the mappings that the targets had before the files were watched. Does nothing unless mappings are tracked.
    ///
    /// Call this method after the last call of [`Self::watch`]. It is not needed after [`Self::add_pid`], which does
    /// the same for its processes. Processes that cannot be examined are skipped.
    pub fn find_mappings(&self) {
        let processes = match &self.configured_targets {
            Targets::AllProcesses => procfs::process_ids().unwrap_or_default().into_iter().collect(),
            Targets::Selected { cgroups, .. } => {
                let mut processes = lock(&self.targets).pids();
                for cgroup in cgroups {
                    targets::collect_cgroup_processes(cgroup, &mut processes);
                }
                processes
            }
        };
        self.find_mappings_of(processes);
    }

    fn find_mappings_of(&self, processes: impl IntoIterator<Item = u32>) {
        if !lock(&self.attached).has_memory_probes() {
            return;
        }

        let to_file = |(inode, id)| (inode, FileId(id));
        let watched = lock(&self.watched).iter().filter_map(Result::ok).map(to_file).collect();
        for process in processes.into_iter().filter(|process| *process != std::process::id()) {
            for mapping in mapping_table::read_maps(process, &watched) {
                // Tell the programs about the mapping first, so that they report its changes from then on.
                lock(&self.mapped).extend(process, mapping.memory);
                lock(&self.resolver).add_mapping(process, mapping);
            }
        }
    }

    /// Adds the process `pid` to the targets, together with its present and future descendants.
    ///
    /// # Errors
    /// There is no such process, or [`ossc_common::TARGETS_MAX`] processes are targets already.
    pub fn add_pid(&self, pid: u32) -> Result<(), Error> {
        let processes = lock(&self.targets).add(pid)?;
        self.find_mappings_of(processes);
        Ok(())
    }

    /// Adds the processes in a cgroup and in its descendants to the targets.
    ///
    /// The programs have [`ProbeConfig::late_cgroups`] numbered slots for cgroups that are added after they were
    /// loaded. `slot` must be less than that number. The cgroup replaces any cgroup that was in the slot.
    ///
    /// # Errors
    /// The path is not a directory of the cgroup v2 tree.
    pub fn set_cgroup(&self, slot: u32, path: &Path) -> Result<(), Error> {
        load::set_cgroup(&mut lock(&self.attached).programs, slot, path)?;

        let mut processes = BTreeSet::new();
        targets::collect_cgroup_processes(path, &mut processes);
        self.find_mappings_of(processes);
        Ok(())
    }

    /// Whether any process that was selected by its id, or any descendant of such a process, is still alive.
    #[must_use]
    pub fn has_live_pid(&self) -> bool {
        lock(&self.targets).pids().into_iter().any(procfs::is_alive)
    }

    /// Returns how much the probes have missed so far: the lost records, plus the children of targets that are not
    /// traced.
    ///
    /// The probes miss something if their buffers are full, or if the kernel skips a program.
    #[must_use]
    pub fn dropped(&self) -> u64 {
        (0..LOSSES)
            .filter_map(|slot| self.losses.get(&slot, 0).ok())
            .flat_map(|counts| counts.to_vec())
            .fold(lock(&self.attached).skipped(), u64::saturating_add)
    }

    /// The attached probes, and the features that this kernel lacks.
    #[must_use]
    pub fn summary(&self) -> ProbeSummary {
        lock(&self.attached).summary.clone()
    }
}

impl Drop for Probes {
    fn drop(&mut self) {
        let dropped = self.dropped();
        if dropped > 0 {
            tracing::warn!(
                event = "probe_records_dropped",
                dropped,
                "eBPF buffers were full, or the kernel did not call an eBPF program; some accesses are missing in the \
                 learned order or the trace"
            );
        }
    }
}
