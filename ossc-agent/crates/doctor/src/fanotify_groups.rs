//! Finds other programs that receive descriptors of opened files through fanotify(7). Most of them are virus scanners.
//!
//! Reads through such a descriptor are not held, so an incomplete model file looks like zeros to these programs.

use super::report::Check;
use ossc_sys::procfs::{self, FanotifyGroup, FanotifyMark, MarkedObject};

const NAME: &str = "scanners";
/// `FAN_REPORT_FID`, `FAN_REPORT_DIR_FID` and `FAN_REPORT_NAME`: events without a descriptor.
const FID_FLAGS: u32 = 0xe00;
/// `FAN_EVENT_ON_CHILD`: the mark of a directory applies to its files, too. The agent's own marks are on single files.
const FAN_EVENT_ON_CHILD: u64 = 0x0800_0000;

pub(super) fn check() -> Check {
    let found = processes_with_groups();
    if found.is_empty() {
        return Check::ok(NAME, "no other program receives opened files");
    }
    let advice = "a virus scanner sees zeros in incomplete model files, and accepts them: exempt the model directory, \
                  and scan it after the load (docs/concepts/security.md)";
    Check::warn(NAME, format!("programs with fanotify marks: {}", found.join(", ")), advice)
}

/// Processes with such a group, by name and pid.
fn processes_with_groups() -> Vec<String> {
    let processes = procfs::process_ids().unwrap_or_default().into_iter();
    let found = processes.filter(|pid| procfs::fanotify_groups(*pid).iter().any(reports_descriptors));
    found.map(|pid| format!("{} ({pid})", procfs::name_of(pid).unwrap_or_default())).collect()
}

/// Whether the group receives descriptors of all files in a directory, mount or file system.
fn reports_descriptors(group: &FanotifyGroup) -> bool {
    let is_wide = |mark: &FanotifyMark| {
        matches!(mark.object, MarkedObject::Mount | MarkedObject::FileSystem)
            || mark.mask & FAN_EVENT_ON_CHILD != 0
    };
    group.flags & FID_FLAGS == 0 && group.marks.iter().any(is_wide)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scanners_are_told_from_agents_and_from_watchers_of_names() {
        let inode = MarkedObject::Inode { device: 0x80_0013, number: 0x4f969 };
        let mark = |object, mask| vec![FanotifyMark { object, mask }];
        for (flags, marks, expected) in [
            (0x4, mark(MarkedObject::Mount, 0x1_0000), true),
            (0x4, mark(MarkedObject::FileSystem, 0x1_0000), true),
            (0x4, mark(inode, 0x801_0000), true),
            (0x38, mark(inode, 0x11_0000), false),
            (0xe00, mark(MarkedObject::Mount, 0x1_0000), false),
            (0x4, Vec::new(), false),
        ] {
            let group = FanotifyGroup { flags, marks };
            assert_eq!(reports_descriptors(&group), expected, "{group:?}");
        }
    }
}
