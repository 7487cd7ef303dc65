//! `ossc-agent cache`: lists and removes the models in a user's cache.
//!
//! When ossc loads a URL such as `s3://bucket/model` for a user, it keeps each version of the model in that user's
//! cache. The command shows these versions as entries, from all of the cache's roots.
//!
//! Results go to standard output, errors to standard error. `run/url_cache/entries.rs` accesses the files.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::path::PathBuf;

use clap::Subcommand;
use serde_json::{Value, json};

use super::exit::{self, Exit};
use super::message::{print_all, print_result};
use crate::agent::is_whole_in_memory;
use crate::run::url_cache::entries::{self, Entry};
use ossc_base::{ByteSize, error_chain};
use ossc_config::{Environment, UrlCache};
use ossc_modeldir::has_user_files;

/// Subcommands of `ossc-agent cache`.
#[derive(Debug, Subcommand)]
pub(super) enum Cache {
    /// List each version of each URL with its size, last use and state
    #[command(alias = "list")]
    Ls {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Remove models, except for those in use
    Rm {
        /// A URL for all its versions, or the folder of one version
        #[arg(value_name = "MODEL", required = true)]
        models: Vec<String>,

        /// Print what would be removed, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Remove interrupted downloads and earlier versions, except for those in use
    Prune {
        /// Print what would be removed, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Print the directory in which new models are cached
    Dir,
}

impl Cache {
    /// Runs the subcommand.
    pub(super) fn run(self) -> Exit {
        let roots = match roots() {
            Ok(roots) => roots,
            Err(exit) => return exit,
        };
        let mut entries = entries::list(&roots);

        match self {
            // There is always a first root, and new models go there.
            Self::Dir => print_result(roots[0].display()),
            Self::Ls { json: false } => print_table(&entries),
            Self::Ls { json: true } => {
                let list = Value::from_iter(entries.iter().map(as_json));
                if let Err(error) = print_all(format!("{list:#}\n")) {
                    return exit::output_error(&error);
                }
            }
            Self::Rm { models, dry_run } => {
                let is_cached = |name: &str| entries.iter().any(|entry| entry.has_name(name));
                if let Some(unknown) = models.iter().find(|name| !is_cached(name)) {
                    let text = format!(
                        "the cache has no model {unknown}; hint: `ossc-agent cache ls` lists its models"
                    );
                    return exit::with_message(text, Exit::USAGE);
                }
                entries.retain(|entry| models.iter().any(|name| entry.has_name(name)));
                return remove(&entries, dry_run);
            }
            Self::Prune { dry_run } => {
                entries.sort_by_key(|entry| Reverse(entry.last_listed));
                // Reduce `entries` to those that should be removed. The versions of one model form a *series*, whose
                // newest complete version must stay. The newest entries come first, so `insert` returns true for
                // exactly that version.
                let mut seen_series = HashSet::new();
                entries.retain(|entry| {
                    let is_newest_complete = entry.is_complete && seen_series.insert(entry.series.clone());
                    !is_newest_complete && !entry.is_in_use
                });
                return remove(&entries, dry_run);
            }
        }
        Exit::SUCCESS
    }
}

/// The newest model directory of a URL, for `status`.
pub(super) fn model_dir_of(url: &str) -> Option<PathBuf> {
    let roots = UrlCache::roots(&Environment::from_process()).ok()?;
    let newest = entries::list(&roots).into_iter().find(|entry| entry.has_name(url))?;
    Some(newest.model_dir)
}

fn roots() -> Result<Vec<PathBuf>, Exit> {
    UrlCache::roots(&Environment::from_process()).map_err(|error| exit::with_message(error, Exit::USAGE))
}

/// Removes the entries, and continues after an entry that cannot be removed.
fn remove(entries: &[Entry], is_dry_run: bool) -> Exit {
    let mut exit = Exit::SUCCESS;
    let verb = if is_dry_run { "would remove" } else { "removed" };
    for entry in entries {
        let model = format!("{} ({}) in {}", entry.url, ByteSize(entry.bytes), entry.model_dir.display());
        let exception = if has_user_files(&entry.model_dir) {
            ", except for the files that you have added or changed"
        } else {
            ""
        };

        let result = if is_dry_run { entry.check_unused() } else { entry.remove() };
        match result {
            Ok(()) => print_result(format!("{verb} {model}{exception}")),
            Err(error) => {
                exit =
                    exit::with_message(format!("cannot remove {model}: {}", error_chain(&error)), Exit::LOCAL)
            }
        }
    }
    exit
}

/// Whether the entry's programs can read the whole model from memory, although it is incomplete on the disk.
fn is_in_memory(entry: &Entry) -> bool {
    if entry.is_complete || !entry.is_in_use {
        return false;
    }
    ossc_load::runtime().is_ok_and(|runtime| runtime.block_on(is_whole_in_memory(&entry.model_dir)))
}

fn as_json(entry: &Entry) -> Value {
    json!({
        "url": entry.url,
        "model_dir": entry.model_dir.to_string_lossy(),
        "bytes": entry.bytes,
        // `.0` omits the fractions of a second.
        "last_used": format!("{:.0}", entry.last_used),
        "complete": entry.is_complete && !entry.is_modified,
        "modified": entry.is_modified,
        "in_memory": is_in_memory(entry),
        "in_use": entry.is_in_use,
    })
}

fn print_table(entries: &[Entry]) {
    let width = entries.iter().map(|entry| entry.url.len()).max().unwrap_or(0);
    let print_row = |[url, size, used, state, folder]: [&str; 5]| {
        print_result(format!("{url:width$}  {size:>10}  {used:20}  {state:18}  {folder}"));
    };

    print_row(["URL", "SIZE", "LAST USE", "STATE", "FOLDER"]);
    for entry in entries {
        let state = if entry.is_modified {
            "modified"
        } else if entry.is_complete {
            "complete"
        } else if is_in_memory(entry) {
            "in memory"
        } else {
            "incomplete"
        };
        let usage = if entry.is_in_use { ", in use" } else { "" };
        print_row([
            &entry.url,
            &ByteSize(entry.bytes).to_string(),
            &format!("{:.0}", entry.last_used),
            &format!("{state}{usage}"),
            &entry.model_dir.to_string_lossy(),
        ]);
    }
}
