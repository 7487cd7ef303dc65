//! Runs the loader: receives its phases, and starts a thread for each.
//!
//! When the launcher has sent its last phase, the loader gives up one [`Need`] after the other, and exits with the last
//! one. SIGINT and SIGTERM end all phases: a download saves its progress first, and the others have nothing to save.

use std::io::{self, BufRead as _, BufReader};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::Path;

use tokio::io::Interest;

use super::needs::{Claim, Need, Needs};
use super::{Context, Job, LoadJob, Phase};
use crate::agent::download::{StopSignals, block_on};
use crate::error::Error;
use crate::run::preload::downloader;
use crate::run::program::{Lifeline, OutputWatch, POLL_INTERVAL};
use crate::run::{catalog, cleaner, readahead, ready, serve, sidecar, ways};
use ossc_load::SourceAnswer;
use ossc_load::download::DownloadObserver as _;
use ossc_sys::{standard_error, unix_socket};

/// Logs an error, and returns the exit status for it.
pub(crate) type ReportError = fn(&Error) -> u8;

/// Runs the loader to its end. `start_log` is called before the first phase begins.
pub(crate) fn run(start_log: fn(&Context) -> ReportError) -> Result<(), Error> {
    block_on(async {
        let needs = Needs::default();
        let mut stop = StopSignals::listen()?;

        tokio::select! {
            biased;
            _ = stop.next_demand() => {}
            served = serve_launcher(&needs, start_log) => served?,
        }
        needs.ended(Need::Download).await;
        Ok(())
    })
}

/// Begins each phase that the launcher sends, and waits until all of them have ended.
async fn serve_launcher(
    needs: &Needs,
    start_log: fn(&Context) -> ReportError,
) -> Result<(), ossc_sys::Error> {
    let receiving = || ossc_sys::Error::context("receive the loader's work from `run`");
    let launcher = open_input().map_err(receiving())?;
    let mut program = None;
    let mut report_error = None;

    loop {
        // A download must not miss a signal that arrives while its thread starts. So listen for it in advance.
        let stop = StopSignals::listen()?;
        let Some((Job { context, phase }, socket)) = receive(&launcher).await.map_err(receiving())? else {
            break;
        };

        program = Some(context.program);
        let report_error = *report_error.get_or_insert_with(|| start_log(&context));
        let beginning =
            Beginning { lifeline: Lifeline::new(context.program, socket), context, stop, report_error };
        // The launcher notices that the phase's socket closes, and the other phases continue.
        if let Err(error) = beginning.spawn(phase, needs) {
            report_error(&ossc_sys::Error::context("start a thread of the loader")(error).into());
        }
    }

    if let Some(program) = program {
        wind_down(needs, program).await;
    }
    Ok(())
}

fn open_input() -> io::Result<tokio::net::UnixStream> {
    let input = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    input.set_nonblocking(true)?;
    tokio::net::UnixStream::from_std(input)
}

/// Returns the next job with its socket, or `None` if the launcher has executed the program or has exited.
async fn receive(launcher: &tokio::net::UnixStream) -> io::Result<Option<(Job, UnixStream)>> {
    let receive_socket = || unix_socket::receive(launcher.as_fd(), &mut [0]);
    let (_, mut descriptors) = launcher.async_io(Interest::READABLE, receive_socket).await?;
    let Some(socket) = descriptors.pop().map(UnixStream::from) else { return Ok(None) };

    let mut line = Vec::new();
    BufReader::new(&socket).read_until(b'\n', &mut line)?;
    let was_launcher_killed = line.pop() != Some(b'\n');
    if was_launcher_killed {
        return Ok(None);
    }

    // Discard the parser's error, because it might quote a secret from the job.
    let job = serde_json::from_slice(&line).map_err(|_| io::ErrorKind::InvalidData)?;
    Ok(Some((job, socket)))
}

/// Gives up what the phases no longer need, and returns when all phases have ended.
async fn wind_down(needs: &Needs, program: u32) {
    needs.ended(Need::Download).await;

    let leave_working_dir = async {
        needs.ended(Need::WorkingDir).await;
        std::env::set_current_dir("/").ok();
    };
    let release_output = async {
        let mut output = OutputWatch::new(program);
        while tokio::time::timeout(POLL_INTERVAL, needs.ended(Need::Output)).await.is_err() {
            output.close_if_unused();
        }
        standard_error::close();
    };
    tokio::join!(leave_working_dir, release_output);

    needs.ended(Need::Process).await;
}

/// What a phase gets to begin with.
struct Beginning {
    lifeline: Lifeline,
    context: Context,
    stop: StopSignals,
    report_error: ReportError,
}

impl Beginning {
    fn spawn(self, phase: Phase, needs: &Needs) -> io::Result<()> {
        // top(1) shows the names of threads.
        let (name, need) = match phase {
            Phase::Library(_) => ("ossc-library", Need::Download),
            Phase::Locks(_) => ("ossc-locks", Need::Download),
            Phase::Catalog(_) => ("ossc-catalog", Need::WorkingDir),
            Phase::CatalogModel { .. } => ("ossc-model", Need::Download),
            Phase::Sidecar(_) => ("ossc-sidecar", Need::Download),
            Phase::Serve(_) => ("ossc-serve", Need::WorkingDir),
            Phase::ReadAhead { .. } => ("ossc-readahead", Need::WorkingDir),
            Phase::Time { .. } => ("ossc-timer", Need::Output),
            Phase::Clean(_) => ("ossc-cleaner", Need::WorkingDir),
        };

        let report_error = self.report_error;
        needs.spawn(name, need, move |claim| match self.carry_out(phase, claim) {
            Ok(()) | Err(Error::Interrupted(_)) => {}
            Err(error) => drop(report_error(&error)),
        })
    }

    fn carry_out(self, phase: Phase, claim: &mut Claim) -> Result<(), Error> {
        let Self { lifeline, context, stop, report_error } = self;

        match phase {
            Phase::Library(LoadJob { settings, listing }) => {
                let program = downloader::Program::new(lifeline, stop, claim.needs.clone());
                downloader::run(
                    &settings.for_library()?,
                    listing.map(SourceAnswer::Listed),
                    program,
                    report_error,
                );
            }
            Phase::Locks(LoadJob { settings, listing }) => {
                ways::locks::download(
                    &settings.for_downloader()?,
                    listing.map(SourceAnswer::Listed),
                    &lifeline,
                    stop,
                );
            }
            Phase::Catalog(job) => catalog::server::run(job, context, &lifeline, report_error),
            Phase::CatalogModel { settings, version } => {
                catalog::download::run(*settings, &version, &lifeline)
            }
            Phase::Sidecar(settings) => sidecar::load(&settings, &lifeline, claim)?,
            Phase::Serve(settings) => serve::run(&settings.for_downloader()?, &lifeline, claim),
            Phase::Clean(settings) => {
                let config = settings.for_launcher()?;
                claim.lower_to(Need::Process);
                cleaner::run(&config, lifeline.program());
            }
            Phase::Time { folder, began_ns } => {
                ready::report(Path::new(&folder), lifeline.program(), began_ns)
            }
            Phase::ReadAhead { command } => readahead::run(&command, lifeline.program()),
        }
        Ok(())
    }
}
