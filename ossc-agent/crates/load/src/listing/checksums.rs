//! Gets the checksums of objects whose files exist already.
//!
//! With them, `ModelFiles` can take a matching file over. A bucket names the checksum in its answer to HEAD.

use std::path::Path;

use tokio::task::JoinSet;

use crate::error::Error;
use ossc_base::Object;

/// Most concurrent requests for checksums.
const MAX_PARALLEL: usize = 32;

/// Adds the checksums of the objects whose file exists already. An object that has changed since the listing gets none.
pub async fn add_checksums(
    client: &ossc_origin::Client,
    model_dir: &Path,
    objects: &mut [Object],
) -> Result<(), Error> {
    let indices = ossc_modeldir::objects_needing_checksum(model_dir, objects)?;
    if !indices.is_empty() {
        tracing::info!(
            event = "checksums_requested",
            files = indices.len(),
            "files exist already; asking the store for the checksums of their objects"
        );
    }
    let (mut indices, mut requests) = (indices.into_iter(), JoinSet::new());
    loop {
        for index in indices.by_ref().take(MAX_PARALLEL - requests.len()) {
            let (client, object) = (client.clone(), objects[index].clone());
            requests.spawn(async move { client.head(&object).await.map(|current| (index, current)) });
        }
        let Some(response) = requests.join_next().await else { return Ok(()) };
        let failed =
            |error| ossc_sys::Error::context("get the checksum of an object")(std::io::Error::from(error));
        let (index, current) = response.map_err(failed)??;
        objects[index].digest = current.digest.filter(|_| current.etag == objects[index].etag);
    }
}
