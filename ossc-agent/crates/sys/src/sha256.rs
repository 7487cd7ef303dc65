//! SHA-256 of files, with vector code for CPUs that lack the SHA extensions.
//!
//! Skylake and Cascade Lake Xeons lack these extensions. On such CPUs, hashing is the largest cost of a download from a
//! model hub such as Hugging Face. So they use this project's own AVX-512 code, and all other CPUs use the crate
//! `ring`.
//!
//! The module hashes only the contents of files. It is never used for secret keys or signatures.

#[cfg(target_arch = "x86_64")]
mod avx512;

use aws_lc_rs::digest::{Context, SHA256};

/// A running SHA-256.
#[derive(Clone)]
pub struct Sha256(Backend);

#[derive(Clone)]
enum Backend {
    Ring(Context),
    #[cfg(target_arch = "x86_64")]
    Avx512(avx512::Sha256),
}

impl Default for Sha256 {
    fn default() -> Self {
        // `avx512::Sha256::new` returns `None` if the CPU lacks AVX-512.
        #[cfg(target_arch = "x86_64")]
        if !is_x86_feature_detected!("sha")
            && let Some(hash) = avx512::Sha256::new()
        {
            return Self(Backend::Avx512(hash));
        }
        Self(Backend::Ring(Context::new(&SHA256)))
    }
}

impl std::fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sha256").finish_non_exhaustive()
    }
}

impl Sha256 {
    /// Adds the next bytes of the message.
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            Backend::Ring(context) => context.update(bytes),
            #[cfg(target_arch = "x86_64")]
            Backend::Avx512(hash) => hash.update(bytes),
        }
    }

    /// The 32 bytes of the message's digest.
    #[must_use]
    pub fn finish(self) -> Vec<u8> {
        match self.0 {
            Backend::Ring(context) => context.finish().as_ref().to_vec(),
            #[cfg(target_arch = "x86_64")]
            Backend::Avx512(hash) => hash.finish(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The default backend, and the vector code wherever it can run.
    fn backends() -> impl Iterator<Item = Sha256> {
        let all = [Sha256::default()].into_iter();
        #[cfg(target_arch = "x86_64")]
        let all = all.chain(avx512::Sha256::new().map(Backend::Avx512).map(Sha256));
        all
    }

    #[test]
    fn each_length_and_split_has_the_digest_of_ring() {
        let bytes: Vec<_> = (0..300_u32).flat_map(|at| at.wrapping_mul(0x9E37_79B9).to_le_bytes()).collect();
        for length in 0..=bytes.len() {
            let expected = aws_lc_rs::digest::digest(&SHA256, &bytes[..length]);
            for piece in [1, 63, 64, 65, 577, usize::MAX] {
                for mut hash in backends() {
                    bytes[..length].chunks(piece).for_each(|piece| hash.update(piece));
                    assert_eq!(hash.finish(), expected.as_ref(), "{length} bytes in pieces of {piece}");
                }
            }
        }
    }
}
