//! Parser for the agent's JSON log (`--log-format json`). Each line is one event, as tracing-subscriber writes it:
//! `{"timestamp": "...", "level": "INFO", "event": "...", "message": "...", "target": "...", ...}`, with more fields
//! for some events. `event` is a stable name for programs, while the wording of `message` may change. Lines that are
//! not such events are output of the program that the agent runs, and the caller handles them.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

/// All files of the model are complete and verified.
pub const LOAD_COMPLETED: &str = "load_completed";
/// How many bytes came from the store and from peers. Logged once, at the end of a load.
pub const PEER_STATS_REPORTED: &str = "peer_stats_reported";

/// One event.
#[derive(Debug, Clone, Deserialize)]
pub struct Event {
    /// When the agent logged the event.
    pub timestamp: Timestamp,
    /// Severity, such as `INFO` or `WARN`.
    level: String,
    /// Stable name. `None` if a dependency or an eBPF program logged the line.
    #[serde(rename = "event")]
    name: Option<String>,
    /// Description for people.
    message: String,
    /// Module that logged it.
    #[serde(rename = "target")]
    _target: String,
    /// All other fields, by name.
    #[serde(flatten)]
    fields: BTreeMap<String, Value>,
}

impl Event {
    /// Parses a line of the log. `None` if the line is not an event.
    pub fn parse(line: &str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }

    /// Whether the event has this stable name.
    pub fn is(&self, name: &str) -> bool {
        self.name.as_deref() == Some(name)
    }

    /// The fields that are whole numbers.
    pub fn counts(&self) -> Vec<(String, u64)> {
        let number = |(name, value): (&String, &Value)| Some((name.clone(), value.as_u64()?));
        self.fields.iter().filter_map(number).filter(|(name, _)| !name.starts_with("log.")).collect()
    }

    /// Whether it is a warning or an error.
    pub fn is_problem(&self) -> bool {
        matches!(self.level.as_str(), "WARN" | "ERROR")
    }
}

/// Prints the message and the fields. Paths are shortened to their last part, because all of them are below the same
/// directory.
impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        // Fields with `log.` give the source line of an eBPF program.
        for (name, value) in self.fields.iter().filter(|(name, _)| !name.starts_with("log.")) {
            match value.as_str() {
                Some(path) if path.starts_with('/') => {
                    write!(f, "  {name}={}", path.rsplit('/').next().unwrap_or(path))
                }
                Some(text) => write!(f, "  {name}={text}"),
                None => write!(f, "  {name}={value}"),
            }?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::Event;

    #[test]
    fn only_events_of_the_agent_are_parsed() {
        let event = Event::parse(concat!(
            r#"{"timestamp":"2025-01-02T03:04:05.678901Z","level":"INFO","message":"file complete","#,
            r#""event":"file_completed","file":"a b.gguf","bytes":12,"log.line":3,"target":"ossc_agent::agent"}"#,
        ))
        .unwrap();
        assert!(event.is("file_completed") && !event.is("file complete") && !event.is_problem());
        assert_eq!(event.timestamp.as_microsecond(), 1_735_787_045_678_901);
        assert_eq!(event.to_string(), "file complete  bytes=12  file=a b.gguf");
        assert!(Event::parse("llama.cpp: loading").is_none());
        assert!(Event::parse("{\"text\": 1}").is_none());
    }
}
