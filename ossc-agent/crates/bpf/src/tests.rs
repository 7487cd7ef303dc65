//! Tests of the eBPF programs in the running kernel, with real processes. They need root and tracefs, which `cargo
//! xtask setup` mounts.
//!
//! Readers are shells that wait on a pipe until they are targets, so that no access is missed. All programs write into
//! one ring buffer, in order: once an access of the last reader has arrived, those of all readers before it have, too.

mod calls;
mod flood;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::*;
use ossc_base::{Access, AccessKind, ByteRange, FileId, lock};
use ossc_sys::pages::page_size;

/// Time limit for an access to arrive, far more than the slowest machine needs.
const DEADLINE: Duration = Duration::from_secs(30);

/// A disk file system, even if /tmp is a tmpfs.
const DISK: &str = "/var/tmp";
const TMPFS: &str = "/dev/shm";

/// Size of the file that the readers read.
const SIZE: usize = 64 * 4096;

/// A file to watch, on a file system of the test's choice.
struct TestFile {
    _folder: TempDir,
    path: PathBuf,
}

impl TestFile {
    fn on_disk() -> Self {
        Self::below(Path::new(DISK))
    }

    fn below(parent: &Path) -> Self {
        let folder = tempfile::Builder::new().prefix("ossc-bpf-").tempdir_in(parent).unwrap();
        let path = folder.path().join("model.gguf");
        fs::write(&path, vec![7; SIZE]).unwrap();
        Self { _folder: folder, path }
    }

    fn watch(&self, probes: &Probes, id: u32) {
        probes.watch(File::open(&self.path).unwrap(), FileId(id)).unwrap();
    }
}

/// A shell that waits for a line, runs its script and ends. It is killed when the test ends.
struct Reader(Child);

impl Reader {
    fn spawn_paused(script: &str, file: &Path) -> Self {
        let script = format!("read -r go && {script}");
        let child = Command::new("sh")
            .args(["-c", &script])
            .env("FILE", file)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Self(child)
    }

    fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Lets the script run, and waits until it has ended.
    fn run(mut self) {
        self.0.stdin.take().unwrap().write_all(b"go\n").unwrap();
        assert!(self.0.wait().unwrap().success());
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

const CAT: &str = r#"exec cat "$FILE""#;
const MAP: &str = r#"exec python3 -c '
import mmap, sys
with open(sys.argv[1], "rb") as f:
    m = mmap.mmap(f.fileno(), 2 * mmap.PAGESIZE, prot=mmap.PROT_READ, offset=mmap.PAGESIZE)
    sys.exit(m[0] != 7)
' "$FILE""#;

fn start(targets: Targets) -> (Probes, Receiver<Access>) {
    let (sender, seen) = mpsc::channel();
    let sink = move |seen| match seen {
        ProbeEvent::Access(access) => sender.send(access).unwrap_or(()),
        ProbeEvent::Touch { .. } => {}
        other => panic!("unexpected event {other:?}"),
    };
    let probes = Probes::start(&ProbeConfig::new(targets), sink).unwrap();
    assert_eq!(probes.summary().missing, [], "every probe is attached on the kernels tests run on");
    (probes, seen)
}

fn selected(pids: &[u32], cgroups: &[&Path]) -> Targets {
    let cgroups = cgroups.iter().map(|path| path.to_path_buf()).collect();
    Targets::Selected { pids: pids.to_vec(), cgroups }
}

/// The accesses up to the first one for which `last` returns true.
fn receive_until(seen: &Receiver<Access>, last: impl Fn(&Access) -> bool) -> Vec<Access> {
    let deadline = Instant::now() + DEADLINE;
    let mut accesses = Vec::new();
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let access =
            seen.recv_timeout(left).unwrap_or_else(|error| panic!("{error}; seen so far: {accesses:?}"));
        accesses.push(access);
        if last(&access) {
            return accesses;
        }
    }
}

#[test]
fn open_and_mmap_of_a_target_are_seen_on_every_file_system() {
    let btrfs = Btrfs::mount();
    for parent in [DISK.into(), TMPFS.into(), btrfs.subvolume()] {
        let file = TestFile::below(&parent);
        let reader = Reader::spawn_paused(MAP, &file.path);
        let pid = reader.pid();
        let (probes, seen) = start(selected(&[pid], &[]));
        file.watch(&probes, 5);
        reader.run();

        let accesses = receive_until(&seen, |access| access.kind == AccessKind::Fault);
        let kinds: Vec<_> = accesses.iter().map(|access| access.kind).collect();
        let expected = [AccessKind::Open, AccessKind::Map, AccessKind::Fault];
        assert_eq!(kinds, expected, "in {}", parent.display());
        assert!(accesses.iter().all(|a| a.file == FileId(5) && a.pid == pid && a.tid == pid));
        assert!(accesses.is_sorted_by_key(|access| access.at_ns));
        let page = page_size() as u64;
        assert_eq!(accesses[1].range, ByteRange::new(page, 3 * page));
        assert!(accesses[2].range.start() <= page && accesses[2].range.end() >= 2 * page);
        assert_eq!(probes.dropped(), 0);
    }
}

#[test]
fn reads_are_seen_once_with_the_range_asked_for() {
    // Every call, aligned or not, with gaps, beyond the end, and longer than one batch of the page cache.
    let script = r#"exec python3 -c '
import os, sys
f = os.open(sys.argv[1], os.O_RDONLY)
os.read(f, 100)
os.read(f, 5000)
os.pread(f, 10, 70000)
os.readv(f, [bytearray(7), bytearray(8)])
os.preadv(f, [bytearray(4096), bytearray(1)], 200000)
os.preadv(f, [bytearray(131072)], 65536, os.RWF_HIPRI)
os.pread(f, 1000000, 250000)
os.sendfile(os.open("/dev/null", os.O_WRONLY), f, 32768, 8192)
os.read(f, 1)
' "$FILE""#;
    let reads = |parent: &Path| {
        let file = TestFile::below(parent);
        let reader = Reader::spawn_paused(script, &file.path);
        let (probes, seen) = start(selected(&[reader.pid()], &[]));
        file.watch(&probes, 0);
        reader.run();
        drop(probes);
        let reads = seen.iter().filter(|access| access.kind != AccessKind::Open);
        reads.map(|access| (access.kind, access.range)).collect::<Vec<_>>()
    };
    let read = |start, length| (AccessKind::Read, ByteRange::new(start, start + length));
    let by_call = [
        read(0, 100),
        read(100, 5000),
        read(70000, 10),
        read(5100, 15),
        read(200_000, 4097),
        read(65536, 131_072),
        read(250_000, 1_000_000),
    ];
    let last = read(5115, 1);
    assert_eq!(reads(Path::new(TMPFS)), [&by_call[..], &[last]].concat(), "by call; sendfile is not seen");

    let page = page_size() as u64;
    let pages = |(kind, range): (AccessKind, ByteRange)| {
        (kind, ByteRange::new(range.start() / page * page, range.end().div_ceil(page) * page))
    };
    let all = [&by_call[..], &[read(32768, 8192), last]].concat();
    let mut all: Vec<_> = all.into_iter().map(pages).collect();
    // With large pages, the first two reads are the same access.
    all.dedup();
    assert_eq!(reads(Path::new(DISK)), all, "at the page cache");
}

#[test]
fn only_targets_and_their_descendants_are_traced() {
    let file = TestFile::on_disk();
    let other = TestFile::on_disk();
    let target = Reader::spawn_paused(r#"cat "$FILE" && sh -c "sh -c 'cat \"\$FILE\"; :'; :""#, &file.path);
    let (probes, seen) = start(selected(&[target.pid()], &[]));
    file.watch(&probes, 1);

    Reader::spawn_paused(CAT, &file.path).run();
    assert_eq!(fs::read(&file.path).unwrap().len(), SIZE);
    Reader::spawn_paused(CAT, &other.path).run();
    let parent = target.pid();
    target.run();
    drop(probes);
    let openers: Vec<_> = seen.iter().filter(|a| a.kind == AccessKind::Open).map(|a| a.pid).collect();
    let [child, grandchild] = openers[..] else { panic!("opened by {openers:?}") };
    assert!(child != parent && grandchild != parent && child != grandchild);
}

#[test]
fn existing_descendants_become_targets_until_they_exit() {
    let file = TestFile::on_disk();
    // The child waits in the shell that the parent started before it became a target.
    let mut parent = Command::new("sh")
        .args(["-c", "sh -c 'echo $$; read -r go; cat \"$FILE\" >&2; :'; :"])
        .env("FILE", &file.path)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut line = String::new();
    std::io::BufRead::read_line(&mut std::io::BufReader::new(parent.stdout.take().unwrap()), &mut line)
        .unwrap();
    let child: u32 = line.trim().parse().unwrap();
    assert_ne!(child, parent.id());

    let (probes, seen) = start(selected(&[], &[]));
    file.watch(&probes, 2);
    probes.add_pid(parent.id()).unwrap();
    let target_count = || lock(&probes.targets).pids().len();
    assert_eq!(target_count(), 2);
    parent.stdin.take().unwrap().write_all(b"go\n").unwrap();
    assert!(parent.wait().unwrap().success());
    assert_eq!(receive_until(&seen, |access| access.kind == AccessKind::Open).len(), 1);
    assert_eq!(target_count(), 0, "processes that exited are removed");
    std::assert_matches!(probes.add_pid(child), Err(Error::Process { pid, .. }) if pid == child);
}

#[test]
fn all_processes_but_the_agent_are_traced_on_watched_files() {
    let file = TestFile::on_disk();
    let other = TestFile::on_disk();
    let (probes, seen) = start(Targets::AllProcesses);
    file.watch(&probes, 1);
    other.watch(&probes, 2);
    fs::read(&file.path).unwrap();
    Reader::spawn_paused(CAT, &file.path).run();
    Reader::spawn_paused(CAT, &other.path).run();
    drop(probes);
    let opened: Vec<_> = seen.iter().filter(|a| a.kind == AccessKind::Open).map(|a| a.file).collect();
    assert_eq!(opened, [FileId(1), FileId(2)]);
}

#[test]
fn an_agent_in_its_own_pid_namespace_is_not_traced() {
    // The test starts itself again in a new namespace.
    if ossc_sys::procfs::is_initial_pid_namespace() {
        let mut unshare = Command::new("unshare");
        unshare.args(["--pid", "--fork", "--kill-child", "--mount-proc"]);
        unshare.arg(std::env::current_exe().unwrap());
        return succeed(unshare.args(["--nocapture", "an_agent_in_its_own_pid_namespace_is_not_traced"]));
    }

    let (read_by_agent, read_by_other) = (TestFile::on_disk(), TestFile::on_disk());
    let (sender, seen) = mpsc::channel();
    let sink = move |event| {
        if let ProbeEvent::Access(access) = event {
            sender.send(access.file).ok();
        }
    };
    let probes = Probes::start(&ProbeConfig::new(Targets::AllProcesses), sink).unwrap();
    assert_eq!(probes.summary().missing.len(), 1, "only the process ids are missing");
    read_by_agent.watch(&probes, 1);
    read_by_other.watch(&probes, 2);

    fs::read(&read_by_agent.path).unwrap();
    Reader::spawn_paused(CAT, &read_by_other.path).run();
    drop(probes);

    let mut files = Vec::from_iter(seen);
    files.dedup();
    assert_eq!(files, [FileId(2)]);
}

#[test]
fn a_cgroup_stands_for_its_processes_and_those_below() {
    let cgroup = Cgroup::create();
    let file = TestFile::on_disk();
    let (probes, seen) = start(selected(&[], &[&cgroup.path]));
    file.watch(&probes, 1);
    let stranger = Reader::spawn_paused(CAT, &file.path);
    let stranger_pid = stranger.pid();
    stranger.run();
    let members = [&cgroup.below, &cgroup.path].map(|folder| {
        // The member itself, then a child of its child.
        let script = r#"read -r line <"$FILE"; sh -c "sh -c 'cat \"\$FILE\"; :'; :""#;
        let member = Reader::spawn_paused(script, &file.path);
        let pid = member.pid();
        fs::write(folder.join("cgroup.procs"), pid.to_string()).unwrap();
        member.run();
        pid
    });
    drop(probes);
    let openers: Vec<_> = seen.iter().filter(|a| a.kind == AccessKind::Open).map(|a| a.pid).collect();
    let [first, of_first, second, of_second] = openers[..] else { panic!("opened by {openers:?}") };
    assert_eq!([first, second], members);
    assert!(![first, second, stranger_pid].iter().any(|pid| [of_first, of_second].contains(pid)));
}

#[test]
fn wrong_targets_are_refused_by_name() {
    let message = |targets| {
        let error = Probes::start(&ProbeConfig::new(targets), drop).err().unwrap();
        assert!(!error.is_unsupported());
        error.to_string()
    };
    assert!(message(selected(&[0], &[])).contains("process 0"));
    let missing = Path::new("/sys/fs/cgroup/no such group");
    assert!(message(selected(&[], &[missing])).contains("no such group"));
    let folder = std::env::temp_dir();
    assert!(message(selected(&[], &[&folder])).contains("cgroup v2"));
    let many = vec![folder.as_path(); 17];
    assert!(message(selected(&[], &many)).contains("17 cgroups"));
}

/// A cgroup v2 directory with one below it. Both are removed when this is dropped, which needs their processes to be
/// gone.
struct Cgroup {
    path: PathBuf,
    below: PathBuf,
}

impl Cgroup {
    fn create() -> Self {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let mut mounts = mounts.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let root =
            mounts.find(|fields| fields[2] == "cgroup2").expect("a cgroup v2 tree is mounted")[1].to_owned();
        let path = Path::new(&root).join(format!("ossc-bpf-{}", std::process::id()));
        let below = path.join("below");
        fs::create_dir_all(&below).unwrap();
        Self { path, below }
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        for folder in [&self.below, &self.path] {
            if let Err(error) = fs::remove_dir(folder) {
                eprintln!("{} is left behind: {error}", folder.display());
            }
        }
    }
}

/// A btrfs with a subvolume, on a loop device; unmounted when dropped.
struct Btrfs(TempDir);

impl Btrfs {
    /// Smallest image that mkfs.btrfs accepts, rounded up.
    const BYTES: u64 = 128 << 20;

    fn mount() -> Self {
        let folder = tempfile::Builder::new().prefix("ossc-btrfs-").tempdir().unwrap();
        let (image, root) = (folder.path().join("image"), folder.path().join("root"));
        File::create(&image).unwrap().set_len(Self::BYTES).unwrap();
        fs::create_dir(&root).unwrap();
        succeed(Command::new("mkfs.btrfs").arg("--quiet").arg(&image));
        succeed(Command::new("mount").args(["-t", "btrfs", "-o", "loop"]).args([&image, &root]));
        let mounted = Self(folder);
        succeed(Command::new("btrfs").args(["subvolume", "create"]).arg(mounted.subvolume()));
        mounted
    }

    fn subvolume(&self) -> PathBuf {
        self.0.path().join("root/subvolume")
    }
}

impl Drop for Btrfs {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg(self.0.path().join("root")).status();
        if !unmounted.is_ok_and(|status| status.success()) {
            eprintln!("{} is left mounted", self.0.path().display());
        }
    }
}

fn succeed(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}
