//! The tables of the comparison in docs/bench/README.md. Pure functions, without I/O.

use super::columns::{COLUMNS, Goal};
use super::contenders::Tool;
use super::results::{Cell, Measured, Results};
use super::table::{median, sorted};

/// A measured column and its heading.
type Headed<'a> = (String, &'a Measured);

/// The section of the page.
pub(super) fn text(results: &Results) -> String {
    let missing = COLUMNS.iter().filter(|column| results.column(column.name).is_none());
    let missing: Vec<_> = missing.map(|column| format!("`{}`", column.name)).collect();
    let missing =
        if missing.is_empty() { String::new() } else { format!("Not measured: {}.\n\n", missing.join(", ")) };
    format!("## How long until a model can be used?\n\n{}{missing}", tables(results))
}

/// The tables of the measured columns.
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
        text +=
            &format!("### Until a program has used the model\n\n{}{rows}\n", head("seconds until", &used));
    }
    if !loaded.is_empty() {
        let rows = tool_rows(&loaded, |tool| tool.name().to_owned(), seconds) + &fact_rows(&loaded);
        text += &format!(
            "### Until the files of a distant store are in memory\n\n{}{rows}\n",
            head("seconds", &loaded)
        );
        let memory = |cell: &Cell| cell.memory_mib.map_or("-".to_owned(), |mib| mib.to_string());
        let rows = tool_rows(&loaded, |tool| tool.name().to_owned(), memory);
        text += &format!("{}{rows}\n", head("peak memory of the process, MiB", &loaded));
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
        + &row("[conditions](#machines)", columns, |column| Some(column.conditions()))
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
        assert!(page.contains("| [conditions](#machines) | Z80, 2026-01-02, 1 % busy |\n"), "{page}");
        assert!(page.contains(
            "Not measured: `near-files`, `near-https`, `distant-30ms`, `distant-100ms`, `distant-gig"
        ));
    }
}
