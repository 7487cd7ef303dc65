//! `cargo xtask vm`: runs the same checks of the agent on several kernels. `local` is the running kernel. The others
//! are kernels of Debian, which are booted in emulated machines.
//!
//! `kernel` downloads the kernels, `programs` has what runs on them, and `initramfs` and `machine` boot them.
//! `end_to_end` and `unit_tests` run tests in them. Otherwise
//! `ossc-kernel-check` of the end-to-end tests runs the checks, `expect` contains the expected results, and `document`
//! writes docs/reference/kernels.md. The output of the machines is kept in target/vm.

mod archive;
pub(crate) mod document;
mod end_to_end;
mod expect;
mod initramfs;
mod kernel;
mod machine;
mod programs;
#[path = "../../tests/e2e/src/bin/ossc-kernel-check/report.rs"]
mod report;
mod unit_tests;

use std::collections::HashMap;
use std::env;
use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use nix::unistd::{SysconfVar, sysconf};

use crate::arch::{AARCH64, Arch, HOST, X86_64};
use crate::cmd::{self, ChildGuard};
use crate::{build, setup};
use expect::{Scope, Variant};
use kernel::{Kernel, Source};
use machine::Machine;
use programs::Programs;
use report::Line;

/// Arguments of the command.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Kernels to check [default: all, with the results written to docs/reference/kernels.md]
    #[arg(value_enum)]
    kernels: Vec<KernelChoice>,
    /// Run the unit tests of the parts that depend on the kernel and the processor instead of the checks
    #[arg(long, requires = "kernels", conflicts_with = "lock")]
    unit_tests: bool,
    /// Only check what needs the lock in the kernel, and kill agent and keeper together this many times
    #[arg(long, value_name = "KILLS", requires = "kernels")]
    lock: Option<usize>,
    /// Only check the locks of a whole node, with this many models
    #[arg(long, value_name = "COUNT", requires = "kernels", conflicts_with_all = ["lock", "unit_tests"])]
    models: Option<usize>,
    /// With --models: the agent of a release, which leaves locks for this one to take over and remove
    #[arg(long, value_name = "AGENT", requires = "models")]
    released: Option<PathBuf>,
    /// Run the end-to-end tests whose names contain one of these instead of the checks
    #[arg(long, value_name = "NAME", num_args = 1.., requires = "kernels", conflicts_with_all = ["lock", "unit_tests", "models"])]
    test: Vec<String>,
    /// More parameters for the command line of the emulated kernels, such as "preempt=full"
    #[arg(long, value_name = "PARAMETERS", requires = "kernels", default_value = "")]
    boot: String,
}

/// Which checks run, and how.
#[derive(Debug, Clone, Default)]
struct Selection {
    scope: Scope,
    /// The agent of a release.
    released: Option<PathBuf>,
    /// More parameters for the command line of the kernels.
    boot: String,
}

impl Selection {
    /// The arguments of `ossc-kernel-check`.
    fn arguments(&self) -> Vec<String> {
        let scope = match self.scope {
            Scope::All => None,
            Scope::Lock { kills } => Some(format!("--only-lock={kills}")),
            Scope::Node { models } => Some(format!("--only-node={models}")),
        };
        scope
            .into_iter()
            .chain(self.released.iter().map(|path| format!("--released={}", path.display())))
            .collect()
    }
}

/// A kernel to check. Those without an architecture in their names are for that of this machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum KernelChoice {
    /// The running kernel.
    Local,
    /// Kernel of Debian 11.
    #[value(name = "5.10")]
    V5_10,
    /// Kernel of Debian 12.
    #[value(name = "6.1")]
    V6_1,
    /// Kernel of Debian 13, also in the updates of Debian 12.
    #[value(name = "6.12")]
    V6_12,
    /// Kernel of Debian's next release.
    #[value(name = "7.2")]
    V7_2,
    /// That of Debian 13 for 64-bit Arm, with pages of 4 KiB.
    Arm64,
    /// That of Debian's next release for 64-bit Arm, with pages of 16 KiB.
    #[value(name = "arm64-16k")]
    Arm64Pages16K,
    /// The same version with pages of 64 KiB, which is compiled first.
    #[value(name = "arm64-64k")]
    Arm64Pages64K,
}

impl KernelChoice {
    /// Kernels of docs/reference/kernels.md, in the order in which they are checked.
    pub(crate) const ALL: [Self; 5] = [Self::Local, Self::V7_2, Self::V6_12, Self::V6_1, Self::V5_10];
    /// Kernels of `cargo xtask test --all`. Debian keeps these as long as Debian 12.
    pub(crate) const INTEGRATION: [Self; 3] = [Self::Local, Self::V6_12, Self::V6_1];

    /// Name on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::V5_10 => "5.10",
            Self::V6_1 => "6.1",
            Self::V6_12 => "6.12",
            Self::V7_2 => "7.2",
            Self::Arm64 => "arm64",
            Self::Arm64Pages16K => "arm64-16k",
            Self::Arm64Pages64K => "arm64-64k",
        }
    }

    /// Where the kernel comes from. `None` for the running kernel.
    fn source(self) -> Option<Source> {
        const UPDATES: &str = "debian-security bookworm-security";
        const OWN: &str = if cfg!(target_arch = "aarch64") { "cloud-arm64" } else { "cloud-amd64" };
        let (series, archive, flavour, arch) = match self {
            Self::Local => return None,
            Self::V5_10 => ("5.10", "debian-security bullseye-security", OWN, HOST),
            Self::V6_1 => ("6.1", UPDATES, OWN, HOST),
            Self::V6_12 => ("6.12", UPDATES, OWN, HOST),
            Self::V7_2 => ("7.2", "debian sid", OWN, HOST),
            Self::Arm64 => ("6.12", UPDATES, "cloud-arm64", AARCH64),
            Self::Arm64Pages16K => ("7.2", "debian sid", "arm64-16k", AARCH64),
            Self::Arm64Pages64K => ("7.2", "debian sid", "arm64-64k", AARCH64),
        };
        let options = (self == Self::Arm64Pages64K).then_some(include_str!("vm/kernel/arm64-64k.config"));
        Some(Source { series, archive, flavour, arch, options })
    }

    /// Parameters of the kernel's command line, with `more` last. Debian's kernels have the BPF security module, and the
    /// older ones do not preempt. One of them is booted the other way, so that the lock is checked with both.
    fn boot(self, more: &str) -> String {
        let own = if self == Self::V6_1 { "preempt=full lsm=landlock,lockdown,yama,apparmor" } else { "" };
        format!("{own} {more}")
    }

    fn arch(self) -> Arch {
        self.source().map_or(HOST, |source| source.arch)
    }

    fn variant(self) -> Variant {
        let page_size = match self {
            Self::Local => {
                sysconf(SysconfVar::PAGE_SIZE).ok().flatten().and_then(|size| size.try_into().ok())
            }
            Self::Arm64Pages16K => Some(16 << 10),
            Self::Arm64Pages64K => Some(64 << 10),
            _ => None,
        };
        Variant { arch: self.arch(), page_size: page_size.unwrap_or(4 << 10) }
    }
}

/// Kills of agent and keeper on each file system, as among all checks (`lock::KILLS` of `ossc-kernel-check`).
const LOCK_KILLS: usize = 4;
/// Last lines of the console that are printed if a machine stops early. A kernel panic has about fifty lines.
const CONSOLE_LINES: usize = 80;

/// Installs and builds everything, runs the checks and compares their results with the expected ones.
pub(crate) fn vm(args: &Args) -> Result<()> {
    cmd::require_root("vm")?;
    if args.unit_tests {
        setup::machines()?;
        return unit_tests::run(&args.kernels, &args.boot);
    }
    setup::tests()?;
    let all = args.kernels.is_empty();
    let kernels = if all { &KernelChoice::ALL } else { &args.kernels[..] };
    let agent = env::var_os("OSSC_AGENT").map(PathBuf::from);
    if agent.is_none() && kernels.iter().any(|kernel| kernel.arch() == HOST) {
        build::build()?;
    }
    let agent = agent.unwrap_or_else(|| cmd::root().join("target/release/ossc-agent"));
    if !args.test.is_empty() {
        setup::machines()?;
        return end_to_end::run(kernels, &args.test, &agent, &args.boot);
    }
    let scope = match (args.lock, args.models) {
        (Some(kills), _) => Scope::Lock { kills },
        (_, Some(models)) => Scope::Node { models },
        _ => Scope::All,
    };
    let released = args.released.as_deref().map(std::path::absolute).transpose()?;
    let results = run_checks(kernels, &agent, Selection { scope, released, boot: args.boot.clone() })?;
    // The table has the results of x86-64.
    if all && HOST == X86_64 { document::write(&results) } else { Ok(()) }
}

/// Runs the checks of this agent on these kernels. Fails if a result differs from the expected one. The dependencies of
/// the tests must be installed already.
pub(crate) fn run(kernels: &[KernelChoice], agent: &Path) -> Result<Vec<(KernelChoice, Vec<Line>)>> {
    run_checks(kernels, agent, Selection::default())
}

/// Like [`run`], for the checks that need the kernel lock.
pub(crate) fn run_lock_checks(kernel: KernelChoice, agent: &Path) -> Result<()> {
    let selection = Selection { scope: Scope::Lock { kills: LOCK_KILLS }, ..Selection::default() };
    run_checks(&[kernel], agent, selection).map(drop)
}

/// Runs the selected checks.
fn run_checks(
    kernels: &[KernelChoice],
    agent: &Path,
    selection: Selection,
) -> Result<Vec<(KernelChoice, Vec<Line>)>> {
    if kernels.iter().any(|kernel| *kernel != KernelChoice::Local) {
        setup::machines()?;
    }
    let folder = output_folder()?;
    // Kernels are downloaded first, so that a missing one is reported before anything is compiled.
    let kernels = kernels
        .iter()
        .map(|choice| Ok((*choice, choice.source().map(Kernel::get).transpose()?)))
        .collect::<Result<Vec<_>>>()?;
    let mut programs = HashMap::new();
    for arch in kernels.iter().map(|(choice, _)| choice.arch()) {
        if !programs.contains_key(arch.name) {
            let found = if arch == HOST { Programs::own(agent) } else { Programs::other(arch) };
            programs.insert(arch.name, found?);
        }
    }
    let check = KernelCheck { programs, folder, selection };
    // An emulated machine uses one processor. The checks on the running kernel run alone.
    let (local, emulated): (Vec<_>, Vec<_>) = kernels.into_iter().partition(|(_, kernel)| kernel.is_none());
    let processors = thread::available_parallelism().map_or(1, NonZero::get);
    let (mut results, mut failures) = (Vec::new(), 0);
    for group in local.chunks(1).chain(emulated.chunks(processors)) {
        for (choice, lines) in check.run_parallel(group) {
            println!("vm: {}:", choice.name());
            failures += print(&lines, choice.variant(), check.selection.scope);
            results.push((choice, lines));
        }
    }
    ensure!(failures == 0, "{failures} checks failed");
    Ok(results)
}

/// Folder for the output of the machines.
fn output_folder() -> Result<PathBuf> {
    let folder = cmd::root().join("target/vm");
    fs::create_dir_all(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    Ok(folder)
}

/// Prints the result of each check. Returns the number of failures.
fn print(lines: &[Line], variant: Variant, scope: Scope) -> usize {
    let verdicts = expect::verdicts(lines, variant, scope);
    for (name, outcome) in &verdicts {
        match outcome {
            Ok(()) => println!("  ok      {name}"),
            Err(why) => println!("  FAILED  {name}: {why}"),
        }
    }
    verdicts.iter().filter(|(_, outcome)| outcome.is_err()).count()
}

/// Prints the last lines of a console, which show why the checks stopped early, such as a kernel panic.
fn print_end(console: &Path) {
    let text = fs::read(console).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> = text.lines().collect();
    let last = lines.get(lines.len().saturating_sub(CONSOLE_LINES)..).unwrap_or_default();
    last.iter().for_each(|line| println!("    {line}"));
}

/// Runs the checks on each kernel.
struct KernelCheck {
    /// What runs on the kernels, by the name of their architecture.
    programs: HashMap<&'static str, Programs>,
    /// Folder for the output of the machines.
    folder: PathBuf,
    selection: Selection,
}

impl KernelCheck {
    /// Runs the checks on these kernels at the same time. Returns their results.
    fn run_parallel(&self, kernels: &[(KernelChoice, Option<Kernel>)]) -> Vec<(KernelChoice, Vec<Line>)> {
        thread::scope(|scope| {
            let mut running = Vec::new();
            for (choice, kernel) in kernels {
                running.push((*choice, scope.spawn(|| self.run_on(*choice, kernel.as_ref()))));
            }
            // A panic gives an empty result, which counts as a failure.
            running.into_iter().map(|(choice, lines)| (choice, lines.join().unwrap_or_default())).collect()
        })
    }

    /// Runs the checks on one kernel. Returns their results.
    fn run_on(&self, choice: KernelChoice, kernel: Option<&Kernel>) -> Vec<Line> {
        let started = Instant::now();
        let name = choice.name();
        let result = self.folder.join(format!("{name}.json"));
        let console = self.folder.join(format!("{name}.log"));
        let version =
            kernel.map_or("the running kernel".to_owned(), |kernel| format!("Linux {}", kernel.release()));
        println!("vm: {name}: testing {version}, with output to {}", console.display());
        let outcome = match kernel {
            None => self.run_on_host(&console, &result),
            Some(kernel) => self.in_machine(choice, kernel, console.clone(), &result),
        };
        println!("vm: {name}: {:.0} s", started.elapsed().as_secs_f64());
        if let Err(error) = &outcome {
            // The results up to the error are still used.
            println!("vm: {name}: {error:#}");
        }
        let text = fs::read(&result).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        // The last line may be incomplete if the machine was terminated.
        let broken = |line: &str| Line::Broken {
            name: "report".to_owned(),
            error: format!("malformed line {line:?}"),
        };
        let lines = text.lines().filter(|line| !line.trim().is_empty());
        let results: Vec<_> =
            lines.map(|line| serde_json::from_str(line).unwrap_or_else(|_| broken(line))).collect();
        if !matches!(results.last(), Some(Line::End { .. })) {
            print_end(&console);
        }
        results
    }

    fn run_on_host(&self, console: &Path, result: &Path) -> Result<()> {
        let log = fs::File::create(console).with_context(|| format!("cannot write {}", console.display()))?;
        let programs = self.programs(HOST)?;
        let mut command = cmd::die_with_parent(&programs.check);
        command.arg("--output").arg(result).args(self.selection.arguments());
        command.env("OSSC_AGENT", &programs.agent).env("OSSC_TEST_PYTHON", &programs.python);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        match machine::wait(&mut ChildGuard::spawn(&mut command)?, machine::DEADLINE)? {
            Some(status) if status.success() => Ok(()),
            Some(status) => bail!("the checks failed: {status}"),
            None => bail!("the checks did not end within {:?}", machine::DEADLINE),
        }
    }

    fn in_machine(
        &self,
        choice: KernelChoice,
        kernel: &Kernel,
        console: PathBuf,
        result: &Path,
    ) -> Result<()> {
        let arch = choice.arch();
        let programs = self.programs(arch)?;
        Machine {
            arch,
            root: &programs.root,
            kernel,
            modules: &["btrfs"],
            script: &self.script(programs, machine::result_port(arch)),
            counts_instructions: matches!(self.selection.scope, Scope::Lock { .. }),
            memory: machine::MEMORY,
            boot: &choice.boot(&self.selection.boot),
            console,
        }
        .run(result)
    }

    fn programs(&self, arch: Arch) -> Result<&Programs> {
        self.programs.get(arch.name).with_context(|| format!("no programs for {}", arch.name))
    }

    /// Shell script for an emulated machine.
    fn script(&self, programs: &Programs, output: &str) -> String {
        let Programs { agent, check, python, .. } = programs;
        let [agent, python, check] = [agent, python, check].map(|path| quoted(path));
        let arguments: Vec<_> =
            self.selection.arguments().iter().map(|word| quoted(Path::new(word))).collect();
        let arguments = arguments.join(" ");
        format!(
            "OSSC_AGENT={agent} OSSC_TEST_PYTHON={python} {check} --output {output} --lock-down {arguments}"
        )
    }
}

/// Quotes a path for the shell.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}
