//! Refuses to load an adapter without the base model that it extends.
//!
//! An adapter that is packaged as a ModelKit (an OCI artifact for models) refers to its base model. ossc does not
//! follow that reference, because the base may be in another registry with other credentials. The user either names the
//! base as an additional source, or loads the base into the directory first.
//!
//! The user may have taken the base from a mirror, so the URL in the reference cannot identify the base. Any other
//! weights therefore count as the base.

use std::collections::HashSet;
use std::path::Path;

use crate::error::Result;
use crate::listing::{self, Listing};
use ossc_formats::is_weights;
use ossc_modeldir::{all_files, loaded_files};
use ossc_origin::Client;
use ossc_spec::LoadSpec;

/// Fails if the listed files need a base model that is neither in a source nor in `model_dir`. A `model_dir` of `None`
/// means a new directory.
pub(crate) fn check(
    spec: &LoadSpec,
    client: &Client,
    listing: &Listing,
    model_dir: Option<&Path>,
) -> Result<()> {
    // If any source contains a model of its own, no base is missing.
    let Err(error) = client.check_has_model() else { return Ok(()) };

    if model_dir.is_some_and(|model_dir| keeps_other_weights(spec, listing, model_dir)) {
        return Ok(());
    }
    Err(error.into())
}

/// Whether the directory has weights that this load neither replaces nor removes.
fn keeps_other_weights(spec: &LoadSpec, listing: &Listing, model_dir: &Path) -> bool {
    // ossc keeps records of the files that it has loaded. A directory that another tool has filled has none.
    let loaded = loaded_files(model_dir, &listing::locations(spec), &listing.objects).unwrap_or_default();
    // A file is "in scope" if this load removes it once the source no longer lists it.
    let replaced = loaded.iter().filter(|file| file.is_in_scope).map(|file| &file.object);
    let own_names: HashSet<_> = replaced.chain(&listing.objects).map(|object| &object.name).collect();

    all_files(model_dir).filter(|name| !own_names.contains(name)).any(|name| {
        let size = model_dir.join(&name).metadata().map_or(0, |metadata| metadata.len());
        is_weights(&name, size)
    })
}
