//! Generator of synthetic object content. It computes the bytes of an object of any size from a seed and an offset.
//!
//! Tests and benchmarks need objects far larger than the disk, and need to know that every byte they read belongs at
//! that offset of that object. Both sides call the same function: the server to serve the bytes, the test to check
//! them. The content is a sequence of little-endian 64-bit words, each a mix of the seed and the word's index, so any
//! range can be generated or checked alone.
//!
//! No byte is ever zero, so a hole, even of one byte, is always detected. Neighbouring words and different seeds share
//! no pattern, so bytes of the wrong offset or the wrong object are detected as well.
//!
//! The tiled form repeats one tile of [`TILE`] bytes, which the server sends straight from memory with sendfile(2).

/// Size of a tile, after which the content of a tiled object repeats.
pub const TILE: u64 = 64 << 20;

/// Alignment of the start of an object in the tile. It is a page, so that sendfile does not split pages.
const TILE_STEP: u64 = 4096;

/// Seed of the tile that all tiled objects share.
const TILE_SEED: u64 = 0x7469_6c65;

/// Bytes per word.
const WORD: u64 = 8;

/// Mask with the lowest bit of each byte. These bits are set in every word, so that no byte is zero.
const NO_ZERO: u64 = 0x0101_0101_0101_0101;

/// Increment between words: 2^64 divided by the golden ratio (SplitMix64, Steele et al. 2014).
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;

/// Fills `buffer` with the bytes that the object with this seed has at `offset`.
pub fn fill(seed: u64, offset: u64, buffer: &mut [u8]) {
    let (head, skip) = split(offset, buffer.len());
    let mut state = state(seed, offset / WORD);
    let (first, rest) = buffer.split_at_mut(head);
    if head > 0 {
        first.copy_from_slice(&word(state)[skip..skip + head]);
        state = state.wrapping_add(GOLDEN);
    }
    let (words, tail) = rest.as_chunks_mut();
    for chunk in words {
        *chunk = word(state);
        state = state.wrapping_add(GOLDEN);
    }
    let len = tail.len();
    tail.copy_from_slice(&word(state)[..len]);
}

/// Compares `bytes`, which were read at `offset`, with the expected bytes. Returns the offset of the first wrong byte
/// in the object.
#[must_use]
pub fn check(seed: u64, offset: u64, bytes: &[u8]) -> Option<u64> {
    let (head, skip) = split(offset, bytes.len());
    let mut state = state(seed, offset / WORD);
    let (first, rest) = bytes.split_at(head);
    let mut at = offset;
    if head > 0 {
        if let Some(bad) = first_difference(first, &word(state)[skip..skip + head]) {
            return Some(at + bad);
        }
        state = state.wrapping_add(GOLDEN);
        at += to_u64(head);
    }
    let (words, tail) = rest.as_chunks();
    for chunk in words {
        let expected = word(state);
        if *chunk != expected {
            return first_difference(chunk, &expected).map(|bad| at + bad);
        }
        state = state.wrapping_add(GOLDEN);
        at += WORD;
    }
    first_difference(tail, &word(state)[..tail.len()]).map(|bad| at + bad)
}

/// As [`fill`], for a tiled object.
pub fn fill_tiled(seed: u64, offset: u64, buffer: &mut [u8]) {
    let mut at = offset;
    let mut rest = buffer;
    while !rest.is_empty() {
        let (position, available) = tile_offset(seed, at);
        let (part, after) = rest.split_at_mut(rest.len().min(available));
        fill(TILE_SEED, position, part);
        at += to_u64(part.len());
        rest = after;
    }
}

/// As [`check`], for a tiled object.
#[must_use]
pub fn check_tiled(seed: u64, offset: u64, bytes: &[u8]) -> Option<u64> {
    let mut at = offset;
    let mut rest = bytes;
    while !rest.is_empty() {
        let (position, available) = tile_offset(seed, at);
        let (part, after) = rest.split_at(rest.len().min(available));
        if let Some(bad) = check(TILE_SEED, position, part) {
            return Some(at + (bad - position));
        }
        at += to_u64(part.len());
        rest = after;
    }
    None
}

/// Default seed of an object: the 64-bit FNV-1a hash of its key. So two objects differ, and a test needs only the key
/// to check the bytes.
#[must_use]
pub fn seed_of(key: &str) -> u64 {
    key.bytes()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// The `index`-th 64-bit number of the random sequence with this seed.
pub(crate) fn random(seed: u64, index: u64) -> u64 {
    mix(state(seed, index))
}

/// Position of the byte at `offset` of a tiled object in the tile, and the number of bytes up to the end of the tile.
pub(crate) fn tile_offset(seed: u64, offset: u64) -> (u64, usize) {
    let start = (random(seed, 0) % (TILE / TILE_STEP)) * TILE_STEP;
    let position = (start + offset % TILE) % TILE;
    (position, usize::try_from(TILE - position).unwrap_or(usize::MAX))
}

/// Fills `buffer` with the bytes of the tile at `offset`, so that the server can keep the tile in memory.
pub(crate) fn fill_tile(offset: u64, buffer: &mut [u8]) {
    fill(TILE_SEED, offset, buffer);
}

/// Number of bytes of a buffer that belong to a word that starts before `offset`, and number of bytes to skip in this
/// word.
fn split(offset: u64, len: usize) -> (usize, usize) {
    let skip = usize::try_from(offset % WORD).unwrap_or(0);
    let head = if skip == 0 { 0 } else { len.min(8 - skip) };
    (head, skip)
}

/// Generator state of the word with this index.
fn state(seed: u64, index: u64) -> u64 {
    // The seed is mixed first. Otherwise seeds 1 and 2 would give the same sequence with an offset.
    let spread = seed.wrapping_add(1).wrapping_mul(0xd6e8_feb8_6659_fd93);
    let spread = (spread ^ (spread >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    (spread ^ (spread >> 29)).wrapping_add(index.wrapping_mul(GOLDEN))
}

/// Output function of SplitMix64.
fn mix(state: u64) -> u64 {
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Bytes of a word. None of them is zero.
fn word(state: u64) -> [u8; 8] {
    (mix(state) | NO_ZERO).to_le_bytes()
}

fn first_difference(found: &[u8], expected: &[u8]) -> Option<u64> {
    found.iter().zip(expected).position(|(a, b)| a != b).map(to_u64)
}

fn to_u64(len: usize) -> u64 {
    u64::try_from(len).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    type Fill = fn(u64, u64, &mut [u8]);
    type Check = fn(u64, u64, &[u8]) -> Option<u64>;
    const FORMS: [(Fill, Check); 2] = [(fill, check), (fill_tiled, check_tiled)];

    #[test]
    fn any_cut_of_an_object_is_the_same_bytes() {
        for (fill, check) in FORMS {
            for base in [0, 5, 4096, TILE - 20, (700 << 30) - 3] {
                let mut whole = [0; 64];
                fill(7, base, &mut whole);
                assert_eq!(check(7, base, &whole), None);
                for from in 0..64_usize {
                    for to in from..=64 {
                        let offset = base + u64::try_from(from).unwrap();
                        let mut part = vec![0; to - from];
                        fill(7, offset, &mut part);
                        assert_eq!(part, whole[from..to]);
                        assert_eq!(check(7, offset, &part), None);
                    }
                }
            }
        }
    }

    #[test]
    fn a_wrong_byte_is_found_where_it_is() {
        for (fill, check) in FORMS {
            let mut bytes = [0; 40];
            fill(1, 1003, &mut bytes);
            assert!(bytes.iter().all(|&byte| byte != 0), "a zero byte could hide a hole");
            for at in 0..40_usize {
                let mut hole = bytes;
                hole[at] = 0;
                assert_eq!(check(1, 1003, &hole), Some(1003 + u64::try_from(at).unwrap()));
            }
        }
    }

    #[test]
    fn objects_and_offsets_differ() {
        for (fill, check) in FORMS {
            let mut bytes = [0; 32];
            fill(1, 4096, &mut bytes);
            assert!(check(1, 8192, &bytes).is_some());
            assert!(check(2, 4096, &bytes).is_some());
        }
        assert_ne!(seed_of("a"), seed_of("b"));
    }

    #[test]
    fn a_tiled_object_repeats() {
        let (mut first, mut second) = ([0; 100], [0; 100]);
        fill_tiled(3, 77, &mut first);
        fill_tiled(3, 77 + 5 * TILE, &mut second);
        assert_eq!(first, second);
    }
}
