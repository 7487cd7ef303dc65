//! Rearranges the bytes of several messages, so that vector instructions can hash them together.
//!
//! MD5 reads a message in blocks of 16 words of 32 bits. In memory, the words of one block are adjacent. The vector
//! code in the module `lanes` needs word 0 of all messages adjacent, then word 1, and so on. For messages a, b and c:
//!
//! ```text
//! a0 a1 a2 ...        a0 b0 c0
//! b0 b1 b2 ...   ->   a1 b1 c1
//! c0 c1 c2 ...        a2 b2 c2 ...
//! ```
//!
//! This is the transposition of a matrix. Each column is one lane.

/// The bytes that MD5 processes at once.
pub(super) const BLOCK_BYTES: usize = 64;
pub(super) const BLOCK_WORDS: usize = 16;

pub(super) type Block = [u8; BLOCK_BYTES];
/// The words of one block of each message, indexed by word and then by lane.
pub(super) type Words<const LANES: usize> = [[u32; LANES]; BLOCK_WORDS];

/// Transposes `blocks` into `words`, one word at a time. This works on every processor.
#[inline(always)]
pub(super) fn plain<const LANES: usize>(blocks: [&Block; LANES], words: &mut Words<LANES>) {
    for (lane, block) in blocks.iter().enumerate() {
        let (block, _) = block.as_chunks();
        for word in 0..BLOCK_WORDS {
            words[word][lane] = u32::from_le_bytes(block[word]);
        }
    }
}

#[cfg(target_arch = "x86_64")]
pub(super) mod avx2 {
    //! Transposes with the shuffle instructions of AVX2.
    //!
    //! The compiler does not find these shuffles by itself. With them, MD5 of 16 messages takes 0.16 s per GB instead
    //! of 0.22 s (AMD EPYC 7002).

    use std::arch::x86_64::{
        __m128i, __m256i, _mm_loadu_si128, _mm256_set_m128i, _mm256_storeu_si256, _mm256_unpackhi_epi32,
        _mm256_unpackhi_epi64, _mm256_unpacklo_epi32, _mm256_unpacklo_epi64,
    };

    use super::{BLOCK_WORDS, Block, Words};

    /// The words in a vector of 256 bits.
    const VECTOR_WORDS: usize = 8;
    /// The words in half a vector. The shuffles of AVX2 treat the two halves separately.
    const HALF_WORDS: usize = VECTOR_WORDS / 2;
    const HALF_BYTES: usize = HALF_WORDS * size_of::<u32>();

    /// Does the work of [`super::plain`], for four words of eight messages at a time.
    #[target_feature(enable = "avx2")]
    #[inline]
    pub(in crate::md5) fn transpose<const LANES: usize>(blocks: [&Block; LANES], words: &mut Words<LANES>) {
        // The shuffles need whole groups of eight messages.
        if !LANES.is_multiple_of(VECTOR_WORDS) {
            return super::plain(blocks, words);
        }

        for (vector, blocks) in blocks.as_chunks::<VECTOR_WORDS>().0.iter().enumerate() {
            for quarter in 0..BLOCK_WORDS / HALF_WORDS {
                // `half` loads the four words of this quarter of one block. Row 0 holds those of messages 0 and 4, row
                // 1 those of messages 1 and 5, and so on. Each column then holds one word of all eight messages.
                let half = |lane: usize| load(&blocks[lane].as_chunks().0[quarter]);
                let row = |lane: usize| _mm256_set_m128i(half(lane + HALF_WORDS), half(lane));
                let columns = transpose_halves([row(0), row(1), row(2), row(3)]);

                for (index, column) in columns.into_iter().enumerate() {
                    let (vectors, _) = words[quarter * HALF_WORDS + index].as_chunks_mut();
                    store(&mut vectors[vector], column);
                }
            }
        }
    }

    /// Transposes two matrices of 4 x 4 words: one in the low halves of the rows, and one in the high halves.
    #[target_feature(enable = "avx2")]
    #[inline]
    fn transpose_halves([a, b, c, d]: [__m256i; 4]) -> [__m256i; 4] {
        let a0_b0_a1_b1 = _mm256_unpacklo_epi32(a, b);
        let a2_b2_a3_b3 = _mm256_unpackhi_epi32(a, b);
        let c0_d0_c1_d1 = _mm256_unpacklo_epi32(c, d);
        let c2_d2_c3_d3 = _mm256_unpackhi_epi32(c, d);
        [
            _mm256_unpacklo_epi64(a0_b0_a1_b1, c0_d0_c1_d1),
            _mm256_unpackhi_epi64(a0_b0_a1_b1, c0_d0_c1_d1),
            _mm256_unpacklo_epi64(a2_b2_a3_b3, c2_d2_c3_d3),
            _mm256_unpackhi_epi64(a2_b2_a3_b3, c2_d2_c3_d3),
        ]
    }

    #[inline]
    fn load(bytes: &[u8; HALF_BYTES]) -> __m128i {
        // SAFETY: `bytes` is exactly as long as the result, and need not be aligned.
        unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) }
    }

    #[target_feature(enable = "avx2")]
    #[inline]
    fn store(words: &mut [u32; VECTOR_WORDS], vector: __m256i) {
        // SAFETY: `words` is exactly as long as the vector, and need not be aligned.
        unsafe { _mm256_storeu_si256(words.as_mut_ptr().cast(), vector) };
    }
}
