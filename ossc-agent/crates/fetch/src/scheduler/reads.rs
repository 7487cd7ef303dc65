//! Schedules by the kind of a read: single ones get parts, and streams take turns. A stream is a reader of a file from its
//! start on.

use std::ops::Range;
use std::time::Instant;

use super::file_blocks::FileBlocks;
use super::{BlockScheduler, RangeRequest, blocks_per_request};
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
    ///
    /// A stream asks for too little at a time to keep all connections busy. Before readers of other files, its demand
    /// therefore reaches ahead, so that the oldest stream gets the whole link for as long as its reader keeps up.
    pub(super) fn request_whole_file(&mut self, mut request: RangeRequest) {
        let file = request.file;
        if self.last_whole_file.replace(file.index()) != Some(file.index()) {
            self.slots.clear();
        }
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
