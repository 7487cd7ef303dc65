//! Mixes blocks of 64 bytes into the MD5 states of several messages at once.
//!
//! This is MD5's *compression function*. Names and section numbers are those of RFC 1321.
//!
//! Each variable of the algorithm is an array here, with one element for each message. A message's lane is its index
//! in these arrays. The code is plain Rust, and the compiler turns its loops over the lanes into vector instructions.
//! On x86, the code is compiled once for each instruction set, and the set is chosen at run time. Arm needs no such
//! choice, because every 64-bit Arm processor has NEON.

use std::hint::black_box;

use super::transpose::{self, BLOCK_WORDS, Block, Words};

/// The number of 32-bit words in a vector of 256 bits.
const AVX2_LANES: usize = 8;
/// How many blocks ahead each message is fetched into the processor's cache.
const PREFETCHED_BLOCKS: usize = 4;

/// The words A, B, C and D of each lane.
pub(super) type States<const LANES: usize> = [[u32; LANES]; 4];

/// The table T (3.4): the integer part of 2^32 times `abs(sin(i))`, for `i` from 1 to 64.
#[rustfmt::skip]
const T: [u32; 64] = [
    0xd76a_a478, 0xe8c7_b756, 0x2420_70db, 0xc1bd_ceee, 0xf57c_0faf, 0x4787_c62a, 0xa830_4613, 0xfd46_9501,
    0x6980_98d8, 0x8b44_f7af, 0xffff_5bb1, 0x895c_d7be, 0x6b90_1122, 0xfd98_7193, 0xa679_438e, 0x49b4_0821,
    0xf61e_2562, 0xc040_b340, 0x265e_5a51, 0xe9b6_c7aa, 0xd62f_105d, 0x0244_1453, 0xd8a1_e681, 0xe7d3_fbc8,
    0x21e1_cde6, 0xc337_07d6, 0xf4d5_0d87, 0x455a_14ed, 0xa9e3_e905, 0xfcef_a3f8, 0x676f_02d9, 0x8d2a_4c8a,
    0xfffa_3942, 0x8771_f681, 0x6d9d_6122, 0xfde5_380c, 0xa4be_ea44, 0x4bde_cfa9, 0xf6bb_4b60, 0xbebf_bc70,
    0x289b_7ec6, 0xeaa1_27fa, 0xd4ef_3085, 0x0488_1d05, 0xd9d4_d039, 0xe6db_99e5, 0x1fa2_7cf8, 0xc4ac_5665,
    0xf429_2244, 0x432a_ff97, 0xab94_23a7, 0xfc93_a039, 0x655b_59c3, 0x8f0c_cc92, 0xffef_f47d, 0x8584_5dd1,
    0x6fa8_7e4f, 0xfe2c_e6e0, 0xa301_4314, 0x4e08_11a1, 0xf753_7e82, 0xbd3a_f235, 0x2ad7_d2bb, 0xeb86_d391,
];
/// How far the steps of each round rotate (3.4).
const ROTATIONS: [[u32; 4]; 4] = [[7, 12, 17, 22], [5, 9, 14, 20], [4, 11, 16, 23], [6, 10, 15, 21]];

/// A set of vector instructions that this processor has.
///
/// `Set` is private, so that no other module can select instructions that the processor lacks.
#[derive(Debug, Clone, Copy)]
pub(super) struct Instructions(Set);

#[derive(Debug, Clone, Copy)]
enum Set {
    #[cfg(target_arch = "x86_64")]
    Avx512,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    /// SSE2 or NEON.
    Baseline,
}

impl Instructions {
    /// All sets that this processor has, the fastest first.
    pub(super) fn available() -> impl Iterator<Item = Self> {
        let sets = [
            #[cfg(target_arch = "x86_64")]
            (Set::Avx512, is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512vl")),
            #[cfg(target_arch = "x86_64")]
            (Set::Avx2, is_x86_feature_detected!("avx2")),
            (Set::Baseline, true),
        ];
        sets.into_iter().filter(|(_, is_available)| *is_available).map(|(set, _)| Self(set))
    }

    pub(super) fn fastest() -> Self {
        Self::available().next().unwrap_or(Self(Set::Baseline))
    }

    /// Adds the same number of blocks to each lane: as many as the shortest message has.
    pub(super) fn compress<const LANES: usize>(
        self,
        states: &mut States<LANES>,
        messages: [&[Block]; LANES],
    ) {
        match self.0 {
            // SAFETY: only `available` makes this value, after it has detected both features.
            #[cfg(target_arch = "x86_64")]
            Set::Avx512 => unsafe { compress_avx512(states, messages) },
            // SAFETY: only `available` makes this value, after it has detected the feature.
            #[cfg(target_arch = "x86_64")]
            Set::Avx2 => unsafe { compress_avx2(states, messages) },
            Set::Baseline => compress(states, messages),
        }
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512vl")]
fn compress_avx512<const LANES: usize>(states: &mut States<LANES>, messages: [&[Block]; LANES]) {
    // AVX-512 includes AVX2. The closure is needed because a function with `target_feature` does not implement `Fn`.
    compress_with(states, messages, |blocks, words| transpose::avx2::transpose(blocks, words));
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn compress_avx2<const LANES: usize>(states: &mut States<LANES>, messages: [&[Block]; LANES]) {
    compress_with(states, messages, |blocks, words| transpose::avx2::transpose(blocks, words));
}

/// Adds blocks with the instructions that every processor has. A single lane needs no others.
#[inline]
pub(super) fn compress<const LANES: usize>(states: &mut States<LANES>, messages: [&[Block]; LANES]) {
    compress_with(states, messages, transpose::plain);
}

/// Adds blocks to each lane. `transpose` rearranges the words of the blocks by lane.
///
/// This function and those below are always inlined, so that they are compiled for their caller's instruction set.
#[inline(always)]
fn compress_with<const LANES: usize>(
    states: &mut States<LANES>,
    messages: [&[Block]; LANES],
    transpose: impl Fn([&Block; LANES], &mut Words<LANES>),
) {
    let count = messages.iter().map(|blocks| blocks.len()).min().unwrap_or(0);
    let mut words = [[0; LANES]; BLOCK_WORDS];

    for index in 0..count {
        // The processor follows only a few streams of reads by itself.
        for blocks in messages {
            prefetch(blocks.as_ptr().wrapping_add(index + PREFETCHED_BLOCKS));
        }
        transpose(messages.map(|blocks| &blocks[index]), &mut words);

        // Each step needs the result of the step before it. A second vector gives the processor work meanwhile.
        if LANES > AVX2_LANES {
            add_block::<LANES, 2>(states, &words);
        } else {
            add_block::<LANES, 1>(states, &words);
        }
    }
}

/// Asks the processor to bring a block into its cache. The address need not be valid.
#[inline(always)]
fn prefetch(block: *const Block) {
    // SAFETY: every x86-64 processor has this instruction, and it neither reads memory nor faults.
    #[cfg(target_arch = "x86_64")]
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(block.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = block;
}

/// Adds one block to each lane. The lanes are split among `VECTORS` vectors, whose steps are interleaved.
///
/// The compiler turns the loop over `element` into vector instructions. This one loop must contain all 64 steps. If
/// each step had such a loop instead, the compiler would not vectorize the code for some values of `LANES`.
#[inline(always)]
fn add_block<const LANES: usize, const VECTORS: usize>(states: &mut States<LANES>, words: &Words<LANES>) {
    let width = LANES / VECTORS;
    for element in 0..width {
        // Gather this element's state and words from each vector.
        let mut next = [[0; VECTORS]; 4];
        let mut block = [[0; VECTORS]; BLOCK_WORDS];
        for vector in 0..VECTORS {
            let lane = vector * width + element;
            for word in 0..next.len() {
                next[word][vector] = states[word][lane];
            }
            for word in 0..BLOCK_WORDS {
                block[word][vector] = words[word][lane];
            }
        }

        let is_scalar = LANES == 1;
        round(&mut next, &block, 0, is_scalar);
        round(&mut next, &block, 1, is_scalar);
        round(&mut next, &block, 2, is_scalar);
        round(&mut next, &block, 3, is_scalar);

        for (state, next) in states.iter_mut().zip(&next) {
            for (vector, word) in next.iter().enumerate() {
                let lane = vector * width + element;
                state[lane] = state[lane].wrapping_add(*word);
            }
        }
    }
}

/// Runs the 16 steps of a round. The calls are written out, so that each step's rotation is known at compile time.
#[inline(always)]
fn round<const LANES: usize>(
    states: &mut States<LANES>,
    words: &Words<LANES>,
    round: usize,
    is_scalar: bool,
) {
    four_steps(states, words, 16 * round, is_scalar);
    four_steps(states, words, 16 * round + 4, is_scalar);
    four_steps(states, words, 16 * round + 8, is_scalar);
    four_steps(states, words, 16 * round + 12, is_scalar);
}

#[inline(always)]
fn four_steps<const LANES: usize>(
    [a, b, c, d]: &mut States<LANES>,
    words: &Words<LANES>,
    first: usize,
    is_scalar: bool,
) {
    step(a, [b, c, d], words, first, is_scalar);
    step(d, [a, b, c], words, first + 1, is_scalar);
    step(c, [d, a, b], words, first + 2, is_scalar);
    step(b, [c, d, a], words, first + 3, is_scalar);
}

/// One of the 64 steps.
#[inline(always)]
fn step<const LANES: usize>(
    a: &mut [u32; LANES],
    [b, c, d]: [&[u32; LANES]; 3],
    words: &Words<LANES>,
    index: usize,
    is_scalar: bool,
) {
    let round = index / 16;
    // Each of the four rounds reads the block's 16 words in another order (3.4).
    let word = [index, 5 * index + 1, 3 * index + 5, 7 * index][round] % BLOCK_WORDS;

    for lane in 0..LANES {
        let (b, c, d) = (b[lane], c[lane], d[lane]);
        // The functions F, G, H and I.
        let mixed = match round {
            0 => d ^ (b & (c ^ d)),
            1 => (b & d) | (c & !d),
            2 => b ^ c ^ d,
            _ => c ^ (b | !d),
        };

        // Only `b` comes from the step before, so this sum can be ready early. Without `black_box`, the compiler adds
        // its terms after `mixed`, and a single message takes a third longer. In a vector, it finds the better order.
        let early = a[lane].wrapping_add(words[word][lane]).wrapping_add(T[index]);
        let early = if is_scalar { black_box(early) } else { early };

        let sum = early.wrapping_add(mixed);
        a[lane] = b.wrapping_add(sum.rotate_left(ROTATIONS[round][index % 4]));
    }
}
