//! Finds the sizes of the parts of a multipart upload, for its composite checksum.
//!
//! A large object is usually uploaded in parts. Verifying its [composite checksum](ossc_base::Digest) requires the size
//! of each part. A HEAD with `partNumber` returns the size of one part (docs.aws.amazon.com, page `HeadObject`).
//!
//! Nearly all programs upload parts of equal size. So the client normally asks only for the first and the last part. It
//! asks for the others in two cases: if those two sizes do not explain the object's size, or if the downloaded file
//! does not match the checksum.
//!
//! Some stores, such as SeaweedFS, ignore `partNumber`. For them, the size of the parts can only be guessed.

use std::num::NonZeroU64;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::Method;
use tokio::sync::Semaphore;

use crate::error::Error;
use crate::http_source::Ask;
use crate::session::Session;
use ossc_base::{Algorithm, Certainty, Digest, Object};

/// Maximum number of parts in an upload (docs.aws.amazon.com "Amazon S3 multipart upload limits").
const MAX_PARTS: u32 = 10_000;
/// Maximum number of concurrent requests for the parts between the first and the last part. The limit applies to all
/// objects of a bucket together.
const MAX_REQUESTS: usize = 32;
const MIB: u64 = 1 << 20;
/// The default part sizes of common upload tools: 8 MiB for `aws` and boto3, 16 for mc, 50 for s5cmd, 15 for s3cmd, and
/// 5 for rclone.
const USUAL_SIZES: [u64; 5] = [8 * MIB, 16 * MIB, 50 * MIB, 15 * MIB, 5 * MIB];

/// Asks a bucket for the sizes of parts.
#[derive(Debug)]
pub(super) struct PartRequests {
    session: Arc<Session>,
    permits: Semaphore,
}

impl PartRequests {
    pub(super) fn new(session: Arc<Session>) -> Self {
        Self { session, permits: Semaphore::new(MAX_REQUESTS) }
    }

    /// Asks for the sizes of the object's `count` parts, and adds them to the composite checksum `digest`.
    ///
    /// Returns `None` if the store does not report the sizes.
    pub(super) async fn ask(&self, object: &Object, digest: &Digest, count: u32, ask: Ask) -> Option<Digest> {
        if count == 1 {
            return Some(digest.clone().by_part_sizes(&[object.size]));
        }
        if count > MAX_PARTS {
            return None;
        }

        let (first, last) = tokio::join!(self.size_of(&object.key, 1), self.size_of(&object.key, count));
        // A store that ignores `partNumber` reports the size of the whole object.
        let first = first.filter(|first| *first < object.size)?;
        let last = last?;

        // Assume that all parts except the last have the size of the first part. The assumption is plausible if these
        // sizes add up to the object's size, and if the last part is no larger than the first. With only two parts,
        // both sizes are known, and nothing needs to be assumed.
        let parts_may_be_equal = count > 2
            && (1..=first).contains(&last)
            && first.checked_mul(u64::from(count - 1)) == Some(object.size - last);
        let inferred = match NonZeroU64::new(first) {
            Some(size) if parts_may_be_equal => Some(digest.clone().by_parts(size, Certainty::Inferred)),
            _ => None,
        };
        if inferred.is_some() && ask == Ask::FirstAndLast {
            return inferred;
        }

        let Some(between) = self.sizes_between(&object.key, count).await else { return inferred };
        let sizes = [&[first], between.as_slice(), &[last]].concat();
        let sum = sizes.iter().try_fold(0_u64, |sum, size| sum.checked_add(*size));
        if sum == Some(object.size) { Some(digest.clone().by_part_sizes(&sizes)) } else { inferred }
    }

    /// Asks for the sizes of all parts except the first and the last.
    async fn sizes_between(&self, key: &str, count: u32) -> Option<Vec<u64>> {
        let ask = |number| async move {
            let _permit = self.permits.acquire().await;
            self.size_of(key, number).await.ok_or(())
        };
        stream::iter(2..count).map(ask).buffered(MAX_REQUESTS).try_collect().await.ok()
    }

    async fn size_of(&self, key: &str, number: u32) -> Option<u64> {
        let number = number.to_string();
        match self.session.request(Method::HEAD, key, &[("partNumber", &number)], &[]).await {
            Ok(response) => response.header("content-length")?.parse().ok(),
            // No range describes an empty part, so MinIO answers "range not satisfiable".
            Err(Error::Service(refusal)) if refusal.status == 416 => Some(0),
            Err(_) => None,
        }
    }
}

/// Adds a guessed part size to the composite checksum `digest`.
///
/// The guess is the first of `USUAL_SIZES` that splits an object of `size` bytes into `count` parts.
///
/// This function guesses only for an MD5. If a file does not match an MD5, the file is merely downloaded once more. If
/// it does not match any other checksum, the download fails, so a wrong guess would do harm.
pub(super) fn guess(digest: Digest, size: u64, count: u32) -> Option<Digest> {
    if digest.algorithm() != Algorithm::Md5 {
        return None;
    }

    let gives_same_count = |part: &u64| size.div_ceil(*part) == u64::from(count);
    let part = USUAL_SIZES.into_iter().find(gives_same_count)?;
    Some(digest.by_parts(NonZeroU64::new(part)?, Certainty::Guessed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_guess_is_a_usual_size_that_gives_as_many_parts() {
        for (algorithm, size_mib, count, wanted) in [
            (Algorithm::Md5, 20, 3, Some((8, Certainty::Guessed))),
            (Algorithm::Md5, 4800, 600, Some((8, Certainty::Guessed))),
            (Algorithm::Md5, 4800, 320, Some((15, Certainty::Guessed))),
            (Algorithm::Md5, 120, 3, Some((50, Certainty::Guessed))),
            (Algorithm::Md5, 4800, 480, None),
            (Algorithm::Crc32, 4800, 600, None),
        ] {
            let digest = Digest::new(algorithm, &vec![0; algorithm.bytes()]).unwrap();
            let found = guess(digest, size_mib * MIB, count);
            let found = found.map(|digest| (digest.part_size().unwrap().get() / MIB, digest.certainty()));
            assert_eq!(found, wanted, "{size_mib} MiB in {count} parts");
        }
    }
}
