//! Tests of the eBPF probes for direct reads, held calls and searches for holes.

use std::os::fd::AsFd as _;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::*;
use ossc_sys::fanotify::{EventBuffer, Group, Mark};

#[test]
fn direct_reads_are_seen_on_every_disk_file_system() {
    let btrfs = Btrfs::mount();
    // btrfs begins a read again if the memory of the buffer has to be allocated first.
    let script = r#"exec python3 -c '
import mmap, os, sys
f = os.open(sys.argv[1], os.O_RDONLY | os.O_DIRECT)
buffer = mmap.mmap(-1, 16384)
buffer.write(bytes(16384))
for at in (65536, 65536, 0): os.preadv(f, [buffer], at)
' "$FILE""#;
    for parent in [DISK.into(), btrfs.subvolume()] {
        let file = TestFile::below(&parent);
        // Written back, because a direct read would otherwise find dirty pages in the page cache first.
        File::open(&file.path).unwrap().sync_all().unwrap();
        let reader = Reader::spawn_paused(script, &file.path);
        let (probes, seen) = start(selected(&[reader.pid()], &[]));
        file.watch(&probes, 0);
        reader.run();
        drop(probes);
        let reads: Vec<_> = seen.iter().filter(|access| access.kind == AccessKind::Read).collect();
        let ranges: Vec<_> = reads.iter().map(|read| (read.range.start(), read.range.len())).collect();
        let expected = [(65536, 16384), (65536, 16384), (0, 16384)];
        assert_eq!(ranges, expected, "in {}", parent.display());
    }
}

#[test]
fn a_call_that_a_gate_holds_is_timed() {
    const HOLD: Duration = Duration::from_millis(50);
    let file = TestFile::on_disk();
    let group = Group::new().unwrap();
    group.mark(Mark::PreAccess, File::open(&file.path).unwrap().as_fd()).unwrap();
    assert!(PermissionMarks::find().contains_any([File::open(&file.path).unwrap()]));
    let other = TestFile::on_disk();
    assert!(!PermissionMarks::find().contains_any([File::open(&other.path).unwrap()]));

    let script = r#"exec python3 -c '
import mmap, os, sys
f = os.open(sys.argv[1], os.O_RDONLY)
os.pread(f, 10, 4096)
mmap.mmap(f, 8192, prot=mmap.PROT_READ)
g = os.open(sys.argv[2], os.O_RDONLY)
os.pread(g, 10, 0)
' "$FILE" "$OTHER""#;
    let reader = Reader::spawn_paused(&format!("OTHER={} && {script}", other.path.display()), &file.path);
    let pid = reader.pid();
    let (sender, seen) = mpsc::channel();
    let config = ProbeConfig { stalls: true, ..ProbeConfig::new(selected(&[pid], &[])) };
    let probes = Probes::start(&config, move |seen| sender.send(seen).unwrap_or(())).unwrap();
    file.watch(&probes, 3);
    other.watch(&probes, 4);
    let began = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| reader.run());
        let mut buffer = EventBuffer::new();
        let mut held = 0;
        while held < 2 {
            poll(&mut [PollFd::new(group.as_fd(), PollFlags::POLLIN)], PollTimeout::from(30_000_u16))
                .unwrap();
            let batch = group.read(Mark::PreAccess, 8, &mut buffer).unwrap();
            for event in batch {
                // How long the call is held. The test does not wait for anything here.
                std::thread::sleep(HOLD);
                group.allow(&event.unwrap()).unwrap();
                held += 1;
            }
            buffer.clear();
        }
    });
    let most = began.elapsed();
    drop(probes);
    let stalls: Vec<_> = seen
        .iter()
        .filter_map(|seen| match seen {
            ProbeEvent::Stall(stall) => Some(stall),
            _ => None,
        })
        .collect();
    assert_eq!(stalls.len(), 2, "one of the read, one of the mapping, none of the other file: {stalls:?}");
    for stall in &stalls {
        assert_eq!((stall.file, stall.pid), (FileId(3), pid));
        let duration = Duration::from_nanos(stall.duration_ns);
        assert!(HOLD <= duration && duration <= most, "{stall:?}");
    }
}

#[test]
fn searches_for_holes_are_told_of_every_process() {
    let (gated, other) = (TestFile::on_disk(), TestFile::on_disk());
    let group = Group::new().unwrap();
    group.mark(Mark::PreAccess, File::open(&gated.path).unwrap().as_fd()).unwrap();
    let script = r#"exec python3 -c '
import fcntl, os, struct, sys
for path in sys.argv[1:]:
    f = os.open(path, os.O_RDONLY)
    os.lseek(f, 0, os.SEEK_END)
    os.lseek(f, 0, os.SEEK_HOLE)
    os.lseek(f, 1, os.SEEK_HOLE)
    fcntl.ioctl(f, 0xc020660b, struct.pack("=QQIIII", 0, 4096, 0, 0, 0, 0))
' "$OTHER" "$FILE""#;
    let reader = Reader::spawn_paused(&format!("OTHER={} && {script}", other.path.display()), &gated.path);
    let pid = reader.pid();
    let (sender, seen) = mpsc::channel();
    let config = ProbeConfig::new(selected(&[], &[]));
    let probes = Probes::start(&config, move |seen| sender.send(seen).unwrap_or(())).unwrap();
    probes.report_hole_searches();
    gated.watch(&probes, 3);
    other.watch(&probes, 4);
    reader.run();
    drop(probes);
    let search = ProbeEvent::Holes(HoleSearch { file: FileId(3), pid });
    assert_eq!(seen.iter().collect::<Vec<_>>(), [search.clone(), search]);
}
