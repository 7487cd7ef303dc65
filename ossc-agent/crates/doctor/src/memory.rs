//! Checks, for `ossc-agent doctor`, whether the model fits into this machine's memory.
//!
//! The agent writes the files through the page cache, and programs read them from there. Bytes that do not fit must be
//! read from the disk again, which is slow. The page cache is charged to the cgroup of the writer, so the memory limit
//! of the agent's cgroup matters too.

use std::path::PathBuf;

use super::report::Check;
use ossc_base::ByteSize;
use ossc_sys::memory;

/// The smallest dirty limit that causes no warning.
///
/// The *dirty limit* is how many written bytes the page cache accepts before writers must wait for the disk. A disk
/// that writes 1 GB/s stores this amount within a few seconds.
const GOOD_DIRTY_BYTES: u64 = 1 << 30;

/// Checks the available memory, the dirty limit and the cgroup's limit.
///
/// `model_bytes` is `None` if the model could not be listed. The limits are then reported without a comparison.
pub(super) fn checks(model_bytes: Option<u64>) -> Vec<Check> {
    let mut checks = Vec::new();
    if let Some(available) = memory::available_bytes() {
        checks.push(available_memory(available, model_bytes));
    }
    if let Some(limit) = memory::dirty_limit() {
        checks.push(dirty_limit(limit, model_bytes));
    }
    checks.push(cgroup_limit(memory::cgroup_limit(), model_bytes));
    checks
}

fn available_memory(available: u64, model_bytes: Option<u64>) -> Check {
    let seen = format!("{} available", ByteSize(available));
    let Some(model_bytes) = model_bytes else { return Check::ok("memory", seen) };

    let seen = format!("{seen} for a model of {}", ByteSize(model_bytes));
    if available >= model_bytes {
        return Check::ok("memory", seen);
    }
    let advice = "use a larger instance: what does not fit into the page cache is read from the disk again, at the \
                  speed of the disk";
    Check::warn("memory", seen, advice)
}

fn dirty_limit(limit: u64, model_bytes: Option<u64>) -> Check {
    let seen = format!("up to {} may wait to be written to disk", ByteSize(limit));
    let is_model_larger = model_bytes.is_some_and(|bytes| bytes > limit);
    if is_model_larger && limit < GOOD_DIRTY_BYTES {
        return Check::warn(
            "dirty limit",
            seen,
            "raise vm.dirty_bytes: a disk slower than the network will delay the load",
        );
    }
    Check::ok("dirty limit", seen)
}

/// Checks the memory limit of the cgroup. `limit` has the path of the file that sets the limit, and the bytes.
fn cgroup_limit(limit: Option<(PathBuf, u64)>, model_bytes: Option<u64>) -> Check {
    match (limit, model_bytes) {
        (Some((file, limit)), Some(model_bytes)) if limit < model_bytes => Check::warn(
            "memory of the cgroup",
            format!(
                "{} allows {}, but the model has {}",
                file.display(),
                ByteSize(limit),
                ByteSize(model_bytes)
            ),
            "raise MemoryMax= and MemoryHigh= (or the limit of the pod): the page cache is charged to the process that fills it",
        ),
        (Some((file, limit)), _) => {
            Check::ok("memory of the cgroup", format!("{} in {}", ByteSize(limit), file.display()))
        }
        (None, _) => Check::ok("memory of the cgroup", "not limited"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::Verdict;
    use super::*;

    #[test]
    fn less_memory_than_model_is_worth_a_word() {
        assert_eq!(available_memory(5, Some(6)).verdict, Verdict::Warn);
        assert_eq!(available_memory(6, Some(6)).verdict, Verdict::Ok);
        let limit = Some((PathBuf::from("/f"), 5));
        assert_eq!(cgroup_limit(limit.clone(), Some(6)).verdict, Verdict::Warn);
        assert_eq!(cgroup_limit(limit, None).verdict, Verdict::Ok);
    }
}
