//! Selects the objects of the model from a bucket listing.
//!
//! A bucket often holds more than the model. The selection leaves out, and logs:
//!
//! - *Folder markers*. A bucket has no real folders, so some tools create an empty object to stand for one.
//! - Files that tools keep next to a model, and files that the patterns of `--include` and `--exclude` rule out.
//!
//! An object whose name cannot be a file name stays, because the model would be incomplete without it. The download
//! then fails in the crate `modeldir`, with an error that names the object.
//!
//! Empty files such as `.keep` are treated like any other file. They cost nothing, and a copy without them would differ
//! from the bucket.

use super::listed::ListedObject;
use super::patterns::{FilterResult, ObjectFilter};
use crate::error::{Error, Result, sanitize_for_log};
use ossc_base::{ByteSize, Object, validate_object_name};

/// Suffix with which Hadoop's clients mark a folder.
const HADOOP_MARKER: &str = "_$folder$";
/// Maximum number of names in one log line.
const MAX_LOGGED_NAMES: usize = 5;

/// Objects that are left out for the same reason.
#[derive(Debug, Default)]
pub(crate) struct SkippedObjects {
    /// The names of the first objects, for the log.
    names: Vec<String>,
    /// The number of objects.
    pub(crate) objects: usize,
    pub(crate) bytes: u64,
}

impl SkippedObjects {
    pub(crate) fn add(&mut self, listed: &ListedObject) {
        self.objects += 1;
        self.bytes = self.bytes.saturating_add(listed.object.size);
        if self.names.len() < MAX_LOGGED_NAMES {
            self.names.push(sanitize_for_log(&listed.object.name));
        }
    }

    pub(crate) fn summary(&self) -> String {
        summarize_names(&self.names, self.objects)
    }
}

/// The objects that a selection leaves out, grouped by the reason.
#[derive(Default)]
struct Skipped {
    folders: SkippedObjects,
    tool_files: SkippedObjects,
    excluded: SkippedObjects,
}

impl Skipped {
    /// Logs one line for each reason that applies.
    fn log(&self) {
        let Self { folders, tool_files, excluded } = self;

        if folders.objects > 0 {
            tracing::info!(
                event = "folder_markers_skipped",
                objects = folders.summary(),
                "skipped empty objects that only mark folders; the files in the folders are loaded"
            );
        }
        if tool_files.objects > 0 {
            tracing::info!(
            event = "tool_files_skipped",
            objects = tool_files.objects,
            bytes = %ByteSize(tool_files.bytes),
            names = tool_files.summary(),
            "skipped files that tools keep next to a model; hint: to load one, name it with --include"
            );
        }
        if excluded.objects > 0 {
            let bytes = ByteSize(excluded.bytes);
            tracing::info!(
            event = "objects_excluded",
            objects = excluded.objects,
            %bytes,
            "objects excluded by --include and --exclude"
            );
        }
    }
}

/// Formats a list of names for a log line, such as "a, b and 3 more". `first` holds the first names, and `count` is the
/// total number.
#[must_use]
pub fn summarize_names(first: &[String], count: usize) -> String {
    let names = first.iter().take(MAX_LOGGED_NAMES).cloned().collect::<Vec<_>>().join(", ");
    match count.saturating_sub(MAX_LOGGED_NAMES) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

/// The objects of a model, and the objects that the patterns excluded.
pub(crate) type Selection = (Vec<ListedObject>, Vec<Object>);

/// Like [`select_model_objects`], but fails if the listing of `url` contains objects and all of them are excluded.
pub(crate) fn select_some(
    listed: Vec<ListedObject>,
    patterns: &ObjectFilter,
    url: &str,
) -> Result<Selection> {
    let count = listed.len();
    let (chosen, excluded) = select_model_objects(listed, patterns);
    if chosen.is_empty() && count > 0 {
        // `name_start` is set for a model that is split into a series of files. ossc itself made the pattern for the
        // series, so do not blame the user's options. The empty selection means that the series does not exist.
        if !patterns.name_start.is_empty() {
            return Ok(Selection::default());
        }
        return Err(Error::AllExcluded { target: url.to_owned(), count });
    }
    Ok((chosen, excluded))
}

/// Selects the objects of the model, and also returns the objects that the patterns excluded. `listed` must be sorted
/// by key.
fn select_model_objects(listed: Vec<ListedObject>, patterns: &ObjectFilter) -> Selection {
    // Both checks search the whole listing, so make them before the loop below consumes the listing.
    let roles: Vec<_> = listed
        .iter()
        .map(|entry| (has_children(&listed, &entry.object.name), is_redundant_hadoop_marker(&listed, entry)))
        .collect();

    let mut skipped = Skipped::default();
    let mut matched_patterns = patterns.no_matches();
    let mut chosen = Vec::with_capacity(listed.len());
    let mut excluded_objects = Vec::new();
    for (mut entry, (is_parent, is_redundant_marker)) in listed.into_iter().zip(roles) {
        if is_redundant_marker {
            continue;
        }
        // A marker of Hadoop that gets this far stands for an empty folder. Rename `NAME_$folder$` to the usual
        // `NAME/`.
        if entry.is_empty()
            && let Some(folder) = entry.object.name.strip_suffix(HADOOP_MARKER)
        {
            entry.object.name = format!("{folder}/");
        }
        // An empty object with the name of a folder only marks that folder. A marker such as `a//` has no folder to create.
        let folder = entry.object.name.strip_suffix('/');
        let marks_no_folder = folder.is_some_and(|folder| validate_object_name(folder).is_err());
        if entry.is_empty() && (is_parent || marks_no_folder) {
            skipped.folders.add(&entry);
            continue;
        }

        match patterns.classify(&entry.object.name, &mut matched_patterns) {
            FilterResult::Included => chosen.push(entry),
            FilterResult::DefaultExcluded => {
                skipped.tool_files.add(&entry);
                excluded_objects.push(entry.object);
            }
            FilterResult::Excluded => {
                skipped.excluded.add(&entry);
                excluded_objects.push(entry.object);
            }
        }
    }

    skipped.log();
    for pattern in patterns.unmatched(&matched_patterns) {
        tracing::warn!(
            event = "pattern_unmatched",
            pattern,
            "the pattern of --include or --exclude matches no object; hint: check its spelling"
        );
    }
    (chosen, excluded_objects)
}

/// Whether the listing contains objects below `name`, so that `name` acts as a folder.
fn has_children(sorted: &[ListedObject], name: &str) -> bool {
    if name.ends_with('/') {
        return false;
    }
    let folder = format!("{name}/");
    // The listing is sorted, so only the first name that does not sort before `folder` needs to be checked.
    let first = sorted.partition_point(|entry| entry.object.name < folder);
    sorted.get(first).is_some_and(|entry| entry.object.name.starts_with(&folder))
}

/// Whether the object is a redundant folder marker of Hadoop. A marker is redundant if its folder is the root or
/// contains objects, because the folder then exists anyway.
fn is_redundant_hadoop_marker(sorted: &[ListedObject], entry: &ListedObject) -> bool {
    let Some(folder) = entry.object.name.strip_suffix(HADOOP_MARKER) else { return false };
    entry.is_empty() && (folder.is_empty() || has_children(sorted, folder))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::SystemTime;

    use super::*;
    use ossc_base::{ETag, Object};

    pub(crate) fn listed(name: &str, size: u64) -> ListedObject {
        let object = Object {
            key: format!("m/{name}"),
            name: name.to_owned(),
            size,
            etag: ETag::new("x"),
            modified: SystemTime::UNIX_EPOCH,
            digest: None,
            polynomial: ossc_base::Polynomial::Xz,
            source: ossc_base::SourceId::default(),
        };
        ListedObject { object, is_symlink: false, is_archived: false }
    }

    fn chosen(names: &[(&str, u64)]) -> Vec<String> {
        let mut all: Vec<_> = names.iter().map(|(name, size)| listed(name, *size)).collect();
        all.sort_by(|a, b| a.object.key.cmp(&b.object.key));
        let (chosen, _) = select_model_objects(all, &ObjectFilter::new(&[], &[]).unwrap());
        chosen.into_iter().map(|one| one.object.name).collect()
    }

    #[test]
    fn directory_markers_of_every_form_are_recognized() {
        let all = [
            ("a", 0),
            ("a-b", 1),
            ("a/x", 1),
            ("b_$folder$", 0),
            ("b/x", 1),
            ("c_$folder$", 0),
            ("d/", 0),
            ("e", 0),
        ];
        assert_eq!(chosen(&all), ["a-b", "a/x", "b/x", "c/", "d/", "e"]);
        // An object with content is not a marker, and an empty file stays a file.
        assert_eq!(chosen(&[("x_$folder$", 3), (".keep", 0)]), [".keep", "x_$folder$"]);
    }

    #[test]
    fn an_invalid_key_is_kept_unless_it_only_marks_a_folder() {
        let long = "x".repeat(256);
        for odd in ["/a.txt", "a//b", "../up", "a/./b", "nul\0", &long, "folder/", "z/x"] {
            assert_eq!(chosen(&[(odd, 1), ("z", 1)]).len(), 2, "{odd:?}");
        }
        assert_eq!(chosen(&[("/", 0), ("a//", 0), ("z", 1)]), ["z"]);
    }
}
