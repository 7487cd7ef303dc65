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
//! This file has the table of the hooks. `paths` serves the calls that take a path, `descriptors` those that take a
//! descriptor, and `stream` builds a lazy stream for fopen(3).
//!
//! SAFETY, for all these files: each pointer is an argument of the program's call, or the result of that call. So it
//! points to what the call's manual page says.

#![expect(unsafe_op_in_unsafe_fn, reason = "all operations have the one condition above")]
#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "an argument fills a part of its register"
)]

mod descriptors;
mod paths;
mod stream;

use core::ffi::CStr;
use core::mem::transmute;
use core::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use crate::connector;
use crate::sys::{self, dlsym, errno};

const ENOSYS: i32 = 38;
/// The result of a failed function that returns a pointer.
const FAILS_WITH_NULL: isize = 0;
/// The result of a failed function that returns a number.
const FAILS_WITH_MINUS_ONE: isize = -1;

/// The signature with which every original function is called.
type Function = unsafe extern "C" fn(isize, isize, isize, isize, isize, isize) -> isize;

unsafe extern "C" {
    fn dlerror() -> usize;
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
    freopen freopen64 => reopen_stream();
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
}
