//! Detects when the traced program is ready, and ends its measured startup there.
//!
//! `ossc-agent trace` records a [timeline](crate::timeline) of a program's startup. The timeline shows the program's
//! ports, its first access to weights, and its idle periods. From these, [`Readiness`] decides whether the program is
//! ready.
//!
//! A server's health route gives a certain answer. Without such a route, there is only a guess, and the recording
//! continues because the program may still warm up. Once the guess is final, the end of the startup is set back to the
//! beginning of the last idle period.

use std::sync::Mutex;
use std::time::Duration;

use super::readiness::{Guess, Readiness, State};
use super::recorder::Recorder;
use super::start::{End, Server};
use ossc_base::lock;

/// If a program becomes idle within this time after it began to listen, it is taken to have no warm-up.
const NO_WARM_UP: Duration = Duration::from_millis(500);
/// The longest time that a server's shutdown is assumed to take.
///
/// An idle server may resume work shortly before the trace ends. Within this time, the work counts as its shutdown, so
/// the server was ready. If the work lasts longer, the idle period was only a pause in the startup.
const SHUTDOWN_TIME: Duration = Duration::from_secs(2);

/// Watches for the end of a start.
#[derive(Debug)]
pub(super) struct StartEnd {
    readiness: Readiness,
    server: Server,
    /// The latest guess that was based on an idle period, and the last time at which the program was seen idle.
    idle_guess: Option<(Guess, Duration)>,
    /// Whether the user was told that no health route confirms the guess.
    has_warned: bool,
}

impl StartEnd {
    /// `start_ns` is the `CLOCK_MONOTONIC` time at which the trace began.
    pub(super) fn new(start_ns: u64) -> Self {
        Self {
            readiness: Readiness::new(start_ns),
            server: Server::default(),
            idle_guess: None,
            has_warned: false,
        }
    }

    /// Ends the start if that can be decided at `now_ns`.
    pub(super) fn poll(&mut self, recorder: &Mutex<Recorder>, now_ns: u64) {
        let (listens, activity) = {
            let timeline = &mut lock(recorder).timeline;
            if !timeline.is_starting() {
                return;
            }
            (timeline.take_listens(), timeline.activity(now_ns))
        };

        // `record_listen` reads /proc, which can block. The recorder is not locked here, so that events can still be
        // recorded meanwhile.
        for listen in listens {
            self.readiness.record_listen(listen.pid, listen.port, Duration::from_nanos(listen.at_ns));
        }
        let state = self.readiness.poll(&activity);
        self.server.port = self.readiness.port();

        match state {
            State::Starting => {}
            State::Listening(guess) => self.record_guess(guess, activity.now),
            State::Settled(guess) => self.end_at_guess(recorder, guess),
            State::Ready { at, route, .. } => {
                self.server.health_route = Some(route);
                // `listens_ns` is reported only for a guess, and the health route has now replaced the guess.
                self.server.listens_ns = None;
                lock(recorder).timeline.end(nanos(at), End::Listens);
            }
            State::TimedOut => lock(recorder).timeline.end(now_ns, End::Stopped),
        }
    }

    /// Makes the last decision when the trace ends. If the program was an idle server until shortly before, its startup
    /// ends where that idle period began.
    pub(super) fn conclude(&mut self, recorder: &Mutex<Recorder>, now_ns: u64) {
        self.poll(recorder, now_ns);

        if let Some((guess, last_seen_idle)) = self.idle_guess
            && Duration::from_nanos(now_ns) <= last_seen_idle + SHUTDOWN_TIME
            && lock(recorder).timeline.is_starting()
        {
            self.end_at_guess(recorder, guess);
        }
    }

    /// What is known about the program as a server.
    pub(super) fn server(&self) -> Server {
        self.server
    }

    /// Remembers a guess that is not final yet, and warns once that the program's readiness is unconfirmed.
    fn record_guess(&mut self, guess: Guess, now: Duration) {
        self.server.listens_ns = Some(nanos(guess.listens_at));
        if guess.idle_since.is_some() {
            self.idle_guess = Some((guess, now));
        }

        if !self.has_warned {
            self.has_warned = true;
            tracing::warn!(
                event = "readiness_unconfirmed",
                "the program listens on port {}, but no health route confirms that it is ready, so the trace \
                 continues until the program stays idle; hint: pass --ready COMMAND for an exact time",
                guess.port
            );
        }
    }

    /// Ends the startup where the guess's idle period began. Does nothing if the program was never idle.
    fn end_at_guess(&mut self, recorder: &Mutex<Recorder>, guess: Guess) {
        let Some(idle_since) = guess.idle_since else { return };
        // Whether listening was the last step of the startup: the weights came before it, and no warm-up followed.
        let listened_last = guess.had_weights && idle_since <= guess.listens_at + NO_WARM_UP;
        let end = if listened_last { End::Listens } else { End::Idle };

        self.server =
            Server { port: Some(guess.port), listens_ns: Some(nanos(guess.listens_at)), health_route: None };
        lock(recorder).timeline.end_in_retrospect(nanos(idle_since), end);
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
