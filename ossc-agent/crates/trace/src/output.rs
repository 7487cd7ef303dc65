//! Writes a trace in the requested format, to files that are already open.
//!
//! A trace records which threads accessed which bytes of a model's files. While the trace runs, these accesses arrive
//! in batches, and a `FormatWriter` turns them into text, JSON, Perfetto or HTML. At the end comes a *summary* for
//! people to read. It is either part of the trace, or goes to a second file.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::time::Duration;

use super::coalesce::CoalescedAccess;
use super::config::{Format, TraceConfig};
use super::error::Error;
use super::format_writer::{FormatWriter, TraceInfo};
use super::recorder::Batch;
use super::summary::Summary;
use super::tensors::Headers;
use super::{html, json, perfetto, text};

/// The output of a running trace: the writer for its format, and the files that receive the trace and the summary.
pub(super) struct TraceOutput {
    format_writer: Box<dyn FormatWriter>,
    /// What the writer needs to know about the traced files and threads.
    pub(super) info: TraceInfo,
    out: BufWriter<File>,
    /// The name of `out` in error messages.
    name: String,
    /// Where the summary is written. `None` if the trace itself includes the summary.
    summary_out: Option<BufWriter<File>>,
    headers: Headers,
    /// The files whose headers were asked for. `None` if the format's lines name no tensors.
    asked: Option<HashSet<usize>>,
    /// The lines that wait for a header.
    held: Vec<CoalescedAccess>,
}

impl TraceOutput {
    /// Writes the header of the trace to `out`.
    pub(super) fn begin(
        config: &TraceConfig,
        info: TraceInfo,
        name: String,
        out: File,
        summary_out: Option<File>,
    ) -> Result<Self, Error> {
        let format_writer = writer_for(config, &info);
        let out = BufWriter::new(out);
        let names_tensors =
            config.format == Format::Perfetto || (config.format == Format::Text && info.has_paths);
        let mut output = Self {
            format_writer,
            info,
            out,
            name,
            summary_out: summary_out.map(BufWriter::new),
            headers: Headers::new(),
            asked: names_tensors.then(HashSet::new),
            held: Vec::new(),
        };

        output.emit(|writer, info, out| writer.begin(info, out))?;
        Ok(output)
    }

    /// Writes new files, threads and accesses.
    pub(super) fn write(&mut self, batch: &Batch) -> Result<(), Error> {
        let first_new_file = self.info.files.len();
        self.info.add_files(batch.files.iter().cloned());
        self.info.threads.extend(batch.threads.iter().map(|thread| (thread.tid, thread.clone())));

        self.emit(|writer, _, out| {
            for (index, file) in (first_new_file..).zip(&batch.files) {
                writer.file(index, file, out)?;
            }
            for thread in &batch.threads {
                writer.thread(thread, out)?;
            }
            Ok(())
        })?;

        for line in batch.accesses.iter().filter(|line| line.needed.is_some()) {
            if self.asked.as_mut().is_some_and(|asked| asked.insert(line.file.index())) {
                self.headers.ask(line.file.index(), &self.info);
            }
        }
        self.held.extend(&batch.accesses);
        self.write_held(Duration::ZERO)
    }

    /// Reads the headers that are still missing at the end of the trace, and writes the lines that have waited.
    pub(super) fn read_headers(&mut self, summary: &Summary) -> Result<(), Error> {
        self.write_held(Duration::MAX)?;

        for (index, file) in summary.files.iter().enumerate() {
            if file.touched > 0 && self.info.tensors[index].is_empty() {
                self.headers.ask(index, &self.info);
            }
        }
        self.write_held(Duration::MAX)
    }

    /// Writes the lines that are held, if the headers arrive within `patience`.
    fn write_held(&mut self, patience: Duration) -> Result<(), Error> {
        if !self.headers.receive(&mut self.info, patience) {
            return Ok(());
        }

        let lines = std::mem::take(&mut self.held);
        self.emit(|writer, info, out| lines.iter().try_for_each(|line| writer.access(info, line, out)))
    }

    /// Redraws the live table that the option `--top` shows.
    pub(super) fn redraw(&mut self, summary: &Summary) -> Result<(), Error> {
        self.emit(|writer, info, out| writer.redraw(info, summary, out))
    }

    /// Writes the end of the trace.
    pub(super) fn end(&mut self, summary: &Summary) -> Result<(), Error> {
        self.emit(|writer, info, out| writer.end(info, summary, out))
    }

    /// Writes the human-readable summary to `summary_out`, if that is set. A failure is only logged.
    pub(super) fn write_summary(&mut self, summary: &Summary) {
        if let Some(out) = &mut self.summary_out
            && let Err(error) = text::write_summary(&self.info, summary, out).and_then(|()| out.flush())
        {
            tracing::debug!(event = "trace_summary_failed", %error, "cannot write the summary of the trace");
        }
    }

    /// Calls `write` with the format's writer and the output file, and then flushes the file. Adds the file's name to
    /// an error.
    fn emit(
        &mut self,
        write: impl FnOnce(&mut dyn FormatWriter, &TraceInfo, &mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Error> {
        let written = write(&mut *self.format_writer, &self.info, &mut self.out);
        written
            .and_then(|()| self.out.flush())
            .map_err(|source| Error::Output { name: self.name.clone(), source })
    }
}

/// The writer for a format.
fn writer_for(config: &TraceConfig, info: &TraceInfo) -> Box<dyn FormatWriter> {
    match config.format {
        Format::Text if config.top => Box::new(text::Top::default()),
        Format::Text => Box::new(text::Text),
        Format::Json => Box::new(json::Json),
        Format::Perfetto => Box::new(perfetto::Perfetto::default()),
        Format::Html => Box::new(html::Html::new(info)),
    }
}
