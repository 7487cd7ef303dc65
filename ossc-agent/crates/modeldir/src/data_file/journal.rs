//! Writes the journal of a file, whose format is that of [`crate::journal`].

use std::fs;
use std::io::Write as _;
use std::sync::{OnceLock, RwLock};

use super::File;
use crate::error::Error;
use crate::journal::JournalKey;
use ossc_base::{BlockIndex, ignore_poison};

#[derive(Debug, Default)]
pub(super) struct Journal {
    key: OnceLock<JournalKey>,
    /// Open while it is needed, see [`File::open_journal`].
    file: RwLock<Option<fs::File>>,
}

impl File {
    /// Opens the journal, unless the file has a single block. Committing a block then opens no file: open(2) may wait
    /// for a virus scanner, which may be waiting for this very block.
    pub(crate) fn open_journal(&self) -> Result<(), Error> {
        if self.layout.block_count() > 1 && self.keeps_descriptor() {
            let journal = self.directories.state.open_journal(&self.name.hash())?;
            *ignore_poison(self.journal.file.write()) = Some(journal);
        }
        Ok(())
    }

    /// Records a committed block for the next agent, in case this one is killed before it writes the ready file.
    pub(super) fn append_to_journal(&self, block: BlockIndex, crc64: u64) {
        let journal = ignore_poison(self.journal.file.read());
        let Some(mut journal) = journal.as_ref() else { return };
        let key = self.journal.key.get_or_init(|| JournalKey::of(&self.to_record(None)));
        // One write(2), which is torn only if the kernel crashes.
        if let Err(error) = journal.write_all(&key.encode_entry(block, crc64)) {
            tracing::debug!(
                event = "journal_write_failed",
                file = ?self.path,
                %error,
                "cannot add a block to the journal; the next write of the ready file records it"
            );
        }
    }

    /// Empties the journal, because its blocks are no longer ready. New blocks will be committed.
    pub(super) fn truncate_journal(&self) -> Result<(), Error> {
        if let Some(journal) = &*ignore_poison(self.journal.file.read()) {
            return journal.set_len(0).map_err(Error::io("empty the journal of", &self.path));
        }
        self.remove_temporaries()?;
        self.open_journal()
    }

    /// Empties the journal; a failure is only logged.
    pub(super) fn try_truncate_journal(&self) {
        if let Err(error) = self.truncate_journal() {
            tracing::warn!(
                event = "journal_truncate_failed",
                %error,
                "cannot empty a journal; a restart may take its invalid blocks as ready"
            );
        }
    }

    /// Removes the journal and the temporary files, which a complete file does not need.
    pub(super) fn remove_temporaries(&self) -> Result<(), Error> {
        drop(ignore_poison(self.journal.file.write()).take());
        self.directories.state.remove_temporaries(&self.name.hash())
    }
}
