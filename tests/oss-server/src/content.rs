//! Content of objects: where the bytes are, and how they are read.
//!
//! The content is in memory, in a file, computed, or a repeated tile. [`Source`] is content that is opened for one
//! response. It fills buffers. If the bytes are in a file, it also returns the file and the position, so that the
//! sender can use sendfile(2).

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use crc_fast::{CrcAlgorithm, Digest, checksum, checksum_combine};
use nix::sys::memfd::{MFdFlags, memfd_create};

use crate::synthetic::{self, TILE};

/// Number of bytes that are read at once to compute a checksum.
const CHECKSUM_STEP: usize = 1 << 20;

/// Content of an object.
#[derive(Debug, Clone)]
pub(crate) enum Content {
    /// In memory.
    Bytes(Arc<[u8]>),
    /// In a file of the served directory.
    File {
        /// Path of the file.
        path: PathBuf,
        /// Size of the file when the directory was read.
        size: u64,
    },
    /// Computed by [`synthetic::fill`].
    Synthetic {
        /// Seed of the content.
        seed: u64,
        /// Size of the object.
        size: u64,
    },
    /// As [`synthetic::fill_tiled`] computes it, but sent from memory.
    Tiled {
        /// Seed of the content.
        seed: u64,
        /// Size of the object.
        size: u64,
    },
}

impl Content {
    /// Size of the object.
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::Bytes(bytes) => u64::try_from(bytes.len()).unwrap_or(u64::MAX),
            Self::File { size, .. } | Self::Synthetic { size, .. } | Self::Tiled { size, .. } => *size,
        }
    }

    /// Opens the content for one response.
    pub(crate) fn open(&self) -> io::Result<Source> {
        Ok(match self {
            Self::Bytes(bytes) => Source::Bytes(Arc::clone(bytes)),
            Self::File { path, .. } => Source::File(File::open(path)?),
            Self::Synthetic { seed, .. } => Source::Synthetic(*seed),
            Self::Tiled { seed, .. } => Source::Tiled { tile: tile()?, seed: *seed },
        })
    }

    /// Cryptographic hash of the whole object, in hexadecimal digits.
    pub(crate) fn hash(&self, mut hash: impl sha2::Digest) -> io::Result<String> {
        read_steps(&self.open()?, self.size(), |bytes| hash.update(bytes))?;
        Ok(hex::encode(hash.finalize()))
    }

    /// CRC of the whole object. For a tiled object only one tile is read, and otherwise the whole object.
    pub(crate) fn crc64(&self, algorithm: CrcAlgorithm) -> io::Result<u64> {
        match self {
            Self::Bytes(bytes) => Ok(checksum(algorithm, bytes)),
            Self::Tiled { size, .. } => {
                let source = self.open()?;
                let tile = crc_of(algorithm, &source, TILE.min(*size))?;
                let rest = crc_of(algorithm, &source, size % TILE)?;
                let count = size / TILE;
                Ok(if count == 0 {
                    tile
                } else {
                    checksum_combine(algorithm, crc_of_tiles(algorithm, tile, count), rest, size % TILE)
                })
            }
            Self::File { size, .. } | Self::Synthetic { size, .. } => crc_of(algorithm, &self.open()?, *size),
        }
    }
}

/// CRC of the first `size` bytes.
fn crc_of(algorithm: CrcAlgorithm, source: &Source, size: u64) -> io::Result<u64> {
    let mut digest = Digest::new(algorithm);
    read_steps(source, size, |bytes| digest.update(bytes))?;
    Ok(digest.finalize())
}

/// Reads the first `size` bytes, in steps.
fn read_steps(source: &Source, size: u64, mut use_bytes: impl FnMut(&[u8])) -> io::Result<()> {
    let mut buffer = vec![0; CHECKSUM_STEP];
    let mut at = 0;
    while at < size {
        let len = usize::try_from(size - at).unwrap_or(usize::MAX).min(CHECKSUM_STEP);
        source.read_at(at, &mut buffer[..len])?;
        use_bytes(&buffer[..len]);
        at += u64::try_from(len).unwrap_or(0);
    }
    Ok(())
}

/// CRC of `count` consecutive tiles, each with the CRC `tile`. Computed by repeated doubling.
fn crc_of_tiles(algorithm: CrcAlgorithm, tile: u64, count: u64) -> u64 {
    let (mut whole, mut power, mut power_len, mut left) = (0, tile, TILE, count);
    while left > 0 {
        if left & 1 == 1 {
            whole = checksum_combine(algorithm, whole, power, power_len);
        }
        left >>= 1;
        if left > 0 {
            power = checksum_combine(algorithm, power, power, power_len);
            power_len *= 2;
        }
    }
    whole
}

/// Content that is opened for one response.
#[derive(Debug)]
pub(crate) enum Source {
    /// Bytes in memory.
    Bytes(Arc<[u8]>),
    /// An open file.
    File(File),
    /// Computed bytes with this seed.
    Synthetic(u64),
    /// The tile in memory, and the seed that determines the position in the tile at which the object starts.
    Tiled {
        /// The memfd with the tile.
        tile: Arc<File>,
        /// Seed of the content.
        seed: u64,
    },
}

impl Source {
    /// Fills `buffer` with the object's bytes from `offset`.
    pub(crate) fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self {
            Self::Bytes(bytes) => {
                let from = usize::try_from(offset).map_err(|_| ErrorKind::UnexpectedEof)?;
                let to = from.checked_add(buffer.len()).ok_or(ErrorKind::UnexpectedEof)?;
                buffer.copy_from_slice(bytes.get(from..to).ok_or(ErrorKind::UnexpectedEof)?);
                Ok(())
            }
            Self::File(file) => file.read_exact_at(buffer, offset),
            Self::Synthetic(seed) => {
                synthetic::fill(*seed, offset, buffer);
                Ok(())
            }
            Self::Tiled { seed, .. } => {
                synthetic::fill_tiled(*seed, offset, buffer);
                Ok(())
            }
        }
    }

    /// File that contains the bytes from `offset`, their position in it, and the number of consecutive bytes there.
    /// `None` if the bytes are not in a file.
    pub(crate) fn file_range(&self, offset: u64) -> Option<(&File, u64, u64)> {
        match self {
            Self::Bytes(_) | Self::Synthetic(_) => None,
            Self::File(file) => Some((file, offset, u64::MAX)),
            Self::Tiled { tile, seed } => {
                let (position, available) = synthetic::tile_offset(*seed, offset);
                Some((tile, position, u64::try_from(available).unwrap_or(u64::MAX)))
            }
        }
    }
}

/// Returns the memfd with the tile, which all tiled objects share. It is created at the first call.
fn tile() -> io::Result<Arc<File>> {
    static TILE_FILE: OnceLock<Arc<File>> = OnceLock::new();
    if let Some(file) = TILE_FILE.get() {
        return Ok(Arc::clone(file));
    }
    let file = File::from(memfd_create("oss-server-tile", MFdFlags::MFD_CLOEXEC)?);
    let mut buffer = vec![0; CHECKSUM_STEP];
    let mut at = 0;
    while at < TILE {
        synthetic::fill_tile(at, &mut buffer);
        file.write_all_at(&buffer, at)?;
        at += u64::try_from(buffer.len()).unwrap_or(TILE);
    }
    Ok(Arc::clone(TILE_FILE.get_or_init(|| Arc::new(file))))
}

#[cfg(test)]
mod tests {
    use crc_fast::CrcAlgorithm::{Crc64Nvme, Crc64Xz};

    use super::*;

    #[test]
    fn the_checksum_of_every_form_is_that_of_its_bytes() {
        let bytes: Arc<[u8]> = b"123456789".as_slice().into();
        assert_eq!(Content::Bytes(bytes).crc64(Crc64Xz).unwrap(), 0x995d_c9bb_df19_39fa);
        for size in [0, 1, 4097, (1 << 20) + 5] {
            let mut whole = vec![0; usize::try_from(size).unwrap()];
            synthetic::fill(9, 0, &mut whole);
            assert_eq!(
                Content::Synthetic { seed: 9, size }.crc64(Crc64Xz).unwrap(),
                checksum(Crc64Xz, &whole)
            );
        }
    }

    #[test]
    fn the_checksum_of_a_tiled_object_is_combined_right() {
        for (algorithm, size) in [
            (Crc64Xz, 0),
            (Crc64Xz, 77),
            (Crc64Xz, TILE),
            (Crc64Xz, 3 * TILE + 12_345),
            (Crc64Nvme, 2 * TILE + 9),
        ] {
            let content = Content::Tiled { seed: 4, size };
            let plain = crc_of(algorithm, &content.open().unwrap(), size).unwrap();
            assert_eq!(content.crc64(algorithm).unwrap(), plain, "{size}");
        }
    }

    #[test]
    fn the_tile_in_memory_is_the_computed_one() {
        let source = Content::Tiled { seed: 11, size: 2 * TILE }.open().unwrap();
        for offset in [0, 4095, TILE - 50, TILE + 9] {
            let (file, position, available) = source.file_range(offset).unwrap();
            let mut bytes = vec![0; usize::try_from(available.min(100)).unwrap()];
            file.read_exact_at(&mut bytes, position).unwrap();
            assert_eq!(synthetic::check_tiled(11, offset, &bytes), None);
        }
    }
}
