//! Tests of the plan file format. They check which files are accepted, and that untrusted bytes do no harm. The tests
//! of `plan_store` cover files on disk.

use proptest::prelude::*;

use super::*;
use ossc_base::{ByteRange, FileId};

const G: u64 = 2 << 20;

fn step(file: u32, start: u64, end: u64) -> AccessStep {
    AccessStep { file: FileId(file), range: ByteRange::new(start, end), at_ms: 7 }
}

fn run(version: &str, started_ms: u64) -> Run {
    Run { version: version.to_owned(), started_ms, steps: vec![step(1, 2 * G, 3 * G + 5), step(0, 0, 4 * G)] }
}

fn recorded_runs() -> RecordedRuns {
    let model = Model {
        source: "oss://b/m/".to_owned(),
        files: vec![("m/a".to_owned(), 4 * G), ("m/b".to_owned(), 3 * G + 5)],
        version: "v1".to_owned(),
        ..Model::default()
    };
    let mut recorded = RecordedRuns::new(&model);
    recorded.add("llama-server", run("v1", 1));
    recorded
}

fn starts(runs: &[&Run]) -> Vec<u64> {
    runs.iter().map(|run| run.started_ms).collect()
}

#[test]
fn recorded_runs_round_trip() {
    let mut recorded = recorded_runs();
    recorded.add("python3 serve.py", run("v2", 2));
    assert_eq!(RecordedRuns::parse(&recorded.encode()).unwrap(), recorded);
}

#[test]
fn new_model_version_uses_older_runs_until_it_has_its_own() {
    let mut recorded = recorded_runs();
    recorded.add("llama-server", run("v1", 2));
    assert_eq!(starts(&recorded.runs("llama-server", "v2")), [2, 1]);
    recorded.add("llama-server", run("v2", 3));
    assert_eq!(starts(&recorded.runs("llama-server", "v2")), [3]);
    assert_eq!(starts(&recorded.runs("llama-server", "v1")), [2, 1]);
}

#[test]
fn a_command_without_runs_uses_those_of_the_last_one() {
    let mut recorded = recorded_runs();
    assert_eq!(starts(&recorded.runs("vllm", "v1")), [1]);
    recorded.add("cp", run("v1", 2));
    assert_eq!(starts(&recorded.runs("vllm", "v1")), [2]);
    recorded.commands.clear();
    assert_eq!(starts(&recorded.runs("vllm", "v1")), [0; 0]);
}

#[test]
fn old_runs_and_old_commands_are_dropped() {
    let mut recorded = recorded_runs();
    (2..=9).for_each(|at| recorded.add("llama-server", run("v1", at)));
    recorded.add("llama-server", run("v1", 9));
    assert_eq!(starts(&recorded.runs("llama-server", "v1")), [9, 8, 7, 6, 5]);
    (10..20).for_each(|at| recorded.add(&format!("command {at}"), run("v1", at)));
    assert_eq!(recorded.commands.len(), MAX_COMMANDS);
    assert!(!recorded.commands.contains_key("llama-server") && recorded.commands.contains_key("command 12"));
    assert!(RecordedRuns::parse(&recorded.encode()).is_ok());
}

#[test]
fn imported_commands_replace_those_of_the_same_name() {
    let (mut here, mut there) = (recorded_runs(), recorded_runs());
    here.add("cp", run("v1", 5));
    there.add("llama-server", run("v9", 0));
    here.import(there.clone());
    assert_eq!(here.commands["llama-server"], there.commands["llama-server"]);
    assert!(here.commands.contains_key("cp"));
}

#[test]
fn invalid_plan_files_are_refused() {
    let good = String::from_utf8(recorded_runs().encode()).unwrap();
    let with = |from: &str, to: &str| {
        assert!(good.contains(from), "{from}");
        good.replacen(from, to, 1)
    };
    for (text, problem) in [
        (String::new(), "not a JSON"),
        ("[1]".to_owned(), "not a JSON"),
        (with("ossc-order", "other"), "format 'other'"),
        (with("\"version\":1", "\"version\":2"), "version 2"),
        (with("\"files\"", "\"fails\""), "not a JSON"),
        (with("[1,2,2,7]", "[2,2,2,7]"), "unknown file"),
        (with("[1,2,2,7]", "[1,4,1,7]"), "outside"),
        (with("[1,2,2,7]", "[1,2,0,7]"), "outside"),
        (with("[1,2,2,7]", "[0,0,4,7]"), "repeated"),
        (with("[1,2,2,7]", "[1,4294967295,4294967295,7]"), "outside"),
        (with("[1,2,2,7]", "[1,-2,2,7]"), "not a JSON"),
        (with("llama-server", ""), "name"),
        (with("llama-server", "\\u001b[2J"), "name"),
        (with("[[1,2,2,7],[0,0,4,7]]", "5"), "not a JSON"),
    ] {
        let error = RecordedRuns::parse(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(problem), "{text}: {error}");
    }
}

proptest! {
    #[test]
    fn any_change_of_a_text_gives_an_answer(at in 0..400usize, byte: u8, cut: bool) {
        let mut text = recorded_runs().encode();
        let at = at % text.len();
        if cut { text.truncate(at) } else { text[at] = byte }
        if let Ok(recorded) = RecordedRuns::parse(&text) {
            let runs = recorded.commands.values().flatten();
            prop_assert!(runs.into_iter().all(|run| run.bytes() <= recorded.size()));
        }
    }
}
