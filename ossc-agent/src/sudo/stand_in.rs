//! Lets a user's process stand in for the agent that it started through sudo.
//!
//! The user's shell knows only the stand-in, and the user may not send signals to root's processes. So the stand-in
//! writes the number of each signal as one byte to the agent's standard input, and the agent sends that signal to
//! itself. The stand-in also copies the agent's standard output, and exits with the agent's status.

use std::io::{self, Read as _, Write as _};
use std::process::{Child, ExitStatus};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::keep_running;
use ossc_sys::privileges;
use ossc_sys::signals::Signals;

/// Forwards signals and output until the agent behind `sudo` exits. This runs in the stand-in.
pub(crate) async fn wait(mut sudo: Child) -> io::Result<ExitStatus> {
    let mut input = sudo.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let mut output = sudo.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
    let mut signals = Signals::listen()?;
    tokio::spawn(keep_running(sudo.id()));

    let mut exit = tokio::task::spawn_blocking(move || {
        // After an error, the agent finds its own output closed, as it would without a stand-in.
        io::copy(&mut output, &mut io::stdout()).ok();
        drop(output);
        sudo.wait()
    });

    loop {
        tokio::select! {
            status = &mut exit => return status?,
            caught = signals.next() => {
                // The write fails only if the agent has exited.
                input.write_all(&[caught.0 as u8]).ok();
            }
        }
    }
}

/// Starts the thread that receives the stand-in's signals. This runs in the agent.
///
/// If the stand-in is killed, the agent stops as after SIGTERM, so that its readers wait for the next agent.
pub(crate) fn receive_signals() -> io::Result<()> {
    let receive = || {
        for number in io::stdin().lock().bytes().map_while(Result::ok) {
            if let Ok(signal) = Signal::try_from(i32::from(number)) {
                kill(Pid::this(), signal).ok();
            }
        }
        kill(Pid::this(), Signal::SIGTERM).ok();
    };
    privileges::spawn("ossc-stand-in", privileges::NONE, receive).map(drop)
}
