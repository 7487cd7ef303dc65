//! Parses a page of shell sessions into its cases.
//!
//! Each `console` block is a case, and the heading above it is its title. The README describes the lines of a block.

use std::fmt;

use anyhow::{Context, bail, ensure};

/// A shell session on a new machine.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Case {
    /// The heading of the second level above it.
    pub(crate) section: String,
    pub(crate) title: String,
    pub(super) steps: Vec<Step>,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.title)
    }
}

/// A command with its expected result.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Step {
    /// Number of the command's first line on the page, starting with 1.
    pub(super) line: usize,
    pub(super) user: User,
    pub(super) command: String,
    /// The standard output, with a line break after each line. If it is empty, any output is accepted.
    pub(super) output: String,
    pub(super) status: i32,
}

/// Who types a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum User {
    Ordinary,
    Root,
}

pub(super) fn parse(text: &str) -> anyhow::Result<Vec<Case>> {
    let mut cases = Vec::new();
    let mut section = "";
    let mut title = "";
    let mut lines = (1..).zip(text.lines());

    while let Some((number, line)) = lines.next() {
        if let Some(heading) = line.strip_prefix("## ") {
            section = heading;
        } else if let Some(heading) = line.strip_prefix("### ") {
            title = heading;
        } else if line.starts_with("```") {
            ensure!(line == "```console", "line {number}: only `console` blocks are run");
            let block = lines.by_ref().take_while(|(_, line)| *line != "```");
            cases.push(Case {
                section: section.to_owned(),
                title: title.to_owned(),
                steps: parse_block(block)?,
            });
        }
    }

    ensure!(!cases.is_empty(), "there is no `console` block");
    Ok(cases)
}

fn parse_block<'a>(lines: impl Iterator<Item = (usize, &'a str)>) -> anyhow::Result<Vec<Step>> {
    let mut steps = Vec::new();

    for (number, line) in lines {
        let new_step = |user, command: &str| Step {
            line: number,
            user,
            command: command.to_owned(),
            output: String::new(),
            status: 0,
        };

        match (line.split_once(' '), steps.last_mut()) {
            (Some(("$", command)), _) => steps.push(new_step(User::Ordinary, command)),
            (Some(("#", command)), _) => steps.push(new_step(User::Root, command)),
            (_, None) => bail!("line {number}: a block must begin with a command"),
            (Some((">", continuation)), Some(step)) => {
                step.command.push('\n');
                step.command.push_str(continuation);
            }
            (Some(("[status", status)), Some(step)) => {
                let status = status.trim_end_matches(']').parse();
                step.status = status.with_context(|| format!("line {number}: invalid status"))?;
            }
            (_, Some(step)) => {
                step.output.push_str(line);
                step.output.push('\n');
            }
        }
    }

    Ok(steps)
}

#[test]
fn a_block_has_commands_with_their_output_and_status() -> anyhow::Result<()> {
    let text = "## Section\n### Title\n```console\n$ one \\\n> two\nout put\n# three\n[status 4]\n```\n";

    let first = Step {
        line: 4,
        user: User::Ordinary,
        command: "one \\\ntwo".into(),
        output: "out put\n".into(),
        status: 0,
    };
    let second =
        Step { line: 7, user: User::Root, command: "three".into(), output: String::new(), status: 4 };
    assert_eq!(
        parse(text)?,
        [Case { section: "Section".into(), title: "Title".into(), steps: vec![first, second] }]
    );

    assert!(parse("```sh\n$ true\n```\n").is_err());
    assert!(parse("```console\noutput\n```\n").is_err());
    Ok(())
}
