//! Common interface of all output formats of a trace. A document has a beginning, lines that are written as they come,
//! and an end. The loop in `run` drives one document. The formats know nothing of the probes, of the agent's threads or
//! of where their output goes.

use std::collections::HashMap;
use std::io::{self, Write};

use super::coalesce::CoalescedAccess;
use super::files::TracedFile;
use super::recorder::{Thread, Threads};
use super::summary::Summary;
use ossc_base::text::escape_control;
use ossc_base::{AccessKind, FileId};

/// Files and threads that the lines refer to.
#[derive(Debug)]
pub(super) struct TraceInfo {
    pub(super) files: Vec<TracedFile>,
    /// Short names of the files, in the same order.
    pub(super) names: Vec<String>,
    pub(super) threads: Threads,
    /// When the trace began, in the format of RFC 3339, and by `CLOCK_MONOTONIC`.
    pub(super) started: String,
    pub(super) start_ns: u64,
}

/// Writes a trace in one format.
pub(super) trait FormatWriter {
    /// Called once, before any line.
    fn begin(&mut self, _info: &TraceInfo, _out: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
    /// Called for each thread before its first line.
    fn thread(&mut self, _thread: &Thread, _out: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
    /// Called for each line, in the order of their first accesses.
    fn access(&mut self, _info: &TraceInfo, _line: &CoalescedAccess, _out: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
    /// Redraws a live document with the summary so far. Called regularly if `is_live`.
    fn redraw(&mut self, _info: &TraceInfo, _summary: &Summary, _out: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
    /// Called once, after all lines.
    fn end(&mut self, info: &TraceInfo, summary: &Summary, out: &mut dyn Write) -> io::Result<()>;
}

impl TraceInfo {
    pub(super) fn new(files: Vec<TracedFile>, started: String, start_ns: u64) -> Self {
        Self { names: short_names(&files), files, threads: Threads::new(), started, start_ns }
    }

    /// The short name of a file.
    pub(super) fn name(&self, file: FileId) -> &str {
        self.names.get(file.index()).map_or("?", String::as_str)
    }
}

/// The word for a kind of access that every format uses.
pub(super) fn kind_name(kind: AccessKind) -> &'static str {
    match kind {
        AccessKind::Open => "open",
        AccessKind::Map => "map",
        AccessKind::Remap => "remap",
        AccessKind::Unmap => "unmap",
        AccessKind::Read => "read",
        AccessKind::Fault => "fault",
    }
}

/// The last part of each path, without control characters; the whole path where two files share that part.
fn short_names(files: &[TracedFile]) -> Vec<String> {
    let short = |file: &TracedFile| {
        file.path
            .file_name()
            .map_or_else(|| file.path.display().to_string(), |name| name.to_string_lossy().into())
    };
    let mut uses = HashMap::<String, usize>::new();
    files.iter().for_each(|file| *uses.entry(short(file)).or_default() += 1);
    let name = |file: &TracedFile| match short(file) {
        name if uses.get(&name) == Some(&1) => name,
        _ => file.path.display().to_string(),
    };
    files.iter().map(|file| escape_control(&name(file))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_short_where_that_is_enough() {
        let files = ["/m/a/x.gguf", "/m/b/x.gguf", "/m/b/y\n"];
        let files = files.map(|path| TracedFile { path: path.into(), size: 1 });
        assert_eq!(short_names(&files), ["/m/a/x.gguf", "/m/b/x.gguf", "y\\n"]);
    }
}
