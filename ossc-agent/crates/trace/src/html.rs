//! Renders the result of `ossc-agent trace` as a self-contained HTML page.
//!
//! The page shows where the traced program spent its startup time. For each file, it also plots the accessed offsets
//! against time, as [marks](crate::plot).
//!
//! The page needs no other file or server, so it can be sent and opened anywhere. A script in the template
//! `html/page.html` draws the plots. This module inserts the script's data as JSON.
//!
//! The page is written when the trace ends. Until then, the accesses are collected in a [`Plot`], which merges marks to
//! limit its size.

use std::collections::BTreeMap;
use std::io::{self, Write};

use serde_json::{Value, json};

use super::advice::advice;
use super::coalesce::CoalescedAccess;
use super::files::TracedFile;
use super::format_writer::{FormatWriter, TraceInfo};
use super::plot::{Plot, PlotMark};
use super::summary::Summary;
use super::text::describe_pattern;
use ossc_base::{AccessKind, with_palette};

const PAGE: &str = include_str!("html/page.html");
/// The text in the template that is replaced with the JSON data.
const DATA_PLACEHOLDER: &str = "\"DATA\"";
/// The kinds of accesses. A mark stores its kind as an index into this list.
///
/// `Read` and `Fault` must come last. They are the only kinds that access data, and the page's script recognizes them
/// by their high indexes.
const KINDS: [AccessKind; 6] = [
    AccessKind::Open,
    AccessKind::Unmap,
    AccessKind::Remap,
    AccessKind::Map,
    AccessKind::Read,
    AccessKind::Fault,
];

/// Maximum number of tensor names in a page. 10,000 names take about a megabyte.
///
/// If the model has more tensors, the page names none of them.
const TENSORS_MAX: usize = 10_000;

const NS_PER_US: u64 = 1000;
const NS_PER_MS: u64 = 1_000_000;

/// Writes a trace as an HTML page.
#[derive(Debug)]
pub(super) struct Html {
    plot: Plot,
}

impl Html {
    pub(super) fn new(info: &TraceInfo) -> Self {
        Self { plot: Plot::new(info.files.iter().map(|file| file.size).collect()) }
    }
}

impl FormatWriter for Html {
    fn file(&mut self, _index: usize, file: &TracedFile, _out: &mut dyn Write) -> io::Result<()> {
        self.plot.sizes.push(file.size);
        Ok(())
    }

    fn access(
        &mut self,
        _info: &TraceInfo,
        accesses: &CoalescedAccess,
        _out: &mut dyn Write,
    ) -> io::Result<()> {
        self.plot.add(accesses);
        Ok(())
    }

    fn end(&mut self, info: &TraceInfo, summary: &Summary, out: &mut dyn Write) -> io::Result<()> {
        // The data is inserted into a script element, which a file name containing `</script>` would end. So `<` is
        // written as a JSON escape sequence.
        let data = page_data(&mut self.plot, info, summary).to_string().replace('<', "\\u003c");

        // Insert the project's colours into the template.
        let page = with_palette(PAGE);
        let (before, after) = page.split_once(DATA_PLACEHOLDER).unwrap_or((&page, ""));
        out.write_all(before.as_bytes())?;
        out.write_all(data.as_bytes())?;
        out.write_all(after.as_bytes())
    }
}

/// Returns the notes that tell the page's reader what is missing from the trace, or was simplified in the plots.
fn notes(plot: &Plot, summary: &Summary) -> Vec<String> {
    let mut notes: Vec<_> =
        summary.blind_spots.iter().map(|spot| format!("This machine does not show {spot}.")).collect();
    if summary.dropped > 0 {
        notes.push(format!("{} records were lost.", summary.dropped));
    }
    // A plot with too many marks merges the accesses that are close in offset and in time. `bin_ns` is the period
    // within which accesses were merged, or 0 if none were merged.
    if plot.bin_ns() > 0 {
        let ms = (plot.bin_ns() / NS_PER_MS).max(1);
        notes.push(format!("Accesses near each other within {ms} ms are drawn together."));
    }
    notes
}

/// Returns one list of numbers for each file, with eight numbers for each mark (see [`encode_mark`]). The marks make up
/// most of the page, so they are not wrapped in arrays or objects of their own.
fn encode_marks(plot: &mut Plot, info: &TraceInfo) -> Vec<Vec<u64>> {
    // A mark names its thread by the thread's position in the page's list of threads.
    let thread_indexes: BTreeMap<u32, u64> = info.threads.keys().copied().zip(0..).collect();
    let mut marks: Vec<Vec<u64>> = vec![Vec::new(); info.files.len()];
    let mut previous_us = vec![0; info.files.len()];

    for mark in plot.marks() {
        let file = mark.access.file.index();
        if let (Some(marks), Some(previous_us)) = (marks.get_mut(file), previous_us.get_mut(file)) {
            let thread = thread_indexes.get(&mark.access.tid).copied().unwrap_or(0);
            marks.extend(encode_mark(mark, previous_us, thread));
        }
    }
    marks
}

/// The data that the page's script reads.
fn page_data(plot: &mut Plot, info: &TraceInfo, summary: &Summary) -> Value {
    let notes = notes(plot, summary);
    let marks = encode_marks(plot, info);

    let files = info.files.iter().zip(&info.names).zip(&summary.files).zip(marks);
    let files: Vec<_> = files
        .map(|(((file, name), counts), marks)| {
            json!({
                "name": name,
                "path": file.path.to_string_lossy(),
                "size": file.size,
                "touched": counts.touched,
                "reads": counts.reads,
                "faults": counts.faults,
                "opens": counts.opens,
                "maps": counts.maps,
                "threads": counts.threads,
                "order": describe_pattern(counts),
                "marks": marks,
                // When the file's bytes were downloaded, if the download was running during the trace.
                "arrival": info.arrival(file),
            })
        })
        .collect();

    let threads: Vec<_> = info
        .threads
        .values()
        .map(|thread| json!([thread.pid, thread.tid, thread.process, thread.name]))
        .collect();

    let tensor_count: usize = info.tensors.iter().map(Vec::len).sum();
    let tensors = if tensor_count <= TENSORS_MAX { Some(&info.tensors) } else { None };

    json!({
        "started": info.started,
        "duration_us": summary.duration_ns / NS_PER_US,
        "accesses": summary.accesses,
        "processes": summary.processes,
        "notes": notes,
        "kinds": KINDS.map(super::format_writer::kind_name),
        "threads": threads,
        "files": files,
        "tensors": tensors,
        // The script expects an array of five elements: the measurements of the program's startup, the sentence that
        // sums them up, the lines of the table of times, the other waits, and the advice.
        "start": summary.start.as_ref().map(|start| (start, start.headline(), start.lines(), start.other_waits(), advice(start))),
    })
}

/// Encodes a mark as eight numbers, and sets `previous_us` to the time at which this mark begins.
///
/// The numbers are:
/// - the microseconds since the file's previous mark began,
/// - the duration in microseconds,
/// - the offset in the file,
/// - the length in bytes,
/// - the index of the thread,
/// - the index of the kind in [`KINDS`],
/// - the number of accesses,
/// - 1 if the range was accessed in order from its start to its end (a sweep), and otherwise 0.
fn encode_mark(mark: &PlotMark, previous_us: &mut u64, thread: u64) -> [u64; 8] {
    let PlotMark { access: accesses, is_sweep } = mark;

    let first_us = accesses.first_ns / NS_PER_US;
    let delay_us = first_us.saturating_sub(*previous_us);
    let duration_us = (accesses.last_ns / NS_PER_US).saturating_sub(first_us);
    *previous_us = first_us;

    let kind = KINDS.iter().position(|kind| *kind == accesses.kind).unwrap_or(0) as u64;
    [
        delay_us,
        duration_us,
        accesses.range.start(),
        accesses.range.len(),
        thread,
        kind,
        accesses.count,
        u64::from(*is_sweep),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recorder::Recorder;
    use crate::threads::Thread;
    use ossc_base::{Access, ByteRange, FileId};

    fn named(Thread { pid, tid, .. }: Thread) -> Thread {
        Thread { pid, tid, process: "llama-server".into(), name: "worker".into() }
    }

    /// The page of a trace of these files.
    fn page(files: Vec<TracedFile>, accesses: impl Iterator<Item = Access>) -> String {
        let mut recorder = Recorder::new(&files);
        recorder.start(0);
        let mut info = TraceInfo::new(files, "2026-01-01T00:00:00Z".into(), 0);
        let (mut writer, mut out) = (Html::new(&info), Vec::new());
        writer.begin(&info, &mut out).unwrap();
        let mut write = |batch: crate::recorder::Batch| {
            info.threads.extend(batch.threads.into_iter().map(|thread| (thread.tid, named(thread))));
            batch.accesses.iter().for_each(|line| writer.access(&info, line, &mut Vec::new()).unwrap());
        };
        let mut duration_ns = 0;
        for access in accesses {
            duration_ns = access.at_ns;
            recorder.record(access);
            write(recorder.take(access.at_ns));
        }
        write(recorder.take(u64::MAX));
        let summary = Summary { duration_ns, ..recorder.summary() };
        writer.end(&info, &summary, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    fn data_of(page: &str) -> Value {
        let (_, rest) = page.split_once("<script type=\"application/json\" id=\"data\">").unwrap();
        serde_json::from_str(rest.split_once("</script>").unwrap().0).unwrap()
    }

    #[test]
    fn the_page_holds_the_marks_and_no_name_can_end_its_data() {
        let name = "/m/</script><script>alert(1)";
        let access = |start, at_ns| Access {
            file: FileId(0),
            range: ByteRange::new(start, start + 10),
            kind: AccessKind::Read,
            pid: 7,
            tid: 8,
            at_ns,
        };
        let files = vec![TracedFile { path: name.into(), size: 1000, through_process: None }];
        let data = data_of(&page(files, [access(0, 1000), access(10, 3000), access(500, 9000)].into_iter()));
        assert_eq!(data["files"][0]["path"], name);
        let expected = [1, 2, 0, 20, 0, 4, 2, 1, 8, 0, 500, 10, 0, 4, 1, 1];
        assert_eq!(data["files"][0]["marks"], json!(expected));
        assert_eq!(data["threads"], json!([[7, 8, "llama-server", "worker"]]));
    }

    #[test]
    fn the_page_of_a_huge_model_is_small() {
        const PIECE: u64 = 4 << 20;
        let size = 44_u64 << 30;
        let names = (1..=15).map(|n| format!("/m/model-{n:05}-of-00015.gguf"));
        let files: Vec<_> =
            names.map(|name| TracedFile { path: name.into(), size, through_process: None }).collect();
        let per_file = size / PIECE;
        let page = page(
            files,
            (0..15 * per_file).map(|n| Access {
                file: FileId(u32::try_from(n / per_file).unwrap()),
                range: ByteRange::new(n % per_file * PIECE, (n % per_file + 1) * PIECE),
                kind: AccessKind::Read,
                pid: 7,
                tid: u32::try_from(n % 16).unwrap(),
                at_ns: n * 4_000_000,
            }),
        );
        assert!(page.len() < 2 << 20 && page.contains("--s7: #"), "{} bytes", page.len());
        let marks = data_of(&page)["files"][14]["marks"].as_array().unwrap().len() / 8;
        assert!(marks > 100, "{marks}");
    }
}
