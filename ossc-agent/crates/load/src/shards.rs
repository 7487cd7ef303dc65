//! Detects that the source of a model lacks some of the model's weight files.
//!
//! Shards can be missing from the source, for example while an upload to a bucket is still running. Both the index and
//! the numbers in the file names reveal such a *gap*.
//!
//! The module `update` looks for gaps before every load.

use std::collections::{BTreeSet, HashMap};

use crate::listing::Listing;
use ossc_base::Object;
use ossc_base::text::escape_control;
use ossc_formats::index::shards_of;
use ossc_formats::{is_named_like_weights, series_of, split_folder};
use ossc_origin::summarize_names;
use ossc_spec::LoadSpec;

/// Paths of files.
pub(super) type Names = BTreeSet<String>;

/// The shards that an index names, but that do not exist.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Gap {
    /// The description of the missing shards, for messages.
    pub(super) description: String,
    /// Whether all of the index's shards are missing, while the folder has other weights. The model was then probably
    /// converted to another format, and the old index is harmless.
    pub(super) has_other_weights: bool,
}

/// Whether the user's URLs name single files rather than folders.
///
/// The listing then omits the other files of the folder, so it cannot show whether shards are missing.
pub(super) fn names_objects(spec: &LoadSpec, listing: &Listing) -> bool {
    let is_named = |object: &Object| spec.sources.iter().any(|source| source.prefix == object.key);
    listing.hub.is_none() && listing.objects.iter().all(is_named)
}

/// Whether an object has been uploaded. An empty weights file counts as not uploaded, because some uploaders create an
/// empty object before they send its bytes.
pub(super) fn is_uploaded(object: &&Object) -> bool {
    object.size > 0 || !is_named_like_weights(&object.name)
}

/// Whether the folder contains the model as one unsplit file, such as `model.safetensors`. Engines prefer that file to
/// the index.
pub(super) fn has_unsplit_file(index: &str, names: &Names) -> bool {
    index.rsplit_once(".index.").is_some_and(|(unsplit, _)| names.contains(unsplit))
}

/// Finds the shards of an index that are not in `names`.
///
/// Returns `None` if no shard is missing, or if the folder also has the model as one unsplit file.
pub(super) fn find_gap(index: &str, bytes: &[u8], names: &Names) -> Option<Gap> {
    let shards = shards_of(index, bytes)?;
    let missing: Vec<_> = shards.difference(names).cloned().collect();
    if missing.is_empty() || has_unsplit_file(index, names) {
        return None;
    }

    let description = format!("{index} lists missing shards: {}", summarize_names(&missing, missing.len()));
    let is_beside_index = |name: &str| split_folder(name).0 == split_folder(index).0;
    let has_weights = names.iter().any(|name| is_beside_index(name) && is_named_like_weights(name));
    Some(Gap {
        description: escape_control(&description),
        has_other_weights: missing.len() == shards.len() && has_weights,
    })
}

/// Finds a gap in numbered shards, and describes it.
///
/// A name such as `model-00001-of-00003.gguf` says that its series has 3 shards. There is a gap if `names`, the files
/// of the source, has fewer shards of that series. Only the series of the `listed` files are checked. The `indexed`
/// files are skipped, because [`find_gap`] checks them against their index.
pub(super) fn find_numbering_gap<'a>(
    listed: impl Iterator<Item = &'a String>,
    names: &Names,
    indexed: &Names,
) -> Option<String> {
    let mut shards_per_series = HashMap::<_, usize>::new();
    for series in names.iter().filter_map(|name| series_of(name)) {
        *shards_per_series.entry(series).or_default() += 1;
    }

    listed.filter(|name| is_named_like_weights(name) && !indexed.contains(*name)).find_map(|name| {
        let series = series_of(name)?;
        let count = series.count;
        let found = *shards_per_series.get(&series)?;
        if found >= count {
            return None;
        }
        Some(escape_control(&format!("{name} is one of {count} shards, and only {found} of them exist")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Names {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn an_index_counts_unless_other_weights_stand_in_for_it() {
        let index = br#"{"weight_map": {"a": "m-1.bin", "b": "./m-2.bin", "c": "m-2.bin", "d": "../x.bin"}}"#;
        for (found, has_other_weights) in [
            ("d/m-1.bin d/m-2.bin", None),
            ("d/m.bin d/m-1.bin", None),
            ("d/m-1.bin m-2.bin", Some(false)),
            ("d/m-1.bin d/other.safetensors", Some(false)),
            ("d/training_args.bin other.safetensors", Some(false)),
            ("d/other.safetensors", Some(true)),
        ] {
            let gap = find_gap("d/m.bin.index.json", index, &names(found));
            assert_eq!(gap.map(|gap| gap.has_other_weights), has_other_weights, "{found}");
        }
        assert_eq!(find_gap("search.index.json", b"[1]", &Names::new()), None);
    }
}
