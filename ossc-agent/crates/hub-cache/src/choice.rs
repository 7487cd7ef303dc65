//! Excludes the files of a hub's repository that the engine does not read.
//!
//! The engine's row in `config` names its [`Weights`], and this module finds them in the listing.
//! For a PROGRAM that reads the cache, a load has only the files that the engine surely reads. The hub's client fetches any other
//! file when the engine asks for it. Other loads have all files, but one GGUF model. `files` calls this.

mod gguf;
mod pytorch;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::path::PathBuf;

pub(super) use self::pytorch::is_setting;
use crate::error::Error;
use ossc_base::{ByteSize, Object, SourceId};
use ossc_config::{Config, Weights};
use ossc_origin::{Client, Listing};

/// Largest index that is read, and largest file without weights that is loaded for a PROGRAM. The index of DeepSeek-V3 has 9 MB,
/// and the `tokenizer.json` of Gemma 3 has 33 MB.
const MAX_DOCUMENT_BYTES: u64 = 40 << 20;

/// Paths in the repository.
type Names = BTreeSet<String>;

/// The files of a repository, by their paths.
struct Repository<'a, R> {
    files: BTreeMap<&'a str, &'a Object>,
    reader: R,
    /// The folder in which the engine looks before it asks the hub.
    snapshot: Option<PathBuf>,
}

/// Reads the small files that name others.
trait Reader {
    async fn read(&self, object: &Object) -> Result<Vec<u8>, ossc_origin::Error>;
}

impl Reader for &Client {
    async fn read(&self, object: &Object) -> Result<Vec<u8>, ossc_origin::Error> {
        Client::read(self, object).await
    }
}

/// Moves the objects that the engine does not read to the excluded ones. An engine with its own client looks into `snapshot` first.
pub(super) async fn leave_out_unread(
    config: &Config,
    client: &Client,
    listing: &mut Listing,
    snapshot: Option<PathBuf>,
) -> Result<(), Error> {
    let Some(weights) = &config.weights else {
        for (id, source) in (0..).map(SourceId).zip(&config.sources) {
            if source.is_hub() && source.include.is_empty() && source.exclude.is_empty() {
                keep_one_quantization(listing, id);
            }
        }
        return Ok(());
    };
    let chosen =
        Repository { snapshot, ..Repository::new(&listing.objects, client) }.read_by(weights).await?;
    if let Some((files, bytes)) = exclude(listing, |object| !chosen.contains(&object.name)) {
        tracing::info!(
            event = "unread_files_skipped",
            files,
            %bytes,
            "left out files that the command may not read; the client of the hub fetches those that it needs. To load them, \
             name the files with --include"
        );
    }
    Ok(())
}

/// Excludes the GGUF files of a source but the model that llama.cpp takes, and its projector.
fn keep_one_quantization(listing: &mut Listing, source: SourceId) {
    let of_source = listing.objects.iter().filter(|object| object.source == source);
    let names: Vec<_> = of_source.map(|object| object.name.as_str()).collect();
    let Some(chosen) = gguf::model(&names, None).map(str::to_owned) else { return };
    let (parts, projector) =
        (gguf::parts(&names, &chosen), gguf::projector(&names, &chosen).map(str::to_owned));
    let is_other = |name: &str| {
        gguf::is_weights(name) && !parts.contains(name)
            || gguf::is_projector(name) && projector.as_ref().is_some_and(|projector| projector != name)
    };
    if let Some((files, bytes)) = exclude(listing, |object| object.source == source && is_other(&object.name))
    {
        tracing::info!(
            event = "quantizations_skipped",
            chosen = without_part(&chosen),
            files,
            %bytes,
            "left out other quantizations; to load one of them, name it with --include"
        );
    }
}

/// Moves objects to the excluded ones. Returns their number and size, if there are any.
fn exclude(listing: &mut Listing, is_unread: impl Fn(&Object) -> bool) -> Option<(usize, ByteSize)> {
    let unread: Vec<_> = listing.objects.extract_if(.., |object| is_unread(object)).collect();
    let (files, bytes) = (unread.len(), unread.iter().map(|object| object.size).fold(0, u64::saturating_add));
    listing.excluded.extend(unread);
    (files > 0).then_some((files, ByteSize(bytes)))
}

/// A path without its suffix, and without the number of its part, as in `model-00001-of-00002.gguf`.
fn without_part(name: &str) -> &str {
    let name = name.rsplit_once('.').map_or(name, |(name, _)| name);
    let is_number = |text: &str| text.len() >= 5 && text.bytes().all(|byte| byte.is_ascii_digit());
    let parts = name.rsplit_once("-of-").filter(|(_, count)| is_number(count));
    let first = parts.and_then(|(rest, _)| rest.rsplit_once('-')).filter(|(_, part)| is_number(part));
    first.map_or(name, |(model, _)| model)
}

/// The folder of a path with its `/`, and the name of the file.
fn split_folder(name: &str) -> (&str, &str) {
    name.split_at(name.rfind('/').map_or(0, |at| at + 1))
}

impl<'a, R: Reader> Repository<'a, R> {
    fn new(objects: &'a [Object], reader: R) -> Self {
        let files = objects.iter().map(|object| (object.name.as_str(), object)).collect();
        Self { files, reader, snapshot: None }
    }

    fn is_in_snapshot(&self, path: &str) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| snapshot.join(path).exists())
    }

    /// The files that an engine with these weights surely reads.
    async fn read_by(&self, weights: &Weights) -> Result<Names, Error> {
        let names: Vec<_> = self.files.keys().copied().collect();
        Ok(match weights {
            Weights::All => names.into_iter().map(str::to_owned).collect(),
            // llama.cpp reads nothing else then, and the file names the models.
            Weights::Gguf { .. } if self.files.contains_key("preset.ini") => Names::new(),
            Weights::Gguf { tag, has_projector } => {
                let Some(model) = gguf::model(&names, tag.as_deref()) else { return Ok(Names::new()) };
                let projector = gguf::projector(&names, model).filter(|_| *has_projector);
                gguf::parts(&names, model).into_iter().chain(projector.map(str::to_owned)).collect()
            }
            weights => pytorch::files(self, weights).await?,
        })
    }

    /// The files directly in a folder, as path and name. Patterns of engines do not match names that begin with a dot.
    fn in_folder(&self, folder: &str) -> impl Iterator<Item = (&'a str, &'a str)> {
        let below = self.files.range::<str, _>((Bound::Included(folder), Bound::Unbounded));
        let names = below.map_while(move |(path, _)| Some((*path, path.strip_prefix(folder)?)));
        names.filter(|(_, name)| !name.contains('/') && !name.starts_with('.'))
    }

    /// A JSON file. None if it is missing, too large, or not of this form.
    async fn document<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Error> {
        let Some(object) = self.files.get(path) else { return Ok(None) };
        let parsed = if object.size <= MAX_DOCUMENT_BYTES {
            serde_json::from_slice(&self.reader.read(object).await?).ok()
        } else {
            None
        };
        if parsed.is_none() {
            tracing::warn!(
                event = "index_unusable",
                file = path,
                "the index is not valid, or larger than {}; the client of the hub fetches the files that it names",
                ByteSize(MAX_DOCUMENT_BYTES)
            );
        }
        Ok(parsed)
    }
}
