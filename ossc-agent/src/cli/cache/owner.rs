//! Says whose something is that is not in ossc's cache.
//!
//! `cache rm` and `cache prune` remove nothing outside of the cache, and point to the tool that does.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::geteuid;

use ossc_config::source_url;
use ossc_modeldir::STATE_DIR;

/// The message for a name that matches no entry. `roots` are those of the cache.
pub(super) fn explain(name: &str, roots: &[impl AsRef<Path>]) -> String {
    let folder = Path::new(name).canonicalize().ok();
    let repository_in = |schemes: &[&str]| {
        let path = schemes.iter().find_map(|scheme| name.strip_prefix(scheme))?;
        Some(path.split(['/', '@']).take(2).collect::<Vec<_>>().join("/"))
    };

    let in_hugging_face = repository_in(&["hf://", "https://huggingface.co/"])
        .or_else(|| hugging_face_repository(folder.as_deref()?))
        .or_else(|| {
            (folder.is_none() && name.contains('/') && source_url::is_repository(name))
                .then(|| name.to_owned())
        });
    if let Some(repository) = in_hugging_face {
        return format!(
            "{name} belongs to the cache of Hugging Face; hint: `hf cache rm model/{repository}` removes it there"
        );
    }
    if let Some(repository) = repository_in(&["ms://", "modelscope://"]) {
        return format!(
            "{name} belongs to the cache of ModelScope; hint: delete the folder of {repository} in ~/.cache/modelscope, \
             or in $MODELSCOPE_CACHE"
        );
    }

    let Some(folder) = folder else {
        return format!("the cache has no model {name}; hint: `ossc-agent cache ls` lists its models");
    };
    let owner = folder.metadata().map_or(0, |metadata| metadata.uid());
    let is_in_root =
        roots.iter().any(|root| root.as_ref().canonicalize().is_ok_and(|root| folder.starts_with(root)));

    if owner != geteuid().as_raw() {
        format!("{name} belongs to the user with the id {owner}; hint: ask that user to remove it")
    } else if is_in_root {
        format!("{name} is not the folder of a version; hint: `ossc-agent cache ls` lists these folders")
    } else if folder.join(STATE_DIR).exists() {
        format!(
            "{name} is a model directory of yours, and not in the cache; hint: delete it with `rm -r` once no program \
             uses it"
        )
    } else {
        format!("{name} is yours, and not in the cache; hint: `ossc-agent cache ls` lists its models")
    }
}

/// The repository whose folder in the cache of Hugging Face, `models--ORG--NAME`, contains this path.
fn hugging_face_repository(path: &Path) -> Option<String> {
    let escaped = path.iter().find_map(|part| part.to_str()?.strip_prefix("models--"))?;
    Some(escaped.replacen("--", "/", 1))
}
