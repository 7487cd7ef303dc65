//! Reads the names of tensors from the headers of traced files.
//!
//! A trace records at which offsets a program read its weights. When the trace ends, this module reads the files'
//! headers, so that the report can show a tensor's name instead of an offset.

use std::fs::File;
use std::io::Read as _;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use super::files::TracedFile;
use super::format_writer::TraceInfo;
use super::summary::FileSummary;
use ossc_base::FileId;
use ossc_base::text::escape_control;
use ossc_formats::header::{HeaderError, Tensor, header_and_tensors, suffix_of_format};

/// The timeout for reading the headers of all files together.
///
/// A read can take long, because ossc blocks reads of a file that it is still downloading.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the list of tensors for each file. The list is empty for a file of which the program read nothing.
///
/// The headers are read on another thread, so that a blocked read can be abandoned. After [`TIMEOUT`], the result is
/// returned without the remaining files.
pub(super) fn read(files: &[TracedFile], summaries: &[FileSummary]) -> Vec<Vec<Tensor>> {
    // Unread files become `None` rather than being dropped, so that the result has the same indexes as `files`.
    let wanted = |(file, summary): (&TracedFile, &FileSummary)| (summary.touched > 0).then(|| file.clone());
    let files: Vec<_> = files.iter().zip(summaries).map(wanted).collect();

    let (sender, receiver) = mpsc::channel();
    let deadline = Instant::now() + TIMEOUT;
    let read_all = move || {
        // Sending fails after the timeout, which ends this thread.
        files.iter().try_for_each(|file| {
            let tensors = file.as_ref().and_then(read_header).unwrap_or_default();
            sender.send(tensors)
        })
    };
    // If the thread cannot start, the channel closes and the list stays empty.
    std::thread::Builder::new().name("ossc-headers".into()).spawn(read_all).ok();

    let mut tensors = Vec::new();
    while let Ok(next) = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
        tensors.push(next);
    }
    tensors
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

/// Returns the name of the last tensor that begins at or before `offset`, without control characters.
pub(super) fn name_at(info: &TraceInfo, file: FileId, offset: u64) -> Option<String> {
    let tensors = info.tensors.get(file.index())?;
    let before = tensors.partition_point(|tensor| tensor.start <= offset);
    Some(escape_control(&tensors[..before].last()?.name))
}
