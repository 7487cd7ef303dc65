//! Tells a signal to the whole process group from one to this process alone.
//!
//! Both have the same `siginfo_t`. So the group gets a further member that blocks all signals, and /proc shows which are pending there. It
//! has a signal before this process has: the kernel begins with the newest member (`attach_pid`, kernel/pid.c). Used by `command`.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::SigSet;
use tokio::time::Instant;

use super::procfs;

/// The further member, which ends with its standard input. It is not this program, because `pkill ossc-agent` would reach it, and the
/// signal would count as one to the group.
const MEMBER: &str = "/bin/cat";
/// Interval of looks at the member. A signal that only the member gets is forgotten after two of them.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// The signals that the process group has received lately.
#[derive(Debug)]
pub(super) struct GroupSignals {
    member: Option<Child>,
    /// Pending at the member, and not asked for yet. Signal N is bit N - 1.
    received: u64,
    next_look: Instant,
}

impl GroupSignals {
    pub(super) fn watch() -> Self {
        Self { member: start_member(), received: 0, next_look: Instant::now() + LOOK_INTERVAL }
    }

    /// Whether the group has received this signal, which this process has just caught.
    pub(super) fn take(&mut self, signal: libc::c_int) -> bool {
        let (received, bit) = (self.received | self.take_pending(), 1 << (signal - 1));
        self.received = received & !bit;
        received & bit != 0
    }

    /// Forgets old signals. Never returns, and is cancel safe.
    pub(super) async fn expire(&mut self) -> ! {
        loop {
            tokio::time::sleep_until(self.next_look).await;
            self.received = self.take_pending();
            self.next_look = Instant::now() + LOOK_INTERVAL;
        }
    }

    /// A signal stays pending for good, so a member that has one is replaced.
    fn take_pending(&mut self) -> u64 {
        let masks = self.member.as_ref().and_then(|member| procfs::signal_masks(member.id()).ok());
        let pending = masks.map_or(0, |masks| masks.pending);
        if pending != 0
            && let Some(member) = std::mem::replace(&mut self.member, start_member())
        {
            end(member);
        }
        pending
    }
}

impl Drop for GroupSignals {
    fn drop(&mut self) {
        if let Some(member) = self.member.take() {
            end(member);
        }
    }
}

fn start_member() -> Option<Child> {
    let mut command = Command::new(MEMBER);
    command.env_clear().current_dir("/").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    // SAFETY: the closure only calls sigprocmask(2), and allocates nothing.
    unsafe { command.pre_exec(|| Ok(SigSet::all().thread_block()?)) };
    let log = |error: &io::Error| {
        tracing::debug!(
            event = "group_signals_not_watched",
            %error,
            "cannot start {MEMBER}; a signal to the process group reaches the command twice"
        );
    };
    command.spawn().inspect_err(log).ok()
}

fn end(mut member: Child) {
    // The agent reaps every child that has ended, and its id may be that of another process since.
    if matches!(member.try_wait(), Ok(None)) && member.kill().is_ok() {
        member.wait().ok();
    }
}
