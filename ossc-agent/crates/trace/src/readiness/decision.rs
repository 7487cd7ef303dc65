//! Decides whether a program is ready, without doing any I/O.
//!
//! The best evidence is the health route of a known engine. Without such a route, the decision is a guess. The guess is
//! based on the program's listening ports, on whether it has accessed the model's weights, and on how long it has been
//! idle. All points in time are given as durations since a common origin.

use std::ops::Range;
use std::time::Duration;

use super::health::Health;
use ossc_engines::PortOwner;

/// The port numbers that people choose for a server, called "chosen" ports here.
///
/// The kernel assigns higher numbers to programs that accept any port (`ip_local_port_range`, ip(7)), such as the
/// libraries NCCL and Gloo.
const CHOSEN_PORTS: Range<u16> = 1..32768;
/// How long to wait for a health route to answer after a port has opened, before guessing. The route may be on another
/// port that the program is about to open.
const ANSWER_TIME: Duration = Duration::from_secs(1);
/// A program that listens on a chosen port may be ready after it stays idle for this long.
const IDLE_TIME: Duration = Duration::from_secs(2);
/// Like [`IDLE_TIME`], for a port that the kernel assigned. Such a port rarely belongs to a server.
const IDLE_TIME_ON_OTHER_PORT: Duration = Duration::from_secs(10);
/// After this much idle time, a guess is final. A shorter pause may be a wait for a lock or a GPU.
const SETTLE_TIME: Duration = Duration::from_secs(20);
/// How long to wait for a guess to become final. The limit is needed because a server that has clients may never be
/// idle for [`SETTLE_TIME`].
const GUESS_TIMEOUT: Duration = Duration::from_secs(300);
/// How long to wait for a health route to succeed, or for the program to open its server's port.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// What the caller has observed of the program.
#[derive(Debug, Clone, Default)]
pub struct Activity {
    /// The current time.
    pub now: Duration,
    /// When the program first accessed weights.
    pub weights_at: Option<Duration>,
    /// The current idle period. It restarts when the program works, listens on a new port, or first accesses weights.
    pub idle: Range<Duration>,
}

/// What is known about the readiness of a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Nothing suggests that the program is ready, or its health route says that it is not ready.
    Starting,
    /// It listens and may be ready, but may also still be warming up.
    Listening(Guess),
    /// It listens, and has been idle for so long that its start is over. This is final.
    Settled(Guess),
    /// Its health route has confirmed that it is ready. This is final.
    Ready {
        /// The port of the server.
        port: u16,
        /// When the route succeeded.
        at: Duration,
        /// The path of the route.
        route: &'static str,
    },
    /// It has listened for too long without a decision. This is final.
    TimedOut,
}

/// The evidence that a program is ready, if no health route has confirmed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Guess {
    /// The port that is most likely the server's.
    pub port: u16,
    /// When the program began to listen on it.
    pub listens_at: Duration,
    /// Whether the program first accessed its weights, and then opened this port with a chosen number. Most servers
    /// work in this order.
    pub had_weights: bool,
    /// When the program became idle. `None` if it has not been idle for long enough to suggest that it is ready.
    pub idle_since: Option<Duration>,
}

/// A TCP port on which the program began to listen.
#[derive(Debug, Clone, Copy)]
pub(super) struct Port {
    /// The port number, or 0 if the kernel chose the port in listen(2).
    pub(super) number: u16,
    since: Duration,
    /// The kind of process that listens on the port.
    owner: PortOwner,
    pub(super) health: Health,
}

impl Port {
    pub(super) fn new(number: u16, since: Duration, owner: PortOwner) -> Self {
        Self { number, since, owner, health: Health::Unknown }
    }

    fn is_chosen(&self) -> bool {
        CHOSEN_PORTS.contains(&self.number)
    }

    /// Whether clients might connect to this port. The ports of an engine's worker processes are internal.
    fn may_serve(&self) -> bool {
        self.owner != PortOwner::Worker && self.health != Health::Closed
    }
}

/// What is remembered between two calls of [`Self::decide`].
#[derive(Debug, Default)]
pub(super) struct Decision {
    /// The port that is most likely the server's.
    pub(super) port: Option<u16>,
    /// When the program first seemed ready, by its ports and idle time alone. The timeouts count from here.
    first_sign_at: Option<Duration>,
}

impl Decision {
    /// Returns the program's current state. `ports` must be in the order in which they were opened.
    pub(super) fn decide(&mut self, ports: &[Port], activity: &Activity) -> State {
        let server_port = server_port(ports);
        self.port = server_port.map(|port| port.number);
        if self.first_sign_at.is_none() && ports.iter().any(|port| seems_ready(port, activity)) {
            self.first_sign_at = Some(activity.now);
        }

        let reports_starting = ports.iter().any(|port| port.health == Health::Starting);
        // While the answer of any port is outstanding, the program is neither confirmed as ready nor settled.
        let is_pending = ports.iter().any(|port| port.health == Health::Pending);
        // The program cannot be ready while it has no server port, or while a health route says that it is starting.
        let port = match server_port {
            Some(port) if !reports_starting => port,
            _ if self.has_waited(LONG_TIMEOUT, activity) => return State::TimedOut,
            _ => return State::Starting,
        };

        if !is_pending && let Some((at, route)) = confirmation(ports, activity) {
            return State::Ready { port: port.number, at, route };
        }

        // The first sign may have come from another port, long before the server's port was opened. So the shorter
        // timeout applies only once the server's own port has been open for that long.
        let has_listened_long = port.is_chosen() && activity.now >= port.since + GUESS_TIMEOUT;
        let timeout = if has_listened_long { GUESS_TIMEOUT } else { LONG_TIMEOUT };
        match guess(port, activity) {
            Some(guess) if !is_pending && idle_time(activity) >= SETTLE_TIME => State::Settled(guess),
            _ if self.has_waited(timeout, activity) => State::TimedOut,
            Some(guess) => State::Listening(guess),
            None => State::Starting,
        }
    }

    /// Whether `timeout` has passed since the program first seemed ready.
    fn has_waited(&self, timeout: Duration, activity: &Activity) -> bool {
        self.first_sign_at.is_some_and(|at| activity.now >= at + timeout)
    }
}

/// Returns the port that is most likely the server's.
///
/// The order of preference is:
///
/// 1. The first chosen port of a known engine's API.
/// 2. The last chosen port of any process.
/// 3. The first other port of a known engine's API.
/// 4. The first remaining port.
///
/// Rule 2 comes before rule 3 because of Ollama and llama.cpp. Their routers listen on a chosen port, while the
/// children that load the models listen on other ports.
fn server_port(ports: &[Port]) -> Option<&Port> {
    let candidates = || ports.iter().filter(|port| port.may_serve());
    let is_api = |port: &Port| matches!(port.owner, PortOwner::Api(_));

    candidates()
        .find(|port| port.is_chosen() && is_api(port))
        .or_else(|| candidates().rfind(|port| port.is_chosen()))
        .or_else(|| candidates().find(|port| is_api(port)))
        .or_else(|| candidates().next())
}

/// Returns the time and the path of the health route that succeeded last.
///
/// Some engines report success even without a model. Their routes count only once weights have been accessed.
fn confirmation(ports: &[Port], activity: &Activity) -> Option<(Duration, &'static str)> {
    let confirm = |port: &Port| {
        let (PortOwner::Api(route), Health::Ready(at)) = (port.owner, port.health) else { return None };
        if route.runs_without_model && activity.weights_at.is_none() {
            return None;
        }
        Some((at, route.path))
    };
    ports.iter().filter_map(confirm).max()
}

/// Guesses whether the program is ready. Returns `None` if it does not seem ready.
///
/// The program must have accessed weights. In addition, one of these must be true:
///
/// - The program has been idle for long enough.
/// - The program opened a chosen port after it accessed the weights, and at least [`ANSWER_TIME`] has passed since.
fn guess(port: &Port, activity: &Activity) -> Option<Guess> {
    // Return `None` if no weights have been accessed yet.
    activity.weights_at?;

    let required = if port.is_chosen() { IDLE_TIME } else { IDLE_TIME_ON_OTHER_PORT };
    let idle_since = (idle_time(activity) >= required).then_some(activity.idle.start);
    let had_weights = is_opened_after_weights(port, activity);
    let has_waited_for_route = had_weights && activity.now >= port.since + ANSWER_TIME;

    let guess = Guess { port: port.number, listens_at: port.since, had_weights, idle_since };
    (idle_since.is_some() || has_waited_for_route).then_some(guess)
}

/// Whether there is a first sign that the program is ready. The timeouts begin with that sign.
fn seems_ready(port: &Port, activity: &Activity) -> bool {
    let is_idle_with_weights = activity.weights_at.is_some() && idle_time(activity) >= IDLE_TIME;
    is_idle_with_weights || is_opened_after_weights(port, activity)
}

/// Whether this is a chosen port that was opened after the first access to weights.
fn is_opened_after_weights(port: &Port, activity: &Activity) -> bool {
    port.is_chosen() && activity.weights_at.is_some_and(|at| at < port.since)
}

fn idle_time(activity: &Activity) -> Duration {
    activity.idle.end.saturating_sub(activity.idle.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plays a start, and returns the second of each change of the state.
    ///
    /// Each word is one second, or as many as follow a `*`. In it, the program is **a**ctive, accesses **w**eights, or
    /// begins to listen as an unknown **s**erver, for **n**ccl, as a worker with **g**loo, as **v**LLM or as
    /// **l**lama-server. The health route of the last port answers **y**es or **d**enies, or the port is **c**losed.
    fn play(script: &str) -> String {
        let mut decision = Decision::default();
        let mut activity = Activity::default();
        let mut ports = Vec::new();
        let mut changes = vec![(0, "starting".to_owned())];

        let seconds = script.split(' ').flat_map(|word| {
            let (letters, count) = word.split_once('*').unwrap_or((word, "1"));
            std::iter::repeat_n(letters, count.parse().unwrap())
        });
        for (second, letters) in (0..).zip(seconds) {
            activity.now = Duration::from_secs(second);
            activity.idle.end = activity.now;
            for letter in letters.chars() {
                apply(letter, &mut ports, &mut activity);
            }

            let state = describe(decision.decide(&ports, &activity));
            if changes.last().unwrap().1 != state {
                changes.push((second, state));
            }
        }

        let changes: Vec<_> =
            changes[1..].iter().map(|(second, state)| format!("{second}: {state}")).collect();
        changes.join(", ")
    }

    fn apply(letter: char, ports: &mut Vec<Port>, activity: &mut Activity) {
        let now = activity.now;
        let api = |command: &str| {
            let words = command.split(' ').map(str::to_owned).collect();
            Port { health: Health::Pending, ..Port::new(8080, now, PortOwner::of(8080, [words].into_iter())) }
        };
        match letter {
            'w' => activity.weights_at = Some(now),
            's' => ports.push(Port::new(8000, now, PortOwner::Other)),
            'n' => ports.push(Port::new(40_000, now, PortOwner::Other)),
            'g' => ports.push(Port::new(29_500, now, PortOwner::Worker)),
            'v' => ports.push(api("vllm serve --port 8080")),
            'l' => ports.push(api("llama-server")),
            'y' => ports.last_mut().unwrap().health = Health::Ready(now),
            'd' => ports.last_mut().unwrap().health = Health::Starting,
            'c' => ports.last_mut().unwrap().health = Health::Closed,
            _ => {}
        }

        if "awsngvl".contains(letter) {
            activity.idle.start = now;
        }
    }

    fn describe(state: State) -> String {
        let since = |guess: Guess| guess.idle_since.unwrap_or(guess.listens_at).as_secs();
        match state {
            State::Starting => "starting".into(),
            State::Listening(guess) => format!("{} listens since {}", guess.port, since(guess)),
            State::Settled(guess) => format!("{} settled at {}", guess.port, since(guess)),
            State::Ready { port, at, .. } => format!("{port} ready at {}", at.as_secs()),
            State::TimedOut => "timeout".into(),
        }
    }

    #[test]
    fn a_known_engine_is_ready_when_its_route_says_so() {
        for (script, expected, case) in [
            ("a w a vy", "3: 8080 ready at 3", "it listens last"),
            ("a vy", "1: 8080 ready at 1", "it streams its weights"),
            ("ld w -*60 y", "62: 8080 ready at 62", "it waits for a lock"),
            ("w vd -*60 y", "62: 8080 ready at 62", "it listens before its warm-up"),
            ("w g -*60 vy", "62: 8080 ready at 62", "a worker listens"),
            ("w vy s", "1: 8080 ready at 1", "a second port for metrics"),
            ("ly -*30 ld w y", "33: 8080 ready at 33", "a router starts a child"),
            ("ld w c -*60", "", "it fails to load"),
            ("ld w -*3700", "3603: timeout", "it hangs"),
            ("w v -*25 y", "2: 8080 listens since 1, 27: 8080 ready at 27", "it accepts connections late"),
        ] {
            assert_eq!(play(script), expected, "{case}");
        }
    }

    #[test]
    fn any_other_program_only_listens() {
        for (script, expected, case) in [
            ("a w a s -*20", "4: 8000 listens since 3, 23: 8000 settled at 3", "it listens last"),
            ("s w a -*20", "4: 8000 listens since 2, 22: 8000 settled at 2", "it listens first"),
            ("n w -*6 s -", "9: 8000 listens since 8", "a port of NCCL, and a lock"),
            ("w n a s -", "4: 8000 listens since 3", "a port of NCCL after the weights"),
            ("w n -*20", "11: 40000 listens since 1, 21: 40000 settled at 1", "any free port"),
            (
                "w s -*14 a -*20",
                "2: 8000 listens since 1, 18: 8000 listens since 16, 36: 8000 settled at 16",
                "it listens before its warm-up",
            ),
            ("w s a*400", "2: 8000 listens since 1, 301: timeout", "it has clients at once"),
            ("s -*4000", "", "no weights"),
            ("w -*4000", "", "no server"),
            ("n w a*4000", "", "a batch job"),
        ] {
            assert_eq!(play(script), expected, "{case}");
        }
    }
}
