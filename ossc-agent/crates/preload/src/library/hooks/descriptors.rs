//! Serves the hooked calls that take a descriptor, such as read(2) and mmap(2).

use super::{Call, FAILS_WITH_MINUS_ONE, FdArg, Offset, fail, has_failed};
use crate::lazy_file::{self, is_lazy, readable};
use crate::placeholder::failure;
use crate::sys::{self, EACCES, SEEK_CUR, SYS_MMAP, SYS_MUNMAP, SYS_PREAD64, errno, syscall};

const EBADF: i32 = 9;
/// The size of a huge page, where pages are 4 KiB.
const HUGE_PAGE: isize = 2 << 20;

impl Call {
    /// Serves a read of a lazy descriptor as soon as its range has arrived.
    pub(super) unsafe fn read(self, offset_source: Offset) -> isize {
        let result = self.run();
        // The kernel refuses a read of a lazy descriptor with EBADF. Any other result is passed on.
        if !has_failed(result, EBADF) {
            return result;
        }

        let [fd, buffer, length, offset, ..] = self.words;
        let fd = fd as i32;
        if !is_lazy(fd) {
            // Another thread may have made the descriptor readable since the call, so try again.
            return self.run();
        }

        let offset = if offset_source == Offset::InArg { offset } else { sys::lseek(fd, 0, SEEK_CUR) };
        let Some(file) = readable(fd, [offset, length]) else { return fail(failure(), -1) };
        let count = syscall(SYS_PREAD64, file.0, buffer, length, offset);
        if count > 0 && offset_source == Offset::DescriptorPosition {
            sys::lseek(fd, count, SEEK_CUR);
        }
        count
    }

    /// Serves any other kind of read of a lazy descriptor, once the whole file has arrived.
    pub(super) unsafe fn read_any(self, fd: FdArg) -> isize {
        let result = self.run();
        if has_failed(result, EBADF) { self.run_readable(fd, FAILS_WITH_MINUS_ONE) } else { result }
    }

    /// The hook of mmap(2). It waits for the whole file if the descriptor is lazy.
    pub(super) unsafe fn map(self) -> isize {
        let [address, length, protection, flags, fd, offset] = self.words;
        // The original function has not been resolved yet (see `hooks!`), so make the system call directly.
        if self.next == 0 {
            return syscall(SYS_MMAP, address, length, protection, flags, fd, offset);
        }

        let result = self.with_aligned_address().run();
        if !has_failed(result, EACCES) {
            return result;
        }
        // The kernel refuses to map a lazy descriptor with EACCES. Wait for the file, and try again.
        if lazy_file::complete(fd as i32) { self.with_aligned_address().run() } else { fail(failure(), -1) }
    }

    /// Suggests an address for a large mapping of a file in memory.
    ///
    /// The kernel maps a huge page as a whole only at an address that is a multiple of the page's size. If the system
    /// has the setting `shmem_enabled=never`, the kernel does not choose such an address by itself
    /// (`shmem_get_unmapped_area` in mm/shmem.c). So this function puts such an address into the call's arguments.
    unsafe fn with_aligned_address(mut self) -> Self {
        const F_GET_SEALS: i32 = 1034;
        const PRIVATE_ANONYMOUS: isize = 0x22;

        let saved_errno = errno().get();
        let [address, length, _, _, fd, offset] = self.words;
        // Only mappings of at least eight huge pages are aligned. The upper bound keeps `length + HUGE_PAGE` from
        // overflowing.
        let is_large = (8 * HUGE_PAGE..1 << 48).contains(&length);
        // `F_GET_SEALS` identifies a sealed file in memory. It fails for a file on a disk, and returns 1
        // (`F_SEAL_SEAL`) for an ordinary file on a tmpfs.
        if address == 0 && is_large && sys::fcntl(fd as i32, F_GET_SEALS) > 1 {
            // Find a free address range by creating an anonymous mapping and removing it again. The range is one huge
            // page longer than needed, so that the start can be moved forward to an aligned address.
            let room = length + HUGE_PAGE;
            // The arguments are those of `mmap(NULL, room, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0)`.
            let free_address = Self { words: [0, room, 0, PRIVATE_ANONYMOUS, -1, 0], ..self }.run();
            let is_free = free_address != -1 && syscall(SYS_MUNMAP, free_address, room) == 0;
            if is_free {
                // Choose the first address that has the same position within a huge page as the file's offset.
                let padding = offset.wrapping_sub(free_address) & (HUGE_PAGE - 1);
                self.words[0] = free_address + padding;
            }
        }

        errno().set(saved_errno);
        self
    }

    /// The hook of lseek(2). `SEEK_DATA` and `SEEK_HOLE` wait for the whole file, because they would report the missing
    /// bytes as holes.
    pub(super) unsafe fn seek(self) -> isize {
        const SEEK_END: i32 = 2;
        let [_, _, whence, ..] = self.words;
        let seeks_data_or_hole = whence as i32 > SEEK_END;
        if seeks_data_or_hole { self.run_readable(FdArg(0), FAILS_WITH_MINUS_ONE) } else { self.run() }
    }

    /// Makes the call once the file of a lazy descriptor is complete. `failed` is the call's result for an error.
    pub(super) unsafe fn run_readable(self, fd: FdArg, failed: isize) -> isize {
        if lazy_file::complete(self.words[fd.0] as i32) { self.run() } else { fail(failure(), failed) }
    }
}
