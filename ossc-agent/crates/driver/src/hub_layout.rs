//! Makes a Kubernetes volume look like a `huggingface_hub` cache that contains one model.
//!
//! With the volume attribute `layout: hub-cache`, an inference engine finds the model by its name `ORG/NAME`. The
//! model's files are in one directory of the node, which several volumes share. That directory appears as `..data` in
//! each volume's own top directory. The cache's folders and links are written into the top directory, so volumes with
//! and without this layout can share the same files.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::{fs, io};

use super::Error;
use ossc_origin::{HUGGING_FACE, Location, parse_url};
use ossc_sys::bind_mount::DATA;

/// The repository of a volume with `layout: hub-cache`.
pub(super) struct HubLayout(Location);

impl HubLayout {
    /// Parses the volume's attribute `from`. Fails unless it names a whole repository of Hugging Face.
    pub(super) fn of(from: &str) -> Result<Self, Error> {
        match parse_url(from) {
            // The `prefix` of such a URL is a path within the repository.
            Some((kind, Ok(url))) if *kind == HUGGING_FACE && url.prefix.is_empty() => Ok(Self(url)),
            _ => Err(Error::Volume(
                "the layout hub-cache is for one repository of Hugging Face; hint: write from: hf://ORG/NAME or \
                 hf://ORG/NAME@REVISION, and choose files with `include`"
                    .to_owned(),
            )),
        }
    }

    /// Writes the repository's folder into `top`, the top directory of the volume.
    ///
    /// The branch `main` points to `commit` even if the volume names another revision. So an inference engine needs no
    /// `--revision`.
    pub(super) fn write(&self, top: &Path, commit: Option<&str>) -> io::Result<()> {
        let commit = commit.filter(|commit| ossc_config::is_commit(commit));
        let commit = commit.ok_or_else(|| {
            io::Error::other("the hub reports no commit; hint: remove the attribute layout")
        })?;

        // For a hub, `bucket` holds `ORG/NAME`.
        let name = format!("models--{}", self.0.bucket.replace('/', "--"));
        let folder = top.join(&name);
        // `blobs` stays empty, but must exist: a client that is online would try to create it before it looks for a
        // file.
        for entry in ["blobs", "refs", "snapshots"] {
            fs::create_dir_all(folder.join(entry))?;
            // With these links, the top directory also looks like the repository's own folder. So a pod can instead
            // mount the volume as `models--ORG--NAME` inside a cache that has other models.
            symlink(Path::new(&name).join(entry), top.join(entry))?;
        }

        let requested_revision = self.0.revision.as_deref();
        for revision in requested_revision.into_iter().chain(["main"]) {
            let file = folder.join("refs").join(revision);
            // A revision may contain slashes, as in `refs/pr/1`.
            fs::create_dir_all(file.parent().unwrap_or(top))?;
            fs::write(file, commit)?;
        }

        // Link the snapshot to the model's files.
        symlink(format!("../../{DATA}"), folder.join("snapshots").join(commit))
    }
}
