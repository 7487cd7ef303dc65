//! Schedules by the kind of a read: single ones get parts, and streams take turns. A stream is a reader of a file from its
//! start on.

use std::ops::Range;
use std::time::Instant;

use super::file_blocks::FileBlocks;
use super::{BlockScheduler, RangeRequest, blocks_per_request, missing_of};
use ossc_base::{BlockIndex, ByteRange, FileId, Priority};

/// How far the oldest stream is served ahead of its reader, in requests of each connection.
const STREAM_AHEAD: u32 = 2;

impl BlockScheduler {
    /// Hands out the rest of a file to one request; see [`FileBlocks::claim_stream`].
    pub(crate) fn claim_stream(&mut self, file: FileId) -> Option<Range<u32>> {
        self.change(file, FileBlocks::claim_stream)?
    }

    /// Whether a reader of this range needs little else of the file soon, and the file is being fetched.
    pub(crate) fn is_single_read(&self, file: FileId, range: ByteRange, now: Instant) -> bool {
        let is_single = self.files.get(file.index()).is_some_and(|file| file.is_single_read(range));
        is_single && !self.is_backing_off(file, now, Priority::Planned)
    }

    /// Whether fewer blocks are missing than there are connections.
    pub(crate) fn is_last_round(&self) -> bool {
        self.missing < u64::from(self.connections.get())
    }

    /// Hands out one block. False if it is not missing.
    pub(crate) fn claim_block(&mut self, file: FileId, block: BlockIndex) -> bool {
        self.change(file, |file| file.claim(block.0..block.0 + 1, 1)).flatten().is_some()
    }

    /// Queues a demand of a reader that needs the whole file, behind those of the files that are needed before.
    pub(super) fn request_whole_file(&mut self, request: RangeRequest) {
        let file = request.file;
        if self.last_whole_file.replace(file.index()) != Some(file.index()) {
            self.slots.clear();
        }
        let is_stream = self.files.get(file.index()).is_some_and(|file| file.is_next_piece(&request.blocks));
        if is_stream && !self.streams.contains(&file) {
            self.streams.push(file);
        }
        self.queue_whole_file(request);
    }

    /// Lets the streams whose readers wait reach ahead again, before blocks of a file go out that is needed later. Its reader, or
    /// more connections, may have come since their last read.
    pub(super) fn renew_streams(&mut self) {
        let files = &self.files;
        self.streams.retain(|file| files.get(file.index()).is_some_and(FileBlocks::is_awaited));
        let has_missing = |request: &&RangeRequest| missing_of(files, request).next().is_some();
        let Some(next) = self.whole_files.iter().find(has_missing).map(|request| request.file) else {
            return;
        };
        let earlier = self.streams.iter().filter(|file| self.is_needed_before(**file, next));
        let waiting = earlier.filter_map(|&file| {
            Some(RangeRequest { file, blocks: files.get(file.index())?.awaited_piece()? })
        });
        for request in waiting.collect::<Vec<_>>() {
            self.queue_whole_file(request);
        }
    }

    /// A stream asks for too little at a time to keep all connections busy. Before readers of other files, its demand
    /// therefore reaches ahead, so that the oldest stream gets the whole link for as long as its reader keeps up.
    fn queue_whole_file(&mut self, mut request: RangeRequest) {
        let file = request.file;
        let others = || (0..).map(FileId).zip(&self.files).filter(|(_, other)| other.is_awaited());
        let has_others = || others().any(|(other, _)| self.is_needed_before(file, other));
        if let Some(stream) = self.files.get(file.index()).filter(|file| file.is_next_piece(&request.blocks))
            && has_others()
        {
            let in_flight = blocks_per_request(self.request_bytes, stream.layout())
                .saturating_mul(self.connections.get());
            let end = request.blocks.end.saturating_add(in_flight.saturating_mul(STREAM_AHEAD));
            request.blocks.end = end.min(stream.layout().block_count());
            // One entry for the stream, because extents become smaller towards the end of each.
            let touches = |other: &&mut RangeRequest| {
                other.file == file
                    && other.blocks.start <= request.blocks.end
                    && request.blocks.start <= other.blocks.end
            };
            if let Some(RangeRequest { blocks, .. }) = self.whole_files.iter_mut().find(touches) {
                let missing =
                    stream.missing_in(request.blocks.clone()).next().map_or(u32::MAX, |block| block.0);
                *blocks = blocks.start.min(missing)..blocks.end.max(request.blocks.end);
                return;
            }
        }
        let at = self.whole_files.iter().rposition(|other| !self.is_needed_before(file, other.file));
        self.whole_files.insert(at.map_or(0, |at| at + 1), request);
    }

    /// Whether readers that wait for whole files need `file` before `other`.
    fn is_needed_before(&self, file: FileId, other: FileId) -> bool {
        let (Some(this), Some(that)) = (self.files.get(file.index()), self.files.get(other.index())) else {
            return false;
        };
        if file < other {
            this.is_needed_before_next(that)
        } else {
            file > other && !that.is_needed_before_next(this)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;
    use std::time::Duration;

    use super::*;
    use ossc_base::{BlockSize, Layout};

    /// Two connections, and files of 100 blocks.
    fn scheduler(files: u32) -> BlockScheduler {
        let mut scheduler = BlockScheduler::new(NonZeroU32::new(2).unwrap());
        let layout = Layout::new(100 * BlockSize::MIN_AUTOMATIC.bytes(), BlockSize::MIN_AUTOMATIC).unwrap();
        (0..files).for_each(|_| scheduler.add_file(layout, |_| false));
        scheduler
    }

    fn read(scheduler: &mut BlockScheduler, file: u32, blocks: Range<u32>, now: Instant) {
        scheduler.add_reader(FileId(file), blocks.clone(), now);
        scheduler.request(FileId(file), blocks, Priority::Demand);
    }

    /// Has the first 8 MiB of each file read at the same moment, and delivers them.
    fn begin_streams(scheduler: &mut BlockScheduler, files: u32, now: Instant) {
        (0..files).for_each(|file| read(scheduler, file, 0..4, now));
        while let Some((extent, _)) = scheduler.next(0, 0, now) {
            scheduler.block_ready(extent.file, BlockIndex(extent.blocks.start));
        }
    }

    /// The files of the next blocks.
    fn next_files(scheduler: &mut BlockScheduler, count: usize, now: Instant) -> Vec<u32> {
        std::iter::from_fn(|| scheduler.next(0, 0, now))
            .map(|(extent, _)| extent.file.0)
            .take(count)
            .collect()
    }

    #[test]
    fn a_waiting_stream_stays_ahead_of_later_readers_and_more_connections() {
        let (mut scheduler, now) = (scheduler(2), Instant::now());
        begin_streams(&mut scheduler, 2, now);
        read(&mut scheduler, 0, 4..8, now);
        assert_eq!(next_files(&mut scheduler, 9, now), [0; 4], "a stream alone does not reach ahead");
        read(&mut scheduler, 1, 4..8, now);
        assert_eq!(next_files(&mut scheduler, 5, now), [0, 0, 0, 0, 1]);
        scheduler.set_connections(NonZeroU32::new(3).unwrap());
        assert_eq!(next_files(&mut scheduler, 3, now), [0, 0, 1]);
    }

    #[test]
    fn streams_that_begin_together_go_in_the_order_of_their_files() {
        let (mut scheduler, begin) = (scheduler(4), Instant::now());
        begin_streams(&mut scheduler, 4, begin);
        // Their first reads return at different times.
        for (file, seconds) in [2, 3, 0, 1].into_iter().zip(1..) {
            read(&mut scheduler, file, 4..8, begin + Duration::from_secs(seconds));
        }
        let mut files = next_files(&mut scheduler, 100, begin);
        files.dedup();
        assert_eq!(files, [0, 1, 2, 3]);
    }
}
