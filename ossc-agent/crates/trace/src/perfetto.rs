//! Writes a trace as Chrome trace events, for ui.perfetto.dev and chrome://tracing.
//!
//! The format is described in "Trace Event Format" (Google,
//! docs.google.com/document/d/1CvAClvFfyA5R-PhYUmn5OOQtYMH4h6I0nSsKchNAySU). The key `ph` holds the type of an event:
//! `M` names a process or a track, `X` is a slice (a bar with a beginning and a duration), and `C` sets a counter. A
//! track is a horizontal lane in the viewer, which the format identifies by a thread id.
//!
//! A trace records which bytes of which files a program accesses. Consecutive accesses are merged into one
//! [line](crate::coalesce) of the trace, and each line becomes a slice. Slices on one track must not overlap, but the
//! lines of one thread do overlap if the thread reads two files at a time. Such a thread gets additional tracks, with
//! made-up thread ids.
//!
//! Each process also gets a counter of the bytes that it has read or accessed by page faults. A further track shows
//! where the process spent its startup time. That time is divided into categories such as "idle", each of which is a
//! [`Row`].

use std::collections::HashMap;
use std::io::{self, Write};

use serde_json::{Value, json};

use super::advice::advice;
use super::coalesce::CoalescedAccess;
use super::format_writer::{FormatWriter, TraceInfo, kind_name};
use super::rows::{Interval, Row};
use super::summary::Summary;
use super::threads::Thread;
use ossc_base::AccessKind;

/// The distance between the ids of a thread's tracks. The first track uses the thread's own id.
///
/// The stride is greater than every real thread id (`PID_MAX_LIMIT`, include/linux/threads.h), so the made-up ids
/// cannot collide with real ids.
const TRACK_ID_STRIDE: u64 = 1 << 22;
/// The base for the ids of the tracks that show the startup time. A process's track has this id plus the pid.
///
/// The factor leaves room below this base for 255 tracks of each thread.
const STARTUP_TRACK_BASE: u64 = 255 * TRACK_ID_STRIDE;

/// Writes a trace as Chrome trace events, each on a line.
#[derive(Debug, Default)]
pub(super) struct Perfetto {
    /// Whether an event has been written, and the next one needs a comma.
    has_events: bool,
    /// For each thread id, the time in nanoseconds at which the last slice on each of its tracks ends.
    tracks: HashMap<u32, Vec<u64>>,
    /// The counters of each process, by pid. A process has an entry once its name has been written.
    bytes: HashMap<u32, ByteCounts>,
}

/// The values of a process's counter track.
#[derive(Debug, Default)]
struct ByteCounts {
    read: u64,
    faulted: u64,
}

/// The track on which a line is drawn.
struct Track {
    id: u64,
    /// Whether this is the track's first line, so that the track still needs a name.
    is_new: bool,
}

impl Perfetto {
    fn write(&mut self, event: &Value, out: &mut dyn Write) -> io::Result<()> {
        if self.has_events {
            out.write_all(b",\n")?;
        }
        self.has_events = true;
        serde_json::to_writer(out, event)?;
        Ok(())
    }

    /// Writes the track that shows where a process spent its startup time.
    ///
    /// Each interval becomes a slice, named after the category that took most of the interval. If the process was
    /// waiting for something known, the name also includes that cause.
    fn write_startup_track(
        &mut self,
        pid: u32,
        name: &str,
        intervals: &[Interval],
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let tid = STARTUP_TRACK_BASE + u64::from(pid);
        self.write(&json!({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": name}}), out)?;
        self.write(
            &json!({"ph": "M", "name": "thread_name", "pid": pid, "tid": tid, "args": {"name": "start"}}),
            out,
        )?;

        for Interval { begin_ns, times, waited_for } in intervals {
            let row = Row::ALL.into_iter().max_by_key(|row| times[*row]).unwrap_or(Row::Idle);
            let name = match waited_for {
                Some(cause) => format!("{}: {cause}", row.label()),
                None => row.label().to_owned(),
            };
            let ts = microseconds(*begin_ns);
            let dur = microseconds(times.total());
            let slice = json!({
                "ph": "X",
                "name": name,
                "cat": "start",
                "pid": pid,
                "tid": tid,
                "ts": ts,
                "dur": dur,
                "args": times,
            });
            self.write(&slice, out)?;
        }
        Ok(())
    }

    /// Reserves the first track of the line's thread that is free when the line begins, or adds a track.
    fn reserve_track(&mut self, line: &CoalescedAccess) -> Track {
        let tracks = self.tracks.entry(line.tid).or_default();
        let free_index = tracks.iter().position(|&busy_until_ns| busy_until_ns <= line.first_ns);
        let index = free_index.unwrap_or(tracks.len());

        // Every slice is drawn with a length of at least one nanosecond.
        let busy_until_ns = line.last_ns.max(line.first_ns + 1);
        match tracks.get_mut(index) {
            Some(track) => *track = busy_until_ns,
            None => tracks.push(busy_until_ns),
        }

        Track { id: u64::from(line.tid) + TRACK_ID_STRIDE * index as u64, is_new: free_index.is_none() }
    }
}

impl FormatWriter for Perfetto {
    fn begin(&mut self, info: &TraceInfo, out: &mut dyn Write) -> io::Result<()> {
        let about = json!({ "started": info.started, "clock": "seconds since the start of the trace" });
        writeln!(out, "{{\"displayTimeUnit\":\"ms\",\"otherData\":{about},\"traceEvents\":[")
    }

    fn thread(&mut self, thread: &Thread, out: &mut dyn Write) -> io::Result<()> {
        let Thread { pid, process, .. } = thread;
        if !self.bytes.contains_key(pid) {
            self.bytes.insert(*pid, ByteCounts::default());
            let name = json!({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": process}});
            self.write(&name, out)?;
        }
        Ok(())
    }

    fn access(&mut self, info: &TraceInfo, line: &CoalescedAccess, out: &mut dyn Write) -> io::Result<()> {
        let Track { id: track, is_new } = self.reserve_track(line);
        if is_new {
            let name = info.threads.get(&line.tid).map_or("", |thread| thread.name.as_str());
            let name = format!("{name} {}", line.tid);
            let args = json!({"name": name});
            let event =
                json!({"ph": "M", "name": "thread_name", "pid": line.pid, "tid": track, "args": args});
            self.write(&event, out)?;
        }

        let slice = json!({
            "ph": "X",
            "name": info.name(line.file),
            "cat": kind_name(line.kind),
            "pid": line.pid,
            "tid": track,
            "ts": microseconds(line.first_ns),
            // The viewer would draw a slice of length 0 as a mere arrow.
            "dur": microseconds(line.last_ns.saturating_sub(line.first_ns).max(1)),
            "args": {
                "kind": kind_name(line.kind),
                "start": line.range.start(),
                "end": line.range.end(),
                "bytes": line.range.len(),
                "count": line.count,
            },
        });
        self.write(&slice, out)?;

        let ByteCounts { read, faulted } = self.bytes.entry(line.pid).or_default();
        match line.kind {
            AccessKind::Read => *read = read.saturating_add(line.range.len()),
            AccessKind::Fault => *faulted = faulted.saturating_add(line.range.len()),
            AccessKind::Open | AccessKind::Map | AccessKind::Remap | AccessKind::Unmap => return Ok(()),
        }
        let args = json!({"read": read, "faulted in": faulted});
        let ts = microseconds(line.last_ns);
        self.write(&json!({"ph": "C", "name": "bytes", "pid": line.pid, "ts": ts, "args": args}), out)
    }

    fn end(&mut self, _info: &TraceInfo, summary: &Summary, out: &mut dyn Write) -> io::Result<()> {
        let mut metadata =
            json!({"dropped": summary.dropped, "accesses_left_out": summary.accesses_left_out});
        if let Some(start) = &summary.start {
            // The program as a whole is shown as a made-up process with the pid 0.
            self.write_startup_track(0, &start.headline(), &start.intervals, out)?;
            for process in &start.processes {
                self.write_startup_track(process.pid, &process.name, &process.intervals, out)?;
            }

            metadata["start"] = json!({
                "duration_ns": start.duration_ns, "end": start.end, "rows_ns": start.times, "python": start.python,
                "waits": start.waits, "causes": start.causes, "programs": start.programs, "advice": advice(start),
            });
        }

        writeln!(out, "\n],\"metadata\":{metadata}}}")
    }
}

/// Converts nanoseconds to the format's unit, fractional microseconds.
fn microseconds(ns: u64) -> f64 {
    ns as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coalesce::Coalescer;
    use crate::files::TracedFile;
    use ossc_base::{Access, ByteRange, FileId};

    #[test]
    fn it_is_json_with_named_tracks_on_which_no_slices_overlap() {
        let files = ["a", "b"]
            .map(|path| TracedFile { path: path.into(), size: 1 << 20, through_process: None })
            .to_vec();
        let mut info = TraceInfo::new(files, "now".into(), 0);
        let thread = Thread { pid: 7, tid: 8, process: "cp".into(), name: "cp".into() };
        info.threads.insert(8, thread.clone());
        let mut coalescer = Coalescer::default();
        // One thread goes through two files by turns: two lines at a time.
        for at in 0..10_u64 {
            for file in 0..2 {
                let range = ByteRange::new(at * 10, at * 10 + 10);
                let (kind, at_ns) = (AccessKind::Read, at * 1000 + u64::from(file));
                coalescer.push(&Access { file: FileId(file), range, kind, pid: 7, tid: 8, at_ns });
            }
        }
        let (mut writer, mut out) = (Perfetto::default(), Vec::new());
        writer.begin(&info, &mut out).unwrap();
        writer.thread(&thread, &mut out).unwrap();
        coalescer
            .take_finished(u64::MAX)
            .iter()
            .for_each(|line| writer.access(&info, line, &mut out).unwrap());
        let summary = crate::recorder::Recorder::new(&info.files, |_, _| unreachable!()).summary();
        writer.end(&info, &summary, &mut out).unwrap();

        let trace: Value = serde_json::from_slice(&out).unwrap();
        let events = trace["traceEvents"].as_array().unwrap();
        let of = |phase: &str| events.iter().filter(|event| event["ph"] == phase).collect::<Vec<_>>();
        assert_eq!(of("M").len(), 3, "a process and two tracks have names");
        let slices: Vec<_> =
            of("X").iter().map(|slice| (slice["name"].clone(), slice["tid"].clone())).collect();
        assert_eq!(slices, [(json!("a"), json!(8)), (json!("b"), json!(8 + TRACK_ID_STRIDE))]);
        assert_eq!(of("X")[0]["dur"], json!(9.0));
        assert_eq!(of("C").last().unwrap()["args"]["read"], json!(200));
    }
}
