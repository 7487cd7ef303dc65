//! Writes a trace as Chrome trace events, for ui.perfetto.dev and chrome://tracing.
//!
//! The format is described in "Trace Event Format" (Google,
//! docs.google.com/document/d/1CvAClvFfyA5R-PhYUmn5OOQtYMH4h6I0nSsKchNAySU). The key `ph` holds the type of an event:
//! `M` names a process or a track, and `X` is a slice (a bar with a beginning and a duration). A
//! track is a horizontal lane in the viewer, which the format identifies by a thread id.
//!
//! A trace records which bytes of which files a program accesses. Consecutive accesses are merged into one
//! [line](crate::coalesce) of the trace, and each line becomes a slice. Slices on one track must not overlap, but the
//! lines of one thread do overlap if the thread reads two files at a time. Such a thread gets additional tracks, with
//! made-up thread ids.
//!
//! A further track of each thread has its long waits. Each process has a track that shows where it spent its startup
//! time, by [`Row`].

use std::collections::{HashMap, HashSet};
use std::io::{self, Write};

use serde_json::{Value, json};

use super::advice::advice;
use super::coalesce::CoalescedAccess;
use super::format_writer::{FormatWriter, TraceInfo, kind_name};
use super::rows::{Interval, Row};
use super::start::LongWait;
use super::summary::Summary;
use super::tensors;
use super::threads::Thread;

/// The distance between the ids of a thread's tracks. The first track uses the thread's own id.
///
/// The stride is greater than every real thread id (`PID_MAX_LIMIT`, include/linux/threads.h), so the made-up ids
/// cannot collide with real ids.
const TRACK_ID_STRIDE: u64 = 1 << 22;
/// The base for the ids of the tracks that show the startup time. A process's track has this id plus the pid.
///
/// The factor leaves room below this base for 255 tracks of each thread.
const STARTUP_TRACK_BASE: u64 = 255 * TRACK_ID_STRIDE;
/// The base for the ids of the tracks that show waits. A thread's track has this id plus the thread's id.
const WAITS_TRACK_BASE: u64 = STARTUP_TRACK_BASE + TRACK_ID_STRIDE;

/// Writes a trace as Chrome trace events, each on a line.
#[derive(Debug, Default)]
pub(super) struct Perfetto {
    /// Whether an event has been written, and the next one needs a comma.
    has_events: bool,
    /// For each thread id, the time in nanoseconds at which the last slice on each of its tracks ends.
    tracks: HashMap<u32, Vec<u64>>,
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

    /// Names a process, or the track `tid` of a process.
    fn write_name(&mut self, pid: u32, tid: Option<u64>, name: &str, out: &mut dyn Write) -> io::Result<()> {
        let kind = if tid.is_some() { "thread_name" } else { "process_name" };
        self.write(
            &json!({"ph": "M", "name": kind, "pid": pid, "tid": tid.unwrap_or(0), "args": {"name": name}}),
            out,
        )
    }

    /// Writes the track that shows where a process spent its startup time.
    ///
    /// Each interval becomes a slice, named after the category that took most of the interval.
    fn write_startup_track(
        &mut self,
        pid: u32,
        name: &str,
        intervals: &[Interval],
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let tid = STARTUP_TRACK_BASE + u64::from(pid);
        self.write_name(pid, None, name, out)?;
        self.write_name(pid, Some(tid), "start", out)?;

        for Interval { begin_ns, times, .. } in intervals {
            let row = Row::ALL.into_iter().max_by_key(|row| times[*row]).unwrap_or(Row::Idle);
            let ts = microseconds(*begin_ns);
            let dur = microseconds(times.total());
            let slice = json!({
                "ph": "X",
                "name": row.label(),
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

    /// Writes each long wait as a slice, on a track of its thread.
    fn write_waits(&mut self, waits: &[LongWait], out: &mut dyn Write) -> io::Result<()> {
        let mut named = HashSet::new();

        for LongWait { wait, duration_ns } in waits {
            let track = WAITS_TRACK_BASE + u64::from(wait.tid);
            if named.insert(track) {
                self.write_name(wait.pid, Some(track), &format!("waits of {}", wait.tid), out)?;
            }

            let slice = json!({
                "ph": "X",
                "name": format!("{} {}", wait.evidence.call, wait.evidence.name).trim(),
                "cat": "wait",
                "pid": wait.pid,
                "tid": track,
                "ts": microseconds(wait.begin_ns),
                "dur": microseconds(*duration_ns),
                "args": wait.evidence,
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
        self.write_name(thread.pid, None, &thread.process, out)
    }

    fn access(&mut self, info: &TraceInfo, line: &CoalescedAccess, out: &mut dyn Write) -> io::Result<()> {
        let Track { id: track, is_new } = self.reserve_track(line);
        if is_new {
            let name = info.threads.get(&line.tid).map_or("", |thread| thread.name.as_str());
            self.write_name(line.pid, Some(track), &format!("{name} {}", line.tid), out)?;
        }

        let file = info.name(line.file);
        let tensors = line.needed.and_then(|needed| tensors::label(info, line.file, needed));
        let slice = json!({
            "ph": "X",
            "name": tensors.as_deref().unwrap_or(file),
            "cat": kind_name(line.kind),
            "pid": line.pid,
            "tid": track,
            "ts": microseconds(line.first_ns),
            // The viewer would draw a slice of length 0 as a mere arrow.
            "dur": microseconds(line.last_ns.saturating_sub(line.first_ns).max(1)),
            "args": {
                "file": file,
                "kind": kind_name(line.kind),
                "start": line.range.start(),
                "end": line.range.end(),
                "bytes": line.range.len(),
                "count": line.count,
            },
        });
        self.write(&slice, out)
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

            self.write_waits(&start.thread_waits, out)?;

            metadata["start"] = json!({
                "duration_ns": start.duration_ns, "end": start.end, "rows_ns": start.times, "python": start.python,
                "causes": start.causes, "advice": advice(start),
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
    use ossc_base::{Access, AccessKind, ByteRange, FileId};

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
                coalescer.push(&Access { file: FileId(file), range, kind, pid: 7, tid: 8, at_ns }, None);
            }
        }
        let (mut writer, mut out) = (Perfetto::default(), Vec::new());
        writer.begin(&info, &mut out).unwrap();
        writer.thread(&thread, &mut out).unwrap();
        coalescer
            .take_finished(u64::MAX)
            .iter()
            .for_each(|line| writer.access(&info, line, &mut out).unwrap());
        let summary = crate::recorder::Recorder::new(&info.files).summary();
        writer.end(&info, &summary, &mut out).unwrap();

        let trace: Value = serde_json::from_slice(&out).unwrap();
        let events = trace["traceEvents"].as_array().unwrap();
        let of = |phase: &str| events.iter().filter(|event| event["ph"] == phase).collect::<Vec<_>>();
        assert_eq!(of("M").len(), 3, "a process and two tracks have names");
        let slices: Vec<_> =
            of("X").iter().map(|slice| (slice["name"].clone(), slice["tid"].clone())).collect();
        assert_eq!(slices, [(json!("a"), json!(8)), (json!("b"), json!(8 + TRACK_ID_STRIDE))]);
        assert_eq!(of("X")[0]["dur"], json!(9.0));
    }
}
