//! The files that vLLM, transformers and diffusers take from a repository.
//!
//! The rules are those of vLLM's `model_loader/default_loader.py`, transformers' `modeling_utils.py` and diffusers'
//! `pipelines/pipeline_loading_utils.py`.

use std::collections::{BTreeMap, HashMap};

use serde::Deserialize;
use serde_json::Value;

use super::{Error, MAX_DOCUMENT_BYTES, Names, Reader, Repository, gguf, split_folder, without_part};
use ossc_config::Weights;

/// Ends of the files with settings, vocabularies, templates and code.
const SETTINGS: [&str; 6] = [".json", ".txt", ".model", ".tiktoken", ".jinja", ".py"];
/// Beginnings of the files that a training leaves beside a model.
const TRAINING: [&str; 7] =
    ["trainer_state", "training_args", "optimizer", "scheduler.", "scaler", "rng_state", "all_results"];

pub(crate) fn is_setting(name: &str) -> bool {
    SETTINGS.iter().any(|end| name.ends_with(end))
}
/// Names of the weights for transformers and diffusers, in the preferred format and in the other one.
const SAFETENSORS: [&str; 2] = ["model.safetensors", "diffusion_pytorch_model.safetensors"];
const PICKLES: [&str; 2] = ["pytorch_model.bin", "diffusion_pytorch_model.bin"];
/// The name of an index is that of the weights, and this.
const INDEX: &str = ".index.json";
/// Most components of a pipeline, each of which may cost a request. Those of diffusers have about ten.
const MAX_COMPONENTS: usize = 64;

#[derive(Deserialize)]
struct Index {
    /// The file of each tensor.
    weight_map: HashMap<String, String>,
}

/// The weights, and the small files beside them.
pub(super) async fn files<R: Reader>(
    repository: &Repository<'_, R>,
    weights: &Weights,
) -> Result<Names, Error> {
    let mut chosen = settings(repository, "");
    chosen.extend(match weights {
        Weights::Other => Names::new(),
        _ if repository.files.contains_key("model_index.json") => of_pipeline(repository).await?,
        Weights::Consolidated if has_consolidated(repository) => {
            in_root(repository, |name| is_consolidated(name) || name == "consolidated.safetensors.index.json")
        }
        Weights::AllSafetensors => all_safetensors(repository).await?,
        Weights::Unknown => of_any_program(repository).await?,
        _ => indexed(repository).await?,
    });
    Ok(chosen)
}

fn is_of_training(name: &str) -> bool {
    TRAINING.iter().any(|start| name.starts_with(start))
}

fn settings<R: Reader>(repository: &Repository<'_, R>, folder: &str) -> Names {
    let is_read = |(path, name): &(&str, &str)| {
        is_setting(name)
            && !name.contains(".index.")
            && !is_of_training(name)
            && repository.files.get(path).is_some_and(|object| object.size <= MAX_DOCUMENT_BYTES)
    };
    repository.in_folder(folder).filter(is_read).map(|(path, _)| path.to_owned()).collect()
}

fn in_root<R: Reader>(repository: &Repository<'_, R>, is_wanted: impl Fn(&str) -> bool) -> Names {
    let names = repository.in_folder("").map(|(path, _)| path);
    names.filter(|name| is_wanted(name) && !is_of_training(name)).map(str::to_owned).collect()
}

fn is_consolidated(name: &str) -> bool {
    name.starts_with("consolidated") && name.ends_with(".safetensors")
}

fn has_consolidated<R: Reader>(repository: &Repository<'_, R>) -> bool {
    repository.files.keys().any(|path| is_consolidated(split_folder(path).1))
}

/// The index of these weights and the files that it names; None if there is no index.
async fn of_index<R: Reader>(repository: &Repository<'_, R>, weights: &str) -> Result<Option<Names>, Error> {
    let path = format!("{weights}{INDEX}");
    if !repository.files.contains_key(path.as_str()) {
        return Ok(None);
    }
    let Some(Index { weight_map }) = repository.document(&path).await? else { return Ok(Some(Names::new())) };
    let (folder, _) = split_folder(weights);
    Ok(Some(weight_map.values().map(|name| format!("{folder}{name}")).chain([path]).collect()))
}

/// [`Weights::Indexed`].
async fn indexed<R: Reader>(repository: &Repository<'_, R>) -> Result<Names, Error> {
    if let Some(names) = of_index(repository, "model.safetensors").await? {
        return Ok(names);
    }
    let mut formats =
        [".safetensors", ".bin"].into_iter().map(|end| in_root(repository, |name| name.ends_with(end)));
    Ok(formats.find(|names| !names.is_empty()).unwrap_or_default())
}

/// [`Weights::AllSafetensors`]. SGLang skips its download if the snapshot has the shards of the index, and then reads only the other
/// weights that are there (`_find_local_hf_snapshot_dir_unlocked` in its `model_loader/weight_utils.py`).
async fn all_safetensors<R: Reader>(repository: &Repository<'_, R>) -> Result<Names, Error> {
    let needed = indexed(repository).await?;
    let is_skipped = !needed.is_empty()
        && needed.iter().all(|name| name.ends_with(INDEX) || repository.is_in_snapshot(name));
    let is_read =
        |name: &str| name.ends_with(".safetensors") && (!is_skipped || repository.is_in_snapshot(name));
    Ok(&needed | &in_root(repository, is_read))
}

/// The name of the weights of a folder among these `names`, if it has the file or its index.
fn find<R: Reader>(repository: &Repository<'_, R>, folder: &str, names: &[&str]) -> Option<String> {
    let has = |path: &str| repository.files.contains_key(path);
    names
        .iter()
        .map(|name| format!("{folder}{name}"))
        .find(|path| has(path) || has(&format!("{path}{INDEX}")))
}

/// The files of weights that `from_pretrained` reads. Empty if the folder has a variant, such as `model.fp16.safetensors`,
/// which the program may ask for instead.
async fn of_library<R: Reader>(repository: &Repository<'_, R>, weights: &str) -> Result<Names, Error> {
    let is_variant = |(_, name): (&str, &str)| {
        let stem = name.strip_suffix(".safetensors").or_else(|| name.strip_suffix(".bin"));
        stem.is_some_and(|stem| stem.contains('.'))
            && ["model", "pytorch_model", "diffusion_pytorch_model"].iter().any(|start| name.starts_with(start))
            // Shards of Qwen3.5: `model.safetensors-00001-of-00002.safetensors`.
            && !name.starts_with("model.safetensors")
    };
    if repository.in_folder(split_folder(weights).0).any(is_variant) {
        return Ok(Names::new());
    }
    if repository.files.contains_key(weights) {
        return Ok(Names::from([weights.to_owned()]));
    }
    Ok(of_index(repository, weights).await?.unwrap_or_default())
}

/// The weights on which vLLM and transformers agree, else the only model of the repository.
async fn of_any_program<R: Reader>(repository: &Repository<'_, R>) -> Result<Names, Error> {
    if let Some(weights) = find(repository, "", &[SAFETENSORS, PICKLES].concat()) {
        let has = |path: &str| repository.files.contains_key(path);
        let is_ambiguous = has_consolidated(repository) || has(&weights) && has(&format!("{weights}{INDEX}"));
        return if is_ambiguous { Ok(Names::new()) } else { of_library(repository, &weights).await };
    }
    let all = in_root(repository, |name| {
        name.ends_with(".safetensors") || name.ends_with(".bin") || gguf::is_model(name)
    });
    let model =
        |name: &'_ String| (without_part(name).to_owned(), name.rsplit('.').next().map(str::to_owned));
    let is_one_model = all.iter().all(|name| Some(model(name)) == all.first().map(model));
    Ok(if is_one_model { all } else { Names::new() })
}

/// The components that `model_index.json` names. Diffusers takes safetensors only if every component with weights has them.
async fn of_pipeline<R: Reader>(repository: &Repository<'_, R>) -> Result<Names, Error> {
    let index: BTreeMap<String, Value> = repository.document("model_index.json").await?.unwrap_or_default();
    // `"vae": ["diffusers", "AutoencoderKL"]`; one that is not used has `[null, null]`.
    let components = index.iter().filter(|(_, class)| class.get(1).is_some_and(Value::is_string));
    let folders: Vec<_> = components.take(MAX_COMPONENTS).map(|(name, _)| format!("{name}/")).collect();
    let lacks_safetensors = |folder: &String| {
        find(repository, folder, &SAFETENSORS).is_none() && find(repository, folder, &PICKLES).is_some()
    };
    let format = if folders.iter().any(lacks_safetensors) { PICKLES } else { SAFETENSORS };
    let mut chosen = Names::new();
    for folder in &folders {
        chosen.extend(settings(repository, folder));
        if let Some(weights) = find(repository, folder, &format) {
            chosen.extend(of_library(repository, &weights).await?);
        }
    }
    Ok(chosen)
}
