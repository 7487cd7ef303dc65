//! The common interface of all output formats of a trace.
//!
//! `ossc-agent trace` records how a program accesses its files, and writes the result in a format such as text or HTML.
//! Every output has a beginning, a series of [lines](crate::coalesce), and an end.
//!
//! The module `tracer` calls the methods of one [`FormatWriter`] in that order. A writer only formats: it does not know
//! how accesses are observed, or where its output goes.

use std::collections::HashMap;
use std::io::{self, Write};

use super::arrivals::{Arrival, Arrivals};
use super::coalesce::CoalescedAccess;
use super::files::TracedFile;
use super::summary::Summary;
use super::threads::{Thread, Threads};
use ossc_base::text::escape_control;
use ossc_base::{AccessKind, FileId};
use ossc_formats::header::Tensor;

/// Files and threads that the lines refer to.
#[derive(Debug, Default)]
pub(super) struct TraceInfo {
    pub(super) files: Vec<TracedFile>,
    /// The name that is shown for each file, without control characters. It is the last component of the path, or the
    /// whole path if two files have the same last component.
    pub(super) names: Vec<String>,
    /// Maps the last component of a path to the index of the first file with that component. It is used to detect
    /// ambiguous names.
    pub(super) first_with_leaf: HashMap<String, usize>,
    pub(super) threads: Threads,
    /// The tensors of each file, in the order of `files`. A list is empty until the file's header has been read.
    pub(super) tensors: Vec<Vec<Tensor>>,
    /// When the bytes of each file were downloaded. It is empty until the trace ends.
    pub(super) arrivals: Arrivals,
    /// Whether the user named files. Only then does the text format list their accesses.
    pub(super) has_paths: bool,
    /// When the trace began, in the format of RFC 3339.
    pub(super) started: String,
    /// When the trace began, by `CLOCK_MONOTONIC`.
    pub(super) start_ns: u64,
}

/// Writes a trace in one format.
pub(super) trait FormatWriter {
    /// Called once, before any line.
    fn begin(&mut self, _info: &TraceInfo, _out: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
    /// Called for each file that is found after the beginning, before its first line.
    fn file(&mut self, _index: usize, _file: &TracedFile, _out: &mut dyn Write) -> io::Result<()> {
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
    /// Redraws the table on the terminal with the summary so far. Called regularly if the user passed `--top`.
    fn redraw(&mut self, _info: &TraceInfo, _summary: &Summary, _out: &mut dyn Write) -> io::Result<()> {
        Ok(())
    }
    /// Called once, after all lines.
    fn end(&mut self, info: &TraceInfo, summary: &Summary, out: &mut dyn Write) -> io::Result<()>;
}

impl TraceInfo {
    pub(super) fn new(files: Vec<TracedFile>, started: String, start_ns: u64) -> Self {
        let mut info = Self { started, start_ns, ..Self::default() };
        info.add_files(files);
        info
    }

    pub(super) fn add_files(&mut self, files: impl IntoIterator<Item = TracedFile>) {
        let whole_path = |file: &TracedFile| escape_control(&file.path.to_string_lossy());

        for file in files {
            let leaf = file.path.file_name().unwrap_or(file.path.as_os_str()).to_string_lossy().into_owned();

            if let Some(&first) = self.first_with_leaf.get(&leaf) {
                // The short name is ambiguous now, so show both files with their whole paths.
                self.names[first] = whole_path(&self.files[first]);
                self.names.push(whole_path(&file));
            } else {
                self.names.push(escape_control(&leaf));
                self.first_with_leaf.insert(leaf, self.files.len());
            }
            self.files.push(file);
        }
    }

    /// Returns when the bytes of a file were downloaded, if ossc downloaded the file during the trace.
    ///
    /// The times come from the download's status report. That report names a file relative to the model's directory, so
    /// each suffix of the path is tried.
    pub(super) fn arrival(&self, file: &TracedFile) -> Option<&Arrival> {
        file.path_suffixes().find_map(|name| self.arrivals.get(&(name.to_str()?.to_owned(), file.size)))
    }

    /// The short name of a file.
    pub(super) fn name(&self, file: FileId) -> &str {
        self.names.get(file.index()).map_or("?", String::as_str)
    }
}

/// Returns the name of a kind of access. All formats use the same names.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_short_where_that_is_enough() {
        let files = ["/m/a/x.gguf", "/m/b/x.gguf", "/m/b/y\n"];
        let files = files.map(|path| TracedFile { path: path.into(), size: 1, through_process: None });
        let info = TraceInfo::new(files.into(), String::new(), 0);
        assert_eq!(info.names, ["/m/a/x.gguf", "/m/b/x.gguf", "y\\n"]);
    }
}
