//! `ossc-agent status`, `cancel`, `prefetch` and `evict`: query and control a running agent. The agent is found by its
//! model directory. Answers go to standard output, errors to standard error.

use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use terminal_size::{Height, Width, terminal_size_of};

use super::cache;
use super::exit::{self, Exit};
use super::message::print_message;
use crate::agent;
use ossc_base::{ByteSize, error_chain};
use ossc_config::{Environment, Flags};
use ossc_status::snapshot::{LoadState, Snapshot};
use ossc_status::{Client, WindowSize};

/// Interval between two queries.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two messages about what is waited for.
const MESSAGE_INTERVAL: Duration = Duration::from_secs(10);
/// Most files in such a message.
const MAX_REFUSED: usize = 10;
/// Moves the cursor to the top left corner, and clears everything below (ECMA-48 CUP and ED).
const REDRAW: &str = "\x1b[H\x1b[J";
/// Clears the whole screen (ED 2), and moves the cursor to the top left corner.
const CLEAR: &str = "\x1b[2J\x1b[H";

/// Selects the agent.
#[derive(Debug, Args)]
pub(super) struct AgentSelector {
    /// Directory of the model [env: MODEL_DIR]
    #[arg(long, value_name = "DIR")]
    model_dir: Option<PathBuf>,

    /// JSON configuration [default: /etc/oss-connector/config.json if there is one]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Arguments of `ossc-agent status`.
#[derive(Debug, Args)]
pub(super) struct Status {
    /// The URL of a model in the cache, in place of --model-dir
    #[arg(conflicts_with = "model_dir")]
    url: Option<String>,

    #[command(flatten)]
    which: AgentSelector,

    /// Print JSON
    #[arg(long)]
    json: bool,

    /// Repeat this every second, until the agent ends
    #[arg(long)]
    watch: bool,

    /// List all files, including complete ones
    #[arg(long)]
    all: bool,

    /// For readiness probes: exit with 0 if the load is in this state, else with 9
    #[arg(long, value_name = "HOW_FAR", conflicts_with_all = ["json", "watch", "all"])]
    ready: Option<ReadyCondition>,

    /// With --ready: wait until the load is in this state, even if its agent has not started yet. Says what it waits for,
    /// and ends with status 10 when only files that cannot be loaded are missing
    #[arg(long, requires = "ready")]
    wait: bool,
}

/// State of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ReadyCondition {
    /// The files can be opened, and readers wait where bytes are missing
    Visible,
    /// Every file is complete, or was complete before it was evicted
    Complete,
}

/// Selects files of a model.
#[derive(Debug, Args)]
pub(super) struct FileSelector {
    #[command(flatten)]
    which: AgentSelector,

    /// Files or directories of the model: their paths, or their names below the model directory
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
}

impl Status {
    /// Runs the subcommand.
    pub(super) fn run(self) -> Exit {
        let Self { url, mut which, json, watch, all, ready, wait } = self;
        match url.map(cache::model_dir_of) {
            Some(Ok(model_dir)) => which.model_dir = Some(model_dir),
            Some(Err(exit)) => return exit,
            None => {}
        }
        with_client(which, async |model_dir, client| {
            if let Some(ready) = ready {
                return check_ready(model_dir, client, ready, wait).await;
            }
            let (mut was_there, mut has_broken_off) = (false, false);
            let is_screen = watch && !json && io::stdout().is_terminal();
            let mut begin = if is_screen { CLEAR } else { "" };
            loop {
                let text = if json {
                    client.json().await.map(|text| format!("{}\n", String::from_utf8_lossy(&text)))
                } else {
                    let window = window_size().filter(|_| is_screen);
                    client.status().await.map(|snapshot| match window {
                        Some(size) => ossc_status::text_for_window(&snapshot, all, size),
                        None => ossc_status::text(&snapshot, all),
                    })
                };
                let text = match text {
                    // An agent removes its socket only if it ends in order.
                    Err(ossc_status::Error::NoAgent { .. }) if was_there || has_broken_off => {
                        return Ok(exit::with_message("the agent has ended", Exit::SUCCESS));
                    }
                    // The agent ended before it had answered; the next query shows how.
                    Err(ossc_status::Error::NoResponse { .. }) if was_there => {
                        was_there = false;
                        has_broken_off = true;
                        tokio::time::sleep(POLL_INTERVAL).await;
                        continue;
                    }
                    text => text?,
                };
                was_there = true;
                let shown = io::stdout().write_all(format!("{begin}{text}").as_bytes());
                if let Err(error) = shown.and_then(|()| io::stdout().flush()) {
                    return Ok(if error.kind() == io::ErrorKind::BrokenPipe {
                        Exit::SUCCESS
                    } else {
                        output_error(&error)
                    });
                }
                if !watch {
                    return Ok(Exit::SUCCESS);
                }
                begin = if is_screen { REDRAW } else { "" };
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
    }
}

/// Size of the terminal that shows the output; `None` if it is not known.
fn window_size() -> Option<WindowSize> {
    let (Width(columns), Height(rows)) = terminal_size_of(io::stdout())?;
    (columns > 0 && rows > 0).then_some(WindowSize { rows: rows.into(), columns: columns.into() })
}

/// Checks whether a load is in this state, once or until it is.
async fn check_ready(
    model_dir: &Path,
    client: &Client,
    ready: ReadyCondition,
    wait: bool,
) -> Result<Exit, ossc_status::Error> {
    use ossc_status::Error::{AgentDied, NoAgent, NoResponse};
    let (mut was_there, mut last_message) = (false, None::<Instant>);
    loop {
        let why = match client.status().await {
            Ok(snapshot) => {
                was_there = true;
                let Some(why) = unready_reason(&snapshot, ready) else { return Ok(Exit::SUCCESS) };
                if wait && is_rest_refused(&snapshot) {
                    return Ok(exit::with_message(why, Exit::MISSING));
                }
                why
            }
            // An agent with --exit-when-complete may end between two queries.
            Err(NoAgent { .. }) if wait && was_there && agent::is_loaded(model_dir) => {
                return Ok(Exit::SUCCESS);
            }
            Err(error @ (NoAgent { .. } | AgentDied { .. } | NoResponse { .. })) if wait => error.to_string(),
            Err(error) => return Err(error),
        };
        if !wait {
            return Ok(exit::with_message(why, Exit::NOT_YET));
        }
        if last_message.is_none_or(|at| at.elapsed() >= MESSAGE_INTERVAL) {
            print_message(format_args!("waiting: {why}"));
            last_message = Some(Instant::now());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Why a load is not in this state; `None` if it is.
fn unready_reason(snapshot: &Snapshot, ready: ReadyCondition) -> Option<String> {
    let Snapshot { bytes, displaced, refused, .. } = snapshot;
    if snapshot.gate_broken {
        return Some("the gate is broken: start the agent again".to_owned());
    }
    if !displaced.is_empty() {
        let named: Vec<_> = displaced.iter().map(|file| format!("{} was {}", file.name, file.what)).collect();
        return Some(format!(
            "{} by another program: start the agent again to load it again",
            named.join(", ")
        ));
    }
    if snapshot.state == LoadState::Complete || ready == ReadyCondition::Visible {
        return None;
    }
    let mut why = format!("not complete: {} of {} are ready", ByteSize(bytes.ready), ByteSize(bytes.total));
    for file in refused.iter().take(MAX_REFUSED) {
        why.push_str(&format!("; {} cannot be fetched: {}", file.name, file.why));
    }
    if let more @ 1.. = refused.len().saturating_sub(MAX_REFUSED) {
        why.push_str(&format!("; and {more} more files"));
    }
    Some(why)
}

/// Whether all files that are missing cannot be fetched.
fn is_rest_refused(snapshot: &Snapshot) -> bool {
    let missing = snapshot.files_total - snapshot.files_complete - snapshot.files_evicted;
    missing > 0 && snapshot.refused.len() as u64 == missing
}

impl AgentSelector {
    /// `ossc-agent cancel`.
    pub(super) fn cancel(self) -> Exit {
        with_client(self, async |_, client| {
            let pid = client.status().await?.agent.pid;
            client.cancel().await?;
            let mut polls = 0;
            while client.status().await.is_ok_and(|snapshot| snapshot.agent.pid == pid) {
                polls += 1;
                if polls == 2 {
                    print_message("waiting: the agent stores on the disk what it has fetched");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(Exit::SUCCESS)
        })
    }
}

impl FileSelector {
    /// `ossc-agent prefetch`.
    pub(super) fn prefetch(mut self) -> Exit {
        // Each request puts its files in front of all others, so the first path comes last.
        self.paths.reverse();
        self.send_requests(
            async |client, name| client.prefetch(name).await.map(|done| (done.files, done.missing_bytes)),
            |files, missing| format!("{files} files are fetched next; {missing} of them are missing\n"),
        )
    }

    /// `ossc-agent evict`.
    pub(super) fn evict(self) -> Exit {
        self.send_requests(
            async |client, name| client.evict(name).await.map(|done| (done.files, done.freed_bytes)),
            |files, freed| format!("{files} files were evicted, {freed} freed\n"),
        )
    }

    /// Sends a request for each path, also after the agent has rejected one. Prints the sums of the files and of the bytes.
    fn send_requests(
        self,
        ask: impl AsyncFn(&Client, &str) -> Result<(u64, u64), ossc_status::Error>,
        summary: fn(u64, ByteSize) -> String,
    ) -> Exit {
        let paths = self.paths;
        with_client(self.which, async |model_dir, client| {
            let names = paths.iter().map(|path| name_in_model_dir(model_dir, path).ok_or(path));
            let names = match names.collect::<Result<Vec<_>, _>>() {
                Ok(names) => names,
                Err(path) => {
                    let text = format!("{} is not in {}", path.display(), model_dir.display());
                    return Ok(exit::with_message(text, Exit::USAGE));
                }
            };
            let (mut done, mut exit) = (Vec::new(), Exit::SUCCESS);
            for name in &names {
                match ask(client, name).await {
                    Err(error @ ossc_status::Error::Rejected(_)) => exit = exit::of_status(&error),
                    result => done.push(result?),
                }
            }
            let sums = done.into_iter().reduce(|sums, one| (sums.0 + one.0, sums.1 + one.1));
            let text = sums.map(|(files, bytes)| summary(files, ByteSize(bytes))).unwrap_or_default();
            Ok(io::stdout().write_all(text.as_bytes()).map_or_else(|error| output_error(&error), |()| exit))
        })
    }
}

/// Converts a path to a name below the model directory. An existing path is resolved; any other relative path is such a
/// name already.
fn name_in_model_dir(model_dir: &Path, path: &Path) -> Option<String> {
    let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let name = match (real(path).strip_prefix(real(model_dir)), path.is_absolute()) {
        (Ok(inside), _) => inside.to_owned(),
        (Err(_), true) => return None,
        (Err(_), false) => path.to_owned(),
    };
    let climbs = name.components().any(|part| part == Component::ParentDir);
    if climbs { None } else { name.into_os_string().into_string().ok() }
}

/// Runs a command with the client of the selected agent.
fn with_client(
    which: AgentSelector,
    ask: impl AsyncFnOnce(&Path, &Client) -> Result<Exit, ossc_status::Error>,
) -> Exit {
    let flags = Flags { model_dir: which.model_dir, config: which.config, ..Flags::default() };
    match ossc_config::model_dir(&flags, &Environment::from_process()) {
        Ok(model_dir) => exit::block_on(async {
            ask(&model_dir, &Client::new(&model_dir)).await.unwrap_or_else(|error| exit::of_status(&error))
        }),
        Err(error) => exit::with_message(error_chain(&error), Exit::USAGE),
    }
}

fn output_error(error: &io::Error) -> Exit {
    exit::with_message(format!("cannot print the result: {error}"), Exit::INTERNAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_becomes_a_name_below_the_model() {
        let name = |path: &str| name_in_model_dir(Path::new("/no/model"), Path::new(path));
        assert_eq!(name("/no/model/a/b"), Some("a/b".to_owned()));
        assert_eq!(name("a/b"), Some("a/b".to_owned()));
        assert_eq!(name("/no/model"), Some(String::new()));
        for other in ["/no/other/a", "../a", "/no/model/../a"] {
            assert_eq!(name(other), None, "{other}");
        }
    }
}
