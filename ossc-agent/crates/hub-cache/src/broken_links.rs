//! Tells which links of a hub's cache lead to no file.

use std::path::Path;

use nix::errno::Errno;

use super::folder::Folder;
use super::paths::SNAPSHOTS;

/// Whether the snapshot of a commit has a link that leads to no file.
pub(super) fn has_broken_link(folder: &Folder, commit: &str) -> bool {
    let Ok(snapshot) = folder.find(&Path::new(SNAPSHOTS).join(commit)) else { return false };

    let mut is_found = false;
    let walked = snapshot.walk(Path::new(""), &mut |parent, name, _| {
        is_found |= !leads_to_file(&parent.path_of(name));
        Ok(())
    });
    walked.is_ok() && is_found
}

/// Whether a path leads to a file, or to the placeholder of a file that is still being loaded.
pub(super) fn leads_to_file(path: &Path) -> bool {
    match path.metadata() {
        Ok(_) => true,
        // Some placeholders are links that lead to themselves. Release 0.6 creates such links, and so does the keeper.
        Err(error) if error.raw_os_error() == Some(Errno::ELOOP as i32) => true,
        Err(_) => ossc_modeldir::leads_to_placeholder(path),
    }
}
