//! Checksums and hashes that sources provide for whole objects.
//!
//! The crate `origin` parses these digests, and the crate `modeldir` compares them with the downloaded files.
//!
//! S3 may provide a *composite* checksum for an object that was uploaded in parts. It is the digest of the parts'
//! digests, so verifying it requires the size of each part.

use std::fmt;
use std::num::NonZeroU64;

/// How a digest is calculated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Algorithm {
    /// A CRC-64. Files are downloaded in blocks, in any order, and a file's CRC-64 can be computed from the CRCs of
    /// its blocks. All other algorithms must process the file's bytes in order.
    Crc64(Polynomial),
    /// CRC-32/ISO-HDLC, as in zlib.
    Crc32,
    /// CRC-32/ISCSI (Castagnoli).
    Crc32c,
    /// MD5.
    Md5,
    /// SHA-1.
    Sha1,
    /// SHA-256.
    Sha256,
    /// SHA-1 of `blob SIZE\0` and the bytes: the id of a file in git.
    GitSha1,
}

impl Algorithm {
    /// The length of a digest in bytes.
    #[must_use]
    pub fn bytes(self) -> usize {
        match self {
            Self::Crc32 | Self::Crc32c => 4,
            Self::Crc64(_) => 8,
            Self::Md5 => 16,
            Self::Sha1 | Self::GitSha1 => 20,
            Self::Sha256 => 32,
        }
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Crc64(_) => "CRC-64",
            Self::Crc32 => "CRC32",
            Self::Crc32c => "CRC32C",
            Self::Md5 => "MD5",
            Self::Sha1 => "SHA-1",
            Self::Sha256 => "SHA-256",
            Self::GitSha1 => "git's SHA-1",
        })
    }
}

/// The expected checksum or hash of an object.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Digest {
    algorithm: Algorithm,
    /// The digest's bytes, in big-endian order.
    value: Box<[u8]>,
    /// The parts of a composite checksum. `None` if the digest covers all bytes directly.
    parts: Option<Box<Parts>>,
}

/// How well the part sizes of a composite checksum are known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Certainty {
    /// The sizes are known, so a mismatch proves that the bytes are wrong.
    Known,
    /// The sizes of the first and the last part suggest that all parts except the last have the same size. This may
    /// be wrong, so after a mismatch the object store can be asked for the actual sizes.
    Inferred,
    /// The object store does not report the sizes, and more than one part size would give the object's number of
    /// parts. A match proves that the bytes are right, but a mismatch proves nothing.
    Guessed,
}

/// The parts of a composite checksum of S3, which is the digest of the parts' digests.
#[derive(Debug, Clone, Eq, serde::Serialize, serde::Deserialize)]
struct Parts {
    sizes: PartSizes,
    certainty: Certainty,
}

/// Ignores the certainty, which does not affect the digest's value.
impl PartialEq for Parts {
    fn eq(&self, other: &Self) -> bool {
        self.sizes == other.sizes
    }
}

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
enum PartSizes {
    /// All parts have this size, except that the last part may be shorter.
    Equal(NonZeroU64),
    /// The size of each part, in order.
    Unequal(Box<[u64]>),
}

impl Digest {
    /// Creates a digest of all bytes. Returns `None` if the length of `value` does not fit the algorithm.
    #[must_use]
    pub fn new(algorithm: Algorithm, value: &[u8]) -> Option<Self> {
        (value.len() == algorithm.bytes()).then(|| Self { algorithm, value: value.into(), parts: None })
    }

    /// Like [`Self::new`], from hexadecimal digits in either case.
    #[must_use]
    pub fn from_hex(algorithm: Algorithm, digits: &str) -> Option<Self> {
        Self::new(algorithm, &hex::decode(digits).ok()?)
    }

    /// A CRC-64.
    #[must_use]
    pub fn from_crc64(polynomial: Polynomial, crc64: u64) -> Self {
        Self { algorithm: Algorithm::Crc64(polynomial), value: crc64.to_be_bytes().into(), parts: None }
    }

    /// Turns this digest into a composite checksum over parts of `part_size` bytes. Only the last part may be shorter.
    #[must_use]
    pub fn by_parts(self, part_size: NonZeroU64, certainty: Certainty) -> Self {
        let parts = Parts { sizes: PartSizes::Equal(part_size), certainty };
        Self { parts: Some(Box::new(parts)), ..self }
    }

    /// Turns this digest into a composite checksum over parts with exactly these sizes.
    #[must_use]
    pub fn by_part_sizes(self, sizes: &[u64]) -> Self {
        let sizes = match common_part_size(sizes) {
            Some(size) => PartSizes::Equal(size),
            None => PartSizes::Unequal(sizes.into()),
        };
        let parts = Parts { sizes, certainty: Certainty::Known };
        Self { parts: Some(Box::new(parts)), ..self }
    }

    /// Replaces the value, and keeps the algorithm and the parts. `value` must come from this digest's algorithm.
    #[must_use]
    pub fn with_value(self, value: Vec<u8>) -> Self {
        Self { value: value.into(), ..self }
    }

    /// Whether both digests use the same algorithm and the same parts, so that equal bytes give equal values.
    #[must_use]
    pub fn is_comparable(&self, other: &Self) -> bool {
        self.algorithm == other.algorithm && self.parts == other.parts
    }

    /// The algorithm that computes this digest.
    #[must_use]
    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// The value, big endian.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        &self.value
    }

    /// Whether this is a composite checksum: a digest of the digests of an upload's parts.
    #[must_use]
    pub fn is_composite(&self) -> bool {
        self.parts.is_some()
    }

    /// How well the sizes of the parts are known. A digest that is not composite counts as `Known`.
    #[must_use]
    pub fn certainty(&self) -> Certainty {
        self.parts.as_ref().map_or(Certainty::Known, |parts| parts.certainty)
    }

    /// The size of the parts of a composite checksum, if all parts except the last have the same size.
    #[must_use]
    pub fn part_size(&self) -> Option<NonZeroU64> {
        match self.parts.as_ref()?.sizes {
            PartSizes::Equal(size) => Some(size),
            PartSizes::Unequal(_) => None,
        }
    }

    /// Returns the offset of each part in an object of `size` bytes. If the digest is not composite, the whole object
    /// counts as one part.
    #[must_use]
    pub fn part_starts(&self, size: u64) -> Vec<u64> {
        match self.parts.as_ref().map(|parts| &parts.sizes) {
            None => vec![0],
            Some(PartSizes::Equal(part_size)) => {
                // An empty object still has one part.
                let part_count = size.div_ceil(part_size.get()).max(1);
                (0..part_count).map(|index| index * part_size.get()).collect()
            }
            Some(PartSizes::Unequal(sizes)) => {
                let mut starts = Vec::new();
                let mut start = 0_u64;
                for part_size in sizes {
                    starts.push(start);
                    start = start.saturating_add(*part_size).min(size);
                }
                starts
            }
        }
    }

    /// The value, if it is a CRC-64.
    #[must_use]
    pub fn crc64(&self) -> Option<u64> {
        let Algorithm::Crc64(_) = self.algorithm else { return None };
        let bytes = <[u8; 8]>::try_from(self.value()).ok()?;
        Some(u64::from_be_bytes(bytes))
    }
}

/// The size that all parts share, except that the last part may be shorter. Returns `None` if the sizes differ in
/// another way, or if a part is empty.
fn common_part_size(sizes: &[u64]) -> Option<NonZeroU64> {
    let first = NonZeroU64::new(*sizes.first()?)?;
    let (last, others) = sizes.split_last()?;

    let is_common = (1..=first.get()).contains(last) && others.iter().all(|size| *size == first.get());
    is_common.then_some(first)
}

/// The value in hexadecimal digits.
impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.value))
    }
}

/// The variant of CRC-64 that a checksum uses.
///
/// Both variants are reflected, which means that they store their bits in reverse order. Both invert all bits at the
/// start and at the end.
///
/// A checksum is the remainder of a division of polynomials whose coefficients are bits. So the checksums of two pieces
/// can be combined without their bytes. If the bytes A are followed by the N bytes B:
///
/// ```text
/// crc(A followed by B) = multiply(crc(A), power(8 * N)) XOR crc(B)
/// ```
///
/// The initial and the final inversions cancel out in this formula, as in zlib's `crc32_combine`.
///
/// The crate `sys` computes checksums, and the crate `modeldir` combines the checksums of blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub enum Polynomial {
    /// CRC-64/XZ (ECMA-182), which OSS sends as `x-oss-hash-crc64ecma`.
    #[default]
    Xz,
    /// CRC-64/NVME, which S3 sends as `x-amz-checksum-crc64nvme`.
    Nvme,
}

impl Polynomial {
    /// The polynomial 1, which is x^0. It is stored in the highest bit, because the bits are in reverse order.
    pub const ONE: u64 = 1 << 63;

    /// The polynomial itself, reflected (<https://reveng.sourceforge.io/crc-catalogue/17plus.htm>).
    const fn reflected(self) -> u64 {
        match self {
            Self::Xz => 0xC96C_5795_D787_0F42,
            Self::Nvme => 0x9A6C_9329_AC4B_C9B5,
        }
    }

    /// Multiplies two remainders, modulo this polynomial.
    #[must_use]
    pub const fn multiply(self, a: u64, b: u64) -> u64 {
        // Long multiplication: for each power of x that `a` contains, add `b` times that power. Addition is XOR.
        //
        // `shifted` is `b` times the current power. Because the bits are in reverse order, a shift to the right
        // multiplies `shifted` by x. If a set bit is shifted out, adding the polynomial reduces the result to 64
        // bits.
        let mut product = 0;
        let mut shifted = b;
        let mut bit = u64::BITS;
        while bit > 0 {
            bit -= 1;
            // Subtracting a single bit from 0 gives a mask of all ones (for 1) or all zeros (for 0). The masks avoid
            // branches, because the bits are random and a mispredicted branch costs more than the whole step.
            let term_mask = 0_u64.wrapping_sub((a >> bit) & 1);
            product ^= shifted & term_mask;
            let overflow_mask = 0_u64.wrapping_sub(shifted & 1);
            shifted = (shifted >> 1) ^ (self.reflected() & overflow_mask);
        }
        product
    }

    /// Returns x^`exponent`, modulo this polynomial.
    ///
    /// Appending N bytes to the data multiplies its remainder by `power(8 * N)`.
    #[must_use]
    pub const fn power(self, exponent: u64) -> u64 {
        // Exponentiation by squaring. `square` starts as x^1, and becomes x^2, x^4 and so on.
        let mut result = Self::ONE;
        let mut square = Self::ONE >> 1;
        let mut remaining_bits = exponent;
        while remaining_bits > 0 {
            if remaining_bits & 1 == 1 {
                result = self.multiply(result, square);
            }
            square = self.multiply(square, square);
            remaining_bits >>= 1;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_of_the_right_length_are_digests() {
        assert_eq!(Digest::from_hex(Algorithm::Crc32, "CBF43926").unwrap().to_string(), "cbf43926");
        for wrong in ["", "cbf4392", "cbf4392600", "cbf4392g", "+bf43926", "********", "cbf439é"] {
            assert_eq!(Digest::from_hex(Algorithm::Crc32, wrong), None, "{wrong}");
        }
        assert_eq!(Digest::from_crc64(Polynomial::Nvme, 7).crc64(), Some(7));
    }

    #[test]
    fn listed_parts_are_equal_ones_if_only_the_last_is_shorter() {
        let whole = Digest::from_hex(Algorithm::Crc32, "cbf43926").unwrap();
        let equal = whole.clone().by_parts(NonZeroU64::new(7).unwrap(), Certainty::Inferred);
        for (sizes, is_equal, starts) in [
            ([7, 7, 7, 3], true, [0, 7, 14, 21]),
            ([7, 5, 9, 3], false, [0, 7, 12, 21]),
            ([7, 7, 7, 8], false, [0, 7, 14, 21]),
            ([7, 7, 7, 0], false, [0, 7, 14, 21]),
        ] {
            let listed = whole.clone().by_part_sizes(&sizes);
            assert_eq!(
                (listed == equal, listed.part_starts(sizes.iter().sum())),
                (is_equal, starts.to_vec())
            );
        }
    }
}
