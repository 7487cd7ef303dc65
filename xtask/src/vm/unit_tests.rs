//! `cargo xtask vm --unit-tests`: runs unit tests in emulated machines.
//!
//! These are the tests of the parts that depend on the kernel and the processor. The machine has a disk file system in
//! `/var/tmp`, and memory in `/run` and `/dev/shm`. The programs run on the disk, because some tests create their files
//! beside them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::kernel::Kernel;
use super::machine::{self, Machine};
use super::{KernelChoice, output_folder, programs, quoted};
use crate::arch::Arch;
use crate::cmd;

/// Packages with these parts.
const PACKAGES: [&str; 4] = ["ossc-sys", "ossc-modeldir", "ossc-order", "ossc-bpf"];
/// File systems that the tests create.
const MODULES: [&str; 2] = ["btrfs", "xfs"];
/// Part of the names of tests that try all orders of threads. They simulate the processor themselves, and take an emulated
/// one many minutes.
const SKIPPED: &str = "tests::interleaving::";
/// A test that needs two processors. On a single one, the buffer of the eBPF programs is full before the agent runs.
const NEEDS_TWO_PROCESSORS: &str = "a_hundred_thousand_reads_a_second_are_all_seen";
/// Begins the line with the exit status of a test program.
pub(super) const ENDED: &str = "exit status of ";

/// Runs the tests on each of these kernels. Fails if a test fails.
pub(super) fn run(kernels: &[KernelChoice], boot: &str) -> Result<()> {
    let folder = output_folder()?;
    let mut failures = Vec::new();
    for choice in kernels {
        let source = choice.source().context("`cargo test` runs the unit tests on the running kernel")?;
        let kernel = Kernel::get(source)?;
        let root = programs::prepare(source.arch)?;
        let tests = build(source.arch)?;
        let tests = programs::install(&root, &tests)?;
        install_corpus(&root)?;
        let output = folder.join(format!("{}-tests.log", choice.name()));
        println!(
            "vm: {}: running {} test programs, with output to {}",
            choice.name(),
            tests.len(),
            output.display()
        );
        let machine = Machine {
            arch: source.arch,
            root: &root,
            kernel: &kernel,
            modules: &MODULES,
            script: &script(&tests, machine::result_port(source.arch)),
            counts_instructions: false,
            memory: machine::MEMORY,
            has_two_nodes: false,
            boot: &choice.boot(boot),
            console: folder.join(format!("{}.log", choice.name())),
        };
        machine.run(&output)?;
        let text = fs::read(&output).with_context(|| format!("cannot read {}", output.display()))?;
        let text = String::from_utf8_lossy(&text);
        text.lines().filter(|line| line.starts_with("test result: ")).for_each(|line| println!("  {line}"));
        let found = failed(&text, &tests);
        failures.extend(found.iter().map(|failure| format!("{failure} on {}", choice.name())));
    }
    ensure!(failures.is_empty(), "unit tests failed:\n  {}", failures.join("\n  "));
    Ok(())
}

/// Copies the inputs of the fuzzers to where the tests look for them, which is relative to the folder of their package.
fn install_corpus(root: &Path) -> Result<()> {
    if programs::is_shared(root) {
        return Ok(());
    }
    let sources = root.join(cmd::root().strip_prefix("/")?);
    let packages = PACKAGES.map(|name| name.replace("ossc-", "ossc-agent/crates/"));
    for folder in packages.iter().map(String::as_str).chain(["tests/fuzz"]) {
        fs::create_dir_all(sources.join(folder))?;
    }
    let corpus = cmd::root().join("tests/fuzz/corpus");
    cmd::run_quietly(Command::new("cp").arg("-r").arg(corpus).arg(sources.join("tests/fuzz")))
}

/// Builds the test programs.
fn build(arch: Arch) -> Result<Vec<PathBuf>> {
    let mut command = cmd::cargo(&["test", "--no-run", "--lib"]);
    programs::link_statically(arch, &mut command);
    programs::build_programs(command.args(PACKAGES.map(|name| format!("--package={name}"))))
}

fn script(tests: &[PathBuf], output: &str) -> String {
    let mut script = format!(
        "exec >{output} 2>&1
ulimit -n 20000
truncate -s 1G /run/disk
mkfs.ext4 -q /run/disk
mount -o loop /run/disk /var/tmp
cd /run\n"
    );
    for test in tests {
        let test = quoted(test);
        script.push_str(&format!(
            "cp {test} /var/tmp/test; /var/tmp/test --skip {SKIPPED} --skip {NEEDS_TWO_PROCESSORS}; echo {ENDED}{test}: $?\n"
        ));
    }
    script
}

/// The failed tests, and the programs that did not end as they should.
pub(super) fn failed(output: &str, programs: &[PathBuf]) -> Vec<String> {
    let tests = output.lines().filter_map(|line| line.strip_prefix("test ")?.strip_suffix(" ... FAILED"));
    let has_passed = |program: &Path| output.contains(&format!("{ENDED}{}: 0", program.display()));
    let broken = programs.iter().filter(|program| !has_passed(program));
    tests.map(str::to_owned).chain(broken.map(|program| program.display().to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_tests_and_missing_programs_are_found() {
        let programs = ["/a", "/b", "/c"].map(PathBuf::from);
        let output =
            "test x::y ... ok\r\ntest x::z ... FAILED\r\nexit status of /a: 101\r\nexit status of /b: 0\r\n";
        assert_eq!(failed(output, &programs), ["x::z", "/a", "/c"]);
    }
}
