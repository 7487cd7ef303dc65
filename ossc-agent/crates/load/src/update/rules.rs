//! Decides whether a listing may replace the loaded version. Pure.
//!
//! The question is which weights would go, and whether they have a successor that is whole. Without evidence for that, they stay.

use std::collections::{BTreeMap, HashMap};

use crate::shards::{Names, find_gap, shards_of};
use ossc_modeldir::{FileRole, extension_of, is_weights, series_of, split_folder, unsharded_name};

/// The beginning of the text that git has in place of a large file (the specification of Git LFS).
const POINTER: &[u8] = b"version https://git-lfs";
/// Formats in which a model is converted or quantized for serving, so that it may have become smaller.
const SERVING_FORMATS: [&str; 3] = ["safetensors", "gguf", "onnx"];
/// The size that successors of another name must have, in percent: in such a format, and in that of the lost files.
const MIN_CONVERTED_PERCENT: u64 = 40;
const MIN_RENAMED_PERCENT: u64 = 90;
/// Files that engines need, and that an upload in the order of the names sends after the weights.
const TOKENIZER_FILES: [&str; 2] = ["tokenizer.json", "tokenizer_config.json"];

/// Paths of files with their sizes.
type Sizes = BTreeMap<String, u64>;

/// What a load would change.
#[derive(Debug, Default)]
pub(super) struct Update {
    /// The files of the version that is there.
    pub(super) loaded: Sizes,
    /// The files of the new version.
    pub(super) listed: Sizes,
    /// Those of them that are new or have changed.
    pub(super) fetched: Names,
    /// Files of the source that patterns leave out.
    pub(super) excluded: Names,
    /// Loaded files that stay although they are not listed.
    pub(super) kept: Names,
    /// The bytes of listed indexes, and of weights that are as small as a pointer.
    pub(super) contents: BTreeMap<String, Vec<u8>>,
    /// The source lists a file before it is completely written, as a share does.
    pub(super) may_be_truncated: bool,
}

/// The listed files that stand for one unsharded name.
#[derive(Debug, Default)]
struct Weights {
    bytes: u64,
    /// One of them is the unsharded file.
    is_single: bool,
    /// The source has each shard that their names count, or that their index names.
    has_all_shards: bool,
    has_new_index: bool,
}

impl Update {
    /// Whether there is something to lose.
    pub(super) fn has_weights(&self) -> bool {
        self.loaded.iter().any(|(name, size)| is_weights(name, *size))
    }

    /// The loaded files that go without a file of the same name in their place.
    pub(super) fn removed(&self) -> impl Iterator<Item = (&String, &u64)> {
        self.loaded.iter().filter(|(name, _)| !self.listed.contains_key(*name) && !self.kept.contains(*name))
    }

    /// The loaded files that get other bytes.
    fn replaced(&self) -> impl Iterator<Item = (&String, &u64)> {
        self.loaded.iter().filter(|(name, _)| self.fetched.contains(*name))
    }

    /// Whether the load does more than add files.
    pub(super) fn is_replacement(&self) -> bool {
        self.removed().chain(self.replaced()).any(|(_, size)| *size > 0)
    }

    /// Describes why the listing may not replace the loaded version. `None`: it may.
    pub(super) fn find_fault(&self) -> Option<String> {
        let names: Names = self.listed.keys().chain(&self.excluded).chain(&self.kept).cloned().collect();
        for (name, bytes) in &self.contents {
            if bytes.starts_with(POINTER) {
                return Some(format!("{name} is only a pointer of Git LFS, which `git lfs pull` resolves"));
            }
            // The index of an upload may come before its first shard, while the source still has the old ones.
            let is_replaced = self.replaced().any(|(replaced, _)| replaced == name);
            if let Some(gap) =
                find_gap(name, bytes, &names).filter(|gap| !gap.has_other_weights || is_replaced)
            {
                return Some(gap.description);
            }
        }
        if !self.is_replacement() {
            return None;
        }
        let weights = match self.weights(&names) {
            Ok(weights) => weights,
            Err(fault) => return Some(fault),
        };
        let loaded = self.loaded.keys().map(|it| unsharded_name(it)).collect();
        self.find_lost_weights(&weights, &loaded)
            .or_else(|| self.find_lost_description(&weights, &loaded, &names))
            .or_else(|| self.find_truncated())
    }

    /// Finds weights that have shrunk, as after an interrupted copy. The listing has compared safetensors with their headers.
    fn find_truncated(&self) -> Option<String> {
        self.replaced().find_map(|(name, &old)| {
            let new = *self.listed.get(name)?;
            let is_unchecked =
                self.may_be_truncated && is_weights(name, old) && extension_of(name) != "safetensors";
            (is_unchecked && new < old / 100 * MIN_RENAMED_PERCENT)
                .then(|| format!("{name} has shrunk from {old} to {new} bytes"))
        })
    }

    /// The listed weights by their unsharded names. `names` are all files of the source, and those that stay. Fails for a new
    /// shard whose upload is unfinished: shards are absent, or the index, which may come last.
    fn weights(&self, names: &Names) -> Result<HashMap<String, Weights>, String> {
        let mut found = HashMap::<_, usize>::new();
        for series in names.iter().filter_map(|name| series_of(name)) {
            *found.entry(series).or_default() += 1;
        }
        let mut all = HashMap::<_, Weights>::new();
        for (index, bytes) in &self.contents {
            let shards = shards_of(index, bytes);
            if shards.is_subset(names) && shards.iter().any(|shard| self.listed.contains_key(shard)) {
                let weights = all.entry(unsharded_name(index)).or_default();
                (weights.has_all_shards, weights.has_new_index) = (true, self.fetched.contains(index));
            }
        }
        for (name, size) in self.listed.iter().filter(|(name, size)| is_weights(name, **size)) {
            let weights = all.entry(unsharded_name(name)).or_default();
            weights.bytes = weights.bytes.saturating_add(*size);
            match series_of(name).map(|series| (found[&series], series.1)) {
                None => weights.is_single = true,
                Some((found, count)) if found >= count => weights.has_all_shards = true,
                Some(_) if weights.has_new_index || !self.fetched.contains(name) => {}
                Some((found, count)) => {
                    return Err(format!("{name} is one of {count} shards, and only {found} of them exist"));
                }
            }
        }
        Ok(all)
    }

    /// Finds removed weights without a successor: the same weights in any number of shards, or others in their folder. `loaded` has
    /// the unsharded names of the loaded files.
    fn find_lost_weights(&self, weights: &HashMap<String, Weights>, loaded: &Names) -> Option<String> {
        let is_whole = |it: &Weights| it.is_single || it.has_all_shards;
        let mut lost = BTreeMap::<_, (&String, u64)>::new();
        for (name, size) in self.removed().filter(|(name, size)| **size > 0 && is_weights(name, **size)) {
            if !weights.get(&unsharded_name(name)).is_some_and(is_whole) {
                let (_, bytes) = lost.entry(kind_of(name)).or_insert((name, 0));
                *bytes = bytes.saturating_add(*size);
            }
        }
        let has_successor = |kind: (&str, &str), bytes: u64| {
            // Files of the same kind that were there before are further parts of the model.
            let candidates = weights.iter().filter(|(name, it)| {
                is_whole(it)
                    && is_same_place(split_folder(name).0, kind.0)
                    && (it.has_new_index || kind_of(name) != kind || !loaded.contains(*name))
            });
            let stands_for = |(name, it): (&String, &Weights)| match extension_of(name) {
                _ if it.has_all_shards => u64::MAX,
                format if SERVING_FORMATS.contains(&format) => {
                    it.bytes.saturating_mul(100) / MIN_CONVERTED_PERCENT
                }
                format if format == kind.1 => it.bytes.saturating_mul(100) / MIN_RENAMED_PERCENT,
                _ => 0,
            };
            candidates.map(stands_for).fold(0, u64::saturating_add) >= bytes
        };
        let (_, (name, _)) = lost.into_iter().find(|(kind, (_, bytes))| !has_successor(*kind, *bytes))?;
        Some(format!("it has no weights that clearly take the place of {name}"))
    }

    /// Finds a removed file that engines need for weights which the source has under the same name, in any number of shards.
    fn find_lost_description(
        &self,
        weights: &HashMap<String, Weights>,
        loaded: &Names,
        names: &Names,
    ) -> Option<String> {
        let mut removed = self.removed().map(|(name, _)| name).filter(|name| !names.contains(*name));
        removed.find_map(|name| {
            let unsharded = unsharded_name(name);
            // llama.cpp needs no index.
            let is_sharded = |other: &String| {
                series_of(other).is_some() && !other.ends_with(".gguf") && unsharded_name(other) == unsharded
            };
            let has_successor =
                names.contains(&unsharded) || names.contains(&format!("{unsharded}.index.json"));
            let is_entry =
                FileRole::of(name) == FileRole::Index || is_weights(name, 0) && series_of(name).is_none();
            if is_entry && !has_successor && self.listed.keys().any(is_sharded) {
                return Some(format!("it has shards, but no index in place of {name}"));
            }
            let is_described =
                |other: &String| other.starts_with(split_folder(name).0) && loaded.contains(other);
            let is_needed =
                FileRole::of(name) == FileRole::Configuration || TOKENIZER_FILES.contains(&name.as_str());
            (is_needed && weights.keys().any(is_described))
                .then(|| format!("it has the weights, but no {name}"))
        })
    }
}

/// The folder and the format of a file.
fn kind_of(name: &str) -> (&str, &str) {
    (split_folder(name).0, extension_of(name))
}

/// Whether two folders are one, apart from the numbers of versions, as in `resnet/1/` and `resnet/2/`.
fn is_same_place(one: &str, other: &str) -> bool {
    let is_named = |part: &&str| !part.bytes().all(|byte| byte.is_ascii_digit());
    one.split('/').filter(is_named).eq(other.split('/').filter(is_named))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Words are `NAME[:SIZE][=CONTENTS]`, and the size is 100 unless given. The contents of an index are its shards. In the listing, `*` in
    /// front marks a changed file, and `-` one that is left out. Among the loaded files, `+` marks one that stays.
    fn update(loaded: &str, listed: &str) -> Update {
        let parse = |word: &str| {
            let (word, contents) =
                word.split_once('=').map_or((word, None), |(word, text)| (word, Some(text)));
            let (name, size) = word.split_once(':').unwrap_or((word, "100"));
            let bytes = contents.map(|text| match text {
                "lfs" => b"version https://git-lfs.github.com/spec/v1\n".to_vec(),
                shards => {
                    let map: BTreeMap<_, _> = shards.split(',').zip(shards.split(',')).collect();
                    serde_json::json!({"weight_map": map}).to_string().into_bytes()
                }
            });
            (name.trim_start_matches(['*', '-', '+']).to_owned(), size.parse::<u64>().unwrap(), bytes)
        };
        let mut update = Update::default();
        for word in loaded.split_whitespace() {
            let (name, size, _) = parse(word);
            update.kept.extend(word.starts_with('+').then(|| name.clone()));
            update.loaded.insert(name, size);
        }
        for word in listed.split_whitespace() {
            let (name, size, bytes) = parse(word);
            if word.starts_with('-') {
                update.excluded.insert(name);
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
    fn a_listing_without_evidence_for_a_whole_model_is_refused() {
        for (loaded, listed, words) in [
            (SINGLE, "README.md", "place of m.safetensors"),
            (SINGLE, "*config.json", "place of m.safetensors"),
            (SINGLE, "*config.json rng_state.pth optimizer.pt:200", "place of m.safetensors"),
            (SINGLE, "adapter_config.json", "place of m.safetensors"),
            (SINGLE, "adapter_config.json adapter_model.safetensors:5", "place of m.safetensors"),
            (SINGLE, "__0_0.distcp:500", "place of m.safetensors"),
            (SINGLE, "model_index.json unet/m.safetensors", "place of m.safetensors"),
            (SINGLE, "q-1-of-3.gguf q-2-of-3.gguf", "only 2 of them"),
            (SINGLE, "*config.json -m.safetensors", "place of m.safetensors"),
            (SINGLE, "*m.safetensors", "no config.json"),
            (SINGLE, "m.safetensors", "no config.json"),
            (SHARDS, "m.bin", "no config.json"),
            ("m.bin tokenizer.json", "*m.bin", "no tokenizer.json"),
            ("m.bin tokenizer.json tokenizer_config.json", "*m.bin tokenizer.json", "no tokenizer_config"),
            (SINGLE, "config.json *m.safetensors=lfs", "git lfs pull"),
            (SINGLE, "config.json m-1-of-2.safetensors m-2-of-2.safetensors", "no index"),
            (SHARDS, "config.json m.bin.index.json=m-1-of-2.bin,m-2-of-2.bin *m-1-of-2.bin", "absent: m-2"),
            (SHARDS, "config.json *m.bin.index.json=m-1-of-1.bin m-1-of-2.bin m-2-of-2.bin", "absent: m-1"),
            (SHARDS, "config.json m-1-of-2.bin m-2-of-2.bin", "no index"),
            (SHARDS, "*config.json m.bin.index.json m-1-of-2.bin m-2-of-2.bin m-2-of-3.bin", "one of 3"),
            (SHARDS, "*config.json *m.bin.index.json=m-1-of-1.bin -m-1-of-1.bin", "place of m-1-of-2.bin"),
            (PIPELINE, "model_index.json unet/m.safetensors", "place of vae/m.safetensors"),
            (PIPELINE, "model_index.json *unet/m.safetensors text/m.safetensors", "place of vae/"),
            (PIPELINE, "*unet/m.safetensors *vae/m.safetensors", "no model_index.json"),
            (".metadata a.distcp b.distcp", "*a.distcp *b.distcp", "no .metadata"),
            (".metadata a.distcp b.distcp", "*.metadata *a.distcp", "place of b.distcp"),
            ("a0.pth a1.pth a2.pth", "b0.pth b1.pth", "place of a0.pth"),
            ("m.gguf mmproj.gguf:10", "*m.gguf", "place of mmproj.gguf"),
            ("m-1-of-2.gguf m-2-of-2.gguf", "m-1-of-2.gguf", "place of m-2-of-2.gguf"),
            ("m.nemo:100000000", "README.md", "place of m.nemo"),
            ("m.bin +other.gguf", "README.md", "place of m.bin"),
        ] {
            let fault = update(loaded, listed).find_fault();
            assert!(fault.as_ref().is_some_and(|it| it.contains(words)), "{loaded} -> {listed}: {fault:?}");
        }
    }

    #[test]
    fn only_weights_whose_length_is_unchecked_may_not_shrink_on_a_share() {
        for (listed, is_refused) in [
            ("*a.gguf:89 b.safetensors notes", true),
            ("*a.gguf:90 b.safetensors notes", false),
            ("a.gguf *b.safetensors:1 *notes:1", false),
        ] {
            let update = Update { may_be_truncated: true, ..update("a.gguf b.safetensors notes", listed) };
            assert_eq!(update.find_fault().is_some(), is_refused, "{listed}");
        }
    }

    #[test]
    fn a_whole_version_replaces_the_loaded_one() {
        for (loaded, listed) in [
            (SINGLE, "*config.json *m.safetensors:1"),
            (SINGLE, "config.json m.safetensors.index.json=m-1-of-1.safetensors m-1-of-1.safetensors:1"),
            (SINGLE, "q4.gguf:45"),
            (SINGLE, "q-1-of-2.gguf:1 q-2-of-2.gguf:1"),
            (SHARDS, "config.json m.bin"),
            (SHARDS, "config.json model.safetensors"),
            (SHARDS, "config.json *m.bin.index.json=m-1-of-2.bin,m-2-of-2.bin *m-1-of-2.bin -m-2-of-2.bin"),
            (SHARDS, "config.json m.bin.index.json=m-1-of-2.bin,m-2-of-2.bin model.safetensors"),
            (PIPELINE, "model_index.json *unet/m.safetensors vae/m.fp16.safetensors:50"),
            ("m-1-of-2.bin m-2-of-2.bin", "m-1-of-1.bin"),
            ("m.bin.index.json a.bin b.bin", "*m.bin.index.json=a.bin *a.bin"),
            ("m.safetensors pytorch_model.bin optimizer.pt:900 chat_template.jinja", "m.safetensors"),
            ("v1.pt", "v2.pt:95"),
            ("m.gguf", "*m.gguf:1"),
            ("m.safetensors tokenizer.json", "m.gguf"),
            ("resnet/1/m.onnx", "resnet/2/m.onnx"),
            ("resnet/1/m.onnx resnet/2/m.onnx", "resnet/2/m.onnx"),
            ("+config.json +m.safetensors README.md", "*README.md adapter_model.safetensors:5"),
            ("m-1-of-2.gguf +m-2-of-2.gguf", "*m-1-of-2.gguf"),
            ("config.json +m.safetensors", "*config.json -m.safetensors"),
            // Nothing is given up.
            ("m-1-of-3.gguf", "m-1-of-3.gguf m-2-of-3.gguf"),
        ] {
            assert_eq!(update(loaded, listed).find_fault(), None, "{loaded} -> {listed}");
        }
    }
}
