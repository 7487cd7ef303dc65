//! Finds the checksum of an object whose store has only a hash of its contents.
//!
//! The agent calls this before a start, for a file that another program has put under the object's name. One pass over the file gives
//! the hash and the checksums of the blocks. They are recorded with the object's version, so that neither this start nor a later one
//! reads the file again.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use super::{FileChecksums, MIN_RECORDED_FILE, recorded_crc64, unnamed_object, write_record};
use crate::Store;
use crate::error::Error;
use crate::model_dir::ModelDir;
use crate::object_path::ObjectPath;
use crate::open::current_cache_epoch;
use crate::ready_file::ReadyRecord;
use crate::recover::{Validity, validate};
use crate::rollback::Rollback;
use crate::state_dir::{self, StateDir};
use ossc_base::{BlockIndex, BlockSize, Layout, Object, Polynomial, lock};
use ossc_sys::crc64::Crc64;
use ossc_sys::file::{self, FileStat};

/// Threads take the lock of the state directory in turn.
static RECORDING: Mutex<()> = Mutex::new(());

/// Reads a file from its start, and computes the checksums of its blocks meanwhile.
struct SummingReader<'a> {
    file: &'a File,
    layout: Layout,
    polynomial: Polynomial,
    offset: u64,
    crc64: Crc64,
    block_crcs: Vec<u64>,
}

impl Read for SummingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let block =
            u32::try_from(self.block_crcs.len()).ok().filter(|block| *block < self.layout.block_count());
        let Some(block) = block else { return Ok(0) };
        let end = self.layout.range_of(BlockIndex(block)).end();
        let length = usize::try_from(end - self.offset).unwrap_or(usize::MAX).min(buffer.len());
        let count = self.file.read_at(buffer.get_mut(..length).unwrap_or_default(), self.offset)?;
        self.crc64.update(buffer.get(..count).unwrap_or_default());
        self.offset += count as u64;
        if self.offset == end {
            self.block_crcs.push(std::mem::replace(&mut self.crc64, Crc64::new(self.polynomial)).value());
        }
        Ok(count)
    }
}

impl Store {
    /// The checksum of the file under the object's name, if `is_object` accepts its bytes. `None` also if there is no such file, or
    /// if it cannot be read. `block_size` is that of the load.
    pub fn checksum_by_content(
        model_dir: &Path,
        object: &Object,
        block_size: BlockSize,
        is_object: impl FnOnce(&mut dyn Read) -> bool,
    ) -> Option<u64> {
        let model = ModelDir::open_existing(model_dir).ok()?;
        let name = ObjectPath::new(&object.name, model.path_len()).ok()?;
        let cache_epoch = current_cache_epoch(&model, &file::boot_id().ok()?).ok()?;
        let stat = model.find(&name).ok()??.stat;
        let is_current = |record: &ReadyRecord| {
            (&record.object.etag, record.object.polynomial) == (&object.etag, object.polynomial)
                && validate(record, &stat, &cache_epoch) == Validity::Complete
        };
        if let Some(record) = state_dir::read_compared(&model, &name).filter(is_current) {
            return Some(recorded_crc64(&record));
        }
        let file = model.open_read_only(&name).ok()?;
        let stat = FileStat::of(&file).ok().filter(|stat| stat.is_file && stat.size == object.size)?;
        let (layout, polynomial) = (Layout::new(object.size, block_size)?, object.polynomial);
        let crc64 = Crc64::new(polynomial);
        let mut reader =
            SummingReader { file: &file, layout, polynomial, offset: 0, crc64, block_crcs: Vec::new() };
        if !is_object(&mut reader) || reader.offset != object.size {
            return None;
        }
        let sums = FileChecksums::new(polynomial, layout, reader.block_crcs);
        if object.size >= MIN_RECORDED_FILE {
            let version = Object { etag: object.etag.clone(), ..unnamed_object(&name, &stat, polynomial) };
            // Fails if another agent uses the directory, which the start reports.
            record(&model, &sums.to_record(&name, version, &stat, &cache_epoch)).unwrap_or_default();
        }
        Some(sums.file_crc64)
    }
}

fn record(model: &ModelDir, record: &ReadyRecord) -> Result<(), Error> {
    let (_turn, mut rollback) = (lock(&RECORDING), Rollback::default());
    let state = StateDir::open(model, Duration::ZERO, &mut rollback)?;
    rollback.disarm();
    write_record(&state, record);
    // As a complete model has left it.
    state.share()
}
