//! Runs the commands of a case, and compares their output and status with the contract.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, anyhow, ensure};
use e2e::eventually::eventually;
use e2e::process::{Process, wait_for_exiting};
use nix::sys::signal::Signal;

use super::machine::{CONTROL_PORT, Machine, STATE, TIME_LIMIT};
use super::transcript::{Case, Step};

/// Runs a case on the machine of this thread. An error has the standard error of all commands.
pub(crate) fn play(machine: &Machine, case: &Case) -> anyhow::Result<()> {
    let control = TcpListener::bind((Ipv4Addr::LOCALHOST, CONTROL_PORT))?;
    let has_ended = AtomicBool::new(false);

    thread::scope(|scope| {
        scope.spawn(|| {
            for connection in control.incoming().take_while(|_| !has_ended.load(Ordering::Relaxed)) {
                // A script that gets no answer fails, and so does its case.
                connection.and_then(|connection| answer(machine, &connection)).ok();
            }
        });

        let mut session = Session { machine, jobs: Vec::new(), ended: Vec::new() };
        let result = case.steps.iter().try_for_each(|step| {
            session.run(step).with_context(|| format!("line {}, `{}`", step.line, step.command))
        });

        // The connection wakes the thread.
        has_ended.store(true, Ordering::Relaxed);
        TcpStream::connect((Ipv4Addr::LOCALHOST, CONTROL_PORT))?;

        result.map_err(|error| anyhow!("{error:#}\n{}", standard_errors(case)))
    })
}

/// Answers a request of `control.sh`, which is a line of words with tabs between them. The first line of the answer is
/// `ok` or an error, and the output follows it.
fn answer(machine: &Machine, mut connection: &TcpStream) -> std::io::Result<()> {
    let mut request = String::new();
    BufReader::new(connection).read_line(&mut request)?;
    let words: Vec<_> = request.trim_end().split('\t').collect();

    match machine.command(&words) {
        Ok(output) => write!(connection, "ok\n{output}"),
        Err(error) => writeln!(connection, "{error:#}"),
    }
}

struct Session<'a> {
    machine: &'a Machine,
    /// The commands that run in the background, the latest last.
    jobs: Vec<Job>,
    /// Dropping a process would kill the helpers that it has left in its group.
    ended: Vec<Process>,
}

/// A command that was started.
struct Job {
    process: Process,
    /// The file with its standard output.
    output_path: String,
    /// The number of bytes of its output that an earlier step has compared.
    compared_bytes: usize,
}

impl Session<'_> {
    fn run(&mut self, step: &Step) -> anyhow::Result<()> {
        if let Some(line) = step.command.strip_suffix(" &") {
            return self.start_in_background(step, line);
        }

        if step.command == "kill-all" {
            self.machine.isolated.kill("")?;
            self.jobs.clear();
            return Ok(());
        }

        let mut job = match step.command.as_str() {
            "wait" => self.jobs.pop().context("no command runs in the background")?,
            "stop" => {
                let job = self.jobs.pop().context("no command runs in the background")?;
                job.process.signal(Signal::SIGTERM)?;
                job
            }
            line => self.start(step, line)?,
        };

        let status = job.process.wait(TIME_LIMIT)?;
        let output = job.new_output()?;
        self.ended.push(job.process);

        let has_expected_output = step.output.is_empty() || output == step.output;
        ensure!(
            status.code() == Some(step.status) && has_expected_output,
            "expected status {} and {:?}, but got {status} and {output:?}",
            step.status,
            step.output
        );

        if self.jobs.is_empty() {
            self.wait_until_idle()?;
        }
        Ok(())
    }

    /// Starts a command, and waits until it has printed the lines of the step.
    fn start_in_background(&mut self, step: &Step, line: &str) -> anyhow::Result<()> {
        let mut job = self.start(step, line)?;

        let output = eventually(|| {
            let is_running = job.process.is_running()?;
            let output = job.new_output()?;
            ensure!(output.len() >= step.output.len() || !is_running, "it has printed only {output:?}");
            Ok(output)
        })?;
        ensure!(output.starts_with(&step.output), "expected {:?}, but got {output:?}", step.output);

        job.compared_bytes = step.output.len();
        self.jobs.push(job);
        Ok(())
    }

    fn start(&self, step: &Step, line: &str) -> anyhow::Result<Job> {
        let output_path = format!("{STATE}/{}.out", step.line);

        let mut shell = self.machine.shell(step.user, line);
        shell.stdin(Stdio::null());
        shell.stdout(File::create(&output_path)?);
        shell.stderr(File::create(standard_error_path(step))?);

        Ok(Job { process: Process::spawn(&mut shell)?, output_path, compared_bytes: 0 })
    }

    /// Waits for what a command has left behind, such as the helper that copies a model from memory to the disk.
    fn wait_until_idle(&self) -> anyhow::Result<()> {
        eventually(|| {
            let left = self.machine.isolated.processes()?;
            ensure!(left.is_empty(), "processes are left: {left:?}");
            Ok(())
        })?;
        wait_for_exiting()
    }
}

impl Job {
    fn new_output(&self) -> anyhow::Result<String> {
        let output = fs::read(&self.output_path)?;
        Ok(String::from_utf8_lossy(&output[self.compared_bytes..]).into_owned())
    }
}

fn standard_error_path(step: &Step) -> String {
    format!("{STATE}/{}.err", step.line)
}

/// The commands that were started, each with its standard error.
fn standard_errors(case: &Case) -> String {
    let mut text = String::new();
    for step in &case.steps {
        if let Ok(bytes) = fs::read(standard_error_path(step)) {
            text += &format!("$ {}\n{}", step.command, String::from_utf8_lossy(&bytes));
        }
    }
    text
}
