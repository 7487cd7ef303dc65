//! Decides whether a file whose MD5 differs from its ETag is wrong.
//!
//! S3 does not promise that an ETag of 32 digits is an MD5. Suppose that a file arrives twice with the same bytes,
//! and its MD5 still differs from the ETag. Either the network path or the store's disk corrupts the file each time, or
//! the ETag is computed in another way than ossc assumes. The model's other files from the same store show which is
//! true: the file is corrupt only if a *witness* matches its own ETag. A witness is a file whose ETag rests on the same
//! assumptions, including a guessed part size.
//!
//! Until the answer is known, only one of the files that differ from their ETags is fetched a second time. This file is
//! called the *probe*, and the others wait for its result. Each kind of ETag has its own probe, because a store may
//! compute ETags differently for multipart uploads.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use crate::context::FetchContext;
use crate::progress::FileState;
use ossc_base::{Certainty, Digest};
use ossc_modeldir::File;

/// Number of other files that are checked as a sample, the smallest first. If their MD5s all differ from their ETags
/// too, the ETags are taken not to be MD5s.
const SAMPLE_FILES: usize = 3;
/// How often the probe and the sampled files are checked while they load.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The units in which uploaders choose the size of their parts: MiB and MB.
const PART_UNITS: [u64; 2] = [1 << 20, 1_000_000];

/// The files whose ETags were made in the same way as the ETag of `file`, including `file` itself.
fn files_with_similar_etag<'a>(
    shared: &'a FetchContext,
    file: &'a File,
) -> impl Iterator<Item = &'a Arc<File>> {
    shared.model.files().iter().filter(|other| other.object().has_etag_like(file.object()))
}

/// The files that can be witnesses for `file`, whose ETag is `expected`.
fn candidates<'a>(shared: &'a FetchContext, file: &'a File, expected: &Digest) -> Vec<&'a Arc<File>> {
    if expected.certainty() == Certainty::Guessed && has_other_round_part_size(expected, file.size()) {
        return Vec::new();
    }

    let is_other = |other: &&Arc<File>| other.id() != file.id() && other.size() > 0;
    let similar: Vec<_> = files_with_similar_etag(shared, file).filter(is_other).collect();

    // A store that reports the parts of an upload follows S3. So for the model's only upload in parts, it is enough that
    // the ETags of the other files are MD5s.
    let has_parts = expected.part_starts(file.size()).len() > 1;
    let has_reported_parts = has_parts && expected.certainty() != Certainty::Guessed;
    if similar.is_empty() && has_reported_parts {
        let others = shared.model.files().iter().filter(is_other);
        return others.filter(|other| other.object().source == file.object().source).collect();
    }
    similar
}

/// Whether a part size of whole MiB or MB, other than the guessed one, splits `size` bytes into as many parts.
fn has_other_round_part_size(guess: &Digest, size: u64) -> bool {
    let Some(guessed) = guess.part_size().map(NonZeroU64::get) else { return false };
    let gives_same_count = |part: u64| part > 0 && size.div_ceil(part) == size.div_ceil(guessed);

    // The sizes that give the same count form one interval, so it is enough to test the nearest on either side.
    PART_UNITS.into_iter().any(|unit| {
        let below = (guessed - 1) / unit * unit;
        let above = (guessed + 1).next_multiple_of(unit);
        gives_same_count(below) || gives_same_count(above)
    })
}

/// Whether a match of the MD5 `other` would confirm the part size of `expected`. Only a guess needs that.
fn confirms_part_size(other: &Digest, expected: &Digest) -> bool {
    expected.certainty() != Certainty::Guessed || other.part_size() == expected.part_size()
}

/// Whether one of the candidates is a witness that has matched its ETag.
fn has_witness(candidates: &[&Arc<File>], expected: &Digest) -> bool {
    candidates.iter().any(|other| {
        other.has_matched_md5() && other.md5().is_some_and(|md5| confirms_part_size(md5, expected))
    })
}

/// What the first mismatch between the MD5 of a file and its ETag means.
pub(super) enum Verdict {
    /// The ETags are MD5s, so the file is wrong.
    Wrong,
    /// The ETags are not MD5s, and are no longer compared.
    NoMd5,
    /// Nothing is known yet. The file is now the probe, and the caller must fetch it again.
    Probe,
}

/// Judges the first mismatch of a file. While another file is the probe, waits for its result.
pub(super) async fn judge_first_mismatch(shared: &FetchContext, file: &File) -> Verdict {
    let similar: Vec<_> = files_with_similar_etag(shared, file).collect();
    loop {
        let states = shared.queue.file_states();
        let verdict = shared.checksums.probes.with(|probes| {
            // Look for a probe before looking for a result. A probe records its result before it stops loading, so in
            // this order the result of a finished probe cannot be missed.
            let has_probe = similar
                .iter()
                .any(|other| probes.contains(&other.id()) && is_loading(shared, other, &states));

            if file.md5().is_none() {
                Some(Verdict::NoMd5)
            } else if similar.iter().any(|other| other.has_matched_md5()) {
                Some(Verdict::Wrong)
            } else if has_probe {
                None
            } else {
                probes.insert(file.id());
                Some(Verdict::Probe)
            }
        });

        match verdict {
            Some(verdict) => return verdict,
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns whether a witness proves `file` wrong. The file must have arrived twice with the same bytes.
///
/// Waits until other files show the answer. Without a witness, the ETag `expected` is not compared again.
pub(super) async fn decide(shared: &FetchContext, file: &File, expected: &Digest) -> bool {
    let mut others = candidates(shared, file, expected);
    others.sort_by_key(|other| other.size());

    // The sampled files whose download was already requested.
    let mut planned = Vec::new();
    loop {
        let states = shared.queue.file_states();
        let sample = others
            .iter()
            .filter(|other| can_serve_as_sample(shared, other, expected, &states))
            .take(SAMPLE_FILES);
        let loading: Vec<_> = sample.filter(|other| !shared.checksums.has_mismatched(other.id())).collect();

        // Check for a match only after taking the sample. A file that matches becomes complete and leaves the sample.
        // In the opposite order, such a match could be missed, and the sample would seem to contain only mismatches.
        if has_witness(&others, expected) {
            return true;
        }
        if loading.is_empty() {
            match expected.certainty() {
                Certainty::Guessed => ignore_guess(file),
                Certainty::Known | Certainty::Inferred => ignore_all(shared, file),
            }
            return false;
        }

        for other in loading {
            if !planned.contains(&other.id()) {
                planned.push(other.id());
                // Request the whole file, because its MD5 is known only once all of its bytes have arrived.
                shared.queue.plan(other.id(), other.range());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Whether a file may yet become a witness for `expected`. It must still be loading, and may have an MD5 to compare with.
fn can_serve_as_sample(shared: &FetchContext, file: &File, expected: &Digest, states: &[FileState]) -> bool {
    let may_have_md5 = match file.md5() {
        Some(md5) if !confirms_part_size(md5, expected) => false,
        // The part size of this multipart upload was guessed, so only a match would prove anything.
        Some(md5) if md5.certainty() == Certainty::Guessed => !shared.checksums.has_mismatched(file.id()),
        Some(_) => true,
        // The store may yet report an MD5, unless it has already answered.
        None => !shared.checksums.is_answered(file),
    };
    may_have_md5 && is_loading(shared, file, states)
}

/// Whether a file is incomplete, and all of its bytes can be expected to arrive.
fn is_loading(shared: &FetchContext, file: &File, states: &[FileState]) -> bool {
    !file.is_complete()
        && matches!(states.get(file.id().index()), Some(FileState::Loading))
        && !shared.checksums.unavailable.with(|files| files.contains(&file.id()))
}

/// Stops comparing the ETags of `file` and of all files like it.
fn ignore_all(shared: &FetchContext, file: &File) {
    // `ignore_md5` returns true only for its first call on a file. Concurrent callers visit the files in the same
    // order, so only one caller gets true for the first file. That caller logs the warning.
    let mut is_first_caller = None;
    for other in files_with_similar_etag(shared, file) {
        let is_first_call = other.ignore_md5();
        is_first_caller.get_or_insert(is_first_call);
    }

    if is_first_caller == Some(true) {
        tracing::warn!(
            event = "etag_is_no_md5",
            object = file.object().key,
            "two downloads of the object gave the same bytes, but their MD5 is not the ETag, and no other \
             file's ETag is its MD5; files of this source that have no other checksum are not verified"
        );
    }
}

/// Stops comparing the MD5 of a file from a multipart upload whose part size was guessed, and logs a warning.
fn ignore_guess(file: &File) {
    file.ignore_md5();
    tracing::warn!(
        event = "etag_is_no_md5",
        object = file.object().key,
        "two downloads of the object gave the same bytes, but their multipart MD5 with a common part size \
         is not the ETag; the store does not report the part size, so the file is not verified"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use ossc_base::Algorithm;

    #[test]
    fn only_many_parts_rule_out_other_round_part_sizes() {
        for (size_mib, part_mib, has_other) in
            [(20, 8, true), (120, 50, true), (4800, 8, false), (4800, 15, false)]
        {
            let part_size = NonZeroU64::new(part_mib << 20).unwrap();
            let guess =
                Digest::new(Algorithm::Md5, &[0; 16]).unwrap().by_parts(part_size, Certainty::Guessed);
            assert_eq!(has_other_round_part_size(&guess, size_mib << 20), has_other, "{size_mib} MiB");
        }
    }
}
