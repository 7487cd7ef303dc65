//! Ends the start in the timeline when the traced program is ready.
//!
//! The timeline reports ports, weights and idle periods, and [`Readiness`] decides. A mere guess does not end the
//! recording, because a warm-up may follow. The start then ends in retrospect, where the last idle period began.

use std::sync::Mutex;
use std::time::Duration;

use super::readiness::{Guess, Readiness, State};
use super::recorder::Recorder;
use super::start::{End, Server};
use ossc_base::lock;

/// A program that becomes idle within this time after it begins to listen has had no warm-up.
const NO_WARM_UP: Duration = Duration::from_millis(500);
/// How long an idle server may work to shut down. After more work, its idle period was a pause.
const SHUTDOWN_TIME: Duration = Duration::from_secs(2);

/// Watches for the end of a start.
#[derive(Debug)]
pub(super) struct StartEnd {
    readiness: Readiness,
    server: Server,
    /// The last guess with an idle period, and the last time at which that guess was still valid.
    idle_guess: Option<(Guess, Duration)>,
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

        // This reads /proc, which can block, so the probes' thread must be able to lock the recorder meanwhile.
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
                self.server.listens_ns = None;
                lock(recorder).timeline.end(nanos(at), End::Listens);
            }
            State::TimedOut => lock(recorder).timeline.end(now_ns, End::Stopped),
        }
    }

    /// Called when the trace ends for another reason. Ends the start if the program was an idle server until then.
    pub(super) fn conclude(&mut self, recorder: &Mutex<Recorder>, now_ns: u64) {
        self.poll(recorder, now_ns);

        if let Some((guess, held_at)) = self.idle_guess
            && Duration::from_nanos(now_ns) <= held_at + SHUTDOWN_TIME
            && lock(recorder).timeline.is_starting()
        {
            self.end_at_guess(recorder, guess);
        }
    }

    /// What is known about the program as a server.
    pub(super) fn server(&self) -> Server {
        self.server
    }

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

    fn end_at_guess(&mut self, recorder: &Mutex<Recorder>, guess: Guess) {
        let Some(idle_since) = guess.idle_since else { return };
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
