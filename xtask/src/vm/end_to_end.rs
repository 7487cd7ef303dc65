//! Runs end-to-end tests on other kernels.
//!
//! These accept the lock of incomplete files, which the running kernel may refuse. The tests in `kernel::` get a small machine of any
//! architecture. The others need a disk file system in `/tmp`, and most of them the programs of this machine.

use std::collections::HashMap;
use std::ffi::OsString;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::time::Instant;
use std::{env, fs, thread};

use anyhow::{Context, Result, anyhow, ensure};

use super::kernel::Kernel;
use super::machine::{self, Machine};
use super::programs::Programs;
use super::{KernelChoice, output_folder, quoted, unit_tests};
use crate::arch::HOST;
use crate::{build, cmd, setup, toolchain};

/// The folder of the tests of what differs between kernels.
pub(super) const KERNEL_TESTS: &str = "kernel::";
/// The tests of the preloaded library, whose calls and structures differ between architectures.
const PRELOAD_TESTS: &str = "run::preload";
/// Those of them that need the test reader, which is a static program on another architecture.
const NEED_A_DYNAMIC_READER: [&str; 2] =
    ["run::preload::readers_of_every_kind", "run::preload::seeded_kills"];
/// The test for which a machine gets two NUMA nodes.
const NUMA_TEST: &str = "run::numa::a_model_is_interleaved_or_follows_the_policy_of_its_command";
/// The test that must be the last one of its machine.
const LOCKDOWN: &str = "kernel::doctor::a_load_works_under_lockdown";
/// Beginnings of the lines of the tests that are printed after a success, too.
const PRINTED: [&str; 2] = ["test result: ", "overhead: "];
/// Last lines of the console that are printed if a machine stops early. A kernel panic has about fifty lines.
const CONSOLE_LINES: usize = 80;
/// What the other tests need besides the modules of every machine.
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
    "readers::ways_in::copies::a_search_for_holes_is_fatal_and_logged",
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
/// Prepares a machine for the other tests.
const DISK_SCRIPT: &str = "ulimit -n 65536
ln -s /proc/self/fd /dev/fd
for stream in stdin:0 stdout:1 stderr:2; do ln -s fd/${stream#*:} /dev/${stream%:*}; done
mkdir -p /dev/pts
mount -t devpts devpts /dev/pts
mount -o remount,size=80%,mode=755 /run
truncate -s 16G /run/disk
mkfs.ext4 -q /run/disk
mount -o loop,discard /run/disk /tmp
chmod 1777 /tmp
export TMPDIR=/tmp";

/// Which tests run, and how.
#[derive(Debug, Default)]
pub(super) struct Selection<'a> {
    /// Parts of their names.
    pub(super) names: &'a [&'a str],
    /// More parameters for the command line of the kernels.
    pub(super) boot: &'a str,
    /// See [`Machine::counts_instructions`].
    pub(super) counts_instructions: bool,
}

/// Runs the tests with this agent, and returns their output on each kernel. Fails if a test fails, or if there is none.
pub(super) fn run(kernels: &[KernelChoice], selection: &Selection<'_>, agent: &Path) -> Result<Vec<String>> {
    if kernels.iter().any(|kernel| *kernel != KernelChoice::Local) {
        setup::machines()?;
    }
    if !selection.is_small() {
        let is_portable = selection.names.iter().all(|name| name.starts_with(PRELOAD_TESTS));
        ensure!(
            is_portable || kernels.iter().all(|it| it.arch() == HOST),
            "other architectures run only `{KERNEL_TESTS}` or `{PRELOAD_TESTS}`"
        );
        if selection.names.iter().any(|name| name.contains("nfs") || name.contains("updates")) {
            setup::shares::nfs()?;
        }
        if !is_portable {
            build::debug(&["ossc-agent"])?;
        }
    }
    // Kernels are downloaded first, so that a missing one is reported before anything is compiled.
    let images = kernels.iter().map(|it| it.source().map(Kernel::get).transpose());
    let machines: Vec<_> = kernels.iter().copied().zip(images.collect::<Result<Vec<_>>>()?).collect();
    let mut programs = HashMap::new();
    for arch in kernels.iter().map(|choice| choice.arch()) {
        if !programs.contains_key(arch.name) {
            programs.insert(arch.name, Programs::of(arch, agent)?);
        }
    }
    let run_one = |(choice, image): &(KernelChoice, Option<Kernel>)| {
        let programs = programs.get(choice.arch().name).context("no programs")?;
        selection.run_on(*choice, image.as_ref(), programs)
    };
    // An emulated machine uses one processor. The tests on the running kernel run alone.
    let processors = thread::available_parallelism().map_or(1, NonZero::get);
    let emulated = machines.chunk_by(|one, next| one.1.is_some() && next.1.is_some());
    let (mut outputs, mut failures) = (Vec::new(), Vec::new());
    for group in emulated.flat_map(|group| group.chunks(if selection.is_small() { processors } else { 1 })) {
        let ended: Vec<_> = thread::scope(|scope| {
            let running: Vec<_> = group.iter().map(|machine| scope.spawn(move || run_one(machine))).collect();
            running.into_iter().map(|it| it.join().unwrap_or_else(|_| Err(anyhow!("panicked")))).collect()
        });
        for ((choice, _), outcome) in group.iter().zip(ended) {
            match outcome {
                Ok(output) => outputs.push(output),
                Err(error) => failures.push(format!("{}: {error:#}", choice.name())),
            }
        }
    }
    ensure!(failures.is_empty(), "end-to-end tests failed on\n{}", failures.join("\n"));
    Ok(outputs)
}

impl Selection<'_> {
    fn is_small(&self) -> bool {
        self.names.iter().all(|name| name.starts_with(KERNEL_TESTS))
    }

    fn has(&self, test: &str) -> bool {
        self.names.iter().any(|name| test.contains(name))
    }

    /// Returns the output of the tests. `image` is `None` for the running kernel.
    fn run_on(&self, choice: KernelChoice, image: Option<&Kernel>, programs: &Programs) -> Result<String> {
        let (name, started, folder) = (choice.name(), Instant::now(), output_folder()?);
        let (output, console) =
            (folder.join(format!("{name}-end-to-end.log")), folder.join(format!("{name}.log")));
        let release = image.map_or("the running kernel".to_owned(), |it| format!("Linux {}", it.release()));
        println!("vm: {name}: testing {release}, with output to {}", output.display());
        let ran = match image {
            None => {
                let script = self.script(choice, programs, &quoted(&output));
                cmd::run_quietly(cmd::die_with_parent("sh").args(["-c", &script]))
            }
            Some(kernel) => Machine {
                arch: choice.arch(),
                root: &programs.root,
                kernel,
                modules: if self.is_small() { &["btrfs"] } else { &MODULES },
                script: &self.script(choice, programs, machine::result_port(choice.arch())),
                counts_instructions: self.counts_instructions,
                memory: if self.is_small() { machine::MEMORY } else { MEMORY },
                has_two_nodes: self.has(NUMA_TEST),
                boot: &choice.boot(self.boot),
                console: console.clone(),
            }
            .run(&output),
        };
        let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).replace('\r', "");
        let text = read(&output);
        println!("vm: {name}: {:.0} s", started.elapsed().as_secs_f64());
        for line in text.lines().filter(|line| PRINTED.iter().any(|start| line.starts_with(start))) {
            println!("  {line}");
        }
        if !text.contains(unit_tests::ENDED) {
            let console = read(&console);
            let lines: Vec<_> = console.lines().collect();
            println!("{}", lines[lines.len().saturating_sub(CONSOLE_LINES)..].join("\n"));
        }
        ran?;
        ensure!(unit_tests::failed(&text, std::slice::from_ref(&programs.tests)).is_empty(), "\n{text}");
        let has_tests = text.lines().any(|line| line.starts_with("running ") && line != "running 0 tests");
        ensure!(has_tests, "no end-to-end test has one of the names {:?}", self.names);
        Ok(text)
    }

    /// Shell script that runs the tests, and writes to `output`.
    fn script(&self, choice: KernelChoice, programs: &Programs, output: &str) -> String {
        let is_emulated = choice != KernelChoice::Local;
        let left_out = NEED_PRE_CONTENT_EVENTS.iter().filter(|_| choice != KernelChoice::V7_2);
        let left_out = left_out.chain(NEED_A_DYNAMIC_READER.iter().filter(|_| choice.arch() != HOST));
        let left_out = left_out.chain(&NEED_A_REAL_PROCESSOR).filter(|test| is_emulated && self.has(test));
        let left_out = left_out.inspect(|test| println!("  left out on this machine: {test}"));
        let names = self.names.iter().map(|name| quoted(name.as_ref()));
        let words: Vec<_> =
            names.chain(left_out.chain([&LOCKDOWN]).map(|test| format!("--skip={test}"))).collect();
        let (program, threads) = (quoted(&programs.tests), if self.is_small() { 1 } else { THREADS });
        let ignored = if is_emulated { "--include-ignored" } else { "" };
        let run = format!("{program} --color=never --nocapture --test-threads={threads} {ignored}");
        let last = if is_emulated && self.has(LOCKDOWN) {
            format!("OSSC_TEST_LOCKDOWN=1 {run} {LOCKDOWN}")
        } else {
            ":".to_owned()
        };
        let disk = if is_emulated && !self.is_small() { DISK_SCRIPT } else { "" };
        let (variables, words, package) =
            (variables(programs), words.join(" "), quoted(&cmd::root().join("tests/e2e")));
        let ended = unit_tests::ENDED;
        format!(
            "exec >{output} 2>&1 </dev/null
set -e
{disk}
set +e
cd {package} 2>/dev/null
export {variables}
{run} {words}
status=$?
{last} || status=$?
echo {ended}{program}: $status"
        )
    }
}

/// The variables of the tests, for a shell. Those of this process that begin with `OSSC_TEST_` are passed on.
fn variables(programs: &Programs) -> String {
    let paths: [(&str, PathBuf); 4] = [
        ("OSSC_AGENT", programs.agent.clone()),
        ("OSSC_AGENT_DEBUG", cmd::root().join("target/debug/ossc-agent")),
        ("OSSC_TEST_PYTHON", programs.python.clone()),
        ("OSSC_TEST_MODEL", toolchain::test_model()),
    ];
    let passed = env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("OSSC_TEST_"));
    let all = passed.chain(paths.map(|(name, path)| (OsString::from(name), path.into())));
    all.map(|(name, value)| format!("{}={} ", name.display(), quoted(value.as_ref()))).collect()
}
