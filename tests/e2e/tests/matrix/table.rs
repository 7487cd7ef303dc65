//! Reads the manual's table of starts.

use anyhow::{Context, bail, ensure};

use super::cell::{Cell, Entrance, History, Place, Program, SourceKind};

const PAGE: &str = include_str!("../../../../docs/reference/run.md");
/// The entry of a column that matches every value.
const ANY: &str = "any";

/// A row of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Row {
    /// The columns for the command, the source and the place.
    conditions: [&'static str; 3],
    pub(super) outcome: Outcome,
    /// A message that ossc prints, which the row has in double quotes.
    pub(super) message: Option<&'static str>,
}

/// What a first start does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Served { is_at_once: bool, is_in_memory: bool, folder: Folder },
    NotServed,
}

/// Where the program finds the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Folder {
    ModelDir,
    UrlCache,
    HubCache,
    Volume,
}

impl Row {
    /// The first row that matches the cell.
    pub(super) fn of(cell: Cell) -> anyhow::Result<Self> {
        let matches =
            |(column, word): (&str, &str)| column == ANY || column.split(", ").any(|entry| entry == word);
        let fits = |row: &Self| row.conditions.into_iter().zip(words(cell)).all(matches);
        rows()?.into_iter().find(fits).with_context(|| format!("the manual's table has no row for {cell}"))
    }

    fn parse(line: &'static str) -> anyhow::Result<Self> {
        let columns = Vec::from_iter(line.trim_matches('|').split('|').map(str::trim));
        let [command, source, place, starts, files] = columns[..] else { bail!("not five columns") };
        let (files, message) = match files.split_once('"') {
            Some((files, rest)) => (files, rest.split('"').next()),
            None => (files, None),
        };

        let folders = [
            ("`DIR`", Folder::ModelDir),
            ("cache of URLs", Folder::UrlCache),
            ("hub's cache", Folder::HubCache),
            ("volume", Folder::Volume),
        ];
        let outcome = match (starts, folders.iter().find(|(words, _)| files.contains(words))) {
            ("at once" | "after the download", Some(&(_, folder))) => Outcome::Served {
                is_at_once: starts == "at once",
                is_in_memory: files.starts_with("in memory"),
                folder,
            },
            ("never", None) if message.is_some() => Outcome::NotServed,
            _ => bail!("neither a start with a folder, nor none with a message"),
        };

        Ok(Self { conditions: [command, source, place], outcome, message })
    }
}

/// The rows of the table that has five columns.
fn rows() -> anyhow::Result<Vec<Row>> {
    let lines = PAGE.lines().skip_while(|line| *line != "|---|---|---|---|---|").skip(1);
    lines.take_while(|line| line.starts_with('|')).map(|line| Row::parse(line).context(line)).collect()
}

/// What the table calls the values of a cell.
fn words(cell: Cell) -> [&'static str; 3] {
    let command = match (cell.entrance, cell.program) {
        (Entrance::Service, _) => "the service",
        (Entrance::Download, _) => "`download URL DIR`",
        (Entrance::DownloadCache, _) => "`download --cache URL`",
        (Entrance::Python, _) => "Python",
        (Entrance::RunFolder, Program::EngineWithoutLibrary) => "`run --ld-preload off ENGINE DIR`",
        (Entrance::RunFolder, Program::Other) => "`run PROGRAM DIR`",
        (Entrance::RunFolder, Program::OtherWithLibrary) => "`run --ld-preload on PROGRAM DIR`",
        (Entrance::RunFolder, _) => "`run ENGINE DIR`",
        (Entrance::RunUrl, _) => "`run ENGINE URL`",
        (Entrance::RunHub, _) => "`run ENGINE ORG/NAME`",
        (Entrance::Connector, _) => "the Connector's line",
        (Entrance::Volume, _) => "a volume",
    };
    let source = match cell.source {
        SourceKind::Bucket => "a bucket",
        SourceKind::Hub => "a hub",
        SourceKind::Share => "a share",
        SourceKind::Artifact => "raw layers",
        SourceKind::Modelcar => "compressed layers",
    };
    let place = match cell.place {
        Place::Disk => "disk",
        Place::MemoryWithCopy => "memory",
        Place::MemoryWithoutRoom if !cell.has_agent() => "no room",
        Place::MemoryWithoutRoom | Place::CopyDir => "a tmpfs",
    };

    [command, source, place]
}

/// A first start for each command of each row. Fails if a start has no row, or a row decides no start.
pub(super) fn examples() -> anyhow::Result<Vec<Cell>> {
    let mut examples: Vec<(Row, Cell)> = Vec::new();
    for cell in Cell::all().into_iter().filter(|cell| cell.history == History::First) {
        let programs = if cell.entrance == Entrance::RunFolder { Program::ALL } else { &[Program::Engine] };
        let programs = programs.iter().filter(|program| !program.needs_url());
        for cell in programs.map(|&program| Cell { program, ..cell }) {
            let row = Row::of(cell)?;
            let command = words(cell)[0];
            let is_covered =
                examples.iter().any(|(other, example)| *other == row && words(*example)[0] == command);
            if !is_covered {
                examples.push((row, cell));
            }
        }
    }

    for row in rows()? {
        ensure!(examples.iter().any(|(used, _)| *used == row), "this row decides no start: {row:?}");
    }

    Ok(examples.into_iter().map(|(_, cell)| cell).collect())
}
