//! Encodes and decodes the record of which blocks of a file are downloaded.
//!
//! ossc downloads each object of a model into a *data file*, block by block and out of order. A downloaded block is
//! *ready*. After a restart, the data file alone does not show which blocks are ready. So each data file has a *ready
//! file*, `MODEL_DIR/.ossc/ready/<hash of the name>`.
//!
//! A ready file begins with a line of JSON, which people can read and later releases can extend. Three binary parts
//! follow:
//!
//! ```text
//! {"format":"ossc-ready","version":1,"key":…,…}\n
//! u64 LE × ceil(blocks / 64)   bit i of word w: block 64 w + i is in the data file
//! u64 LE × blocks              CRC-64 of each block; means something only where the bit is set
//! u64 LE                       CRC-64/XZ of all bytes before
//! ```
//!
//! The field `version` of the JSON line says which variant of CRC-64 the blocks and the object use: 1 = XZ, 2 = NVME.
//! Any other kind of digest of the object is stored in the field `digest`.
//!
//! Decoding never panics, and allocates no more than the length of the file. It returns a consistent record or an
//! error. After an error, no block counts as ready.
//!
//! This module does no I/O. `state_dir` reads and writes the file, and `recover` decides whether a record is valid.

#[cfg(test)]
mod tests;

use std::num::NonZeroU64;
use std::ops::Not;
use std::time::{Duration, SystemTime};

use crc_fast::{CrcAlgorithm, checksum};
use serde::{Deserialize, Serialize};

use super::object_path::ObjectPath;
use ossc_base::{
    Algorithm, BlockIndex, BlockSize, Certainty, Digest, ETag, Layout, Object, Polynomial, SourceId,
};
use ossc_sys::file::FileStat;

const FORMAT: &str = "ossc-ready";
/// The two versions of the format, which differ in their variant of CRC-64. A new version is needed when an older
/// agent would misread the file.
const VERSION_XZ: u32 = 1;
const VERSION_NVME: u32 = 2;
/// Bytes of each number in the binary part.
const WORD_BYTES: usize = size_of::<u64>();
/// Names of the algorithms in the field `digest`.
const ALGORITHMS: [(&str, Algorithm); 8] = [
    ("crc64xz", Algorithm::Crc64(Polynomial::Xz)),
    ("crc64nvme", Algorithm::Crc64(Polynomial::Nvme)),
    ("crc32", Algorithm::Crc32),
    ("crc32c", Algorithm::Crc32c),
    ("md5", Algorithm::Md5),
    ("sha1", Algorithm::Sha1),
    ("sha256", Algorithm::Sha256),
    ("git-sha1", Algorithm::GitSha1),
];

/// Contents of a ready file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ReadyRecord {
    /// The object whose bytes the data file receives. Its ETag identifies the version.
    pub(super) object: Object,
    pub(super) loaded_from: LoadedFrom,
    /// The object's name, validated as a path below the model directory.
    pub(super) name: ObjectPath,
    pub(super) layout: Layout,
    /// Identifies the machine's boot and the device's mount at the time of writing.
    ///
    /// Without a reboot or a remount, the page cache still has all written bytes. `bits` is then valid even if the data
    /// file was never synced.
    pub(super) cache_epoch: String,
    /// The inode of the data file.
    pub(super) identity: Identity,
    /// The file's state when it became complete. `None` until all blocks are ready and the checksum has been checked.
    /// A file that has no checksum to compare with becomes complete without that check.
    pub(super) completion: Option<Completion>,
    /// Whether the file is kept although it is not part of the model that is being loaded.
    ///
    /// During an update, a name has two records:
    /// - In the current record, the flag means that the file stays although the download does not include its object.
    /// - In the record of the earlier version, it means that the replaced file stays in `.ossc` after the update.
    pub(super) is_unlisted: bool,
    /// Whether the command `verify` found wrong bytes in the file.
    pub(super) is_wrong: bool,
    /// Whether the ETags of the source look like MD5 digests but are not, and so must not be used as checksums.
    pub(super) ignores_md5: bool,
    /// Whether a load found the file in place, and did not write it. Such a file is the user's, and is never deleted.
    ///
    /// Releases before 0.8.0 did not record this, so their files count as written.
    pub(super) is_adopted: bool,
    /// One bit for each block, which is set if the block is ready.
    pub(super) bits: Vec<u64>,
    /// One CRC-64 for each block.
    pub(super) crcs: Vec<u64>,
}

/// The source ([`Location`](crate::Location)) in which a load last found the file's object.
///
/// The ready files of some releases lack these fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LoadedFrom {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) bucket: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) endpoint: Option<String>,
}

/// Identifies an inode, even if the file system reuses its number.
///
/// A new inode with the same number has another birth time, and no program can set that time. The device is left out,
/// because its number may change at a reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) ino: u64,
    /// Birth time, where the file system has it.
    pub(super) born: Option<Stamp>,
}

impl Identity {
    /// The identity of the inode with this metadata.
    pub(super) fn of(stat: &FileStat) -> Self {
        Self { ino: stat.ino, born: stat.created.map(Into::into) }
    }

    /// The identity as text. This text is part of stored formats, so it must not change.
    pub(super) fn to_text(self) -> String {
        let born = self.born.map_or_else(
            || "None".to_owned(),
            |Stamp { secs, nanos }| format!("Some(Stamp {{ secs: {secs}, nanos: {nanos} }})"),
        );
        format!("Identity {{ ino: {}, born: {born} }}", self.ino)
    }
}

/// State of a file when it became complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Completion {
    /// The modification time, as the file system stores it. If the file later has another time, it was changed.
    pub(super) modified: Stamp,
    /// Whether the file's checksum was compared with the object's checksum.
    pub(super) verified: bool,
    /// Whether the file was synced after it became complete, and so survives a power loss.
    pub(super) durable: bool,
}

/// A point in time as file systems store it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stamp {
    /// Seconds since 1970, rounded down.
    secs: i64,
    /// Nanoseconds after that second.
    nanos: u32,
}

impl From<SystemTime> for Stamp {
    fn from(time: SystemTime) -> Self {
        const SECOND: i128 = 1_000_000_000;
        let signed = |time: Duration| i128::try_from(time.as_nanos()).unwrap_or(i128::MAX);
        let nanos = match time.duration_since(SystemTime::UNIX_EPOCH) {
            Ok(after) => signed(after),
            Err(before) => -signed(before.duration()),
        };
        Self {
            secs: i64::try_from(nanos.div_euclid(SECOND)).unwrap_or(i64::MAX),
            nanos: u32::try_from(nanos.rem_euclid(SECOND)).unwrap_or(0),
        }
    }
}

impl Stamp {
    /// Converts to the type of the standard library; `None` if that cannot express the time.
    fn to_system_time(self) -> Option<SystemTime> {
        let whole = Duration::from_secs(self.secs.unsigned_abs());
        let second = if self.secs < 0 {
            SystemTime::UNIX_EPOCH.checked_sub(whole)
        } else {
            SystemTime::UNIX_EPOCH.checked_add(whole)
        };
        second?.checked_add(Duration::from_nanos(u64::from(self.nanos)))
    }
}

/// The line of JSON. The names of its fields are part of the format.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    format: String,
    version: u32,
    key: String,
    name: String,
    size: u64,
    etag: String,
    modified: Stamp,
    crc64: Option<u64>,
    block_size: u64,
    /// See `ReadyRecord::cache_epoch`.
    era: String,
    #[serde(flatten)]
    identity: Identity,
    /// See `ReadyRecord::completion`.
    sealed: Option<Completion>,
    /// See `ReadyRecord::is_unlisted`.
    gone: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    digest: Option<StoredDigest>,
    #[serde(default, skip_serializing_if = "Not::not")]
    wrong: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    no_md5: bool,
    #[serde(default, skip_serializing_if = "Not::not")]
    adopted: bool,
    #[serde(flatten)]
    loaded_from: LoadedFrom,
}

/// A digest of the whole object, such as SHA-256, that cannot be computed from the CRCs of the blocks.
#[derive(Debug, Serialize, Deserialize)]
struct StoredDigest {
    algorithm: String,
    value: String,
    part_size: Option<NonZeroU64>,
}

impl StoredDigest {
    /// Converts a digest to its stored form.
    ///
    /// Returns `None` for the digest of a multipart upload whose parts have unequal sizes. Such a digest is not
    /// stored, and is requested from the object store again.
    fn of(digest: &Digest) -> Option<Self> {
        if digest.is_composite() && digest.part_size().is_none() {
            return None;
        }
        let (name, _) = ALGORITHMS.iter().find(|(_, algorithm)| *algorithm == digest.algorithm())?;
        Some(Self { algorithm: (*name).to_owned(), value: digest.to_string(), part_size: digest.part_size() })
    }

    /// Parses the stored digest. Returns `None` if it is invalid, or if a later release wrote it with an unknown
    /// algorithm.
    fn to_digest(&self) -> Option<Digest> {
        let (_, algorithm) = ALGORITHMS.iter().find(|(name, _)| *name == self.algorithm)?;
        let digest = Digest::from_hex(*algorithm, &self.value)?;
        match self.part_size {
            // The record does not say whether the store reported the part size or the agent derived it. Treat it as
            // derived.
            Some(size) => Some(digest.by_parts(size, Certainty::Inferred)),
            None => Some(digest),
        }
    }
}

/// Why a ready file cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum RecordError {
    /// Cut off or empty.
    #[error("it is too short")]
    Truncated,
    /// Bytes changed.
    #[error("its checksum is wrong")]
    Checksum,
    /// The first line has another format.
    #[error("its header was not written by ossc-agent")]
    Header,
    /// Written by an agent with another version of the format.
    #[error("its version is not known to this ossc-agent")]
    Version,
    /// Well-formed values that contradict each other.
    #[error("its values contradict each other")]
    Inconsistent,
}

impl ReadyRecord {
    pub(super) fn encode(&self) -> Result<Vec<u8>, serde_json::Error> {
        // The header's field names are part of the stored format, so some differ from the names in this struct.
        let mut bytes = serde_json::to_vec(&Header {
            format: FORMAT.to_owned(),
            version: match self.object.polynomial {
                Polynomial::Xz => VERSION_XZ,
                Polynomial::Nvme => VERSION_NVME,
            },
            key: self.object.key.clone(),
            name: self.object.name.clone(),
            size: self.object.size,
            etag: self.object.etag.as_str().to_owned(),
            modified: self.object.modified.into(),
            crc64: self.object.crc64(),
            block_size: self.layout.block_size().bytes(),
            era: self.cache_epoch.clone(),
            identity: self.identity,
            sealed: self.completion,
            gone: self.is_unlisted,
            // Store a digest such as SHA-256, which requires reading the bytes in order. A CRC-64 is in `crc64`.
            digest: self.object.digest_in_order().and_then(StoredDigest::of),
            wrong: self.is_wrong,
            no_md5: self.ignores_md5,
            adopted: self.is_adopted,
            loaded_from: self.loaded_from.clone(),
        })?;

        // Reserve room for a space, a newline, the bitmap, the blocks' checksums and the final checksum.
        bytes.reserve(2 + (self.bits.len() + self.crcs.len() + 1) * WORD_BYTES);
        if self.completion.is_some_and(|completion| completion.durable) {
            // In the JSON, `"durable":true` is one byte shorter than `"durable":false`. Add a space, so that the
            // header keeps the length that it had before the file was synced. The ready file can then be overwritten
            // in place.
            bytes.push(b' ');
        }
        bytes.push(b'\n');

        for word in self.bits.iter().chain(&self.crcs) {
            bytes.extend_from_slice(&word.to_le_bytes());
        }

        let sum = checksum(CrcAlgorithm::Crc64Xz, &bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        Ok(bytes)
    }

    /// Decodes the contents of a ready file.
    ///
    /// `model_path_len` is the length of the model directory's path. It is needed to validate the object's name as a
    /// path below that directory.
    pub(super) fn decode(bytes: &[u8], model_path_len: usize) -> Result<Self, RecordError> {
        let (body, sum) = bytes.split_last_chunk::<WORD_BYTES>().ok_or(RecordError::Truncated)?;
        if checksum(CrcAlgorithm::Crc64Xz, body) != u64::from_le_bytes(*sum) {
            return Err(RecordError::Checksum);
        }

        let header_length = body.iter().position(|byte| *byte == b'\n').ok_or(RecordError::Header)?;
        let (header, words) = body.split_at(header_length);
        // Skip the newline.
        let words = words.get(1..).unwrap_or_default();

        let polynomial = Self::check_version(header)?;
        let header: Header = serde_json::from_slice(header).map_err(|_| RecordError::Header)?;
        Self::from_header(header, polynomial, words, model_path_len).ok_or(RecordError::Inconsistent)
    }

    /// Checks the header's format and version, and returns the polynomial of the checksums. No other field is parsed
    /// yet, because a header of another version may have different fields.
    fn check_version(header: &[u8]) -> Result<Polynomial, RecordError> {
        #[derive(Deserialize)]
        struct Version {
            format: String,
            version: u32,
        }
        match serde_json::from_slice(header) {
            Ok(Version { format, version }) if format == FORMAT => match version {
                VERSION_XZ => Ok(Polynomial::Xz),
                VERSION_NVME => Ok(Polynomial::Nvme),
                _ => Err(RecordError::Version),
            },
            _ => Err(RecordError::Header),
        }
    }

    /// The blocks whose bits are set, with their checksums.
    pub(super) fn ready_blocks(&self) -> impl Iterator<Item = (BlockIndex, u64)> + '_ {
        let is_set = |block: u32| {
            let word = self.bits.get((block / u64::BITS) as usize).copied().unwrap_or(0);
            let bit = 1_u64 << (block % u64::BITS);
            word & bit != 0
        };
        let blocks = (0..self.layout.block_count()).zip(self.crcs.iter().copied());
        blocks.filter(move |(block, _)| is_set(*block)).map(|(block, crc)| (BlockIndex(block), crc))
    }

    /// Number of bytes in the ready blocks.
    pub(super) fn ready_bytes(&self) -> u64 {
        self.ready_blocks().map(|(block, _)| self.layout.range_of(block).len()).sum()
    }

    /// The checksum of the whole file. The result is meaningful only if all blocks are ready.
    pub(super) fn file_crc64(&self) -> u64 {
        combine_crcs(self.object.polynomial, self.layout, self.crcs.iter().copied())
    }

    /// Whether the file is complete, and its checksum was that of the object.
    pub(super) fn is_verified(&self) -> bool {
        self.completion.is_some_and(|completion| completion.verified)
    }

    /// Whether the complete file has the digest that `object` states. Returns `None` if the record cannot tell.
    pub(super) fn has_digest_of(&self, object: &Object) -> Option<bool> {
        let digest = object.digest.as_ref()?;
        // Return `None` for an incomplete file, whose checksums say nothing about the whole object.
        let _completion = self.completion?;

        if self.is_wrong || self.object.size != object.size {
            return Some(false);
        }
        // A CRC-64 of the whole file can be computed from the CRCs of the blocks.
        if self.object.can_combine(digest) {
            return Some(digest.crc64() == Some(self.file_crc64()));
        }

        // Any other digest is known only if the file was verified against a digest of the same kind.
        let known = self.object.digest.as_ref()?;
        if self.is_verified() && known.is_comparable(digest) { Some(known == digest) } else { None }
    }

    /// Builds a record from the header and from `words`, which holds the bitmap and the CRCs. Returns `None` if the
    /// two parts contradict each other.
    fn from_header(
        header: Header,
        polynomial: Polynomial,
        words: &[u8],
        model_path_len: usize,
    ) -> Option<Self> {
        let layout = Layout::new(header.size, BlockSize::new(header.block_size)?)?;
        let blocks = usize::try_from(layout.block_count()).ok()?;
        let (words, rest) = words.as_chunks::<WORD_BYTES>();
        let bitmap_word_count = blocks.div_ceil(WORD_BYTES * 8);
        if !rest.is_empty() || words.len() != bitmap_word_count.checked_add(blocks)? {
            return None;
        }

        let decode_words =
            |words: &[[u8; WORD_BYTES]]| words.iter().map(|word| u64::from_le_bytes(*word)).collect();
        let (bits, crcs) = words.split_at(bitmap_word_count);
        let bits: Vec<u64> = decode_words(bits);
        let crcs: Vec<u64> = decode_words(crcs);

        let ready_count: usize = bits.iter().map(|word| word.count_ones() as usize).sum();
        // If the last word is only partly used, its unused high bits must be zero.
        let used_bits = blocks % 64;
        let last_word = bits.last().copied().unwrap_or(0);
        let has_excess_bits = used_bits != 0 && (last_word >> used_bits) != 0;
        // A complete (`sealed`) file must have all its blocks.
        if has_excess_bits || (header.sealed.is_some() && ready_count != blocks) {
            return None;
        }

        let crc64 = header.crc64.map(|crc64| Digest::from_crc64(polynomial, crc64));
        Some(Self {
            name: ObjectPath::new(&header.name, model_path_len).ok()?,
            object: Object {
                key: header.key,
                name: header.name,
                size: header.size,
                etag: ETag::new(&header.etag),
                modified: header.modified.to_system_time()?,
                digest: crc64.or_else(|| header.digest?.to_digest()),
                polynomial,
                source: SourceId::default(),
            },
            layout,
            loaded_from: header.loaded_from,
            cache_epoch: header.era,
            identity: header.identity,
            completion: header.sealed,
            is_unlisted: header.gone,
            is_wrong: header.wrong,
            ignores_md5: header.no_md5,
            is_adopted: header.adopted,
            bits,
            crcs,
        })
    }
}

/// Combines the checksums of a file's blocks, in order, into the checksum of the whole file.
///
/// To append a block, the checksum so far is multiplied by a factor that depends only on the block's length. All blocks
/// but the last have the same length, so their factor is computed only once. This way, 42,000 blocks take a few
/// milliseconds. A general-purpose combine function takes seconds.
pub(super) fn combine_crcs(
    polynomial: Polynomial,
    layout: Layout,
    mut blocks: impl Iterator<Item = u64>,
) -> u64 {
    if layout.block_count() <= 1 {
        return blocks.next().unwrap_or(0);
    }

    // The factor for a block of n bytes is x to the power of 8n, modulo the CRC's polynomial.
    let factor_for = |bytes| polynomial.power(8 * bytes);
    let full_block_factor = factor_for(layout.block_size().bytes());
    let last_block_factor = match layout.size() % layout.block_size().bytes() {
        // The size is a multiple of the block size, so the last block is a full one.
        0 => full_block_factor,
        remainder => factor_for(remainder),
    };

    let mut crc = 0;
    let mut blocks_left = layout.block_count();
    for block in blocks {
        blocks_left = blocks_left.saturating_sub(1);
        let factor = if blocks_left == 0 { last_block_factor } else { full_block_factor };
        crc = polynomial.multiply(crc, factor) ^ block;
    }
    crc
}

#[cfg(test)]
mod crc_combine_tests {
    use crc_fast::{CrcAlgorithm, checksum, checksum_combine};

    use super::*;
    use ossc_base::{BlockIndex, BlockSize};

    fn bytes(len: usize) -> Vec<u8> {
        let mut rng = fastrand::Rng::with_seed(7);
        std::iter::repeat_with(|| rng.u8(..)).take(len).collect()
    }

    #[test]
    fn equals_the_checksum_of_the_whole() {
        let b = 2 << 20;
        for size in [0, 1, b - 1, b, b + 1, 3 * b, 3 * b + 12345] {
            let data = bytes(size);
            let layout = Layout::new(size as u64, BlockSize::MIN_AUTOMATIC).unwrap();
            for (polynomial, algorithm) in
                [(Polynomial::Xz, CrcAlgorithm::Crc64Xz), (Polynomial::Nvme, CrcAlgorithm::Crc64Nvme)]
            {
                let blocks = data.chunks(b).map(|block| checksum(algorithm, block));
                assert_eq!(combine_crcs(polynomial, layout, blocks), checksum(algorithm, &data), "{size}");
            }
        }
    }

    #[test]
    fn equals_the_general_combine_for_a_large_file() {
        let layout = Layout::new((16 << 20) * 500 + 77, BlockSize::MAX).unwrap();
        let crc = |block: u32| u64::from(block).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let expected = (0..layout.block_count()).fold(0, |sum, block| {
            checksum_combine(CrcAlgorithm::Crc64Xz, sum, crc(block), layout.range_of(BlockIndex(block)).len())
        });
        assert_eq!(combine_crcs(Polynomial::Xz, layout, (0..layout.block_count()).map(crc)), expected);
    }
}
