//! Writes measurements into the pages of docs/bench.
//!
//! One run on an idle machine writes a whole section, which names its [`Conditions`]. The other sections of a page stay
//! as they are, so a method that has no parameters is edited in the page itself. `bench` and `cluster` call this
//! module.

mod conditions;

use std::fs;
use std::ops::Range;

use anyhow::{Context, Result};
use xtask::cmd;

pub(crate) use self::conditions::Conditions;

/// The comparison with other tools, and the machines.
pub(crate) const OVERVIEW: &str = "docs/bench/README.md";
pub(crate) const STARTS: &str = "docs/bench/starts.md";
pub(crate) const DISKS: &str = "docs/bench/disks.md";
pub(crate) const SOURCES: &str = "docs/bench/sources.md";
pub(crate) const CLUSTER: &str = "docs/bench/cluster.md";
pub(crate) const LARGE: &str = "docs/bench/large.md";
pub(crate) const SCALING: &str = "docs/bench/scaling.md";

const MACHINES: &str = "## Machines";

/// Writes a measured section into a page, if the run [is published](Conditions::is_published).
pub(crate) fn publish(page: &str, section: &str, conditions: &Conditions) -> Result<()> {
    if conditions.is_published() {
        list_machine(conditions)?;
        write(page, section)?;
    }
    Ok(())
}

/// Adds the machine to the table in the overview, unless it is there.
pub(crate) fn list_machine(conditions: &Conditions) -> Result<()> {
    let (text, row) = (read(OVERVIEW)?, conditions.machine_row());
    let table = &text[find(&text, MACHINES).with_context(|| format!("{OVERVIEW} lacks `{MACHINES}`"))?];
    if table.contains(&row) { Ok(()) } else { write(OVERVIEW, &format!("{}\n{row}", table.trim_end())) }
}

/// Writes a section, whose first line is its heading, into a page.
pub(crate) fn write(page: &str, section: &str) -> Result<()> {
    let text = with_section(&read(page)?, section);
    fs::write(cmd::root().join(page), text).with_context(|| format!("cannot write {page}"))?;
    eprintln!("written to {page}");
    Ok(())
}

fn read(page: &str) -> Result<String> {
    fs::read_to_string(cmd::root().join(page)).with_context(|| format!("cannot read {page}"))
}

/// The text with `section` in place of the one with the same heading, or else at its end.
pub(crate) fn with_section(text: &str, section: &str) -> String {
    let old = section.lines().next().and_then(|heading| find(text, heading));
    let (before, after) = old.map_or((text, ""), |old| (&text[..old.start], &text[old.end..]));
    [before, section, after].map(str::trim_end).join("\n\n").trim_end().to_owned() + "\n"
}

/// The bytes of the section with this heading, including its subsections.
fn find(text: &str, heading: &str) -> Option<Range<usize>> {
    let level = |line: &str| line.bytes().take_while(|byte| *byte == b'#').count();
    let start = text.find(&format!("\n{heading}\n"))? + 1;
    let mut later_headings = text[start..].match_indices("\n#").map(|(at, _)| start + at + 1);
    Some(start..later_headings.find(|at| level(&text[*at..]) <= level(heading)).unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_section_replaces_only_the_one_with_its_heading() {
        let page = "# P\n\n## A\n\n1\n\n### B\n\n2\n\n## B\n\n3\n";
        for (section, expected) in [
            ("## A\n\nnew\n", "# P\n\n## A\n\nnew\n\n## B\n\n3\n"),
            ("### B\n\nnew", "# P\n\n## A\n\n1\n\n### B\n\nnew\n\n## B\n\n3\n"),
            ("## B\n\nnew\n\n", "# P\n\n## A\n\n1\n\n### B\n\n2\n\n## B\n\nnew\n"),
            ("## C\n\nnew\n", &format!("{page}\n## C\n\nnew\n")),
        ] {
            assert_eq!(with_section(page, section), expected);
        }
    }
}
