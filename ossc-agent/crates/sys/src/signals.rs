//! Receives signals as events of an event loop.
//!
//! The agent and the tracer can both start a program of the user. They must stop on signals such as SIGTERM, and must
//! forward other signals to that program. Their event loops receive the signals through this module.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering};
use std::task::Poll;

use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, raise, sigaction};
use tokio::signal::unix::{Signal as Listener, SignalKind, signal};

/// The signals of Ctrl-C and Ctrl-\. Each flag says whether the signal's latest delivery came from the terminal.
static TERMINAL_SIGNALS: [(libc::c_int, AtomicBool); 2] =
    [(libc::SIGINT, AtomicBool::new(false)), (libc::SIGQUIT, AtomicBool::new(false))];

/// Whether the latest delivery of `signal` came from the terminal. The terminal sends a signal to the whole foreground
/// process group.
pub(super) fn is_from_terminal(signal: libc::c_int) -> bool {
    TERMINAL_SIGNALS
        .iter()
        .any(|(number, came_from_terminal)| *number == signal && came_from_terminal.load(Ordering::SeqCst))
}

/// Unblocks all signals for this thread and the threads that it starts, and resets SIGCHLD.
///
/// A process inherits its signal mask (signal(7)), for example from a supervisor. If SIGTERM were blocked, the agent
/// would never exit. An ignored SIGCHLD is inherited too, and would make the kernel discard the exit statuses of
/// children (wait(2)).
pub fn unblock() -> io::Result<()> {
    // SAFETY: no handler is installed.
    unsafe { nix::sys::signal::signal(Signal::SIGCHLD, SigHandler::SigDfl) }?;
    SigSet::all().thread_unblock()?;
    Ok(())
}

/// Runs `work`, and defers any SIGINT until it returns.
///
/// Use this function while waiting for another program that has changed the terminal's settings. After Ctrl-C, that
/// program must restore the terminal before this process exits.
///
/// # Errors
/// Those of `work`, and of sigaction(2).
pub fn defer_interrupt<T>(work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    use Signal::SIGINT;
    static RECEIVED: AtomicI32 = AtomicI32::new(0);
    extern "C" fn record(number: libc::c_int) {
        RECEIVED.store(number, Ordering::SeqCst);
    }

    let deferring = SigAction::new(SigHandler::Handler(record), SaFlags::SA_RESTART, SigSet::empty());
    // SAFETY: the handler only stores an atomic value, which is async-signal-safe.
    let earlier = unsafe { sigaction(SIGINT, &deferring) }?;

    let result = work();
    // SAFETY: this action was in place before.
    unsafe { sigaction(SIGINT, &earlier) }?;

    let was_interrupted = RECEIVED.swap(0, Ordering::SeqCst) != 0;
    if was_interrupted {
        raise(SIGINT)?;
    }
    result
}

/// Makes a write beyond the file size limit (`ulimit -f`) fail with EFBIG.
///
/// Otherwise SIGXFSZ kills the process without a message (setrlimit(2), `RLIMIT_FSIZE`). Call it inside a tokio
/// runtime. Programs that this process starts revert to the default action.
pub fn catch_file_size_signal() -> io::Result<()> {
    // tokio keeps its handler installed even after the listener is dropped.
    signal(SignalKind::from_raw(Signal::SIGXFSZ as i32)).map(drop)
}

/// A signal the agent acts on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CaughtSignal(pub Signal);

/// Receives the signals with which a service manager, a terminal or a user stops or reloads a program.
#[derive(Debug)]
pub struct Signals(Vec<(Signal, Listener)>);

impl Signals {
    /// Installs handlers in place of the default actions.
    pub fn listen() -> io::Result<Self> {
        use Signal::{SIGALRM, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
        // Handlers that `start_state::suspend_handlers` has removed must be put back first.
        crate::start_state::resume_handlers()?;

        for (number, came_from_terminal) in &TERMINAL_SIGNALS {
            // A signal from the terminal has the code `SI_KERNEL`, whereas kill(2) sends `SI_USER` (sigaction(2)).
            let record = |info: &libc::siginfo_t| {
                came_from_terminal.store(info.si_code == libc::SI_KERNEL, Ordering::SeqCst)
            };
            // SAFETY: the handler only stores an atomic value, which is async-signal-safe.
            unsafe { signal_hook_registry::register_sigaction(*number, record) }?;
        }

        let mut listeners = Vec::new();
        for kind in [SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2, SIGALRM] {
            let listener = signal(SignalKind::from_raw(kind as i32))?;
            listeners.push((kind, listener));
        }
        Ok(Self(listeners))
    }

    /// The next signal. Cancel safe.
    pub async fn next(&mut self) -> CaughtSignal {
        std::future::poll_fn(|context| {
            for (kind, signal) in &mut self.0 {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(CaughtSignal(*kind));
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Receives the remaining signals that would kill a process, in order to forward them to the user's program.
///
/// These are the signals that [`Signals`] does not cover. A delivery counts only if another process sent it. The system
/// calls of this process can also raise SIGPIPE, SIGIO and SIGXFSZ, and those deliveries must not be forwarded.
#[derive(Debug)]
pub(super) struct OtherSignals(Vec<CountedSignal>);

/// A signal whose deliveries from other processes are counted.
#[derive(Debug)]
struct CountedSignal {
    number: libc::c_int,
    /// Deliveries that [`OtherSignals::next`] has yet to return.
    pending: Arc<AtomicU32>,
    /// Wakes the task when the signal arrives. Only `pending` says whether the delivery counts.
    listener: Listener,
}

impl OtherSignals {
    pub(super) fn listen() -> io::Result<Self> {
        use libc::{SIGABRT, SIGIO, SIGPIPE, SIGPROF, SIGPWR, SIGSTKFLT, SIGVTALRM, SIGXCPU, SIGXFSZ};
        let own_pid = nix::unistd::getpid().as_raw();
        let listen = |number| {
            let pending = Arc::new(AtomicU32::new(0));
            let counted = Arc::clone(&pending);

            let count = move |info: &libc::siginfo_t| {
                // SAFETY: a signal that a process sent carries the sender's pid, and a code below 1 (sigaction(2)).
                let is_from_other = info.si_code <= libc::SI_USER && unsafe { info.si_pid() } != own_pid;
                // Adds 1 for a signal from another process, and otherwise 0.
                counted.fetch_add(is_from_other.into(), Ordering::SeqCst);
            };

            // SAFETY: the handler only changes an atomic value, which is async-signal-safe.
            unsafe { signal_hook_registry::register_sigaction(number, count) }?;
            let listener = signal(SignalKind::from_raw(number))?;
            Ok(CountedSignal { number, pending, listener })
        };

        let numbers = [SIGABRT, SIGIO, SIGPIPE, SIGPROF, SIGPWR, SIGSTKFLT, SIGVTALRM, SIGXCPU, SIGXFSZ];
        let real_time = libc::SIGRTMIN()..=libc::SIGRTMAX();
        let signals = numbers.into_iter().chain(real_time).map(listen).collect::<io::Result<_>>()?;
        Ok(Self(signals))
    }

    /// The number of the next signal. Cancel safe.
    pub(super) async fn next(&mut self) -> libc::c_int {
        std::future::poll_fn(|context| {
            for CountedSignal { number, pending, listener } in &mut self.0 {
                // Drain the listener, which also registers the waker.
                while listener.poll_recv(context) == Poll::Ready(Some(())) {}

                // Take one pending delivery. The update fails if the count is 0.
                let taken =
                    pending.try_update(Ordering::SeqCst, Ordering::SeqCst, |count| count.checked_sub(1));
                if taken.is_ok() {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}

impl CaughtSignal {
    /// Whether this is the signal by which a service manager stops or restarts a service.
    pub fn is_sigterm(self) -> bool {
        self.0 == Signal::SIGTERM
    }

    /// Whether this signal shuts the agent down.
    pub fn is_shutdown(self) -> bool {
        use Signal::{SIGINT, SIGQUIT, SIGTERM};
        matches!(self.0, SIGTERM | SIGINT | SIGQUIT)
    }
}
