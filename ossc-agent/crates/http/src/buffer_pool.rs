//! Pools of receive buffers. Each thread has its own pool.
//!
//! A response body is received in [pieces](crate::piece_buffer), each of which fills at most one buffer. A connection
//! holds no buffer while it waits for bytes. When a piece is ready in the kernel, the connection takes the most
//! recently returned buffer, which is still in the CPU cache. A single buffer therefore usually serves all connections
//! of a thread. The thread needs a second buffer only while a piece waits to be written.
//!
//! Used by `piece_buffer` and `tls_stream`. The memory is freed when the thread exits.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};

use ossc_sys::file::AlignedBuffer;

/// Size of a large buffer, in bytes: the largest piece that a caller can receive.
pub(crate) const LARGE_BYTES: usize = 2 << 20;
/// Size of a small buffer, in bytes.
///
/// Small and large buffers are pooled separately, because a large buffer would waste memory on a small piece. Every
/// page that a buffer has ever used stays allocated.
pub(crate) const SMALL_BYTES: usize = 256 << 10;
/// Maximum numbers of idle buffers that a thread keeps: first the small buffers, then the large buffers. Additional
/// buffers are freed.
const MAX_IDLE_BUFFERS: [usize; 2] = [8, 2];

thread_local! {
    /// The thread's unused buffers: first the list of the small buffers, then the list of the large buffers.
    static IDLE: RefCell<[Vec<AlignedBuffer>; 2]> = const { RefCell::new([Vec::new(), Vec::new()]) };
}

/// A buffer that returns to the current thread's pool when it is dropped.
pub struct PooledBuffer(AlignedBuffer);

impl PooledBuffer {
    /// Returns a buffer of `bytes` bytes.
    ///
    /// Takes the most recently returned small or large buffer, depending on `bytes`. If that buffer does not have
    /// exactly this size, it is freed and a new buffer is allocated.
    pub fn acquire(bytes: usize) -> Self {
        let last_returned = IDLE.with_borrow_mut(|idle| idle[size_class(bytes)].pop());
        let reusable = last_returned.filter(|buffer| buffer.len() == bytes);
        Self(reusable.unwrap_or_else(|| AlignedBuffer::new(bytes)))
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let buffer = std::mem::take(&mut self.0);
        let class = size_class(buffer.len());

        let returned = IDLE.try_with(|idle| {
            let idle = &mut idle.borrow_mut()[class];
            if idle.len() < MAX_IDLE_BUFFERS[class] {
                idle.push(buffer);
            }
        });
        // `try_with` fails if the thread is exiting and its pool is already destroyed. The buffer is then simply freed,
        // so the error does not matter.
        returned.unwrap_or_default();
    }
}

/// The index into `IDLE` and `MAX_IDLE_BUFFERS` for a buffer of this size: 0 for small, 1 for large.
fn size_class(bytes: usize) -> usize {
    usize::from(bytes > SMALL_BYTES)
}

impl Deref for PooledBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for PooledBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_reuses_the_last_released_buffer_first() {
        let (mut first, second) = (PooledBuffer::acquire(LARGE_BYTES), PooledBuffer::acquire(LARGE_BYTES));
        first[0] = 7;
        assert_eq!((first.len(), second[0]), (LARGE_BYTES, 0));
        drop(second);
        drop(first);
        assert_eq!(PooledBuffer::acquire(SMALL_BYTES).len(), SMALL_BYTES);
        assert_eq!(PooledBuffer::acquire(LARGE_BYTES)[0], 7);
    }
}
