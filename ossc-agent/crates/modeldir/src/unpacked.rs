//! Stores the files that are unpacked from a container image, until a load adopts them.
//!
//! A model in a container registry may come as compressed archives, called *layers*. The names and sizes of a layer's
//! files are known only when their bytes have arrived. So the layers are unpacked before the load prepares the model
//! directory:
//!
//! 1. Each file is written to a hidden directory, under a name that is derived from its ETag.
//! 2. Once the layer matches its digest, its files are renamed to mark them as verified. The layer's *index*, which is
//!    the list of its files, is stored too.
//! 3. `ModelFiles::open` prepares the model directory, and *adopts* each verified file: it renames the file instead of
//!    creating an empty one. The index stays.
//!
//! The unpacked files are not synced, so a reboot or a remount of the disk may lose their bytes. Each file's name
//! contains a hash of the [cache epoch](crate::journal), so that a file of an earlier epoch is never adopted.

use std::fs::File;
use std::io::{self, Read as _, Write};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use nix::fcntl::OFlag;

use super::data_file::{self, Descriptor, Parts, StreamedBlocks};
use super::dir::{create_in, file_names, open_for_reading, open_path};
use super::error::{Context, Result};
use super::model_dir::ModelDir;
use super::model_files::{ModelFiles, OpenReport};
use super::object_path::ObjectPath;
use super::ready_file::{LoadedFrom, combine_crcs};
use super::reclaim;
use super::rename::Directories;
use super::rollback::Rollback;
use super::start_options::Gating;
use super::state_dir::{self, DATA_MODE, Flush, LAYER_SUFFIX, StateDir, UNPACKED_SUFFIX};
use ossc_base::{
    BlockSize, ByteSize, ETag, FileId, Layout, Object, Polynomial, lock, total_size, version_of,
};
use ossc_sys::crc64::{Crc64, hex_id};
use ossc_sys::file::{self, FileStat};

/// The size of the blocks for which an unpacked file's checksums are computed.
///
/// Other files get a block size that depends on the model's size. During the unpacking, the model's size is unknown.
pub(super) const BLOCK_SIZE: BlockSize = BlockSize::MAX;
/// The maximum total size of the layers, as the image's manifest states it.
///
/// Memory for the state of each block is allocated in advance, so a bogus size could exhaust the memory.
const MAX_LAYER_BYTES: u64 = 16 << 40;

/// The kinds of hidden file that can exist for one unpacked file.
#[derive(Debug, Clone, Copy)]
pub(super) enum Part {
    /// The bytes, before their layer is verified.
    Unverified,
    /// The bytes, after their layer is verified.
    Verified,
    /// The CRC-64 of each block. This exists only for a file with several blocks.
    Checksums,
}

impl Part {
    /// Returns the name of the hidden file, such as `ETAG_HASH.Verified.EPOCH_HASH` followed by `UNPACKED_SUFFIX`.
    pub(super) fn name(self, etag: &ETag, cache_epoch: &str) -> String {
        format!("{}.{self:?}{}", hex_id(etag.as_str().as_bytes()), suffix_of(cache_epoch))
    }
}

fn suffix_of(cache_epoch: &str) -> String {
    format!(".{}{UNPACKED_SUFFIX}", hex_id(cache_epoch.as_bytes()))
}

/// A locked model directory into which layers are unpacked.
#[derive(Debug)]
pub struct UnpackedFiles {
    /// Undoes the creation of the directories when this value is dropped, unless a layer was kept in them.
    rollback: Mutex<Rollback>,
    directories: Directories,
    cache_epoch: String,
    /// The total size of the files whose unpacking has begun.
    bytes: AtomicU64,
    /// The free bytes of the file system before the unpacking began.
    free_at_start: u64,
}

impl UnpackedFiles {
    /// Creates and locks the model directory.
    ///
    /// Also removes the leftovers of an interrupted unpacking. Only files that were verified in this cache epoch stay.
    pub fn open(model_dir: &Path, gating: Gating) -> Result<Self> {
        let mut rollback = Rollback::default();
        // An ungated load shows only complete files, and any user may run it. If the directory belongs to a team's
        // group, the other members of the team must be able to replace the new entries.
        let is_ungated = gating == Gating::Ungated;
        let model = ModelDir::open(model_dir, /* root */ None, is_ungated, &mut rollback)?;
        let model = if is_ungated { model.shared_with_team() } else { model };
        let state = StateDir::open(&model, state_dir::LOCK_TIMEOUT, &mut rollback)?;
        // Note in the lock file that the lock will be held for long, so that other processes do not wait for it.
        state.record_load()?;

        let cache_epoch = model.cache_epoch()?.to_string();
        let suffix = suffix_of(&cache_epoch);
        remove(&state, |name| {
            let is_from_other_epoch = !name.ends_with(&suffix);
            is_from_other_epoch || name.contains(&format!(".{:?}.", Part::Unverified))
        })?;

        Ok(Self {
            // If the free space is unknown, assume that the files fit.
            free_at_start: file::FreeSpace::bytes_in(model.path()).unwrap_or(u64::MAX),
            rollback: Mutex::new(rollback),
            directories: Directories { model, state },
            cache_epoch,
            bytes: AtomicU64::new(0),
        })
    }

    /// Creates the files into which the layers are downloaded, one for each of `layers`, with blocks of 2 MiB.
    ///
    /// These files are streamed: they pass their blocks to the code that unpacks the layer, instead of storing them.
    /// They do not keep the directory locked.
    pub fn streams(&self, layers: Vec<Object>) -> Result<ModelFiles> {
        let path = self.directories.model.path();
        let model = ModelDir::open_existing(path)?;
        let state = self.directories.state.without_locks();
        let directories = Arc::new(Directories { model, state });
        let pool = Arc::default();

        let is_within_limit = total_size(&layers) <= MAX_LAYER_BYTES;
        let too_large = || io::Error::other(format!("they have more than {}", ByteSize(MAX_LAYER_BYTES)));
        let stream = |(id, object): (u32, Object)| -> io::Result<_> {
            let name = ObjectPath::new(&object.name, 0).map_err(io::Error::other)?;
            if !is_within_limit {
                return Err(too_large());
            }
            let layout = Layout::new(object.size, BlockSize::MIN_AUTOMATIC).ok_or_else(too_large)?;

            Ok(Arc::new(data_file::File::new(Parts {
                id: FileId(id),
                name,
                layout,
                object,
                loaded_from: LoadedFrom::default(),
                descriptor: Descriptor::Streamed(StreamedBlocks::new(&pool)),
                // A streamed file has no inode of its own. It borrows the directory's metadata, and must not change it.
                is_unchangeable: true,
                is_adopted: false,
                stat: FileStat::of(directories.model.root())?,
                visible: false,
                former: None,
                directories: Arc::clone(&directories),
                cache_epoch: self.cache_epoch.as_str().into(),
            })))
        };

        let files =
            (0..).zip(layers).map(stream).collect::<io::Result<_>>().context("unpack layers into", path)?;
        Ok(ModelFiles::unpublished(files, OpenReport::default(), directories))
    }

    /// Whether the file with this ETag is unpacked and verified.
    pub fn has(&self, etag: &ETag) -> bool {
        open_path(self.directories.state.incoming(), Part::Verified.name(etag, &self.cache_epoch)).is_ok()
    }

    /// Begins to unpack a file, or fails if the file does not fit. If `is_kept` is false, the bytes are not stored, and
    /// only their checksum is computed.
    pub fn create(&self, etag: ETag, size: u64, is_kept: bool) -> Result<UnpackedFile<'_>> {
        let mut unpacked = UnpackedFile {
            files: self,
            etag,
            file: None,
            is_kept,
            written: 0,
            block: Crc64::new(Polynomial::Xz),
            crcs: Vec::new(),
        };

        if is_kept {
            let model = &self.directories.model;
            let unpacked_before = self.bytes.fetch_add(size, Ordering::Relaxed);
            reclaim::check_room_for_file(model, size, unpacked_before, self.free_at_start)?;

            let file = self.create_part(&unpacked.etag, Part::Unverified)?;
            if size > 0 && model.is_on_disk() {
                file::preallocate(&file, size).context("reserve space in", model.path())?;
            }
            unpacked.file = Some(file);
        }
        Ok(unpacked)
    }

    fn create_part(&self, etag: &ETag, part: Part) -> Result<File> {
        let state = &self.directories.state;
        let name = part.name(etag, &self.cache_epoch);
        state.remove_data(&name)?;
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL;
        create_in(state.incoming(), &name, flags, DATA_MODE).context("create", &state.data_path(&name))
    }

    /// Marks the files of a layer as verified, and stores the layer's index for [`layer_index`].
    ///
    /// Call this function only after the layer has matched its digest.
    pub fn keep_layer(&self, id: &str, index: &[u8], files: Vec<UnpackedFile<'_>>) -> Result<()> {
        // The directories now hold files that are worth keeping, so cancel their removal.
        std::mem::take(&mut *lock(&self.rollback)).disarm();

        let state = &self.directories.state;
        for file in files.iter().filter(|file| file.is_kept) {
            let from = Part::Unverified.name(&file.etag, &self.cache_epoch);
            let to = Part::Verified.name(&file.etag, &self.cache_epoch);
            state.rename_data(&from, &to)?;
        }
        state.write_note(&format!("{id}{LAYER_SUFFIX}"), index, Flush::Later)
    }

    /// Records that `objects` were unpacked from layers with the version `version`. [`listed_version`] reads this
    /// record.
    pub fn record_version(&self, objects: &[Object], version: &str) -> Result<()> {
        let name = format!("{}{LAYER_SUFFIX}", version_of(objects));
        self.directories.state.write_note(&name, version.as_bytes(), Flush::Now)
    }
}

/// A file of a layer. Dropping this value removes the file, unless its layer was kept.
#[derive(Debug)]
pub struct UnpackedFile<'a> {
    files: &'a UnpackedFiles,
    etag: ETag,
    /// The file on the disk. It is open until `finish` is called.
    file: Option<File>,
    is_kept: bool,
    written: u64,
    /// The running checksum of the current block.
    block: Crc64,
    /// The checksums of the blocks before the current block.
    crcs: Vec<u64>,
}

impl UnpackedFile<'_> {
    /// Appends the next bytes.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<()> {
        if let Some(file) = &mut self.file {
            file.write_all(bytes).context("write to", self.files.directories.model.path())?;
        }

        while !bytes.is_empty() {
            let room = BLOCK_SIZE.bytes() - self.written % BLOCK_SIZE.bytes();
            let (in_block, rest) = bytes.split_at(bytes.len().min(room.try_into().unwrap_or(usize::MAX)));
            self.block.update(in_block);
            self.written += in_block.len() as u64;
            bytes = rest;

            if self.written.is_multiple_of(BLOCK_SIZE.bytes()) {
                self.crcs.push(std::mem::replace(&mut self.block, Crc64::new(Polynomial::Xz)).value());
            }
        }
        Ok(())
    }

    /// Closes the file, and returns its CRC-64/XZ.
    pub fn finish(&mut self) -> Result<u64> {
        let mut crcs = std::mem::take(&mut self.crcs);
        if !self.written.is_multiple_of(BLOCK_SIZE.bytes()) {
            crcs.push(self.block.value());
        }

        let path = self.files.directories.model.path();
        if let Some(file) = self.file.take() {
            // Close the file explicitly, because a network file system may report a failed write only then.
            nix::unistd::close(file).context("write to", path)?;
            if crcs.len() > 1 {
                let bytes: Vec<u8> = crcs.iter().flat_map(|crc| crc.to_le_bytes()).collect();
                self.files
                    .create_part(&self.etag, Part::Checksums)?
                    .write_all(&bytes)
                    .context("write to", path)?;
            }
        }

        Ok(Layout::new(self.written, BLOCK_SIZE)
            .map_or(0, |layout| combine_crcs(Polynomial::Xz, layout, crcs.into_iter())))
    }
}

impl Drop for UnpackedFile<'_> {
    fn drop(&mut self) {
        let UnpackedFiles { directories, cache_epoch, .. } = self.files;
        if self.is_kept {
            // Ignore a failure, because the next load removes the file.
            directories.state.remove_data(&Part::Unverified.name(&self.etag, cache_epoch)).ok();
        }
    }
}

/// The checksums of the blocks of an object, if its bytes are unpacked and verified.
pub(super) fn block_crcs(state: &StateDir, object: &Object, cache_epoch: &str) -> Option<Vec<u64>> {
    let crc64 = object.crc64()?;
    if !object.is_unpacked() || object.size == 0 {
        return None;
    }

    let verified = open_path(state.incoming(), Part::Verified.name(&object.etag, cache_epoch)).ok()?;
    if verified.metadata().ok()?.len() != object.size {
        return None;
    }
    if object.size <= BLOCK_SIZE.bytes() {
        return Some(vec![crc64]);
    }

    let bytes = read(state.incoming(), &Part::Checksums.name(&object.etag, cache_epoch)).ok()?;
    let crcs: Vec<_> = bytes.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes)).collect();
    let layout = Layout::new(object.size, BLOCK_SIZE)?;
    let matches_object = crcs.len() == layout.block_count() as usize
        && combine_crcs(Polynomial::Xz, layout, crcs.iter().copied()) == crc64;
    if matches_object { Some(crcs) } else { None }
}

fn read(dir: &File, name: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    open_for_reading(dir, name)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Removes the unpacked files whose names `should_remove` accepts.
pub(super) fn remove(state: &StateDir, should_remove: impl Fn(&str) -> bool) -> Result<()> {
    for name in file_names(state.incoming()).context("list", &state.data_path(""))? {
        if name.ends_with(UNPACKED_SUFFIX) && should_remove(&name) {
            state.remove_data(&name)?;
        }
    }
    Ok(())
}

/// Returns the bytes of a small object that is unpacked, but not adopted yet. Needs no lock.
#[must_use]
pub fn read_unpacked(model_dir: &Path, object: &Object) -> Option<Vec<u8>> {
    let model = ModelDir::open_existing(model_dir).ok()?;
    let name = Part::Verified.name(&object.etag, &model.cache_epoch().ok()?);
    read(model.root(), &format!("{}/{}/{name}", super::object_path::STATE_DIR, state_dir::INCOMING_DIR)).ok()
}

/// The list of a layer's files, as [`UnpackedFiles::keep_layer`] stored it. A power loss may have damaged the list.
/// Needs no lock.
#[must_use]
pub fn layer_index(model_dir: &Path, id: &str) -> Option<Vec<u8>> {
    state_dir::read_note(&ModelDir::open_existing(model_dir).ok()?, &format!("{id}{LAYER_SUFFIX}"))
}

/// Returns the version ([`version_of`]) of the source's listing from which these objects were loaded.
///
/// Usually the listing consists of `objects` themselves. But a registry lists layers, and not the files in them. For
/// unpacked objects, the version is therefore read from the record of [`UnpackedFiles::record_version`].
#[must_use]
pub fn listed_version(model_dir: &Path, objects: &[Object]) -> String {
    let version = version_of(objects);
    if objects.iter().any(Object::is_unpacked)
        && let Some(bytes) = layer_index(model_dir, &version)
        && let Ok(recorded) = String::from_utf8(bytes)
    {
        return recorded;
    }
    version
}
