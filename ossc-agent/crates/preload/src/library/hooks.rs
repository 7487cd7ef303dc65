//! Replaces functions of the C library, so that programs wait for incomplete model files.
//!
//! While a file is downloaded, a placeholder has its name. The bytes go to a hidden file below the folder `.ossc`. So a
//! program's open(2) fails on the placeholder. The replacement of open(2), called a *hook*, then waits for the file and
//! repeats the call. Nearly all hooks work in this way: they call the original function first, and act only if that
//! call fails.
//!
//! For weights, the hook may return a lazy descriptor at once instead of waiting. The kernel refuses reads on a lazy
//! descriptor (see `lazy_file`). The hook of read(2) then waits only for the requested bytes.
//!
//! A load may also keep a file in memory: in a memfd, which has no path. The library then receives a descriptor of that
//! memfd from the downloading process.
//!
//! The hooked functions take only integers and pointers, which are passed in registers. So every hook is declared with
//! six integer arguments. It passes all six on, however many the original function uses.
//!
//! SAFETY, for the whole file: each pointer is an argument of the program's call, or the result of that call. So it
//! points to what the call's manual page says.

#![expect(unsafe_op_in_unsafe_fn, reason = "all operations have the one condition above")]
#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "an argument fills a part of its register"
)]

use core::ffi::CStr;
use core::mem::{ManuallyDrop, transmute};
use core::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::lazy_file::{self, is_lazy, readable, replace};
use crate::placeholder::{self, Bytes, WHOLE, hidden_file, is_loading, wait};
use crate::protocol::{NO_BYTES, PLACEHOLDER_SUFFIX, tree};
use crate::sys::{
    self, AT_FDCWD, CPath, EACCES, EIO, IS_X86, O_CLOEXEC, O_DIRECT, O_NOFOLLOW, SEEK_CUR, SYS_FSTAT,
    SYS_MMAP, SYS_MUNMAP, SYS_PREAD64, SYS_STATX, dlsym, errno, syscall,
};
use crate::{cold_file, connector, memory_path};

const ENOENT: i32 = 2;
const EBADF: i32 = 9;
const ENOTDIR: i32 = 20;
const EXDEV: i32 = 18;
const EINVAL: i32 = 22;
const ENOSYS: i32 = 38;
const ELOOP: i32 = 40;
/// The bits of a mode that hold the file type (inode(7)).
const S_IFMT: u16 = 0o170_000;
const S_IFLNK: u16 = 0o120_000;
/// The flags that show that a file is not opened only for reading: `O_WRONLY`, `O_RDWR` and `O_PATH`.
const NOT_FOR_READING: i32 = 0o10_000_003;
/// The number of symbolic links that the kernel follows in one path (`MAXSYMLINKS` in include/linux/namei.h).
const MAX_LINKS: u32 = 40;
/// The result of a failed function that returns a pointer.
const FAILS_WITH_NULL: isize = 0;
/// The result of a failed function that returns a number.
const FAILS_WITH_MINUS_ONE: isize = -1;
/// The size of a huge page, where pages are 4 KiB.
const HUGE_PAGE: isize = 2 << 20;
/// Bytes that a lazy stream reads at once.
const STREAM_BUFFER: usize = 128 << 10;
/// The offset of the buffer in the cookie of a lazy stream (see `lazy_stream`).
///
/// A cookie is the private memory of a custom stream (fopencookie(3)). Here it holds the descriptor, then the buffer.
const STREAM_BUFFER_OFFSET: usize = 64;
/// Offset of `_fileno` in glibc's `FILE` (bits/types/struct_FILE.h).
const FILENO_OFFSET: usize = 112;

/// The signature with which every original function is called.
type Function = unsafe extern "C" fn(isize, isize, isize, isize, isize, isize) -> isize;

unsafe extern "C" {
    fn dlerror() -> usize;
    fn dirfd(directory: isize) -> i32;
    fn fileno(stream: isize) -> i32;
    fn fclose(stream: isize) -> i32;
    fn malloc(size: usize) -> *mut i32;
    fn free(memory: *mut i32);
    fn fopencookie(cookie: *mut i32, mode: isize, functions: CookieFunctions) -> *mut i32;
    fn setvbuf(stream: *mut i32, buffer: *mut i32, mode: i32, size: usize) -> i32;
}

/// Returns the address of the function that a hook replaces, or 0 if there is none. `name` must end with a zero byte.
unsafe fn find_original(name: &str) -> usize {
    let function = dlsym(sys::RTLD_NEXT, name.as_ptr());
    // Clear the error of a failed lookup, so that the program's own dlerror(3) does not report it.
    dlerror();
    function
}

/// A call that the program made.
#[derive(Clone, Copy)]
struct Call {
    /// The address of the original function.
    next: usize,
    /// The argument registers.
    words: [isize; 6],
}

/// The position of the path among a call's arguments, counted from 0.
#[derive(Clone, Copy)]
enum PathArg {
    /// A relative path begins in the working directory.
    Plain(usize),
    /// A relative path begins in the folder whose descriptor is the preceding argument, as in openat(2).
    AfterFolder(usize),
}

impl PathArg {
    fn index(self) -> usize {
        let (Self::Plain(index) | Self::AfterFolder(index)) = self;
        index
    }
}

/// The index of the argument that is the descriptor to read from.
#[derive(Clone, Copy)]
struct FdArg(usize);

/// The index of the argument that points to a `struct stat` or a `struct statx`.
#[derive(Clone, Copy)]
enum MetadataArg {
    Stat(usize),
    Statx(usize),
}

/// The addresses of a `struct stat` or a `struct statx`, and of some of its fields.
struct Metadata {
    start: isize,
    mode: *const u16,
    size: *const u64,
    blocks: *const u64,
}

impl MetadataArg {
    /// Finds the struct and its fields. The offsets come from the kernel's asm/stat.h and linux/stat.h.
    fn locate(self, call: Call) -> Metadata {
        let stat_mode_offset = if IS_X86 { 24 } else { 16 };
        let (index, mode_offset, size_offset, blocks_offset) = match self {
            Self::Stat(index) => (index, stat_mode_offset, 48, 64),
            Self::Statx(index) => (index, 28, 40, 48),
        };

        let start = call.words[index];
        Metadata {
            start,
            mode: (start + mode_offset) as _,
            size: (start + size_offset) as _,
            blocks: (start + blocks_offset) as _,
        }
    }
}

/// Where a read begins: at the descriptor's position, as in read(2), or at an offset argument, as in pread(2).
#[derive(Clone, Copy, PartialEq)]
enum Offset {
    DescriptorPosition,
    InArg,
}

/// Where a function like realpath(3) stores the path that it returns.
#[derive(Clone, Copy, PartialEq)]
enum ResultIn {
    /// In the buffer that the second argument points to, or in new memory if that argument is null.
    BufferArg,
    NewMemory,
}

/// Exports the functions of each row, and forwards them to that row's method of [`Call`].
///
/// The original functions are resolved when the library is loaded, because dlsym(3) takes a lock and may allocate.
macro_rules! hooks {
    ($($($name:ident)+ => $method:ident $arguments:tt;)+) => {$($(
        const _: () = {
            static NEXT: AtomicUsize = AtomicUsize::new(0);
            #[used]
            #[unsafe(link_section = ".init_array")]
            static CONSTRUCTOR: unsafe extern "C" fn() = resolve;

            unsafe extern "C" fn resolve() {
                NEXT.store(find_original(concat!(stringify!($name), "\0")), Relaxed);
            }

            #[unsafe(no_mangle)]
            unsafe extern "C" fn $name(a: isize, b: isize, c: isize, d: isize, e: isize, f: isize) -> isize {
                // The constructors of other libraries run earlier, and may call a hook before it is resolved. Do not
                // resolve mmap(2) and readlink(2) here: allocators call them while holding their lock, and dlsym(3) may
                // allocate.
                if NEXT.load(Relaxed) == 0 && !matches!(stringify!($method), "map" | "read_link") {
                    resolve();
                }
                let call = Call { next: NEXT.load(Relaxed), words: [a, b, c, d, e, f] };
                // Some programs, such as `ossc-agent` itself, bypass all hooks (`EXCLUDED_PROGRAMS`).
                if connector::is_excluded() { call.run() } else { call.$method $arguments }
            }
        };
    )+)+};
}

// Each row lists functions of the C library and, after the arrow, the method of `Call` that handles them. The numbers
// are the positions of arguments, counted from 0. For example, argument 1 of openat(2) is the path.
hooks! {
    open open64 __open_2 __open64_2 => open(PathArg::Plain(0));
    openat openat64 __openat_2 __openat64_2 => open(PathArg::AfterFolder(1));
    fopen fopen64 => open_stream();
    realpath __realpath_chk => real_path(ResultIn::BufferArg);
    canonicalize_file_name => real_path(ResultIn::NewMemory);
    stat stat64 lstat lstat64 => inspect(PathArg::Plain(0), Some(MetadataArg::Stat(1)));
    __xstat __xstat64 __lxstat __lxstat64 => inspect(PathArg::Plain(1), Some(MetadataArg::Stat(2)));
    fstatat fstatat64 => inspect(PathArg::AfterFolder(1), Some(MetadataArg::Stat(2)));
    __fxstatat __fxstatat64 => inspect(PathArg::AfterFolder(2), Some(MetadataArg::Stat(3)));
    statx => inspect(PathArg::AfterFolder(1), Some(MetadataArg::Statx(4)));
    access eaccess euidaccess getxattr listxattr => inspect(PathArg::Plain(0), None);
    statfs statfs64 statvfs statvfs64 => inspect(PathArg::Plain(0), None);
    faccessat => inspect(PathArg::AfterFolder(1), None);
    opendir => enter(FAILS_WITH_NULL);
    chdir scandir scandir64 => enter(FAILS_WITH_MINUS_ONE);
    link => link(PathArg::Plain(0));
    linkat => link(PathArg::AfterFolder(1));
    readlink => read_link();
    readdir readdir64 => read_directory();
    read __read_chk => read(Offset::DescriptorPosition);
    pread pread64 __pread_chk __pread64_chk => read(Offset::InArg);
    readv preadv preadv64 preadv2 preadv64v2 splice copy_file_range => read_any(FdArg(0));
    sendfile sendfile64 => read_any(FdArg(1));
    mmap mmap64 => map();
    lseek lseek64 => seek();
    fdopen => run_readable(FdArg(0), FAILS_WITH_NULL);
}

/// Sets errno to `cause`, and returns `result`, the value with which the hooked function reports a failure.
fn fail(cause: i32, result: isize) -> isize {
    errno().set(cause);
    result
}

/// Whether the call with this result failed with this errno.
///
/// Only the lower 32 bits are compared, because a function that returns an `int` leaves the upper half of the register
/// undefined.
fn has_failed(result: isize, cause: i32) -> bool {
    result as i32 == -1 && errno().get() == cause
}

/// The bytes of the C string at `pointer`. Empty for a null pointer.
unsafe fn text<'a>(pointer: isize) -> &'a [u8] {
    if pointer == 0 { b"" } else { CStr::from_ptr(pointer as _).to_bytes() }
}

impl Call {
    /// Calls the original function.
    unsafe fn run(self) -> isize {
        let [a, b, c, d, e, f] = self.words;
        match transmute::<usize, Option<Function>>(self.next) {
            Some(next) => next(a, b, c, d, e, f),
            None => fail(ENOSYS, -1),
        }
    }

    /// The descriptor of the folder in which a relative path begins.
    fn folder(self, path: PathArg) -> i32 {
        match path {
            PathArg::Plain(_) => AT_FDCWD,
            PathArg::AfterFolder(index) => self.words[index - 1] as i32,
        }
    }

    unsafe fn path<'a>(self, path: PathArg) -> &'a [u8] {
        text(self.words[path.index()])
    }

    /// Whether a placeholder may have caused the last error. Preserves errno.
    unsafe fn has_met_placeholder(self, path: PathArg) -> bool {
        match errno().get() {
            // The target of a placeholder normally begins with the placeholder's own name, which causes ELOOP. If the
            // complete file replaces the placeholder during the call, that name is a regular file, which causes
            // ENOTDIR.
            ELOOP | ENOTDIR => true,
            // In the cache of a model hub, a placeholder is a dangling link, which causes ENOENT. Programs also look
            // for many files that really do not exist, so the test must be cheap. One readlink(2) is enough. Success
            // means a dangling link. EINVAL means that the complete file has replaced the placeholder since the
            // program's call. Any other error counts as a file that does not exist.
            ENOENT => {
                let mut byte = 0;
                let length =
                    sys::readlinkat(self.folder(path), self.words[path.index()] as _, &raw mut byte, 1);
                let has_entry = length >= 0 || errno().get() == EINVAL;
                errno().set(ENOENT);
                has_entry
            }
            _ => false,
        }
    }

    /// Starts or joins the load if this call needs it. Returns false if the load cannot start.
    ///
    /// This matters only for a program that is configured with the environment variables of the OSS Connector, another
    /// model loader. Nobody has started a load for such a program, so its first call on a path in the model directory
    /// does (see `connector`). `access` is `tree::LOOK`, `tree::LIST` or `tree::OPEN`.
    unsafe fn may_access(self, access: u8, path: PathArg) -> bool {
        connector::provide(access, self.folder(path), self.path(path))
    }

    /// Makes a call that takes the path of a folder. `failure` is the value that the call returns for an error.
    unsafe fn enter(self, failure: isize) -> isize {
        if self.may_access(tree::LIST, PathArg::Plain(0)) { self.run() } else { fail(EIO, failure) }
    }

    /// Retries a call that failed on a placeholder, once the file is complete.
    ///
    /// The two closures handle special cases:
    ///
    /// - `without_waiting` is tried first, with the path of the hidden file. It may serve the call at once, for example
    ///   with a lazy descriptor.
    /// - `in_memory` makes the call if the complete file is in memory. The path in the call that it receives is
    ///   `/proc/self/fd/N` of that file.
    #[inline(never)]
    unsafe fn retry(
        mut self,
        path: PathArg,
        without_waiting: impl FnOnce(&CPath) -> Option<isize>,
        in_memory: impl FnOnce(Self) -> isize,
    ) -> isize {
        let at = self.folder(path);
        // The complete file may have replaced the placeholder since the call.
        let Some(hidden) = hidden_file(at, self.path(path), MAX_LINKS) else { return self.run() };
        if let Some(result) = without_waiting(&hidden) {
            return result;
        }

        if let Some(Bytes::InMemory { file, is_whole: true }) = wait(at, &hidden, WHOLE)
            && let Some(link) = CPath::from_fd(file.0)
        {
            self.words[path.index()] = link.bytes().as_ptr() as isize;
            return in_memory(self);
        }

        let result = self.run();
        let cause = errno().get();
        // If the placeholder is still there, the load has not delivered the file. Report that as an I/O error.
        let is_incomplete = match cause {
            ELOOP => true,
            ENOENT => hidden_file(at, self.path(path), MAX_LINKS).is_some(),
            _ => false,
        };
        errno().set(if is_incomplete { EIO } else { cause });
        result
    }

    /// The hook of open(2). It waits for an incomplete file or opens it lazily, and redirects a file that is in memory.
    unsafe fn open(self, path: PathArg) -> isize {
        // A path such as `/proc/self/fd/N` may reopen a lazy descriptor. `may_open` then waits for the whole file.
        if !self.may_access(tree::OPEN, path) || !lazy_file::may_open(self.path(path)) {
            return fail(EIO, -1);
        }

        let flags_index = path.index() + 1;
        let flags = self.words[flags_index] as i32;
        let result = self.run();

        // Open lazily only if the flags are exactly `O_RDONLY | O_CLOEXEC` (`O_RDONLY` is 0). Other flags suggest that
        // the program reads in a way that is not hooked, or passes the descriptor to another program.
        let may_be_lazy = flags == O_CLOEXEC && self.path(path).ends_with(b".safetensors");
        let open_lazily = |at, file: &CPath| if may_be_lazy { lazy_file::open(at, file) } else { None };

        let fd = result as i32;
        if fd != -1 {
            let is_for_reading = flags & NOT_FOR_READING == 0;
            if is_for_reading {
                // The open succeeded, but a load may have a copy of this file in memory. The number `fd` is then made
                // to refer to that copy. While the copy is incomplete, `fd` may become a lazy descriptor instead.
                read_from_memory(fd, |link| open_lazily(AT_FDCWD, link).map(|lazy| replace(fd, &lazy)));
            }
            return result;
        }
        if !self.has_met_placeholder(path) {
            return result;
        }

        let open_hidden = |hidden: &CPath| {
            let lazy = open_lazily(self.folder(path), hidden)?;
            // The program owns the descriptor from here on, so it must not be closed.
            Some(ManuallyDrop::new(lazy).0 as isize)
        };
        self.retry(path, open_hidden, |mut call| {
            // Drop two flags: O_NOFOLLOW because the path of a descriptor is a link, and O_DIRECT because files in
            // memory accept it only from Linux 6.6 on.
            call.words[flags_index] &= !(O_NOFOLLOW | O_DIRECT);
            call.run()
        })
    }

    /// Makes a call such as fopen(3), which takes a path and returns a pointer. Calls `retry` if the call fails on a
    /// placeholder.
    unsafe fn run_returning_pointer(self, access: u8, retry: impl FnOnce() -> isize) -> isize {
        if !self.may_access(access, PathArg::Plain(0)) || !lazy_file::may_open(text(self.words[0])) {
            return fail(EIO, FAILS_WITH_NULL);
        }

        let result = self.run();
        if result == FAILS_WITH_NULL && self.has_met_placeholder(PathArg::Plain(0)) {
            retry()
        } else {
            result
        }
    }

    /// The hook of fopen(3). A GGUF file that is opened for reading may get a lazy stream.
    unsafe fn open_stream(self) -> isize {
        let [path, mode, ..] = self.words;
        let may_be_lazy = text(mode) == b"rb" && text(path).ends_with(b".gguf");
        let open_lazily = |file: &CPath| if may_be_lazy { lazy_stream(file, mode) } else { None };
        let stream = self.run_returning_pointer(tree::OPEN, || {
            self.retry(PathArg::Plain(0), open_lazily, |call| call.run())
        });

        // An ordinary stream may have opened a file that a load keeps in memory. `read_from_memory` then either
        // redirects the stream's descriptor, or returns a lazy stream, which replaces the ordinary stream.
        let is_for_reading = text(mode).starts_with(b"r") && !text(mode).contains(&b'+');
        if stream != FAILS_WITH_NULL
            && is_for_reading
            && !is_lazy(fileno(stream))
            && let Some(lazy) = read_from_memory(fileno(stream), open_lazily)
        {
            fclose(stream);
            return lazy;
        }
        stream
    }

    /// The hook of realpath(3), which also resolves placeholders and the descriptors of files in memory.
    unsafe fn real_path(mut self, result_in: ResultIn) -> isize {
        let buffer = if result_in == ResultIn::BufferArg { self.words[1] } else { 0 };
        // Before glibc 2.36, dlsym(3) finds the oldest version of realpath(3), which cannot allocate its result (glibc
        // bug 14932). Call `canonicalize_file_name` instead.
        if buffer == 0 {
            let canonicalize = find_original("canonicalize_file_name\0");
            if canonicalize != 0 {
                self.next = canonicalize;
            }
        }

        // The path may name the descriptor of a file in memory. Report that file's path in the model directory.
        if let Some(path) = memory_path::resolve(self.path(PathArg::Plain(0))) {
            return return_path(&path, buffer);
        }

        // A file in memory has no path, so report the path of its placeholder.
        let resolve_placeholder = |_| match placeholder::real_path(text(self.words[0]), MAX_LINKS) {
            Some(path) => return_path(&path, buffer),
            None => self.run(),
        };
        self.run_returning_pointer(tree::LOOK, || {
            self.retry(PathArg::Plain(0), |_| None, resolve_placeholder)
        })
    }

    /// The hook of stat(2), access(2) and similar calls. It examines the hidden file in place of a placeholder.
    ///
    /// The metadata must not reveal that the name is a link, because `cp -r` would copy the link.
    unsafe fn inspect(self, path: PathArg, metadata: Option<MetadataArg>) -> isize {
        if !self.may_access(tree::LOOK, path) {
            return fail(EIO, -1);
        }

        let mut result = self.run();
        if has_failed(result, ENOENT) {
            // The directory may hold an old version of the model, and a newer version may have the file. So give the
            // load a chance to update the directory.
            if connector::provide_absent_file(self.folder(path), self.path(path)) {
                result = self.run();
            } else {
                errno().set(ENOENT);
            }
        }

        let is_link = |metadata: MetadataArg| (*metadata.locate(self).mode & S_IFMT) == S_IFLNK;
        let links_to_follow = match result as i32 {
            // The call succeeded and described a link, as lstat(2) does. Test only whether that link is itself a
            // placeholder, and follow no links, because the program has asked about this very name.
            0 if metadata.is_some_and(is_link) => 0,
            // The call may have followed other links before it failed on a placeholder.
            -1 if self.has_met_placeholder(path) => MAX_LINKS,
            _ => return result,
        };
        self.on_hidden_file(path, links_to_follow, metadata).unwrap_or_else(|| self.run())
    }

    /// Repeats the call on the hidden file. Returns `None` if there is no placeholder or no hidden file.
    #[inline(never)]
    unsafe fn on_hidden_file(
        mut self,
        path: PathArg,
        links_to_follow: u32,
        metadata: Option<MetadataArg>,
    ) -> Option<isize> {
        let at = self.folder(path);
        let hidden = hidden_file(at, self.path(path), links_to_follow)?;
        self.words[path.index()] = hidden.bytes().as_ptr() as isize;

        let result = self.run();
        if has_failed(result, ENOENT) {
            return None;
        }

        if let Some(metadata) = metadata
            && result as i32 == 0
        {
            describe_memory(at, &hidden, self, metadata);
        }
        Some(result)
    }

    /// Creates a hard link. Waits for the file first, because a hard link to a placeholder would never become the file.
    unsafe fn link(self, path: PathArg) -> isize {
        let at = self.folder(path);
        // The 0 means that only the name itself is tested, and no link is followed to a placeholder.
        let find_hidden = || hidden_file(at, self.path(path), 0);
        let bytes = find_hidden().and_then(|hidden| wait(at, &hidden, WHOLE));

        // Look again after the wait, because the file may have replaced its placeholder.
        let Some(hidden) = find_hidden() else { return self.run() };
        let Some(Bytes::InMemory { file, .. }) = bytes else { return fail(EIO, -1) };

        // A file in memory is on another file system. Any other file is complete, and only its name is still to come.
        let device_of = |file: &sys::Fd| Some(sys::fstat(file.0)?.device);
        let hidden = sys::Fd::open(at, &hidden, sys::O_RDONLY);
        if hidden.is_some_and(|hidden| device_of(&hidden) != device_of(&file)) {
            return fail(EXDEV, -1);
        }
        self.on_hidden_file(path, 0, None).unwrap_or_else(|| self.run())
    }

    /// The hook of readlink(2).
    ///
    /// For a placeholder, the call fails with EINVAL, as it does for a regular file. For the /proc/self/fd link of a
    /// file in memory, the call returns the file's path in the model directory.
    unsafe fn read_link(self) -> isize {
        let [path, buffer, capacity, ..] = self.words;
        let length = sys::readlinkat(AT_FDCWD, path as _, buffer as _, capacity as usize);
        if length <= 0 {
            return length;
        }

        let target = core::slice::from_raw_parts(buffer as *const u8, length as usize);
        if lazy_file::descriptor_named_by(text(path)).is_some() {
            return read_memory_link(text(path), buffer, capacity).unwrap_or(length);
        }
        if target.ends_with(PLACEHOLDER_SUFFIX.as_bytes()) { fail(EINVAL, -1) } else { length }
    }

    /// The hook of readdir(3). It reports a placeholder as a regular file.
    ///
    /// An entry is also reported as a regular file if the complete file has just replaced the placeholder.
    ///
    /// The folder `.ossc` is skipped during a load, to protect `cp -aL`. cp would first copy an incomplete hidden file
    /// from there. On reaching the model's file, cp would recognize the same inode. It would then create a hard link to
    /// the incomplete copy, instead of copying the bytes.
    unsafe fn read_directory(self) -> isize {
        const DT_REG: u8 = 8;
        const DT_LNK: u8 = 10;
        // In `struct linux_dirent64` (getdents(2)).
        const TYPE_OFFSET: isize = 18;
        const NAME_OFFSET: isize = 19;

        let entry = self.run();
        if entry == 0 {
            return entry;
        }

        let saved_errno = errno().get();
        let folder = dirfd(self.words[0]);
        let kind = (entry + TYPE_OFFSET) as *mut u8;
        let name = text(entry + NAME_OFFSET);
        if name == b".ossc" && is_loading(folder) {
            return self.read_directory();
        }

        if *kind == DT_LNK {
            errno().set(0);
            let is_placeholder = hidden_file(folder, name, 0).is_some();
            // readlink(2) fails with EINVAL if the entry is no longer a link.
            let was_replaced = errno().get() == EINVAL;
            if is_placeholder || was_replaced {
                *kind = DT_REG;
            }
        }
        errno().set(saved_errno);
        entry
    }

    /// Serves a read of a lazy descriptor as soon as its range has arrived.
    unsafe fn read(self, offset_source: Offset) -> isize {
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
        let Some(file) = readable(fd, [offset, length]) else { return fail(EIO, -1) };
        let count = syscall(SYS_PREAD64, file.0, buffer, length, offset);
        if count > 0 && offset_source == Offset::DescriptorPosition {
            sys::lseek(fd, count, SEEK_CUR);
        }
        count
    }

    /// Serves any other kind of read of a lazy descriptor, once the whole file has arrived.
    unsafe fn read_any(self, fd: FdArg) -> isize {
        let result = self.run();
        if has_failed(result, EBADF) { self.run_readable(fd, FAILS_WITH_MINUS_ONE) } else { result }
    }

    /// The hook of mmap(2). It waits for the whole file if the descriptor is lazy.
    unsafe fn map(self) -> isize {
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
        if lazy_file::complete(fd as i32) { self.with_aligned_address().run() } else { fail(EIO, -1) }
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
    unsafe fn seek(self) -> isize {
        const SEEK_END: i32 = 2;
        let [_, _, whence, ..] = self.words;
        let seeks_data_or_hole = whence as i32 > SEEK_END;
        if seeks_data_or_hole { self.run_readable(FdArg(0), FAILS_WITH_MINUS_ONE) } else { self.run() }
    }

    /// Makes the call once the file of a lazy descriptor is complete. `failure` is the call's result for an error.
    unsafe fn run_readable(self, fd: FdArg, failure: isize) -> isize {
        if lazy_file::complete(self.words[fd.0] as i32) { self.run() } else { fail(EIO, failure) }
    }
}

/// Returns a path as realpath(3) does: in `buffer`, or in new memory if that is null.
unsafe fn return_path(path: &CPath, buffer: isize) -> isize {
    let size = path.bytes().len() + 1;
    let result = if buffer == 0 { malloc(size).cast() } else { buffer as *mut u8 };
    if !result.is_null() {
        result.copy_from(path.bytes().as_ptr(), size);
    }
    result as isize
}

/// Answers readlink(2) for the descriptor of a file in memory.
///
/// The function is not inlined, so that its large path buffer takes no stack space when other links are read.
#[inline(never)]
unsafe fn read_memory_link(link: &[u8], buffer: isize, capacity: isize) -> Option<isize> {
    let path = memory_path::resolve(link)?;
    let length = path.bytes().len().min(capacity as usize);
    (buffer as *mut u8).copy_from(path.bytes().as_ptr(), length);
    Some(length.cast_signed())
}

/// Redirects a newly opened descriptor to memory, if a load keeps its file there.
///
/// If the file in memory is incomplete, `open_lazily` is called with the descriptor's path in /proc. If that closure
/// returns a result, this function returns the result without waiting. Otherwise it waits for the whole file.
unsafe fn read_from_memory<T>(fd: i32, open_lazily: impl FnOnce(&CPath) -> Option<T>) -> Option<T> {
    let saved_errno = errno().get();
    let mut result = None;

    // A wait for no bytes only asks where the file is, and whether it is complete.
    let mut bytes = cold_file::wait(fd, NO_BYTES);
    if let Some(Bytes::InMemory { is_whole: false, .. }) = bytes {
        result = with_link(fd, open_lazily);
        if result.is_none() {
            bytes = cold_file::wait(fd, WHOLE);
        }
    }
    if let Some(Bytes::InMemory { file, is_whole: true }) = bytes {
        replace(fd, &file);
    }

    errno().set(saved_errno);
    result
}

/// Calls `work` with the descriptor's path in /proc.
///
/// The function is not inlined, so that its large path buffer does not take stack space in every open(2).
#[inline(never)]
fn with_link<T>(fd: i32, work: impl FnOnce(&CPath) -> Option<T>) -> Option<T> {
    work(&CPath::from_fd(fd)?)
}

/// Replaces the metadata of a sparse hidden file with the metadata of the file in memory that holds its bytes.
///
/// open(2) returns the file in memory, so fstat(2) describes that file. stat(2) must describe the same file, because
/// cp(1) compares the two results.
unsafe fn describe_memory(at: i32, hidden: &CPath, call: Call, metadata: MetadataArg) {
    const AT_EMPTY_PATH: isize = 0x1000;
    const STATX_ALL: isize = 0xfff;

    let Metadata { start, size, blocks, .. } = metadata.locate(call);
    // stat(2) counts blocks of 512 bytes.
    let is_sparse = *blocks < *size / 512;
    if is_sparse && let Some(Bytes::InMemory { file, .. }) = wait(at, hidden, NO_BYTES) {
        match metadata {
            MetadataArg::Stat(_) => syscall(SYS_FSTAT, file.0, start),
            MetadataArg::Statx(_) => {
                syscall(SYS_STATX, file.0, c"".as_ptr(), AT_EMPTY_PATH, STATX_ALL, start)
            }
        };
    }
}

/// `cookie_io_functions_t` (fopencookie(3)). The cookie holds the descriptor, followed by the stream's buffer.
#[repr(C)]
struct CookieFunctions([*const (); 4]);

/// Opens a stream on a lazy descriptor. An ordinary stream would not work, because its reads bypass the hooks.
unsafe fn lazy_stream(hidden: &CPath, mode: isize) -> Option<isize> {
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

    // The layout of `FILE` is known only for glibc.
    if find_original("gnu_get_libc_version\0") == 0 {
        return None;
    }

    let file = lazy_file::open(AT_FDCWD, hidden)?;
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
