//! Tracks what the loader's phases still need, so that it gives up the rest.
//!
//! The loader may live as long as its program, and must not be in anybody's way meanwhile. But its working directory
//! keeps a file system from being unmounted, and its standard error keeps the caller of `run` reading. Both belong to
//! the whole process. So each phase holds a [`Claim`], and the loader waits until a [`Need`] has no claim left.

use std::{io, thread};

use tokio::sync::watch;

/// The stack of a phase's thread. It is the usual size for a main thread, on which `download` runs the same code.
const STACK_BYTES: usize = 8 << 20;

/// What a phase needs of the loader. Each need includes those before it.
#[derive(Debug, Clone, Copy)]
pub(in crate::run) enum Need {
    /// The process must keep running.
    Process,
    /// The phase has something left to say on standard error.
    Output,
    /// The phase uses relative paths.
    WorkingDir,
    /// The phase downloads. It stops by itself after SIGINT or SIGTERM, and the process must wait for that.
    Download,
}

/// The claims of all phases. Each [`Need`] has a channel that carries nothing, and whose receivers are the claims.
#[derive(Clone, Default)]
pub(in crate::run) struct Needs([watch::Sender<()>; 4]);

/// What one phase needs, until this value is dropped.
pub(in crate::run) struct Claim {
    /// The claims of all phases, including this one.
    pub(in crate::run) needs: Needs,
    receivers: Vec<watch::Receiver<()>>,
}

impl Needs {
    /// Runs a phase on a thread of this name. The phase's claim ends when `work` returns.
    pub(in crate::run) fn spawn(
        &self,
        name: &str,
        need: Need,
        work: impl FnOnce(&mut Claim) + Send + 'static,
    ) -> io::Result<()> {
        let receivers = self.0[..=need as usize].iter().map(watch::Sender::subscribe).collect();
        let mut claim = Claim { needs: self.clone(), receivers };

        let thread = thread::Builder::new().name(name.to_owned()).stack_size(STACK_BYTES);
        thread.spawn(move || work(&mut claim)).map(drop)
    }

    /// Waits until no phase has this need.
    pub(in crate::run) async fn ended(&self, need: Need) {
        self.0[need as usize].closed().await;
    }
}

impl Claim {
    /// Gives up every need that comes after `need`.
    pub(in crate::run) fn lower_to(&mut self, need: Need) {
        self.receivers.truncate(need as usize + 1);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_need_lasts_until_the_last_phase_gives_it_up() {
        let needs = Needs::default();
        let has_ended = async |need| tokio::time::timeout(Duration::ZERO, needs.ended(need)).await.is_ok();
        let (step, steps) = mpsc::channel();

        let lowering = move |claim: &mut Claim| {
            steps.recv().unwrap();
            claim.lower_to(Need::Process);
            steps.recv().unwrap();
        };
        needs.spawn("long", Need::WorkingDir, lowering).unwrap();
        needs.spawn("short", Need::Download, |_| {}).unwrap();
        needs.ended(Need::Download).await;
        assert!(!has_ended(Need::WorkingDir).await && !has_ended(Need::Output).await);

        step.send(()).unwrap();
        needs.ended(Need::Output).await;
        assert!(has_ended(Need::WorkingDir).await && !has_ended(Need::Process).await);

        step.send(()).unwrap();
        needs.ended(Need::Process).await;
    }
}
