//! Checks that the documentation matches the command line. The page docs/reference/configuration.md must contain every
//! flag of a load, and no unknown flag. The program must accept every `ossc-agent` command on any page.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Command;
use clap::error::ErrorKind;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read(name: &str) -> anyhow::Result<String> {
    fs::read_to_string(root().join(name)).with_context(|| name.to_owned())
}

/// The README and all documents for users.
fn documents() -> anyhow::Result<Vec<(String, String)>> {
    let mut names = vec!["README.md".to_owned(), "README.zh-CN.md".to_owned()];
    for folder in ["start", "guides", "concepts", "reference", "developers"] {
        for entry in fs::read_dir(root().join("docs").join(folder))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.ends_with(".md") {
                names.push(format!("docs/{folder}/{name}"));
            }
        }
    }
    names.into_iter().map(|name| Ok((name.clone(), read(&name)?))).collect()
}

/// Long flags of a command and of its subcommands, and their released names.
fn flags(command: &Command) -> BTreeSet<String> {
    let names = command.get_arguments().filter_map(clap::Arg::get_long);
    let names = names.chain(command.get_arguments().filter_map(clap::Arg::get_all_aliases).flatten());
    let own = names.map(|flag| format!("--{flag}"));
    own.chain(command.get_subcommands().flat_map(flags)).collect()
}

/// All words in a text that look like long flags.
fn named(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '-'));
    words
        .filter(|word| {
            word.len() > 2 && word.starts_with("--") && !word.starts_with("---") && !word.ends_with('-')
        })
        .map(str::to_owned)
        .collect()
}

#[test]
fn name_every_flag_of_a_load_and_none_that_is_not() -> anyhow::Result<()> {
    let command = ossc_agent::cli::command();
    let mut load = flags(&Command::new("load").args(command.get_arguments().cloned()));
    let text = read("docs/reference/configuration.md")?;
    // Lines with cargo commands have flags of other programs.
    let named = named(&text.lines().filter(|line| !line.contains("cargo ")).collect::<Vec<_>>().join("\n"));
    for standard in ["--help", "--version"] {
        load.remove(standard);
    }
    let missing: Vec<_> = load.difference(&named).collect();
    assert!(missing.is_empty(), "missing in the documentation: {missing:?}");
    let mut all = flags(&command);
    // clap adds these when it builds.
    all.extend(["--help", "--version"].map(String::from));
    let unknown: Vec<_> = named.difference(&all).collect();
    assert!(unknown.is_empty(), "unknown flags in the documentation: {unknown:?}");
    Ok(())
}

/// Finds the `ossc-agent` commands in the code blocks and code spans of a document. Each result starts with the name of
/// the program, and ends before a pipe, a redirection or a comment.
fn commands(text: &str) -> Vec<Vec<String>> {
    let (mut prose, mut blocks) = (String::new(), vec![String::new()]);
    let mut fenced = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
            blocks.push(String::new());
        } else if let (true, Some(block)) = (fenced, blocks.last_mut()) {
            block.extend([line, "\n"]);
        } else {
            prose.extend([line, " "]);
        }
    }
    // Skips diagrams.
    blocks.retain(|block| !block.contains('─'));
    let code = blocks.concat().replace("\\\n", " ");
    let spans = prose.split('`').skip(1).step_by(2);
    let words = |line: &str| -> Vec<String> {
        // A text in single quotes is one word.
        let parts = line.split('\'').zip([false, true].into_iter().cycle());
        let line: String = parts
            .map(|(part, is_quoted)| if is_quoted { part.replace(' ', "_") } else { part.into() })
            .collect();
        let words = line.split_whitespace().skip_while(|word| !is_program(word));
        words.take_while(|word| !["&", "|", "#", ">"].contains(word)).map(str::to_owned).collect()
    };
    let lines = code.lines().chain(spans);
    // Skips cargo commands, which may contain the name of the package.
    let lines = lines.filter(|line| !line.trim_start().starts_with("cargo "));
    let starts =
        |line: &&str| line.split_whitespace().take(4).any(is_program) || line.contains(" -- ossc-agent ");
    lines.filter(starts).map(words).collect()
}

fn is_program(word: &str) -> bool {
    word == "ossc-agent" || word.ends_with("/ossc-agent")
}

/// Replaces a placeholder with a valid value, and removes ellipses.
fn filled_in(word: &str) -> Option<&str> {
    match word {
        "..." | "…" => None,
        "N" | "SECONDS" | "$$" => Some("1"),
        word => Some(word),
    }
}

#[test]
fn show_commands_that_the_program_takes() -> anyhow::Result<()> {
    let (mut command, mut tried) = (ossc_agent::cli::command(), 0);
    for (name, text) in documents()? {
        for words in commands(&text) {
            // Skips descriptions of the syntax, which contain brackets or bars.
            if words.iter().any(|word| word.contains(['[', '<', '|'])) {
                continue;
            }
            let mut line: Vec<_> = words.iter().filter_map(|word| filled_in(word)).collect();
            // `doctor` gives a command to that command's own parser.
            if let [_, "doctor", "run" | "download", ..] = line[..] {
                line.remove(1);
            }
            match command.try_get_matches_from_mut(line) {
                Ok(_) => tried += 1,
                // The text only names the command, without its required arguments.
                Err(error) if words.len() <= 3 && is_incomplete(error.kind()) => {}
                Err(error) => panic!("{name}: {}: {error}", words.join(" ")),
            }
        }
    }
    assert!(tried > 80, "only {tried} commands were found in all documents");
    Ok(())
}

fn is_incomplete(kind: ErrorKind) -> bool {
    matches!(
        kind,
        ErrorKind::MissingRequiredArgument
            | ErrorKind::MissingSubcommand
            | ErrorKind::DisplayHelp
            | ErrorKind::DisplayVersion
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    )
}
