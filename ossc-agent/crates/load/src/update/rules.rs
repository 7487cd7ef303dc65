//! Decides whether the listing of a source is a whole model.
//!
//! If somebody is still uploading to a bucket, a load would give programs a broken model, perhaps in place of the working
//! one on the disk, the *loaded* version.
//!
//! Apart from that, the local model must follow the source, whose sizes, formats and folders may change in any way. So
//! a listing is refused only on proof. This module does no I/O. The module `truncated` looks for the one proof that
//! requires reading the weights.
//!
//! Other tools use the file names of an [index](ossc_formats::index) for other formats, so an unparsable index is proof
//! only if it replaces a parsable index.
//!
//! Four more rules keep a valid listing from being refused:
//!
//! - Only the model is examined, and not a checkpoint in a folder beside its files ([`ModelDepth`]).
//! - Files that the user's include and exclude patterns leave out count as present, but are not examined for faults.
//! - Missing shards prove nothing if the index's folder also has the model as a single file.
//! - A new file of an unknown kind counts as possible weights in another format.

use std::collections::BTreeMap;

use crate::shards::{Names, find_gap, find_numbering_gap, has_unsplit_file};
use ossc_formats::index::{components_of, is_any_index, is_pipeline_index, is_readable_index, shards_of};
use ossc_formats::{
    FileRole, index_name, is_named_like_weights, is_surely_weights, is_weights, may_be_weights, split_folder,
    unsharded_name,
};

/// The start of a Git LFS pointer file (see its specification).
const POINTER: &[u8] = b"version https://git-lfs";

/// Paths of files with their sizes.
type Sizes = BTreeMap<String, u64>;

/// The number of folders in the path of the model's deepest file.
///
/// The model is where the topmost weights or indexes are, and a pipeline has its components one folder deeper. Anything
/// below, such as `checkpoint-500/`, is not what the user has asked for.
#[derive(Debug, Clone, Copy)]
pub(super) struct ModelDepth(usize);

impl ModelDepth {
    /// Finds the model among these files.
    pub(super) fn of(files: &Sizes) -> Self {
        let parts = files.iter().filter(|(name, size)| is_weights(name, **size) || is_any_index(name));
        let top = parts.map(|(name, _)| depth_of(name)).min().unwrap_or(0);

        let is_pipeline = files.keys().any(|name| is_pipeline_index(name) && depth_of(name) == top);
        Self(top + usize::from(is_pipeline))
    }

    /// Whether this file is a part of the model.
    pub(super) fn contains(self, name: &str) -> bool {
        depth_of(name) <= self.0
    }
}

fn depth_of(name: &str) -> usize {
    name.matches('/').count()
}

/// What a load would change.
#[derive(Debug, Default)]
pub(super) struct Update {
    /// The files of the loaded version.
    pub(super) loaded: Sizes,
    /// The files of the new version.
    pub(super) listed: Sizes,
    /// The files of the new version that are new or have changed.
    pub(super) fetched: Names,
    /// Files of the source that the user's include and exclude patterns leave out.
    pub(super) excluded: Sizes,
    /// Loaded files that stay although they are not listed, such as excluded files and the files of another model.
    pub(super) kept: Names,
    /// The contents of the listed indexes, and of the weights files that are small enough to be Git LFS pointers.
    pub(super) contents: BTreeMap<String, Vec<u8>>,
    /// The loaded indexes that are known to be parsable. A loaded index is examined only if an unparsable listed index
    /// would replace it (see [`Self::predecessors`]).
    pub(super) readable_before: Names,
    /// Whether each source URL names a single file instead of a folder. The listing then omits the other shards in that
    /// folder, so their absence proves nothing.
    pub(super) names_objects: bool,
    /// Whether an engine gets the folder as its model, so that weights below the loaded ones cannot replace them.
    pub(super) is_for_engine: bool,
}

impl Update {
    /// Whether the loaded version has weights that an update could destroy.
    pub(super) fn has_weights(&self) -> bool {
        any_weights(&self.loaded)
    }

    /// The loaded files that are removed, and not replaced by a file of the same name.
    pub(super) fn removed(&self) -> impl Iterator<Item = (&String, &u64)> {
        self.loaded.iter().filter(|(name, _)| !self.listed.contains_key(*name) && !self.kept.contains(*name))
    }

    /// Whether the load removes or replaces any loaded file that is not empty.
    pub(super) fn is_replacement(&self) -> bool {
        self.replaced_sizes().any(|size| size > 0)
    }

    /// The loaded files that are removed or replaced.
    pub(super) fn replaced(&self) -> impl Iterator<Item = (&String, &u64)> {
        self.removed().chain(self.loaded.iter().filter(|(name, _)| self.fetched.contains(*name)))
    }

    /// The sizes of the loaded files that are removed or replaced.
    pub(super) fn replaced_sizes(&self) -> impl Iterator<Item = u64> {
        self.replaced().map(|(_, size)| *size)
    }

    /// The listed indexes that cannot be parsed.
    pub(super) fn unreadable_indexes(&self) -> impl Iterator<Item = &String> {
        self.contents
            .iter()
            .filter(|(name, bytes)| is_any_index(name) && !is_readable_index(name, bytes))
            .map(|(name, _)| name)
    }

    /// The loaded indexes that a listed index replaces. This is the index of the same name, or else all indexes that
    /// are removed from the same folder.
    pub(super) fn predecessors(&self, index: &str) -> Vec<&String> {
        if let Some((name, _)) = self.loaded.get_key_value(index) {
            return vec![name];
        }

        let folder = split_folder(index).0;
        self.removed()
            .map(|(name, _)| name)
            .filter(|name| split_folder(name).0 == folder && is_any_index(name))
            .collect()
    }

    /// Describes the proof that the source is not a whole model. Returns `None` if there is no such proof.
    pub(super) fn find_fault(&self) -> Option<String> {
        let present: Names =
            self.listed.keys().chain(self.excluded.keys()).chain(&self.kept).cloned().collect();
        let has_new_weights = self.fetched.iter().any(|name| is_named_like_weights(name));

        for (name, bytes) in &self.contents {
            if bytes.starts_with(POINTER) {
                return Some(format!("{name} is only a Git LFS pointer, which `git lfs pull` resolves"));
            }
            if let Some(component) = find_absent_component(name, bytes, &present) {
                return Some(format!("{name} lists a missing component: {component}"));
            }

            // A gap is a shard that an index names but the source lacks. A gap normally proves nothing if the source
            // has other weights, because those may be the whole model.
            //
            // The exception is an index that has changed although no weights have. An upload has then replaced the
            // index, but has not sent its first shard yet. The other weights are merely the old shards.
            let is_ahead_of_shards =
                self.loaded.contains_key(name) && self.fetched.contains(name) && !has_new_weights;
            let Some(gap) = find_gap(name, bytes, &present) else { continue };
            let may_be_whole = gap.has_other_weights && !is_ahead_of_shards;
            if !may_be_whole {
                return Some(gap.description);
            }
        }

        // Even without an index, a name such as `model-00001-of-00003.safetensors` tells how many shards must exist.
        if let Some(gap) = self.find_gap_in_series(&present) {
            return Some(gap);
        }

        if let Some(index) = self.find_broken_index(&present) {
            return Some(format!("{index} is empty, truncated or invalid, unlike the loaded index"));
        }
        self.find_weights_lost_without_replacement()
            .map(|name| format!("it has no weights at all, and {name} would be removed"))
    }

    /// Describes a numbered series of the model that lacks shards. An index knows better than the numbers, also one that
    /// the user has excluded.
    fn find_gap_in_series(&self, present: &Names) -> Option<String> {
        if self.names_objects {
            return None;
        }

        let model = ModelDepth::of(&self.listed);
        let has_excluded_index = |name: &str| self.excluded.contains_key(&index_name(&unsharded_name(name)));
        let shards = self.listed.keys().filter(|name| model.contains(name) && !has_excluded_index(name));
        let indexed =
            self.contents.iter().filter_map(|(name, bytes)| shards_of(name, bytes)).flatten().collect();
        find_numbering_gap(shards, present, &indexed)
    }

    /// Finds an index that cannot be parsed, and that would replace an index that can.
    ///
    /// An index does not count if `names`, the files after the update, also include the model as a single file.
    fn find_broken_index(&self, names: &Names) -> Option<&String> {
        self.unreadable_indexes()
            .filter(|index| !has_unsplit_file(index, names))
            .find(|index| self.predecessors(index).into_iter().any(|old| self.readable_before.contains(old)))
    }

    /// If the source has no weights at all, finds a loaded weights file that the update would remove. Returns `None` if
    /// the loaded files do not look like a model.
    fn find_weights_lost_without_replacement(&self) -> Option<&String> {
        // A new file of an unknown kind may be the model in another format. A name that begins with a dot does not
        // count, because uploads give such names to their unfinished files.
        let may_be_model = |(name, size): (&String, &u64)| {
            let is_ruled_out = *size == 0 || split_folder(name).1.starts_with('.');
            self.fetched.contains(name) && may_be_weights(name, *size) && !is_ruled_out
        };
        let loaded_model = ModelDepth::of(&self.loaded);
        let is_in_reach = |(name, _): &(&String, &u64)| !self.is_for_engine || loaded_model.contains(name);
        let mut offered = self.listed.iter().chain(&self.excluded).filter(is_in_reach);
        if offered.any(|(name, size)| is_weights(name, *size) || may_be_model((name, size))) {
            return None;
        }

        // The loaded files look like a model if they include a configuration, or weights in an unambiguous format.
        let has_configuration = self.loaded.keys().any(|name| FileRole::of(name) == FileRole::Configuration);
        let mut weights =
            self.removed().filter(|(name, size)| is_weights(name, **size)).map(|(name, _)| name);
        weights.find(|name| has_configuration || is_surely_weights(name))
    }
}

fn any_weights(files: &Sizes) -> bool {
    files.iter().any(|(name, size)| is_weights(name, *size))
}

/// Finds a pipeline component whose folder is empty, or holds only a configuration. `None` if `index` is not the index
/// of a pipeline.
fn find_absent_component(index: &str, bytes: &[u8], names: &Names) -> Option<String> {
    // `FileRole::Data` is any file but an index or a configuration. A name with a final slash is an empty folder.
    let is_content = |name: &&String| FileRole::of(name) == FileRole::Data && !name.ends_with('/');
    let is_absent = |component_folder: &String| {
        // The names are sorted, so the files of a folder follow each other.
        let mut files =
            names.range(component_folder.clone()..).take_while(|name| name.starts_with(component_folder));
        !files.any(|name| is_content(&name))
    };
    components_of(index, bytes)?.into_iter().find(is_absent)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Words are `NAME[:SIZE][=CONTENTS]`, and the size is 100 unless given. The contents of an index are its shards or components.
    /// In the listing, `*` in front marks a changed file, and `-` one that is left out.
    /// Among the loaded files, `+` marks one that stays. An index with the contents `empty` has no bytes.
    fn update(loaded: &str, listed: &str) -> Update {
        let parse = |word: &str| {
            let (word, contents) =
                word.split_once('=').map_or((word, None), |(word, text)| (word, Some(text)));
            let (name, size) = word.split_once(':').unwrap_or((word, "100"));
            let bytes = contents.map(|text| match text {
                "lfs" => b"version https://git-lfs.github.com/spec/v1\n".to_vec(),
                "empty" => Vec::new(),
                components if name.ends_with(ossc_formats::PIPELINE_INDEX) => {
                    let mut map = serde_json::json!({"_class_name": ["a", "B"], "checker": [null, null]});
                    components
                        .split(',')
                        .for_each(|key| map[key] = serde_json::json!(["diffusers", "Model"]));
                    map.to_string().into_bytes()
                }
                shards => {
                    let map: BTreeMap<_, _> = shards.split(',').zip(shards.split(',')).collect();
                    serde_json::json!({"weight_map": map}).to_string().into_bytes()
                }
            });
            (name.trim_start_matches(['*', '-', '+']).to_owned(), size.parse::<u64>().unwrap(), bytes)
        };
        let mut update = Update::default();
        for word in loaded.split_whitespace() {
            let (name, size, bytes) = parse(word);
            if bytes.is_some_and(|bytes| is_readable_index(&name, &bytes)) {
                update.readable_before.insert(name.clone());
            }
            update.kept.extend(word.starts_with('+').then(|| name.clone()));
            update.loaded.insert(name, size);
        }
        for word in listed.split_whitespace() {
            let (name, size, bytes) = parse(word);
            if word.starts_with('-') {
                update.excluded.insert(name, size);
                continue;
            }
            if word.starts_with('*') || !update.loaded.contains_key(&name) {
                update.fetched.insert(name.clone());
            }
            update.contents.extend(bytes.map(|bytes| (name.clone(), bytes)));
            update.listed.insert(name, size);
        }
        update
    }

    const SINGLE: &str = "config.json m.safetensors";
    const SHARDS: &str = "config.json m.bin.index.json m-1-of-2.bin m-2-of-2.bin";
    const PIPELINE: &str = "model_index.json unet/m.safetensors vae/m.safetensors";

    #[test]
    fn a_source_that_is_provably_not_whole_is_refused() {
        for (loaded, listed, words) in [
            ("", "config.json m-1-of-3.bin m-2-of-3.bin", "only 2 of them"),
            ("", "README.md q8/m-1-of-2.gguf -q4.gguf", "only 1 of them"),
            ("", "model_index.json=unet unet/m-1-of-2.bin", "only 1 of them"),
            ("", "m.bin.index.json=a.bin,b.bin a.bin", "missing shards: b.bin"),
            ("", "config.json m.safetensors=lfs", "git lfs pull"),
            ("m-1-of-3.gguf", "m-1-of-3.gguf m-2-of-3.gguf", "only 2 of them"),
            (SINGLE, "README.md", "no weights at all"),
            (SINGLE, "*config.json rng_state.pth optimizer.pt:200", "no weights at all"),
            (SINGLE, "config.json tokenizer.model LICENSE m.plan:0 .m.safetensors.x7Qz", "no weights at all"),
            (SINGLE, "config.json scheduler.pt scaler.pt", "no weights at all"),
            ("m.onnx vocab.spm", "vocab.spm", "no weights at all"),
            ("m.nemo", "README.md", "no weights at all"),
            ("prompt-optimizer.gguf", "README.md", "no weights at all"),
            ("config.json m.engine", "*config.json", "no weights at all"),
            ("config.json m.unknown:100000000", "README.md", "no weights at all"),
            ("m.gguf +other.gguf", "README.md", "m.gguf would be removed"),
            (SINGLE, "q-1-of-3.gguf q-2-of-3.gguf", "only 2 of them"),
            ("m-1-of-2.gguf m-2-of-2.gguf", "m-1-of-2.gguf", "only 1 of them"),
            (SHARDS, "*config.json m.bin.index.json m-1-of-2.bin m-2-of-2.bin m-2-of-3.bin", "one of 3"),
            (SINGLE, "config.json *m.safetensors=lfs", "git lfs pull"),
            (
                SHARDS,
                "config.json m.bin.index.json=m-1-of-2.bin,m-2-of-2.bin *m-1-of-2.bin",
                "missing shards: m-2",
            ),
            (
                SHARDS,
                "config.json *m.bin.index.json=m-1-of-1.bin m-1-of-2.bin m-2-of-2.bin",
                "missing shards: m-1",
            ),
            (PIPELINE, "model_index.json=unet,vae unet/m.safetensors vae/:0", "missing component: vae/"),
            (
                PIPELINE,
                "model_index.json=unet,vae unet/m.safetensors vae/config.json",
                "missing component: vae/",
            ),
        ] {
            let fault = update(loaded, listed).find_fault();
            assert!(fault.as_ref().is_some_and(|it| it.contains(words)), "{loaded} -> {listed}: {fault:?}");
        }
    }

    #[test]
    fn any_other_source_is_mirrored() {
        for (loaded, listed) in [
            (SINGLE, "*config.json *m.safetensors:1"),
            (SINGLE, "q4.gguf:1"),
            ("1/model.onnx config.pbtxt", "1/model.plan config.pbtxt"),
            ("m.onnx", "m.keras"),
            (SINGLE, "config.json m.nemo"),
            ("m.onnx m.pkl", "*m.pkl"),
            ("model.onnx", "model.json"),
            (SINGLE, "*config.json m.unknown:100000000"),
            (SINGLE, "*config.json -q4.gguf"),
            (SHARDS, "config.json m-1-of-2.bin m-2-of-2.bin"),
            (SHARDS, "config.json *m.bin.index.json=m-1-of-2.bin,m-2-of-2.bin *m-1-of-2.bin -m-2-of-2.bin"),
            (PIPELINE, "*model_index.json=unet unet/m.safetensors"),
            (PIPELINE, "model_index.json=unet,vae *unet/m.safetensors -vae/m.safetensors"),
            ("m.bin tokenizer.json original/m.pth checkpoint-1/m.bin", "*m.bin checkpoint-2/m.bin"),
            ("m-1-of-2.gguf +m-2-of-2.gguf", "*m-1-of-2.gguf"),
            ("+config.json +m.safetensors README.md", "*README.md"),
            // The index is stale, or knows better than the numbers.
            (SHARDS, "config.json *m.bin.index.json=m-1-of-2.bin,m-2-of-2.bin m.bin"),
            (SHARDS, "config.json *m.bin.index.json=m-1-of-2.bin,m-2-of-2.bin model.safetensors"),
            (SHARDS, "config.json *m.bin.index.json=m-1-of-3.bin m-1-of-3.bin"),
            // The unfinished folder is left out.
            (SINGLE, "config.json *m.safetensors -side/m.bin.index.json -side/m-1-of-2.bin"),
            // These folders are no models.
            ("a.bin b.npz", "c.so"),
            ("d-1-of-2.parquet:100000000 d-2-of-2.parquet:100000000", "d-1-of-2.parquet:100000000"),
            ("d.parquet:100000000", "e.parquet"),
            // The checkpoint is not the model.
            ("", "config.json m.safetensors checkpoint-5/m-1-of-2.safetensors"),
            ("", "model_index.json=unet unet/m.bin checkpoint-5/unet/m-1-of-2.bin"),
            // The user has excluded the index.
            ("", "-m.bin.index.json m-1-of-2.bin"),
        ] {
            assert_eq!(update(loaded, listed).find_fault(), None, "{loaded} -> {listed}");
        }
    }

    #[test]
    fn an_unreadable_index_is_proof_only_in_the_place_of_a_readable_one() {
        let readable = "m.bin.index.json=a.bin,b.bin a.bin b.bin";
        for (loaded, listed, is_refused) in [
            (readable, "*m.bin.index.json=empty *a.bin", true),
            (readable, "m.safetensors.index.json=empty a.safetensors", true),
            ("model_index.json=unet unet/m.bin", "*model_index.json=empty *unet/m.bin", true),
            ("m.bin.index.json=empty a.bin b.bin", "*m.bin.index.json=empty *a.bin", false),
            (readable, "*m.bin.index.json=empty m.bin", false),
            (readable, "m.bin.index.json=a.bin,b.bin *a.bin *b.bin search.index.json=empty", false),
            (readable, "m.bin side/m.bin.index.json=empty", false),
        ] {
            let fault = update(loaded, listed).find_fault();
            assert_eq!(fault.is_some(), is_refused, "{loaded} -> {listed}: {fault:?}");
        }
    }
}
