//! Tests of the gate with the running kernel and real readers. They need root, a disk file system at /var/tmp that
//! accepts pre-content marks, and a tmpfs at /dev/shm.

pub(crate) mod fixture;

use std::fs;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::mpsc;
use std::thread;

use nix::errno::Errno;
use nix::sys::signal::Signal;

use self::fixture::{
    BLOCK, BLOCKS, DISK, FetchRequest, GateFixture, SIZE, TIMEOUT, TMPFS, bytes_of, whole_file,
};
use super::{GatedFile, Mode, RangeAccuracy, probe};
use ossc_base::{AccessKind, ByteRange};

const EXACT: Mode = Mode::PreContent { ranges: RangeAccuracy::Exact };
const EIO: &str = "Input/output error";

fn page(offset: u64) -> ByteRange {
    ByteRange::new(offset, offset + 4096)
}

#[test]
fn probe_picks_pre_content_on_disk_and_open_on_tmpfs() {
    for (root, modes) in [
        (DISK, vec![EXACT, Mode::PreContent { ranges: RangeAccuracy::WholeFile }]),
        (TMPFS, vec![Mode::Open]),
    ] {
        let dir = tempfile::tempdir_in(root).unwrap();
        let mode = probe(dir.path()).unwrap();
        assert!(modes.contains(&mode), "{root}: {mode}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0, "nothing is left in {root}");
    }
    let error = probe(Path::new("/proc")).unwrap_err();
    assert!(error.to_string().contains("/proc"), "{error}");
}

#[test]
fn readers_wait_for_exactly_their_bytes() {
    let fixture = GateFixture::on(DISK);
    assert_eq!(fixture.gate.mode(), EXACT);
    let tail = ByteRange::new(SIZE - 96, SIZE);
    let metrics = fixture.gate.metrics();
    for (name, line, requested, printed) in [
        ("read", "dd if=\"$1\" bs=4096 skip=3 count=1 status=none".to_owned(), page(12_288), page(12_288)),
        (
            "pread across the end",
            format!("dd if=\"$1\" bs=4096 iflag=skip_bytes skip={} status=none", tail.start()),
            ByteRange::new(tail.start() / 4096 * 4096, SIZE),
            tail,
        ),
    ] {
        let reader = fixture.shell(&line);
        let request = fixture.next_request();
        assert_eq!(request.range, requested, "{name}");
        let waiting: Vec<_> = metrics.waiting(10).iter().map(|reader| reader.range).collect();
        assert_eq!(waiting, [requested], "{name}");
        fixture.serve(request);
        assert_eq!(reader.printed(), bytes_of(printed), "{name}");
    }
    let snapshot = fixture.gate.snapshot();
    assert_eq!((snapshot.held, snapshot.held_total, snapshot.denied_total), (0, 2, 0));
    assert_eq!((metrics.waiting(10), metrics.hold_times().count()), (Vec::new(), 2));
}

/// Maps a page in a thread that is not the first one of its process, and then lets the mapping grow.
const GROW: &str = "import ctypes,mmap,os,sys,threading
def grow():
  f=os.open(sys.argv[1],os.O_RDONLY)
  libc=ctypes.CDLL(None); libc.mmap.restype=libc.mremap.restype=ctypes.c_void_p
  size=os.fstat(f).st_size
  at=libc.mmap(None,ctypes.c_size_t(4096),1,2,f,ctypes.c_long(0))
  at=libc.mremap(ctypes.c_void_p(at),ctypes.c_size_t(4096),ctypes.c_size_t(size),1)
  sys.stdout.buffer.write(ctypes.string_at(at,size))
t=threading.Thread(target=grow); t.start(); t.join()";

/// A mapping can grow later, and no event reports that.
#[test]
fn a_mapping_waits_for_the_whole_file_and_a_read_beside_it_does_not_slow() {
    let fixture = GateFixture::with_mode(DISK, EXACT, 1000);
    fixture.file.fill(page(0));
    let grown = fixture.shell(&format!("exec python3 -c '{GROW}' \"$1\""));
    let request = fixture.next_request();
    assert_eq!(request.range, whole_file());
    assert_eq!(fixture.dd(page(0)).printed(), bytes_of(page(0)), "a header is read meanwhile");
    fixture.serve(request);
    assert!(grown.printed() == bytes_of(whole_file()));
}

#[test]
fn whole_file_programs_get_right_bytes_slow() {
    for root in [DISK, TMPFS] {
        for line in ["cat \"$1\"", "cp \"$1\" \"$1.copy\" && cat \"$1.copy\""] {
            let fixture = GateFixture::on(root);
            let reader = fixture.shell(line);
            let mut left = BLOCKS;
            // Serves requests until the file is complete. After that there are none.
            while left > 0 {
                fixture.serve(fixture.next_request());
                left = (0..BLOCKS).filter(|block| !fixture.file.covers(page(block * BLOCK))).count() as u64;
            }
            assert!(reader.printed() == bytes_of(whole_file()), "{line} in {root}");
        }
    }
}

#[test]
fn reads_of_ready_bytes_are_observed_but_not_held() {
    let fixture = GateFixture::on(DISK);
    fixture.file.fill(page(0));
    let reader = fixture.dd(page(8192));
    let pid = reader.pid();
    assert_eq!(reader.printed(), bytes_of(page(8192)));
    let access = fixture.accesses.recv().unwrap();
    assert_eq!((access.range, access.kind, access.pid), (page(8192), AccessKind::Read, pid));
    assert!(access.at_ns > 0);
    assert_eq!(fixture.gate.snapshot().held_total, 0);
    assert!(fixture.requests.try_recv().is_err());
}

#[test]
fn inexact_ranges_make_every_read_wait_for_the_whole_file() {
    let fixture = GateFixture::with_mode(DISK, Mode::PreContent { ranges: RangeAccuracy::WholeFile }, 10);
    let reader = fixture.dd(page(8192));
    let request = fixture.next_request();
    assert_eq!(request.range, whole_file());
    fixture.serve(request);
    assert_eq!(reader.printed(), bytes_of(page(8192)));
}

#[test]
fn open_waits_for_the_whole_file_where_reads_cannot() {
    let fixture = GateFixture::with_mode(TMPFS, Mode::Open, 1000);
    let reader = fixture.dd(page(8192));
    let request = fixture.next_request();
    assert_eq!(request.range, whole_file());
    let access = fixture.accesses.recv().unwrap();
    assert_eq!((access.range, access.kind), (whole_file(), AccessKind::Open));
    fixture.serve(request);
    assert_eq!(reader.printed(), bytes_of(page(8192)));

    let fixture = GateFixture::with_mode(TMPFS, Mode::Open, 1000);
    let reader = fixture.dd(page(8192));
    fixture.next_request().reply.send(Err(Errno::EIO));
    reader.fails_with(EIO);
}

#[test]
fn open_continues_when_the_fetcher_has_verified_the_file() {
    let fixture = GateFixture::with_mode(TMPFS, Mode::Open, 1000);
    let reader = fixture.dd(page(8192));
    let request = fixture.next_request();
    fixture.file.fill(request.range);
    request.reply.send(Ok(()));
    let completion = fixture.completions.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(fixture.gate.snapshot().held, 1);
    completion.send(Ok(()));
    assert_eq!(reader.printed(), bytes_of(page(8192)));
}

#[test]
fn single_reads_wait_where_open_passes() {
    let fixture = GateFixture::only_read();
    fixture.file.fill(page(0));
    assert_eq!(fixture.dd(page(0)).printed(), bytes_of(page(0)));
    assert_eq!(fixture.gate.snapshot().held_total, 0);
    for (name, call, range) in [
        ("read", "os.lseek(f,2097152,0); b=os.read(f,4096)", page(2 << 20)),
        ("pread", "b=os.pread(f,4096,8388608)", page(8 << 20)),
        // The range is in the memory of the reader.
        ("preadv", "b=bytearray(4096); os.preadv(f,[b],12582912)", whole_file()),
    ] {
        let script = format!("import os,sys; f=os.open(sys.argv[1],os.O_RDONLY); {call}; os.write(1,b)");
        let reader = fixture.shell(&format!("exec python3 -c '{script}' \"$1\""));
        let request = fixture.next_request();
        assert_eq!(request.range, range, "{name}");
        let printed = if range == whole_file() { page(12 << 20) } else { range };
        fixture.serve(request);
        assert_eq!(reader.printed(), bytes_of(printed), "{name}");
    }
}

#[test]
fn a_read_that_must_not_wait_fails_until_its_bytes_are_there() {
    let fixture = GateFixture::on(DISK);
    let read = || {
        let script = "import os,sys; f=os.open(sys.argv[1],os.O_RDONLY); b=bytearray(4096)
os.preadv(f,[b],4096,os.RWF_NOWAIT); os.write(1,b)";
        fixture.shell(&format!("exec python3 -c '{script}' \"$1\""))
    };
    read().fails_with("temporarily unavailable");
    let request = fixture.next_request();
    assert_eq!((request.range, fixture.gate.snapshot().held_total), (page(4096), 0));
    fixture.serve(request);
    assert_eq!(read().printed(), bytes_of(page(4096)));
}

#[test]
fn many_readers_of_one_range_all_get_it() {
    let fixture = GateFixture::on(DISK);
    let readers: Vec<_> = (0..8).map(|_| fixture.dd(page(0))).collect();
    let requests: Vec<_> = readers.iter().map(|_| fixture.next_request()).collect();
    assert_eq!(fixture.gate.snapshot().held, 8);
    for request in requests {
        assert_eq!(request.range, page(0));
        fixture.serve(request);
    }
    for reader in readers {
        assert_eq!(reader.printed(), bytes_of(page(0)));
    }
}

#[test]
fn readers_beyond_the_capacity_wait_their_turn() {
    for capacity in [1, 2] {
        let fixture = GateFixture::with_mode(DISK, EXACT, capacity);
        let readers: Vec<_> =
            (0..BLOCKS).map(|block| (page(block * BLOCK), fixture.dd(page(block * BLOCK)))).collect();
        for _ in &readers {
            let request = fixture.next_request();
            assert!(fixture.gate.snapshot().held <= capacity as u64);
            fixture.serve(request);
        }
        for (range, reader) in readers {
            assert_eq!(reader.printed(), bytes_of(range));
        }
        let snapshot = fixture.gate.snapshot();
        assert_eq!((snapshot.held_total, snapshot.denied_total), (BLOCKS, 0));
    }
}

#[test]
fn readers_of_random_ranges_never_see_a_hole_slow() {
    let fixture = GateFixture::with_mode(DISK, EXACT, 5);
    let mut random = fastrand::Rng::with_seed(7);
    let ranges: Vec<_> = (0..60)
        .map(|_| {
            let start = random.u64(0..SIZE / 4096) * 4096;
            ByteRange::new(start, (start + random.u64(1..3 * BLOCK)).min(SIZE))
        })
        .collect();
    let readers: Vec<_> = ranges.iter().map(|range| fixture.dd(*range)).collect();
    let GateFixture { file, gate, requests, completions, .. } = fixture;
    let file = &*file;
    thread::scope(move |scope| {
        // The reader of the last blocks also waits until the file is verified.
        scope.spawn(move || completions.iter().for_each(|reply| reply.send(Ok(()))));
        scope.spawn(move || {
            // The blocks of the requested range arrive one by one, the last one first.
            while let Ok(request) = requests.recv() {
                for block in file.layout().blocks_of(request.range).rev() {
                    file.fill(page(u64::from(block) * BLOCK));
                }
                request.reply.send(Ok(()));
            }
        });
        for (range, reader) in ranges.iter().zip(readers) {
            assert!(reader.printed() == bytes_of(*range), "{range}");
        }
        // Ends the gate's thread, and with it the requests.
        drop(gate);
    });
}

#[test]
fn failed_fetch_fails_only_its_readers() {
    let fixture = GateFixture::on(DISK);
    // The kernel cannot return ESTALE to a reader; it becomes EIO.
    for (errno, message) in [
        (Errno::EIO, EIO),
        (Errno::ESTALE, EIO),
        (Errno::ENOSPC, "No space left"),
        (Errno::EPERM, "not permitted"),
    ] {
        let failing = fixture.dd(page(0));
        let failing_request = fixture.next_request();
        let waiting = fixture.dd(page(BLOCK));
        let waiting_request = fixture.next_request();
        failing_request.reply.send(Err(errno));
        failing.fails_with(message);
        fixture.serve(waiting_request);
        assert_eq!(waiting.printed(), bytes_of(page(BLOCK)), "{errno}");
        fixture.file.invalidate();
    }
    let abandoned = fixture.dd(page(0));
    drop(fixture.next_request());
    abandoned.fails_with(EIO);
}

#[test]
fn range_missing_after_fetch_is_refetched_once_then_fails() {
    let fixture = GateFixture::on(DISK);
    let reply_without_data = |request: FetchRequest| request.reply.send(Ok(()));
    let reader = fixture.dd(page(0));
    reply_without_data(fixture.next_request());
    fixture.serve(fixture.next_request());
    assert_eq!(reader.printed(), bytes_of(page(0)));

    fixture.file.invalidate();
    let reader = fixture.dd(page(4096));
    reply_without_data(fixture.next_request());
    reply_without_data(fixture.next_request());
    reader.fails_with(EIO);
}

#[test]
fn a_killed_reader_leaves_the_gate_working() {
    let fixture = GateFixture::on(DISK);
    let killed = fixture.dd(page(0));
    let request = fixture.next_request();
    killed.kill();
    assert!(!killed.wait().status.success());
    fixture.serve(request);
    let reader = fixture.dd(page(BLOCK));
    fixture.serve(fixture.next_request());
    assert_eq!(reader.printed(), bytes_of(page(BLOCK)));
    let snapshot = fixture.gate.snapshot();
    assert_eq!((snapshot.held, snapshot.denied_total), (0, 0));
}

#[test]
fn release_answers_readers_and_removes_the_mark() {
    let fixture = GateFixture::on(DISK);
    let reader = fixture.dd(page(0));
    let unanswered = fixture.next_request();
    fixture.gate.release(&*fixture.file);
    assert_eq!(fixture.gate.snapshot().held, 1, "a file with holes is not released");
    fixture.file.fill(whole_file());
    fixture.gate.release(&*fixture.file);
    assert_eq!(reader.printed(), bytes_of(page(0)));
    assert_eq!(fixture.dd(page(BLOCK)).printed(), bytes_of(page(BLOCK)));
    // The late result of a request whose reader has its answer already.
    unanswered.reply.send(Err(Errno::EIO));
    drop(fixture.gate);
    assert_eq!(fixture.accesses.iter().count(), 1, "no event after the release");
}

#[test]
fn events_of_a_released_file_pass_and_of_an_unknown_one_fail() {
    let fixture = GateFixture::on(DISK);
    fixture.file.fill(whole_file());
    fixture.gate.release(&*fixture.file);
    // As if the event was under way when the mark was removed.
    fixture.gate.shared.group.mark(EXACT.mark(), fixture.file.fd()).unwrap();
    assert_eq!(fixture.dd(page(0)).printed(), bytes_of(page(0)));

    let path = fixture.dir.path().join("unknown");
    fs::write(&path, "bytes").unwrap();
    let unknown = fs::File::open(&path).unwrap();
    fixture.gate.shared.group.mark(EXACT.mark(), unknown.as_fd()).unwrap();
    fixture.shell("cat \"$(dirname \"$1\")/unknown\"").fails_with(EIO);
}

#[test]
fn failed_file_denies_all_readers() {
    let fixture = GateFixture::on(DISK);
    fixture.file.fill(page(0));
    let held = fixture.dd(page(BLOCK));
    let _unanswered = fixture.next_request();
    fixture.gate.fail(&*fixture.file, Errno::ESTALE);
    held.fails_with(EIO);
    fixture.dd(page(0)).fails_with(EIO);
    fixture.dd(page(BLOCK)).fails_with(EIO);
}

/// Python runs its handler when the call has returned.
#[test]
fn handled_termination_signal_interrupts_held_reader() {
    const SCRIPT: &str = "import os,signal,sys
def end(number, frame): print('handled', number, flush=True); os._exit(0)
for number in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD): signal.signal(number, end)
f=os.open(sys.argv[1],os.O_RDONLY)
try: os.read(f,4096)
finally: signal.sigtimedwait([], 0)";
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let fixture = GateFixture::on(DISK);
        let reader = fixture.shell(&format!("exec python3 -c '{}' \"$1\"", SCRIPT.replace('\'', "\"")));
        let _unanswered = fixture.next_request();
        fixture.gate.interrupt_signalled();
        reader.signal(Signal::SIGCHLD);
        fixture.gate.interrupt_signalled();
        assert_eq!(fixture.gate.snapshot().held, 1, "no termination signal is pending");
        reader.signal(signal);
        fixture.gate.interrupt_signalled();
        assert_eq!(reader.printed(), format!("handled {}\n", signal as i32).into_bytes());
    }
}

#[test]
fn stop_answers_held_readers_and_denies_missing_ranges() {
    let fixture = GateFixture::on(DISK);
    fixture.file.fill(page(0));
    let held = fixture.dd(page(BLOCK));
    let unanswered = fixture.next_request();
    let ready_in_time = fixture.dd(page(2 * BLOCK));
    let late_reply = fixture.next_request();
    fixture.file.fill(page(2 * BLOCK));
    fixture.gate.stop();
    assert_eq!(fixture.gate.snapshot().held, 0);
    held.fails_with(EIO);
    assert_eq!(ready_in_time.printed(), bytes_of(page(2 * BLOCK)));
    fixture.dd(page(BLOCK)).fails_with(EIO);
    assert_eq!(fixture.dd(page(0)).printed(), bytes_of(page(0)));
    drop((unanswered, late_reply));
    fixture.gate.stop();
}

#[test]
fn own_accesses_are_never_held() {
    for root in [DISK, TMPFS] {
        let fixture = GateFixture::on(root);
        // In a thread: if the read were held, only the end of the fixture would release it.
        let path = fixture.file.path().to_owned();
        let (done, read) = mpsc::channel();
        thread::spawn(move || done.send(fs::read(path)));
        let bytes = read.recv_timeout(TIMEOUT).expect("the read ends").unwrap();
        assert_eq!(bytes.len() as u64, SIZE);
        assert!(fixture.requests.try_recv().is_err());
        drop(fixture.gate);
        assert_eq!(fixture.accesses.iter().count(), 0, "{root}");
    }
}

#[test]
fn inherited_readers_are_served_after_takeover() {
    let (fixture, [known, unknown, unreserved]) = GateFixture::inherited(page(8192));
    // A reader whose number could not be reserved cannot wait.
    unreserved.fails_with(EIO);
    let (one, other) = (fixture.next_request(), fixture.next_request());
    assert_eq!((one.range, other.range), (page(8192), page(8192)));
    fixture.serve(one);
    fixture.serve(other);
    assert_eq!(known.printed(), bytes_of(page(8192)));
    assert_eq!(unknown.printed(), bytes_of(page(8192)));
}
