//! Collects the agent's log line by line while it is written. Tests wait for events in it with a deadline.
//!
//! `agent` uses it. A thread reads the pipe to its end, so that the agent never blocks on it, and each line wakes the
//! waiting tests. Tests compare the field `event`, the stable name of what happened, and not the message. A line that
//! is not JSON (a panic, or output of a PROGRAM) is kept as text.

use std::io::{BufRead, BufReader, Read};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::bail;
use serde_json::Value;

/// One line of the log.
#[derive(Debug, Clone)]
pub struct Event {
    line: String,
    json: Option<Value>,
}

impl Event {
    fn parse(line: String) -> Self {
        let json = serde_json::from_str(&line).ok().filter(Value::is_object);
        Self { line, json }
    }

    /// A field of the event.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&Value> {
        self.json.as_ref()?.get(name)
    }

    /// A field that is a string; empty if there is none.
    #[must_use]
    pub fn str_field(&self, name: &str) -> &str {
        self.field(name).and_then(Value::as_str).unwrap_or_default()
    }

    /// The stable name of the event, from the field `event`; empty if there is none.
    #[must_use]
    pub fn name(&self) -> &str {
        self.str_field("event")
    }

    /// Whether it was logged as an error.
    #[must_use]
    pub fn is_error(&self) -> bool {
        self.str_field("level") == "ERROR"
    }

    /// The line as it was written.
    #[must_use]
    pub fn line(&self) -> &str {
        &self.line
    }
}

#[derive(Debug, Default)]
struct State {
    events: Vec<Event>,
    ended: bool,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The events with this name.
pub fn named<'a>(log: &'a [Event], name: &'a str) -> impl Iterator<Item = &'a Event> {
    log.iter().filter(move |event| event.name() == name)
}

/// A log that is still being written.
#[derive(Debug, Clone, Default)]
pub struct EventLog {
    shared: Arc<Shared>,
}

impl EventLog {
    /// Starts to collect the lines from a pipe. The thread ends with the pipe.
    pub fn read_from(pipe: impl Read + Send + 'static) -> Self {
        let events = Self::default();
        let shared = Arc::clone(&events.shared);

        std::thread::spawn(move || {
            let mut pipe = BufReader::new(pipe);
            let mut line = Vec::new();
            // After an error, nothing more can arrive either.
            while pipe.read_until(b'\n', &mut line).is_ok_and(|length| length > 0) {
                let event = Event::parse(String::from_utf8_lossy(&line).trim_end().to_owned());
                shared.lock().events.push(event);
                shared.changed.notify_all();
                line.clear();
            }

            shared.lock().ended = true;
            shared.changed.notify_all();
        });
        events
    }

    /// Waits for the first event that `wanted` accepts, from the start of the log. Returns an error with the whole log
    /// if the log ends or `limit` passes before.
    pub fn wait_for(
        &self,
        what: &str,
        limit: Duration,
        wanted: impl Fn(&Event) -> bool,
    ) -> anyhow::Result<Event> {
        let deadline = Instant::now() + limit;
        let mut state = self.shared.lock();
        let mut seen = 0;
        loop {
            if let Some(found) = state.events.iter().skip(seen).find(|event| wanted(event)) {
                return Ok(found.clone());
            }
            seen = state.events.len();

            let left = deadline.saturating_duration_since(Instant::now());
            if state.ended || left.is_zero() {
                let why = if state.ended { "the log has ended" } else { "timeout" };
                let log = text(&state.events);
                bail!("no \"{what}\" in the agent's log: {why}. The log:\n{log}");
            }

            state = self.shared.changed.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Waits until the pipe has ended, at most `limit`, and returns the events so far.
    pub fn wait_for_end(&self, limit: Duration) -> Vec<Event> {
        let state = self.shared.lock();
        let (state, _) = self
            .shared
            .changed
            .wait_timeout_while(state, limit, |state| !state.ended)
            .unwrap_or_else(PoisonError::into_inner);
        state.events.clone()
    }

    /// The events so far.
    #[must_use]
    pub fn snapshot(&self) -> Vec<Event> {
        self.shared.lock().events.clone()
    }
}

/// The lines of the events, as they were written.
#[must_use]
pub fn text(events: &[Event]) -> String {
    events.iter().map(Event::line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    /// Longer than any scheduling delay. Only a failing test waits that long.
    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn event_log_finds_events_as_they_are_written() {
        let (out, mut into) = std::io::pipe().unwrap();
        let events = EventLog::read_from(out);
        writeln!(into, r#"{{"level":"INFO","event":"files_visible","message":"visible","files":3}}"#)
            .unwrap();
        let event = events.wait_for("", LIMIT, |event| event.name() == "files_visible").unwrap();
        assert_eq!((event.field("files"), event.is_error()), (Some(&Value::from(3)), false));
        writeln!(into, r#"{{"level":"ERROR","message":"without a name"}}"#).unwrap();
        assert_eq!(events.wait_for("", LIMIT, Event::is_error).unwrap().name(), "");
        write!(into, "not JSON").unwrap();
        drop(into);
        let error = events.wait_for("visible", LIMIT, |event| event.name() == "visible").unwrap_err();
        assert!(error.to_string().contains("not JSON"), "{error}");
        let all = events.wait_for_end(LIMIT);
        assert_eq!((all.len(), named(&all, "files_visible").count()), (3, 1));
    }
}
