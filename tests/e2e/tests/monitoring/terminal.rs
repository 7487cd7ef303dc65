//! Tests of the terminal output. The progress bar stays below complete log lines, and the status is redrawn in place.
//! Python's `pty` module provides the terminal and passes on everything that is written to it.

use std::fs::File;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use e2e::agent::{ALL_COMPLETE, Build, FILES_VISIBLE, READER_HELD, TIMEOUT, exit};
use e2e::events::EventLog;
use e2e::eventually::eventually;
use e2e::origin::shards;
use e2e::process::Process;
use e2e::python;
use e2e::scratch::{FileSystem, Scratch, run};
use e2e::test_node::TestNode;
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use oss_server::{Config, Fault, Operation, Rule};
use serde_json::Value;

use crate::{MIB, reader_command};

const LINES_DROPPED: &str = "log_lines_dropped";
const SIZE: u64 = 24 * MIB;
/// Rate limit of the server in bytes per second. It is so low that the bar is drawn several times while a reader waits.
const RATE: u64 = 8_000_000;
/// Python program that runs its arguments in a new terminal, and exits with their status.
const TERMINAL: &str = "
import os, pty, sys
sys.exit(os.waitstatus_to_exitcode(pty.spawn(['sh', '-c', sys.argv[1], *sys.argv[2:]])))
";
/// Shell command that sets the size of the terminal, and executes its arguments.
const SET_TERMINAL_SIZE: &str = "stty columns 100 rows 30 && exec \"$0\" \"$@\"";
/// Its number of lines.
const ROWS: usize = 30;
/// Shell command that prints which words bash completes the last argument to.
const COMPLETE: &str = r#"
source "$0"
function=$(complete -p ossc-agent | sed 's/.*-F \([^ ]*\).*/\1/')
COMP_WORDS=(ossc-agent "$@")
COMP_CWORD=$#
"$function" ossc-agent "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
echo "${COMPREPLY[@]}"
"#;
/// Sequences after which the line is drawn again: return to its start, and erase it.
const ERASE_SEQUENCES: [&str; 2] = ["\r", "\x1b[2K"];
/// Sequence that moves the cursor to the top (console_codes(4)).
const CURSOR_HOME: &str = "\x1b[H";

fn site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config { rate: RATE, ..Config::default() }, shards(1, SIZE))
}

/// Everything that was ever drawn in the line of the bar, oldest first.
fn frames(screen: &str) -> Vec<&str> {
    let parts = screen.split('\n').flat_map(|line| line.split(ERASE_SEQUENCES[0]));
    parts.flat_map(|part| part.split(ERASE_SEQUENCES[1])).collect()
}

#[test]
fn progress_bar_stays_below_complete_log_lines_slow() -> anyhow::Result<()> {
    let site = site()?;
    let python = python::interpreter()?;
    let words = [python.as_os_str(), "-c".as_ref(), TERMINAL.as_ref(), SET_TERMINAL_SIZE.as_ref()];
    let start = site.agent().wrapped_by(words).env("TERM", "xterm");
    // However late the reader starts, it waits for the whole load.
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
    let held = site.origin().server().faults().add(stall);
    let agent = start.arg("--exit-when-complete").spawn()?;
    let wait_for = |name| agent.output().wait_for(name, TIMEOUT, |event| event.line().contains(name));
    wait_for(FILES_VISIBLE)?;
    let reader = reader_command("mmap-private", &site.scratch_dir()).range(0, SIZE).spawn(&site.targets())?;
    wait_for(READER_HELD)?;
    held.release();
    reader.expect_correct(TIMEOUT)?;
    let ended = agent.wait()?;
    ended.expect_status(exit::OK)?;
    let screen = ended.output;
    let frames = frames(&screen);
    let bars: Vec<_> = frames.iter().filter(|frame| frame.contains("/24.00 MiB")).collect();
    ensure!(bars.len() > 2 && bars.first() != bars.last(), "{screen:?}");
    ensure!(bars.iter().any(|bar| bar.contains("1 readers waiting")), "{bars:?}");
    ensure!(bars.iter().all(|bar| bar.chars().count() <= 100), "{bars:?}");
    // A log line that a bar interrupts is not valid JSON.
    let lines: Vec<Value> = frames.iter().filter_map(|frame| serde_json::from_str(frame).ok()).collect();
    let has = |name: &str| lines.iter().any(|line| line["event"] == name);
    ensure!(has(FILES_VISIBLE) && has(ALL_COMPLETE), "{screen:?}");
    let interrupted: Vec<_> =
        frames.iter().filter(|frame| frame.contains('{') && !frame.trim_end().ends_with('}')).collect();
    ensure!(interrupted.is_empty(), "{interrupted:?}");
    // The last bar is erased.
    let last = bars.last().context("a bar")?;
    let after = screen.rsplit_once(**last).map(|(_, after)| after).context("the last bar")?;
    ensure!(ERASE_SEQUENCES.iter().any(|over| after.starts_with(over)), "{after:?}");
    site.verify_files()
}

#[test]
fn log_that_no_program_reads_does_not_stop_a_load_slow() -> anyhow::Result<()> {
    let site = site()?;
    let pipe = site.scratch_dir().join("log");
    mkfifo(&pipe, Mode::S_IRUSR | Mode::S_IWUSR)?;
    // Lets the agent open the pipe, and reads nothing.
    let opener = File::options().read(true).write(true).open(&pipe)?;
    fcntl(&opener, FcntlArg::F_SETPIPE_SZ(4096))?;
    let redirect = format!("exec \"$0\" \"$@\" 2> '{}'", pipe.display());
    let start = site.agent().wrapped_by(["sh", "-c", &redirect]).option("--log-level", "trace");
    let agent = start.spawn()?;
    eventually(|| {
        ensure!(site.targets()[0].path().exists(), "the file is not visible");
        Ok(())
    })?;
    let reader = reader_command("mmap-private", &site.scratch_dir()).range(0, SIZE).spawn(&site.targets())?;
    reader.expect_correct(TIMEOUT)?;

    let log = EventLog::read_from(File::open(&pipe)?);
    drop(opener);
    let dropped = log.wait_for(LINES_DROPPED, TIMEOUT, |event| event.name() == LINES_DROPPED)?;
    ensure!(dropped.field("lines").and_then(Value::as_u64) > Some(0), "{}", dropped.line());
    agent.terminate()?.expect_status(exit::OK)
}

#[test]
fn status_watch_redraws_in_place() -> anyhow::Result<()> {
    let config = Config { rate: RATE, ..Config::default() };
    let site = TestNode::new(FileSystem::Ext4, config, shards(24, MIB))?;
    let agent = site.agent().arg("--exit-when-complete").spawn()?;
    agent.wait_for(FILES_VISIBLE)?;
    let mut command = Command::new(python::interpreter()?);
    command
        .args(["-c", TERMINAL, SET_TERMINAL_SIZE])
        .arg(Build::UnderTest.binary()?)
        .args(["status", "--watch"]);
    command
        .env("MODEL_DIR", site.model_dir())
        .env("TERM", "xterm")
        .stdin(Stdio::null())
        .stdout(Stdio::piped());
    let mut watching = Process::spawn(&mut command)?;
    let screen = EventLog::read_from(watching.child().stdout.take().context("its output")?);
    agent.wait()?.expect_status(exit::OK)?;
    ensure!(watching.wait(TIMEOUT)?.success());
    let screen = e2e::events::text(&screen.wait_for_end(TIMEOUT));
    let frames: Vec<_> = screen.split(CURSOR_HOME).skip(1).collect();
    ensure!(frames.len() > 2 && frames.iter().all(|frame| frame.contains("24.0 MiB")), "{screen:?}");
    // A frame that is longer than the window would scroll the progress away.
    let last = frames.last().context("a frame")?.split("the agent has exited").next().unwrap_or_default();
    let texts = frames[..frames.len() - 1].iter().copied().chain([last]);
    let longest = texts.map(|frame| frame.matches('\n').count()).max();
    ensure!(longest < Some(ROWS), "{longest:?} lines: {screen:?}");
    ensure!(screen.contains("the agent has exited"), "{screen:?}");
    site.verify_files()
}

#[test]
fn bash_completes_subcommands_and_their_options() -> anyhow::Result<()> {
    let scratch = Scratch::directory()?;
    run(Command::new(Build::UnderTest.binary()?).arg("manual").arg(scratch.path()))?;
    for (typed, expected) in [
        (&["stat"] as &[_], "status"),
        (&["--exit"], "--exit-when-complete"),
        (&["status", "--wat"], "--watch"),
        (&["status", "--ready", ""], "visible complete"),
        (&["order", "sh"], "show"),
        (&["manifest", "new-key", "--he"], "--help"),
    ] {
        let mut bash = Command::new("bash");
        let output =
            bash.args(["-c", COMPLETE]).arg(scratch.path().join("ossc-agent.bash")).args(typed).output()?;
        let words = String::from_utf8_lossy(&output.stdout);
        ensure!(words.trim() == expected, "{typed:?}: {output:?}");
    }
    Ok(())
}
