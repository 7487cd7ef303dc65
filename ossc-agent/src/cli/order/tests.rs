//! Tests of the `ossc-agent order` subcommands. Each test passes command-line arguments and has its own state directory.

use clap::Parser;

use super::*;
use ossc_base::{ByteRange, FileId};
use ossc_order::{AccessStep, Model, Run};

const MIB: u64 = 1 << 20;

#[derive(Debug, Parser)]
struct TestCli {
    #[command(flatten)]
    order: Order,
}

fn run(state: &Path, line: &str) -> Result<(), Error> {
    let line = TestCli::try_parse_from(["order"].into_iter().chain(line.split(' '))).unwrap();
    let state = state.to_str().unwrap();
    line.order.perform(&Environment::from([("OSSC_STATE_DIR", state)]))
}

fn orders(key: &str, command: &str) -> RecordedRuns {
    let files = vec![(key.to_owned(), 8 * MIB)];
    let mut orders = RecordedRuns::new(&Model { source: "oss://b/m/".to_owned(), files, ..Model::default() });
    let step =
        |at: u64| AccessStep { file: FileId(0), range: ByteRange::new(at * MIB, (at + 2) * MIB), at_ms: 0 };
    orders.add(
        command,
        Run { version: "v".to_owned(), started_ms: 1_790_000_000_000, steps: vec![step(4), step(0)] },
    );
    orders
}

#[test]
fn exports_imports_and_forgets_plans() {
    let (here, there) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let file = here.path().join("given.json");
    let given = orders("m/a", "llama-server");
    let id = given.id();
    PlanStore::new(here.path()).save(&given).unwrap();
    run(here.path(), &format!("export oss://b/m/ {}", file.display())).unwrap();
    let store = PlanStore::new(there.path());
    store.save(&orders("m/a", "cp")).unwrap();
    run(there.path(), &format!("import {}", file.display())).unwrap();
    let known =
        |store: &PlanStore| store.load(&id).unwrap().map(|orders| orders.commands.into_keys().collect());
    assert_eq!(known(&store), Some(vec!["cp".to_owned(), "llama-server".to_owned()]));
    run(there.path(), &format!("forget {} --command cp", &id.as_str()[..6])).unwrap();
    assert_eq!(known(&store), Some(vec!["llama-server".to_owned()]));
    run(there.path(), "forget --all").unwrap();
    assert_eq!(known(&store), None);
}

#[test]
fn reports_unknown_and_ambiguous_models() {
    let state = tempfile::tempdir().unwrap();
    let store = PlanStore::new(state.path());
    store.save(&orders("m/a", "cp")).unwrap();
    store.save(&orders("m/b", "cp")).unwrap();
    let bad = state.path().join("bad.json");
    std::fs::write(&bad, "{}").unwrap();
    for (line, problem) in [
        ("show oss://b/other/".to_owned(), "no learned order for 'oss://b/other/'"),
        ("export xyz".to_owned(), "no learned order for 'xyz'"),
        ("forget oss://b/m/".to_owned(), "several"),
        (format!("forget {} --command mv", orders("m/a", "cp").id()), "no learned order for 'mv'"),
        (format!("import {}", bad.display()), "cannot import"),
        ("import /nonexistent".to_owned(), "cannot read /nonexistent"),
    ] {
        let error = run(state.path(), &line).unwrap_err().to_string();
        assert!(error.contains(problem), "{line}: {error}");
    }
    assert_eq!(store.list().unwrap().len(), 2);
}

#[test]
fn a_damaged_file_is_forgotten_by_its_id() {
    let state = tempfile::tempdir().unwrap();
    let store = PlanStore::new(state.path());
    let id = orders("m/a", "cp").id();
    store.save(&orders("m/a", "cp")).unwrap();
    std::fs::write(state.path().join("orders").join(format!("{id}.json")), "spoiled").unwrap();
    assert!(run(state.path(), &format!("show {id}")).is_err());
    run(state.path(), "show").unwrap();
    run(state.path(), &format!("forget {id}")).unwrap();
    assert_eq!(store.list().unwrap(), []);
}

#[test]
fn the_table_and_the_json_show_the_order() {
    let state = tempfile::tempdir().unwrap();
    let store = PlanStore::new(state.path());
    assert_eq!(text(&load(&store, None).unwrap(), false, false), "no order has been learned yet\n");
    let orders = orders("m/a", "llama-server");
    store.save(&orders).unwrap();
    let id = orders.id();
    let table = text(&load(&store, Some(id.as_str())).unwrap(), true, false);
    let expected = format!(
        "{}  oss://b/m/  1 files, 8.0 MiB
  COMMAND       RUNS  LAST              TOUCHED
  llama-server     1  2026-09-21 14:13  4.0 MiB (50 %)

  order of llama-server
          4194304 .. 6291456          m/a
                0 .. 2097152          m/a
",
        &id.as_str()[..12]
    );
    assert_eq!(table, expected);
    let json: serde_json::Value =
        serde_json::from_str(&text(&load(&store, Some("oss://b/m/")).unwrap(), true, true)).unwrap();
    assert_eq!(json["models"][0]["id"], id.as_str());
    assert_eq!(json["models"][0]["commands"][0]["order"][1]["end"], 2 * MIB);
    let all = text(&load(&store, None).unwrap(), false, true);
    assert!(all.contains("llama-server") && !all.contains("\"order\""), "{all}");
}
