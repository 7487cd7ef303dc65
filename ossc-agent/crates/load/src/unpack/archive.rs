//! Unpacks one layer of a container image, and writes the model's files in it.
//!
//! An image is a stack of layers. A layer is usually a tar archive (tar(5)), compressed with gzip (RFC 1952) or zstd
//! (RFC 8878). Only the entries in the model's folder matter here. Besides files and links, a layer may contain
//! whiteouts: entries that delete files of the layers below it (OCI Image Specification, layer.md).
//!
//! The compression is detected from the first bytes, as in containerd, because the tools that pack layers often declare
//! the wrong media type.

use std::cell::Cell;
use std::io::{self, BufRead, Read};

use flate2::bufread::MultiGzDecoder;
use tar::EntryType;

use ossc_base::{ByteSize, validate_object_name};
use ossc_modeldir::{UnpackedFile, UnpackedFiles};
use ossc_origin::{LayerEntry, PackedLayer, SparseFile};

/// The fixed part of the limit on a layer's unpacked size. The limit is this plus [`MAX_RATIO`] times the packed size.
const BASE_ALLOWANCE_BYTES: u64 = 1 << 30;
/// The factor by which a layer may grow when it is unpacked. The limit stops decompression bombs.
///
/// Weights compress to half their size at best, so no real model reaches this limit. A layer of zeros exceeds it,
/// because gzip packs zeros 1032 to 1.
const MAX_RATIO: u64 = 100;
/// The maximum number of entries that a layer may have in the model's folder. All entries are kept in memory.
const MAX_ENTRIES: usize = 100_000;
/// The maximum total length of the names of these entries, which are kept in memory too.
const MAX_NAME_BYTES: usize = 16 << 20;
/// Limit on the header bytes of one entry. Without this limit, the tar library would read a name of any length into
/// memory.
const MAX_HEADER_BYTES: u64 = 1 << 20;
/// The number of bytes that are decoded and written at a time. A buffer of this size fits into the CPU cache.
const WRITE_BYTES: usize = 256 << 10;
/// The prefix of a whiteout: the entry `.wh.NAME` deletes `NAME` of the lower layers.
const WHITEOUT: &str = ".wh.";
/// The name of an opaque whiteout, which deletes everything that lower layers have in its directory.
const OPAQUE: &str = ".wh..wh..opq";

/// Why a layer is not unpacked.
#[derive(Debug)]
pub(super) enum Fault {
    /// The layer's bytes are wrong, or exceed a limit.
    Invalid(String),
    /// The layer's files cannot be stored.
    Local(ossc_modeldir::Error),
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Self {
        Self::Invalid(error.to_string())
    }
}

/// The entries of a layer, and its files.
pub(super) type Unpacked<'a> = (Vec<LayerEntry>, Vec<UnpackedFile<'a>>);

/// A reader that fails once more than `allowed` bytes have been read. The owner of the `Cell` can renew the allowance.
struct Limited<'a, R> {
    inner: R,
    allowed: &'a Cell<u64>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        let Some(rest) = self.allowed.get().checked_sub(count as u64) else {
            let message = format!("an entry has more than {} of headers", ByteSize(MAX_HEADER_BYTES));
            return Err(io::Error::other(message));
        };

        self.allowed.set(rest);
        Ok(count)
    }
}

/// Unpacks a layer. Only the files that `is_wanted` accepts by name and ETag are written.
pub(super) fn unpack<'a>(
    bytes: &mut impl BufRead,
    layer: &PackedLayer,
    files: &'a UnpackedFiles,
    is_wanted: &dyn Fn(&str, &str) -> bool,
) -> Result<Unpacked<'a>, Fault> {
    let mut entries = Vec::new();
    let mut unpacked = Vec::new();
    let mut buffer = vec![0; WRITE_BYTES];

    // Reads the `size` bytes of one file, and returns its entry. `index` is the entry's position in the layer. A file
    // that is not kept is still read, because its entry needs a checksum.
    let mut write_file = |index, name: String, size, contents: &mut dyn Read| {
        let etag = layer.etag_of(index);
        let is_kept = size > 0 && is_wanted(&name, etag.as_str());
        let mut file = files.create(etag, size, is_kept).map_err(Fault::Local)?;

        let mut left = size;
        while left > 0 {
            let length = usize::try_from(left).unwrap_or(usize::MAX).min(WRITE_BYTES);
            let piece = buffer.get_mut(..length).unwrap_or_default();
            contents
                .read_exact(piece)
                .map_err(|error| Fault::Invalid(format!("{name} is damaged or truncated: {error}")))?;
            file.write(piece).map_err(Fault::Local)?;
            left -= piece.len() as u64;
        }

        let crc64 = file.finish().map_err(Fault::Local)?;
        unpacked.push(file);
        Ok::<_, Fault>(LayerEntry::File { name, size, crc64 })
    };

    // `folder` is the model's folder within the archive. It is `None` if the layer is a single file, not an archive.
    let Some(folder) = layer.folder else {
        let entry = write_file(0, String::new(), layer.object.size, bytes)?;
        return Ok((vec![entry], unpacked));
    };

    // The bytes that the tar library may still read. This limit is reset for the headers and the data of each entry.
    let allowed = Cell::new(MAX_HEADER_BYTES);
    let mut archive = tar::Archive::new(Limited { inner: decoder(bytes)?, allowed: &allowed });
    let limit = layer.object.size.saturating_mul(MAX_RATIO).saturating_add(BASE_ALLOWANCE_BYTES);
    let mut total = 0u64;
    let mut name_bytes = 0;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let stored_size = entry.size();
        let sparse = SparseFile::of(&mut entry)?;
        let size = sparse.as_ref().map_or(stored_size, |sparse| sparse.size);

        // Track the unpacked size. The entry's position in the archive includes all headers so far, so a layer cannot
        // evade the limit with huge headers. For a sparse file, `size` includes the holes, whereas `stored_size` counts
        // only the bytes in the archive.
        total = total.max(entry.raw_file_position()).saturating_add(size.max(stored_size));
        if total > limit {
            let size = ByteSize(layer.object.size);
            let limit = ByteSize(limit);
            return Err(Fault::Invalid(format!(
                "its {size} unpack to more than the limit of {limit}; hint: push its files uncompressed"
            )));
        }

        allowed.set(stored_size.saturating_add(MAX_HEADER_BYTES));
        let path = match &sparse {
            Some(sparse) => sparse.path.clone(),
            None => entry.path_bytes().into_owned(),
        };
        let link = entry.link_name_bytes().unwrap_or_default().into_owned();
        // If the entry is a file of the model, write it. That replaces the provisional entry from `classify` with one
        // that has the real size and checksum.
        let provisional =
            classify(entry.header().entry_type(), &path, &link, folder).map_err(Fault::Invalid)?;
        let change = match provisional {
            Some(LayerEntry::File { name, .. }) => {
                let index = entries.len();
                let file_entry = match sparse {
                    Some(sparse) => {
                        write_file(index, name, size, &mut sparse.expand(&mut entry, stored_size)?)?
                    }
                    None => write_file(index, name, size, &mut entry)?,
                };
                Some(file_entry)
            }
            other => other,
        };

        // Skip the unread data of this entry now, so that it does not count against the next entry's header limit.
        io::copy(&mut entry, &mut io::sink())?;
        allowed.set(MAX_HEADER_BYTES);

        if let Some(change) = change {
            name_bytes += path.len() + link.len();
            entries.push(change);
        }
        if entries.len() > MAX_ENTRIES || name_bytes > MAX_NAME_BYTES {
            let names = ByteSize(MAX_NAME_BYTES as u64);
            return Err(Fault::Invalid(format!(
                "it has more than {MAX_ENTRIES} files, or more than {names} of file names"
            )));
        }
    }
    Ok((entries, unpacked))
}

/// Chooses the decompressor by the first bytes.
///
/// The decompressor's memory is bounded, because zstd refuses a window of more than 128 MiB
/// (`ZSTD_WINDOWLOG_LIMIT_DEFAULT` in zstd.h).
fn decoder<'a>(bytes: &'a mut impl BufRead) -> io::Result<Box<dyn Read + 'a>> {
    Ok(match bytes.fill_buf()? {
        // The magic number of gzip.
        [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(bytes)),
        // The magic number of a zstd frame, or of a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(zstd::Decoder::with_buffer(bytes)?)
        }
        _ => Box::new(bytes),
    })
}

/// A path without `.`, `..` and empty parts. `None` if it leads above its root.
fn normalize(path: &str) -> Option<String> {
    let mut parts = Vec::new();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." {
            parts.pop()?;
        } else {
            parts.push(part);
        }
    }
    Some(parts.join("/"))
}

/// Determines what an entry of a tar archive changes in `folder`, the model's folder. `None` means no change.
///
/// For a file, the result has a size and a checksum of 0. The caller fills them in.
fn classify(kind: EntryType, path: &[u8], link: &[u8], folder: &str) -> Result<Option<LayerEntry>, String> {
    let written = String::from_utf8_lossy(path);
    let target = String::from_utf8_lossy(link);
    let normalized = match normalize(&written) {
        Some(normalized) if !written.split('/').any(|part| part == "..") => normalized,
        _ => return Err(format!("{written} has '..' in its name")),
    };
    let (parent, leaf) = normalized.rsplit_once('/').unwrap_or(("", &normalized));

    // A top-level entry can delete everything that lower layers have in the model's folder. An opaque whiteout does so.
    // So does a file, a link or a whiteout that has the folder's own name.
    let replaces_folder =
        kind != EntryType::Directory && folder.strip_suffix('/') == Some(leaf.trim_start_matches(WHITEOUT));
    if parent.is_empty() && (leaf == OPAQUE || replaces_folder) {
        return Ok(Some(LayerEntry::Opaque { name: String::new() }));
    }

    let Some(name) = normalized.strip_prefix(folder) else { return Ok(None) };
    if matches!(kind, EntryType::Directory | EntryType::XGlobalHeader) {
        return Ok(None);
    }
    if str::from_utf8(path).is_err() {
        return Err(format!("the name {written} is not UTF-8"));
    }
    // GNU tar stores a sparse file under the substitute name `GNUSparseFile.N/NAME`. If that name gets here, the
    // headers with the real name and the positions of the holes are missing.
    if SparseFile::is_stand_in(name) {
        return Err(format!(
            "{written} is a sparse file that has lost its map; hint: pack the original file again"
        ));
    }
    validate_object_name(name).map_err(|reason| format!("{written} cannot be a file: {reason}"))?;

    // Makes a link's target relative to the model's folder, and fails if the target is outside of that folder.
    let target_in_model = |target: &str| {
        let inside = normalize(target).and_then(|target| Some(target.strip_prefix(folder)?.to_owned()));
        inside.ok_or_else(|| {
            format!("{written} is a link that points outside the model's folder; hint: pack the file itself")
        })
    };

    // The entry's directory inside the model's folder: `a/` for the name `a/b`.
    let name_prefix = name.strip_suffix(leaf).unwrap_or_default();
    let name = name.to_owned();
    Ok(Some(match (kind, leaf.strip_prefix(WHITEOUT)) {
        _ if leaf == OPAQUE => LayerEntry::Opaque { name: name_prefix.trim_end_matches('/').to_owned() },
        (_, Some(hidden)) => LayerEntry::Whiteout { name: format!("{name_prefix}{hidden}") },
        (EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse, _) => {
            LayerEntry::File { name, size: 0, crc64: 0 }
        }
        (EntryType::Link, _) => LayerEntry::HardLink { name, target: target_in_model(&target)? },
        // An absolute target is meaningful only in a layer that holds a root file system. If `folder` is empty, the
        // layer holds just the model, and the link must be refused. `target_in_model` always rejects `..`, so passing
        // `..` produces the right error.
        (EntryType::Symlink, _) if target.starts_with('/') => LayerEntry::Symlink {
            name,
            target: target_in_model(if folder.is_empty() { ".." } else { &target })?,
        },
        (EntryType::Symlink, _) => {
            LayerEntry::Symlink { name, target: target_in_model(&format!("{parent}/{target}"))? }
        }
        _ => return Err(format!("{written} is a device or another special file")),
    }))
}

#[cfg(test)]
mod tests {
    use super::{EntryType as T, *};

    #[test]
    fn an_entry_changes_only_the_folder_of_the_model() {
        for (kind, path, link, folder, wanted) in [
            (T::Regular, "./models//a/b", "", "models/", r#"File { name: "a/b""#),
            (T::Regular, "/models/a", "", "", r#"File { name: "models/a""#),
            (T::Regular, "models2/a", "", "models/", "None"),
            (T::Char, "dev/null", "", "models/", "None"),
            (T::Directory, "models/", "", "models/", "None"),
            (T::Directory, "./", "", "", "None"),
            (T::Regular, "models/d/.wh.a", "", "models/", r#"Whiteout { name: "d/a""#),
            (T::Regular, "models/d/.wh..wh..opq", "", "models/", r#"Opaque { name: "d""#),
            (T::Regular, "models/.wh..wh..opq", "", "models/", r#"Opaque { name: """#),
            (T::Regular, ".wh.models", "", "models/", r#"Opaque { name: """#),
            (T::Symlink, "models", "opt/m", "models/", r#"Opaque { name: """#),
            (T::Regular, "etc/.wh.models", "", "models/", "None"),
            (T::Link, "models/a", "models/b", "models/", r#"HardLink { name: "a", target: "b""#),
            (T::Symlink, "models/d/a", "../b", "models/", r#"Symlink { name: "d/a", target: "b""#),
            (T::Symlink, "models/a", "/models/b", "models/", r#"target: "b""#),
            (T::Symlink, "bin/sh", "/bin/busybox", "models/", "None"),
            (T::Symlink, "models/a", "../etc/passwd", "models/", "points outside"),
            (T::Symlink, "a", "/b", "", "points outside"),
            (T::Symlink, "a", "../b", "", "points outside"),
            (T::Link, "models/a", "etc/passwd", "models/", "points outside"),
            (T::Regular, "models/../a", "", "models/", "'..'"),
            (T::Regular, "models/GNUSparseFile.0/a", "", "models/", "lost its map"),
            (T::Fifo, "models/a", "", "models/", "special file"),
        ] {
            let found = format!("{:?}", classify(kind, path.as_bytes(), link.as_bytes(), folder));
            assert!(found.contains(wanted), "{path}: {found}");
        }
    }
}
