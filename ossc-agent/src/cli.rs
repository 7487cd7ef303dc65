//! Parses the command line of `ossc-agent`, and runs the requested command.
//!
//! With a subcommand, as in `ossc-agent run vllm serve MODEL`, a submodule does the work. Without a subcommand, the
//! submodule `agent` does.
//!
//! This module sets up logging, and turns the outcome into an exit status. All other decisions are made in the crate
//! `config` and in the modules `agent` and `run`.

mod agent;
mod agent_options;
mod cache;
mod connector;
mod csi;
mod doctor;
mod download;
mod elevate;
mod exit;
mod help;
mod hide;
mod install;
mod keeper;
mod logging;
mod manifest;
mod manual;
mod message;
mod order;
mod peers;
mod reference;
mod run;
mod signatures;
mod status;
mod supervise;
mod trace;
mod verify;
mod warm;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use ossc_config::Flags;
use ossc_sys::privileges;

pub use exit::Exit;
pub use reference::reference;

/// Start an inference server while its model is still downloading
///
/// `run` needs no privileges. Without a command, the agent is a service and needs root: the files appear in the model
/// directory at once, and each program that reads them waits only for the bytes that it needs. The service runs until
/// SIGTERM or SIGINT, or as long as the PROGRAM after `--`. With --pid or --cgroup, it asks sudo itself.
#[derive(Debug, Parser)]
#[command(name = "ossc-agent", version, after_long_help = exit::HELP)]
#[command(args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(flatten)]
    flags: Flags,

    #[command(subcommand)]
    task: Option<CliCommand>,
}

/// The subcommands. Without one, the program loads a model.
#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Start a program while its model downloads, as any user
    ///
    /// The program runs as you, with your environment. Known engines and clients of Hugging Face start at once. Other
    /// programs start at once with `--ld-preload on` or with --sudo; otherwise they start after the download.
    ///
    /// For example: ossc-agent run vllm serve s3://my-bucket/qwen3
    Run(Box<run::Run>),
    /// Only download a model or one object, as any user
    ///
    /// A file appears under its name when it is complete and its checksum matches. Existing files are compared
    /// instead of fetched again, and an interrupted download resumes. An agent that is started later
    /// for the same directory uses the files as they are.
    Download(Box<download::Download>),
    /// List and remove the models that `run` has cached from object stores
    ///
    /// OSSC_CACHE_DIR sets the location of the cache, and OSSC_CACHE_SIZE its budget. Models from a hub are in the
    /// cache of its client: see `hf cache`.
    #[command(subcommand)]
    Cache(cache::Cache),
    /// Install or remove the library that replaces the OSS Connector
    ///
    /// A program with LD_PRELOAD=/usr/local/lib/libossc_preload.so, ENABLE_CONNECTOR=1, OSS_PATH and MODEL_DIR then
    /// starts as with `ossc-agent run --in-memory`. The packages run these commands.
    #[command(subcommand)]
    Connector(connector::Connector),
    /// Copy this program into a directory, for example from a pod's init container
    Install(install::Install),
    /// Explain why a start is slow, and show which bytes a program reads
    Trace(trace::Trace),
    /// Create certificates for nodes that share blocks
    #[command(subcommand)]
    Peers(peers::Peers),
    /// Check what a command needs: store, disk, memory and kernel
    ///
    /// Put `doctor` before `run` or `download`. It loads nothing and starts no program, and its exit status is 1 only if
    /// that command would fail. With only settings, it checks an agent for root, and a load without privileges for other
    /// users.
    ///
    /// For example: ossc-agent doctor run vllm serve s3://my-bucket/qwen3
    Doctor(Box<doctor::arguments::Doctor>),
    /// Show, export, import or forget learned read orders
    Order(order::Order),
    /// Compare the files of a model with their source
    Verify(Box<verify::Verify>),
    /// Sign and check the hashes with which peers verify blocks
    #[command(subcommand)]
    Manifest(manifest::Manifest),
    /// Show the progress of a load and its waiting readers
    Status(status::Status),
    /// Stop a load; waiting readers get errors, fetched bytes are kept
    Cancel(status::Cancel),
    /// Move files to the front of a running load
    Prefetch(status::FileSelector),
    /// Free the space of unused files; the next reader fetches them again
    Evict(status::FileSelector),
    /// Hide incomplete files of model directories that no agent serves, so that no program reads zeros from them
    Hide(hide::Hide),
    /// Read any files from the disk into the page cache
    Warm(warm::Warm),
    /// Run the agent, and restart it when it dies; for use as PID 1 of a container
    Supervise(supervise::Supervise),
    /// Hold the readers of a node while containers with agents are replaced; for use as a service of its own
    Keeper(keeper::Keeper),
    /// Provide models as volumes on a Kubernetes node; the Helm chart runs these commands
    Csi(csi::Csi),
    /// Write the manual pages and the shell completions, for packages
    Manual(manual::Manual),
    /// The process that sudo starts
    #[command(hide = true)]
    Elevate,
    /// A process that `run` starts beside its program
    #[command(hide = true, name = crate::run::loader::SUBCOMMAND)]
    RunHelper(run::Helper),
}

/// Turns the error about a mistyped subcommand into an error that suggests a similar subcommand.
///
/// Clap makes no such suggestion here, because `ossc-agent` also accepts a program after `--`. So this function parses
/// the mistyped word again, with a definition that has only the subcommands.
fn suggest_subcommand(error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidArg) else { return error };
    let only_subcommands = clap::Command::new("ossc-agent").subcommands(command().get_subcommands().cloned());
    match only_subcommands.try_get_matches_from(["ossc-agent", typed]) {
        Err(new_error) if new_error.get(ContextKind::SuggestedSubcommand).is_some() => new_error,
        _ => error,
    }
}

/// The clap definition of the command line, from which manuals and completions are generated.
#[must_use]
pub fn command() -> clap::Command {
    help::grouped(Cli::command())
}

/// Runs the program with this process's arguments, and returns the exit status for `main`.
#[must_use]
pub fn run() -> Exit {
    // An Azure URL may contain a secret, the shared access signature. Every user can read a command line, so the
    // process re-executes itself with such signatures redacted.
    signatures::hide();
    // If tokio cannot spawn a thread, exit instead of waiting forever.
    exit::exit_at_thread_limit();
    // The plugins that /etc/nsswitch.conf names would crash a statically linked C library.
    ossc_sys::nss::disable_nss_modules();
    // Grow the table of descriptors now. Once there are threads, each growth would stall them.
    ossc_sys::process::reserve_fd_table();
    // The parent process may have blocked SIGTERM, and this process would then never stop.
    if let Err(source) = ossc_sys::signals::unblock() {
        return exit::from_system_error("unblock signals", source, exit::NO_LOG_ON_STDERR);
    }

    // Error messages quote `arguments`, in which the signatures are redacted. Only the parser sees the full URLs.
    let arguments = crate::run::caller::arguments();
    let typed = signatures::restore(arguments.clone());
    // Strip literal quotes from the values of options. `run` is exempt, because the arguments of the user's program
    // must stay unchanged, and no `--` marks where those arguments begin.
    let is_run = arguments.get(1).is_some_and(|first| first == "run");
    let full_arguments = if is_run { typed.clone() } else { ossc_config::unquote_values(typed.clone()) };
    let matches = help::abridged(command()).try_get_matches_from(full_arguments);
    let parsed = matches.and_then(|matches| Cli::from_arg_matches(&matches)).or_else(|error| {
        let doctor = doctor::arguments::with_command(&typed, error)?;
        Ok(Cli { flags: Flags::default(), task: Some(CliCommand::Doctor(Box::new(doctor))) })
    });
    let cli = match parsed {
        Ok(cli) => cli,
        Err(error) => return run::suggest_for(&suggest_subcommand(error), &arguments, &command()),
    };

    let handles_secrets =
        matches!(cli.task, Some(CliCommand::Download(_) | CliCommand::Doctor(_) | CliCommand::Verify(_)));
    if handles_secrets && let Err(source) = privileges::set_nondumpable() {
        return exit::from_system_error("exclude memory from core dumps", source, exit::NO_LOG_ON_STDERR);
    }
    match cli.task {
        Some(task) => task.run(),
        None => agent::run(&cli.flags, &arguments),
    }
}

impl CliCommand {
    fn run(self) -> Exit {
        match self {
            Self::Run(run) => run.run(),
            Self::Elevate => elevate::run(),
            Self::RunHelper(helper) => helper.run(),
            Self::Download(download) => download.run(),
            Self::Cache(cache) => cache.run(),
            Self::Connector(connector) => connector.run(),
            Self::Install(install) => install.run(),
            Self::Doctor(doctor) => doctor::run(*doctor),
            Self::Order(order) => order.run(),
            Self::Peers(peers) => peers.run(),
            Self::Trace(trace) => trace.run(),
            Self::Verify(verify) => verify.run(),
            Self::Manifest(manifest) => manifest.run(),
            Self::Status(status) => status.run(),
            Self::Cancel(cancel) => cancel.run(),
            Self::Prefetch(files) => files.prefetch(),
            Self::Evict(files) => files.evict(),
            Self::Hide(hide) => hide.run(),
            Self::Warm(warm) => warm.run(),
            Self::Supervise(supervise) => supervise.run(&command()),
            Self::Keeper(keeper) => keeper.run(),
            Self::Csi(csi) => csi.run(),
            Self::Manual(manual) => manual.run(command()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_and_a_command_need_no_task_and_tasks_no_flags() {
        Cli::command().debug_assert();
        let parse =
            |line: &str| Cli::try_parse_from(["ossc-agent"].into_iter().chain(line.split_whitespace()));
        let command = parse("--pid 7 -- order show -x").unwrap();
        assert_eq!(
            (command.task.is_none(), command.flags.command),
            (true, ["order", "show", "-x"].map(Into::into).to_vec())
        );
        assert!(parse("").unwrap().task.is_none());
        assert!(parse("order show --json").unwrap().task.is_some());
        assert!(parse("order forget --state-dir /s --all").unwrap().task.is_some());
        assert!(parse("trace --path /m --format html --output f -- cat /m/x").unwrap().task.is_some());
        assert!(parse("trace cat -n --path").is_ok() && parse("trace --pth x cat").is_err());
        let Some(CliCommand::Supervise(passed)) = parse("supervise --pid 7 -- order -x").unwrap().task else {
            panic!()
        };
        assert_eq!(passed.arguments, ["--pid", "7", "--", "order", "-x"]);
        // As an agent starts its keeper.
        let started = "keeper --model-dir /m --log-level debug --log-format json --log-path /var/log/ossc";
        std::assert_matches!(parse(started).unwrap().task, Some(CliCommand::Keeper(_)));
        for wrong in
            ["order", "order forget", "--pid 7 order show", "show", "trace", "trace --path x --ready true"]
        {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_mistyped_subcommand_gets_a_suggestion() {
        let suggest = |typed| suggest_subcommand(Cli::try_parse_from(["ossc-agent", typed]).unwrap_err());
        assert!(suggest("stauts").to_string().contains("'status'"));
        assert!(suggest("--stauts").to_string().contains("unexpected argument"));
    }
}
