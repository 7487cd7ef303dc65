//! Bounds the memory of all connections by limiting how many may buffer bytes.
//!
//! A connection needs a permit in order to collect bytes in a buffer. A connection without a permit writes its bytes
//! as soon as they arrive, so that it holds no buffer while it waits. This module only counts the permits, and the
//! crate `origin` owns the buffers themselves.

use tokio::sync::{Semaphore, SemaphorePermit};

use ossc_sys::processors::scaled;

/// Number of bytes that a slow connection receives and writes in one step. It is small, so that the connection's
/// progress becomes visible in time.
pub(super) const MIN_CHUNK_SIZE: u64 = 128 << 10;

/// Number of bytes that a fast connection without a large buffer receives and writes in one step.
const CHUNK_SIZE: u64 = 256 << 10;

/// Number of bytes that a fast connection with a large buffer receives and writes in one step.
///
/// With writes of this size, the kernel builds the page cache from huge pages, which cost less CPU time than small
/// pages. For a model in memory, smaller writes have another cost: if a write fills only part of a huge page, the
/// kernel zeroes the rest.
const MAX_CHUNK_SIZE: u64 = ossc_sys::pages::PIECE_SIZE;

/// Number of large buffers, before [`scaled`] adjusts it. These buffers take 32 MiB of the 128 MiB that the agent may
/// use.
const LARGE_BUFFERS: u32 = 16;

/// Number of small buffers, before [`scaled`] adjusts it. These buffers take another 24 MiB.
const SMALL_BUFFERS: u32 = 96;

/// Permits to hold a buffer.
pub(super) struct Buffers {
    large: Semaphore,
    small: Semaphore,
}

/// How a request receives its bytes.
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

impl Buffers {
    /// Returns the largest chunks for which there is memory. A slow connection never receives a large buffer, because
    /// it would hold the buffer for a long time.
    pub(super) fn acquire(&self, is_fast: bool) -> Chunks<'_> {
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
