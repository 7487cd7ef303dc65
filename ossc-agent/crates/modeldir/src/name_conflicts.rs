//! Frees a name that changes between file and folder in an update.
//!
//! The new files need their folders from the start, so such files of the old version are hidden before the others.

use std::collections::HashSet;
use std::sync::Arc;

use super::error::Error;
use super::object_path::ObjectPath;
use super::ready_file::{Identity, ReadyRecord};
use super::recover::{Validity, validate};
use super::rename::{Directories, VisibleFile};
use super::rollback::Rollback;
use super::state_dir::Records;

/// Hides the complete, unedited files that `may_go` and that are in the way of these names.
pub(super) fn resolve<'a>(
    directories: &Arc<Directories>,
    listed: impl Iterator<Item = &'a ObjectPath> + Clone,
    (records, cache_epoch): (&Records, &str),
    may_go: impl Fn(&ReadyRecord) -> bool,
    rollback: &mut Rollback,
) -> Result<(), Error> {
    let Directories { model, state } = &**directories;
    let files: HashSet<&str> = listed.clone().map(ObjectPath::as_str).collect();
    let folders: HashSet<&str> = listed.flat_map(ObjectPath::ancestors).collect();
    let conflicts = |record: &&ReadyRecord| {
        folders.contains(record.name.as_str()) || record.name.ancestors().any(|above| files.contains(above))
    };
    for record in records.by_hash.values().filter(conflicts).filter(|record| may_go(record)) {
        let entry = model.find(&record.name).ok().flatten();
        if let Some(entry) = entry.filter(|it| validate(record, &it.stat, cache_epoch) == Validity::Complete)
        {
            state.write_earlier(record)?;
            let former = VisibleFile { identity: Identity::of(&entry.stat), is_edited: false };
            if directories.withdraw(&record.name, former)?.is_some() {
                let (directories, name) = (Arc::clone(directories), record.name.clone());
                rollback.push(move || {
                    directories.show_backup(&name, former.identity).map_err(std::io::Error::other)
                });
            }
        }
    }
    for name in
        records.by_hash.values().flat_map(|record| record.name.ancestors()).filter(|it| files.contains(it))
    {
        if let Ok(name) = ObjectPath::new(name, model.path_len()) {
            model.remove_empty_folders(&name);
        }
    }
    Ok(())
}
