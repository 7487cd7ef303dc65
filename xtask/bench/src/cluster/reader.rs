//! Sequential reader of the model on a cluster node. It reads the files from the first byte to the last while they are
//! loaded. It reports the time after the first 1 % and after all bytes, and a hash of the bytes.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow};
use crc_fast::{CrcAlgorithm, Digest};

/// Bytes per read.
const PIECE: usize = 128 << 10;

/// A running reader.
#[derive(Debug)]
pub(crate) struct Reader(JoinHandle<Result<ReaderTimes>>);

/// Result of a reader.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReaderTimes {
    /// Seconds from the start of the load until 1 % of the bytes was read.
    pub(crate) first: f64,
    /// Seconds from the start of the load until all bytes were read.
    pub(crate) end: f64,
    /// Hash of all bytes.
    pub(crate) sum: u64,
}

impl Reader {
    /// Reads `files` of `size` bytes each, from the moment the load begins.
    pub(crate) fn start(files: Vec<PathBuf>, size: u64, begin: SystemTime) -> Self {
        Self(std::thread::spawn(move || {
            std::thread::sleep(begin.duration_since(SystemTime::now()).unwrap_or_default());
            read(&files, size, begin)
        }))
    }

    /// Waits until all bytes are read.
    pub(crate) fn end(self) -> Result<ReaderTimes> {
        self.0.join().map_err(|_| anyhow!("a reader panicked"))?
    }
}

/// Hash of the current contents of the files.
pub(crate) fn checksum(files: &[PathBuf], size: u64) -> Result<u64> {
    Ok(read(files, size, SystemTime::now())?.sum)
}

fn read(files: &[PathBuf], size: u64, begin: SystemTime) -> Result<ReaderTimes> {
    let since = || begin.elapsed().unwrap_or(Duration::ZERO).as_secs_f64();
    // This crate is optimised, unlike this program. The readers share the processors with all nodes.
    let mut hasher = Digest::new(CrcAlgorithm::Crc64Nvme);
    let (mut done, one_percent) = (0, size * files.len() as u64 / 100);
    let mut first = None;
    let mut piece = vec![0; PIECE];
    for path in files {
        let mut file = open(path)?;
        loop {
            let read = file.read(&mut piece).with_context(|| format!("cannot read {}", path.display()))?;
            if read == 0 {
                break;
            }
            hasher.update(piece.get(..read).unwrap_or_default());
            done += read as u64;
            if done >= one_percent && first.is_none() {
                first = Some(since());
            }
        }
    }
    anyhow::ensure!(done == size * files.len() as u64, "a reader got only {done} bytes");
    Ok(ReaderTimes { first: first.unwrap_or_default(), end: since(), sum: hasher.finalize() })
}

fn open(path: &Path) -> Result<File> {
    File::open(path).with_context(|| format!("cannot open {}", path.display()))
}
