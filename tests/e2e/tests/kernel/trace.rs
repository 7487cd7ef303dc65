//! Checks whether `ossc-agent trace` reports the accesses of known patterns.
//!
//! A pattern is a Python script and the ranges that it accesses. The trace may round them to pages, or, for page
//! faults, to the pages that the kernel maps around them. Any other difference is wrong. On a kernel that lacks the
//! probes, the trace shows nothing, and must report the missing probes.

use std::fs::File;
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail, ensure};
use e2e::agent::Build;
use e2e::scratch::{FileSystem, Scratch};
use serde_json::Value;

use super::features::Kernel;

/// Size of the file that is read.
const FILE_BYTES: u64 = 32 << 20;
/// The file is written in pieces of this size.
const CHUNK: usize = 64 << 10;
/// Linux 7 does not call an eBPF program if another task was interrupted in the same one. An emulated processor is slow, so
/// this happens to some reads in most traces there.
const MAX_TRACES: usize = 20;
/// Size of the range around an accessed byte in which a fault maps pages (`fault_around_bytes`, mm/memory.c).
pub(super) const FAULT_AROUND: u64 = 64 << 10;

/// How exactly a trace shows the accesses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Seen {
    Exact,
    Pages,
    /// The pages that the kernel maps around a fault.
    Windows,
    Nothing,
}

impl Seen {
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Exact => "to the byte",
            Self::Pages => "to the page",
            Self::Windows => "to the fault-around window",
            Self::Nothing => "no",
        }
    }
}

/// Access pattern of a reader.
struct AccessPattern {
    name: &'static str,
    /// Kind of the accesses in the trace.
    kind: &'static str,
    /// Python script. The path of the file is in the variable `a`.
    script: &'static str,
    /// The accessed ranges, in order of their offsets.
    accessed: fn() -> Vec<Range<u64>>,
}

const PATTERNS: [AccessPattern; 3] = [
    AccessPattern {
        name: "sequential read",
        kind: "read",
        script: "
f = open(a, 'rb', 0)
while f.read(1 << 20): pass
",
        accessed: || std::iter::once(0..FILE_BYTES).collect(),
    },
    AccessPattern {
        name: "strided pread of 4 threads",
        kind: "read",
        script: "
f = os.open(a, os.O_RDONLY)
def run(k):
    for i in range(8): os.pread(f, 100000, (4 * i + k << 20) + 1000)
threads = [threading.Thread(target=run, args=(k,)) for k in range(4)]
[t.start() for t in threads]; [t.join() for t in threads]
",
        accessed: || (0..32).map(|mib| (mib << 20) + 1000).map(|start| start..start + 100_000).collect(),
    },
    AccessPattern {
        name: "mmap",
        kind: "fault",
        // Back and forth, by more than the size of a large folio.
        script: "
f = os.open(a, os.O_RDONLY)
m = mmap.mmap(f, 0, prot=mmap.PROT_READ)
sum(m[(i * 3 % 8 << 22) + 20000] for i in range(8))
",
        accessed: || (0..8).map(|i| (i << 22) + 20_000).map(|at| at..at + 1).collect(),
    },
];

/// Traces each pattern. Returns the names of the probes that the traces report as missing.
pub(super) fn check(kernel: &Kernel, file_system: FileSystem) -> anyhow::Result<Vec<String>> {
    let (disk, mut missing) = (Scratch::mounted(file_system, FILE_BYTES * 3)?, Vec::new());
    // The first pattern reads the whole file, so the accuracy does not matter.
    let accuracies = [Seen::Exact, kernel.reads(file_system), kernel.faults(file_system)];
    for (pattern, expected) in PATTERNS.iter().zip(accuracies) {
        let Some(records) = (0..MAX_TRACES).find_map(|_| trace(&disk, pattern).transpose()).transpose()?
        else {
            bail!("each of {MAX_TRACES} traces has lost records")
        };
        let ranges =
            records.iter().filter(|record| record["kind"] == pattern.kind).filter_map(accessed_range);
        let seen = classify(pattern.kind, (pattern.accessed)(), ranges.collect(), kernel.page_size);
        ensure!(seen == Ok(expected), "{}: {seen:?}, expected {expected:?}", pattern.name);
        let start =
            records.iter().find(|record| record["type"] == "start").context("no start is explained")?;
        ensure!(start["end"] == "exited" && start["python"][0]["imports_ns"] != 0, "{}", start["rows_ns"]);
        missing.extend(records.last().into_iter().flat_map(missing_probes));
    }
    Ok(missing)
}

/// The records of a reader of a new file, with the summary last. `None` if the trace has lost some.
fn trace(disk: &Scratch, pattern: &AccessPattern) -> anyhow::Result<Option<Vec<Value>>> {
    let path = disk.path().join("model.gguf");
    write(&path).context("write the file to read")?;
    let script = format!("import mmap, os, sys, threading\na = sys.argv[1]\n{}", pattern.script);
    let output = Command::new(Build::UnderTest.binary()?)
        .args(["trace", "--format", "json", "--path"])
        .arg(&path)
        .args(["--", "python3", "-c", &script])
        .arg(&path)
        .stdin(Stdio::null())
        .output()
        .context("run ossc-agent trace")?;
    let log = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "ossc-agent trace ended with {}: {log}", output.status);
    let records = output
        .stdout
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.is_empty())
        .map(serde_json::from_slice)
        .collect::<Result<Vec<Value>, _>>()
        .context("the lines of the trace")?;
    let is_whole = records.last().context("the trace is empty")?["dropped"] == 0;
    Ok(is_whole.then_some(records))
}

/// Writes the file in small pieces, as the agent does. After one large write, the file would have folios of 2 MiB,
/// which the kernel maps without an event (`filemap_map_pmd`, mm/filemap.c).
fn write(path: &Path) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    (0..FILE_BYTES / CHUNK as u64).try_for_each(|_| file.write_all(&[7; CHUNK]))
}

fn accessed_range(access: &Value) -> Option<Range<u64>> {
    Some(access["start"].as_u64()?..access["end"].as_u64()?)
}

/// The names of the missing probes, from texts like "what is not visible (probe: reason)".
fn missing_probes(summary: &Value) -> Vec<String> {
    let spots = summary["blind_spots"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let names = spots.filter_map(|spot| Some(spot.split_once(" (")?.1.split_once(": ")?.0));
    names.map(str::to_owned).collect()
}

/// How exactly the trace shows the `accessed` ranges, or what is wrong.
fn classify(kind: &str, accessed: Vec<Range<u64>>, seen: Vec<Range<u64>>, page: u64) -> Result<Seen, String> {
    if seen.is_empty() {
        return Ok(Seen::Nothing);
    }
    let merged = merge_ranges(seen.clone());
    if merged == accessed {
        return Ok(Seen::Exact);
    }
    let pages = accessed.iter().map(|range| range.start / page * page..range.end.next_multiple_of(page));
    if merged == merge_ranges(pages.collect()) {
        let is_window = kind == "fault" && page >= FAULT_AROUND;
        return Ok(if is_window { Seen::Windows } else { Seen::Pages });
    }
    let near = |range: &Range<u64>| {
        let with_byte =
            accessed.iter().any(|accessed| range.start <= accessed.start && accessed.end <= range.end);
        with_byte && range.end - range.start <= FAULT_AROUND
    };
    let covered = |accessed: &Range<u64>| {
        seen.iter().any(|seen| seen.start <= accessed.start && accessed.end <= seen.end)
    };
    if kind == "fault" && seen.iter().all(near) && accessed.iter().all(covered) {
        return Ok(Seen::Windows);
    }
    Err(format!("accessed {accessed:?}, traced {seen:?}"))
}

/// Merges overlapping and adjacent ranges, and sorts them.
fn merge_ranges(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.sort_by_key(|range| (range.start, range.end));
    let mut merged: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match merged.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => merged.push(range),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traced_ranges_are_classified_against_accessed_ranges() {
        let list = |ranges: &[(u64, u64)]| ranges.iter().map(|&(start, end)| start..end).collect::<Vec<_>>();
        let accessed = list(&[(1000, 9000), (100_000, 100_001)]);
        for (kind, seen, expected) in [
            ("read", list(&[]), Some(Seen::Nothing)),
            ("read", list(&[(100_000, 100_001), (1000, 5000), (5000, 9000)]), Some(Seen::Exact)),
            ("read", list(&[(0, 12288), (98304, 102_400)]), Some(Seen::Pages)),
            ("read", list(&[(0, 65536), (65536, 131_072)]), None),
            ("fault", list(&[(0, 65536), (65536, 131_072)]), Some(Seen::Windows)),
            ("fault", list(&[(0, 65536)]), None),
            ("fault", list(&[(0, 65536), (65536, 131_072), (131_072, 135_168)]), None),
            ("fault", list(&[(0, 131_072)]), None),
        ] {
            assert_eq!(
                classify(kind, accessed.clone(), seen.clone(), 4096).ok(),
                expected,
                "{kind} {seen:?}"
            );
        }
        // A page as large as the window.
        let pages = || list(&[(0, 65536), (65536, 131_072)]);
        let classify = |kind| classify(kind, accessed.clone(), pages(), 65536).ok();
        assert_eq!((classify("read"), classify("fault")), (Some(Seen::Pages), Some(Seen::Windows)));
    }

    #[test]
    fn missing_probes_are_parsed_from_blind_spots() {
        let summary =
            serde_json::json!({ "blind_spots": ["what is accessed (mm_filemap_fault: no such: file)"] });
        assert_eq!(missing_probes(&summary), ["mm_filemap_fault"]);
    }
}
