//! The network namespaces of a client and a server, which `links` and `path` connect.
//!
//! The thread that creates them stays in the client's namespace, with the threads and child processes that it starts;
//! another thread is in the server's. Neither namespace has a name: the kernel removes them, with their devices, when
//! the last process in them has ended.

use std::process::Command;
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;

use anyhow::{Context, ensure};
use nix::sched::{CloneFlags, unshare};

/// The server's address, on its loopback.
pub const SERVER: &str = "10.77.0.1";

type Job = Box<dyn FnOnce() + Send>;

/// The server's thread.
#[derive(Debug)]
pub(crate) struct Namespaces {
    server: Option<(Sender<Job>, JoinHandle<()>)>,
}

impl Namespaces {
    /// Moves the calling thread into the client's namespace. Both namespaces have only a loopback device.
    pub(crate) fn new() -> anyhow::Result<Self> {
        unshare(CloneFlags::CLONE_NEWNET)
            .context("create a network namespace for the client, which needs root")?;
        run("ip link set lo up")?;
        let (jobs, todo) = channel::<Job>();
        let thread = std::thread::spawn(move || todo.into_iter().for_each(|job| job()));
        let namespaces = Self { server: Some((jobs, thread)) };
        namespaces.on_server(|| {
            unshare(CloneFlags::CLONE_NEWNET).context("create a network namespace for the server")?;
            run("ip link set lo up")?;
            run(&format!("ip addr add {SERVER}/32 dev lo"))
        })??;
        Ok(namespaces)
    }

    /// Runs `work` in the server's namespace.
    pub(crate) fn on_server<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> anyhow::Result<T> {
        let (jobs, _) = self.server.as_ref().context("the server's thread has ended")?;
        let (sender, receiver) = channel();
        let job = move || {
            // The receiver is gone if the test has failed in the meantime.
            sender.send(work()).ok();
        };
        jobs.send(Box::new(job)).ok().context("the server's thread has ended")?;
        receiver.recv().context("the server's thread panicked")
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        if let Some((jobs, thread)) = self.server.take() {
            drop(jobs);
            // If it panicked, the test has already failed.
            thread.join().ok();
        }
    }
}

/// Runs a command line, whose words are separated by spaces, in the namespace of the calling thread.
pub(crate) fn run(line: &str) -> anyhow::Result<()> {
    let mut words = line.split(' ');
    let program = words.next().context("no program")?;
    let output = Command::new(program).args(words).output().with_context(|| format!("run `{line}`"))?;
    ensure!(output.status.success(), "`{line}`: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
