//! Bench: seconds until a model can be used, with the agent and with other tools.
//!
//! It measures the selected `columns`, in which the tools of `contenders` take turns. After each column, `quotes` writes
//! the results and all pages that follow from them.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};
use xtask::server::{Dialect, Server, Settings};
use xtask::{cmd, setup};

use super::columns::{COLUMNS, Column, Goal, describe_files};
use super::contenders::{Run, Timing, Tool};
use super::engines::Engine;
use super::memory::MemoryReserve;
use super::mount::{Mount, TMPFS_OPTIONS};
use super::quotes::{self, MIN_ROUNDS};
use super::reader::{self, Reader};
use super::results::{Cell, Measured, Results};
use super::{Args, PREFIX, Workload, agent, compile, page, select, turns};
use crate::bench_pages::Conditions;

/// `--quick` divides the size of the models by this.
pub(super) const QUICK_DIVISOR: u64 = 8;
/// A tool that takes this many times as long as the fastest one is so far behind that more rounds tell nothing.
const FAR_BEHIND: f64 = 2.0;
/// Rounds with a near store. The processors set the pace there, and rounds differ by more than the fastest tools do.
const NEAR_ROUNDS: usize = 21;

/// What all columns share.
struct Comparison<'a> {
    args: &'a Args,
    reader: Reader,
    /// Folder of the Python packages with tools.
    packages: PathBuf,
    /// Directories on the disk and in memory.
    disk: &'a Path,
    memory: Mount,
}

/// The model of a column.
struct Model {
    /// Names of the files.
    files: Vec<String>,
    bytes: u64,
    /// Short description for the heading.
    size: String,
    engine: Option<Engine>,
}

/// The columns whose names begin with one of `names`, or all.
pub(super) fn columns(names: &[String]) -> Result<Vec<&'static Column>> {
    select(&COLUMNS, |column| column.name, names)
}

/// Measures these columns and returns their tables.
pub(super) fn report(args: &Args, conditions: &Conditions, scratch: &Path) -> Result<String> {
    let packages = setup::contenders()?;
    compile("like_ossutil.go")?;
    let memory = Mount::tmpfs(scratch.join("memory"), TMPFS_OPTIONS)?;
    let comparison = Comparison { args, reader: Reader::compile()?, packages, disk: scratch, memory };
    let mut measured = Results::default();
    for column in columns(&args.columns)? {
        let began = Instant::now();
        let result = comparison.measure(column, conditions)?;
        eprintln!("{} took {} s", column.name, began.elapsed().as_secs());
        quotes::publish_column(conditions, result.clone())?;
        measured.insert(result);
    }
    Ok(page::tables(&measured))
}

impl Comparison<'_> {
    fn measure(&self, column: &Column, conditions: &Conditions) -> Result<Measured> {
        let model = self.model(column.goal)?;
        let is_selected = |tool: &&Tool| self.args.tool.is_empty() || self.args.tool.contains(tool);
        let cell = |&tool| Cell { tool, seconds: Vec::new(), memory_mib: None };
        let mut cells: Vec<Cell> = column.tools.iter().filter(is_selected).map(cell).collect();
        let mut servers: Vec<Server> = Vec::new();
        for dialect in cells.iter().map(|cell| cell.tool.dialect()) {
            if servers.iter().all(|server| server.dialect() != dialect) {
                servers.push(self.server(column, &model, dialect)?);
            }
        }
        let run = |tool: Tool, is_checked| {
            let server = servers.iter().find(|server| server.dialect() == tool.dialect());
            self.run(column, &model, server.ok_or_else(|| anyhow::anyhow!("no server"))?, tool, is_checked)
        };
        // The first run after a pause is slower, unless a link sets the pace.
        if let Some(first) = cells.first().filter(|_| column.path.link_rate == 0) {
            run(first.tool, false)?;
        }
        let rounds = match self.args.rounds {
            Some(rounds) => rounds as usize,
            None if self.args.quick => 1,
            None if column.path.link_rate == 0 => NEAR_ROUNDS,
            None => MIN_ROUNDS,
        };
        let mut remaining: Vec<usize> = (0..cells.len()).collect();
        for round in 0..rounds {
            for turn in turns(round, remaining.len()) {
                let cell = &mut cells[remaining[turn]];
                let name = format!("{}, round {}, {}", column.name, round + 1, cell.tool.name());
                match run(cell.tool, round == 0) {
                    Ok(Timing { seconds, max_rss }) => {
                        eprintln!("{name}: {seconds:.2} s");
                        cell.seconds.push((seconds * 1e3).round() / 1e3);
                        cell.memory_mib = cell.memory_mib.max(max_rss.map(|bytes| bytes.div_ceil(1 << 20)));
                    }
                    Err(error) => {
                        eprintln!("{name} failed: {error:#}");
                        cell.seconds.clear();
                    }
                }
            }
            let loaders = cells.iter().filter(|cell| cell.tool != Tool::Cached);
            let fastest = loaders.map(Cell::median).fold(f64::INFINITY, f64::min);
            remaining.retain(|&index| {
                let cell = &cells[index];
                let is_begun = round > 0 || quotes::is_quoted(column.name, cell.tool);
                let is_kept = self.args.rounds.is_some() || is_begun && round + 1 < MIN_ROUNDS;
                !cell.seconds.is_empty() && (is_kept || cell.median() <= FAR_BEHIND * fastest)
            });
        }
        let link = column.path.link_rate;
        Ok(Measured {
            name: column.name.to_owned(),
            setting: format!("{}, {}", model.size, column.path.describe()),
            link_seconds: (link > 0).then(|| (model.bytes * 1000 / link) as f64 / 1e3),
            machine: conditions.processor.clone(),
            date: conditions.date.clone(),
            load: conditions.load(),
            cells,
        })
    }

    fn model(&self, goal: Goal) -> Result<Model> {
        let engine = match goal {
            Goal::Read(files, bytes) | Goal::Loaded(files, bytes) => {
                let file_bytes = if self.args.quick { bytes / QUICK_DIVISOR } else { bytes };
                let workload = Workload { files, file_bytes, connections: 0 };
                let size = describe_files(files, file_bytes);
                return Ok(Model { files: workload.names(), bytes: workload.bytes(), size, engine: None });
            }
            Goal::LlamaAnswers => Engine::llama(self.disk.join("bucket"))?,
        };
        engine.read_into_page_cache()?;
        // The warm-up: it also reads the programs of the engine from the disk.
        reader::run(&mut engine.command(&engine.bucket.join(PREFIX)))?;
        let size = format!("{:.1} GB", engine.bytes as f64 / 1e9);
        Ok(Model { files: engine.files.clone(), bytes: engine.bytes, size, engine: Some(engine) })
    }

    fn server(&self, column: &Column, model: &Model, dialect: Dialect) -> Result<Server> {
        let tls = column.path.tls.then(|| self.disk.join(format!("ca-{dialect:?}.pem")));
        let mut settings = Settings { dialect, tls, ..column.path.settings() };
        if let Some(engine) = &model.engine {
            settings.directory = Some(engine.bucket.clone());
        } else {
            // A repository has no other files than those of the model.
            let prefix = if dialect == Dialect::HuggingFace { "" } else { PREFIX };
            let object = |file| (format!("{prefix}{file}"), model.file_bytes());
            settings.synthetic = model.files.iter().map(object).collect();
        }
        Server::start(&settings)
    }

    /// Runs a tool once, in empty directories. With `is_checked`, files that no program reads are read afterwards.
    fn run(
        &self,
        column: &Column,
        model: &Model,
        server: &Server,
        tool: Tool,
        is_checked: bool,
    ) -> Result<Timing> {
        let read = |directory: &Path| {
            let files: Vec<_> = model.files.iter().map(|file| directory.join(file)).collect();
            self.reader.command("once", &files)
        };
        let user = |directory: &Path| {
            model.engine.as_ref().map_or_else(|| read(directory), |engine| engine.command(directory))
        };
        let is_load = matches!(column.goal, Goal::Loaded(..));
        let place = if is_load || tool == Tool::AgentInMemory { self.memory.path() } else { self.disk };
        let work = tempfile::tempdir_in(place)?;
        // The files of earlier runs are gone. The page cache stays, so that no tool reads its programs from the disk.
        cmd::run_quietly(&mut Command::new("sync"))?;
        let _reserve = MemoryReserve::fill(model.bytes)?;
        let run = Run {
            server,
            agent: &agent::release_build(),
            files: &model.files,
            file_bytes: model.file_bytes(),
            packages: &self.packages,
            work: work.path(),
        };
        let (timing, done) = if is_load {
            let timing = run.load(tool)?;
            (timing, is_checked.then(|| reader::run(&mut read(&run.model_dir()))).transpose()?)
        } else {
            let cached = model.engine.as_ref().map(|engine| engine.bucket.join(PREFIX));
            let (timing, done) = run.load_and_use(tool, &user, cached.as_deref())?;
            (timing, Some(done))
        };
        let bytes = done.and_then(|done| done.bytes).unwrap_or(model.bytes);
        ensure!(bytes == model.bytes, "{bytes} bytes were read instead of {}", model.bytes);
        work.close()?;
        Ok(timing)
    }
}

impl Model {
    /// Size of each file, if they are synthetic.
    fn file_bytes(&self) -> u64 {
        self.bytes / self.files.len().max(1) as u64
    }
}
