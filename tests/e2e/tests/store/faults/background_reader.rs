//! Background reader that checks bytes during a fault-injection test. It reads at random places of all files, from
//! their appearance to the end of the row, and remembers the first wrong byte.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, anyhow};
use e2e::content::Target;

/// Longest read. Some reads cross the end of a block.
const MAX_READ: u64 = 64 << 10;
/// Pause after each read. Without it, the readers of the rows that wait for a timeout would take all processors.
const PAUSE: Duration = Duration::from_millis(1);

/// Results of the reader.
#[derive(Debug, Default)]
pub(super) struct ReadStats {
    pub(super) reads: u64,
    pub(super) errnos: u64,
    wrong: Option<String>,
}

/// The thread of the reader.
pub(super) struct BackgroundReader {
    end: Arc<AtomicBool>,
    reads_first: Arc<AtomicBool>,
    thread: JoinHandle<ReadStats>,
}

impl BackgroundReader {
    /// Reads these files of these sizes; the first one only after [`Self::include_first_file`], unless `from_start` is
    /// set.
    pub(super) fn start(files: Vec<(Target, u64)>, seed: u64, from_start: bool) -> Self {
        let (end, reads_first) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(from_start)));
        let thread = {
            let (end, reads_first) = (Arc::clone(&end), Arc::clone(&reads_first));
            std::thread::spawn(move || read_all(&files, seed, &end, &reads_first))
        };
        Self { end, reads_first, thread }
    }

    /// From now on, also reads the first file.
    pub(super) fn include_first_file(&self) {
        self.reads_first.store(true, Ordering::Relaxed);
    }

    /// Ends the reader. Fails if it saw a wrong byte.
    pub(super) fn finish(self) -> anyhow::Result<ReadStats> {
        self.end.store(true, Ordering::Relaxed);
        let seen = self.thread.join().map_err(|_| anyhow!("the reader panicked"))?;
        match &seen.wrong {
            Some(wrong) => Err(anyhow!("a reader saw a wrong byte: {wrong}")),
            None => Ok(seen),
        }
    }
}

fn read_all(files: &[(Target, u64)], seed: u64, end: &AtomicBool, reads_first: &AtomicBool) -> ReadStats {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut seen = ReadStats::default();
    while !end.load(Ordering::Relaxed) {
        let least = usize::from(!reads_first.load(Ordering::Relaxed));
        let Some((target, size)) = files.get(rng.usize(least..files.len().max(least + 1))) else { continue };
        let offset = rng.u64(..*size);
        let length = rng.u64(1..=MAX_READ).min(size - offset);
        let mut bytes = vec![0; usize::try_from(length).unwrap_or_default()];
        seen.reads += 1;
        // Opens the file for each read, because the kernel decides at open(2) whether it sends events.
        let read = File::open(target.path()).and_then(|file| file.read_exact_at(&mut bytes, offset));
        match read {
            Ok(()) => {
                let checked = target.check(offset, &bytes).context(target.path().display().to_string());
                seen.wrong = seen.wrong.or(checked.err().map(|wrong| format!("{wrong:#}")));
            }
            // A failed file is hidden before its readers get an errno.
            Err(error) if error.raw_os_error().is_some() => seen.errnos += 1,
            Err(error) => seen.wrong = seen.wrong.or(Some(format!("{}: {error}", target.path().display()))),
        }
        std::thread::sleep(PAUSE);
    }
    seen
}
