//! Interprets the target of `download`: a directory, a file name, or none.

use std::path::Path;

use crate::destination::Destination;
use ossc_base::Object;
use ossc_spec::LoadSpec;

/// What the command line says about the place of a download.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The model directory of the settings.
    ModelDir,
    /// The same, which is in a cache where `run` finds the model.
    Cache,
    /// That path, which for a single object may name a file.
    Path,
    /// Nothing: a folder with the name of the model in the current one, which itself gets a single object.
    Unnamed,
}

/// The destination of a download. A single object gets the name of a target that is a file.
pub(super) fn resolve(spec: &LoadSpec, kind: Target, objects: &mut [Object]) -> Destination {
    let (Some(source), target) = (spec.sources.first(), &spec.files.model_dir) else {
        return Destination::of(spec);
    };
    let single = match objects {
        [object] if object.key == source.prefix => Some(object),
        _ => None,
    };
    if kind == Target::Unnamed && !source.is_hub() {
        let folder = default_dir(&source.bucket, &source.prefix, source.revision.as_deref());
        return Destination::Directory(if single.is_some() { ".".into() } else { folder.into() });
    }
    if let Some(object) = single.filter(|_| kind == Target::Path)
        && let Some(name) = file_name(target, &object.name)
    {
        name.clone_into(&mut object.name);
        let parent = target.parent().filter(|parent| !parent.as_os_str().is_empty());
        return Destination::Directory(parent.unwrap_or(Path::new(".")).to_owned());
    }
    Destination::of(spec)
}

/// The last part of a target that stands for a file: it is one, or it does not exist and has the extension of the object.
fn file_name<'a>(target: &'a Path, object: &str) -> Option<&'a str> {
    let has_extension = target.extension().is_some_and(|own| Some(own) == Path::new(object).extension());
    let has_slash = target.as_os_str().as_encoded_bytes().ends_with(b"/");
    let is_file = target.metadata().map_or(has_extension && !has_slash, |found| found.is_file());
    target.file_name()?.to_str().filter(|_| is_file)
}

/// The directory of a download that names none, as `git clone` chooses it. Each tag or digest of a registry has its own.
fn default_dir(bucket: &str, prefix: &str, revision: Option<&str>) -> String {
    // Without a name, if the path ends in `..`.
    let name = Path::new(prefix).file_name().or(Path::new(bucket).file_name()).unwrap_or_default().display();
    match revision {
        None | Some("latest") => name.to_string(),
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
