//! Calculates a digest of any kind from the bytes of a file, without I/O.
//!
//! A file is divided into segments. The bytes of each segment must be hashed in order, but several threads can hash
//! different segments ([`Hasher::split`]).
//!
//! The segments depend on the kind of digest:
//!
//! - An S3 object that was uploaded in parts may have a composite checksum. Each part is a segment.
//! - For a CRC32, the segments are ranges of a fixed size, because their CRCs can be combined.
//! - For any other digest, the whole file is one segment.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use crc_fast::CrcAlgorithm;
use sha1::{Digest as _, Sha1};

use ossc_base::{Algorithm, ByteRange, Digest};
use ossc_sys::crc64::Crc64;
use ossc_sys::md5::Md5;
use ossc_sys::sha256::Sha256;

/// The size of a segment for a CRC32. It is large to keep the segments few, because combining the CRCs of two
/// segments takes as long as hashing a few megabytes.
const CRC32_SEGMENT: u64 = 64 << 20;

/// The unfinished calculation of a digest, or of some adjacent segments of a digest.
pub struct Hasher {
    segments: Arc<Segments>,
    /// Indices of the segments that are not finished.
    todo: Range<usize>,
    /// Offset of the next byte.
    position: u64,
    /// The state of the current segment, once it has bytes.
    state: Option<Box<State>>,
    /// The digests of the finished segments.
    values: Vec<Vec<u8>>,
}

/// How a file is divided into segments for one kind of digest.
struct Segments {
    /// The digest with which the result is compared. It determines the algorithm.
    expected: Digest,
    /// The offset of each segment.
    starts: Vec<u64>,
    size: u64,
}

/// The running state of one hash algorithm.
enum State {
    Crc32(crc_fast::Digest),
    Crc64(Crc64),
    Md5(Md5),
    Sha1(Sha1),
    Sha256(Sha256),
}

impl State {
    fn new(algorithm: Algorithm) -> Self {
        match algorithm {
            Algorithm::Crc32 => Self::Crc32(crc_fast::Digest::new(CrcAlgorithm::Crc32IsoHdlc)),
            Algorithm::Crc32c => Self::Crc32(crc_fast::Digest::new(CrcAlgorithm::Crc32Iscsi)),
            Algorithm::Crc64(polynomial) => Self::Crc64(Crc64::new(polynomial)),
            Algorithm::Md5 => Self::Md5(Md5::default()),
            Algorithm::Sha1 | Algorithm::GitSha1 => Self::Sha1(Sha1::new()),
            Algorithm::Sha256 => Self::Sha256(Sha256::default()),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Crc32(state) => state.update(bytes),
            Self::Crc64(state) => state.update(bytes),
            Self::Md5(state) => state.update(bytes),
            Self::Sha1(state) => state.update(bytes),
            Self::Sha256(state) => state.update(bytes),
        }
    }

    /// Returns the value as big-endian bytes.
    fn finish(self) -> Vec<u8> {
        match self {
            // `crc_fast` returns the CRC32 as a `u64`, so skip the four leading zero bytes.
            Self::Crc32(state) => state.finalize().to_be_bytes()[size_of::<u32>()..].to_vec(),
            Self::Crc64(state) => state.value().to_be_bytes().to_vec(),
            Self::Md5(state) => state.finish(),
            Self::Sha1(state) => state.finalize().to_vec(),
            Self::Sha256(state) => state.finish(),
        }
    }
}

impl Segments {
    /// The offset at which a segment starts. For the index after the last segment, this is the size of the file.
    fn start(&self, index: usize) -> u64 {
        self.starts.get(index).copied().unwrap_or(self.size)
    }

    /// The initial state for hashing one segment.
    fn begin(&self) -> Box<State> {
        let mut state = Box::new(State::new(self.expected.algorithm()));
        if self.expected.algorithm() == Algorithm::GitSha1 {
            // Git hashes this header before the contents (git-scm.com, "Git Internals - Git Objects").
            state.update(format!("blob {}\0", self.size).as_bytes());
        }
        state
    }

    /// Combines the digests of all segments into the digest of the file.
    fn combine(&self, values: &[Vec<u8>]) -> Digest {
        // The CRC32 of the whole file, combined from the CRCs of the segments. `None` for any other algorithm.
        let whole_crc32 = || {
            let algorithm = crc32_algorithm(self.expected.algorithm())?;
            // Extends `crc`, which covers all earlier segments, by the segment `index`.
            let append = |crc, (index, value): (usize, &Vec<u8>)| {
                // Convert the segment's CRC from big-endian bytes to a number.
                let value = value.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
                crc_fast::checksum_combine(algorithm, crc, value, self.start(index + 1) - self.start(index))
            };
            // The result is a `u64`, of which the CRC32 is the last four bytes.
            Some(values.iter().enumerate().fold(0, append).to_be_bytes()[size_of::<u32>()..].to_vec())
        };

        let value = if self.expected.is_composite() {
            let mut composite_state = State::new(self.expected.algorithm());
            for value in values {
                composite_state.update(value);
            }
            let composite = composite_state.finish();
            let expected = self.expected.value();

            // Some servers do not say whether the CRC of a multipart upload is composite or covers the whole file. So
            // if the composite CRC does not match, also accept the CRC of the whole file.
            if composite != expected
                && let Some(whole) = whole_crc32()
                && whole == expected
            {
                whole
            } else {
                composite
            }
        } else {
            // With any algorithm but CRC32, the file is a single segment, whose value is the digest.
            whole_crc32().unwrap_or_else(|| values.concat())
        };
        self.expected.clone().with_value(value)
    }
}

fn crc32_algorithm(algorithm: Algorithm) -> Option<CrcAlgorithm> {
    match algorithm {
        Algorithm::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
        Algorithm::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
        _ => None,
    }
}

impl Hasher {
    /// Begins to compute a digest with the same algorithm and parts as `expected`, for a file of `size` bytes.
    #[must_use]
    pub fn new(expected: &Digest, size: u64) -> Self {
        let is_large_crc32 = crc32_algorithm(expected.algorithm()).is_some() && size > CRC32_SEGMENT;
        let starts = if is_large_crc32 && !expected.is_composite() {
            (0..size.div_ceil(CRC32_SEGMENT)).map(|index| index * CRC32_SEGMENT).collect()
        } else {
            // One segment for each part. A digest that is not composite has a single part.
            expected.part_starts(size)
        };
        let all = 0..starts.len();
        Self::for_segments(Arc::new(Segments { expected: expected.clone(), starts, size }), all)
    }

    fn for_segments(segments: Arc<Segments>, todo: Range<usize>) -> Self {
        Self { position: segments.start(todo.start), segments, todo, state: None, values: Vec::new() }
    }

    /// Begins a digest, and splits the work among hashers for adjacent ranges of the file.
    ///
    /// Each hasher but the last covers at least `min_bytes`. A hasher's range is empty only if the whole file is
    /// empty.
    pub(crate) fn split(expected: &Digest, size: u64, min_bytes: u64) -> Vec<Self> {
        let Self { segments, todo: all, .. } = Self::new(expected, size);
        let mut hashers = Vec::new();
        let mut first = 0;
        for next in 1..all.end {
            // End the current hasher's range before segment `next`, unless that leaves a hasher without bytes.
            let is_long_enough = segments.start(next) - segments.start(first) >= min_bytes.max(1);
            let has_bytes_left = segments.start(next) < size;
            if is_long_enough && has_bytes_left {
                hashers.push(Self::for_segments(Arc::clone(&segments), first..next));
                first = next;
            }
        }
        hashers.push(Self::for_segments(segments, first..all.end));
        hashers
    }

    /// Combines all hashers of [`Self::split`], given in any order, into the file's digest. Returns `None` if there
    /// are no hashers.
    pub(crate) fn join(mut hashers: Vec<Self>) -> Option<Digest> {
        // Restore the order in the file. `todo.start` moves during the hashing, but `todo.end` does not.
        hashers.sort_by_key(|hasher| hasher.todo.end);
        let segments = Arc::clone(&hashers.first()?.segments);
        Some(segments.combine(&hashers.into_iter().flat_map(Self::into_values).collect::<Vec<_>>()))
    }

    /// The range of bytes that this hasher still needs.
    pub(crate) fn missing(&self) -> ByteRange {
        ByteRange::new(self.position, self.segments.start(self.todo.end))
    }

    /// The digest with which the result is compared.
    pub(crate) fn expected(&self) -> &Digest {
        &self.segments.expected
    }

    /// Adds the next bytes. Bytes beyond the end of this hasher's range are ignored.
    pub fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() && !self.todo.is_empty() {
            let (in_segment, later) = self.split_at_segment_end(bytes);
            self.state().update(in_segment);
            self.advance(in_segment.len());
            bytes = later;
        }
    }

    /// Adds the next bytes to each hasher, like [`Self::update`].
    ///
    /// This is faster than separate calls for MD5, because several MD5s can be computed together, each in one lane.
    pub(crate) fn update_all(hashers: &mut [(&mut Self, &[u8])]) {
        let mut lanes = Vec::new();
        let mut hashed_lengths = Vec::new();
        for (hasher, bytes) in hashers.iter_mut() {
            let (in_segment, _) = hasher.split_at_segment_end(bytes);
            if !in_segment.is_empty()
                && let State::Md5(md5) = hasher.state()
            {
                lanes.push((md5, in_segment));
                hashed_lengths.push(in_segment.len());
            } else {
                hashed_lengths.push(0);
            }
        }
        Md5::update_all(&mut lanes);

        // Hash the rest one by one: other algorithms, and bytes beyond the current segment.
        for ((hasher, bytes), length) in hashers.iter_mut().zip(hashed_lengths) {
            if length > 0 {
                hasher.advance(length);
            }
            hasher.update(bytes.get(length..).unwrap_or_default());
        }
    }

    /// Splits the next bytes into those of the current segment, and the later ones.
    fn split_at_segment_end<'a>(&self, bytes: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        let room = usize::try_from(self.segment_end() - self.position).unwrap_or(usize::MAX);
        bytes.split_at(room.min(bytes.len()))
    }

    /// The offset at which the current segment ends. If all segments are finished, this is the end of the hasher's
    /// range.
    fn segment_end(&self) -> u64 {
        self.segments.start(self.todo.end.min(self.todo.start + 1))
    }

    /// The state of the current segment.
    fn state(&mut self) -> &mut State {
        self.state.get_or_insert_with(|| self.segments.begin())
    }

    /// Records that the state of the current segment has received `length` more bytes.
    fn advance(&mut self, length: usize) {
        self.position += length as u64;
        if self.position == self.segment_end() {
            self.finish_segment();
        }
    }

    /// Adds `bytes`, which begin at `offset` in the file.
    ///
    /// Bytes before the hasher's position were already hashed, and are skipped. If `bytes` begins after that
    /// position, there would be a gap, so nothing is added.
    pub(crate) fn update_at(&mut self, offset: u64, bytes: &[u8]) {
        let hashed_length = self.position.checked_sub(offset).and_then(|length| usize::try_from(length).ok());
        let new_bytes = hashed_length.and_then(|length| bytes.get(length..));
        self.update(new_bytes.unwrap_or_default());
    }

    fn finish_segment(&mut self) {
        let state = self.state.take().unwrap_or_else(|| self.segments.begin());
        self.values.push(state.finish());
        self.todo.start += 1;
    }

    /// Returns the digest of each segment. Unfinished segments, such as the one segment of an empty file, end here.
    fn into_values(mut self) -> Vec<Vec<u8>> {
        while !self.todo.is_empty() {
            self.finish_segment();
        }
        self.values
    }

    /// The digest of the bytes that were added. It equals the expected digest if the bytes are right.
    #[must_use]
    pub fn finish(self) -> Digest {
        Arc::clone(&self.segments).combine(&self.into_values())
    }
}

impl fmt::Debug for Hasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hasher").field("missing", &self.missing()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ossc_base::Polynomial;

    /// Values of Python's zlib and hashlib, of git, and of <https://reveng.sourceforge.io/crc-catalogue>.
    #[test]
    fn digests_are_those_of_other_programs_in_pieces_of_any_size() {
        let bytes = b"123456789";
        for (algorithm, parts, value) in [
            (Algorithm::Crc64(Polynomial::Nvme), [].as_slice(), "ae8b14860a799888"),
            (Algorithm::Crc32, &[], "cbf43926"),
            (Algorithm::Crc32, &[4, 4, 1], "faf128e9"),
            (Algorithm::Crc32, &[3, 3, 3], "04409c0d"),
            (Algorithm::Crc32, &[9], "ee4c6550"),
            (Algorithm::Crc32, &[4, 4, 1], "cbf43926"),
            (Algorithm::Crc32c, &[], "e3069283"),
            (Algorithm::Md5, &[], "25f9e794323b453885f5181f1b624d0b"),
            (Algorithm::Md5, &[3, 1, 0, 4, 1], "7664ff9e0e222644cf6e10e3e5a964c7"),
            (Algorithm::Sha1, &[], "f7c3bc1d808e04732adf679965ccc34ca7ae3441"),
            (Algorithm::GitSha1, &[], "e2e107ac61ac259b87c544f6e7a4eb03422c6c21"),
            (Algorithm::Sha256, &[], "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225"),
            (
                Algorithm::Sha256,
                &[4, 4, 1],
                "456b4905101d610f58eab1132f26b924c91aa7c7c00c9a396e24ac741590e741",
            ),
            (
                Algorithm::Sha256,
                &[3, 1, 4, 1],
                "01e9c1f85497fc21018139963fc90aba775042bc68e509c119b7f1f8f3da55fd",
            ),
            (Algorithm::Crc32, &[2, 0, 7, 0], "19719071"),
        ] {
            let whole = Digest::from_hex(algorithm, value).unwrap();
            let expected = if parts.is_empty() { whole } else { whole.by_part_sizes(parts) };
            for piece in 1..=bytes.len() {
                let hash = |bytes: &[u8]| {
                    let mut hasher = Hasher::new(&expected, 9);
                    bytes.chunks(piece).for_each(|piece| hasher.update(piece));
                    hasher.finish()
                };
                assert_eq!(hash(bytes), expected, "{piece} bytes at a time");
                assert_ne!(hash(b"123456788"), expected);
                let mut hashers = Hasher::split(&expected, 9, piece as u64);
                hashers.reverse();
                hashers.iter_mut().for_each(|hasher| hasher.update_at(0, bytes));
                assert_eq!(Hasher::join(hashers).as_ref(), Some(&expected), "ranges of {piece} bytes");

                let mut hashers = Hasher::split(&expected, 9, piece as u64);
                let rest = |hasher: &Hasher| &bytes[usize::try_from(hasher.position).unwrap()..];
                let rests: Vec<_> = hashers.iter().map(rest).collect();
                Hasher::update_all(&mut hashers.iter_mut().zip(rests).collect::<Vec<_>>());
                assert_eq!(Hasher::join(hashers).as_ref(), Some(&expected), "side by side, {piece} bytes");
            }
        }
    }

    #[test]
    fn the_crc32_of_a_large_file_is_combined_from_its_segments() {
        let mut bytes = vec![0; usize::try_from(2 * CRC32_SEGMENT + 5).unwrap()];
        bytes.iter_mut().step_by(10_000_019).zip(1..).for_each(|(byte, value)| *byte = value);
        for algorithm in [Algorithm::Crc32, Algorithm::Crc32c] {
            let crc = crc_fast::checksum(crc32_algorithm(algorithm).unwrap(), &bytes);
            let expected = Digest::new(algorithm, &crc.to_be_bytes()[4..]).unwrap();
            let mut hashers = Hasher::split(&expected, bytes.len() as u64, 1);
            assert_eq!(hashers.len(), 3);
            hashers.iter_mut().for_each(|hasher| hasher.update_at(0, &bytes));
            assert_eq!(Hasher::join(hashers), Some(expected));
        }
    }
}
