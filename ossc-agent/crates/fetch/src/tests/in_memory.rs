//! Tests of a block from a peer that goes straight into a file in memory.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crc_fast::{CrcAlgorithm, checksum};
use tokio::sync::mpsc::unbounded_channel;

use super::fake::{content, object};
use super::{BLOCK, FAST_RETRY, SmallDisk, open_store};
use crate::FetchConfig;
use crate::connection::Body;
use crate::context::FetchContext;
use crate::error::{RequestError, RetryAction};
use crate::queue::{AfterBlock, Work};
use crate::rate_limit::RateLimiter;
use crate::transfer::{PeerBlock, Sender, Transfer};
use ossc_base::BlockIndex;
use ossc_modeldir::File;

/// Bytes that arrive at once.
const PIECE: usize = 16 << 10;

/// Body from a peer, whose bytes arrive in small pieces.
struct PeerBody<F> {
    block: Vec<u8>,
    position: usize,
    /// The block is checked before it is written.
    is_held: bool,
    /// Called before each piece.
    on_piece: F,
}

impl<F: FnMut(usize)> Body for PeerBody<F> {
    async fn fill(&mut self, _: usize) -> Result<(), RequestError> {
        Ok(())
    }

    fn buffered(&self) -> usize {
        0
    }

    fn received(&self) -> &[u8] {
        &[]
    }

    fn is_plain(&self) -> bool {
        true
    }

    async fn receive_into(
        &mut self,
        sink: &mut impl ossc_origin::Sink,
        max: usize,
    ) -> Result<usize, RequestError> {
        (self.on_piece)(self.position);
        let piece = &self.block[self.position..][..max.min(PIECE)];
        sink.write(piece).map_err(|_| RequestError::Scripted(RetryAction::GiveUp))?;
        self.position += piece.len();
        Ok(piece.len())
    }

    async fn next(&mut self, max: usize) -> Result<Option<&[u8]>, RequestError> {
        assert!(self.is_held, "a plain body goes straight into the file");
        (self.on_piece)(self.position);
        let piece = &self.block[self.position..][..max.min(PIECE)];
        self.position += piece.len();
        Ok(Some(piece))
    }
}

/// Receives a block, without waiting. `on_piece` is called with the file, the right bytes and the offset of each piece.
fn receive_block(max_rate: Option<NonZeroU64>, is_held: bool, on_piece: impl Fn(&File, &[u8], usize)) {
    let disk = SmallDisk::new(8 * BLOCK, "within_size");
    let model = open_store(disk.0.path(), &[BLOCK]);
    let file = &model.files()[0];
    assert!(file.takes_from_sockets());
    let mut shared = FetchContext::new(
        &FetchConfig::default(),
        Arc::clone(&model),
        FAST_RETRY,
        None,
        unbounded_channel().0,
    )
    .unwrap();
    // The limit was not used for a while.
    shared.rate_limiter =
        RateLimiter::new(max_rate, Instant::now().checked_sub(Duration::from_secs(1)).unwrap());
    shared.queue.start_background();
    let mut block = vec![0; usize::try_from(BLOCK).unwrap()];
    content(&object("part-0", BLOCK).key, 0, &mut block);
    let right = block.clone();
    let mut body = PeerBody { block, position: 0, is_held, on_piece: |at| on_piece(file, &right, at) };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.block_on(async {
        let Work::Fetch(extent, _) = shared.queue.next(BLOCK, 0, true).await else {
            panic!("nothing to fetch")
        };
        let mut transfer = Transfer::new(&shared, file, extent, None);
        let block = PeerBlock {
            crc64: checksum(CrcAlgorithm::Crc64Xz, &right),
            hash: None,
            held: is_held.then(Vec::new),
        };
        let received = transfer.receive(&mut body, Sender::Peer(block));
        let received = tokio::time::timeout(Duration::ZERO, received).await.expect("the limit was exceeded");
        assert_eq!(received.unwrap(), AfterBlock::Continue);
    });
    let mut found = vec![0; right.len()];
    assert_eq!(file.read_at(0, &mut found).unwrap(), found.len());
    assert!(found == right && file.ready().is_ready(BlockIndex(0)));
}

#[test]
fn a_rate_limit_counts_each_byte_once() {
    // The block takes 40 ms, and the limit lets through what 50 ms allow at once.
    receive_block(NonZeroU64::new(BLOCK * 25), false, |_, _, _| {});
}

/// Readers may have slices of such a block, which wrong bytes must not replace.
#[test]
fn a_held_block_is_written_only_after_its_last_byte() {
    receive_block(None, true, |file, _, _| {
        let mut first = [0];
        file.read_at(0, &mut first).unwrap();
        assert_eq!(first, [0], "no byte of an object is zero");
    });
}

/// As a copy on a disk does, which also reads blocks that a connection is fetching.
#[test]
fn a_peer_is_not_blamed_if_another_source_completes_the_file() {
    receive_block(None, false, |file, right, at| {
        if at == right.len() / 2 {
            let crc64 = checksum(CrcAlgorithm::Crc64Xz, right);
            file.write_block_if_missing(BlockIndex(0), right, crc64).unwrap();
            file.finalize().unwrap();
        }
    });
}
