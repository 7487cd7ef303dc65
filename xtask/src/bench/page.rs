//! Writes docs/bench/README.md from the results of the comparison. Pure functions, without I/O.

use std::collections::BTreeMap;

use super::columns::{COLUMNS, Goal};
use super::contenders::Tool;
use super::results::{Cell, Measured, Results};
use super::table::{median, sorted};

/// Path of the page.
pub(super) const PAGE: &str = "docs/bench/README.md";

const METHOD: &str = "\
## Method

`cargo xtask bench [COLUMN...]` measures the [columns](../../xtask/src/bench/columns.rs) whose names begin so, keeps each round in
[results.json](results.json), and writes this page and the figures of the READMEs. The machine must be idle.

- **Rounds.** The tools take turns. A figure is the median of its rounds, with the fastest and the slowest one in brackets. A
  figure without brackets is one round. Unless `--rounds` is given, a tool that takes more than twice as long as the fastest one runs
  only once, or 5 times if a README quotes it. A near store gets 21 rounds, because its rounds differ by more than the fastest
  tools do. The READMEs quote only medians of at least 5 rounds.
- **Each time** runs from the start of the tool. A download is complete before the program starts; with the others it starts as
  soon as the files can be opened.
- **Peak memory** is the largest resident set, sampled every 5 ms, without mapped pages of the model's files.
- **The store** is the [test server](../../tests/oss-server) on the same machine, so both share the processors. It speaks S3, and OSS
  or the protocol of Hugging Face to tools that need it. A near store has no limits.
- **A distant store**, such as `30 ms, 60 / 600 MB/s`, waits 30 ms before each response and twice more on a new connection, and
  sends 60 MB/s on each connection and 600 MB/s in all. It has neither the slow start of TCP nor lost packets.
- **Each tool has its defaults**; [contenders.rs](../../xtask/src/bench/contenders.rs) has the commands.
- **AWS CRT** (`awscrt`) and **hf_transfer** are libraries, which a [script](../../xtask/bench/libraries.py) calls with the names of
  the objects. hf_transfer has the settings that huggingface_hub 0.x gave it: 100 connections, one file after the other.
- **hf download** uses one connection for each file here, as with a mirror. [With Xet](xet.md) it has a page of its own.
- **In memory**: the model directory is a tmpfs ([a model in memory](../guides/tuning.md#a-model-in-memory)).
- **The core of the OSS Connector** and **run:ai's streamer** load into the memory of one process. Other processes cannot use the
  bytes, and there are no files to map.
- **Like ossutil** is a [program](../../xtask/bench/like_ossutil.go) that reads as `ossutil cp -r` does with its defaults. No package
  registry has ossutil, and neither Debian nor PyPI has ossfs.
- **llama.cpp** starts and answers a request.

Other measurements: [starting during the download, and the learned order](overlap.md), [a model of a large machine](large.md), [slow and small disks](disk.md), [compressed layers](layers.md), [cold starts of vLLM and transformers](starts.md), [the cost of a trace](trace.md), [a short read during a load](reads.md), [TCP with a queue and loss](tcp.md), [several NICs](nics.md), [disk and memory](places.md), [warm starts](warm.md), [a share](share.md), [many nodes](cluster.md).
";

/// A measured column and its heading.
type Headed<'a> = (String, &'a Measured);

/// The whole page.
pub(super) fn text(results: &Results) -> String {
    let missing = COLUMNS.iter().filter(|column| results.column(column.name).is_none());
    let missing: Vec<_> = missing.map(|column| format!("`{}`", column.name)).collect();
    let missing =
        if missing.is_empty() { String::new() } else { format!("Not measured: {}.\n\n", missing.join(", ")) };
    format!("# How long until a model can be used?\n\n{}{missing}{METHOD}", tables(results))
}

/// The tables of the measured columns, and their machines.
pub(super) fn tables(results: &Results) -> String {
    let (mut used, mut loaded) = (Vec::new(), Vec::new());
    for column in &COLUMNS {
        let Some(measured) = results.column(column.name) else { continue };
        let (table, what) = match column.goal {
            Goal::Read(..) => (&mut used, "files are read: "),
            Goal::LlamaAnswers => (&mut used, "llama.cpp answers: "),
            Goal::Loaded(..) => (&mut loaded, ""),
        };
        table.push((format!("{what}{}", measured.setting), measured));
    }
    let seconds = |cell: &Cell| seconds(cell.seconds.iter().copied());
    let mut text = String::new();
    if !used.is_empty() {
        let rows = tool_rows(&used, Tool::label, seconds) + &fact_rows(&used);
        text += &format!("## Until a program has used the model\n\n{}{rows}\n", head("seconds until", &used));
    }
    if !loaded.is_empty() {
        let rows = tool_rows(&loaded, |tool| tool.name().to_owned(), seconds) + &fact_rows(&loaded);
        text += &format!(
            "## Until the files of a distant store are in memory\n\n{}{rows}\n",
            head("seconds", &loaded)
        );
        let memory = |cell: &Cell| cell.memory_mib.map_or("-".to_owned(), |mib| mib.to_string());
        let rows = tool_rows(&loaded, |tool| tool.name().to_owned(), memory);
        text += &format!("{}{rows}\n", head("peak memory of the process, MiB", &loaded));
    }
    let mut machines = BTreeMap::<_, Vec<_>>::new();
    for (_, column) in used.iter().chain(&loaded) {
        machines.entry(&column.machine).or_default().push(format!("`{}`", column.name));
    }
    for (machine, names) in machines {
        text += &format!("The machine of {}:\n\n{machine}\n", names.join(", "));
    }
    text
}

fn head(corner: &str, columns: &[Headed<'_>]) -> String {
    let headings: String = columns.iter().map(|(heading, _)| format!(" {heading} |")).collect();
    format!("| {corner} |{headings}\n|---|{}\n", "---|".repeat(columns.len()))
}

fn row(name: &str, columns: &[Headed<'_>], cell: impl Fn(&Measured) -> Option<String>) -> String {
    let cells = columns.iter().map(|(_, column)| format!(" {} |", cell(column).as_deref().unwrap_or("-")));
    format!("| {name} |{}\n", cells.collect::<String>())
}

/// A row for each tool that takes part in one of the columns.
fn tool_rows(
    columns: &[Headed<'_>],
    name: impl Fn(Tool) -> String,
    figure: impl Fn(&Cell) -> String,
) -> String {
    let mut tools: Vec<_> =
        columns.iter().flat_map(|(_, column)| &column.cells).map(|cell| cell.tool).collect();
    tools.sort();
    tools.dedup();
    tools.into_iter().map(|tool| row(&name(tool), columns, |column| column.cell(tool).map(&figure))).collect()
}

fn fact_rows(columns: &[Headed<'_>]) -> String {
    let rounds = |column: &Measured| column.cells.iter().map(|cell| cell.seconds.len()).max().unwrap_or(0);
    row("the link alone", columns, |column| column.link_seconds.map(|seconds| format!("{seconds:.1}")))
        + &row("column, rounds", columns, |column| Some(format!("`{}`, {}", column.name, rounds(column))))
        + &row("date, load average", columns, |column| Some(format!("{}, {}", column.date, column.load)))
}

/// The median of these times, with the fastest and the slowest one. A tool without times has failed.
pub(super) fn seconds(times: impl Iterator<Item = f64>) -> String {
    match sorted(times).as_slice() {
        [] => "failed".to_owned(),
        [only] => format!("{only:.1}"),
        all @ [fastest, .., slowest] => format!("{:.1} ({fastest:.1}-{slowest:.1})", median(all)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::results::tests::measured;

    #[test]
    fn tables_show_medians_single_rounds_and_failures() {
        let mut results = Results::default();
        let cells: [(_, &[_]); 3] =
            [(Tool::S5cmd, &[9.0]), (Tool::AgentDownload, &[3.0, 1.0, 2.0]), (Tool::Crt, &[])];
        results.insert(measured("distant-cdn", &cells));
        let page = text(&results);
        let rows = "| ossc-agent download | 2.0 (1.0-3.0) |\n| s5cmd | 9.0 |\n| AWS CRT | failed |\n\
                    | the link alone | 1.0 |\n| column, rounds | `distant-cdn`, 3 |\n";
        assert!(page.contains(rows), "{page}");
        assert!(page.contains("The machine of `distant-cdn`:\n\n- processor: one\n"), "{page}");
        assert!(page.contains(
            "Not measured: `near-files`, `near-https`, `distant-30ms`, `distant-100ms`, `distant-gig"
        ));
    }
}
