//! Predicts which files of a model repository an inference engine will read.
//!
//! A repository on a model hub such as Hugging Face often contains the same weights in several formats. ossc downloads
//! only the files that the engine is sure to need. If the prediction omits a file, the engine downloads it itself.
//!
//! The engine looks for a repository's files in the [snapshot](crate::paths) before it downloads them.
//!
//! The rules are those of vLLM's `model_loader/default_loader.py`, transformers' `modeling_utils.py` and diffusers'
//! `pipelines/pipeline_loading_utils.py`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::PathBuf;

use crate::error::Result;
use ossc_base::{ByteSize, Object};
use ossc_formats::index::{MAX_INDEX_BYTES, components_of, shards_of};
use ossc_formats::{
    CONSOLIDATED_INDEX, FileRole, MODEL_SAFETENSORS, PICKLE_NAMES, PIPELINE_INDEX, SAFETENSORS_NAMES,
    extension_of, gguf, index_name, is_consolidated, is_pickle, is_safetensors, is_setting, is_training_file,
    is_variant, split_folder, unsharded_name,
};
use ossc_origin::Client;
use ossc_spec::Weights;

/// Size limit for auxiliary files, such as tokenizers. Larger ones are not selected.
///
/// For comparison, the `tokenizer.json` of Gemma 3 is 33 MB.
pub(super) const MAX_DOCUMENT_BYTES: u64 = MAX_INDEX_BYTES;
/// The maximum number of components that are examined in a pipeline of diffusers.
///
/// A pipeline usually has about ten. The limit is needed because each component may cost a request.
const MAX_COMPONENTS: usize = 64;

/// Paths in the repository.
pub(super) type Names = BTreeSet<String>;

/// The files of a repository, by their paths.
pub(super) struct Repository<'a, R> {
    files: BTreeMap<&'a str, &'a Object>,
    reader: R,
    /// The local directory with the repository's already downloaded files, if there is one.
    snapshot: Option<PathBuf>,
}

/// Reads the small files, such as indexes, that list other files.
pub(super) trait Reader {
    async fn read(&self, object: &Object) -> Result<Vec<u8>, ossc_origin::Error>;
}

impl Reader for &Client {
    async fn read(&self, object: &Object) -> Result<Vec<u8>, ossc_origin::Error> {
        Client::read(self, object).await
    }
}

/// Whether a file is inside a compressed layer of a container image, and so cannot be fetched on its own.
fn is_in_compressed_layer(object: &Object) -> bool {
    object.is_unpacked()
}

impl<'a, R: Reader> Repository<'a, R> {
    pub(super) fn new(objects: &'a [Object], reader: R, snapshot: Option<PathBuf>) -> Self {
        let files = objects.iter().map(|object| (object.name.as_str(), object)).collect();
        Self { files, reader, snapshot }
    }

    /// Returns the files that an engine is certain to read: its weights, and the configuration files beside them.
    ///
    /// `selection` is the engine's rule for choosing among the weights.
    pub(super) async fn read_by(&self, selection: &Weights) -> Result<Names> {
        let names: Vec<_> = self.files.keys().copied().collect();
        let is_pipeline = self.has(PIPELINE_INDEX);

        let weight_files = match selection {
            Weights::All => names.into_iter().map(str::to_owned).collect(),
            Weights::Gguf { tag, has_projector } => {
                return Ok(self.gguf_files(&names, tag.as_deref(), *has_projector));
            }
            Weights::Other => Names::new(),
            // A diffusers pipeline keeps its weights in subfolders, so the engine's usual rule does not apply.
            Weights::Consolidated | Weights::Indexed | Weights::AllSafetensors | Weights::Unknown
                if is_pipeline =>
            {
                self.pipeline_files().await?
            }
            Weights::Consolidated if self.has_consolidated() => {
                self.in_root(|name| is_consolidated(name) || name == CONSOLIDATED_INDEX)
            }
            Weights::Consolidated | Weights::Indexed => self.indexed().await?,
            Weights::AllSafetensors => self.all_safetensors().await?,
            Weights::Unknown => self.weights_for_any_program().await?,
        };

        let root_settings = self.settings("");
        Ok(weight_files.union(&root_settings).cloned().collect())
    }

    /// Returns the files for [`Weights::Gguf`]. `names` are the paths of all files.
    fn gguf_files(&self, names: &[&str], tag: Option<&str>, has_projector: bool) -> Names {
        let Some(model) = gguf::model(names, tag) else { return Names::new() };
        // If `preset.ini` exists, llama.cpp loads the models that this file names, and reads no other file of this
        // repository.
        if self.has("preset.ini") {
            return Names::new();
        }

        let mut files = gguf::parts(names, model);
        if has_projector && let Some(projector) = gguf::projector(names, model) {
            files.insert(projector.to_owned());
        }
        files
    }

    fn has(&self, path: &str) -> bool {
        self.files.contains_key(path)
    }

    fn is_in_snapshot(&self, path: &str) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.join(path).exists())
    }

    /// The files directly in a folder, each as its path and its file name. `folder` ends in a slash, or is empty for
    /// the root. Names that begin with a dot are left out, because the engines' patterns do not match them.
    fn in_folder(&self, folder: &str) -> impl Iterator<Item = (&'a str, &'a str)> {
        // The paths are sorted, so all paths that begin with `folder` follow each other.
        let from_folder_on = self.files.range::<str, _>((Bound::Included(folder), Bound::Unbounded));
        let names = from_folder_on.map_while(move |(path, _)| Some((*path, path.strip_prefix(folder)?)));
        names.filter(|(_, name)| !name.contains('/') && !name.starts_with('.'))
    }

    /// Reads an index, and passes its path and contents to `parse`. Returns `None` if it is missing, too large, invalid,
    /// or inside a compressed layer of a container image.
    async fn read_index<T>(&self, path: &str, parse: fn(&str, &[u8]) -> Option<T>) -> Result<Option<T>> {
        let Some(object) = self.files.get(path) else { return Ok(None) };
        if is_in_compressed_layer(object) {
            return Ok(None);
        }

        let parsed =
            if object.size <= MAX_INDEX_BYTES { parse(path, &self.reader.read(object).await?) } else { None };
        if parsed.is_none() {
            tracing::warn!(
                event = "index_unusable",
                file = path,
                "the index is invalid, or larger than {}; the hub's client will fetch the files listed in the index",
                ByteSize(MAX_INDEX_BYTES)
            );
        }
        Ok(parsed)
    }

    /// The settings, vocabularies, templates and code directly in a folder.
    fn settings(&self, folder: &str) -> Names {
        let is_read = |(path, name): &(&str, &str)| {
            is_setting(name)
                && FileRole::of(name) != FileRole::Index
                && !is_training_file(name)
                && self.files.get(path).is_some_and(|object| object.size <= MAX_DOCUMENT_BYTES)
        };
        self.in_folder(folder).filter(is_read).map(|(path, _)| path.to_owned()).collect()
    }

    /// Returns the top-level files that `is_wanted` accepts, except for leftovers from training.
    fn in_root(&self, is_wanted: impl Fn(&str) -> bool) -> Names {
        let names = self.in_folder("").map(|(path, _)| path);
        names.filter(|name| is_wanted(name) && !is_training_file(name)).map(str::to_owned).collect()
    }

    fn has_consolidated(&self) -> bool {
        self.files.keys().any(|path| is_consolidated(split_folder(path).1))
    }

    /// Returns the paths of an index and its shards. `weights` is the unsharded path, such as `model.safetensors`.
    ///
    /// Returns `None` if there is no index, and an empty set if the index cannot be parsed.
    async fn index_and_shards(&self, weights: &str) -> Result<Option<Names>> {
        let path = index_name(weights);
        if !self.has(&path) {
            return Ok(None);
        }

        let (folder, _) = split_folder(weights);
        // An index inside a compressed image layer cannot be read yet, because we choose the files before we unpack
        // the layer. In that case, assume that every file with the same extension is a shard.
        if self.files.get(path.as_str()).is_some_and(|index| is_in_compressed_layer(index)) {
            let shards =
                self.in_folder(folder).filter(|(_, name)| extension_of(name) == extension_of(weights));
            return Ok(Some(shards.map(|(shard, _)| shard.to_owned()).chain([path]).collect()));
        }

        let Some(mut names) = self.read_index(&path, shards_of).await? else { return Ok(Some(Names::new())) };
        names.insert(path);
        Ok(Some(names))
    }

    /// Returns the files for [`Weights::Indexed`]: the shards that the index names, or else all files of the best
    /// format.
    async fn indexed(&self) -> Result<Names> {
        if let Some(names) = self.index_and_shards(MODEL_SAFETENSORS).await? {
            return Ok(names);
        }

        let safetensors = self.in_root(is_safetensors);
        Ok(if safetensors.is_empty() { self.in_root(is_pickle) } else { safetensors })
    }

    /// Returns the files for [`Weights::AllSafetensors`].
    ///
    /// This is the rule of SGLang (`_find_local_hf_snapshot_dir_unlocked` in its `model_loader/weight_utils.py`).
    async fn all_safetensors(&self) -> Result<Names> {
        let needed = self.indexed().await?;
        let has_all_shards = !needed.is_empty()
            && needed.iter().all(|name| FileRole::of(name) == FileRole::Index || self.is_in_snapshot(name));

        let safetensors = if has_all_shards {
            // SGLang skips its download, and reads whichever files are already in the snapshot.
            self.in_root(|name| is_safetensors(name) && self.is_in_snapshot(name))
        } else {
            // SGLang downloads and reads every safetensors file, even those that the index does not list.
            self.in_root(is_safetensors)
        };
        Ok(needed.union(&safetensors).cloned().collect())
    }

    /// Looks for each of `names` in `folder`, and returns the path of the first match.
    ///
    /// Sharded weights match too: `model.safetensors` is found if `model.safetensors.index.json` exists.
    fn find(&self, folder: &str, names: &[&str]) -> Option<String> {
        names
            .iter()
            .map(|name| format!("{folder}{name}"))
            .find(|path| self.has(path) || self.has(&index_name(path)))
    }

    /// The weight files that the function `from_pretrained` of transformers or diffusers reads.
    ///
    /// Returns an empty set if the folder contains a variant, such as `model.fp16.safetensors`, because the program
    /// may ask for that variant instead.
    async fn pretrained_files(&self, weights: &str) -> Result<Names> {
        let (folder, _) = split_folder(weights);
        if self.in_folder(folder).any(|(_, name)| is_variant(name)) {
            return Ok(Names::new());
        }

        if self.has(weights) {
            return Ok(Names::from([weights.to_owned()]));
        }
        Ok(self.index_and_shards(weights).await?.unwrap_or_default())
    }

    /// Returns the weights to load for an unknown program, which are those that both vLLM and transformers would
    /// read.
    ///
    /// If the weights have no standard name, they are returned only if the repository contains a single model.
    async fn weights_for_any_program(&self) -> Result<Names> {
        if let Some(weights) = self.find("", &[SAFETENSORS_NAMES, PICKLE_NAMES].concat()) {
            // The engines may disagree if Mistral's format is also present, or if a single file exists beside an
            // index.
            let is_ambiguous =
                self.has_consolidated() || (self.has(&weights) && self.has(&index_name(&weights)));
            let chosen = if is_ambiguous { Names::new() } else { self.pretrained_files(&weights).await? };

            // The program might start SGLang. If we downloaded only the indexed shards, SGLang would consider the
            // snapshot complete and never fetch the other safetensors files. So select those as well.
            let has_shards = chosen.contains(&index_name(MODEL_SAFETENSORS));
            return if has_shards { self.all_safetensors().await } else { Ok(chosen) };
        }

        let candidates = self.in_root(|name| is_safetensors(name) || is_pickle(name) || gguf::is_model(name));

        let models: Names = candidates.iter().map(|name| unsharded_name(name)).collect();
        Ok(if models.len() == 1 { candidates } else { Names::new() })
    }

    /// The files of the components that a diffusers pipeline names in `model_index.json`.
    ///
    /// Diffusers uses safetensors only if every component with weights offers that format.
    async fn pipeline_files(&self) -> Result<Names> {
        let mut folders = self.read_index(PIPELINE_INDEX, components_of).await?.unwrap_or_default();
        folders.truncate(MAX_COMPONENTS);

        let lacks_safetensors = |folder: &String| {
            self.find(folder, &SAFETENSORS_NAMES).is_none() && self.find(folder, &PICKLE_NAMES).is_some()
        };
        let format = if folders.iter().any(lacks_safetensors) { PICKLE_NAMES } else { SAFETENSORS_NAMES };

        let mut chosen = Names::new();
        for folder in &folders {
            chosen.extend(self.settings(folder));
            if let Some(weights) = self.find(folder, &format) {
                chosen.extend(self.pretrained_files(&weights).await?);
            }
        }
        Ok(chosen)
    }
}
