//! `cargo xtask test --changed`: selects the checks that the changed files need.
//!
//! Each check is a command that a developer can also type. The first one runs all but the long tests with the
//! release agent, as continuous integration does. The others take longer.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::{cmd, setup};

/// The check of each change.
const ALWAYS: &str = "xtask test";

/// A check, and the beginnings of the paths that need it. `:` stands for the folder of the agent's crates.
const RULES: &[(&str, &[&str])] = &[
    ("xtask test --release crash_storm soak", &[":modeldir", ":fetch", ":keeper"]),
    ("nextest run -p ossc-modeldir --profile all interleaving", &[":modeldir/src/ready_map"]),
    ("nextest run -p ossc-fetch --profile all simulation", &[":flow", ":fetch"]),
    ("nextest run -p ossc-peer --profile all simulated_cluster", &[":peer", ":flow"]),
    ("xtask test --release hub::eight_nodes hub::readers_of_every_kind", &[":origin", ":http"]),
    (
        "xtask test --release store::s3::",
        &[":origin", ":http", ":fetch", "tests/e2e/tests/store/s3", "tests/oss-server"],
    ),
    (
        "xtask test --release readers::reader_itself",
        &["tests/e2e/src", "tests/e2e/tests/readers/reader_itself"],
    ),
    ("xtask test --release recovery::node_week two_hundred_seeded_stops", PROTECTION),
    ("xtask vm 6.12 --count-instructions --test kernel::lock:: kernel::single_reads::", PROTECTION),
    ("xtask test --release llama_cpp_answers_from_a_model_on_overlayfs", &[":gate"]),
    ("xtask test --release agent_kill_during_eviction", &["ossc-agent/src/agent/evictor", ":modeldir"]),
    ("OSSC_TEST_CASES=60 xtask test --release a_program_does_the_same an_engine_reads_the_same", RUN),
    ("xtask test --release llama_cpp_does_the_same real_loaders", RUN),
    ("xtask test --release the_real_llama_server_answers rootless_podman", RUN),
    ("xtask test --release wherever_it_does_from_the_disk", &[":load/src/medium", ":engines/src/memory"]),
    ("xtask vm 6.12 --test run::numa", &[":sys/src/numa", ":sys/src/mapped_file", ":sys/src/tmpfs"]),
    ("xtask test --release matrix::every_cell", STARTS),
    ("OSSC_TEST_CASES=192 xtask test --release no_stop_leaves", STOPS),
    ("xtask test --release the_real_llama_server_starts", STOPS),
    ("OSSC_TEST_CASES=200 xtask test --release updates::sequences", &[":modeldir", ":load"]),
    ("OSSC_TEST_CASES=200 xtask test --release run::preload", &[":preload", "ossc-agent/src/run/preload"]),
    ("xtask test --release llama_server_behind_a_start_script", &[":preload", "ossc-agent/src/run/preload"]),
    ("xtask vm 5.10 arm64 --test run::preload", &[":preload"]),
    ("xtask stores", &[":origin/src/sources/s3", ":origin/src/sources/bucket"]),
    ("xtask stores registry", &[":origin/src/sources/oci"]),
    ("xtask stores xet", &[":origin/src/xet"]),
    ("xtask stores azurite", &[":origin/src/sources/azure"]),
    ("xtask vm local 6.12 6.1", &[":gate", ":bpf", ":sys", "ossc-ebpf", "ossc-common"]),
    ("xtask vm 6.12 --test recovery::keeper readers::", &[":gate", ":keeper", "ossc-ebpf/src/lock"]),
    ("xtask vm 6.12 --test nfs", DIRECTORY),
    ("xtask bench --share", DIRECTORY),
    ("xtask bench --starts transformers", &[":warm/src/start"]),
    (
        "xtask kubernetes",
        &[":csi", ":keeper", ":driver", "packaging/helm", "docs/guides/kubernetes.md", "tests/kubernetes"],
    ),
    ("xtask dist --try", &["packaging", "xtask/src/dist"]),
];
const RUN: &[&str] =
    &["ossc-agent/src/run", "ossc-agent/src/cli/run", ":hub-cache", ":config/src/hub", ":engines", ":spec"];
/// What decides which version a program gets, and where.
const STARTS: &[&str] = &[
    ":driver",
    ":load",
    ":preload",
    "ossc-agent/src/agent/startup",
    "ossc-agent/src/run",
    "packaging/python",
    "tests/e2e/tests/matrix",
];
/// What decides what a stopped start leaves behind.
const STOPS: &[&str] =
    &[":hub-cache", ":load", ":modeldir", ":preload", "ossc-agent/src/run", "tests/e2e/tests/matrix/storm"];
/// What holds readers, or decides what they find after a stop.
const PROTECTION: &[&str] = &[
    ":bpf",
    ":gate",
    ":keeper",
    ":load",
    ":modeldir",
    ":sys",
    "ossc-agent/src/agent",
    "ossc-common",
    "ossc-ebpf",
    "tests/e2e/tests/kernel",
    "tests/e2e/tests/recovery",
    "Cargo.lock",
];
const DIRECTORY: &[&str] = &[":origin/src/directory", ":origin/src/sources/directory"];

/// Runs or prints the checks for the changes since `commit`, also the uncommitted ones.
pub(super) fn test(commit: &str, only_lists: bool) -> Result<()> {
    let git = |words: &[&str]| cmd::output(Command::new("git").args(words).current_dir(cmd::root()));
    let base = git(&["merge-base", "HEAD", commit])?;
    let changed = git(&["diff", "--name-only", "--no-renames", "-z", base.trim()])?
        + &git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    let checks = select(&changed.split('\0').collect::<Vec<_>>());
    for check in &checks {
        println!("{}", check.replace("xtask ", "cargo xtask ").replace("nextest ", "cargo nextest "));
    }
    if only_lists {
        return Ok(());
    }
    cmd::require_root("test --changed")?;
    // A failure of the ordinary tests would repeat in the others, which take much longer.
    run(ALWAYS)?;
    let has_failed = |check: &&&str| run(check).inspect_err(|error| eprintln!("xtask: {error:#}")).is_err();
    let failed: Vec<_> = checks.iter().skip(1).filter(has_failed).collect();
    ensure!(failed.is_empty(), "these checks have failed: {failed:#?}");
    Ok(())
}

fn expand(start: &str) -> String {
    start.replace(':', "ossc-agent/crates/")
}

fn select(paths: &[&str]) -> Vec<&'static str> {
    let is_changed = |start: &&str| paths.iter().any(|path| path.starts_with(&expand(start)));
    let needed = RULES.iter().filter(|(_, starts)| starts.iter().any(is_changed));
    [ALWAYS].into_iter().chain(needed.map(|(check, _)| *check)).collect()
}

fn run(check: &str) -> Result<()> {
    let (variables, words): (Vec<_>, Vec<_>) = check.split(' ').partition(|word| word.contains('='));
    let mut command = match words.first() {
        Some(&"nextest") => cmd::like_cargo(setup::nextest()?, &words),
        _ => cmd::cargo(&words),
    };
    cmd::run(command.envs(variables.iter().filter_map(|variable| variable.split_once('='))))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn a_change_gets_the_ordinary_tests_and_those_of_its_part() {
        assert_eq!(select(&["README.md", ""]), [ALWAYS]);
        assert_eq!(
            select(&["packaging/helm/ossc/values.yaml"]),
            [ALWAYS, "xtask kubernetes", "xtask dist --try"]
        );
        assert_eq!(
            select(&["ossc-agent/crates/warm/src/start.rs"]),
            [ALWAYS, "xtask bench --starts transformers"]
        );
    }

    #[test]
    fn a_change_of_the_keeper_gets_the_kernel_lock_and_the_long_tests_of_stops() {
        let checks = select(&["ossc-agent/crates/keeper/src/lib.rs"]).join("\n");
        for test in ["kernel::lock::", "kernel::single_reads::", "node_week", "two_hundred_seeded_stops"] {
            assert!(checks.contains(test), "{test}: {checks}");
        }
    }

    #[test]
    fn each_rule_names_existing_paths_and_a_valid_command() {
        for (check, starts) in RULES {
            for path in starts.iter().map(|start| cmd::root().join(expand(start))) {
                assert!(path.exists() || path.with_extension("rs").exists(), "{}", path.display());
            }
            let words: Vec<_> = check.split(' ').filter(|word| !word.contains('=')).collect();
            assert!(words[0] == "nextest" || crate::cli::Command::try_parse_from(&words).is_ok(), "{check}");
        }
    }
}
