//! Excludes from a download the files that the inference engine will not read.
//!
//! A repository on a model hub often holds the same weights in several formats, of which an engine reads one. The crate
//! `engines` recognizes the engine in the user's command, such as `vllm serve`, and states the engine's rule as a value
//! of [`Weights`]. This module applies that rule to the list of the source's files. There are three cases:
//!
//! - The engine reads the hub's cache. ossc downloads only the files that the engine is certain to read, because the
//!   hub's client library fetches any other file on demand.
//! - The engine reads a local copy of a bucket. Nothing can fetch a missing file later, so ossc leaves out only the
//!   files that the engine never reads.
//! - No engine is known. ossc downloads all files, except that it picks one of a hub's GGUF models.

mod bucket;
mod repository;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use self::repository::Repository;
use crate::error::{Error, Result};
use ossc_base::{ByteSize, Object, SourceId};
use ossc_formats::{CONSOLIDATED_INDEX, gguf, is_consolidated};
use ossc_origin::{Client, Listing};
use ossc_spec::{LoadSpec, Weights};

/// Moves the objects that the engine does not read from `listing.objects` to `listing.excluded`.
///
/// `snapshot` is the local folder in which the engine looks for files before it asks the hub.
pub(super) async fn exclude_unread(
    spec: &LoadSpec,
    client: &Client,
    listing: &mut Listing,
    snapshot: Option<PathBuf>,
) -> Result<()> {
    let Some(weights) = &spec.weights else {
        // No engine is known. The id of a source is its position in `spec.sources`.
        for (id, source) in (0..).map(SourceId).zip(&spec.sources) {
            let has_no_patterns = source.include.is_empty() && source.exclude.is_empty();
            if source.is_hub() && has_no_patterns {
                keep_one_quantization(listing, id);
            }
        }
        return Ok(());
    };

    if spec.hub_cache.is_none() && matches!(weights, Weights::Gguf { .. }) {
        return keep_only_model(spec, listing);
    }

    let mut chosen = Repository::new(&listing.objects, client, snapshot).read_by(weights).await?;
    // Outside a hub's cache, no client can fetch a missing file later. So add the files that the engine might read.
    if spec.hub_cache.is_none() {
        chosen = bucket::files_to_copy(&listing.objects, chosen);
        // Another engine may use the same copy, and read Mistral's `consolidated*.safetensors`. Add their index.
        if *weights == Weights::AllSafetensors && chosen.iter().any(|name| is_consolidated(name)) {
            chosen.insert(CONSOLIDATED_INDEX.to_owned());
        }
    }

    if let Some((files, bytes)) = skip(listing, |object| !chosen.contains(&object.name)) {
        tracing::info!(
            event = "unread_files_skipped",
            files,
            %bytes,
            "skipped files that the command may not read; hint: to load them, name the files with --include"
        );
    }
    Ok(())
}

/// Keeps the only GGUF model of a folder, for an engine that was given the folder's URL in place of a file.
fn keep_only_model(spec: &LoadSpec, listing: &mut Listing) -> Result<()> {
    // The URL may name a file after all, whose name lacks the usual ending.
    if listing.objects.iter().any(|object| spec.sources.iter().any(|source| source.prefix == object.key)) {
        return Ok(());
    }

    let mut names: Vec<_> = listing.objects.iter().map(|object| object.name.as_str()).collect();
    names.sort_unstable();
    let model =
        gguf::only_model(&names).map_err(|choices| Error::NoGgufModel { url: spec.url(), choices })?;

    let parts = gguf::parts(&names, model);
    skip(listing, |object| !parts.contains(&object.name));
    Ok(())
}

/// Keeps only one quantization among the GGUF files of a source.
///
/// A repository often has the same model in several precisions, called quantizations. This keeps the one that
/// llama.cpp would pick. It also keeps that model's projector, which is the file that encodes images for the model.
fn keep_one_quantization(listing: &mut Listing, source: SourceId) {
    let source_objects = listing.objects.iter().filter(|object| object.source == source);
    let names: Vec<_> = source_objects.map(|object| object.name.as_str()).collect();
    let Some(chosen) = gguf::model(&names, None).map(str::to_owned) else { return };
    let parts = gguf::parts(&names, &chosen);
    let projector = gguf::projector(&names, &chosen).map(str::to_owned);

    let is_other_quantization = |name: &str| {
        let is_other_model = gguf::is_weights(name) && !parts.contains(name);
        let is_other_projector = gguf::is_projector(name)
            && projector.as_ref().is_some_and(|chosen_projector| chosen_projector != name);
        is_other_model || is_other_projector
    };
    if let Some((files, bytes)) =
        skip(listing, |object| object.source == source && is_other_quantization(&object.name))
    {
        tracing::info!(
            event = "quantizations_skipped",
            chosen = gguf::stem_of(&chosen),
            files,
            %bytes,
            "skipped other quantizations; hint: to load one of them, name it with --include"
        );
    }
}

/// Moves the unread objects to the listing's excluded objects. Returns their number and total size, if there are any.
fn skip(listing: &mut Listing, is_unread: impl Fn(&Object) -> bool) -> Option<(usize, ByteSize)> {
    let unread = exclude(&mut listing.objects, &mut listing.excluded, is_unread);
    if unread.is_empty() {
        return None;
    }
    Some((unread.len(), ByteSize(ossc_base::total_size(&unread))))
}

/// Moves the objects that `selects` accepts from `objects` to `excluded`, and returns them.
pub(super) fn exclude(
    objects: &mut Vec<Object>,
    excluded: &mut Vec<Object>,
    mut selects: impl FnMut(&Object) -> bool,
) -> Vec<Object> {
    let selected: Vec<_> = objects.extract_if(.., |object| selects(object)).collect();
    excluded.extend_from_slice(&selected);
    selected
}
