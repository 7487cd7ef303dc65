//! Selects and groups what `--help` and `ossc-agent help` show.
//!
//! ossc has too many options and commands to show at once, so there are three levels of detail:
//! - `-h` and `--help` fit one screen, and have what most people type.
//! - `ossc-agent help [COMMAND]` adds the options that operators use, under headings, and the exit statuses.
//! - The reference, the manual pages and the shell completions show everything. They add the tuning options, and the
//!   commands that only systemd units and container images call.
//!
//! All levels use [`grouped`], which adds the headings. The first two levels also use [`abridged`], which hides the
//! rest.

use std::fmt::Write as _;

use clap::{Arg, ArgAction, Command};

use super::exit;

/// Commands in `--help`.
const MAIN_COMMANDS: [&str; 7] = ["run", "download", "trace", "status", "doctor", "verify", "cache"];
/// Commands that `ossc-agent help` adds.
const MORE_COMMANDS: [&str; 7] = ["prefetch", "evict", "cancel", "warm", "order", "peers", "manifest"];

/// The download options that a command's `--help` shows: clap's id for each option, and its short help text.
const MAIN_OPTIONS: [(&str, &str); 5] = [
    ("from", "The model: hf://, ms://, s3://, oss://, gs:// or a path"),
    ("model_dir", "Where the files go [default for a hub: its cache]"),
    ("endpoint", "Address of the object store"),
    ("include", "Load only these files; --exclude leaves files out"),
    ("config", "Read settings from a JSON file"),
];

/// A heading and the ids of its options, separated by spaces.
struct Group {
    heading: &'static str,
    /// The options that `ossc-agent help` shows.
    shown: &'static str,
    /// The options that only the reference shows.
    hidden: &'static str,
}

const GROUPS: [Group; 8] = [
    Group {
        heading: "Source",
        shown: "exclude region offline",
        hidden: "model_version addressing path_style cname signature_version request_payer",
    },
    Group { heading: "Credentials", shown: "credentials credentials_file profile", hidden: "ecs_role" },
    Group {
        heading: "Files",
        shown: "exit_when_complete no_fsync keep_edited force_update in_memory",
        hidden: "copy_dir disk_copy state_dir fsync no_warm expire_time_sec memory_budget block_size",
    },
    Group { heading: "Observed processes", shown: "pids cgroups", hidden: "no_observe" },
    Group {
        heading: "Network",
        shown: "origin_proxy ca_file nics bandwidth_limit",
        hidden: "vcpus workers origin_max_rate",
    },
    Group {
        heading: "Failures",
        shown: "reader_timeout_sec",
        hidden: "on_change request_timeout_sec request_tries retry_pause_sec takeover_deadline_sec restart_deadline_sec",
    },
    Group {
        heading: "Logs and metrics",
        shown: "log_level log_format http",
        hidden: "log_path audit_path http_remote http_host otlp",
    },
    Group {
        heading: "Peers",
        shown: "peers_listen peers_seeds peers_psk_file",
        hidden: "peers_ca peers_cert peers_key insecure peers_advertise peers_cluster peers_node peers_zone \
                 peers_gbps peers_serve_rate peers_serve_slots peers_linger_sec peers_manifest peers_manifest_key",
    },
];

const EXAMPLES: &str = "\
Examples:
  ossc-agent run vllm serve Qwen/Qwen3-8B
  ossc-agent run llama-server -m s3://my-bucket/qwen3.gguf
  ossc-agent download s3://my-bucket/qwen3/ ~/qwen3
  ossc-agent --from URL --model-dir DIR --pid N   # or --cgroup PATH; asks sudo";
const USAGE: &str = "\
ossc-agent run [OPTIONS] PROGRAM [ARGS]...
       ossc-agent [OPTIONS] [-- PROGRAM [ARGS]...]
       ossc-agent COMMAND [OPTIONS]";
const MORE: &str = "`ossc-agent help` has the agent's options, more commands and the exit statuses.";
const REFERENCE: &str = "All options: `man ossc-agent`, or docs/reference/cli.md.";

/// Whether the command loads a model, and so takes the download options such as `--from`.
pub(super) fn loads(command: &Command) -> bool {
    has_argument(command, "from")
}

fn has_argument(command: &Command, id: &str) -> bool {
    command.get_arguments().any(|arg| arg.get_id() == id)
}

/// Puts the download options under their headings, in this command and in its subcommands.
pub(super) fn grouped(command: Command) -> Command {
    let mut command = command.mut_subcommands(grouped);
    if !loads(&command) {
        return command;
    }

    // The main options stay under clap's default heading.
    let main = MAIN_OPTIONS.iter().map(|(id, _)| (*id, None));
    let others = GROUPS.iter().flat_map(|group| {
        let ids = group.shown.split_whitespace().chain(group.hidden.split_whitespace());
        ids.map(|id| (id, Some(group.heading)))
    });

    // Positions start at 100, so that the options specific to this command are listed first.
    //
    // Clap orders the headings by the first option that was defined under each. `mut_arg` makes an option the last one
    // defined, so this loop also puts the headings in the order of `GROUPS`.
    for (position, (id, heading)) in main.chain(others).enumerate() {
        if has_argument(&command, id) {
            command = command.mut_arg(id, |arg| arg.help_heading(heading).display_order(100 + position));
        }
    }
    command
}

/// Shortens the help of the command and its subcommands for the first two levels. The accepted arguments do not change.
pub(super) fn abridged(command: Command) -> Command {
    let main = listing(&command, "Commands", &MAIN_COMMANDS);
    let more = listing(&command, "More commands", &MORE_COMMANDS);

    // The two levels should list different commands, but clap has only one list for both. So hide clap's list, and
    // supply the two lists as introductory texts.
    let command = command.mut_subcommands(|subcommand| abridged_options(subcommand).hide(true));

    // Clap's own `--help` would print the second level.
    let help = Arg::new("help").short('h').long("help").action(ArgAction::HelpShort).global(true);

    // The options without a command are those of the agent.
    abridged_options(command)
        .mut_args(|arg| arg.hide_short_help(true))
        .mut_arg("command", |arg| arg.hide(true))
        .disable_help_flag(true)
        .arg(help.help("Print help; `ossc-agent help COMMAND` has more").display_order(usize::MAX))
        .override_usage(USAGE)
        .help_template("{about-with-newline}\n{before-help}{all-args}{after-help}")
        .before_help(format!("{EXAMPLES}\n\n{main}"))
        .before_long_help(format!("{EXAMPLES}\n\nUsage: {USAGE}\n\n{main}\n\n{more}"))
        .after_help(MORE)
        .after_long_help(format!("{}\n\n{REFERENCE}", exit::HELP))
}

/// Formats a heading, and below it one line for each of the named subcommands.
fn listing(command: &Command, heading: &str, names: &[&str]) -> String {
    let mut text = format!("{heading}:");
    for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
        let about = subcommand.get_about().map(ToString::to_string).unwrap_or_default();
        // Writing to a String cannot fail.
        write!(text, "\n  {:9} {about}", subcommand.get_name()).ok();
    }
    text
}

/// Shortens or hides the help of the download options, in this command and in its subcommands.
fn abridged_options(command: Command) -> Command {
    let mut command = command.mut_subcommands(abridged_options);
    if !loads(&command) {
        return command;
    }
    if command.get_after_long_help().is_none() {
        command = command.after_long_help(REFERENCE);
    }

    // The subcommands are recognized by an argument that only they have. `download` takes its model as the positional
    // argument `source`, so its `--help` omits `--from`.
    let is_download = has_argument(&command, "source");
    // The short help of `run` shows `--on-disk`, so it also shows the opposite option, `--in-memory`.
    let is_run = has_argument(&command, "on_disk");

    command.mut_args(|arg| match arg.get_id().as_str() {
        "from" if is_download => arg.hide_short_help(true),
        "in_memory" if is_run => {
            let long = arg.get_help().cloned().unwrap_or_default();
            arg.long_help(long).help("Load the model into memory")
        }
        _ => abridged_option(arg),
    })
}

/// Decides where an option appears: with a short text in `--help`, only in `ossc-agent help`, or in neither.
fn abridged_option(arg: Arg) -> Arg {
    let id = arg.get_id().as_str();
    // `contains` is only a quick first test, and would also match a part of a longer id.
    let is_listed_in = |ids: &str| ids.contains(id) && ids.split_whitespace().any(|listed| listed == id);
    if let Some((_, short)) = MAIN_OPTIONS.iter().find(|(main, _)| *main == id) {
        let long = arg.get_help().cloned().unwrap_or_default();
        arg.long_help(long).help(*short)
    } else if GROUPS.iter().any(|group| is_listed_in(group.shown)) {
        arg.hide_short_help(true)
    } else if GROUPS.iter().any(|group| is_listed_in(group.hidden)) {
        arg.hide(true)
    } else {
        arg
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{command, reference};

    /// What a terminal of 80 columns shows for these arguments.
    fn shown(line: &str) -> String {
        let words = std::iter::once("ossc-agent").chain(line.split_whitespace());
        let error = abridged(command()).term_width(80).try_get_matches_from(words).unwrap_err();
        assert_eq!(error.kind(), clap::error::ErrorKind::DisplayHelp, "{line}: {error}");
        error.to_string()
    }

    #[test]
    fn each_option_of_a_load_has_one_place() {
        let groups =
            GROUPS.iter().flat_map(|group| [group.shown, group.hidden]).flat_map(str::split_whitespace);
        let mut listed: Vec<_> = MAIN_OPTIONS.iter().map(|(id, _)| *id).chain(groups).collect();
        let command = command();
        let options = command.get_arguments().filter(|arg| !arg.is_positional());
        let mut options: Vec<_> = options.map(|arg| arg.get_id().as_str()).collect();
        listed.sort_unstable();
        options.sort_unstable();
        assert_eq!(listed, options);
    }

    #[test]
    fn each_short_help_fits_one_screen() {
        let first = shown("--help");
        assert_eq!(shown("-h"), first);
        assert!(first.lines().count() <= 24, "{first}");
        assert!(["\n  trace ", "--pid", "--cgroup"].iter().all(|word| first.contains(word)), "{first}");
        for name in MAIN_COMMANDS {
            assert!(first.contains(&format!("\n  {name} ")), "{name}: {first}");
        }
        for below in command().get_subcommands() {
            let text = shown(&format!("{} --help", below.get_name()));
            assert!(text.lines().count() <= 30, "{text}");
        }
    }

    #[test]
    fn the_examples_come_first_and_the_agents_options_one_step_further() {
        let (first, further) = (shown("--help"), shown("help"));
        assert!(first.lines().nth(3).is_some_and(|line| line.starts_with("  ossc-agent run ")), "{first}");
        for word in ["--endpoint <", "--pid <", "\nExit status:"] {
            assert!(!first.contains(word) && further.contains(word), "{word}");
        }
    }

    #[test]
    fn the_short_help_of_run_has_both_places_and_no_sidecar() {
        let text = shown("run --help");
        assert!(text.contains("--in-memory") && text.contains("--on-disk"), "{text}");
        assert!(!text.contains("--sidecar") && shown("help run").contains("--sidecar"), "{text}");
    }

    #[test]
    fn tuning_and_plumbing_are_in_the_reference_only() {
        let (long, reference) = (shown("help"), reference(crate::cli::command()));
        for word in ["--pid <", "--cgroup <", "\n  trace ", "\nPeers:", "\nExit status:"] {
            assert!(long.contains(word) && reference.contains(word), "{word}");
        }
        for word in ["--block-size <", "--peers-zone <", "\n  keeper ", "\n  supervise "] {
            assert!(!long.contains(word) && reference.contains(word), "{word}");
        }
        assert!(shown("help keeper").contains("--socket"));
    }
}
