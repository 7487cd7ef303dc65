//! Lets a directory, usually on a shared file system, serve as a model's source.
//!
//! The rest of the crate thinks in buckets, prefixes and keys, so a path is split into those. For `/mnt/models/qwen`,
//! the bucket is `/mnt/models`, the prefix is `qwen`, and a file has a key such as `qwen/config.json`. The keys are
//! therefore the same on all machines, wherever they mount the file system.
//!
//! This module only parses the path and the settings. The module `crate::directory` lists and reads the files.

mod overlap;

use std::path::PathBuf;
use std::sync::Arc;

use crate::config::{Kind, SourceConfig};
use crate::credentials::source::CredentialSource;
use crate::directory::{Directory, DirectoryAccess, PROVIDER};
use crate::error::{Error, Result};
use crate::location::{Location, Parsed, decode};
use crate::settings::{SettingError, Settings};
use crate::source::Source;
use ossc_http::request_observer::RequestObserver;

/// Describes the sources that are written as `/PATH`, `./PATH` or `file:///PATH`.
///
/// A directory has no endpoint and no credentials, so it uses none of the environment variables for those.
pub static DIRECTORY: Kind = Kind {
    scheme: "file",
    noun: "the file system",
    url_noun: "the path of a model",
    variables: &[],
    ignores: |_, _, _| false,
    secret_variables: &[],
    key_variables: &[],
    endpoint_variables: &[],
    has_global_keys: true,
    has_layers: false,
    hub: None,
    configure,
    advice: |_, _, _| None,
    parse_url,
    provider: |_| &PROVIDER,
    open,
};

/// Parses a path or a `file:` URL. Returns `None` for any other text.
fn parse_url(text: &str) -> Option<Parsed> {
    let has_scheme = text.get(..5).is_some_and(|scheme| scheme.eq_ignore_ascii_case("file:"));
    let after_scheme = if has_scheme { text.get(5..) } else { None };

    // Without a scheme, the text is a path only if its first component is empty (as in `/a`), `.` or `..`.
    let looks_like_path = !text.is_empty() && matches!(text.split('/').next(), Some("" | "." | ".."));

    let path = match after_scheme {
        Some(rest) => {
            let path = rest.strip_prefix("//localhost").or_else(|| rest.strip_prefix("//")).unwrap_or(rest);
            if path.starts_with('/') {
                decode(path)
            } else {
                Err("write file:///PATH with three slashes, or only the path")
            }
        }
        None if looks_like_path => Ok(text.to_owned()),
        None => return None,
    };
    Some(path.and_then(|path| split_path(&path)))
}

/// Makes a path absolute, and splits it into the bucket (its parent) and the prefix (its last component).
fn split_path(path: &str) -> Parsed {
    let mut absolute = std::path::absolute(path).map_err(|_| "the working directory does not exist")?;
    // A path that ends in `..` has no last component to serve as the prefix, so resolve it.
    if absolute.ends_with("..") {
        absolute = absolute.canonicalize().unwrap_or(absolute);
    }

    let (parent, name) =
        absolute.parent().zip(absolute.file_name()).ok_or("it does not name a model's folder or file")?;
    let (parent, name) = parent.to_str().zip(name.to_str()).ok_or("the path is not UTF-8")?;
    Ok(Location {
        bucket: parent.trim_end_matches('/').to_owned(),
        prefix: name.to_owned(),
        ..Location::default()
    })
}

/// Clears the settings that apply only to servers, and decides as which user the directory is read.
fn configure(config: &mut SourceConfig, settings: &mut Settings<'_>) -> Result<(), SettingError> {
    config.endpoint = String::new();
    config.region = None;
    config.credentials = CredentialSource::Anonymous;
    config.access = DirectoryAccess::of(&config.path().unwrap_or_default(), settings.env)?;
    Ok(())
}

impl SourceConfig {
    /// Returns the path of the source, if the source is a directory or a file on this machine.
    #[must_use]
    pub fn path(&self) -> Option<PathBuf> {
        (*self.kind == DIRECTORY).then(|| format!("{}/{}", self.bucket, self.prefix).into())
    }
}

fn open(config: &SourceConfig, observer: Arc<RequestObserver>) -> Result<Source> {
    let step = "switch to the user who called sudo to read";
    let failed = |source| Error::File { target: config.url(), step, source, advice: String::new() };
    let SourceConfig { bucket, prefix, access, request_timeout, .. } = config.clone();
    Directory::open(bucket, prefix, access, request_timeout, observer).map(Source::Directory).map_err(failed)
}
