//! Decides whether a model goes to the disk or into memory.
//!
//! A download to a slow disk has to wait for the disk. A download into memory does not, but takes memory that the
//! user's program may need. [`MemoryFacts::choose`] weighs the two, and does no I/O.
//!
//! A model in memory consists of anonymous files. The program can read them only through ossc's `LD_PRELOAD` library,
//! which substitutes an anonymous file when the program opens a model file. So memory is an option only if the program
//! starts during the load, and runs with that library.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::error::{Error, Result};
use crate::recorded::missing_files;
use crate::setback::Setback;
use ossc_base::Object;
use ossc_modeldir::Error::NoSpace;
use ossc_modeldir::{INCOMING_DIR, ModelFiles, STATE_DIR};
use ossc_spec::{CopyRule, LoadSpec, MemoryUse};
use ossc_sys::file::FreeSpace;
use ossc_sys::memory;
use ossc_sys::numa::Nodes;

/// The disk space for the directories and the lock file, which a load creates before it checks the space for its files.
const STATE_BYTES: u64 = 256 << 10;
/// The model must leave 1/20 of the free memory to ossc and the user's program, even with `--in-memory`.
const MEMORY_RESERVE_DIVISOR: u64 = 20;
/// The memory that llama.cpp needs for itself and its buffers, even if the model is small.
const LLAMA_CPP_BYTES: u64 = 256 << 20;
/// The memory that Python and PyTorch need for themselves, even if the model is small.
const PYTORCH_BYTES: u64 = 1 << 30;

/// The free space that a load of files of these sizes needs.
pub fn space_needed(sizes: impl IntoIterator<Item = u64>) -> u64 {
    ossc_modeldir::space_for_files(sizes).saturating_add(STATE_BYTES)
}

/// The free space for a directory. If the directory does not exist yet, its nearest existing ancestor is used.
fn space_of(directory: &Path) -> Option<FreeSpace> {
    directory
        .ancestors()
        .chain([Path::new(".")])
        .find_map(|path| File::open(path).and_then(FreeSpace::of).ok())
}

pub(crate) fn is_on_tmpfs(directory: &Path) -> bool {
    space_of(directory).is_some_and(|space| space.is_memory)
}

/// Spreads the anonymous files of a model over the NUMA nodes that the program runs on.
///
/// Call this before the files are written, because it affects only pages that are allocated later. A failure is only
/// logged.
pub(crate) fn interleave(spec: &LoadSpec, model: &ModelFiles) {
    let Some(nodes) = numa_nodes(spec) else { return };
    let mut files = model.files().iter().filter(|file| file.is_anonymous());
    if let Err(error) = files.try_for_each(|file| nodes.interleave(&*file.open()?, file.size())) {
        tracing::info!(event = "interleave_failed", %error, "cannot interleave the model over the NUMA nodes {nodes}");
    }
}

/// The NUMA nodes for the model. `None` on a machine with only one node.
fn numa_nodes(spec: &LoadSpec) -> Option<Nodes> {
    Nodes::for_model(spec.program_memory.numa_nodes.as_deref())
}

/// Where the missing files go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// Into the model directory.
    Disk {
        /// Whether to suggest `--in-memory` to the user. Memory would be the better medium, but was not chosen
        /// automatically, because the model may leave too little memory for the program.
        suggests_memory: bool,
    },
    /// Into anonymous files.
    Memory,
}

/// The facts on which the choice between disk and memory depends. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct MemoryFacts {
    /// The size of the files that still have to be loaded.
    missing: u64,
    /// The size of the model, including the files already on disk.
    whole: u64,
    /// The space that the missing files need in the model directory.
    needed: u64,
    /// Whether the user demands memory (`--in-memory`).
    in_memory: bool,
    /// Whether the user demands the disk (`--on-disk`).
    on_disk: bool,
    /// Free space in the model directory, plus the space of its incomplete files.
    free_space: u64,
    /// Bytes that the incomplete files of an earlier load already occupy. These files are hidden in the state
    /// directory.
    hidden: u64,
    /// How many bytes the kernel buffers before it makes writers wait for the disk. `None` for a directory on a tmpfs.
    dirty_limit: Option<u64>,
    /// Free memory of the machine or the cgroup.
    free_memory: u64,
    /// The most memory that the program can use: the limit of its batch job, or the free memory of its NUMA nodes if
    /// that is lower.
    ///
    /// Only the automatic choice heeds this limit. `--in-memory` may exceed it, because the load may still succeed.
    program_limit: u64,
    /// How the program uses memory, which determines how much memory must be left for it.
    usage: MemoryUse,
    /// Whether the program can read the model's URL by itself, and so can start even if the disk has no room.
    can_stream: bool,
    /// Whether the user has turned off the disk copy, which is normally written after a load into memory.
    ///
    /// The choice then prefers to keep the model off the disk altogether. The process may be permitted to write far
    /// less than the free space suggests.
    declines_copy: bool,
    /// How an earlier load into memory went wrong, if one did.
    setback: Option<Setback>,
}

impl MemoryFacts {
    /// Collects the facts for a load of these objects into the model directory of `spec`.
    #[must_use]
    pub fn for_objects(spec: &LoadSpec, objects: &[Object]) -> Self {
        // Leave out the layers of OCI images, because they are always unpacked into the model directory.
        let objects: Vec<_> =
            objects.iter().filter(|object| !object.is_layer() && !object.is_unpacked()).cloned().collect();
        let whole = ossc_base::total_size(&objects);
        // If the directory cannot tell which files are missing, assume that all are.
        let missing = missing_files(&spec.files.model_dir, objects.clone()).unwrap_or(objects);
        let needed = space_needed(missing.iter().map(|object| object.size));
        Self { whole, needed, ..Self::of(spec, ossc_base::total_size(&missing)) }
    }

    /// Collects the facts for a load that lacks `missing` bytes.
    #[must_use]
    pub fn of(spec: &LoadSpec, missing: u64) -> Self {
        let model_dir = &spec.files.model_dir;
        let space = space_of(model_dir);
        // A directory or an entry that cannot be read counts as empty.
        let incoming_dir = model_dir.join(STATE_DIR).join(INCOMING_DIR);
        let entries = fs::read_dir(incoming_dir).into_iter().flatten().filter_map(std::io::Result::ok);
        let hidden_files = entries.filter_map(|entry| entry.metadata().ok());
        // stat(2) counts blocks of 512 bytes.
        let hidden: u64 = hidden_files.map(|metadata| metadata.blocks() * 512).sum();
        let is_tmpfs = space.is_some_and(|space| space.is_memory);

        let free_space = match spec.copy_rule {
            CopyRule::OverBudget(_) => 0,
            // Unknown free space counts as unlimited.
            _ => space.and_then(|space| space.bytes).map_or(u64::MAX, |free| free.saturating_add(hidden)),
        };

        let program = &spec.program_memory;
        let limits = [program.job_limit, numa_nodes(spec).and_then(|nodes| nodes.free_memory())];

        Self {
            missing,
            whole: missing,
            needed: space_needed([missing]),
            in_memory: spec.in_memory,
            on_disk: spec.on_disk,
            free_space,
            hidden,
            dirty_limit: if is_tmpfs { None } else { Some(memory::dirty_limit().unwrap_or(u64::MAX)) },
            // 0 stands for an unknown amount.
            free_memory: memory::free_memory().map_or(0, |free| free.reclaimable),
            program_limit: limits.into_iter().flatten().min().unwrap_or(u64::MAX),
            usage: program.usage,
            can_stream: program.can_stream,
            declines_copy: matches!(spec.copy_rule, CopyRule::Never),
            setback: Setback::find(model_dir),
        }
    }

    /// Adds `bytes` of *cold* files to the missing bytes. A cold file is complete on a slow disk, but the load also
    /// puts it into memory.
    ///
    /// `whole` is the size of the model, including the files that are already in the cache of a hub's client.
    #[must_use]
    pub(crate) fn with_cold_bytes(self, bytes: u64, whole: u64) -> Self {
        Self { missing: self.missing.saturating_add(bytes), whole, ..self }
    }

    /// Adds the `bytes` of disk space that would become free if an earlier version of the model were removed.
    #[must_use]
    pub(crate) fn with_replaced_bytes(self, bytes: u64) -> Self {
        Self { free_space: self.free_space.saturating_add(bytes), ..self }
    }

    /// Checks that a model directory on a tmpfs fits into memory.
    ///
    /// The files of a tmpfs count against the memory limit of the cgroup. The tmpfs may be larger than that limit, and
    /// the kernel would then kill the load.
    ///
    /// # Errors
    /// If the model directory is on a tmpfs with room for the model, but the memory is too small.
    pub fn check_tmpfs(self) -> Result<()> {
        // The incomplete files of an earlier load are already in the tmpfs, so their bytes need no further memory.
        let need = self.missing.saturating_sub(self.hidden);
        let have = self.free_memory;
        // Only a directory on a tmpfs has no dirty limit.
        let is_tmpfs_with_room = self.dirty_limit.is_none() && self.missing <= self.free_space;
        // A free memory of 0 means that the amount is unknown.
        let is_too_large = is_tmpfs_with_room && have > 0 && have < need;
        if is_too_large { Err(Error::TmpfsBeyondLimit { need, have }) } else { Ok(()) }
    }

    /// Chooses between disk and memory.
    ///
    /// # Errors
    /// If the settings ask for memory, and the model does not fit there.
    pub fn choose(self) -> Result<Medium> {
        let Self { missing, free_memory, .. } = self;
        let has_room = self.has_room();
        let usable = free_memory - free_memory / MEMORY_RESERVE_DIVISOR;
        let avoids_disk = self.declines_copy && missing > 0;
        // The dirty limit is the amount of written data that the kernel buffers. If the model exceeds that limit,
        // writes would wait for the disk, so memory is faster. A directory on a tmpfs has no dirty limit. Its files are
        // in memory anyway, so anonymous files help there only if the tmpfs lacks room.
        let prefers_memory = match self.dirty_limit {
            Some(dirty_limit) => self.in_memory || missing > dirty_limit || avoids_disk,
            None => false,
        };
        let wants_memory = !has_room || prefers_memory;

        if self.in_memory && missing > usable {
            return Err(Error::NotEnoughMemory { need: missing, have: usable });
        }
        if self.on_disk || !wants_memory || self.heeds_setback() {
            return Ok(Medium::Disk { suggests_memory: false });
        }

        // Memory is the better medium. Use it if the user demands it, or if enough memory remains for the program.
        if self.in_memory || self.can_spare() {
            return Ok(Medium::Memory);
        }
        // The program might run short of memory. That risk is taken only if the disk has no room.
        if !has_room && self.is_worth_trying() {
            return Ok(Medium::Memory);
        }

        let fits_in_memory = missing <= usable.min(self.program_limit);
        Ok(Medium::Disk { suggests_memory: fits_in_memory })
    }

    /// Fails unless the missing files fit into the model directory, which is at `path`.
    pub(crate) fn check_room(self, path: &Path) -> Result<()> {
        if self.has_room() {
            return Ok(());
        }

        let path = path.to_owned();
        Err(NoSpace { path, need: self.needed, have: self.free_space, is_minimum: false }.into())
    }

    /// Whether the missing files fit into the model directory.
    fn has_room(self) -> bool {
        self.missing == 0 || self.needed <= self.free_space
    }

    /// Whether to avoid memory because an earlier load into memory went wrong.
    ///
    /// Memory is avoided only if the program can start without it, for example because the disk has room.
    fn heeds_setback(self) -> bool {
        if self.in_memory {
            return false;
        }

        match self.setback {
            // The kernel killed a process for lack of memory. Prefer any other way to start: the program reads the
            // model from the disk, or directly from the URL.
            Some(Setback::Killed) => self.has_room() || self.can_stream,
            // Several loads in a row ended early. Use the disk, unless it lacks room or the user wants to avoid it.
            Some(Setback::Interrupted) => self.has_room() && !self.declines_copy,
            None => false,
        }
    }

    /// Returns the failure of an earlier load, if that failure is the only reason why the model does not go into
    /// memory.
    pub(crate) fn decisive_setback(self) -> Option<Setback> {
        let would_use_memory = matches!(Self { setback: None, ..self }.choose(), Ok(Medium::Memory));
        if would_use_memory && self.heeds_setback() { self.setback } else { None }
    }

    /// Whether the program still has enough memory after the missing files are loaded into memory. The kernel cannot
    /// reclaim the memory of these files.
    fn can_spare(self) -> bool {
        let free = self.free_memory.min(self.program_limit);
        let model_sizes_plus =
            |count: u64, extra_bytes: u64| self.whole.saturating_mul(count).saturating_add(extra_bytes);
        let program_needs = match self.usage {
            // The program moves the weights to a GPU. Leave it half of the free memory.
            MemoryUse::Gpu => free / 2,
            // The program copies the model once, and its context may take two more model sizes.
            MemoryUse::Copy => model_sizes_plus(3, LLAMA_CPP_BYTES),
            // The program fills all free memory with its own cache, so each byte of the model would shrink that cache.
            // Allow the model only 1 % of the free memory. The free memory varies by that much anyway.
            MemoryUse::AllFree => free - free / 100,
            // The program may convert bfloat16 weights to float32, which takes two model sizes. Its context may take
            // two more.
            MemoryUse::Conversion => model_sizes_plus(4, PYTORCH_BYTES),
        };
        self.missing <= free.saturating_sub(program_needs)
    }

    /// Whether to try memory as a last resort, when the disk has no room and the program might need the memory.
    ///
    /// [`Self::can_spare`] assumes that the program needs as much memory as it possibly could. That caution is right
    /// while the disk is an alternative. Without room on the disk, the only alternative is to refuse the load. Trying
    /// is then better, because many programs only map their weights and need little memory besides.
    fn is_worth_trying(self) -> bool {
        let limit = self.program_limit.min(self.free_memory / 2);
        !self.can_stream && self.missing <= limit
    }
}

#[cfg(test)]
mod tests {
    use super::{MemoryUse::*, *};

    const GIB: u64 = 1 << 30;

    /// An engine on a GPU, a disk with room, and 100 GiB of free memory.
    fn facts(missing: u64) -> MemoryFacts {
        MemoryFacts {
            missing,
            whole: missing,
            needed: space_needed([missing]),
            in_memory: false,
            on_disk: false,
            free_space: u64::MAX,
            hidden: 0,
            dirty_limit: Some(0),
            free_memory: 100 * GIB,
            program_limit: u64::MAX,
            usage: Gpu,
            can_stream: false,
            declines_copy: false,
            setback: None,
        }
    }

    #[test]
    fn a_setback_leads_to_the_disk_wherever_that_is_better() {
        use Setback::{Interrupted, Killed};

        for (setback, fact, expects_memory) in [
            (Killed, "", false),
            (Killed, "declines copy", false),
            (Killed, "in memory", true),
            (Killed, "no room", true),
            (Killed, "no room, can stream", false),
            (Interrupted, "", false),
            (Interrupted, "declines copy", true),
            (Interrupted, "in memory", true),
            (Interrupted, "no room, can stream", true),
        ] {
            let facts = MemoryFacts {
                setback: Some(setback),
                declines_copy: fact == "declines copy",
                in_memory: fact == "in memory",
                free_space: if fact.contains("no room") { 0 } else { u64::MAX },
                can_stream: fact.contains("can stream"),
                ..facts(GIB)
            };

            assert_eq!(facts.choose().unwrap() == Medium::Memory, expects_memory, "{setback:?}, {fact}");
            assert_eq!(facts.decisive_setback().is_none(), expects_memory, "{setback:?}, {fact}");
        }
    }

    #[test]
    fn memory_takes_a_model_that_the_disk_would_delay_or_refuse() {
        let [disk, suggested] = [false, true].map(|suggests_memory| Some(Medium::Disk { suggests_memory }));
        let memory = Some(Medium::Memory);
        // The model, the option, the free space and the dirty limit. The free memory is 100.
        for (missing, option, space, dirty_limit, expected) in [
            (20, "", 500, Some(20), disk),
            (21, "", 500, Some(20), memory),
            (50, "", 500, Some(20), memory),
            (51, "", 500, Some(20), suggested),
            (96, "", 500, Some(20), disk),
            (10, "", 10, Some(20), memory),
            (51, "", 10, Some(20), suggested),
            (0, "", 0, Some(20), disk),
            (30, "disk", 10, Some(20), disk),
            (1, "memory", 500, Some(20), memory),
            (95, "memory", 10, Some(20), memory),
            (96, "memory", 500, Some(20), None),
            (30, "", 50, None, disk),
            (30, "memory", 50, None, disk),
            (30, "", 1, None, memory),
            (96, "memory", 500, None, None),
        ] {
            let facts = MemoryFacts {
                in_memory: option == "memory",
                on_disk: option == "disk",
                free_space: space * GIB,
                dirty_limit: dirty_limit.map(|limit| limit * GIB),
                ..facts(missing * GIB)
            };
            assert_eq!(facts.choose().ok(), expected, "{missing} {option} {space} {dirty_limit:?}");
        }
    }

    #[test]
    fn the_program_keeps_the_memory_that_it_may_need() {
        // The last number is the largest model that goes into memory, in GiB.
        for (usage, has_room, can_stream, program_limit, on_disk, largest) in [
            (Gpu, true, true, 100, 0, 50),
            (Gpu, true, false, 100, 200, 50),
            (Gpu, true, false, 40, 0, 20),
            (Copy, true, false, 100, 0, 24),
            (Copy, true, false, 100, 20, 9),
            (Conversion, true, false, 100, 0, 19),
            (Conversion, true, false, 5, 0, 0),
            (AllFree, true, false, 100, 0, 1),
            (AllFree, false, true, 100, 0, 1),
            // The start would otherwise be refused.
            (AllFree, false, false, 100, 0, 50),
            (Conversion, false, false, 100, 0, 50),
            (Copy, false, false, 100, 20, 50),
            (Gpu, false, false, 100, 0, 50),
            (Copy, false, false, 40, 0, 40),
        ] {
            let choose = |missing| {
                let (whole, program_limit) = ((missing + on_disk) * GIB, program_limit * GIB);
                let free_space = if has_room { u64::MAX } else { 0 };
                MemoryFacts { whole, free_space, program_limit, usage, can_stream, ..facts(missing * GIB) }
                    .choose()
                    .ok()
            };
            let found = (1..100).rfind(|missing| choose(*missing) == Some(Medium::Memory));
            assert_eq!(
                found.unwrap_or(0),
                largest,
                "{usage:?} {has_room} {can_stream} {program_limit} {on_disk}"
            );
            let suggests_memory = largest < program_limit;
            assert_eq!(choose(largest + 1), Some(Medium::Disk { suggests_memory }));
        }
    }
}
