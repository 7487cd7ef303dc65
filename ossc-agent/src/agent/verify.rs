//! `ossc-agent verify`: compares the model directory with the bucket.
//!
//! For each file that it downloads, ossc's *agent* process writes a *record* of the object's version and of the blocks
//! that have arrived. This command lists the bucket, and compares each object with its record and its file. With
//! `--deep`, it also *scrubs* each file: it reads every byte again, and compares the checksum with the store's.
//!
//! The command changes no file of the model, but marks wrong files so that the next load fetches them again. It works
//! with or without a running agent. `cli` prints the report.

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;
use tokio::runtime::Runtime;

use super::Error;
use ossc_base::{Algorithm, Certainty, Digest, Object, error_chain};
use ossc_hub_cache::{Contents, HubFiles};
use ossc_load::download::Target;
use ossc_load::other_users::is_writable;
use ossc_load::{Listing, LoadSpec, Place, Purpose, listing, recorded};
use ossc_modeldir::{Completeness, Condition, InspectedFile, Inspection, InvalidReason, Scrub};
use ossc_origin::{Client, Observers};

/// Result for a file or a model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// Complete, and no difference found.
    #[default]
    Ok,
    /// Incomplete, and no difference found in the loaded bytes.
    Incomplete,
    /// Differs from the object in the bucket, or changed since it was loaded.
    Different,
}

/// One problem of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The problem.
    pub what: String,
    /// What to do.
    pub advice: &'static str,
}

/// Result for one file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct FileReport {
    /// Path in the model directory.
    pub name: String,
    /// The result.
    pub status: Status,
    /// The size in bytes of the listed object. If the bucket no longer has the object, the size of the object that was
    /// loaded.
    pub size: u64,
    /// Loaded bytes.
    pub ready: u64,
    /// The ETag of the object that `size` describes.
    pub etag: String,
    /// Whether the file's checksum matched the object's checksum when the file was loaded. With `--deep`, it must also
    /// match now.
    pub checksum_agrees: bool,
    /// The problems; empty if the status is [`Status::Ok`].
    pub findings: Vec<Finding>,
}

/// Result for a model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Report {
    /// The worst status of all files.
    pub status: Status,
    /// URL of the model, such as `oss://bucket/prefix`, or of its first source.
    pub oss_path: String,
    /// URLs of all sources of the model.
    pub from: Vec<String>,
    /// The model directory.
    pub model_dir: PathBuf,
    /// Whether each byte was read again.
    pub deep: bool,
    /// All files of the model.
    pub files: Vec<FileReport>,
    /// The names of up to a hundred files in the directory that do not belong to the model, and that no agent created.
    pub others: Vec<String>,
    /// For a model from a hub: the names of the repository's files that earlier loads did not select, and that are
    /// therefore not in the cache.
    pub left_out: Vec<String>,
}

pub(super) const ADVICE_LOAD: &str = "the next `download` or start loads it";
const ADVICE_RESUME: &str = "let ossc-agent finish the load; the next `download` or start resumes it";
const ADVICE_COPY: &str = "wait for the disk copy, if the disk has room for one";
const ADVICE_RELOAD: &str = "the next `download` or start replaces the file with the version in the source";
const ADVICE_COMPARE: &str =
    "the next `download` or start compares the file with the object, and sets it aside if they differ";
pub(super) const ADVICE_REFETCH: &str = "remove the file, and the next `download` or start fetches it again";
const ADVICE_MARKED: &str = "the next `download` or start fetches the file again";
const ADVICE_TAKE_OVER: &str = "the next `download` or start adopts the file if the bytes match the object; otherwise move the file away";
const ADVICE_REMOVE: &str =
    "the next `download` or start removes the file, which no longer belongs to the model";

/// Compares the model directory with the bucket.
///
/// `deep` is the flag `--deep`. `on_read` is called before a whole file is read.
pub fn verify(spec: &LoadSpec, deep: bool, on_read: impl Fn(&Object)) -> Result<Report, Error> {
    let (runtime, client, Listing { mut objects, mut excluded, mut hub, .. }) = list_objects(spec)?;
    let has_patterns =
        spec.sources.iter().any(|source| !source.include.is_empty() || !source.exclude.is_empty());
    // If the user gave no patterns for a hub's repository, compare only the files that earlier loads selected.
    let left_out = match &mut hub {
        Some(hub) if !has_patterns => hub.select_loaded(&mut objects, &mut excluded),
        _ => Vec::new(),
    };

    let model_dir = &spec.files.model_dir;
    let has_layers = objects.iter().any(Object::is_layer);
    let mut inspection = match &hub {
        // The hub client filled the cache without an agent.
        Some(_) if objects.is_empty() && !model_dir.exists() => Inspection::default(),
        _ => ossc_modeldir::inspect(model_dir, spec.key_prefix(), objects)?,
    };

    // The inspection reports files that match no listed object. Keep only those whose object is really gone. An object
    // that a pattern excludes is still in the bucket, and an earlier load may have created its file.
    let excluded: HashSet<&str> = excluded.iter().map(|object| object.name.as_str()).collect();
    // An image layer that has not been unpacked may contain any file, so no file counts as gone while there is such a
    // layer.
    let is_gone = |name: &str| !has_layers && !excluded.contains(name);
    inspection.unlisted.retain(|found| is_gone(&found.object.name));
    inspection.foreign_files.retain(|name| is_gone(name));

    let mut files = Vec::with_capacity(inspection.files.len());
    let mut scrubbed = Vec::new();
    // With `--deep`, request the current metadata of each object that has a valid file. The loop below takes the
    // answers in the same order, and scrubs a file for each answer. Without `--deep`, there are no answers, and no file
    // is scrubbed.
    let objects_to_scrub =
        inspection.files.iter().filter(|(_, found)| deep && found.is_ok()).map(|(object, _)| object);
    let mut current_objects =
        runtime.block_on(listing::head_objects(spec, &client, objects_to_scrub))?.into_iter();
    let is_in_memory = runtime.block_on(is_whole_in_memory(model_dir));

    // The directory may have been copied, for example into a container image. Its files then have other inodes than the
    // records say. A load accepts such a copy if the contents are right, so this command does too.
    let has_other_inode = |(_, found): &(_, Result<_, _>)| {
        matches!(found, Err(InvalidReason::ForeignFile { .. } | InvalidReason::InodeChanged))
    };
    let has_records = || ossc_modeldir::recorded_objects(model_dir).is_ok_and(|objects| !objects.is_empty());
    // Treat the directory as a copy if it is read-only, or if it has records and none of them matches a file's inode.
    let is_copy = !is_writable(model_dir) || (inspection.files.iter().all(has_other_inode) && has_records());

    for (object, found) in &inspection.files {
        let report_of_copy = if is_copy && found.as_ref().is_err_and(may_be_copy) {
            check_copy(model_dir, object, &on_read)
        } else {
            None
        };
        let mut file = report_of_copy.unwrap_or_else(|| check_metadata(object, found));
        if is_in_memory && file.status == Status::Incomplete {
            let what = "it is complete in memory, where the programs of `run` read it, but not on the disk"
                .to_owned();
            file.findings = vec![Finding { what, advice: ADVICE_COPY }];
        }

        if let Ok(found) = found
            && let Some(current) = current_objects.next()
        {
            on_read(object);
            match found.scrub(model_dir, expected_digest(found, &current)) {
                Ok(scrub) => scrubbed.push(Scrubbed { index: files.len(), found, current, scrub }),
                Err(error) => file.add_finding(Status::Different, error_chain(&error), "run verify again"),
            }
        }
        files.push(file);
    }

    // Judge the checksums only after all files are read, because the verdict on one file can depend on the others (see
    // `is_mismatch_conclusive`).
    for scrubbed_file in &scrubbed {
        check_content(&mut files[scrubbed_file.index], scrubbed_file, &scrubbed, model_dir);
    }

    // The files that are already in a hub's cache were not part of the inspection, so check them there.
    if let Some(hub) = &hub {
        let contents = Contents::read(&hub.cache, &hub.commit);
        for object in &hub.downloaded {
            if deep {
                on_read(object);
            }
            files.push(check_downloaded(hub, &contents, object, deep));
        }
    }
    files.extend(inspection.unlisted.iter().map(report_unlisted));

    Ok(Report {
        status: files.iter().map(|file| file.status).max().unwrap_or(Status::Ok),
        oss_path: spec.url(),
        from: spec.sources.iter().map(ossc_origin::SourceConfig::url).collect(),
        model_dir: model_dir.clone(),
        deep,
        files,
        others: inspection.foreign_files,
        left_out,
    })
}

/// Whether every file of the last load is complete. Needs neither an agent nor the store.
#[must_use]
pub fn is_loaded(model_dir: &Path) -> bool {
    let mut objects = ossc_modeldir::recorded_objects(model_dir).unwrap_or_default();
    let has_records = !objects.is_empty();
    // Files that are already in a hub's cache need not be in the model directory, so they are not looked for there.
    if let Some(cache) = ossc_hub_cache::cache_for_model_dir(model_dir) {
        HubFiles::new(&cache, cache.revision.clone()).exclude_downloaded(&mut objects, &mut Vec::new());
    }
    has_records && recorded::missing_files(model_dir, objects).is_ok_and(|missing| missing.is_empty())
}

/// Whether a running load holds the whole model of this directory, with some of its files only in memory.
pub async fn is_whole_in_memory(model_dir: &Path) -> bool {
    ossc_status::Client::for_any_load(model_dir)
        .status()
        .await
        .is_ok_and(|status| status.is_whole_in_memory())
}

/// Lists the objects of the model, and fails if the source lacks a part of it.
///
/// Also returns the client and its runtime, for further requests.
pub(super) fn list_objects(spec: &LoadSpec) -> Result<(Runtime, Client, Listing), Error> {
    let runtime = ossc_load::runtime()?;
    let place = Place::Download(Target::ModelDir);
    let plan = runtime.block_on(ossc_load::plan(spec, Purpose::Inspect, place, Observers::default()))?;
    runtime.block_on(ossc_load::update::check_first(spec, plan.client(), &plan.listing))?;
    Ok((runtime, plan.client().clone(), plan.listing))
}

impl FileReport {
    fn new(object: &Object, ready: u64) -> Self {
        Self {
            name: object.name.clone(),
            size: object.size,
            ready,
            etag: object.etag.as_str().to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn add_finding(&mut self, status: Status, what: impl Into<String>, advice: &'static str) {
        self.status = self.status.max(status);
        self.checksum_agrees = false;
        self.findings.push(Finding { what: what.into(), advice });
    }
}

/// Compares the ready file (the record of the downloaded blocks) with the listed object, without reading the data.
fn check_metadata(object: &Object, found: &Result<InspectedFile, InvalidReason>) -> FileReport {
    let mut file = FileReport::new(object, found.as_ref().map_or(0, InspectedFile::ready_bytes));
    let found = match found {
        Ok(found) => found,
        Err(_) if object.is_layer() => {
            let what = "it is not unpacked here, so its files cannot be compared";
            file.add_finding(Status::Incomplete, what, ADVICE_LOAD);
            return file;
        }
        Err(reason) => {
            let (status, advice) = match reason {
                InvalidReason::NeverLoaded
                | InvalidReason::FileMissing
                | InvalidReason::Unsynced
                | InvalidReason::DamagedReadyFile { .. } => (Status::Incomplete, ADVICE_LOAD),
                InvalidReason::ForeignFile { .. } => (Status::Different, ADVICE_TAKE_OVER),
                InvalidReason::WrongBytes => (Status::Different, ADVICE_MARKED),
                InvalidReason::InodeChanged
                | InvalidReason::SizeMismatch { .. }
                | InvalidReason::Modified => (Status::Different, ADVICE_COMPARE),
            };
            file.add_finding(status, reason.to_string(), advice);
            return file;
        }
    };

    let loaded = &found.object;
    if loaded.size != object.size || loaded.etag != object.etag {
        let what = format!(
            "the file is version {} with {} bytes, but the source has version {} with {} bytes",
            loaded.etag, loaded.size, object.etag, object.size
        );
        file.add_finding(Status::Different, what, ADVICE_RELOAD);
    }

    match found.state {
        Completeness::Complete { verified, .. } => {
            let is_equal = loaded.crc64().is_none_or(|crc64| found.recorded_crc64() == Some(crc64));
            // The checksum of another version says nothing about the listed object.
            file.checksum_agrees = verified && file.findings.is_empty();
            if !is_equal {
                let what = "the checksum of its blocks differs from the object's";
                file.add_finding(Status::Different, what, ADVICE_REFETCH);
            }
        }
        Completeness::Partial { ready } => {
            let what = format!("{ready} of {} bytes are loaded", loaded.size);
            file.add_finding(Status::Incomplete, what, ADVICE_RESUME);
        }
    }
    file
}

/// Whether a file with the right bytes can be invalid for this `reason` just because its directory was copied, for
/// example into a container image.
fn may_be_copy(reason: &InvalidReason) -> bool {
    use InvalidReason::{ForeignFile, InodeChanged, Modified, Unsynced};
    matches!(reason, ForeignFile { .. } | InodeChanged | Modified | Unsynced)
}

/// Compares a file of a copied directory with its object, as a load would. Returns `None` if the file is missing or
/// differs.
fn check_copy(model_dir: &Path, object: &Object, on_read: impl Fn(&Object)) -> Option<FileReport> {
    on_read(object);
    let unverified = ossc_modeldir::compare_read_only(model_dir, std::slice::from_ref(object))?;
    Some(FileReport { checksum_agrees: unverified == 0, ..FileReport::new(object, object.size) })
}

/// A file whose loaded bytes were all read again.
struct Scrubbed<'a> {
    /// Index of the file's report.
    index: usize,
    found: &'a InspectedFile,
    /// The object's current metadata, from a new request to the store.
    current: Object,
    scrub: Scrub,
}

impl Scrubbed<'_> {
    /// The digests of the object and of the file, if they can be compared.
    fn digests(&self) -> Option<(&Digest, &Digest)> {
        self.current.digest.as_ref().zip(self.scrub.digest.as_ref())
    }

    /// Whether the file is proven wrong if its digest differs from `expected`.
    ///
    /// The expected digest may come from an ETag, which is not always the MD5 of the object. The load may have
    /// concluded that this ETag is no MD5. A mismatch then counts only if another file in `all` shows that the store
    /// does use MD5s. That file's ETag must have the same form, and must equal the file's MD5.
    fn is_mismatch_conclusive(&self, expected: &Digest, all: &[Self]) -> bool {
        let is_md5 = |digest: &Digest| digest.algorithm() == Algorithm::Md5;
        let proves_md5 = |other: &Self| {
            other.current.has_etag_like(&self.current)
                && other.digests().is_some_and(|(expected, found)| is_md5(expected) && expected == found)
        };
        if expected.certainty() == Certainty::Guessed {
            return false;
        }

        let is_doubtful_md5 = is_md5(expected) && self.found.ignores_md5();
        if !is_doubtful_md5 {
            return true;
        }
        all.iter().any(proves_md5)
    }
}

/// The digest of the `current` object, if the file was loaded from that version of the object and is not empty.
fn expected_digest<'a>(found: &InspectedFile, current: &'a Object) -> Option<&'a Digest> {
    let is_same_version = current.size == found.object.size && current.etag == found.object.etag;
    if is_same_version && current.size > 0 { current.digest.as_ref() } else { None }
}

/// Reports changed blocks, and a checksum that differs from the object's. Marks a wrong file, so that the next load
/// fetches it again.
fn check_content(file: &mut FileReport, scrubbed: &Scrubbed<'_>, all: &[Scrubbed<'_>], model_dir: &Path) {
    let changed = scrubbed.scrub.corrupt.iter().map(|block| match &block.read_error {
        None => format!("bytes {} changed since they were loaded", block.range),
        Some(why) => format!("cannot read bytes {} from the disk: {why}", block.range),
    });
    let mismatch = scrubbed.digests().and_then(|(expected, found)| {
        let difference = compare(file, expected, found)?;
        if scrubbed.is_mismatch_conclusive(expected, all) { Some(difference) } else { None }
    });

    let problems: Vec<String> = changed.chain(mismatch).collect();
    let is_marked = !problems.is_empty() && scrubbed.found.mark_wrong(model_dir).is_ok();
    for what in problems {
        file.add_finding(Status::Different, what, if is_marked { ADVICE_MARKED } else { ADVICE_REFETCH });
    }
}

/// Checks a file in the hub cache. Marks it as wrong if it differs and was not edited since it was loaded.
fn check_downloaded(hub: &HubFiles, contents: &Contents<'_>, object: &Object, deep: bool) -> FileReport {
    let mut file = FileReport::new(object, object.size);
    let record = contents.record_of(object);
    let condition = record.map(|(_, condition)| condition);
    file.checksum_agrees = matches!(condition, Some(Condition::Complete { verified: true, .. }));

    let path = ossc_hub_cache::path(&hub.cache, &hub.commit, object);
    let mut find_difference = || -> io::Result<Option<String>> {
        let opened = ossc_sys::user_path::open(&path)?;
        let found = opened.metadata()?.len();
        if found != object.size {
            return Ok(Some(InvalidReason::SizeMismatch { found, expected: object.size }.to_string()));
        }

        if deep && let Some(expected) = &object.digest {
            Ok(compare(&mut file, expected, &ossc_modeldir::digest_of(&opened, expected)?))
        } else if condition == Some(Condition::Edited) {
            Ok(Some(InvalidReason::Modified.to_string()))
        } else {
            Ok(None)
        }
    };

    match find_difference() {
        Ok(None) => {}
        Ok(Some(what)) => {
            let is_marked = record.is_some_and(|(record, condition)| {
                condition != Condition::Edited && record.mark_wrong(&hub.cache.model_dir()).is_ok()
            });
            if is_marked {
                file.add_finding(Status::Different, what, ADVICE_MARKED);
            } else {
                // The file was edited, has no record or cannot be marked, so the user must remove it.
                let real = std::fs::canonicalize(&path).unwrap_or(path);
                file.add_finding(Status::Different, format!("{what} ({})", real.display()), ADVICE_REFETCH);
            }
        }
        Err(error) => {
            file.add_finding(Status::Different, format!("cannot read it: {error}"), "run verify again")
        }
    }
    file
}

/// Records whether two digests agree, and describes their difference.
fn compare(file: &mut FileReport, expected: &Digest, found: &Digest) -> Option<String> {
    file.checksum_agrees = expected == found;
    (expected != found).then(|| mismatch(expected, found))
}

/// Describes the wrong digest of a file.
pub(super) fn mismatch(expected: &Digest, found: &Digest) -> String {
    format!("its {} is {found}, but the source reports {expected}", found.algorithm())
}

/// The report of a file whose object is not in the bucket.
fn report_unlisted(found: &InspectedFile) -> FileReport {
    let mut file = FileReport::new(&found.object, found.ready_bytes());
    file.add_finding(Status::Different, "its object is no longer in the source", ADVICE_REMOVE);
    file
}
