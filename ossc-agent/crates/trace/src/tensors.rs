//! Names the tensors that accesses to a file needed.
//!
//! The probes report offsets. The file's header tells which tensor lies there. [`Headers`] reads it on another thread,
//! because ossc blocks the reads of a file that it is still downloading, and because a mount may hang.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read as _;
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::{Duration, Instant};

use super::files::TracedFile;
use super::format_writer::TraceInfo;
use ossc_base::text::escape_control;
use ossc_base::{Access, AccessKind, ByteRange, FileId};
use ossc_formats::header::{HeaderError, Tensor, header_and_tensors, suffix_of_format};

/// How long the output waits for the headers that it has asked for.
const TIMEOUT: Duration = Duration::from_secs(3);
/// A read that ends within this many bytes is taken to be for the file's header, whatever else it covers.
const HEADER_READ_BYTES: u64 = 64 << 10;
/// The smallest size of a page.
const PAGE_BYTES: u64 = 4096;

/// Reads the headers of traced files in the background.
pub(super) struct Headers {
    requests: Sender<(usize, TracedFile)>,
    answers: Receiver<(usize, Vec<Tensor>)>,
    /// The files whose answers are outstanding.
    awaited: BTreeSet<usize>,
    /// When to stop waiting for them.
    deadline: Instant,
}

impl Headers {
    pub(super) fn new() -> Self {
        let (requests, received) = mpsc::channel::<(usize, TracedFile)>();
        let (sender, answers) = mpsc::channel();

        let answer_all = move || {
            received
                .iter()
                .try_for_each(|(index, file)| sender.send((index, read_header(&file).unwrap_or_default())))
        };
        // If the thread cannot start, the channels close and no tensor has a name.
        std::thread::Builder::new().name("ossc-headers".into()).spawn(answer_all).ok();

        Self { requests, answers, awaited: BTreeSet::new(), deadline: Instant::now() }
    }

    /// Asks for the header of the file with this index.
    pub(super) fn ask(&mut self, file: usize, info: &TraceInfo) {
        if self.requests.send((file, info.files[file].clone())).is_ok() {
            self.awaited.insert(file);
            self.deadline = Instant::now() + TIMEOUT;
        }
    }

    /// Stores the headers that arrive within `patience`. Returns whether there is no more reason to wait.
    pub(super) fn receive(&mut self, info: &mut TraceInfo, patience: Duration) -> bool {
        info.tensors.resize_with(info.files.len(), Vec::new);
        let left = |deadline: Instant| deadline.saturating_duration_since(Instant::now());

        while !self.awaited.is_empty()
            && let Ok((file, tensors)) = self.answers.recv_timeout(patience.min(left(self.deadline)))
        {
            self.awaited.remove(&file);
            info.tensors[file] = tensors;
        }
        self.awaited.is_empty() || left(self.deadline).is_zero()
    }
}

/// Opens a traced file, if a path still leads to a file of the recorded size.
///
/// The first choice is `through_process`, a path below /proc/PID of the traced process, which also works for a
/// container. The second choice is the file's own path.
fn open(file: &TracedFile) -> Option<File> {
    // A relative path that another process used is not tried. From our own working directory, it might lead to a
    // different model.
    let can_use_path = file.path.is_absolute() || file.through_process.is_none();
    let direct_path = if can_use_path { Some(&file.path) } else { None };

    let mut candidates = file.through_process.iter().chain(direct_path);
    let path = candidates.find(|path| {
        path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() == file.size)
    })?;
    File::open(path).ok()
}

/// Reads the tensors that a file's header lists.
fn read_header(file: &TracedFile) -> Option<Vec<Tensor>> {
    let opened = open(file)?;

    // The length of the header is not known in advance, so read more for as long as the parser asks for more.
    let mut prefix = Vec::new();
    let mut wanted_bytes = 64 << 10;
    while (&opened).take(wanted_bytes).read_to_end(&mut prefix).ok()? > 0 {
        let name = file.path.to_string_lossy();
        // The parser chooses the format by the file's extension, which a file in a cache may lack. So prefer the
        // extension that the first bytes suggest.
        match header_and_tensors(suffix_of_format(&prefix).unwrap_or(&name), &prefix) {
            Err(HeaderError::NeedMore(length)) => wanted_bytes = length,
            Err(_) => return None,
            Ok((_, tensors)) => return Some(tensors),
        }
    }
    None
}

/// Returns the bytes that a read or a page fault surely needed. The reported range may be rounded to whole pages, and
/// reach into the neighbouring tensors.
///
/// `touched` is the byte that the thread touched in its last page fault. Without it, a fault stands for its middle.
pub(super) fn needed(access: &Access, touched: Option<u64>) -> Option<ByteRange> {
    let (start, end) = (access.range.start(), access.range.end());
    let middle = start.midpoint(end);
    let is_rounded = start.is_multiple_of(PAGE_BYTES) && end.is_multiple_of(PAGE_BYTES);

    match access.kind {
        AccessKind::Fault => {
            Some(ByteRange::at(touched.filter(|at| (start..end).contains(at)).unwrap_or(middle), 1))
        }
        AccessKind::Read if end <= HEADER_READ_BYTES && is_rounded => None,
        // The last byte of the first page and the first byte of the last page were asked for.
        AccessKind::Read if is_rounded && end - start > PAGE_BYTES => {
            Some(ByteRange::new(start + PAGE_BYTES - 1, end - PAGE_BYTES + 1))
        }
        AccessKind::Read if is_rounded && start < end => Some(ByteRange::at(middle, 1)),
        AccessKind::Read => Some(access.range),
        _ => None,
    }
}

/// Returns the tensors in a range of a file. Each is taken to last until the next one begins, because the size of a
/// tensor of an unknown type is unknown.
pub(super) fn within(info: &TraceInfo, file: FileId, range: ByteRange) -> &[Tensor] {
    let tensors = info.tensors.get(file.index()).map_or(&[][..], Vec::as_slice);
    let before_end = &tensors[..tensors.partition_point(|tensor| tensor.start < range.end())];
    let first = before_end.partition_point(|tensor| tensor.start <= range.start()).saturating_sub(1);
    &before_end[first..]
}

/// Names the tensors in a range of a file.
pub(super) fn label(info: &TraceInfo, file: FileId, range: ByteRange) -> Option<String> {
    list(&Vec::from_iter(within(info, file, range)))
}

/// Lists the names of tensors, without control characters. Four or more names are abbreviated.
pub(super) fn list(tensors: &[&Tensor]) -> Option<String> {
    let names: Vec<_> = match tensors {
        [] => return None,
        [first, second, _, .., last] => vec![&*first.name, &second.name, "...", &last.name],
        few => few.iter().map(|tensor| &*tensor.name).collect(),
    };
    Some(escape_control(&names.join(", ")))
}
