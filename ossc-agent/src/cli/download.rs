//! `ossc-agent download`: parses the arguments, and prints a summary of the result.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use serde_json::json;

use super::agent_options::{agent_options, has_log_file};
use super::exit::{self, Exit};
use super::message::{print_all, print_message, print_result};
use super::verify;
use crate::agent::download::StopSignals;
use crate::agent::{self, Outcome};
use crate::url_cache;
use ossc_base::{ByteSize, error_chain};
use ossc_config::{AccessFlags, Config, Environment, Flags, LogLevel, Subcommand};
use ossc_doctor::{CommandForecast, Fate, ModelForecast};
use ossc_fetch::LoadProgress;
use ossc_load::download::{Download as Downloaded, Target};
use ossc_load::update::Preview;
use ossc_load::{Place, Purpose, unverified_note};
use ossc_origin::Observers;
use ossc_sys::privileges;

/// The ids of the flags that the help of `download` shows, although subcommands normally hide them.
///
/// The help also shows the flags for peers (other nodes that load the same model) and for access to the store.
const FLAGS_SHOWN_IN_HELP: [&str; 14] = [
    "no_fsync",
    "keep_edited",
    "force_update",
    "vcpus",
    "workers",
    "bandwidth_limit",
    "request_tries",
    "log_format",
    "audit_path",
    "otlp",
    "http",
    "http_remote",
    "http_host",
    "insecure",
];

/// The options for a process that stays with the readers of a model, which a download does not.
const OPTIONS_FOR_READERS: [&str; 3] = ["--state-dir", "--disk-copy", "--peers-linger"];

/// Arguments of `ossc-agent download`.
#[derive(Debug, Args)]
#[command(mut_args = adjust_help)]
pub(super) struct Download {
    /// hf://ORG/NAME, ms://ORG/NAME, s3://BUCKET/PREFIX/, oss://..., gs://..., az://..., oci://..., the path of a directory, or one object
    source: String,

    /// Directory for the files [default: for a hub its cache, for one object the current directory, otherwise the
    /// last name in SOURCE, with its tag]. For one object, this may also be a file name with its extension
    #[arg(conflicts_with = "model_dir")]
    dir: Option<PathBuf>,

    /// Download into the cache in which `ossc-agent run vllm serve SOURCE` finds the model
    #[arg(long, conflicts_with_all = ["dir", "model_dir", "from", "dry_run"])]
    cache: bool,

    /// With --cache, also load the files of a store that engines do not read, such as checkpoints and other formats
    #[arg(long = "all-files", requires = "cache")]
    has_all_files: bool,

    /// Like --all-files, but if those files cannot be loaded, warn and load the model without them
    #[arg(long = "try-all-files", requires = "cache")]
    tries_all_files: bool,

    /// Print the progress and the result as JSON lines
    #[arg(long, conflicts_with = "dry_run")]
    json: bool,

    /// Print only errors, and the directory at the end
    #[arg(short, long, conflicts_with_all = ["json", "dry_run"])]
    quiet: bool,

    /// Print the files that would be fetched and removed, and change nothing
    #[arg(long)]
    dry_run: bool,

    /// Same as --credentials anonymous
    #[arg(long, conflicts_with = "credentials")]
    no_sign_request: bool,

    /// Accepted for users of `aws s3 cp`; a folder is always downloaded recursively
    #[arg(long = "recursive", hide = true)]
    _recursive: bool,

    #[command(flatten)]
    access: AccessFlags,
}

/// Decides whether the help of `download` shows a flag; clap calls this function for each flag.
fn adjust_help(flag: clap::Arg) -> clap::Arg {
    let id = flag.get_id().as_str();
    match id {
        "from" => flag.help("Another bucket with files of the same model (repeatable)"),
        "model_dir" => flag.hide(true),
        _ => {
            let is_peer_flag = id.starts_with("peers_") && id != "peers_linger_sec";
            let is_hidden = flag.is_hide_set() && !FLAGS_SHOWN_IN_HELP.contains(&id) && !is_peer_flag;
            flag.hide(is_hidden)
        }
    }
}

impl Download {
    /// Whether the source is a URL, and not a path.
    pub(super) fn has_url(&self) -> bool {
        self.source.contains("://")
    }

    /// Turns the arguments into the flags of a load, and the kind of its target.
    fn settings(&self) -> Result<(Flags, Target), Unusable> {
        let given = self.access.0.clone();
        if let Some(unusable) = unusable_option(&given) {
            return Err(unusable);
        }

        let dir = self.dir.clone().or(given.model_dir);
        let target = match dir {
            Some(_) => Target::Path,
            None if self.cache => Target::Cache,
            None => Target::Unnamed,
        };
        let level = if self.quiet {
            LogLevel::Error
        } else if io::stderr().is_terminal() {
            // A terminal shows a progress bar, which replaces the informational lines.
            LogLevel::Warn
        } else {
            LogLevel::Info
        };
        let flags = Flags {
            from: std::iter::once(self.source.clone()).chain(given.from).collect(),
            model_dir: dir,
            credentials: if self.no_sign_request { Some("anonymous".to_owned()) } else { given.credentials },
            subcommand: Subcommand::Download,
            in_cache: self.cache,
            all_files: self.has_all_files || self.tries_all_files,
            log_level: Some(given.log_level.unwrap_or(level)),
            ..given
        };
        Ok((flags, target))
    }

    fn extra_files(&self) -> ExtraFiles {
        if self.tries_all_files && !self.has_all_files { ExtraFiles::Optional } else { ExtraFiles::Required }
    }

    /// Tells `doctor` what the subcommand would do.
    pub(super) fn forecast(&self) -> CommandForecast {
        let name = "ossc-agent download";
        let (flags, target) = match self.settings() {
            Ok(settings) => settings,
            Err(unusable) => return CommandForecast::refused(name, &unusable),
        };

        match ossc_engines::resolve(&flags, &Environment::from_process()) {
            Ok(config) => forecast(name, config, target, self.extra_files()),
            Err(error) => CommandForecast::refused(name, &error),
        }
    }

    /// Runs the subcommand.
    pub(super) fn run(self) -> Exit {
        let started = Instant::now();
        let (flags, target) = match self.settings() {
            Ok(settings) => settings,
            Err(unusable) => return exit::with_message(format_args!("{unusable}"), Exit::USAGE),
        };

        let config = match verify::resolve_config(&flags) {
            Ok(config) => config,
            Err(exit) => return exit,
        };

        // The secrets are now in `config`. Wipe them from the environment, so that /proc/PID/environ no longer shows
        // them.
        privileges::wipe_env_vars(&ossc_config::secret_variables());
        if self.dry_run {
            let preview = agent::download::block_on(async {
                let place = Place::Download(target);
                let plan = ossc_load::plan(&config, Purpose::Inspect, place, Observers::default()).await?;
                Ok(plan.preview().await)
            });
            return preview.map_or_else(|error| exit::report(&error, exit::LOG_ON_STDERR), print_preview);
        }

        // How to show the progress. `None` selects the usual progress bar or log lines.
        let show: Option<fn(&LoadProgress)> = if self.json {
            Some(|progress| print_json(progress, None))
        } else if self.quiet {
            Some(|_| {})
        } else {
            None
        };
        let result = match &config.run.url_cache {
            // With `--cache`, the files go where `ossc-agent run` looks for them.
            Some(cache) if self.extra_files() == ExtraFiles::Optional => {
                url_cache::download::try_all_files(&config, cache, show)
            }
            Some(cache) => url_cache::download::download(&config, cache, show),
            // `config` serves twice: as the settings for monitoring, and as the description of the load.
            None => agent::download::download(&config, &config, target, show),
        };

        match result {
            Ok((Outcome::Complete, downloaded)) if self.json => {
                print_json(&downloaded.progress, Some(&downloaded.model_dir.to_string_lossy()));
                Exit::SUCCESS
            }
            Ok((Outcome::Complete, downloaded)) if self.quiet => {
                print_result(format_args!("{}", downloaded.model_dir.display()));
                Exit::SUCCESS
            }
            Ok((outcome, downloaded)) => {
                print_summary(outcome, &downloaded, started);
                Exit::from(outcome)
            }
            Err(error) => exit::report(&error, exit::LOG_ON_STDERR),
        }
    }
}

/// Whether a download into the cache needs the selected files that engines do not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExtraFiles {
    Required,
    /// It goes on without them if it cannot get them.
    Optional,
}

/// Tells `doctor` what a download with this configuration would do. `name` is the command in the report.
pub(super) fn forecast(
    name: &'static str,
    mut config: Config,
    target: Target,
    extra_files: ExtraFiles,
) -> CommandForecast {
    // The audit log records only the requests of loads.
    config.audit_path = None;

    let result = match &config.run.url_cache {
        Some(cache) if extra_files == ExtraFiles::Optional => {
            url_cache::forecast::try_all_files(&config, cache)
        }
        Some(cache) => url_cache::forecast::download(&config, cache),
        None => agent::download::block_on(async {
            Ok(ossc_load::download::forecast::<StopSignals>(&config, target).await?)
        }),
    };
    let fate = result.map_or_else(|error| Fate::Fails(error_chain(&error)), Fate::Provided);

    let spec = match &config.run.url_cache {
        Some(cache) => url_cache::download::with_weights(&config, cache.weights.clone()),
        None => config.load,
    };
    let model = ModelForecast { spec, warnings: config.warnings, fate, start: None, has_agent: false };
    CommandForecast { name, program: None, models: Ok(vec![model]) }
}

/// An option that a download cannot obey.
#[derive(Debug, thiserror::Error)]
#[error("a download cannot take {option}; hint: {advice}")]
struct Unusable {
    option: &'static str,
    /// What to do instead.
    advice: &'static str,
}

/// Finds the first such option on the command line. Variables and the configuration file are not checked, because they
/// may be meant for the node's agent.
fn unusable_option(flags: &Flags) -> Option<Unusable> {
    let (option, advice) = if !flags.command.is_empty() {
        ("a PROGRAM", "`ossc-agent run` starts one")
    } else if has_log_file(flags) {
        ("--log-path", "redirect its standard error")
    } else if flags.in_memory {
        ("--in-memory", "name a directory on a tmpfs, such as /dev/shm")
    } else {
        let given = flags.given_options();
        let later = OPTIONS_FOR_READERS.into_iter().filter(|option| given.iter().any(|name| name == option));
        let option = agent_options(flags).chain(later).next()?;
        (option, "leave it out, or load with `sudo ossc-agent --from URL --model-dir DIR`")
    };
    Some(Unusable { option, advice })
}

/// Prints the result of `--dry-run`, and fails if the download would be refused.
fn print_preview(Preview { fetched, removed, refusal }: Preview) -> Exit {
    for (name, size) in &fetched {
        print_result(format_args!("fetch {name} ({})", ByteSize(*size)));
    }
    for name in removed.iter().flatten() {
        print_result(format_args!("remove {name}"));
    }

    let removed = match removed {
        Some(names) => format!(", {} to remove", names.len()),
        None => "; only unpacking tells which files would go".to_owned(),
    };
    print_result(format_args!("dry run: {} to fetch{removed}", fetched.len()));

    match refusal {
        Some(refusal) => exit::report(&refusal.into(), exit::LOG_ON_STDERR),
        None => Exit::SUCCESS,
    }
}

/// Prints the progress as a JSON line. Only the last line of a complete download names the directory.
fn print_json(progress: &LoadProgress, model_dir: Option<&str>) {
    let line = json!({"ready": progress.present(), "total": progress.total, "model_dir": model_dir});
    // Ignore an error, because the reader may have closed the pipe.
    print_all(format!("{line}\n")).ok();
}

/// Prints the last line of a download: its size and duration, or how to resume it.
fn print_summary(outcome: Outcome, downloaded: &Downloaded, started: Instant) {
    let Downloaded { model_dir, progress, unverified, .. } = downloaded;
    if outcome != Outcome::Complete {
        return print_message("interrupted; hint: run the same command again to resume the download");
    }

    let dir = model_dir.display();
    let fetched = ByteSize(progress.fetched);
    let size = ByteSize(progress.total);
    let time = started.elapsed().as_secs_f64();
    let files = if progress.files.total == 1 {
        "1 file".to_owned()
    } else {
        format!("{} files", progress.files.total)
    };
    let note = unverified_note(*unverified);
    print_result(format_args!("{dir}: {files}, {size}; fetched {fetched} in {time:.1} s{note}"));
}
