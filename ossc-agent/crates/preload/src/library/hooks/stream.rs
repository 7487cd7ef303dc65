//! Builds a stream of the C library on a lazy descriptor, for fopen(3).

use core::mem::ManuallyDrop;

use super::{Call, Offset, find_original};
use crate::sys::{self, Fd};

/// Bytes that a lazy stream reads at once.
const STREAM_BUFFER: usize = 128 << 10;
/// The offset of the buffer in the cookie of a lazy stream (see `lazy_stream`).
///
/// A cookie is the private memory of a custom stream (fopencookie(3)). Here it holds the descriptor, then the buffer.
const STREAM_BUFFER_OFFSET: usize = 64;
/// Offset of `_fileno` in glibc's `FILE` (bits/types/struct_FILE.h).
const FILENO_OFFSET: usize = 112;

unsafe extern "C" {
    fn malloc(size: usize) -> *mut i32;
    fn free(memory: *mut i32);
    fn fopencookie(cookie: *mut i32, mode: isize, functions: CookieFunctions) -> *mut i32;
    fn setvbuf(stream: *mut i32, buffer: *mut i32, mode: i32, size: usize) -> i32;
}

/// `cookie_io_functions_t` (fopencookie(3)). The cookie holds the descriptor, followed by the stream's buffer.
#[repr(C)]
struct CookieFunctions([*const (); 4]);

/// Whether [`lazy_stream`] works. The layout of `FILE` is known only for glibc.
pub(super) unsafe fn has_lazy_streams() -> bool {
    find_original("gnu_get_libc_version\0") != 0
}

/// Opens a stream on a lazy descriptor. An ordinary stream would not work, because its reads bypass the hooks.
pub(super) unsafe fn lazy_stream(file: Fd, mode: isize) -> Option<isize> {
    unsafe extern "C" fn read(fd: &i32, buffer: isize, length: isize) -> isize {
        Call { next: find_original("read\0"), words: [*fd as isize, buffer, length, 0, 0, 0] }
            .read(Offset::DescriptorPosition)
    }

    extern "C" fn seek(fd: &i32, offset: &mut isize, whence: i32) -> i32 {
        *offset = sys::lseek(*fd, *offset, whence);
        if *offset < 0 { -1 } else { 0 }
    }

    unsafe extern "C" fn close(fd: *mut i32) -> i32 {
        let result = sys::close(*fd);
        free(fd);
        result
    }

    let cookie = core::ptr::NonNull::new(malloc(STREAM_BUFFER_OFFSET + STREAM_BUFFER))?.as_ptr();
    // The order is read, write, seek and close. The stream cannot be written.
    let functions = CookieFunctions([read as _, core::ptr::null(), seek as _, close as _]);
    let stream = core::ptr::NonNull::new(fopencookie(cookie, mode, functions))?.as_ptr();

    *cookie = ManuallyDrop::new(file).0;
    // A program that maps the file takes its descriptor from fileno(3). A stream of fopencookie(3) has no descriptor,
    // so write the lazy descriptor into the `FILE`.
    *stream.byte_add(FILENO_OFFSET) = *cookie;
    // The mode 0 is `_IOFBF`, full buffering.
    setvbuf(stream, cookie.byte_add(STREAM_BUFFER_OFFSET), 0, STREAM_BUFFER);
    Some(stream as isize)
}
