//! Writes the output of `ossc-agent trace` as JSON lines, for other tools to read.
//!
//! A trace shows how processes access files. Each line is one JSON object, a *record*. docs/reference/trace.md
//! describes all records and their fields. Records refer to a file by a number, which the file's `File` record
//! introduces.
//!
//! Adding a field or a type of record is a compatible change. Any other change must increment [`VERSION`].

use std::io::{self, Write};

use serde::Serialize;

use super::advice::{Advice, advice};
use super::arrivals::Arrival;
use super::coalesce::CoalescedAccess;
use super::files::TracedFile;
use super::format_writer::{FormatWriter, TraceInfo, kind_name};
use super::start::Start;
use super::summary::{FileSummary, Summary};
use super::threads::Thread;
use ossc_formats::header::Tensor;

/// Version of the format.
const VERSION: u32 = 2;

/// One line of the output. Each variant is a type of record. Programs that read the output must skip the types that
/// they do not know.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum Record<'a> {
    /// The first line of the output.
    Trace {
        format: &'static str,
        version: u32,
        agent: &'static str,
        started: &'a str,
        monotonic_ns: u64,
    },
    File {
        file: usize,
        path: &'a str,
        size: u64,
    },
    Thread(&'a Thread),
    /// One access to a file, or `count` related accesses that were merged. `start..end` is the range of bytes.
    Access {
        file: u32,
        kind: &'static str,
        pid: u32,
        tid: u32,
        first_ns: u64,
        last_ns: u64,
        start: u64,
        end: u64,
        count: u64,
    },
    FileSummary {
        file: usize,
        #[serde(flatten)]
        summary: &'a FileSummary,
    },
    Tensor {
        file: usize,
        #[serde(flatten)]
        tensor: &'a Tensor,
    },
    /// When the parts of a file were downloaded.
    Arrival {
        file: usize,
        #[serde(flatten)]
        arrival: &'a Arrival,
    },
    /// Where the program's startup time went.
    Start {
        #[serde(flatten)]
        start: &'a Start,
        advice: Vec<Advice>,
    },
    Summary(&'a Summary),
}

/// Writes a trace as JSON lines.
#[derive(Debug)]
pub(super) struct Json;

impl FormatWriter for Json {
    fn begin(&mut self, info: &TraceInfo, out: &mut dyn Write) -> io::Result<()> {
        let header = Record::Trace {
            format: "ossc-trace",
            version: VERSION,
            agent: env!("CARGO_PKG_VERSION"),
            started: &info.started,
            monotonic_ns: info.start_ns,
        };
        write(&header, out)?;

        for (file, traced) in info.files.iter().enumerate() {
            self.file(file, traced, out)?;
        }
        Ok(())
    }

    fn file(&mut self, file: usize, traced: &TracedFile, out: &mut dyn Write) -> io::Result<()> {
        write(&Record::File { file, path: &traced.path.to_string_lossy(), size: traced.size }, out)
    }

    fn thread(&mut self, thread: &Thread, out: &mut dyn Write) -> io::Result<()> {
        write(&Record::Thread(thread), out)
    }

    fn access(&mut self, _info: &TraceInfo, line: &CoalescedAccess, out: &mut dyn Write) -> io::Result<()> {
        let access = Record::Access {
            file: line.file.0,
            kind: kind_name(line.kind),
            pid: line.pid,
            tid: line.tid,
            first_ns: line.first_ns,
            last_ns: line.last_ns,
            start: line.range.start(),
            end: line.range.end(),
            count: line.count,
        };
        write(&access, out)
    }

    fn end(&mut self, info: &TraceInfo, summary: &Summary, out: &mut dyn Write) -> io::Result<()> {
        for (file, file_summary) in summary.files.iter().enumerate() {
            write(&Record::FileSummary { file, summary: file_summary }, out)?;
            for tensor in info.tensors.get(file).into_iter().flatten() {
                write(&Record::Tensor { file, tensor }, out)?;
            }
            if let Some(arrival) = info.files.get(file).and_then(|traced| info.arrival(traced)) {
                write(&Record::Arrival { file, arrival }, out)?;
            }
        }

        if let Some(start) = &summary.start {
            write(&Record::Start { start, advice: advice(start) }, out)?;
        }
        write(&Record::Summary(summary), out)
    }
}

fn write(record: &Record<'_>, out: &mut dyn Write) -> io::Result<()> {
    serde_json::to_writer(&mut *out, record)?;
    out.write_all(b"\n")
}
