//! Test fixture: a gate over one scratch file, with child processes as readers. The test itself answers the gate's
//! fetch requests.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, IntoRawFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::Duration;

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

use crate::{Capacity, FetchReply, Gate, GatedFile, Mode, RangeAccuracy, RangeFetcher, new_group, probe};
use ossc_base::{Access, BlockIndex, BlockSize, ByteRange, FileId, Layout};
use ossc_keeper::{InheritedEvent, PendingEvents, PendingRead};
use ossc_modeldir::Inode;
use ossc_sys::fanotify::{EventBuffer, Group, Mark, PermissionEvent};

/// A disk file system that accepts pre-content marks.
pub(super) const DISK: &str = "/var/tmp";
/// A tmpfs, which does not accept them.
pub(super) const TMPFS: &str = "/dev/shm";
/// Blocks of the scratch file; the last one is short.
pub(super) const BLOCKS: u64 = 20;
pub(crate) const BLOCK: u64 = 2 << 20;
pub(super) const SIZE: u64 = BLOCKS * BLOCK - 1000;
/// Time limit for each event that a test waits for.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// The byte of the object at an offset. It is never 0, so that a test detects holes.
fn byte_at(offset: u64) -> u8 {
    ((offset ^ (offset >> 12).wrapping_mul(31)) & 0xff) as u8 | 1
}

/// The bytes repeat after this many. A debug build copies them far faster than it computes them.
const PERIOD: u64 = 1 << 20;
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| (0..PERIOD).map(byte_at).collect());

pub(crate) fn bytes_of(range: ByteRange) -> Vec<u8> {
    let (mut bytes, mut at) = (Vec::new(), range.start());
    while at < range.end() {
        let (start, length) = (at % PERIOD, (PERIOD - at % PERIOD).min(range.end() - at));
        bytes.extend_from_slice(
            &PATTERN[usize::try_from(start).unwrap()..][..usize::try_from(length).unwrap()],
        );
        at += length;
    }
    bytes
}

pub(super) fn whole_file() -> ByteRange {
    ByteRange::new(0, SIZE)
}

/// A file whose ready map is one word.
pub(crate) struct TestFile {
    file: File,
    path: PathBuf,
    inode: Inode,
    ready: AtomicU64,
    /// Its open(2) passes where the gate holds opens.
    is_only_read: bool,
}

impl TestFile {
    pub(crate) fn create(path: PathBuf, preallocate: bool) -> io::Result<Self> {
        let file = File::options().read(true).write(true).create_new(true).open(&path)?;
        file.set_len(SIZE)?;
        if preallocate {
            // As `ModelFiles` does on disks, so that cp does not search for holes.
            fallocate(&file, FallocateFlags::empty(), 0, i64::try_from(SIZE).unwrap())?;
        }
        let metadata = file.metadata()?;
        let inode = Inode { dev: metadata.dev(), ino: metadata.ino() };
        Ok(Self { file, path, inode, ready: AtomicU64::new(0), is_only_read: false })
    }

    /// Writes the blocks of `range` and makes them ready.
    pub(crate) fn fill(&self, range: ByteRange) {
        for block in self.layout().blocks_of(range) {
            let bytes = self.layout().range_of_blocks(block..block + 1);
            self.file.write_all_at(&bytes_of(bytes), bytes.start()).unwrap();
            self.ready.fetch_or(1 << block, Ordering::Release);
        }
    }

    /// Marks all blocks as missing.
    pub(super) fn invalidate(&self) {
        self.ready.store(0, Ordering::Release);
    }
}

impl GatedFile for TestFile {
    fn id(&self) -> FileId {
        FileId(7)
    }
    fn fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
    fn inode(&self) -> Inode {
        self.inode
    }
    fn layout(&self) -> Layout {
        Layout::new(SIZE, BlockSize::MIN_AUTOMATIC).unwrap()
    }
    fn path(&self) -> &Path {
        &self.path
    }
    fn covers(&self, range: ByteRange) -> bool {
        let ready = self.ready.load(Ordering::Acquire);
        self.layout().blocks_of(range).all(|block| ready & (1 << block) != 0)
    }
    fn block_crc64(&self, block: BlockIndex) -> Option<u64> {
        self.covers(self.layout().range_of(block)).then_some(0)
    }
    fn is_complete(&self) -> bool {
        false
    }
    fn holds_reads(&self) -> bool {
        self.is_only_read
    }
    fn lets_open(&self, _pid: u32) -> bool {
        self.is_only_read
    }
}

pub(super) struct FetchRequest {
    pub(super) range: ByteRange,
    pub(super) reply: FetchReply,
}

struct MockFetcher {
    requests: Sender<FetchRequest>,
    completions: Sender<FetchReply>,
}

impl RangeFetcher for MockFetcher {
    fn fetch_range(&self, file: FileId, range: ByteRange, reply: FetchReply) {
        assert_eq!(file, FileId(7));
        self.requests.send(FetchRequest { range, reply }).ok();
    }

    fn await_completion(&self, _: FileId, reply: FetchReply) {
        self.completions.send(reply).ok();
    }
}

pub(super) struct GateFixture {
    pub(super) file: Arc<TestFile>,
    pub(super) gate: Gate,
    pub(super) requests: Receiver<FetchRequest>,
    pub(super) completions: Receiver<FetchReply>,
    pub(super) accesses: Receiver<Access>,
    pub(super) dir: TempDir,
}

impl GateFixture {
    /// A gated, empty file below `root`, with the mode that `probe` finds there.
    pub(super) fn on(root: &str) -> Self {
        Self::with_mode(root, probe(Path::new(root)).unwrap(), 1000)
    }

    /// With this mode.
    pub(super) fn with_mode(root: &str, mode: Mode, capacity: usize) -> Self {
        let (dir, file) = Self::file_on(root);
        Self::start(
            dir,
            file,
            mode,
            capacity,
            (new_group().unwrap(), PendingEvents::create().unwrap()),
            Vec::new(),
        )
    }

    /// With a file that its readers only read, where the gate holds opens.
    pub(super) fn only_read() -> Self {
        let (dir, mut file) = Self::file_on(TMPFS);
        Arc::get_mut(&mut file).unwrap().is_only_read = true;
        let kernel = (new_group().unwrap(), PendingEvents::create().unwrap());
        Self::start(dir, file, Mode::Open, 1000, kernel, Vec::new())
    }

    fn file_on(root: &str) -> (TempDir, Arc<TestFile>) {
        let dir = tempfile::tempdir_in(root).unwrap();
        let file = TestFile::create(dir.path().join("model.gguf"), root == DISK).unwrap();
        (dir, Arc::new(file))
    }

    /// A gate that takes over from an agent that died with three held readers of `range`: one listed with its file, one
    /// without, and one whose descriptor number is in use.
    pub(super) fn inherited(range: ByteRange) -> (Self, [Reader; 3]) {
        let (dir, file) = Self::file_on(DISK);
        let mode = Mode::PreContent { ranges: RangeAccuracy::Exact };
        let (group, record) = (new_group().unwrap(), PendingEvents::create().unwrap());
        group.mark(Mark::PreAccess, file.fd()).unwrap();
        let mut buffer = EventBuffer::new();
        let mut next = || {
            let reader = dd(&file.path, range);
            loop {
                let batch = group.read(Mark::PreAccess, 1, &mut buffer);
                if let Some(event) = batch.ok().and_then(|mut batch| batch.next()) {
                    return (reader, event.unwrap());
                }
                thread::yield_now();
            }
        };
        let (known, unknown, unreserved) = (next(), next(), next());
        let pending = |event: PermissionEvent, wanted| {
            let (number, pid) = (event.fd.as_raw_fd(), event.pid);
            InheritedEvent { number, pid, wanted, reserved_fd: Some(event.fd) }
        };
        // Its descriptor stays open, as if it belonged to another file.
        let number = unreserved.1.fd.into_raw_fd();
        let reserved_fd = None;
        let all = vec![
            pending(known.1, PendingRead::File(file.inode, range)),
            pending(unknown.1, PendingRead::AnyFile(range)),
            InheritedEvent {
                number,
                pid: unreserved.1.pid,
                wanted: PendingRead::AnyFile(range),
                reserved_fd,
            },
        ];
        (Self::start(dir, file, mode, 1000, (group, record), all), [known.0, unknown.0, unreserved.0])
    }

    fn start(
        dir: TempDir,
        file: Arc<TestFile>,
        mode: Mode,
        capacity: usize,
        kernel: (Group, PendingEvents),
        pending: Vec<InheritedEvent>,
    ) -> Self {
        let (requested, requests) = mpsc::channel();
        let (awaited, completions) = mpsc::channel();
        let fetcher = MockFetcher { requests: requested, completions: awaited };
        let (seen, accesses) = mpsc::channel();
        let observer = move |access| seen.send(access).unwrap_or_default();
        let gate = Gate::start(mode, Capacity::new(capacity), kernel.0, kernel.1, fetcher, observer).unwrap();
        gate.gate_file(Arc::clone(&file) as Arc<dyn GatedFile>).unwrap();
        gate.start_listening(pending);
        Self { file, gate, requests, completions, accesses, dir }
    }

    pub(super) fn next_request(&self) -> FetchRequest {
        self.requests.recv_timeout(TIMEOUT).expect("a fetch request")
    }

    /// Loads the requested range and answers the request. Releases the file if it is complete then.
    pub(super) fn serve(&self, request: FetchRequest) {
        self.file.fill(request.range);
        request.reply.send(Ok(()));
        if self.file.covers(whole_file()) {
            self.gate.release(&*self.file);
        }
    }

    /// A child that runs a shell line with the file as `$1`.
    pub(super) fn shell(&self, line: &str) -> Reader {
        Reader::start(Command::new("sh").args(["-c", line, "sh"]).arg(&self.file.path))
    }

    /// A child that reads `range`, given in whole pages, with one read(2) and prints it.
    pub(super) fn dd(&self, range: ByteRange) -> Reader {
        dd(&self.file.path, range)
    }
}

fn dd(path: &Path, range: ByteRange) -> Reader {
    const PAGE: u64 = 4096;
    let (skip, bytes) = (range.start() / PAGE * PAGE, range.len());
    // `exec`, so that the child itself is the reader and receives the signals.
    let line = format!("exec dd if=\"$1\" bs={bytes} count=1 iflag=skip_bytes skip={skip} status=none");
    Reader::start(Command::new("sh").args(["-c", &line, "sh"]).arg(path))
}

/// A child process; killed and reaped when dropped.
pub(super) struct Reader {
    pid: Pid,
    output: Receiver<io::Result<Output>>,
}

impl Reader {
    fn start(command: &mut Command) -> Self {
        let child = command
            .env("LC_ALL", "C")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap());
        let (done, output) = mpsc::channel();
        thread::spawn(move || done.send(child.wait_with_output()));
        Self { pid, output }
    }

    pub(super) fn pid(&self) -> u32 {
        u32::try_from(self.pid.as_raw()).unwrap()
    }

    pub(super) fn kill(&self) {
        self.signal(Signal::SIGKILL);
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill(self.pid, signal).unwrap();
    }

    /// Waits until it has ended.
    pub(super) fn wait(self) -> Output {
        self.output.recv_timeout(TIMEOUT).expect("the reader ends").unwrap()
    }

    /// Waits until it has ended successfully, and returns what it printed.
    pub(super) fn printed(self) -> Vec<u8> {
        let output = self.wait();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        output.stdout
    }

    /// Waits until it has failed with `message`.
    pub(super) fn fails_with(self, message: &str) {
        let output = self.wait();
        let errors = String::from_utf8_lossy_owned(output.stderr);
        assert!(!output.status.success(), "read {} bytes", output.stdout.len());
        assert!(errors.contains(message), "{errors}");
        assert_eq!(output.stdout, b"", "a failed read gives no bytes");
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // The thread that waits for the child reaps it. If that has happened, there is nothing to kill: the channel is
        // full or used up, so the number cannot belong to another process yet, unless `wait` has returned.
        if matches!(self.output.try_recv(), Err(mpsc::TryRecvError::Empty)) {
            kill(self.pid, Signal::SIGKILL).ok();
            self.output.recv().ok();
        }
    }
}
