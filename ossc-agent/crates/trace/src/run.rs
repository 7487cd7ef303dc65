//! Starts and supervises the program that `ossc-agent trace` observes.
//!
//! Tracing needs the [probes](ossc_bpf), and therefore privileges. But the user's program must not run as root. So a
//! trace has two parts, which talk over a socket. The [`tracer`] runs the probes, and may be a separate process that
//! runs as root.
//!
//! This module is the other part, and keeps the user's identity and environment. It opens the output, starts the
//! program, forwards signals to the program, and runs the user's `--ready` command.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::sys::prctl;

use super::channel::{Channel, Instruction, Reply};
use super::config::{Format, TraceConfig};
use super::error::Error;
use super::ready_command::ReadyCommand;
use super::tracer;
use ossc_sys::command::{ChildProcess, OnParentDeath, shell_status};
use ossc_sys::signals::Signals;

/// How often to check whether the command of `--ready` has exited.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Where the probes run.
#[derive(Debug)]
pub enum Tracer {
    /// On a thread of this process, which needs the privileges for eBPF.
    InProcess,
    /// In another process, which calls [`serve`](super::serve) with the other end of this socket.
    Connected(UnixStream),
}

/// How a trace ended.
#[derive(Debug, Clone, Copy)]
pub struct Outcome {
    /// The exit status of the program, or `None` if the trace started no program.
    pub status: Option<u8>,
    /// Whether the trace ended because the program exited, while descendants of the program were still running. This
    /// happens if the program turns itself into a daemon.
    pub left_processes: bool,
}

/// The state of the program that the trace starts.
enum Program {
    None,
    Running(ChildProcess),
    Exited(u8),
}

/// Records a trace, and then waits for the program to exit.
///
/// The trace ends when a signal arrives, when the program is ready or exits, or when the requested duration is over.
/// The output depends on the settings:
/// - With an output file, the trace goes to that file, and the summary to standard output.
/// - Otherwise the trace goes to standard output. The text format includes the summary. With any other format, the
///   summary goes to standard error.
///
/// # Errors
/// If the trace cannot start, or cannot be written. A program that was started keeps running in that case.
pub fn run(config: &TraceConfig, tracer: Tracer) -> Result<Outcome, Error> {
    let channel = connect(tracer).map_err(ossc_sys::Error::context("start the tracer"))?;
    let runtime = ossc_sys::wait::event_loop().map_err(ossc_sys::Error::context("start the event loop"))?;
    runtime.block_on(trace(config, channel))
}

fn connect(tracer: Tracer) -> io::Result<Channel<Instruction, Reply>> {
    match tracer {
        Tracer::Connected(socket) => Channel::new(socket),
        Tracer::InProcess => {
            let (socket, other_end) = UnixStream::pair()?;
            // The error of `serve` can be ignored here. A failure closes the socket, and `next_reply` then reports that
            // the tracer has exited.
            std::thread::Builder::new().name("ossc-tracer".into()).spawn(|| tracer::serve(other_end).ok())?;
            Channel::new(socket)
        }
    }
}

async fn trace(config: &TraceConfig, mut tracer: Channel<Instruction, Reply>) -> Result<Outcome, Error> {
    // Wait until the tracer has attached its probes. The empty list says that no descriptors accompany the request.
    tracer.send(&Instruction::Attach(Box::new(config.clone())), &[]);
    next_reply(&mut tracer).await?;

    // Signals are caught only from here on. Attaching the probes can take long, and during that time a signal should
    // still kill the process at once.
    let mut signals = Signals::listen().map_err(ossc_sys::Error::context("receive signals"))?;

    send_outputs(config, &tracer)?;
    next_reply(&mut tracer).await?;

    let mut program = start_program(config, &mut tracer)?;
    let reply = supervise(config, &mut tracer, &mut program, &mut signals).await?;
    let left_processes = matches!(reply, Reply::Finished { left_processes: true });

    let status = match program {
        Program::None => None,
        Program::Exited(status) => Some(status),
        // The program is no longer traced, but signals are still forwarded.
        Program::Running(mut child) => Some(shell_status(child.wait_forwarding(&mut signals).await.0)),
    };
    Ok(Outcome { status, left_processes })
}

/// Waits for the tracer's next message, and turns a reported failure into an error. No message is lost if the future is
/// dropped early.
async fn next_reply(tracer: &mut Channel<Instruction, Reply>) -> Result<Reply, Error> {
    match tracer.receive().await {
        Some((Reply::Failed { message, class }, _)) => Err(Error::Tracer { message, class }),
        Some((reply, _)) => Ok(reply),
        None => Err(Error::TracerExited),
    }
}

/// Opens the output with the user's permissions, and sends it to the tracer, which then begins the trace.
///
/// The first descriptor that is sent receives the trace. The second descriptor, if any, receives the summary.
fn send_outputs(config: &TraceConfig, tracer: &Channel<Instruction, Reply>) -> Result<(), Error> {
    let stdout = io::stdout();
    let stderr = io::stderr();
    let begin = |output_name| Instruction::Begin { output_name };

    match (&config.output, config.format) {
        (Some(path), _) => {
            let name = path.display().to_string();
            let file = File::create(path).map_err(|source| Error::Output { name: name.clone(), source })?;
            tracer.send(&begin(name), &[file.as_fd(), stdout.as_fd()]);
        }
        // The text format already ends with the summary, so it needs no second descriptor.
        (None, Format::Text) => tracer.send(&begin("-".into()), &[stdout.as_fd()]),
        (None, _) => tracer.send(&begin("-".into()), &[stdout.as_fd(), stderr.as_fd()]),
    }
    Ok(())
}

/// Starts the program, if the user named one. The new process is paused until the tracer confirms that it is being
/// traced.
fn start_program(config: &TraceConfig, tracer: &mut Channel<Instruction, Reply>) -> Result<Program, Error> {
    let Some(name) = config.command.first() else { return Ok(Program::None) };
    let watch = |pid| {
        tracer.send(&Instruction::Watch(pid), &[]);
        // If the tracer has exited, the next receive reports that.
        tracer.receive_blocking();
    };

    // The tracer recognizes ossc's own processes by their names. Until its exec, the child has the name of this thread,
    // and would be mistaken for ossc. So rename the thread while it starts the child. A failure only makes the report
    // attribute some time wrongly.
    let own_name = prctl::get_name().unwrap_or_default();
    prctl::set_name(c"trace").ok();
    // The two empty lists say that no environment variable is added or removed.
    let started = ChildProcess::start(&config.command, &[], &[], OnParentDeath::Continue, watch);
    prctl::set_name(&own_name).ok();

    match started {
        Ok(child) => Ok(child.map_or(Program::None, Program::Running)),
        Err(source) => Err(Error::Command { program: name.to_string_lossy().into_owned(), source }),
    }
}

/// Tells the tracer what happens to the program, until the tracer finishes. Returns its last message.
async fn supervise(
    config: &TraceConfig,
    tracer: &mut Channel<Instruction, Reply>,
    program: &mut Program,
    signals: &mut Signals,
) -> Result<Reply, Error> {
    let mut ready = std::pin::pin!(ready_command_succeeds(config));
    let mut is_ready = false;

    loop {
        tokio::select! {
            biased;
            caught = signals.next() => match program {
                Program::Running(child) => child.forward_signal(caught.0),
                _ if caught.is_shutdown() => tracer.send(&Instruction::Stop, &[]),
                _ => {}
            },
            status = program.exit() => {
                *program = Program::Exited(status);
                tracer.send(&Instruction::ProgramExited, &[]);
            }
            () = &mut ready, if !is_ready => {
                is_ready = true;
                tracer.send(&Instruction::CommandSucceeded, &[]);
            }
            reply = next_reply(tracer) => return reply,
        }
    }
}

/// Waits until the command of `--ready` succeeds. Never returns if there is none.
async fn ready_command_succeeds(config: &TraceConfig) {
    let Some(line) = &config.ready else { return std::future::pending().await };

    let mut command = ReadyCommand::new(line, "ossc-agent trace --ready");
    while !command.poll() {
        tokio::time::sleep(READY_POLL_INTERVAL).await;
    }
}

impl Program {
    /// Waits for the program to exit. Never returns unless it is running.
    async fn exit(&mut self) -> u8 {
        match self {
            Self::Running(child) => shell_status(child.wait().await),
            Self::None | Self::Exited(_) => std::future::pending().await,
        }
    }
}
