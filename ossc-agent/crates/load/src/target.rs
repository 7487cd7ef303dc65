//! Interprets the target of `ossc-agent download URL [TARGET]`: a directory, a file name, or none.
//!
//! For example, the URL `s3://models/qwen/` without a target is downloaded into `./qwen`. The URL `s3://models/a.gguf`
//! names a single object, so the target `b.gguf` becomes the name of the downloaded file.

use std::path::Path;

use crate::destination::Destination;
use crate::version::Purpose;
use ossc_base::Object;
use ossc_spec::LoadSpec;

/// The kind of target that the command line of `download` names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The directory in `LoadSpec::files`, taken as it is. ossc has chosen it for a program.
    ModelDir,
    /// Like `ModelDir`, but the directory is inside a cache in which `ossc-agent run` finds the model.
    Cache,
    /// A path from the command line. It names a directory, or possibly a file if the URL names a single object.
    Path,
    /// No target: a folder named after the model in the current directory. A single object goes directly into the
    /// current directory.
    Unnamed,
}

impl Target {
    /// A download serves a program, unless its user tells it to fill a folder.
    pub(super) fn purpose(self) -> Purpose {
        match self {
            Self::ModelDir | Self::Cache => Purpose::Serve,
            Self::Path | Self::Unnamed => Purpose::Fetch,
        }
    }
}

/// Finds where an earlier download has put its files. Without a listing, only what exists shows whether the URL names a
/// single object.
pub(super) fn resolve_existing(spec: &LoadSpec, kind: Target) -> Destination {
    let as_folder = resolve(spec, kind, &mut []);
    let path = as_folder.model_dir();
    let is_single_object = matches!(kind, Target::Path | Target::Unnamed) && path.is_file();
    if is_single_object { directory_of(path) } else { as_folder }
}

fn directory_of(file: &Path) -> Destination {
    // The parent of a bare file name is an empty path, which stands for the current directory.
    let parent = file.parent().filter(|parent| !parent.is_empty());
    Destination::Directory(parent.unwrap_or(Path::new(".")).to_owned())
}

/// Resolves the destination of a download. If the target is a file, renames the single object to match it.
pub(super) fn resolve(spec: &LoadSpec, kind: Target, objects: &mut [Object]) -> Destination {
    let Some(source) = spec.sources.first() else { return Destination::of(spec) };
    let target = &spec.files.model_dir;
    // The object, if the URL names exactly one object and not a folder.
    let single = match objects {
        [object] if object.key == source.prefix => Some(object),
        _ => None,
    };

    // A model from a hub such as Hugging Face keeps the destination in `spec`.
    if kind == Target::Unnamed && !source.is_hub() {
        let folder = default_dir(&source.bucket, &source.prefix, source.revision.as_deref());
        return Destination::Directory(if single.is_some() { ".".into() } else { folder.into() });
    }

    if kind == Target::Path
        && let Some(object) = single
        && let Some(name) = file_name(target, &object.name)
    {
        name.clone_into(&mut object.name);
        return directory_of(target);
    }

    Destination::of(spec)
}

/// Returns the file name of `target`, if the target names a file and not a directory. That is the case if it is an
/// existing file, or if it does not exist and has the object's extension.
fn file_name<'a>(target: &'a Path, object: &str) -> Option<&'a str> {
    let has_same_extension =
        target.extension().is_some_and(|extension| Some(extension) == Path::new(object).extension());
    let has_slash = target.as_os_str().as_encoded_bytes().ends_with(b"/");
    let is_file = match target.metadata() {
        Ok(metadata) => metadata.is_file(),
        Err(_) => has_same_extension && !has_slash,
    };
    if is_file { target.file_name()?.to_str() } else { None }
}

/// The default directory of a download: the last part of the URL, as with `git clone`.
///
/// For an image in a registry, the tag or digest is appended unless it is `latest`, so that each has its own directory.
fn default_dir(bucket: &str, prefix: &str, revision: Option<&str>) -> String {
    // Use the bucket's name if the prefix has no last part, because it is empty or ends in `..`.
    let name = Path::new(prefix).file_name().or(Path::new(bucket).file_name()).unwrap_or_default().display();
    match revision {
        None | Some("latest") => name.to_string(),
        // A digest such as `sha256:1a2b` becomes `sha256-1a2b`.
        Some(revision) => format!("{name}-{}", revision.replace(':', "-")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_directory_has_the_name_of_the_model() {
        for (prefix, revision, expected) in [
            ("m/qwen/", None, "qwen"),
            ("m/qwen", None, "qwen"),
            ("", None, "bucket"),
            ("m/..", None, "bucket"),
            ("", Some("latest"), "bucket"),
            ("", Some("0.5b"), "bucket-0.5b"),
            ("m/", Some("sha256:12"), "m-sha256-12"),
        ] {
            assert_eq!(default_dir("registry.example/bucket", prefix, revision), expected, "{prefix}");
        }
    }
}
