//! Limits how many connections may collect received bytes in a buffer.
//!
//! A connection receives a file's bytes and writes them to the file in [chunks](crate::transfer). Large chunks cost
//! less CPU time, but the connection must hold a buffer until the chunk is full. With hundreds of connections, these
//! buffers would take too much memory.
//!
//! So a connection needs a permit to hold a buffer. Without a permit, it writes its bytes as soon as they arrive. This
//! module only counts the permits. The crate `origin` owns the buffers themselves.

use tokio::sync::{Semaphore, SemaphorePermit};

use ossc_sys::processors::scaled;

/// Chunk size of a slow connection. It is small, so that the connection's progress becomes visible soon.
pub(super) const MIN_CHUNK_SIZE: u64 = 128 << 10;

/// Chunk size of a fast connection without a large buffer.
const CHUNK_SIZE: u64 = 256 << 10;

/// Chunk size of a fast connection with a large buffer.
///
/// With writes of this size, the kernel builds the page cache from huge pages, which cost less CPU time than small
/// pages. For a model in memory, smaller writes have another cost: if a write fills only part of a huge page, the
/// kernel zeroes the rest.
const MAX_CHUNK_SIZE: u64 = ossc_sys::pages::PIECE_SIZE;

/// Number of large buffers. Together they take 32 MiB of the 128 MiB that the process may use.
///
/// [`scaled`] raises this number, and that of the small buffers, on machines with more than 48 CPUs.
const LARGE_BUFFERS: u32 = 16;

/// Number of small buffers. Together they take another 24 MiB.
const SMALL_BUFFERS: u32 = 96;

/// Permits to hold a buffer.
pub(super) struct Buffers {
    large: Semaphore,
    small: Semaphore,
}

/// The chunk size of one request, and its permit to hold a buffer if it has obtained a permit.
pub(super) struct Chunks<'a> {
    /// Maximum of bytes received and written at once, a power of two.
    pub(super) size: u64,
    permit: Option<SemaphorePermit<'a>>,
}

impl Default for Buffers {
    fn default() -> Self {
        Self {
            large: Semaphore::new(scaled(LARGE_BUFFERS) as usize),
            small: Semaphore::new(scaled(SMALL_BUFFERS) as usize),
        }
    }
}

/// How fast the bytes of a body arrive, which decides the size of its chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Speed {
    Slow,
    Fast,
}

impl Buffers {
    /// Returns the largest chunk size for which a buffer is free, with the permit for that buffer. Never waits.
    ///
    /// A slow connection never gets a large buffer, because it would hold the buffer for a long time.
    pub(super) fn acquire(&self, speed: Speed) -> Chunks<'_> {
        let is_fast = speed == Speed::Fast;
        if is_fast && let Ok(permit) = self.large.try_acquire() {
            return Chunks { size: MAX_CHUNK_SIZE, permit: Some(permit) };
        }

        let size = if is_fast { CHUNK_SIZE } else { MIN_CHUNK_SIZE };
        Chunks { size, permit: self.small.try_acquire().ok() }
    }
}

impl Chunks<'_> {
    /// Small chunks without a buffer.
    pub(super) const UNBUFFERED: Self = Self { size: MIN_CHUNK_SIZE, permit: None };

    /// Whether the request may wait while it has bytes in a buffer.
    pub(super) fn has_buffer(&self) -> bool {
        self.permit.is_some()
    }
}
