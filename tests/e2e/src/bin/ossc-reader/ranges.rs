//! Selects the range of a file to read next. It is random, from a seeded generator, or given on the command line.
//!
//! The main loop uses it. The random ranges resemble those of real clients: the end of the file (read by every client
//! that looks for a directory there), its first bytes (headers), and ranges of all magnitudes anywhere.

use std::ops::Range;
use std::str::FromStr;

/// Longest read. It is long enough to cross block boundaries often, and short enough for many reads per second.
const MAX_READ: u64 = 1 << 20;
/// Longest read at the end of the file: the last page, which stdio's SEEK_END and zip readers read first.
const TAIL: u64 = 4096;

/// Range on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RangeSpec {
    /// `OFFSET+LENGTH`.
    OffsetLength(u64, u64),
    /// `-LENGTH`: the last bytes of the file.
    Tail(u64),
}

impl FromStr for RangeSpec {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if let Some(length) = text.strip_prefix('-') {
            return Ok(Self::Tail(length.parse()?));
        }
        let (offset, length) =
            text.split_once('+').ok_or_else(|| anyhow::anyhow!("{text} is not OFFSET+LENGTH or -LENGTH"))?;
        Ok(Self::OffsetLength(offset.parse()?, length.parse()?))
    }
}

impl RangeSpec {
    /// Whether it is longer than any random range.
    pub(crate) fn is_long(self) -> bool {
        let (Self::OffsetLength(_, length) | Self::Tail(length)) = self;
        length > MAX_READ
    }

    /// The range in a file of `size` bytes.
    pub(crate) fn resolve(self, size: u64) -> Range<u64> {
        match self {
            Self::OffsetLength(offset, length) => offset.min(size)..offset.saturating_add(length).min(size),
            Self::Tail(length) => size.saturating_sub(length)..size,
        }
    }
}

/// A random range. It is empty only if the file is.
pub(crate) fn random_range(rng: &mut fastrand::Rng, size: u64) -> Range<u64> {
    if size == 0 {
        return 0..0;
    }
    match rng.u8(..8) {
        0 => size.saturating_sub(rng.u64(1..=TAIL))..size,
        1 => 0..rng.u64(1..=TAIL).min(size),
        _ => {
            // Chooses the order of magnitude first, so that short reads are as frequent as long ones.
            let longest = MAX_READ >> rng.u32(..=MAX_READ.ilog2());
            let start = rng.u64(..size);
            start..start.saturating_add(rng.u64(1..=longest)).min(size)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_ranges_lie_within_the_file() {
        let mut rng = fastrand::Rng::with_seed(7);
        for size in [1, 2, 4095, 4096, 3 << 20] {
            for _ in 0..1000 {
                let range = random_range(&mut rng, size);
                assert!(range.start < range.end && range.end <= size, "{range:?} of {size}");
            }
        }
    }

    #[test]
    fn range_specs_are_clipped_to_the_file() {
        for (text, expected) in [("10+20", 10..30), ("90+20", 90..100), ("-4", 96..100), ("-400", 0..100)] {
            assert_eq!(text.parse::<RangeSpec>().unwrap().resolve(100), expected, "{text}");
        }
    }
}
