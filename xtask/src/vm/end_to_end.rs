//! `cargo xtask vm --test NAME`: runs end-to-end tests in emulated machines.
//!
//! Their kernels accept the lock of incomplete files, which the running kernel may refuse. A machine has the programs of this
//! one, and a disk file system in `/tmp`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::kernel::Kernel;
use super::machine::{self, Machine};
use super::{KernelChoice, output_folder, quoted, unit_tests};
use crate::arch::HOST;
use crate::{build, cmd, setup, toolchain};

/// What the tests need besides the modules of every machine.
const MODULES: [&str; 6] = ["btrfs", "xfs", "fuse", "bridge", "sch_netem", "nfsv4"];
/// Memory in MiB, which also holds the disk.
const MEMORY: u32 = 6144;
/// Tests that run at the same time. With more, an emulated processor lets them run into their time limits.
const THREADS: usize = 2;
/// Tests of a descriptor that a program has opened while its file was incomplete. Before Linux 6.14, open(2) waits for the whole
/// file, so there is no such descriptor.
const NEED_PRE_CONTENT_EVENTS: [&str; 9] = [
    "recovery::keeper::keeper_fails_readers_of_a_replaced_object",
    "recovery::keeper::keeper_fails_readers_that_outlive_an_interrupted_agent",
    "recovery::keeper::keeper_fails_readers_when_no_agent_takes_over",
    "recovery::shutdown::a_file_that_stays_open_ends_early_and_holds_nobody_up",
    "recovery::shutdown::a_machine_that_shuts_down_is_not_held_up",
    "readers::ways_in::after_the_end::proc_descriptors_show_no_bytes_after_the_agent_exits",
    "readers::ways_in::copies::seek_hole_sees_holes_and_is_logged",
    "readers::ways_in::mounts::readers_beside_an_overlayfs_get_their_range_at_once",
    "service::privileges::reads_of_any_user_wait_for_their_own_bytes",
];
/// Tests that load gigabytes, run a dozen agents at once or convert a real model, which takes an emulated processor too long.
const NEED_A_REAL_PROCESSOR: [&str; 4] = [
    "readers::ways_in::mounts::llama_cpp_answers_from_a_model_on_overlayfs",
    "recovery::keeper_service::stops::two_hundred_seeded_stops_show_no_zeros",
    "service::memory::agent_memory_stays_below_its_limit",
    "hub::eight_nodes_read_the_model_once",
];

/// Runs the tests whose names contain one of `names` with this agent. Fails if a test fails, or if there is none.
pub(super) fn run(kernels: &[KernelChoice], names: &[String], agent: &Path, boot: &str) -> Result<()> {
    if names.iter().any(|name| name.contains("nfs") || name.contains("updates")) {
        setup::shares::nfs()?;
    }
    build::debug(&["ossc-agent"])?;
    let mut command = cmd::cargo(&["test", "--no-run", "--test=main"]);
    let programs = unit_tests::build_programs(command.args(build::WORKSPACE_PACKAGES))?;
    let program = programs.into_iter().find(|path| path.parent().is_some_and(|dir| dir.ends_with("deps")));
    let program = program.context("cargo has not built the end-to-end tests")?;
    let agent = agent.canonicalize().with_context(|| format!("no agent at {}", agent.display()))?;
    let (folder, mut failures) = (output_folder()?, Vec::new());
    for choice in kernels {
        let name = choice.name();
        let source = choice.source().context("`cargo xtask test NAME` runs tests on the running kernel")?;
        ensure!(source.arch == HOST, "the end-to-end tests need programs that the machine {name} lacks");
        let output = folder.join(format!("{name}-end-to-end.log"));
        println!("vm: {name}: running end-to-end tests, with output to {}", output.display());
        let has_pre_content = matches!(choice, KernelChoice::V7_2);
        let left_out =
            NEED_PRE_CONTENT_EVENTS.iter().filter(|_| !has_pre_content).chain(&NEED_A_REAL_PROCESSOR);
        let left_out = left_out.filter(|test| names.iter().any(|name| test.contains(name.as_str())));
        let left_out = left_out.inspect(|test| println!("  left out on this machine: {test}"));
        let selection: Vec<_> =
            names.iter().cloned().chain(left_out.map(|test| format!("--skip={test}"))).collect();
        let machine = Machine {
            arch: HOST,
            root: Path::new("/"),
            kernel: &Kernel::get(source)?,
            modules: &MODULES,
            script: &script(&program, &selection, &agent)?,
            counts_instructions: false,
            memory: MEMORY,
            boot: &choice.boot(boot),
            console: folder.join(format!("{name}.log")),
        };
        machine.run(&output)?;
        let text = fs::read(&output).with_context(|| format!("cannot read {}", output.display()))?;
        let text = String::from_utf8_lossy(&text);
        ensure!(!text.contains("running 0 tests"), "no end-to-end test has one of the names {names:?}");
        text.lines().filter(|line| line.starts_with("test result: ")).for_each(|line| println!("  {line}"));
        let found = unit_tests::failed(&text, std::slice::from_ref(&program));
        failures.extend(found.iter().map(|failure| format!("{failure} on {name}")));
    }
    ensure!(failures.is_empty(), "end-to-end tests failed:\n  {}", failures.join("\n  "));
    Ok(())
}

fn script(program: &Path, names: &[String], agent: &Path) -> Result<String> {
    let variables: [(&str, PathBuf); 5] = [
        ("OSSC_AGENT", agent.to_owned()),
        ("OSSC_AGENT_DEBUG", cmd::root().join("target/debug/ossc-agent")),
        ("OSSC_TEST_PYTHON", toolchain::venv_python()?),
        ("OSSC_TEST_MODEL", toolchain::test_model()),
        ("TMPDIR", "/tmp".into()),
    ];
    let variables = variables.map(|(name, path)| format!("{name}={}", quoted(&path))).join(" ");
    let names: Vec<_> = names.iter().map(|name| quoted(Path::new(name))).collect();
    let (program, names, package) =
        (quoted(program), names.join(" "), quoted(&cmd::root().join("tests/e2e")));
    let (output, ended) = (machine::result_port(HOST), unit_tests::ENDED);
    Ok(format!(
        "exec >{output} 2>&1
set -e
ulimit -n 65536
ln -s /proc/self/fd /dev/fd
for stream in stdin:0 stdout:1 stderr:2; do ln -s fd/${{stream#*:}} /dev/${{stream%:*}}; done
mkdir -p /dev/pts
mount -t devpts devpts /dev/pts
mount -o remount,size=80%,mode=755 /run
truncate -s 16G /run/disk
mkfs.ext4 -q /run/disk
mount -o loop,discard /run/disk /tmp
chmod 1777 /tmp
cd {package}
set +e
{variables} {program} --color=never --nocapture --include-ignored --test-threads={THREADS} {names} </dev/null
echo {ended}{program}: $?"
    ))
}
