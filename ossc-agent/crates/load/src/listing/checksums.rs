//! Gets the checksums of objects whose files exist already.
//!
//! With them, `ModelFiles` can take a matching file over. A bucket names the checksum in its answer to HEAD.

use std::collections::BTreeMap;
use std::path::Path;

use tokio::task::JoinSet;

use crate::error::Result;
use ossc_base::Object;

/// Most concurrent requests for checksums.
const MAX_PARALLEL: usize = 32;

/// Adds the checksums of the objects whose file exists already. An object that has changed since the listing gets none.
pub async fn add_checksums(
    client: &ossc_origin::Client,
    model_dir: &Path,
    objects: &mut [Object],
) -> Result<()> {
    let indices = ossc_modeldir::objects_needing_checksum(model_dir, objects)?;
    if !indices.is_empty() {
        tracing::info!(
            event = "checksums_requested",
            files = indices.len(),
            "files exist already; asking the source for their checksums"
        );
    }
    let current = head_objects(client, indices.iter().map(|index| &objects[*index])).await?;
    for (index, current) in indices.into_iter().zip(current) {
        objects[index].digest = current.digest.filter(|_| current.etag == objects[index].etag);
    }
    Ok(())
}

/// These objects as the store describes them, in the same order.
pub async fn head_objects(
    client: &ossc_origin::Client,
    objects: impl Iterator<Item = &Object>,
) -> Result<Vec<Object>> {
    let (mut objects, mut requests, mut responses) = (objects.enumerate(), JoinSet::new(), BTreeMap::new());
    loop {
        for (index, object) in objects.by_ref().take(MAX_PARALLEL - requests.len()) {
            let (client, object) = (client.clone(), object.clone());
            requests.spawn(async move { client.head(&object).await.map(|current| (index, current)) });
        }
        let Some(response) = requests.join_next().await else { return Ok(responses.into_values().collect()) };
        let (index, current) =
            response.map_err(ossc_sys::Error::context("get the checksum of an object"))??;
        responses.insert(index, current);
    }
}
