//! The functions that take the place of those of the C library.
//!
//! Nearly all first make the call as it came. All arguments are integers or pointers in registers, so one signature serves them all.
//!
//! SAFETY, for the whole file: a pointer is an argument of the program's call, or the result of that call. So it has what the manual
//! page of the call says.

#![expect(unsafe_op_in_unsafe_fn, reason = "all operations have the one condition above")]
#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "an argument fills a part of its register"
)]

use core::ffi::CStr;
use core::mem::{ManuallyDrop, transmute};
use core::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::connector;
use crate::lazy_file::{self, SEEK_CUR, is_lazy, readable};
use crate::placeholder::{self, Bytes, WHOLE, hidden_file, is_loading, wait};
use crate::protocol::NO_BYTES;
use crate::sys::{self, AT_FDCWD, CPath, EACCES, EIO, IS_X86, O_CLOEXEC, dlsym, errno, syscall};

const EBADF: i32 = 9;
const ENOTDIR: i32 = 20;
const EXDEV: i32 = 18;
const EINVAL: i32 = 22;
const ENOSYS: i32 = 38;
const ELOOP: i32 = 40;
/// MAXSYMLINKS (include/linux/namei.h).
const MAX_LINKS: u32 = 40;
/// Offset of the mode in `struct stat`.
const MODE: isize = if IS_X86 { 24 } else { 16 };
/// The same in `struct statx`.
const STATX_MODE: isize = 28;
/// The size of a huge page, where pages have 4 KiB.
const HUGE_PAGE: isize = 2 << 20;
/// Bytes that a lazy stream reads at once.
const STREAM_BUFFER: usize = 128 << 10;

type Function = unsafe extern "C" fn(isize, isize, isize, isize, isize, isize) -> isize;

unsafe extern "C" {
    fn dlerror() -> usize;
    fn dirfd(directory: isize) -> i32;
    fn malloc(size: usize) -> *mut i32;
    fn free(memory: *mut i32);
    fn fopencookie(cookie: *mut i32, mode: isize, functions: CookieFunctions) -> *mut i32;
    fn setvbuf(stream: *mut i32, buffer: *mut i32, mode: i32, size: usize) -> i32;
}

/// The next definition of a function (RTLD_NEXT), or 0. The name ends with a zero.
unsafe fn find(name: &str) -> usize {
    let function = dlsym(-1, name.as_ptr());
    dlerror();
    function
}

/// A call of the program.
#[derive(Clone, Copy)]
struct Call {
    next: usize,
    words: [isize; 6],
}

/// Exports each function of a row, which the method of [`Call`] serves. The next definitions are found when the library is loaded,
/// because dlsym(3) takes a lock and may allocate.
macro_rules! hooks {
    ($($($name:ident)+ => $method:ident $arguments:tt;)+) => {$($(
        const _: () = {
            static NEXT: AtomicUsize = AtomicUsize::new(0);
            #[used]
            #[unsafe(link_section = ".init_array")]
            static CONSTRUCTOR: unsafe extern "C" fn() = resolve;

            unsafe extern "C" fn resolve() {
                NEXT.store(find(concat!(stringify!($name), "\0")), Relaxed);
            }

            #[unsafe(no_mangle)]
            unsafe extern "C" fn $name(a: isize, b: isize, c: isize, d: isize, e: isize, f: isize) -> isize {
                // The constructors of other libraries run earlier. Those of allocators call these two under their lock.
                if NEXT.load(Relaxed) == 0 && !matches!(stringify!($method), "map" | "read_link") {
                    resolve();
                }
                let call = Call { next: NEXT.load(Relaxed), words: [a, b, c, d, e, f] };
                if connector::is_excluded() { call.run() } else { call.$method $arguments }
            }
        };
    )+)+};
}

// The numbers are indexes of arguments. `true`: the descriptor of a folder precedes the path.
hooks! {
    open open64 __open_2 __open64_2 => open(0, false);
    openat openat64 __openat_2 __openat64_2 => open(1, true);
    fopen fopen64 => open_stream();
    realpath __realpath_chk => real_path(true);
    canonicalize_file_name => real_path(false);
    stat stat64 lstat lstat64 => inspect(0, false, Some((1, MODE)));
    __xstat __xstat64 __lxstat __lxstat64 => inspect(1, false, Some((2, MODE)));
    fstatat fstatat64 => inspect(1, true, Some((2, MODE)));
    __fxstatat __fxstatat64 => inspect(2, true, Some((3, MODE)));
    statx => inspect(1, true, Some((4, STATX_MODE)));
    access eaccess euidaccess getxattr listxattr statfs statfs64 statvfs statvfs64 => inspect(0, false, None);
    faccessat => inspect(1, true, None);
    opendir => enter(0);
    chdir scandir scandir64 => enter(-1);
    link => link(0, false);
    linkat => link(1, true);
    readlink => read_link();
    readdir readdir64 => read_directory();
    read __read_chk => read(false);
    pread pread64 __pread_chk __pread64_chk => read(true);
    readv preadv preadv64 preadv2 preadv64v2 splice copy_file_range => read_any(0);
    sendfile sendfile64 => read_any(1);
    mmap mmap64 => map();
    lseek lseek64 => seek();
    fdopen => run_readable(0, 0);
}

fn fail(cause: i32, result: isize) -> isize {
    errno().set(cause);
    result
}

/// Whether the call with this result has failed for this cause. An `int` leaves the upper half of its register undefined.
fn has_failed(result: isize, cause: i32) -> bool {
    result as i32 == -1 && errno().get() == cause
}

/// Whether a placeholder may have caused the last error. Its target leads through its own name, so the kernel reports ENOTDIR in place
/// of ELOOP if the file gets that name during the call.
fn has_met_placeholder() -> bool {
    matches!(errno().get(), ELOOP | ENOTDIR)
}

unsafe fn text<'a>(pointer: isize) -> &'a [u8] {
    if pointer == 0 { b"" } else { CStr::from_ptr(pointer as _).to_bytes() }
}

impl Call {
    unsafe fn run(self) -> isize {
        let [a, b, c, d, e, f] = self.words;
        transmute::<usize, Option<Function>>(self.next)
            .map_or_else(|| fail(ENOSYS, -1), |next| next(a, b, c, d, e, f))
    }

    fn folder(self, path: usize, has_folder: bool) -> i32 {
        if has_folder { self.words[path - 1] as i32 } else { AT_FDCWD }
    }

    /// Whether the call may go on. It starts the load of the Connector's variables, if it is the first one in that model directory.
    unsafe fn may_access(self, path: usize, has_folder: bool) -> bool {
        connector::provide(self.folder(path, has_folder), text(self.words[path]))
    }

    /// A call on a folder. `failure` is its result for an error.
    unsafe fn enter(self, failure: isize) -> isize {
        if self.may_access(0, false) { self.run() } else { fail(EIO, failure) }
    }

    /// Repeats a call that has met a loop of links when the file is whole, unless `instead` has a result for the hidden file. For a file
    /// in memory, `in_memory` gets the call with the path of a descriptor.
    #[inline(never)]
    unsafe fn retry(
        mut self,
        at: i32,
        path: usize,
        instead: impl FnOnce(&CPath) -> Option<isize>,
        in_memory: impl FnOnce(Self) -> isize,
    ) -> isize {
        // The file may have got its name since the call.
        let Some(hidden) = hidden_file(at, text(self.words[path]), MAX_LINKS) else { return self.run() };
        instead(&hidden).unwrap_or_else(|| {
            if let Some(Bytes::InMemory { file, is_whole: true }) = wait(at, &hidden, WHOLE)
                && let Some(link) = CPath::of_fd(file.0)
            {
                self.words[path] = link.bytes().as_ptr() as isize;
                return in_memory(self);
            }
            let result = self.run();
            if errno().get() == ELOOP { fail(EIO, result) } else { result }
        })
    }

    unsafe fn open(self, path: usize, has_folder: bool) -> isize {
        if !self.may_access(path, has_folder) || !lazy_file::may_open(text(self.words[path])) {
            return fail(EIO, -1);
        }
        let (result, at) = (self.run(), self.folder(path, has_folder));
        if result as i32 != -1 || !has_met_placeholder() {
            return result;
        }
        // Other flags tell of other ways to read, or of a descriptor for another program.
        let is_plain =
            self.words[path + 1] as i32 == O_CLOEXEC && text(self.words[path]).ends_with(b".safetensors");
        let lazily = |hidden: &CPath| {
            Some(ManuallyDrop::new(is_plain.then(|| lazy_file::open(at, hidden))??).0 as isize)
        };
        self.retry(at, path, lazily, |mut call| {
            // O_NOFOLLOW, and O_DIRECT, which files in memory take from Linux 6.6 on (asm/fcntl.h).
            call.words[path + 1] &= !if IS_X86 { 0o440_000 } else { 0o300_000 };
            call.run()
        })
    }

    /// A call that takes a path, and returns a pointer. `retry` gets it if it has met a placeholder.
    unsafe fn for_pointer(self, retry: impl FnOnce() -> isize) -> isize {
        if !self.may_access(0, false) || !lazy_file::may_open(text(self.words[0])) {
            return fail(EIO, 0);
        }
        let result = self.run();
        if result != 0 || !has_met_placeholder() { result } else { retry() }
    }

    unsafe fn open_stream(self) -> isize {
        let [path, mode, ..] = self.words;
        self.for_pointer(|| {
            let is_plain = text(mode) == b"rb" && text(path).ends_with(b".gguf");
            self.retry(AT_FDCWD, 0, |hidden| is_plain.then(|| lazy_stream(hidden, mode))?, |call| call.run())
        })
    }

    /// `has_buffer`: the second argument is the buffer for the result, or null.
    unsafe fn real_path(mut self, has_buffer: bool) -> isize {
        let buffer = if has_buffer { self.words[1] } else { 0 };
        // Before glibc 2.36, dlsym(3) finds the oldest version, which allocates no result (its bug 14932).
        if buffer == 0
            && let next @ 1.. = find("canonicalize_file_name\0")
        {
            self.next = next;
        }
        // The descriptor of a file in memory has no path.
        let of_placeholder = |_| {
            let Some(path) = placeholder::real_path(text(self.words[0]), MAX_LINKS) else {
                return self.run();
            };
            let (from, length) = (path.bytes().as_ptr(), path.bytes().len() + 1);
            let to = if buffer == 0 { malloc(length).cast() } else { buffer as *mut u8 };
            if !to.is_null() {
                to.copy_from(from, length);
            }
            to as isize
        };
        self.for_pointer(|| self.retry(AT_FDCWD, 0, |_| None, of_placeholder))
    }

    /// Answers from the hidden file. `mode`: the argument and the offset at which the call tells of a link, which `cp -r` would copy.
    unsafe fn inspect(self, path: usize, has_folder: bool, mode: Option<(usize, isize)>) -> isize {
        if !self.may_access(path, has_folder) {
            return fail(EIO, -1);
        }
        let result = self.run();
        // S_IFLNK (inode(7)).
        let is_link =
            |(index, offset): (usize, isize)| *((self.words[index] + offset) as *const u16) >> 12 == 0o12;
        let links = match result as i32 {
            0 if mode.is_some_and(is_link) => 0,
            -1 if has_met_placeholder() => MAX_LINKS,
            _ => return result,
        };
        self.on_hidden_file(self.folder(path, has_folder), path, links, mode).unwrap_or_else(|| self.run())
    }

    #[inline(never)]
    unsafe fn on_hidden_file(
        mut self,
        at: i32,
        path: usize,
        links: u32,
        mode: Option<(usize, isize)>,
    ) -> Option<isize> {
        const ENOENT: i32 = 2;
        let hidden = hidden_file(at, text(self.words[path]), links)?;
        self.words[path] = hidden.bytes().as_ptr() as isize;
        let result = Some(self.run()).filter(|result| !has_failed(*result, ENOENT))?;
        if let Some((index, offset)) = mode.filter(|_| result as i32 == 0) {
            describe_memory(at, &hidden, self.words[index], offset == STATX_MODE);
        }
        Some(result)
    }

    /// A hard link to a placeholder would never become the file.
    unsafe fn link(self, path: usize, has_folder: bool) -> isize {
        let at = self.folder(path, has_folder);
        let hidden = || hidden_file(at, text(self.words[path]), 0);
        let bytes = hidden().and_then(|hidden| wait(at, &hidden, WHOLE));
        if hidden().is_none() { self.run() } else { fail(if bytes.is_some() { EXDEV } else { EIO }, -1) }
    }

    /// A placeholder is no link.
    unsafe fn read_link(self) -> isize {
        let [path, to, length, ..] = self.words;
        let result = sys::readlinkat(AT_FDCWD, path as _, to as _, length as usize);
        let target = (result > 0).then(|| core::slice::from_raw_parts(to as *const u8, result as usize));
        let is_placeholder =
            target.is_some_and(|it| it.ends_with(crate::protocol::PLACEHOLDER_SUFFIX.as_bytes()));
        if is_placeholder { fail(EINVAL, -1) } else { result }
    }

    /// A placeholder is a regular file, and so is what has replaced it since the folder was read. The state of an incomplete load is
    /// left out: `cp -aL` would copy a hidden file with its holes, and link the name of the same inode to that copy.
    unsafe fn read_directory(self) -> isize {
        const DT_REG: u8 = 8;
        const DT_LNK: u8 = 10;
        let (entry, cause) = (self.run(), errno().get());
        // The offsets of `d_type` and `d_name` (getdents(2)).
        let (kind, name) = ((entry + 18) as *mut u8, entry + 19);
        if entry == 0 {
            return entry;
        } else if text(name) == b".ossc" && is_loading(dirfd(self.words[0])) {
            return self.read_directory();
        } else if *kind == DT_LNK {
            errno().set(0);
            if hidden_file(dirfd(self.words[0]), text(name), 0).is_some() || errno().get() == EINVAL {
                *kind = DT_REG;
            }
        }
        errno().set(cause);
        entry
    }

    unsafe fn read(self, has_offset: bool) -> isize {
        let (result, [fd, to, length, offset, ..]) = (self.run(), self.words);
        let fd = fd as i32;
        if !has_failed(result, EBADF) {
            return result;
        } else if !is_lazy(fd) {
            // Another thread may have made it readable.
            return self.run();
        }
        let offset = if has_offset { offset } else { sys::lseek(fd, 0, SEEK_CUR) };
        let Some(file) = readable(fd, [offset, length]) else { return fail(EIO, -1) };
        // SYS_pread64.
        let count = syscall(if IS_X86 { 17 } else { 67 }, file.0, to, length, offset);
        if count > 0 && !has_offset {
            sys::lseek(fd, count, SEEK_CUR);
        }
        count
    }

    unsafe fn read_any(self, fd: usize) -> isize {
        let result = self.run();
        if has_failed(result, EBADF) { self.run_readable(fd, -1) } else { result }
    }

    unsafe fn map(self) -> isize {
        let [a, b, c, d, e, f] = self.words;
        if self.next == 0 {
            // SYS_mmap.
            return syscall(if IS_X86 { 9 } else { 222 }, a, b, c, d, e, f);
        }
        let result = self.aligned().run();
        match has_failed(result, EACCES) {
            true if lazy_file::complete(e as i32) => self.aligned().run(),
            true => fail(EIO, -1),
            false => result,
        }
    }

    /// Suggests an address for a large mapping of a file in memory. The kernel maps its huge pages as a whole only at a multiple of
    /// their size, which it does not choose with `shmem_enabled=never` (`shmem_get_unmapped_area` in mm/shmem.c).
    unsafe fn aligned(mut self) -> Self {
        const F_GET_SEALS: i32 = 1034;
        const PRIVATE_ANONYMOUS: isize = 0x22;
        let ([address, length, _, _, fd, offset], cause) = (self.words, errno().get());
        if address == 0
            && (8 * HUGE_PAGE..1 << 48).contains(&length)
            && sys::fcntl(fd as i32, F_GET_SEALS) > 1
        {
            let room = length + HUGE_PAGE;
            let free = Self { words: [0, room, 0, PRIVATE_ANONYMOUS, -1, 0], ..self }.run();
            // SYS_munmap.
            if free != -1 && syscall(if IS_X86 { 11 } else { 215 }, free, room) == 0 {
                self.words[0] = free + (offset.wrapping_sub(free) & (HUGE_PAGE - 1));
            }
        }
        errno().set(cause);
        self
    }

    /// SEEK_DATA and SEEK_HOLE would show the holes.
    unsafe fn seek(self) -> isize {
        if self.words[2] as i32 > 2 { self.run_readable(0, -1) } else { self.run() }
    }

    /// Makes the call when the file of a lazy descriptor is whole. `failure` is its result for an error.
    unsafe fn run_readable(self, fd: usize, failure: isize) -> isize {
        if lazy_file::complete(self.words[fd] as i32) { self.run() } else { fail(EIO, failure) }
    }
}

/// Replaces the metadata of a hidden file with holes by that of its file in memory, which open(2) would return. cp(1) compares the two.
unsafe fn describe_memory(at: i32, hidden: &CPath, metadata: isize, is_statx: bool) {
    const AT_EMPTY_PATH: isize = 0x1000;
    const STATX_ALL: isize = 0xfff;
    let [size, blocks] =
        if is_statx { [40, 48] } else { [48, 64] }.map(|at| *((metadata + at) as *const u64));
    if blocks < size / 512
        && let Some(Bytes::InMemory { file, .. }) = wait(at, hidden, NO_BYTES)
    {
        // SYS_statx and SYS_fstat.
        match is_statx {
            true => syscall(
                if IS_X86 { 332 } else { 291 },
                file.0,
                c"".as_ptr(),
                AT_EMPTY_PATH,
                STATX_ALL,
                metadata,
            ),
            false => syscall(if IS_X86 { 5 } else { 80 }, file.0, metadata),
        };
    }
}

/// `cookie_io_functions_t` (fopencookie(3)). The cookie is the descriptor, which the buffer follows.
#[repr(C)]
struct CookieFunctions([*const (); 4]);

/// A stream on a lazy descriptor. The reads of an ordinary stream pass no hook.
unsafe fn lazy_stream(hidden: &CPath, mode: isize) -> Option<isize> {
    unsafe extern "C" fn read(fd: &i32, to: isize, length: isize) -> isize {
        Call { next: find("read\0"), words: [*fd as isize, to, length, 0, 0, 0] }.read(false)
    }
    extern "C" fn seek(fd: &i32, offset: &mut isize, whence: i32) -> i32 {
        *offset = sys::lseek(*fd, *offset, whence);
        -i32::from(*offset < 0)
    }
    unsafe extern "C" fn close(fd: *mut i32) -> i32 {
        let result = sys::close(*fd);
        free(fd);
        result
    }
    let file = lazy_file::open(AT_FDCWD, hidden).filter(|_| find("gnu_get_libc_version\0") != 0)?;
    let cookie = core::ptr::NonNull::new(malloc(64 + STREAM_BUFFER))?.as_ptr();
    let functions = CookieFunctions([read as _, core::ptr::null(), seek as _, close as _]);
    let stream = core::ptr::NonNull::new(fopencookie(cookie, mode, functions))?.as_ptr();
    *cookie = ManuallyDrop::new(file).0;
    // `_fileno` in glibc's bits/types/struct_FILE.h, for a program that maps the file.
    *stream.byte_add(112) = *cookie;
    setvbuf(stream, cookie.byte_add(64), 0, STREAM_BUFFER);
    Some(stream as isize)
}
