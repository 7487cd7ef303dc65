//! Removes a whole model from its directory, and spares the user's files.
//!
//! The caches call this when they need room, or when a version is outdated. They hold the locks that show that no
//! program uses the model. As in an update (see `start_plan`), only files go that a load has written, and that are
//! unchanged.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::dir::{all_files, is_placeholder};
use super::error::{Context, Result};
use super::model_dir::ModelDir;
use super::object_path::{ObjectPath, STATE_DIR};
use super::ready_file::{Identity, ReadyRecord};
use super::state_dir::{self, Records};
use super::verifier;
use ossc_sys::file::{FileStat, ignore_missing};

/// Removes the files that loads have written, the placeholders, the folders that become empty, and the state directory.
/// The model directory itself stays. It need not exist.
pub fn remove_loaded(model_dir: &Path) -> Result<()> {
    if !model_dir.exists() {
        return Ok(());
    }
    let model = ModelDir::open_existing(model_dir)?;
    let records = state_dir::read_unlocked(&model)?;

    let names = all_files(model_dir).filter_map(|name| model.parse_name(&name));
    let removable: Vec<_> = names.filter(|name| is_removable(&model, &records, name)).collect();
    for name in &removable {
        model.remove(name)?;
    }

    // The set sorts each folder before its subfolders.
    let names = removable.iter().chain(records.all().map(|record| &record.name));
    let folders: BTreeSet<_> = names.flat_map(ObjectPath::ancestors).collect();
    for folder in folders.into_iter().rev().filter_map(|folder| model.parse_name(folder)) {
        model.remove_if_empty(&folder);
    }

    // The records go last, so that the next call can continue an interrupted one.
    let state = model_dir.join(STATE_DIR);
    ignore_missing(fs::remove_dir_all(&state)).context("remove", &state)
}

/// The names of the files that [`remove_loaded`] would leave in this directory.
#[must_use]
pub fn user_files(model_dir: &Path) -> Vec<String> {
    let Ok(model) = ModelDir::open_existing(model_dir) else { return Vec::new() };
    let records = state_dir::read_unlocked(&model).unwrap_or_default();

    let stays =
        |name: &String| !model.parse_name(name).is_some_and(|name| is_removable(&model, &records, &name));
    all_files(model_dir).filter(stays).collect()
}

fn is_removable(model: &ModelDir, records: &Records, name: &ObjectPath) -> bool {
    let Ok(Some(entry)) = model.find(name) else { return is_placeholder(model.root(), name.as_str()) };

    let hash = name.hash();
    let mut known = [&records.by_hash, &records.earlier].into_iter().filter_map(|records| records.get(&hash));
    entry.stat.is_file && known.any(|record| !record.is_adopted && is_unchanged(model, record, &entry.stat))
}

fn is_unchanged(model: &ModelDir, record: &ReadyRecord, stat: &FileStat) -> bool {
    let Some(completion) = record.completion else { return record.identity == Identity::of(stat) };
    if stat.size != record.object.size {
        return false;
    }
    if completion.modified == stat.modified.into() {
        return true;
    }

    // A copy of the directory may have other times, so only the bytes can tell.
    let Ok(file) = model.open_read_only(&record.name) else { return false };
    let piece = |block| (&file, record.layout.range_of(block), record.object.polynomial);
    let pieces: Vec<_> = record.layout.blocks().map(piece).collect();
    let (found, _) = verifier::compute(&pieces, /* expected */ None, /* on_read */ |_, _| ());
    // `flatten` drops each block that could not be read, which makes the two sequences differ.
    found.iter().flatten().eq(&record.crcs)
}
