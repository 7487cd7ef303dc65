//! `ossc-agent order`: shows, exports, imports and forgets learned read orders.
//!
//! ossc records in which order a program reads the byte ranges of a model. The next load downloads the ranges in that
//! learned order, so that the program waits less. The recorded [runs](ossc_order::Run) are kept for each model and for
//! each command that has read it. Exporting them lets another node benefit from its first load on.
//!
//! With `--starts`, the subcommands work on the [start records](ossc_order::StartRecord) of the programs of
//! `ossc-agent run` instead.
//!
//! This command only reads and writes the stored files, so no load needs to be running. Results go to standard output,
//! and errors to standard error.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, Read, stdin};
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::exit::Exit;
use super::message::{print_all, print_error, print_message};
use ossc_base::text::{printable, to_utf_8};
use ossc_base::{BlockSize, ByteRange, ByteSize, Layout};
use ossc_config::{Environment, Flags};
use ossc_order::{AccessStep, ModelId, PlanFileError, PlanStore, RecordedRuns, Run, StartRecord};

/// Maximum size of an imported file, in bytes. `PlanStore` does not load larger files.
const MAX_IMPORT: u64 = 64 << 20;
/// The path that stands for standard input or standard output.
const STANDARD_STREAM: &str = "-";

/// Arguments of `ossc-agent order`.
#[derive(Debug, Args)]
pub(super) struct Order {
    #[command(subcommand)]
    task: OrderCommand,

    /// Use this user's records of what the programs of `run` read at startup; MODEL is then an ID or the end of a
    /// command, such as 'vllm serve'
    #[arg(long, global = true, conflicts_with_all = ["state_dir", "config"])]
    starts: bool,

    /// State directory, which holds the learned orders [env: OSSC_STATE_DIR] [default: /var/lib/ossc]
    #[arg(long, value_name = "DIR", global = true)]
    state_dir: Option<PathBuf>,

    /// JSON configuration file to read the state directory from
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum OrderCommand {
    /// List the models and commands with a learned order; with MODEL, also show the order that the next load will use
    Show {
        /// ID of the model, a prefix of its ID, or oss://BUCKET/PREFIX/
        model: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Write the learned orders of a model to a file, for `import` on another node
    Export {
        /// ID of the model, a prefix of its ID, or oss://BUCKET/PREFIX/
        model: String,
        /// Output file; - is standard output
        #[arg(default_value = STANDARD_STREAM)]
        file: PathBuf,
    },
    /// Import a file that `export` wrote; it replaces the orders of the same commands for the same model
    Import {
        /// File to import; - is standard input
        file: PathBuf,
    },
    /// Forget the learned orders of a model
    Forget {
        /// ID of the model, a prefix of its ID, or oss://BUCKET/PREFIX/
        #[arg(required_unless_present = "all")]
        model: Option<String>,
        /// Forget only the order of this command, as `show` names it
        #[arg(long, value_name = "NAME", requires = "model")]
        command: Option<String>,
        /// Forget the orders of all models
        #[arg(long, conflicts_with = "model")]
        all: bool,
    },
}

/// Why a subcommand failed.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Config(#[from] ossc_config::Error),
    #[error(transparent)]
    PlanStore(#[from] ossc_order::Error),
    #[error("there is no learned order for '{0}'; hint: `ossc-agent order show` lists the learned orders")]
    Unknown(String),
    #[error("'{0}' matches several models; hint: use an ID that `ossc-agent order show` lists")]
    Ambiguous(String),
    #[error(
        "cannot find a directory for this user's records; hint: set HOME or XDG_STATE_HOME to a directory that this \
         user owns"
    )]
    NoHome,
    #[error("cannot {what} {}", path.display())]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot import {}", path.display())]
    Import { path: PathBuf, source: PlanFileError },
}

impl Order {
    /// Runs the subcommand.
    pub(super) fn run(self) -> Exit {
        match self.perform(&Environment::from_process()) {
            Ok(()) => Exit::SUCCESS,
            Err(error) => {
                print_error(ossc_base::error_chain(&error));
                match error {
                    Error::Config(_) | Error::Unknown(_) | Error::Ambiguous(_) | Error::NoHome => Exit::USAGE,
                    Error::PlanStore(_) | Error::Io { .. } | Error::Import { .. } => Exit::INTERNAL,
                }
            }
        }
    }

    fn perform(self, env: &Environment) -> Result<(), Error> {
        if self.starts {
            return perform_on_starts(self.task);
        }

        let flags = Flags { state_dir: self.state_dir, config: self.config, ..Flags::default() };
        let store = PlanStore::new(&ossc_config::state_dir(&flags, env)?);
        match self.task {
            OrderCommand::Show { model, json } => {
                let known = load(&store, model.as_deref())?;
                let with_order = model.is_some();
                let output = text(&known, with_order, json);
                write(Path::new(STANDARD_STREAM), output.as_bytes())
            }
            OrderCommand::Export { model, file } => {
                let id = select(&store, &model)?;
                let orders = store.load(&id)?.ok_or(Error::Unknown(model))?;
                write(&file, &orders.encode())
            }
            OrderCommand::Import { file } => {
                let text = read(&file)?;
                let imported =
                    RecordedRuns::parse(&text).map_err(|source| Error::Import { path: file, source })?;
                // Merge into the model's existing orders. If there are none, or if they cannot be read, start from the
                // imported orders.
                let mut orders = match store.load(&imported.id()) {
                    Ok(Some(existing)) => existing,
                    Ok(None) | Err(_) => imported.clone(),
                };
                orders.import(imported);
                Ok(store.save(&orders)?)
            }
            OrderCommand::Forget { model: Some(model), command, .. } => forget(&store, model, command),
            // clap allows the model to be missing only with `--all`.
            OrderCommand::Forget { model: None, .. } => {
                for id in &store.list()? {
                    store.remove(id)?;
                }
                Ok(())
            }
        }
    }
}

/// Forgets all orders of a model, or only the order of one `command`. A file without any order is removed.
fn forget(store: &PlanStore, model: String, command: Option<String>) -> Result<(), Error> {
    let id = select(store, &model)?;
    let Some(command) = command else { return Ok(store.remove(&id)?) };
    let mut orders = store.load(&id)?.ok_or(Error::Unknown(model))?;
    let removed = orders.commands.remove(&command);
    if removed.is_none() {
        return Err(Error::Unknown(command));
    }
    if orders.commands.is_empty() { Ok(store.remove(&id)?) } else { Ok(store.save(&orders)?) }
}

fn read(path: &Path) -> Result<Vec<u8>, Error> {
    let failed = |source| Error::Io { what: "read", path: path.to_owned(), source };
    let source: Box<dyn Read> = if path == Path::new(STANDARD_STREAM) {
        Box::new(stdin())
    } else {
        Box::new(File::open(path).map_err(failed)?)
    };

    let mut text = Vec::new();
    source.take(MAX_IMPORT).read_to_end(&mut text).map_err(failed)?;
    Ok(to_utf_8(&text).into_owned())
}

fn write(path: &Path, text: &[u8]) -> Result<(), Error> {
    let written =
        if path == Path::new(STANDARD_STREAM) { print_all(text) } else { std::fs::write(path, text) };
    written.map_err(|source| Error::Io { what: "write", path: path.to_owned(), source })
}

/// Finds the model that `text` refers to, by its URL or by a prefix of its id.
///
/// Fails unless exactly one model matches. A damaged file is still found by its id, so that it can be deleted.
fn select(store: &PlanStore, text: &str) -> Result<ModelId, Error> {
    let is_url = text.contains("://");
    let is_match = |id: &ModelId| {
        if is_url {
            store.load(id).is_ok_and(|orders| orders.is_some_and(|orders| orders.source == text))
        } else {
            !text.is_empty() && id.as_str().starts_with(text)
        }
    };

    let mut matches = store.list()?.into_iter().filter(is_match);
    match (matches.next(), matches.next()) {
        (Some(id), None) => Ok(id),
        (Some(_), Some(_)) => Err(Error::Ambiguous(text.to_owned())),
        (None, _) => Err(Error::Unknown(text.to_owned())),
    }
}

/// Runs a subcommand on the start records (`--starts`).
fn perform_on_starts(task: OrderCommand) -> Result<(), Error> {
    let store = crate::run::readahead::start_records().ok_or(Error::NoHome)?;
    // Returns the command line of the program that a record belongs to.
    let command = |id: &ModelId| {
        store.load_start(id).ok().flatten().map_or("(damaged)".into(), |record| record.command)
    };

    // Selects records by their id or by the end of their command, or all records if no text is given.
    let select = |text: Option<&String>| -> Result<Vec<ModelId>, Error> {
        let mut ids = store.list()?;
        let Some(text) = text else { return Ok(ids) };

        ids.retain(|id| !text.is_empty() && (id.as_str() == text || command(id).ends_with(text.as_str())));
        if ids.is_empty() {
            return Err(Error::Unknown(text.clone()));
        }
        Ok(ids)
    };

    match task {
        OrderCommand::Show { model, json } => {
            for id in &select(model.as_ref())? {
                let object = serde_json::json!({"id": id.as_str(), "command": command(id)});
                let line =
                    if json { format!("{object}\n") } else { format!("{id}  {}\n", printable(&command(id))) };
                write(STANDARD_STREAM.as_ref(), line.as_bytes())?;
            }
            Ok(())
        }
        OrderCommand::Export { model, file } => match &select(Some(&model))?[..] {
            [id] => write(&file, &store.load_start(id)?.ok_or(Error::Unknown(model))?.encode()),
            _ => Err(Error::Ambiguous(model)),
        },
        OrderCommand::Import { file } => {
            let parsed = StartRecord::parse(&read(&file)?);
            let record = parsed.map_err(|source| Error::Import { path: file, source })?;
            Ok(store.save_start(&record)?)
        }
        OrderCommand::Forget { model, command: named, .. } => {
            // Remove the records that match both arguments. An argument that is not given matches every record.
            let by_model = select(model.as_ref())?;
            let by_command = select(named.as_ref())?;
            for id in &by_model {
                if by_command.contains(id) {
                    store.remove(id)?;
                }
            }
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests;

/// Loads the orders of one model, or of all models. When loading all, a damaged file is reported and skipped.
fn load(store: &PlanStore, model: Option<&str>) -> Result<Vec<RecordedRuns>, Error> {
    if let Some(model) = model {
        return Ok(store.load(&select(store, model)?)?.into_iter().collect());
    }

    let mut known = Vec::new();
    for id in store.list()? {
        match store.load(&id) {
            Ok(Some(orders)) => known.push(orders),
            Ok(None) => {}
            Err(error) => print_message(ossc_base::error_chain(&error)),
        }
    }
    Ok(known)
}

/// The `version` field of the JSON output. It is raised when a field changes its meaning or is removed.
const JSON_VERSION: u32 = 1;
/// The number of digits of an id that are shown. This many tell models apart in practice.
const SHORT_ID_DIGITS: usize = 12;

/// Describes the learned orders of these models.
///
/// With `with_order`, the text also lists the ranges in the order that the next load would use. That order is merged
/// from the recorded runs.
fn text(known: &[RecordedRuns], with_order: bool, as_json: bool) -> String {
    if as_json {
        let models: Vec<Value> = known.iter().map(|orders| model_json(orders, with_order)).collect();
        return format!("{:#}\n", json!({ "version": JSON_VERSION, "models": models }));
    }

    let mut text = String::new();
    if known.is_empty() {
        text.push_str("no order has been learned yet\n");
    }
    for orders in known {
        // Writing to a string cannot fail.
        model_table(&mut text, orders, with_order).ok();
    }
    text
}

/// Writes a table with a row for each command that has read the model.
fn model_table(out: &mut String, orders: &RecordedRuns, with_order: bool) -> std::fmt::Result {
    let id = orders.id();
    let short = id.as_str().get(..SHORT_ID_DIGITS).unwrap_or(id.as_str());
    let size = orders.size();
    writeln!(
        out,
        "{short}  {}  {} files, {}",
        printable(&orders.source),
        orders.files.len(),
        ByteSize(size)
    )?;

    let width =
        orders.commands.keys().map(|name| name.chars().count()).max().unwrap_or(0).max("COMMAND".len());
    writeln!(out, "  {:width$}  RUNS  LAST              TOUCHED", "COMMAND")?;
    for (name, runs) in &orders.commands {
        let Some(last) = runs.first() else { continue };
        // The share of the model that the last run has read. An empty model counts as fully read.
        let percent = last.bytes().saturating_mul(100).checked_div(size).unwrap_or(100);
        let when = time(last);
        let touched = ByteSize(last.bytes());
        writeln!(out, "  {name:width$}  {:4}  {when}  {touched} ({percent} %)", runs.len())?;
    }

    if with_order {
        for (name, runs) in &orders.commands {
            writeln!(out, "\n  order of {name}")?;
            for (key, range) in merged(orders, runs) {
                writeln!(out, "  {:>15} .. {:<15}  {}", range.start(), range.end(), printable(key))?;
            }
        }
    }
    Ok(())
}

fn model_json(orders: &RecordedRuns, with_order: bool) -> Value {
    let command = |(name, runs): (&String, &Vec<Run>)| {
        let mut entry = json!({
            "command": name,
            "runs": runs.len(),
            "last_started_ms": runs.first().map(|run| run.started_ms),
            "touched_bytes": runs.first().map(Run::bytes),
        });
        if with_order {
            let order = merged(orders, runs);
            let order = order
                .into_iter()
                .map(|(key, range)| json!({"key": key, "start": range.start(), "end": range.end()}));
            entry["order"] = order.collect();
        }
        entry
    };
    json!({
        "id": orders.id().as_str(),
        "source": orders.source,
        "files": orders.files.len(),
        "bytes": orders.size(),
        "commands": orders.commands.iter().map(command).collect::<Vec<_>>(),
    })
}

/// Merges the runs of the most recently loaded version into one order.
///
/// Returns each range with the key of its object.
fn merged<'a>(orders: &'a RecordedRuns, runs: &[Run]) -> Vec<(&'a str, ByteRange)> {
    // `merge` needs each file's layout, which is its division into blocks.
    let block_size = BlockSize::for_model(orders.size());
    let layouts: Option<Vec<_>> =
        orders.files.iter().map(|(_, size)| Layout::new(*size, block_size)).collect();
    // The runs are stored newest first.
    let newest = runs.first().map(|run| &run.version);
    let runs: Vec<&[AccessStep]> =
        runs.iter().filter(|run| Some(&run.version) == newest).map(|run| run.steps.as_slice()).collect();
    let plan = ossc_order::merge(&layouts.unwrap_or_default(), &runs).into_iter();
    let named = plan.filter_map(|(file, range)| {
        let (key, _) = orders.files.get(file.index())?;
        Some((key.as_str(), range))
    });
    named.collect()
}

/// Formats the time at which a run started, in UTC.
fn time(run: &Run) -> String {
    let time = i64::try_from(run.started_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| "?".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M").to_string())
}
