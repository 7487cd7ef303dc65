//! Reads a range of a file in pieces, each of the listed version.
//!
//! Reads bypass the page cache, so that the model is in memory once. A write changes the times of a file before its bytes, so a piece is
//! right if the server still has the listed times after the read.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use nix::fcntl::{FcntlArg, OFlag, fcntl};

use super::Directory;
use super::thread_pool::JobHandle;
use crate::error::Error;
use crate::request_observer::{ObservedRequest, RequestInfo};
use ossc_base::{ByteRange, Object};
use ossc_sys::file::{ALIGNMENT, AlignedBuffer, current_metadata};

/// Fewest and most bytes of a read. The consumer asks for small pieces if a stream is slow.
const PIECE_BYTES: (usize, usize) = (256 << 10, 2 << 20);

/// A buffer, its bytes of the range, and the metadata of the file after they were read.
type Piece = (AlignedBuffer, Range<usize>, Metadata);

#[derive(Debug)]
pub(crate) struct FileBody {
    directory: Directory,
    object: Object,
    /// None only while this is dropped.
    file: Option<Arc<File>>,
    /// Bytes that were not read yet.
    missing: ByteRange,
    piece_bytes: usize,
    reading: Option<JobHandle<Piece>>,
    buffer: AlignedBuffer,
    /// The bytes of the buffer that were not lent yet.
    received: Range<usize>,
    observed: ObservedRequest,
}

impl Directory {
    pub(crate) async fn get(
        &self,
        object: &Object,
        range: ByteRange,
        info: RequestInfo<'_>,
    ) -> Result<FileBody, Error> {
        let (directory, key, mut observed) = (self.clone(), object.key.clone(), self.0.observer.start(info));
        let open = move || {
            // A FIFO may have replaced the file. Some file systems refuse `O_DIRECT`.
            let open =
                |path: &Path| File::options().read(true).custom_flags(OFlag::O_NONBLOCK.bits()).open(path);
            let file = directory.0.access.with(&directory.path_of(&key)?, open)?;
            fcntl(&file, FcntlArg::F_SETFL(OFlag::O_DIRECT))
                .or_else(|_| fcntl(&file, FcntlArg::F_SETFL(OFlag::empty())))?;
            Ok(file)
        };
        let opened = self.0.pool.spawn(open).wait(self.0.timeout).await;
        let file = Some(Arc::new(opened.map_err(|error| observed.fail(self.read_error(object, error)))?));
        observed.on_connected(None, None);
        observed.on_response(200, None);
        let (directory, object, buffer) = (self.clone(), object.clone(), AlignedBuffer::default());
        Ok(FileBody {
            directory,
            object,
            file,
            missing: range,
            piece_bytes: PIECE_BYTES.1,
            reading: None,
            buffer,
            received: 0..0,
            observed,
        })
    }
}

impl FileBody {
    pub(crate) fn limit_pieces(&mut self, bytes: usize) {
        self.piece_bytes = bytes.clamp(PIECE_BYTES.0, PIECE_BYTES.1);
    }

    pub(crate) fn received(&self) -> &[u8] {
        self.buffer.get(self.received.clone()).unwrap_or_default()
    }

    pub(crate) async fn next(&mut self, max: usize) -> Result<Option<&[u8]>, Error> {
        self.fill().await?;
        let lent = self.received.start..self.received.start + self.received.len().min(max.max(1));
        self.received.start = lent.end;
        Ok(self.buffer.get(lent).filter(|bytes| !bytes.is_empty()))
    }

    /// Reads the next piece, unless bytes of the last one are left.
    pub(crate) async fn fill(&mut self) -> Result<(), Error> {
        let Some(file) = self.file.as_ref().filter(|_| self.received.is_empty() && !self.missing.is_empty())
        else {
            return Ok(());
        };
        let length = usize::try_from(self.missing.len()).unwrap_or(usize::MAX).min(self.piece_bytes);
        let reading = self.reading.get_or_insert_with(|| {
            let (file, at, buffer) =
                (Arc::clone(file), self.missing.start(), std::mem::take(&mut self.buffer));
            self.directory.0.pool.spawn(move || read_piece(&file, at, length, buffer))
        });
        let piece = reading.wait(self.directory.0.timeout).await;
        self.reading = None;
        let (buffer, received, about) =
            piece.map_err(|error| self.observed.fail(self.directory.read_error(&self.object, error)))?;
        let etag = self.directory.etag_of(&about);
        if etag != self.object.etag {
            return Err(self.observed.fail(self.directory.changed(&self.object, etag.as_str())));
        }
        if received.is_empty() {
            let target = self.directory.url(&self.object.key);
            return Err(self.observed.fail(Error::protocol(&target, "the file is shorter than its size")));
        }
        self.missing = ByteRange::new(self.missing.start() + received.len() as u64, self.missing.end());
        self.observed.on_bytes(received.len() as u64);
        if self.missing.is_empty() {
            self.observed.finish();
        }
        (self.buffer, self.received) = (buffer, received);
        Ok(())
    }
}

impl Drop for FileBody {
    /// close(2) may wait for the share, too.
    fn drop(&mut self) {
        let file = self.file.take();
        drop(self.directory.0.pool.spawn(move || {
            drop(file);
            Ok(())
        }));
    }
}

fn read_piece(file: &File, at: u64, length: usize, mut buffer: AlignedBuffer) -> io::Result<Piece> {
    let skipped = usize::try_from(at % ALIGNMENT as u64).map_err(io::Error::other)?;
    let (start, whole) = (at - skipped as u64, (skipped + length).next_multiple_of(ALIGNMENT));
    if buffer.len() < whole {
        buffer = AlignedBuffer::new(whole);
    }
    let bytes = buffer.get_mut(..whole).unwrap_or_default();
    let count = match file.read_at(bytes, start) {
        // The file system needs another alignment (open(2), `O_DIRECT`).
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            fcntl(file, FcntlArg::F_SETFL(OFlag::empty()))?;
            file.read_at(bytes, start)?
        }
        count => count?,
    };
    Ok((buffer, skipped..count.min(skipped + length), current_metadata(file)?))
}
