//! Finds the kernel locks that killed agents left, and removes those that protect nothing.

use super::report::Check;
use ossc_base::error_chain;
use ossc_bpf::lock::Leftovers;
use ossc_modeldir::STATE_DIR;

const NAME: &str = "leftover locks";

pub(super) fn check() -> Check {
    let leftovers = match Leftovers::remove_unneeded(STATE_DIR) {
        Ok(leftovers) => leftovers,
        Err(error) => {
            return Check::warn(NAME, error_chain(&error), "run `ossc-agent hide` as root on the node");
        }
    };
    let kept = leftovers.kept().map(|(lock, model_dir)| match model_dir {
        Some(model_dir) => format!("{} for {}", lock.display(), model_dir.display()),
        None => lock.display().to_string(),
    });
    let kept: Vec<_> = kept.collect();
    match (&kept[..], leftovers.removed.len()) {
        ([], 0) => Check::ok(NAME, "no killed agent has left a kernel lock"),
        ([], removed) => {
            Check::ok(NAME, format!("kernel locks removed, because their files are gone: {removed}"))
        }
        _ => Check::warn(
            NAME,
            format!("kernel locks of killed agents refuse incomplete files: {}", kept.join(", ")),
            "start these agents again, or end the readers and run `ossc-agent hide` as root on the node",
        ),
    }
}
