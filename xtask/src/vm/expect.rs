//! Expected results of the kernel checks, and their comparison with the output of `ossc-kernel-check`.
//!
//! The expected results are a table by kernel version. The agent itself never checks the version, but tries each
//! feature. If a change makes another feature work on an old kernel, a check fails here, and the table must be updated.

use super::report::{
    DOCTOR, Denied, Doctor, LOCKED_DOWN, Line, Lock, NODE_CHECKS, Node, Probes, Readers, Seen, SingleReads,
    Trace, WARM, Warm,
};
use crate::arch::{AARCH64, Arch};

/// Expected results from a kernel version on.
#[derive(Debug)]
struct Expectation {
    /// The first version, `(major, minor)`.
    since: (u32, u32),
    /// Probes that the agent reports as missing.
    missing: &'static [&'static str],
    /// Error that a denied reader gets.
    denial: &'static str,
    ext4: FileSystemExpectation,
    tmpfs: FileSystemExpectation,
}

/// Expected results on one file system.
#[derive(Debug)]
struct FileSystemExpectation {
    /// Modes of the gate that the agent may choose.
    gates: &'static [&'static str],
    /// Accuracy with which reads are observed.
    reads: Seen,
    /// Accuracy with which page faults are observed.
    faults: Seen,
    /// Kinds of reads that the kernel does not support.
    refused: &'static [&'static str],
}

/// Tracepoints that exist since Linux 6.12 (include/trace/events/filemap.h).
const PAGE_CACHE_PROBES: &[&str] = &["mm_filemap_fault", "mm_filemap_get_pages", "mm_filemap_map_pages"];
/// Tracepoints of page faults by address, which kernels for arm64 do not have.
const ADDRESS_PROBES: &[&str] = &["page_fault_kernel", "page_fault_user"];
/// Size of the range in which a page fault maps pages (`fault_around_bytes`, mm/memory.c).
const FAULT_AROUND: u64 = 64 << 10;
/// Kernels before 6.18 may report the wrong range of a mapping.
const PRE_CONTENT: &[&str] = &["pre-content", "pre-content (whole files)"];
/// Since Linux 6.14 the agent can choose the errno of a denied reader (`FAN_ERRNO`, include/uapi/linux/fanotify.h).
const EIO: &str = "EIO";
const EPERM: &str = "EPERM";
const OPEN: &[&str] = &["open"];
/// tmpfs supports O_DIRECT since Linux 6.6 (`shmem_file_open`, mm/shmem.c).
const NO_DIRECT: &[&str] = &["o-direct"];
/// MADV_POPULATE_READ exists since Linux 5.14 (madvise(2)).
const NO_POPULATE: &[&str] = &["madv-populate-read"];
const NO_POPULATE_NO_DIRECT: &[&str] = &["madv-populate-read", "o-direct"];

/// Sorted by version.
const EXPECTATIONS: [Expectation; 5] = [
    Expectation {
        since: (5, 10),
        missing: PAGE_CACHE_PROBES,
        denial: EPERM,
        ext4: FileSystemExpectation {
            gates: OPEN,
            reads: Seen::Exact,
            faults: Seen::Windows,
            refused: NO_POPULATE,
        },
        tmpfs: FileSystemExpectation {
            gates: OPEN,
            reads: Seen::Exact,
            faults: Seen::Windows,
            refused: NO_POPULATE_NO_DIRECT,
        },
    },
    Expectation {
        since: (5, 14),
        missing: PAGE_CACHE_PROBES,
        denial: EPERM,
        ext4: FileSystemExpectation { gates: OPEN, reads: Seen::Exact, faults: Seen::Windows, refused: &[] },
        tmpfs: FileSystemExpectation {
            gates: OPEN,
            reads: Seen::Exact,
            faults: Seen::Windows,
            refused: NO_DIRECT,
        },
    },
    Expectation {
        since: (6, 6),
        missing: PAGE_CACHE_PROBES,
        denial: EPERM,
        ext4: FileSystemExpectation { gates: OPEN, reads: Seen::Exact, faults: Seen::Windows, refused: &[] },
        tmpfs: FileSystemExpectation { gates: OPEN, reads: Seen::Exact, faults: Seen::Windows, refused: &[] },
    },
    Expectation {
        since: (6, 12),
        missing: &[],
        denial: EPERM,
        ext4: FileSystemExpectation { gates: OPEN, reads: Seen::Pages, faults: Seen::Windows, refused: &[] },
        tmpfs: FileSystemExpectation { gates: OPEN, reads: Seen::Exact, faults: Seen::Windows, refused: &[] },
    },
    Expectation {
        since: (6, 14),
        missing: &[],
        denial: EIO,
        ext4: FileSystemExpectation {
            gates: PRE_CONTENT,
            reads: Seen::Pages,
            faults: Seen::Windows,
            refused: &[],
        },
        tmpfs: FileSystemExpectation { gates: OPEN, reads: Seen::Exact, faults: Seen::Windows, refused: &[] },
    },
];

/// Access patterns that show how accurately reads and page faults are observed.
pub(crate) const READS: &str = "strided pread of 4 threads";
pub(crate) const FAULTS: &str = "mmap";
/// Agent and keeper are killed together.
const LOCK: &str = "kernel lock";
/// Programs that only read go on although a file is incomplete.
const SINGLE_READS: &str = "single reads";
/// Names of the checks on each file system.
const CHECKS: [&str; 9] =
    ["sequential read", READS, FAULTS, "readers", "probes", "denied", "taken over", SINGLE_READS, LOCK];
/// File systems on which the checks run.
pub(crate) const FILE_SYSTEMS: [&str; 2] = ["ext4", "tmpfs"];

/// Name of a check, and its error if it failed.
pub(crate) type Verdict = (String, Result<(), String>);

/// What differs between kernels of the same version.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Variant {
    pub(crate) arch: Arch,
    /// Size of a page in bytes.
    pub(crate) page_size: u64,
}

/// The checks that run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Scope {
    #[default]
    All,
    /// Those of one model that need the lock, with this many kills of agent and keeper.
    Lock { kills: usize },
    /// Those of the locks of a whole node, with this many models.
    Node { models: usize },
}

/// Compares the results with the expected ones. Missing checks are failures.
pub(crate) fn verdicts(lines: &[Line], variant: Variant, scope: Scope) -> Vec<Verdict> {
    let Some(version) = version(lines) else {
        return vec![("kernel".to_owned(), Err("there are no results".to_owned()))];
    };
    let Some(expected) = expectation(version) else {
        let why = format!("Linux {version} is not supported: the table in vm/expect.rs starts with 5.10");
        return vec![("kernel".to_owned(), Err(why))];
    };
    let mut verdicts: Vec<Verdict> = Vec::new();
    // Emulated machines are locked down at the end.
    let locks_down = matches!(lines.first(), Some(Line::Kernel { locks_down: true, .. }));
    verdicts.extend(lines.iter().filter_map(|line| check_line(expected, variant, line, locks_down)));
    let (checks, of_node): (&[&str], &[&str]) = match scope {
        Scope::All => (&CHECKS, &NODE_CHECKS),
        Scope::Lock { .. } => (&[SINGLE_READS, LOCK], &[]),
        Scope::Node { .. } => (&[], &NODE_CHECKS),
    };
    let required = FILE_SYSTEMS
        .iter()
        .flat_map(|file_system| checks.iter().map(|check| name(check, file_system)).collect::<Vec<_>>());
    let last = [Some(WARM), Some(DOCTOR), locks_down.then_some(LOCKED_DOWN)];
    let last = last.into_iter().flatten().filter(|_| scope == Scope::All).chain(of_node.iter().copied());
    for name in required.chain(last.map(str::to_owned)) {
        if !verdicts.iter().any(|(known, _)| *known == name) {
            verdicts.push((name, Err("did not run".to_owned())));
        }
    }
    if !matches!(lines.last(), Some(Line::End { .. })) {
        verdicts.push(("end".to_owned(), Err("the machine stopped before the end of the checks".to_owned())));
    }
    verdicts
}

/// Kernel version in the results.
pub(crate) fn version(lines: &[Line]) -> Option<&str> {
    lines.iter().find_map(|line| match line {
        Line::Kernel { version, .. } => Some(version.as_str()),
        _ => None,
    })
}

/// Expected results for a version such as `6.1.192`.
fn expectation(version: &str) -> Option<&'static Expectation> {
    let mut numbers = version.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    let version = (numbers.next()?.ok()?, numbers.next()?.ok()?);
    EXPECTATIONS.iter().rfind(|expectation| expectation.since <= version)
}

fn check_line(expected: &Expectation, variant: Variant, line: &Line, is_emulated: bool) -> Option<Verdict> {
    let on = |file_system: &str| on(expected, file_system);
    Some(match line {
        Line::Kernel { .. } | Line::End { .. } => return None,
        Line::Broken { name, error } => (name.clone(), Err(error.clone())),
        Line::Probes(probes) => {
            (name("probes", &probes.file_system), check_probes(expected, variant.arch, probes))
        }
        Line::Trace(trace) => {
            let expected = on(&trace.file_system);
            (name(&trace.pattern, &trace.file_system), check_trace(expected, variant.page_size, trace))
        }
        Line::Denied(denied) => (name("denied", &denied.file_system), check_denial(expected, denied)),
        Line::TakenOver(taken) => (name("taken over", &taken.file_system), Ok(())),
        Line::SingleReads(reads) => {
            (name(SINGLE_READS, &reads.file_system), check_single_reads(is_emulated, reads))
        }
        Line::Lock(lock) => (name(LOCK, &lock.file_system), check_lock(is_emulated, lock)),
        Line::Node(node) => (node.name.clone(), check_node(expected, is_emulated, node)),
        Line::Doctor(doctor) => {
            let name = if doctor.locked_down { LOCKED_DOWN } else { DOCTOR };
            (name.to_owned(), check_doctor(expected, doctor))
        }
        Line::Warm(warm) => (WARM.to_owned(), check_warm(warm)),
        Line::Readers(readers) => {
            (name("readers", &readers.file_system), check_readers(on(&readers.file_system), readers))
        }
    })
}

fn on<'a>(expected: &'a Expectation, file_system: &str) -> &'a FileSystemExpectation {
    if file_system == "tmpfs" { &expected.tmpfs } else { &expected.ext4 }
}

fn name(check: &str, file_system: &str) -> String {
    format!("{check} on {file_system}")
}

fn check_probes(expected: &Expectation, arch: Arch, probes: &Probes) -> Result<(), String> {
    let by_address = if arch == AARCH64 { ADDRESS_PROBES } else { &[] };
    let expected = [expected.missing, by_address].concat();
    match probes {
        Probes { attached: 0, .. } => Err("no probe was attached".to_owned()),
        Probes { missing, .. } if *missing != expected => {
            Err(format!("the missing probes are {missing:?}, expected {expected:?}"))
        }
        Probes { .. } => Ok(()),
    }
}

fn check_denial(expected: &Expectation, denied: &Denied) -> Result<(), String> {
    if denied.errno == expected.denial {
        return Ok(());
    }
    Err(format!("a reader got {}, expected {}", denied.errno, expected.denial))
}

fn check_trace(expected: &FileSystemExpectation, page_size: u64, trace: &Trace) -> Result<(), String> {
    let wanted = match trace.pattern.as_str() {
        // tmpfs reports only pages that are mapped together with the accessed one.
        FAULTS if page_size >= FAULT_AROUND && trace.file_system == "tmpfs" => Seen::Nothing,
        FAULTS => expected.faults,
        // The whole file is read, so the accuracy does not matter.
        "sequential read" => Seen::Exact,
        _ => expected.reads,
    };
    if trace.seen == wanted {
        return Ok(());
    }
    Err(format!("accuracy {:?}, expected {wanted:?}. {}", trace.seen, trace.detail))
}

fn check_readers(expected: &FileSystemExpectation, readers: &Readers) -> Result<(), String> {
    if !readers.not_right.is_empty() {
        return Err(format!("readers got wrong bytes: {:#?}", readers.not_right));
    }
    if !expected.gates.contains(&readers.gate.as_str()) {
        return Err(format!("the gate is {}, expected {}", readers.gate, expected.gates.join(" or ")));
    }
    if readers.refused != expected.refused {
        return Err(format!("the kernel refuses {:?}, expected {:?}", readers.refused, expected.refused));
    }
    if readers.held == 0 || readers.readers == 0 {
        return Err("no reader was held, so the check proves nothing".to_owned());
    }
    Ok(())
}

/// As the lock, on which they depend.
fn check_single_reads(is_emulated: bool, reads: &SingleReads) -> Result<(), String> {
    match reads {
        SingleReads { missing, .. } if !missing.is_empty() && is_emulated => {
            Err(format!("no lock: {missing}"))
        }
        SingleReads { wrong, .. } if !wrong.is_empty() => {
            Err(format!("readers got wrong results: {wrong:#?}"))
        }
        SingleReads { .. } => Ok(()),
    }
}

/// Debian's kernels support the lock. The running kernel may refuse it.
fn check_lock(is_emulated: bool, lock: &Lock) -> Result<(), String> {
    match lock {
        Lock { missing, .. } if !missing.is_empty() && is_emulated => Err(format!("no lock: {missing}")),
        Lock { wrong, .. } if !wrong.is_empty() => Err(format!("readers got wrong bytes: {wrong:#?}")),
        Lock { missing, errors: 0, .. } if missing.is_empty() => {
            Err("no reader got an error, so the check proves nothing".to_owned())
        }
        Lock { .. } => Ok(()),
    }
}

/// As the lock. Linux 5.10 does not describe its modules, so there is none on btrfs.
fn check_node(expected: &Expectation, is_emulated: bool, node: &Node) -> Result<(), String> {
    let lacks_btrfs = expected.since == (5, 10) && node.missing.contains("does not describe btrfs");
    if node.missing.is_empty() || !is_emulated || lacks_btrfs {
        return Ok(());
    }
    Err(format!("no lock: {}", node.missing))
}

/// The kernel may evict some pages at any time, such as for DAMON.
fn check_warm(warm: &Warm) -> Result<(), String> {
    let Warm { size, before, after } = warm;
    if before * 2 < *size && after * 2 > *size {
        return Ok(());
    }
    Err(format!("of {size} bytes, {before} were in the page cache before, and {after} after that"))
}

fn check_doctor(expected: &Expectation, doctor: &Doctor) -> Result<(), String> {
    if !doctor.failed.is_empty() {
        return Err(format!("failed: {}", doctor.failed.join(", ")));
    }
    let gates = expected.ext4.gates;
    if !gates.iter().any(|gate| doctor.gate.starts_with(gate)) {
        return Err(format!("the gate is {}, expected {}", doctor.gate, gates.join(" or ")));
    }
    let wanted = if doctor.locked_down { "warn" } else { "ok" };
    if doctor.lockdown != wanted || doctor.ebpf != wanted {
        let warned = doctor.warned.join(", ");
        return Err(format!(
            "lockdown {}, eBPF {}, expected {wanted}; warned: {warned}",
            doctor.lockdown, doctor.ebpf
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::report::TakenOver;
    use super::*;
    use crate::arch::X86_64;

    /// Results without failures on Linux 6.12.
    fn lines() -> Vec<Line> {
        let mut lines = vec![Line::Kernel { version: "6.12.3".to_owned(), locks_down: true }];
        for (file_system, reads) in [("ext4", Seen::Pages), ("tmpfs", Seen::Exact)] {
            let file_system = file_system.to_owned();
            let trace = |pattern: &str, seen| {
                let (pattern, detail) = (pattern.to_owned(), String::new());
                Line::Trace(Trace { file_system: file_system.clone(), pattern, seen, detail })
            };
            lines.push(trace("sequential read", Seen::Exact));
            lines.push(trace("strided pread of 4 threads", reads));
            lines.push(trace("mmap", Seen::Windows));
            lines.push(Line::Readers(Readers {
                file_system: file_system.clone(),
                gate: "open".to_owned(),
                kinds: vec!["read".to_owned()],
                refused: Vec::new(),
                readers: 1,
                held: 1,
                not_right: Vec::new(),
                ms: 1,
            }));
            let probes = Probes { file_system: file_system.clone(), attached: 8, missing: Vec::new() };
            lines.push(Line::Probes(probes));
            lines.push(Line::Denied(Denied { file_system: file_system.clone(), errno: EPERM.to_owned() }));
            lines.push(Line::TakenOver(TakenOver { file_system: file_system.clone() }));
            lines.push(Line::SingleReads(SingleReads {
                file_system: file_system.clone(),
                missing: String::new(),
                wrong: Vec::new(),
            }));
            lines.push(Line::Lock(Lock {
                file_system,
                missing: String::new(),
                attach_ms: 1,
                read_ns: [1; 3],
                errors: 9,
                wrong: Vec::new(),
            }));
        }
        for locked_down in [false, true] {
            let verdict = if locked_down { "warn" } else { "ok" }.to_owned();
            let (failed, warned) = (Vec::new(), Vec::new());
            lines.push(Line::Doctor(Doctor {
                locked_down,
                gate: "open: a program that opens a file waits until the file is complete".to_owned(),
                lockdown: verdict.clone(),
                ebpf: verdict,
                failed,
                warned,
            }));
        }
        lines.push(Line::Warm(Warm { size: 9, before: 0, after: 9 }));
        lines.extend(
            NODE_CHECKS.map(|name| Line::Node(Node { name: name.to_owned(), missing: String::new() })),
        );
        lines.push(Line::End { ms: 2 });
        lines
    }

    const VARIANT: Variant = Variant { arch: X86_64, page_size: 4096 };

    fn failures(lines: &[Line]) -> Vec<String> {
        verdicts(lines, VARIANT, Scope::All)
            .into_iter()
            .filter(|(_, outcome)| outcome.is_err())
            .map(|(name, _)| name)
            .collect()
    }

    #[test]
    fn expected_results_pass() {
        assert_eq!(failures(&lines()), [""; 0]);
        assert_eq!(verdicts(&lines(), VARIANT, Scope::All).len(), 21 + NODE_CHECKS.len());
    }

    #[test]
    fn single_mapped_pages_are_not_seen_on_tmpfs() {
        let verdicts = verdicts(&lines(), Variant { page_size: 64 << 10, ..VARIANT }, Scope::All);
        let failures: Vec<_> = verdicts.into_iter().filter(|(_, outcome)| outcome.is_err()).collect();
        assert_eq!(failures.len(), 1, "{failures:?}");
        assert_eq!(failures[0].0, "mmap on tmpfs");
    }

    #[test]
    fn each_difference_fails_its_check() {
        for (index, was, is, failure) in [
            (2, r#""seen":"pages""#, r#""seen":"exact""#, "strided pread of 4 threads on ext4"),
            (3, r#""seen":"windows""#, r#""seen":"nothing""#, "mmap on ext4"),
            (4, r#""not_right":[]"#, r#""not_right":["a wrong byte"]"#, "readers on ext4"),
            (4, r#""gate":"open""#, r#""gate":"pre-content""#, "readers on ext4"),
            (6, r#""errno":"EPERM""#, r#""errno":"EIO""#, "denied on ext4"),
            (8, r#""wrong":[]"#, r#""wrong":["zeros"]"#, "single reads on ext4"),
            (8, r#""missing":"""#, r#""missing":"refused""#, "single reads on ext4"),
            (9, r#""wrong":[]"#, r#""wrong":["zeros"]"#, "kernel lock on ext4"),
            (9, r#""missing":"""#, r#""missing":"refused""#, "kernel lock on ext4"),
            (9, r#""errors":9"#, r#""errors":0"#, "kernel lock on ext4"),
            (13, r#""held":1"#, r#""held":0"#, "readers on tmpfs"),
            (14, r#""missing":[]"#, r#""missing":["mm_filemap_fault"]"#, "probes on tmpfs"),
            (19, r#""ebpf":"ok""#, r#""ebpf":"warn""#, DOCTOR),
            (19, r#""failed":[]"#, r#""failed":["clock"]"#, DOCTOR),
            (20, r#""lockdown":"warn""#, r#""lockdown":"ok""#, LOCKED_DOWN),
            (21, r#""after":9"#, r#""after":0"#, WARM),
            (22, r#""missing":"""#, r#""missing":"refused""#, NODE_CHECKS[0]),
        ] {
            let mut lines = lines();
            let text = serde_json::to_string(&lines[index]).unwrap();
            assert!(text.contains(was), "{text}");
            lines[index] = serde_json::from_str(&text.replace(was, is)).unwrap();
            assert_eq!(failures(&lines), [failure]);
        }
    }

    #[test]
    fn a_missing_check_fails() {
        let mut lines = lines();
        lines.truncate(3);
        assert_eq!(failures(&lines).len(), 20 + NODE_CHECKS.len());
        assert_eq!(failures(&[]), ["kernel"]);
        lines[0] = Line::Kernel { version: "5.9.1".to_owned(), locks_down: true };
        assert_eq!(failures(&lines), ["kernel"]);
    }

    #[test]
    fn the_nearest_older_version_counts() {
        let since = |version| expectation(version).map(|expectation| expectation.since);
        assert_eq!(since("6.1.192"), Some((5, 14)));
        assert_eq!(since("6.11.0"), Some((6, 6)));
        assert_eq!(since("6.18.44"), Some((6, 14)));
        assert_eq!(since("7.0.1"), Some((6, 14)));
        assert_eq!(since("5.9.0"), None);
    }
}
