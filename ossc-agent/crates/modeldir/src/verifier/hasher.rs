//! Calculates a digest of any kind from the bytes of a file, in order. Pure.

use std::fmt;
use std::num::NonZeroU64;

use crc_fast::CrcAlgorithm;
use md5::Md5;
use sha1::Sha1;
use sha2::{Digest as _, Sha256};

use ossc_base::{Algorithm, Digest};
use ossc_sys::crc64::Crc64;

/// A digest while it is calculated.
#[derive(Clone)]
pub struct Hasher {
    expected: Digest,
    /// Of all bytes, or of the current part of a composite checksum.
    part: State,
    /// Bytes in that part.
    filled: u64,
    /// Of the digests of the parts before it.
    parts: State,
    /// Of all bytes, beside a composite CRC: some servers do not say which of the two they have.
    whole: Option<State>,
}

#[derive(Clone)]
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
            Algorithm::Md5 => Self::Md5(Md5::new()),
            Algorithm::Sha1 | Algorithm::GitSha1 => Self::Sha1(Sha1::new()),
            Algorithm::Sha256 => Self::Sha256(Sha256::new()),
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

    /// Big endian.
    fn finish(self) -> Vec<u8> {
        match self {
            Self::Crc32(state) => state.finalize().to_be_bytes()[size_of::<u32>()..].to_vec(),
            Self::Crc64(state) => state.value().to_be_bytes().to_vec(),
            Self::Md5(state) => state.finalize().to_vec(),
            Self::Sha1(state) => state.finalize().to_vec(),
            Self::Sha256(state) => state.finalize().to_vec(),
        }
    }
}

impl Hasher {
    /// Begins a digest of the kind of `expected`, for a file of `size` bytes.
    #[must_use]
    pub fn new(expected: &Digest, size: u64) -> Self {
        let algorithm = expected.algorithm();
        let (mut part, parts) = (State::new(algorithm), State::new(algorithm));
        if algorithm == Algorithm::GitSha1 {
            // git-scm.com "Git Internals - Git Objects".
            part.update(format!("blob {size}\0").as_bytes());
        }
        let is_ambiguous = expected.part_size().is_some() && matches!(part, State::Crc32(_));
        Self { expected: expected.clone(), whole: is_ambiguous.then(|| part.clone()), part, filled: 0, parts }
    }

    /// Adds the next bytes.
    pub fn update(&mut self, mut bytes: &[u8]) {
        self.whole.iter_mut().for_each(|whole| whole.update(bytes));
        let part_size = self.expected.part_size().map_or(u64::MAX, NonZeroU64::get);
        while !bytes.is_empty() {
            if self.filled == part_size {
                let full = std::mem::replace(&mut self.part, State::new(self.expected.algorithm()));
                self.parts.update(&full.finish());
                self.filled = 0;
            }
            let room = usize::try_from(part_size - self.filled).unwrap_or(usize::MAX);
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            self.part.update(now);
            self.filled += now.len() as u64;
            bytes = later;
        }
    }

    /// The digest of the bytes, which equals the expected one if they are right.
    #[must_use]
    pub fn finish(self) -> Digest {
        let Self { expected, part, mut parts, whole, .. } = self;
        let mut value = part.finish();
        if expected.part_size().is_some() {
            parts.update(&value);
            let whole = whole.map(State::finish).filter(|whole| whole == expected.value());
            value = whole.unwrap_or_else(|| parts.finish());
        }
        expected.with_value(value)
    }
}

impl fmt::Debug for Hasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hasher").field("expected", &self.expected).finish_non_exhaustive()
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
        for (algorithm, part_size, value) in [
            (Algorithm::Crc64(Polynomial::Nvme), 0, "ae8b14860a799888"),
            (Algorithm::Crc32, 0, "cbf43926"),
            (Algorithm::Crc32, 4, "faf128e9"),
            (Algorithm::Crc32, 3, "04409c0d"),
            (Algorithm::Crc32, 9, "ee4c6550"),
            (Algorithm::Crc32, 4, "cbf43926"),
            (Algorithm::Crc32c, 0, "e3069283"),
            (Algorithm::Md5, 0, "25f9e794323b453885f5181f1b624d0b"),
            (Algorithm::Sha1, 0, "f7c3bc1d808e04732adf679965ccc34ca7ae3441"),
            (Algorithm::GitSha1, 0, "e2e107ac61ac259b87c544f6e7a4eb03422c6c21"),
            (Algorithm::Sha256, 0, "15e2b0d3c33891ebb0f1ef609ec419420c20e320ce94c65fbc8c3312448eb225"),
            (Algorithm::Sha256, 4, "456b4905101d610f58eab1132f26b924c91aa7c7c00c9a396e24ac741590e741"),
        ] {
            let whole = Digest::from_hex(algorithm, value).unwrap();
            let expected = NonZeroU64::new(part_size).map_or(whole.clone(), |size| whole.by_parts(size));
            for piece in 1..=bytes.len() {
                let hash = |bytes: &[u8]| {
                    let mut hasher = Hasher::new(&expected, 9);
                    bytes.chunks(piece).for_each(|piece| hasher.update(piece));
                    hasher.finish()
                };
                assert_eq!(hash(bytes), expected, "{piece} bytes at a time");
                assert_ne!(hash(b"123456788"), expected);
            }
        }
    }
}
