//! Finds the files whose readers some process may block through fanotify.
//!
//! To block readers, a process puts a fanotify mark on the file's inode, and requests permission events in that mark.
//! For example, the ossc agent marks the files that it is still downloading. A trace checks for such marks, to decide
//! whether it must measure how long calls are blocked.

use std::collections::HashSet;
use std::os::fd::AsFd;

use ossc_common::Inode;

use super::inode;
use ossc_sys::procfs::{self, FanotifyMark, MarkedObject};

/// `FAN_ACCESS_PERM` and `FAN_PRE_ACCESS` (include/uapi/linux/fanotify.h).
const PERMISSION_EVENTS: u64 = 0x2_0000 | 0x10_0000;

/// The inodes for which any process requests permission events.
///
/// A mark is missed if this user may not read the descriptors of the mark's process in /proc.
#[derive(Debug, Default)]
pub struct PermissionMarks(HashSet<Inode>);

impl PermissionMarks {
    /// Searches /proc for the marked inodes.
    #[must_use]
    pub fn find() -> Self {
        let processes = procfs::process_ids().unwrap_or_default().into_iter();
        let marks = processes.flat_map(procfs::fanotify_groups).flat_map(|group| group.marks);
        Self(marks.filter_map(|mark| inode_of(&mark)).collect())
    }

    /// Whether the readers of any of these files may be blocked.
    #[must_use]
    pub fn contains_any(&self, files: impl IntoIterator<Item = impl AsFd>) -> bool {
        // Without any marks, there is no need to examine the files.
        if self.0.is_empty() {
            return false;
        }

        let mut inodes = files.into_iter().filter_map(|file| inode::of(file.as_fd()).ok());
        inodes.any(|inode| self.0.contains(&inode))
    }
}

/// The marked inode, if the mark requests permission events.
fn inode_of(mark: &FanotifyMark) -> Option<Inode> {
    match mark.object {
        MarkedObject::Inode { device, number } if mark.mask & PERMISSION_EVENTS != 0 => {
            Some(Inode::new(device, number))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_that_hold_readers_are_told_from_others() {
        let object = MarkedObject::Inode { device: 0xfe0_0000, number: 0x4f261 };
        let inode = |object, mask| inode_of(&FanotifyMark { object, mask });
        assert_eq!(inode(object, 0x10_0000), Some(Inode::new(0xfe0_0000, 0x4f261)));
        assert_eq!(inode(object, 0x3b), None);
        assert_eq!(inode(MarkedObject::Mount, 0x10_0000), None);
    }
}
