//! Compares traces of real programs with the output of strace. Both observe the same run of llama.cpp with a real
//! model, and of Python's safetensors. The tests need root, eBPF, tracefs, strace, and the Python and the
//! model of `cargo xtask setup`, whose paths are in `OSSC_TEST_PYTHON` and `OSSC_TEST_MODEL`.
#![expect(clippy::unwrap_used, reason = "the helpers of these tests fail the test too")]

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

/// Accesses to one file.
#[derive(Debug, Default, PartialEq, Eq)]
struct Accesses {
    opens: u64,
    maps: u64,
    /// Number of distinct mapped bytes.
    mapped: u64,
    /// Sum of the results of all read calls.
    read_bytes: u64,
}

/// Path of a file that `cargo xtask setup` installs, from this environment variable.
fn installed(variable: &str) -> PathBuf {
    let path =
        std::env::var_os(variable).unwrap_or_else(|| panic!("{variable} is not set by `cargo xtask test`"));
    path.into()
}

/// Runs a Python script on a file with `ossc-agent trace` and strace. Returns the accesses that each observed, the
/// trace first, and the summary of the trace.
fn observe(file: &Path, script: &[&str]) -> (Accesses, Accesses, Value) {
    // Reads the file into the page cache, because page faults are observed less accurately if the page is read from
    // disk.
    std::fs::read(file).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let (trace, calls) = (folder.path().join("trace"), folder.path().join("calls"));
    let output = Command::new(env!("CARGO_BIN_EXE_ossc-agent"))
        .args(["trace", "--format", "json", "--reads", "always", "--output"])
        .arg(&trace)
        .arg("--path")
        .arg(file)
        .args(["--", "strace", "-f", "-y", "-qq", "-s", "0", "-e", "signal=none"])
        .args(["-e", "trace=open,openat,mmap,read,pread64,readv,preadv,preadv2", "-o"])
        .arg(&calls)
        .arg(installed("OSSC_TEST_PYTHON"))
        .args(script)
        .arg(file)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}\n{}", String::from_utf8_lossy(&output.stdout));
    let trace = std::fs::read_to_string(trace).unwrap();
    let records: Vec<Value> = trace.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let of = |kind: &str| records.iter().find(|record| record["type"] == kind).unwrap().clone();
    assert_eq!(of("summary")["dropped"], 0);
    let summary = of("file_summary");
    let number = |name: &str| summary[name].as_u64().unwrap();
    let traced = Accesses {
        opens: number("opens"),
        maps: number("maps"),
        mapped: number("mapped"),
        read_bytes: number("read_bytes"),
    };
    (traced, parse_strace(&std::fs::read_to_string(calls).unwrap(), file), summary)
}

/// Accesses to a file in the output of strace.
fn parse_strace(text: &str, file: &Path) -> Accesses {
    let size = file.metadata().unwrap().len();
    let name = format!("<{}>", file.display());
    let mut accesses = Accesses::default();
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    let mut unfinished: HashMap<&str, String> = HashMap::new();
    for line in text.lines() {
        let (pid, call) = line.split_once(' ').unwrap();
        let mut call = call.trim_start().to_owned();
        // strace prints a call in two lines if another thread made a call in between.
        if let Some(first_part) = call.strip_suffix(" <unfinished ...>") {
            unfinished.insert(pid, first_part.to_owned());
            continue;
        }
        if call.starts_with("<... ") {
            let (_, rest) = call.split_once(" resumed>").unwrap();
            call = unfinished.remove(pid).unwrap_or_default() + rest;
        }
        let Some((arguments, result)) = call.rsplit_once(" = ") else { continue };
        if result.starts_with('-') || !call.contains(&name) {
            continue;
        }
        let (kind, arguments) = arguments.split_once('(').unwrap();
        if kind.starts_with("open") {
            accesses.opens += u64::from(result.ends_with(&name));
        } else if kind == "mmap" {
            let words: Vec<&str> = arguments.trim_end_matches(')').split(", ").collect();
            let offset = u64::from_str_radix(words[5].trim_start_matches("0x"), 16).unwrap();
            let length: u64 = words[1].parse().unwrap();
            accesses.maps += 1;
            ranges.push((offset, (offset + length).min(size)));
        } else {
            accesses.read_bytes += result.split(' ').next().unwrap().parse::<u64>().unwrap();
        }
    }
    ranges.sort_unstable();
    let mut end = 0;
    for (from, to) in ranges {
        accesses.mapped += to.saturating_sub(end.max(from));
        end = end.max(to);
    }
    accesses
}

#[test]
fn llama_cpp_is_seen_as_strace_sees_it_slow() {
    let model = installed("OSSC_TEST_MODEL");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../xtask/demo/run_llama.py");
    let (traced, expected, summary) = observe(&model, &[script]);
    assert_eq!(traced, expected);
    let size = model.metadata().unwrap().len();
    assert_eq!((traced.maps, traced.mapped), (1, size), "{traced:?} {summary}");
    // A fault may map a whole huge page, but the trace may report only 64 KiB of it.
    assert!(
        summary["faults"].as_u64().unwrap() > 0 && summary["touched"].as_u64().unwrap() > size / 32,
        "{summary}"
    );
}

#[test]
fn safetensors_is_seen_as_strace_sees_it() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("model.safetensors");
    let make = "
import sys, numpy
from safetensors.numpy import save_file
save_file({str(n): numpy.full((1024, 1024), n, dtype=numpy.float32) for n in range(8)}, sys.argv[1])
";
    assert!(
        Command::new(installed("OSSC_TEST_PYTHON")).args(["-c", make]).arg(&file).status().unwrap().success()
    );
    let read = "
import sys
from safetensors import safe_open
with safe_open(sys.argv[1], framework='numpy') as model:
    assert [model.get_tensor(str(n))[-1, -1] for n in range(8)] == list(range(8))
";
    let (traced, expected, summary) = observe(&file, &["-c", read]);
    assert_eq!(traced, expected);
    assert!(traced.opens > 0 && summary["touched"].as_u64().unwrap() > 1 << 20, "{traced:?} {summary}");
}
