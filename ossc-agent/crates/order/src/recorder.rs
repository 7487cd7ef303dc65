//! Records when each block of the model was first accessed.
//!
//! The agent learns of accesses in two ways: from the gate and from the probes. Both may report the same access, and
//! then the earlier time counts. The recording is later used to download the model in the order in which programs read
//! it.
//!
//! The recorder stores one timestamp per block. So its memory use depends only on the size of the model, and is 0.3 MB
//! for a model of 664 GB. Recording an access takes a few atomic operations, on the thread that reports the access.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde::{Deserialize, Serialize};

use ossc_base::{Access, AccessKind, BlockSize, ByteRange, FileId, Layout};

/// Maximum number of steps (see [`AccessStep`]) in a recording. Later steps are dropped.
///
/// The limit is enough for a program that reads a model of 1 TiB in shuffled pieces of 16 MiB.
pub(super) const MAX_STEPS: usize = 1 << 16;
/// The value that stands in place of a timestamp if a block was not accessed. It is later than any real time, so the
/// first access replaces it.
const UNTOUCHED: u64 = u64::MAX;
const NS_PER_MS: u64 = 1_000_000;

/// One entry of a recording: a range of adjacent blocks of one file. A program first accessed these blocks one after
/// the other, with no new block of another range in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "EncodedStep", from = "EncodedStep")]
pub struct AccessStep {
    /// The file.
    pub file: FileId,
    /// The bytes of the blocks.
    pub range: ByteRange,
    /// When the first block was accessed, in milliseconds since the load began.
    pub at_ms: u32,
}

/// A step in the compact form that the module `plan_file` saves: `(file index, offset, length, milliseconds)`.
///
/// The offset and the length are in units of [`grain`], so that they fit into 32 bits.
type EncodedStep = (u32, u32, u32, u32);

/// Returns the unit of the offset and the length in an `EncodedStep`, in bytes. It equals the smallest block size that
/// the agent chooses by itself.
fn grain() -> u64 {
    BlockSize::MIN_AUTOMATIC.bytes()
}

impl From<AccessStep> for EncodedStep {
    fn from(step: AccessStep) -> Self {
        let saturate = |grains: u64| u32::try_from(grains).unwrap_or(u32::MAX);
        let first = step.range.start() / grain();
        let end = step.range.end().div_ceil(grain());
        (step.file.0, saturate(first), saturate(end - first), step.at_ms)
    }
}

impl From<EncodedStep> for AccessStep {
    fn from((file, first, count, at_ms): EncodedStep) -> Self {
        let start = u64::from(first) * grain();
        let range = ByteRange::new(start, start + u64::from(count) * grain());
        Self { file: FileId(file), range, at_ms }
    }
}

/// Records the first access to each block in one load.
#[derive(Debug)]
pub struct AccessRecorder {
    began_ns: u64,
    files: Vec<FileTouches>,
}

#[derive(Debug)]
struct FileTouches {
    layout: Layout,
    /// For each block, the time of its first access, in nanoseconds of `CLOCK_MONOTONIC`, or [`UNTOUCHED`].
    first_touch_ns: Box<[AtomicU64]>,
}

impl AccessRecorder {
    /// Creates a recorder for the files with these layouts, in a load that began at `began_ns` (`CLOCK_MONOTONIC`).
    #[must_use]
    pub fn new(layouts: &[Layout], began_ns: u64) -> Self {
        let untouched_file = |&layout: &Layout| {
            let first_touch_ns = (0..layout.block_count()).map(|_| AtomicU64::new(UNTOUCHED)).collect();
            FileTouches { layout, first_touch_ns }
        };
        Self { began_ns, files: layouts.iter().map(untouched_file).collect() }
    }

    /// Records an access. An open(2) is not recorded, even if it is blocked until the whole file has arrived. The order
    /// of the opens would be misleading, because programs open files in one order and read them in another order.
    pub fn record(&self, access: &Access) {
        if access.kind == AccessKind::Open {
            return;
        }
        let Some(file) = self.files.get(access.file.index()) else { return };

        let blocks = file.layout.blocks_of(access.range);
        let first_touches = file.first_touch_ns.get(blocks.start as usize..blocks.end as usize);
        for first_touch in first_touches.unwrap_or_default() {
            // `fetch_min` alone would be correct. The plain load before it is a shortcut: it is cheaper, and most
            // accesses are not the first of their block.
            if access.at_ns < first_touch.load(Relaxed) {
                first_touch.fetch_min(access.at_ns, Relaxed);
            }
        }
    }

    /// Returns the number of blocks accessed so far, and the total number of blocks.
    #[must_use]
    pub fn touched_blocks(&self) -> (u64, u64) {
        let blocks = || self.files.iter().flat_map(|file| &file.first_touch_ns);
        let touched = blocks().filter(|first| first.load(Relaxed) != UNTOUCHED).count();
        (touched as u64, blocks().count() as u64)
    }

    /// Returns the recording so far, in the order of first access.
    #[must_use]
    pub fn steps(&self) -> Vec<AccessStep> {
        let mut steps: Vec<AccessStep> = Vec::new();
        for Touch { at_ns, file, range } in self.sorted_touches() {
            // A block that directly follows the previous step in the same file extends that step.
            if let Some(last) = steps.last_mut()
                && last.file == file
                && last.range.end() == range.start()
            {
                last.range = ByteRange::new(last.range.start(), range.end());
                continue;
            }
            if steps.len() == MAX_STEPS {
                break;
            }

            let elapsed_ms = at_ns.saturating_sub(self.began_ns) / NS_PER_MS;
            let at_ms = u32::try_from(elapsed_ms).unwrap_or(u32::MAX);
            steps.push(AccessStep { file, range, at_ms });
        }
        steps
    }

    /// Returns the first access to each accessed block, earliest first.
    fn sorted_touches(&self) -> Vec<Touch> {
        let mut touches = Vec::new();
        for (id, file) in (0..).map(FileId).zip(&self.files) {
            for (block, first_touch) in file.layout.blocks().zip(&file.first_touch_ns) {
                let at_ns = first_touch.load(Relaxed);
                if at_ns != UNTOUCHED {
                    touches.push(Touch { at_ns, file: id, range: file.layout.range_of(block) });
                }
            }
        }

        touches.sort_unstable();
        touches
    }
}

/// The first access to one block. Touches sort by time, then by file and offset.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Touch {
    at_ns: u64,
    file: FileId,
    range: ByteRange,
}

#[cfg(test)]
mod tests {
    use super::*;
    use ossc_base::BlockSize;

    const B: u64 = 2 << 20;

    fn recorder() -> AccessRecorder {
        let layout = |size| Layout::new(size, BlockSize::MIN_AUTOMATIC).unwrap();
        AccessRecorder::new(&[layout(4 * B), layout(3 * B + 1)], 1_000_000)
    }

    fn record(recorder: &AccessRecorder, file: u32, start: u64, end: u64, at_ms: u64) {
        let range = ByteRange::new(start, end);
        let at_ns = (at_ms + 1) * NS_PER_MS;
        recorder.record(&Access { file: FileId(file), range, kind: AccessKind::Read, pid: 1, tid: 1, at_ns });
    }

    fn steps(recorder: &AccessRecorder) -> Vec<(u32, u64, u64, u32)> {
        let steps = recorder.steps().into_iter();
        steps.map(|step| (step.file.0, step.range.start(), step.range.end(), step.at_ms)).collect()
    }

    #[test]
    fn recorder_keeps_the_earliest_touch_of_each_block() {
        let recorder = recorder();
        record(&recorder, 1, B, B + 1, 20);
        record(&recorder, 0, 3 * B, 3 * B + 4096, 10);
        record(&recorder, 1, 0, 4 * B, 30);
        record(&recorder, 1, B + 7, B + 8, 5);
        record(&recorder, 0, 3 * B, 4 * B, 40);
        assert_eq!(recorder.touched_blocks(), (5, 8));
        assert_eq!(
            steps(&recorder),
            [(1, B, 2 * B, 5), (0, 3 * B, 4 * B, 10), (1, 0, B, 30), (1, 2 * B, 3 * B + 1, 30)]
        );
    }

    #[test]
    fn a_sequential_reader_makes_one_step() {
        let recorder = recorder();
        (0..64).for_each(|read| record(&recorder, 0, read * B / 16, (read + 1) * B / 16, read));
        assert_eq!(steps(&recorder), [(0, 0, 4 * B, 0)]);
    }

    #[test]
    fn recorder_ignores_opens_and_unknown_ranges() {
        let recorder = recorder();
        let (file, range) = (FileId(0), ByteRange::new(0, 4 * B));
        recorder.record(&Access { file, range, kind: AccessKind::Open, pid: 1, tid: 1, at_ns: NS_PER_MS });
        record(&recorder, 0, 5 * B, 6 * B, 1);
        record(&recorder, 2, 0, B, 1);
        record(&recorder, u32::MAX, 0, u64::MAX, 1);
        assert_eq!(steps(&recorder), []);
    }
}
