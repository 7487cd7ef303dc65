//! Serves the hooked calls that take a path, such as open(2) and stat(2).

use core::mem::ManuallyDrop;

use super::stream::{has_lazy_streams, lazy_stream};
use super::{Call, FAILS_WITH_NULL, MetadataArg, PathArg, ResultIn, fail, find_original, has_failed, text};
use crate::lazy_file::{self, is_lazy, replace};
use crate::placeholder::{self, Bytes, WHOLE, failure, hidden_file, is_loading, wait};
use crate::protocol::{NO_BYTES, PLACEHOLDER_SUFFIX, tree};
use crate::sys::{
    self, AT_FDCWD, CPath, EIO, ENOENT, Fd, IS_X86, O_CLOEXEC, O_DIRECT, O_DIRECTORY, O_NOFOLLOW, SYS_FSTAT,
    SYS_STATX, errno, syscall,
};
use crate::{cold_file, connector, memory_path, view};

const EXDEV: i32 = 18;
const ENOTDIR: i32 = 20;
const EINVAL: i32 = 22;
const EROFS: i32 = 30;
const ELOOP: i32 = 40;
/// The bits of a mode that hold the file type (inode(7)).
const S_IFMT: u16 = 0o170_000;
const S_IFLNK: u16 = 0o120_000;
/// The flags with which a file is opened in order to change it: `O_WRONLY`, `O_RDWR` and `O_TRUNC`.
const FOR_WRITING: i32 = 0o1_003;
/// The flags that show that a file is not opened only for reading: `O_WRONLY`, `O_RDWR` and `O_PATH`.
const NOT_FOR_READING: i32 = 0o10_000_003;
/// The number of symbolic links that the kernel follows in one path (`MAXSYMLINKS` in include/linux/namei.h).
const MAX_LINKS: u32 = 40;

unsafe extern "C" {
    fn dirfd(directory: isize) -> i32;
    fn fileno(stream: isize) -> i32;
    fn fclose(stream: isize) -> i32;
    fn malloc(size: usize) -> *mut i32;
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

/// Whether a stream with this mode of fopen(3) cannot be written.
fn only_reads(mode: &[u8]) -> bool {
    mode.starts_with(b"r") && !mode.contains(&b'+')
}

impl Call {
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
    ///
    /// A view may be updated at this point, too.
    unsafe fn may_access(self, access: u8, path: PathArg) -> bool {
        view::refresh(self.folder(path), self.path(path), access == tree::LIST);
        connector::provide(access, self.folder(path), self.path(path))
    }

    /// Makes a call that takes the path of a folder. `failure` is the value that the call returns for an error.
    pub(super) unsafe fn enter(self, failure: isize) -> isize {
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

    /// Serves a call that opens a file of a view. `whole` makes the call, as `in_memory` does for [`Self::retry`].
    /// `lazily` turns a lazy descriptor into the call's result, if the call can take one.
    ///
    /// Returns `None`, and leaves the cause to [`failure`], if the file cannot be loaded.
    unsafe fn open_in_view(
        mut self,
        path: PathArg,
        stand_in: &CPath,
        lazily: Option<impl FnOnce(Fd) -> Option<isize>>,
        whole: impl FnOnce(Self) -> isize,
    ) -> Option<isize> {
        match view::open(self.folder(path), stand_in, lazily.is_some())? {
            Bytes::InMemory { file, is_whole: true } => {
                let link = CPath::from_fd(file.0)?;
                self.words[path.index()] = link.bytes().as_ptr() as isize;
                Some(whole(self))
            }
            Bytes::InMemory { file, is_whole: false } => lazily?(file),
            // The source no longer has the file, so the call now finds no placeholder.
            Bytes::InHiddenFile => Some(self.run()),
        }
    }

    /// Calls `serve` with the stand-in behind the path. Returns `None` unless the path leads into a view.
    ///
    /// The function is not inlined, so that its large path buffer does not take stack space in every call.
    #[inline(never)]
    unsafe fn with_stand_in(self, path: PathArg, serve: impl FnOnce(&CPath) -> isize) -> Option<isize> {
        Some(serve(&view::stand_in(self.folder(path), self.path(path), MAX_LINKS)?))
    }

    /// The hook of open(2). It waits for an incomplete file or opens it lazily, and redirects a file that is in memory.
    pub(super) unsafe fn open(self, path: PathArg) -> isize {
        if !self.may_access(tree::OPEN, path) {
            return fail(EIO, -1);
        }
        // A path such as `/proc/self/fd/N` may reopen a lazy descriptor. `may_open` then waits for the whole file.
        if !lazy_file::may_open(self.path(path)) {
            return fail(failure(), -1);
        }

        let flags_index = path.index() + 1;
        let flags = self.words[flags_index] as i32;
        let wants_folder = self.words[flags_index] & O_DIRECTORY != 0;
        if wants_folder {
            view::refresh(self.folder(path), self.path(path), true);
        }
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

        // The program owns the descriptor from here on, so it must not be closed.
        let hand_over = |lazy: Fd| Some(ManuallyDrop::new(lazy).0 as isize);
        let reopen = |mut call: Self| {
            // Drop two flags: O_NOFOLLOW because the path of a descriptor is a link, and O_DIRECT because files in
            // memory accept it only from Linux 6.6 on.
            call.words[flags_index] &= !(O_NOFOLLOW | O_DIRECT);
            call.run()
        };

        let open_in_view = |stand_in: &CPath| {
            if wants_folder {
                return fail(ENOTDIR, -1);
            }
            if flags & FOR_WRITING != 0 {
                return fail(EROFS, -1);
            }
            // A program may read the header of each file that it lists, and that must not load all models.
            let may_be_lazy = may_be_lazy || (flags == O_CLOEXEC && self.path(path).ends_with(b".gguf"));
            let opened = self.open_in_view(path, stand_in, may_be_lazy.then_some(hand_over), reopen);
            opened.unwrap_or_else(|| fail(failure(), -1))
        };
        let open_hidden = |hidden: &CPath| hand_over(open_lazily(self.folder(path), hidden)?);
        self.with_stand_in(path, open_in_view).unwrap_or_else(|| self.retry(path, open_hidden, reopen))
    }

    /// Makes a call such as fopen(3), which takes a path and returns a pointer. Calls `retry` if the call fails on a
    /// placeholder.
    unsafe fn run_returning_pointer(self, access: u8, retry: impl FnOnce() -> isize) -> isize {
        if !self.may_access(access, PathArg::Plain(0)) {
            return fail(EIO, FAILS_WITH_NULL);
        }
        if !lazy_file::may_open(text(self.words[0])) {
            return fail(failure(), FAILS_WITH_NULL);
        }

        let result = self.run();
        if result == FAILS_WITH_NULL && self.has_met_placeholder(PathArg::Plain(0)) {
            retry()
        } else {
            result
        }
    }

    /// The hook of fopen(3). A GGUF file that is opened for reading may get a lazy stream.
    pub(super) unsafe fn open_stream(self) -> isize {
        let [path, mode, ..] = self.words;
        let may_be_lazy = text(mode) == b"rb" && text(path).ends_with(b".gguf") && has_lazy_streams();
        let is_for_reading = only_reads(text(mode));
        let into_stream = |lazy: Fd| lazy_stream(lazy, mode);
        let open_lazily =
            |file: &CPath| if may_be_lazy { into_stream(lazy_file::open(AT_FDCWD, file)?) } else { None };

        let open_in_view = |stand_in: &CPath| {
            if !is_for_reading {
                return fail(EROFS, FAILS_WITH_NULL);
            }
            let lazily = may_be_lazy.then_some(into_stream);
            let opened = self.open_in_view(PathArg::Plain(0), stand_in, lazily, |call| call.run());
            opened.unwrap_or_else(|| fail(failure(), FAILS_WITH_NULL))
        };
        let stream = self.run_returning_pointer(tree::OPEN, || {
            self.with_stand_in(PathArg::Plain(0), open_in_view)
                .unwrap_or_else(|| self.retry(PathArg::Plain(0), open_lazily, |call| call.run()))
        });

        // An ordinary stream may have opened a file that a load keeps in memory. `read_from_memory` then either
        // redirects the stream's descriptor, or returns a lazy stream, which replaces the ordinary stream.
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

    /// The hook of freopen(3). That call closes its stream if it fails, so it is made only when the file is complete.
    pub(super) unsafe fn reopen_stream(self) -> isize {
        let [name, mode, ..] = self.words;
        // Without a name, the call only changes the mode of its stream.
        if name == 0 {
            return self.run();
        }

        let path = PathArg::Plain(0);
        if !self.may_access(tree::OPEN, path) {
            return fail(EIO, FAILS_WITH_NULL);
        }
        if !lazy_file::may_open(text(name)) {
            return fail(failure(), FAILS_WITH_NULL);
        }

        let open_in_view = |stand_in: &CPath| {
            if !only_reads(text(mode)) {
                return fail(EROFS, FAILS_WITH_NULL);
            }
            let never_lazy: Option<fn(Fd) -> Option<isize>> = None;
            let opened = self.open_in_view(path, stand_in, never_lazy, |call| call.run());
            opened.unwrap_or_else(|| fail(failure(), FAILS_WITH_NULL))
        };
        self.with_stand_in(path, open_in_view)
            .unwrap_or_else(|| self.retry(path, |_| None, |call| call.run()))
    }

    /// The hook of realpath(3), which also resolves placeholders and the descriptors of files in memory.
    pub(super) unsafe fn real_path(mut self, result_in: ResultIn) -> isize {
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

        // A file in memory has no path, and a file of a view has none that lasts. So report the path of the
        // placeholder.
        let resolve_placeholder = || match placeholder::real_path(text(self.words[0]), MAX_LINKS) {
            Some(path) => return_path(&path, buffer),
            None => self.run(),
        };
        self.run_returning_pointer(tree::LOOK, || {
            self.with_stand_in(PathArg::Plain(0), |_| resolve_placeholder())
                .unwrap_or_else(|| self.retry(PathArg::Plain(0), |_| None, |_| resolve_placeholder()))
        })
    }

    /// The hook of stat(2), access(2) and similar calls. It examines the hidden file in place of a placeholder.
    ///
    /// The metadata must not reveal that the name is a link, because `cp -r` would copy the link.
    pub(super) unsafe fn inspect(self, path: PathArg, metadata: Option<MetadataArg>) -> isize {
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
    pub(super) unsafe fn link(self, path: PathArg) -> isize {
        let at = self.folder(path);
        // A view is like another file system.
        if let Some(refused) = self.with_stand_in(path, |_| fail(EXDEV, -1)) {
            return refused;
        }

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
    pub(super) unsafe fn read_link(self) -> isize {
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
    pub(super) unsafe fn read_directory(self) -> isize {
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
    let bytes = if placeholder::is_stand_in(hidden.bytes()) {
        view::described_file(at, hidden)
    } else if is_sparse {
        wait(at, hidden, NO_BYTES)
    } else {
        None
    };

    if let Some(Bytes::InMemory { file, .. }) = bytes {
        match metadata {
            MetadataArg::Stat(_) => syscall(SYS_FSTAT, file.0, start),
            MetadataArg::Statx(_) => {
                syscall(SYS_STATX, file.0, c"".as_ptr(), AT_EMPTY_PATH, STATX_ALL, start)
            }
        };
    }
}
