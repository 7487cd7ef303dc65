//! Implements `ossc-agent manifest`, which creates a model's signed manifest or checks files against it.
//!
//! Nodes that download the same model send each other blocks. A *manifest* lists a hash for each block of each file, so
//! that a node can verify the blocks from other nodes.
//!
//! The manifest is created from files that are already downloaded. A wrong hash would be trusted by all nodes. So every
//! byte is read, and each file must match the checksum that the store reports.
//!
//! Creating and checking change no file of the model, and both work while the model's agent is running.
//! `peer::manifest` defines the format and the signature.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::AsFd as _;
use std::path::Path;

use nix::fcntl::OFlag;
use nix::sys::stat::Mode;

use super::verify::{ADVICE_LOAD, ADVICE_REFETCH, FileReport, Report, Status, list_objects, mismatch};
use super::{Error, ManifestError};
use ossc_base::{BlockIndex, BlockSize, Digest, Layout, Object};
use ossc_config::Config;
use ossc_load::Listing;
use ossc_modeldir::Hasher;
use ossc_peer::manifest::{Entry, Hash, Manifest};
use ossc_sys::file;

/// The totals of a new manifest, for the message to the user.
#[derive(Debug, Clone, Copy)]
pub struct ManifestSummary {
    /// Files in the manifest.
    pub files: usize,
    /// Size of all files, in bytes.
    pub bytes: u64,
    /// Blocks of all files.
    pub blocks: usize,
}

/// Reads the model of `config`, signs the hashes of its blocks with `key`, and writes the manifest to `out`.
///
/// # Errors
/// If a request to the store fails, a file is unreadable or differs from its object, or the manifest cannot be written.
pub fn create(config: &Config, key: &Path, out: &Path) -> Result<ManifestSummary, Error> {
    let (runtime, client, Listing { mut objects, hub, .. }) = list_objects(config)?;
    // The listing omits the files that a model hub's cache already has, but the manifest needs them too.
    if let Some(hub) = hub {
        objects.extend(hub.downloaded);
    }

    let total = objects.iter().map(|object| object.size).sum();
    // Use the same default block size as a load does.
    let block_size = config.files.block_size.unwrap_or_else(|| BlockSize::for_model(total));
    let mut manifest = Manifest {
        bucket: config.sources.first().map(ossc_origin::SourceConfig::bucket_id).unwrap_or_default(),
        objects: Vec::new(),
    };

    // Ask the store for the checksums, and make sure that no object has changed since the listing.
    let current_objects =
        runtime.block_on(ossc_load::listing::head_objects(config, &client, objects.iter()))?;
    for (object, current) in objects.into_iter().zip(current_objects) {
        if current.size != object.size || current.etag != object.etag {
            let why = "the object has been replaced in the source; hint: load it again".to_owned();
            return Err(ManifestError { name: object.name, why }.into());
        }
        let entry = manifest_entry(&config.files.model_dir, &object, current.digest, block_size)?;
        manifest.objects.push(entry);
    }

    manifest.sign_and_write(out, key)?;
    let blocks = manifest.objects.iter().map(|entry| entry.blocks.len()).sum();
    Ok(ManifestSummary { files: manifest.objects.len(), bytes: total, blocks })
}

/// Hashes the blocks of one file. Fails unless the whole file matches `digest`, the checksum that the store reports.
fn manifest_entry(
    model_dir: &Path,
    object: &Object,
    digest: Option<Digest>,
    block_size: BlockSize,
) -> Result<Entry, Error> {
    let fail = |why: String| ManifestError { name: object.name.clone(), why };
    let layout = Layout::new(object.size, block_size)
        .ok_or_else(|| fail("it has too many blocks; hint: choose a larger --block-size".to_owned()))?;
    let expected =
        digest.ok_or_else(|| fail("the source reports no checksum to compare the file with".to_owned()))?;

    let mut hasher = Hasher::new(&expected, object.size);
    let hashes = checksum_file(model_dir, Path::new(&object.name), layout, |bytes| hasher.update(bytes))
        .map_err(|error| {
            fail(format!(
                "{error}; hint: all files must be complete, so let ossc-agent finish the load first"
            ))
        })?;
    let found = hasher.finish();
    if found != expected {
        return Err(fail(format!(
            "{}; hint: remove the file and load it again",
            mismatch(&expected, &found)
        ))
        .into());
    }

    Ok(Entry {
        key: object.key.clone(),
        name: object.name.clone(),
        size: object.size,
        etag: object.etag.as_str().to_owned(),
        block_size: block_size.bytes(),
        blocks: hashes,
    })
}

/// Compares the files in `model_dir` with a manifest, whose signature must match `public_key`. Sends no requests to the
/// store.
///
/// # Errors
/// If the manifest cannot be read or its signature is invalid.
pub fn check(manifest: &Path, public_key: &Path, model_dir: &Path) -> Result<Report, Error> {
    let manifest = Manifest::read_and_verify(manifest, public_key)?;
    let files: Vec<_> = manifest.objects.iter().map(|entry| check_file(entry, model_dir)).collect();
    Ok(Report {
        // The worst status of any file.
        status: files.iter().map(|file| file.status).max().unwrap_or(Status::Ok),
        // The report prints this field as what the files were compared with. Here that is a manifest, not a URL.
        // The bucket's id has the form `SCHEME:BUCKET`, or just `BUCKET` for OSS.
        oss_path: match manifest.bucket.split_once(':') {
            Some((scheme, bucket)) => format!("the manifest of {scheme}://{bucket}"),
            None => format!("the manifest of oss://{}", manifest.bucket),
        },
        from: Vec::new(),
        model_dir: model_dir.to_owned(),
        // Every byte was read.
        deep: true,
        files,
        others: Vec::new(),
        left_out: Vec::new(),
    })
}

fn check_file(entry: &Entry, model_dir: &Path) -> FileReport {
    let mut report = FileReport {
        name: entry.name.clone(),
        size: entry.size,
        etag: entry.etag.clone(),
        ..FileReport::default()
    };
    let layout = BlockSize::new(entry.block_size).and_then(|block_size| Layout::new(entry.size, block_size));
    let Some(layout) = layout else {
        let what = format!("the manifest has an invalid block size for it: {} bytes", entry.block_size);
        report.add_finding(Status::Different, what, "create the manifest again");
        return report;
    };

    match checksum_file(model_dir, Path::new(&entry.name), layout, |_| ()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            report.add_finding(Status::Incomplete, "the file does not exist", ADVICE_LOAD);
        }
        Err(error) => report.add_finding(Status::Different, error.to_string(), ADVICE_REFETCH),
        Ok(hashes) => {
            let hash_pairs = hashes.iter().zip(&entry.blocks);
            for (block, (actual, expected)) in (0..).map(BlockIndex).zip(hash_pairs) {
                if actual == expected {
                    continue;
                }
                let what = format!("bytes {} differ from the manifest", layout.range_of(block));
                report.add_finding(Status::Different, what, ADVICE_REFETCH);
            }
            if hashes.len() != entry.blocks.len() {
                // The manifest is at fault here: it must list one hash for each block of the file.
                let hash_count = entry.blocks.len();
                let block_count = hashes.len();
                let what = format!("the manifest has {hash_count} hashes for its {block_count} blocks");
                report.add_finding(Status::Different, what, "create the manifest again");
            }

            report.ready = entry.size;
            report.checksum_agrees = report.status == Status::Ok;
        }
    }
    report
}

/// Opens a file of the model.
///
/// In the cache of a model hub, the file lies in the *snapshot*, the folder with one revision's files.
fn open_model_file(model_dir: &Path, name: &Path) -> io::Result<File> {
    // The name may come from a manifest. Only `open_beneath` keeps a name such as `../x` inside the directory, so such
    // a name must not be joined to the snapshot's path.
    let is_safe_name = name.to_str().is_some_and(|name| ossc_base::validate_object_name(name).is_ok());
    if let Some(cache) = ossc_hub_cache::cache_for_model_dir(model_dir)
        && is_safe_name
    {
        return ossc_sys::user_path::open(&ossc_hub_cache::snapshot_dir(&cache, &cache.revision).join(name));
    }

    let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW;
    file::open_beneath(File::open(model_dir)?.as_fd(), name, flags, Mode::empty())
}

/// Reads a whole file of the model, and returns the hashes of its blocks. If an agent is still loading the file, the
/// reads may block until the bytes are fetched. Each block is also passed to `use_bytes`.
fn checksum_file(
    model_dir: &Path,
    name: &Path,
    layout: Layout,
    mut use_bytes: impl FnMut(&[u8]),
) -> io::Result<Vec<Hash>> {
    let mut file = open_model_file(model_dir, name)?;

    let mut blocks = Vec::new();
    let mut buffer = Vec::new();
    for block in layout.blocks() {
        buffer.clear();
        let length = layout.range_of(block).len();
        let bytes_read = (&file).take(length).read_to_end(&mut buffer)? as u64;
        if bytes_read != length {
            return Err(io::Error::other(format!("it is shorter than {} bytes", layout.size())));
        }
        use_bytes(&buffer);
        blocks.push(Hash(blake3::hash(&buffer)));
    }

    let has_more_bytes = file.read(&mut [0])? > 0;
    if has_more_bytes {
        return Err(io::Error::other(format!("it is longer than {} bytes", layout.size())));
    }
    Ok(blocks)
}
