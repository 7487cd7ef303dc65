//! Generates docs/reference/cli.md from the help texts of all commands. The example of the same name writes the file, and a test
//! here fails if it is out of date.

use std::fmt::Write as _;

/// Width in columns, whatever terminal the program runs in.
const WIDTH: usize = 100;

const HEAD: &str = "# Commands

The output of `ossc-agent --help`, and of `--help` for each command. To update this page, run
`cargo run -p ossc-agent --example reference > docs/reference/cli.md`. Environment variables and keys of the configuration
file are in [configuration.md](configuration.md).
";

/// The whole document.
#[must_use]
pub fn reference() -> String {
    let mut command = super::command();
    command.build();
    let mut text = HEAD.to_owned();
    describe(&command, "ossc-agent", &mut text);
    text
}

fn describe(command: &clap::Command, name: &str, text: &mut String) {
    let help = command.clone().term_width(WIDTH).render_long_help().to_string();
    // Writing to a String cannot fail.
    write!(text, "\n## {name}\n\n```text\n").unwrap_or_default();
    for line in help.trim_end().lines() {
        writeln!(text, "{}", line.trim_end()).unwrap_or_default();
    }
    text.push_str("```\n");
    for below in command.get_subcommands().filter(|below| !below.is_hide_set()) {
        describe(below, &format!("{name} {}", below.get_name()), text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_document_is_what_the_program_says() {
        let (written, generated) = (include_str!("../../../docs/reference/cli.md"), reference());
        let line = written.lines().zip(generated.lines()).find(|(written, generated)| written != generated);
        assert!(
            written == generated,
            "docs/reference/cli.md differs ({line:?}): cargo run -p ossc-agent --example reference > docs/reference/cli.md"
        );
        for command in ["trace", "peers issue", "doctor", "plan show", "verify", "status", "evict"] {
            assert!(generated.contains(&format!("\n## ossc-agent {command}\n")), "{command}");
        }
    }
}
