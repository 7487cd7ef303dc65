//! Load tests of the eBPF ring buffer: no record is lost without being counted.

use super::*;

/// Reads of each test: two seconds of a machine that reads 100 000 times a second, and more than the ring buffer holds.
const READS: usize = 200_000;

/// Two processes that together read so many pages, each time another page than before, at most 100 000 a second.
fn readers(file: &Path) -> [Reader; 2] {
    let script = format!(
        r#"exec python3 -c '
import os, sys, time
f = os.open(sys.argv[1], os.O_RDONLY)
for n in range({}):
    os.pread(f, 4096, n * {} % {SIZE})
    if n % 500 == 0: time.sleep(0.01)
' "$FILE""#,
        READS / 2,
        page_size()
    );
    [(); 2].map(|()| Reader::spawn_paused(&script, file))
}

fn run([one, other]: [Reader; 2]) {
    std::thread::scope(|scope| {
        scope.spawn(|| one.run());
        other.run();
    });
}

#[test]
fn a_hundred_thousand_reads_a_second_are_all_seen() {
    let file = TestFile::on_disk();
    let readers = readers(&file.path);
    let (probes, seen) = start(selected(&readers.each_ref().map(Reader::pid), &[]));
    file.watch(&probes, 0);
    let began = Instant::now();
    run(readers);
    println!("{:.0} reads a second", READS as f64 / began.elapsed().as_secs_f64());
    assert_eq!(probes.dropped(), 0);
    drop(probes);
    assert_eq!(seen.iter().filter(|access| access.kind == AccessKind::Read).count(), READS);
}

#[test]
fn what_there_is_no_room_for_is_counted() {
    let file = TestFile::on_disk();
    let readers = readers(&file.path);
    // The sink accepts nothing until the readers have ended.
    let (go, wait) = mpsc::channel::<()>();
    let (sender, seen) = mpsc::channel();
    let sink = move |seen| {
        wait.recv().unwrap_or(());
        sender.send(seen).unwrap_or(());
    };
    let targets = selected(&readers.each_ref().map(Reader::pid), &[]);
    let probes = Probes::start(&ProbeConfig::new(targets), sink).unwrap();
    file.watch(&probes, 0);
    run(readers);
    let dropped = probes.dropped();
    drop(go);
    drop(probes);
    let seen = seen.iter().count();
    // Each of the two readers also opened the file once.
    assert!(dropped > 0 && seen > 0, "{dropped} dropped, {seen} seen");
    assert_eq!(u64::try_from(seen).unwrap() + dropped, u64::try_from(READS + 2).unwrap());
}
