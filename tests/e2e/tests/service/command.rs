//! Tests of `-- PROGRAM`. The agent starts the command once the files are visible, forwards signals to it, and exits
//! with its status.
//!
//! The commands are the reader binary, a shell, and a few lines of Python. `readers` tests how programs use the files
//! while they are being filled.

use anyhow::ensure;
use e2e::agent::{ALL_COMPLETE, PROBES_ATTACHED, READER_HELD, TIMEOUT, exit};
use e2e::events::{named, text};
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::syscall_breakpoint::SyscallDelay;
use e2e::test_node::TestNode;
use e2e::{python, user};
use nix::sys::signal::Signal;
use oss_server::{Config, Fault, Operation, Rule, RuleHandle};

use crate::{MIB, READER, reader_command};

/// Python program that exits with 100 plus the number of the first signal. A shell script with `trap` and `wait` could
/// miss a signal that arrives between the two.
const SIGNAL_REPORTER: &str = "
import signal, sys
signals = {signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1}
signal.pthread_sigmask(signal.SIG_BLOCK, signals)
print('ready', flush=True)
sys.exit(100 + signal.sigwait(signals))
";

/// Logged when the command has ended and other programs may still read the model.
const PROGRAMS_REMAIN: &str = "programs_remain";

fn site() -> anyhow::Result<TestNode> {
    TestNode::new(FileSystem::Ext4, Config::default(), shards(2, 8 * MIB))
}

/// The command line of a reader of this kind, as an ordinary user.
fn reader_words(site: &TestNode, kind: &str) -> Vec<String> {
    let words = user::SETPRIV.into_iter().chain([READER, kind, "--ops=4"]).map(str::to_owned);
    words.chain(site.targets().iter().map(ToString::to_string)).collect()
}

#[test]
fn command_reads_the_model_files() -> anyhow::Result<()> {
    let site = site()?;
    let command = reader_words(&site, "--kind=sha256sum");
    let ended = site.agent().command(command).run()?;
    ended.expect_status(exit::OK)?;
    ensure!(ended.output.contains("kind=sha256sum reads=4"), "output of the command: {:?}", ended.output);
    Ok(())
}

#[test]
fn agent_exits_with_the_status_of_the_command() -> anyhow::Result<()> {
    let site = site()?;
    // 137 is 128 + 9, as shells report SIGKILL.
    for (script, status) in [("exit 0", 0), ("exit 42", 42), ("kill -KILL $$", 137)] {
        site.agent().command(["sh", "-c", script]).run()?.expect_status(status)?;
    }
    Ok(())
}

#[test]
fn signals_are_forwarded_to_the_command() -> anyhow::Result<()> {
    let site = site()?;
    let python = python::interpreter()?;
    for signal in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGUSR1] {
        let command = [python.as_os_str(), "-c".as_ref(), SIGNAL_REPORTER.as_ref()];
        let mut agent = site.agent().command(command).spawn()?;
        agent.output().wait_for("ready", TIMEOUT, |line| line.line() == "ready")?;
        agent.process().signal(signal)?;
        agent.wait()?.expect_status(100 + signal as i32)?;
    }
    Ok(())
}

/// Lets the server hold its replies, so that the load is incomplete when the command ends.
fn stall_replies(site: &TestNode) -> RuleHandle<'_> {
    let stall = Fault::Stall { after: None, time: None };
    site.origin().server().faults().add(Rule::new(stall).operation(Operation::Get))
}

#[test]
fn a_server_that_the_command_leaves_behind_keeps_its_model() -> anyhow::Result<()> {
    let site = site()?;
    let held = stall_replies(&site);
    // The server reads its first byte after the script has ended.
    let script = "(tail --pid=$$ -f /dev/null; exec \"$@\") & exit 3";
    let command =
        ["sh", "-c", script, "sh"].map(str::to_owned).into_iter().chain(reader_words(&site, "--kind=pread"));
    let agent = site.agent().command(command).spawn()?;
    agent.wait_for(PROGRAMS_REMAIN)?;
    agent.wait_for(READER_HELD)?;
    held.remove();
    agent.output().wait_for("the end of the server", TIMEOUT, |line| line.line().contains("reads=4"))?;
    agent.wait()?.expect_status(3)
}

#[test]
fn a_program_that_the_command_starts_elsewhere_keeps_its_model() -> anyhow::Result<()> {
    let site = site()?;
    let held = stall_replies(&site);
    // Like `docker run -d` and `systemctl start`, this command ends, and another process starts the program.
    let agent = site.agent().command(["true"]).spawn()?;
    agent.wait_for("first_reader_awaited")?;
    let reader = reader_command("pread", &site.scratch_dir()).ops(4).spawn(&site.targets())?;
    agent.wait_for(PROGRAMS_REMAIN)?;
    held.remove();
    reader.expect_correct(TIMEOUT)?;
    agent.wait()?.expect_status(exit::OK)
}

#[test]
fn a_signal_ends_the_wait_for_programs_that_remain() -> anyhow::Result<()> {
    let site = site()?;
    let _held = stall_replies(&site);
    // The child has the name of the shell until its execve(2).
    let script = "sleep 1000 > /dev/null 2>&1 & until grep -qx sleep /proc/$!/comm; do :; done; exit 3";
    let agent = site.agent().command(["sh", "-c", script]).spawn()?;
    let event = agent.wait_for(PROGRAMS_REMAIN)?;
    ensure!(event.str_field("programs").starts_with("sleep ("), "{}", event.line());
    agent.interrupt()?.expect_status(3)
}

#[test]
fn load_and_command_do_not_wait_for_a_kernel_that_attaches_probes_slowly() -> anyhow::Result<()> {
    // On tmpfs, open(2) waits until the agent has handled the end of the file's load.
    let site = TestNode::new(FileSystem::Tmpfs, Config::default(), shards(2, 8 * MIB))?;
    let command = reader_words(&site, "--kind=pread");
    // The load does wait for the lock, which calls bpf(2), too.
    e2e::scratch::hide_bpf_file_system()?;
    // The agent attaches the probes after the listing.
    let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::List);
    let listing = site.origin().server().faults().add(stall);
    let mut agent = site.agent().command(command).spawn()?;
    ensure!(listing.wait_held(1, TIMEOUT), "the agent has not sent a list request");
    let delay = SyscallDelay::set(agent.process().pid()?, "bpf")?;
    listing.remove();
    agent.output().wait_for("the end of the command", TIMEOUT, |line| line.line().contains("reads=4"))?;
    agent.wait_for(ALL_COMPLETE)?;
    let log = agent.log().snapshot();
    ensure!(named(&log, PROBES_ATTACHED).next().is_none(), "the kernel was not slow:\n{}", text(&log));
    drop(delay);
    agent.wait()?.expect_status(exit::OK)
}
