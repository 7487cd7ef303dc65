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

const B: u64 = 2 << 20;

fn model(source: &str, files: &[(&str, u64)]) -> Model {
    let files = files.iter().map(|(key, size)| ((*key).to_owned(), *size)).collect();
    Model { source: source.to_owned(), files, version: "v".to_owned(), ..Model::default() }
}

fn run_of(files: &[u32], started_ms: u64) -> Run {
    let range = ByteRange::new(0, B);
    let steps = files.iter().map(|file| AccessStep { file: FileId(*file), range, at_ms: 0 }).collect();
    Run { version: "w".to_owned(), started_ms, steps }
}

fn files_of(recorded: &RecordedRuns, command: &str) -> Vec<u32> {
    recorded.commands[command][0].steps.iter().map(|step| step.file.0).collect()
}

#[test]
fn a_copy_of_the_model_elsewhere_has_the_same_order() {
    let there = model("oss://a/qwen/", &[("qwen/1", B), ("qwen/2", B), ("qwen/3", B), ("qwen/x", 2 * B)]);
    let here = model("oss://b/m/q/", &[("m/q/0", B), ("m/q/1", B), ("m/q/3", B), ("m/q/x", B)]);
    let mut shared = RecordedRuns::new(&there);
    shared.add("vllm", run_of(&[2, 1, 0, 3], u64::MAX));
    shared.add("cp", run_of(&[1, 3], 5));
    let mut recorded = RecordedRuns::new(&here);
    assert!(recorded.add_shared(&shared.encode(), &here, 100).unwrap());
    assert_eq!(recorded.commands.keys().collect::<Vec<_>>(), ["vllm"], "cp read no file that is here");
    let adopted = &recorded.commands["vllm"][0];
    assert_eq!((files_of(&recorded, "vllm"), adopted.started_ms), (vec![2, 1], 100));
}

#[test]
fn own_runs_are_kept_and_outweigh_shared_ones() {
    let model = model("oss://a/m/", &[("m/1", B), ("m/2", B)]);
    let mut shared = RecordedRuns::new(&model);
    (0..5).for_each(|at| shared.add("vllm", run_of(&[1, 0], at)));
    let mut recorded = RecordedRuns::new(&model);
    assert!(recorded.add_shared(&shared.encode(), &model, 9).unwrap());
    assert_eq!(recorded.commands["vllm"].len(), 1);
    recorded.add("vllm", run_of(&[0, 1], 10));
    assert!(!recorded.add_shared(&shared.encode(), &model, 11).unwrap());
    assert_eq!((files_of(&recorded, "vllm"), recorded.commands["vllm"].len()), (vec![0, 1], 2));
    assert!(recorded.add_shared(b"{}", &model, 11).is_err());
}

#[test]
fn a_forged_list_of_files_cannot_repeat_a_file() {
    let here = model("oss://a/m/", &[("m/1", B)]);
    let mut forged = RecordedRuns::new(&model("oss://a/m/", &[("m/1", B), ("m/1", B), ("m/1", B)]));
    forged.add("vllm", run_of(&[0, 1, 2], 0));
    let mut recorded = RecordedRuns::new(&here);
    recorded.add_shared(&forged.encode(), &here, 9).unwrap();
    assert_eq!(files_of(&recorded, "vllm").len(), 1);
}
