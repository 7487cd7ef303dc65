//! Checks the kernel's features and this process's privileges for `ossc-agent doctor`.
//!
//! Readers of incomplete files are protected by the [gate](ossc_gate), by the keeper if the agent dies, and by the
//! [kernel lock](ossc_bpf::lock) if both die. The [probes](ossc_bpf) only observe, so that a later download can follow
//! the order of reads.

use std::os::fd::AsFd;
use std::path::Path;

use nix::sys::resource::{Resource, getrlimit};
use nix::sys::utsname::uname;

use super::report::Check;
use ossc_base::error_chain;
use ossc_bpf::lock::{HeldCalls, KernelLock};
use ossc_bpf::{Lockdown, MissingFeature, Probes, Targets};
use ossc_gate::{HiddenReaders, Mode, RangeAccuracy};
use ossc_sys::privileges::Capability;
use ossc_sys::{privileges, procfs};

/// The capabilities that the agent can do without, each with the feature that needs it.
const OPTIONAL_CAPABILITIES: [(Capability, &str); 4] = [
    (Capability::CAP_BPF, "eBPF programs"),
    (Capability::CAP_PERFMON, "eBPF programs that read kernel memory"),
    (Capability::CAP_DAC_OVERRIDE, "files of other users"),
    (Capability::CAP_SYS_PTRACE, "single reads that wait"),
];
/// A limit of open files that is enough for a large model with many blocked readers.
const GOOD_OPEN_FILES: u64 = 65_536;
/// The kernel's description of its own types. The probes need it to find the members of kernel structures.
const BTF: &str = "/sys/kernel/btf/vmlinux";

/// Returns the checks of the kernel. `dir` is a directory on the same file system as the model directory, or `None` if
/// the model directory is not known.
pub(super) fn checks(dir: Option<&Path>) -> Vec<Check> {
    let mut checks = vec![check_release(), check_privileges()];
    if let Some(dir) = dir {
        checks.push(check_gate(dir));
        if let Some(check) = check_mark_removal(dir) {
            checks.push(check);
        }
    }

    checks.push(check_lockdown());
    checks.push(check_btf());
    if let Some(dir) = dir {
        checks.push(check_kernel_lock(dir));
    }
    checks.extend(check_probes());

    checks.push(check_cgroups());
    checks.push(check_open_files());
    checks
}

fn check_release() -> Check {
    match uname() {
        Ok(name) => Check::ok(
            "kernel",
            format!("{} on {}", name.release().to_string_lossy(), name.machine().to_string_lossy()),
        ),
        Err(error) => Check::warn("kernel", format!("uname(2) failed: {error}"), "report this as a bug"),
    }
}

fn check_privileges() -> Check {
    if !privileges::has(Capability::CAP_SYS_ADMIN) {
        let advice = "run as root, or grant it to the service (AmbientCapabilities=) or the container";
        return Check::fail("privileges", "missing: CAP_SYS_ADMIN (fanotify permission events)", advice);
    }

    let missing = OPTIONAL_CAPABILITIES.iter().filter(|(capability, _)| !privileges::has(*capability));
    let missing: Vec<_> = missing.map(|(capability, purpose)| format!("{capability} ({purpose})")).collect();
    if missing.is_empty() {
        return Check::ok("privileges", "all required capabilities");
    }

    let advice = "a load works without them; grant them for these features";
    Check::warn("privileges", format!("missing: {}", missing.join(", ")), advice)
}

/// Checks for a kernel bug that lets readers pass when another fanotify user, such as a virus scanner, stops.
///
/// Returns `None` if the test cannot run. `check_gate` then reports the reason.
fn check_mark_removal(dir: &Path) -> Option<Check> {
    let name = "other fanotify marks";
    let has_kernel_bug = ossc_gate::drops_events_on_unmark(dir).ok()?;
    if !has_kernel_bug {
        return Some(Check::ok(name, "readers keep waiting after other programs remove their marks"));
    }

    Some(Check::warn(
        name,
        "while a reader waits and another program removes its mark, the kernel does not hold later readers \
         (CVE-2026-46150)",
        "update the kernel; until then, do not stop a virus scanner during a load (docs/reference/readers.md, \"When readers can see zeros\")",
    ))
}

/// Reports how the agent would block readers of files in `dir`.
fn check_gate(dir: &Path) -> Check {
    // To block single reads, the agent must see the readers' system calls in /proc. Find out what prevents that.
    let hidden = HiddenReaders::find();
    match ossc_gate::probe_kernel(dir) {
        // The kernel could block single reads, but the agent cannot see the system calls of some or all programs.
        // Those programs must wait in open(2) instead.
        Ok(Mode::PreContent { .. }) if let Some(hidden) = hidden => {
            let who = match hidden {
                HiddenReaders::PidNamespace => "a program outside of this pid namespace",
                HiddenReaders::NoCapability | HiddenReaders::Yama => "a program",
            };
            let seen =
                format!("open: {who} that opens a file waits until the file is complete, because {hidden}");
            Check::warn("gate", seen, hidden.advice())
        }
        Ok(Mode::PreContent { ranges: RangeAccuracy::Exact }) => {
            Check::ok("gate", "pre-content: each read waits for exactly its bytes, each mapping for its file")
        }
        Ok(Mode::PreContent { ranges: RangeAccuracy::WholeFile }) => Check::warn(
            "gate",
            "pre-content without ranges: each read and each mapping waits for its whole file",
            "a kernel of 6.18 or newer reports ranges",
        ),
        Ok(Mode::Open) => {
            Check::ok("gate", "open: a program that opens a file waits until the file is complete")
        }
        Err(error) => Check::fail(
            "gate",
            error_chain(&error),
            "the service needs a gate, but `run` and `download` work without one; see docs/reference/kernels.md",
        ),
    }
}

/// Checks whether the kernel's lockdown mode forbids the probes to read kernel memory.
fn check_lockdown() -> Check {
    match Lockdown::read() {
        Lockdown::Confidentiality => Check::warn(
            "lockdown",
            "confidentiality: eBPF programs may not read kernel memory, so no order of reads is learned",
            "boot with lockdown=integrity to let the agent learn the order of reads",
        ),
        Lockdown::Readable => Check::ok("lockdown", "eBPF programs may read kernel memory"),
        Lockdown::Unknown => Check::ok("lockdown", "not in this kernel, or securityfs is not mounted"),
    }
}

fn check_btf() -> Check {
    if Path::new(BTF).is_file() {
        Check::ok("BTF", BTF)
    } else {
        Check::warn(
            "BTF",
            format!("no {BTF}: no order of reads is learned"),
            "use a kernel with CONFIG_DEBUG_INFO_BTF",
        )
    }
}

/// Tests the kernel lock by attaching a lock that covers no files, and removing it again.
fn check_kernel_lock(dir: &Path) -> Check {
    let advice = "readers get zeros instead of errors if agent and keeper are killed at the same moment; see \
        docs/reference/readers.md";
    // A kernel lock belongs to the fanotify group of a gate, so create a group for the test.
    let Ok(group) = ossc_gate::new_group() else {
        return Check::warn("kernel lock", "not tried, because there is no gate", advice);
    };

    // Try the programs that an agent needs at least. Those for single accesses use tracepoints that older kernels lack.
    let holds_accesses = matches!(ossc_gate::probe_kernel(dir), Ok(Mode::PreContent { .. }));
    let held = if holds_accesses { HeldCalls::Accesses } else { HeldCalls::Opens };

    let lock = KernelLock::new(dir, group.as_fd(), held);
    match lock.and_then(|lock| lock.remove()) {
        Ok(()) => {
            Check::ok("kernel lock", "readers are stopped if agent and keeper are killed at the same moment")
        }
        Err(error) => Check::warn("kernel lock", error_chain(&error), advice),
    }
}

/// Attaches the probes as a test, and reports each feature that is missing.
fn check_probes() -> Vec<Check> {
    let config = ossc_bpf::ProbeConfig::new(Targets::AllProcesses);
    let ignore_event = drop;
    let summary = match Probes::start(&config, ignore_event) {
        Ok(probes) => probes.summary(),
        Err(error) => {
            let advice = "loads work without eBPF, but no order of reads is learned";
            return vec![Check::warn("eBPF", error_chain(&error), advice)];
        }
    };

    let attached = format!("{} probes can be attached", summary.attached.len());
    let mut checks = vec![Check::ok("eBPF", attached)];
    checks.extend(summary.missing.into_iter().map(missing_feature));

    // A probe is "untried" if a prerequisite such as `BTF` or `tracefs` is missing. The missing prerequisite is
    // already reported above, so the text output leaves these probes out. The JSON output includes them, because
    // scripts look for a probe by its name.
    checks.extend(summary.untried.into_iter().map(|probe| missing_feature(probe).only_in_json()));
    checks
}

/// Warns of a missing eBPF feature. The advice names what the probes cannot observe without that feature.
fn missing_feature(missing: MissingFeature) -> Check {
    let advice = format!("not visible without it: {}", missing.consequence);
    Check::warn(missing.feature, missing.reason, advice)
}

fn check_cgroups() -> Check {
    let table = procfs::own_mount_table().unwrap_or_default();
    match procfs::parse_mounts(&table).find(|mount| mount.file_system == "cgroup2") {
        Some(mount) => Check::ok("cgroup v2", mount.mount_point),
        None => Check::warn("cgroup v2", "not mounted", "--cgroup needs it; --pid works without it"),
    }
}

fn check_open_files() -> Check {
    match getrlimit(Resource::RLIMIT_NOFILE) {
        Ok((_, hard)) if hard >= GOOD_OPEN_FILES => Check::ok("open files", format!("up to {hard}")),
        Ok((_, hard)) => Check::warn(
            "open files",
            format!("up to {hard}"),
            format!(
                "set LimitNOFILE={GOOD_OPEN_FILES} or more: each file and each held reader takes a descriptor"
            ),
        ),
        Err(error) => {
            Check::warn("open files", format!("getrlimit(2) failed: {error}"), "report this as a bug")
        }
    }
}
