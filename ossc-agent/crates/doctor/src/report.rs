//! Formats the report of `ossc-agent doctor`, as text for people and as JSON for programs.
//!
//! The command checks whether this machine can load a model. Each check has a verdict, says what was seen, and may give
//! advice.
//!
//! The JSON carries a version number. Within one version, fields are only added, never renamed or removed.

use std::fmt;

use serde::Serialize;

use ossc_base::hint::Message;
use ossc_base::text::escape_control;

/// Version of the JSON form.
const VERSION: u32 = 1;

/// Result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// Everything is in order.
    Ok,
    /// Loading a model works, but more slowly or with fewer features than possible.
    Warn,
    /// Loading a model does not work, or not correctly.
    Fail,
}

/// One check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Check {
    /// What was checked.
    pub name: String,
    /// Whether the check has passed.
    pub verdict: Verdict,
    /// What was found.
    pub seen: String,
    /// What to do; `None` if everything is in order.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
    /// Whether the text report omits this check, because another check already reports its cause.
    #[serde(skip)]
    pub is_only_in_json: bool,
}

impl Check {
    pub(super) fn ok(name: impl Into<String>, seen: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            verdict: Verdict::Ok,
            seen: seen.into(),
            advice: None,
            is_only_in_json: false,
        }
    }

    pub(super) fn warn(name: impl Into<String>, seen: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { verdict: Verdict::Warn, advice: Some(advice.into()), ..Self::ok(name, seen) }
    }

    pub(super) fn fail(name: impl Into<String>, seen: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { verdict: Verdict::Fail, ..Self::warn(name, seen, advice) }
    }

    /// Stands for the checks that would send a request.
    pub(super) fn offline() -> Self {
        Self::ok("offline", "no source and no peer was asked")
    }

    pub(super) fn failure_as_warning(self) -> Self {
        Self { verdict: self.verdict.min(Verdict::Warn), ..self }
    }

    pub(super) fn only_in_json(self) -> Self {
        Self { is_only_in_json: true, ..self }
    }
}

/// All checks, by group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Report {
    groups: Vec<(&'static str, Vec<Check>)>,
}

/// The JSON of [`Report::json`].
#[derive(Serialize)]
struct JsonReport<'a> {
    version: u32,
    verdict: Verdict,
    checks: Vec<JsonCheck<'a>>,
}

#[derive(Serialize)]
struct JsonCheck<'a> {
    group: &'a str,
    #[serde(flatten)]
    check: &'a Check,
}

impl Report {
    pub(super) fn add(&mut self, group: &'static str, checks: Vec<Check>) {
        if !checks.is_empty() {
            self.groups.push((group, checks));
        }
    }

    pub(super) fn append(&mut self, other: Self) {
        self.groups.extend(other.groups);
    }

    pub(super) fn failures_as_warnings(self) -> Self {
        let soften = |checks: Vec<Check>| checks.into_iter().map(Check::failure_as_warning).collect();
        Self { groups: self.groups.into_iter().map(|(group, checks)| (group, soften(checks))).collect() }
    }

    /// Returns the worst verdict of all checks.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        self.checks().map(|(_, check)| check.verdict).max().unwrap_or(Verdict::Ok)
    }

    /// Returns the report as JSON: `{"version":1,"verdict":...,"checks":[{"group","name","verdict","seen","advice"}]}`.
    pub fn json(&self) -> serde_json::Result<String> {
        let checks = self.checks().map(|(group, check)| JsonCheck { group, check }).collect();
        serde_json::to_string_pretty(&JsonReport { version: VERSION, verdict: self.verdict(), checks })
    }

    fn checks(&self) -> impl Iterator<Item = (&'static str, &Check)> {
        self.groups.iter().flat_map(|(group, checks)| checks.iter().map(move |check| (*group, check)))
    }

    fn checks_in_text(&self) -> impl Iterator<Item = &Check> {
        self.checks().map(|(_, check)| check).filter(|check| !check.is_only_in_json)
    }

    fn count(&self, verdict: Verdict) -> usize {
        self.checks_in_text().filter(|check| check.verdict == verdict).count()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let width = self.checks_in_text().map(|check| check.name.chars().count()).max().unwrap_or(0);

        for (group, checks) in &self.groups {
            writeln!(f, "{group}")?;
            for check in checks.iter().filter(|check| !check.is_only_in_json) {
                let Check { name, verdict, seen, advice, .. } = check;
                // `seen` may quote an error of the form `PROBLEM; hint: ...`. Each hint gets a line of its own, as the
                // advice does.
                let seen = Message::parse(seen);
                writeln!(f, "  {verdict:<4}  {name:<width$}  {}", escape_control(&seen.problem))?;
                for advice in seen.hints.iter().chain(advice) {
                    writeln!(f, "  {:<4}  {:<width$}  -> {}", "", "", escape_control(advice))?;
                }
            }
        }

        let failed = self.count(Verdict::Fail);
        let warned = self.count(Verdict::Warn);
        writeln!(f, "{} checks: {failed} failed, {warned} with a warning", self.checks_in_text().count())
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Fail => "FAIL",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_finding_decides_and_advice_stands_below() {
        let mut report = Report::default();
        assert_eq!(report.verdict(), Verdict::Ok);
        report.add("empty", Vec::new());
        report
            .add("kernel", vec![Check::ok("gate", "pre-content"), Check::warn("tracefs", "no", "mount it")]);
        report.add("network", vec![Check::fail("clock", "an hour ahead", "set it")]);
        assert_eq!(report.verdict(), Verdict::Fail);
        let text = "kernel\n  ok    gate     pre-content\n  warn  tracefs  no\n                 -> mount it\n\
                    network\n  FAIL  clock    an hour ahead\n                 -> set it\n\
                    3 checks: 1 failed, 1 with a warning\n";
        assert_eq!(report.to_string(), text);
        let json: serde_json::Value = serde_json::from_str(&report.json().unwrap()).unwrap();
        assert_eq!(json["version"], 1);
        assert_eq!(json["verdict"], "fail");
        assert_eq!(json["checks"][2]["group"], "network");
        assert_eq!(json["checks"][2]["advice"], "set it");
        assert!(json["checks"][0].get("advice").is_none());
    }
}
