//! Finds the files in a remote tar archive without downloading the whole archive.
//!
//! A layer in a container registry may be an uncompressed tar archive. Once the position of each file is known, the
//! files can be downloaded in parallel with range requests.
//!
//! To find the positions, this module looks at small ranges of the layer, called *windows*. Each window begins at the
//! end of the previous file, and so contains the next tar header. The header states the file's size, and thus where the
//! next window begins. This module does no I/O: the caller fetches each window.

use std::io::Cursor;

use sha2::{Digest as _, Sha256};
use tar::EntryType;

use crate::sparse::SparseFile;
use ossc_base::{Algorithm, ByteRange, Digest};

/// Size of each window in bytes. All headers of one file must fit into one window, and so must the end marker of the
/// archive.
const WINDOW_BYTES: u64 = 128 << 10;
/// Headers and contents are padded to a multiple of this size (tar(5)).
const RECORD_BYTES: u64 = 512;
/// Maximum number of entries in a layer.
const MAX_ENTRIES: usize = 100_000;
/// Maximum number of a layer's bytes that are kept in memory for verifying the layer's digest.
///
/// The kept bytes are the headers, and the contents of small files. Contents may use only the first half of the limit,
/// which leaves the rest for headers.
const MAX_KEPT_BYTES: usize = 64 << 20;
/// Number of short steps after which indexing stops, and a layer of up to 1 GiB is downloaded whole instead.
///
/// A *step* is the processing of one window. It is short if the next window begins less than 1 MiB further on. Many
/// short steps mean that the layer has many small files, and one large request fetches those files faster.
const MAX_SHORT_STEPS: u32 = 4;
/// A step is short if it advances the position by less than this many bytes.
const SHORT_STEP_BYTES: u64 = 1 << 20;
/// Size of the largest layer that is downloaded whole because of its many small files.
const MAX_STREAMED_BYTES: u64 = 1 << 30;

/// A file in a layer.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) name: String,
    /// The position of the file's contents in the layer.
    pub(crate) range: ByteRange,
    /// The SHA-256 of the file. `None` if the file's contents were not read.
    pub(crate) digest: Option<Digest>,
}

/// The files that were found so far in one layer.
///
/// The layer's digest covers all its bytes, so the index must account for each byte. A file whose contents were skipped
/// is *unread*, and is downloaded later. The index keeps all other bytes, which lie between the unread files.
#[derive(Debug, Default)]
pub(crate) struct TarIndex {
    /// The files in the folder of the model.
    pub(crate) members: Vec<Member>,
    /// One pair for each unread file: the bytes between the previous unread file and this file, and this file's name.
    /// The name is `None` if the file is outside the model's folder.
    pub(crate) unread: Vec<(Vec<u8>, Option<String>)>,
    /// The bytes after the last file in `unread`.
    pub(crate) tail: Vec<u8>,
    /// Whether indexing was given up, so that the layer must be downloaded and unpacked whole.
    ///
    /// The possible reasons are links, whiteouts (entries that delete a file), sparse files, and many small files.
    pub(crate) needs_stream: bool,
    /// Number of short steps so far (see `MAX_SHORT_STEPS`).
    short_steps: u32,
    /// Offset of the first byte of the layer that is not indexed yet.
    position: u64,
    /// Number of tar entries that were indexed so far.
    entries: usize,
    /// Total size of the bytes that are kept in `unread` and `tail`.
    kept_bytes: usize,
}

impl TarIndex {
    /// Returns the range that [`Self::add`] needs next from a layer of `size` bytes, or `None` when it is done.
    pub(crate) fn next_range(&self, size: u64) -> Option<ByteRange> {
        if self.position >= size || self.needs_stream {
            return None;
        }
        Some(ByteRange::new(self.position, size.min(self.position + WINDOW_BYTES)))
    }

    /// Indexes `window`, which holds the bytes of the range from [`Self::next_range`]. `size` is the size of the layer,
    /// and `folder` is the folder of the model within the archive.
    pub(crate) fn add(&mut self, window: &[u8], size: u64, folder: &str) -> Result<(), String> {
        let start = self.position;
        self.add_entries(window, size, folder)?;

        if self.position < size && self.position - start < SHORT_STEP_BYTES {
            self.short_steps += 1;
        }
        if self.short_steps >= MAX_SHORT_STEPS && size <= MAX_STREAMED_BYTES {
            self.needs_stream = true;
        }
        Ok(())
    }

    /// Whether the layer has too many entries, or headers that are too large.
    pub(crate) fn exceeds_limits(&self) -> bool {
        self.entries > MAX_ENTRIES || self.kept_bytes > MAX_KEPT_BYTES
    }

    /// Indexes the entries whose headers are in `window`. The window holds the layer's bytes from `self.position` on.
    fn add_entries(&mut self, window: &[u8], size: u64, folder: &str) -> Result<(), String> {
        let window_start = self.position;
        let window_end = self.position + window.len() as u64;
        // The window may begin with the padding after the previous file. The first header follows that padding.
        let first_header = window_start.next_multiple_of(RECORD_BYTES);
        // Returns the bytes between two offsets of the layer, as far as they are in the window.
        let window_slice = |from: u64, to: u64| {
            let index_in_window =
                |offset: u64| usize::try_from(offset.min(window_end) - window_start).unwrap_or(usize::MAX);
            window.get(index_in_window(from)..index_in_window(to)).unwrap_or_default()
        };

        let mut archive = tar::Archive::new(Cursor::new(window_slice(first_header, window_end)));
        // A window without any entry begins with the archive's end marker.
        let mut is_at_end = true;
        for entry in archive.entries_with_seek().map_err(|error| error.to_string())? {
            let mut entry = match entry {
                Ok(entry) => entry,
                // An earlier entry of this window was indexed, so the window may simply end within the headers of this
                // entry. The next window will begin with these headers.
                Err(_) if self.position > window_start => return Ok(()),
                Err(error) => return Err(format!("it is not a tar archive at byte {first_header}: {error}")),
            };

            // The size of a sparse entry includes its holes, so the size does not tell where the next entry begins.
            if entry.header().entry_type() == EntryType::GNUSparse {
                self.needs_stream = true;
                return Ok(());
            }

            let sparse = SparseFile::of(&mut entry).map_err(|error| error.to_string())?;
            let data_start = first_header + entry.raw_file_position();
            let data_end = data_start
                .checked_add(entry.size())
                .filter(|data_end| *data_end <= size)
                .ok_or("a file ends after the layer")?;

            let name = match classify(&entry, sparse.as_ref(), folder)? {
                EntryRole::ModelFile(name) => Some(name),
                EntryRole::Skipped => None,
                EntryRole::NeedsStream => {
                    self.needs_stream = true;
                    return Ok(());
                }
            };

            // Keep the file's contents if they are entirely in the window and there is room. Otherwise keep only its
            // headers.
            let is_read = data_end <= window_end && self.kept_bytes < MAX_KEPT_BYTES / 2;
            let kept = window_slice(self.position, if is_read { data_end } else { data_start });
            self.tail.extend(kept);
            self.position = data_end;
            self.entries += 1;
            self.kept_bytes += kept.len();
            if self.exceeds_limits() {
                // File contents may have used half of the limit, so only the other half is certain to be headers.
                let header_bytes = MAX_KEPT_BYTES / 2;
                return Err(format!(
                    "it has more than {MAX_ENTRIES} entries, or {} MiB of headers",
                    header_bytes >> 20
                ));
            }

            // The file's contents were skipped. So `tail` now holds exactly the bytes before this unread file.
            if !is_read && data_end > data_start {
                self.unread.push((std::mem::take(&mut self.tail), name.clone()));
            }
            let is_empty = data_end == data_start;
            let digest = if is_read || is_empty {
                Digest::new(Algorithm::Sha256, &Sha256::digest(window_slice(data_start, data_end)))
            } else {
                None
            };
            if let Some(name) = name {
                self.members.push(Member { name, range: ByteRange::new(data_start, data_end), digest });
            }
            is_at_end = false;
        }

        let has_read_rest_of_layer = window_end == size && self.position <= window_end;
        // The archive has ended. Keep the remaining bytes (padding and end marker), because the layer's digest covers
        // them too.
        if is_at_end || has_read_rest_of_layer {
            if window_end < size {
                return Err("it has more data after the end of its archive".to_owned());
            }
            self.tail.extend(window_slice(self.position, window_end));
            self.position = window_end;
        }
        Ok(())
    }
}

/// What an entry of a layer means for the model.
enum EntryRole {
    /// A regular file, with its name in the model's folder.
    ModelFile(String),
    /// A directory, a global header, or an entry outside the model's folder.
    Skipped,
    /// A link, a whiteout, or a sparse or special file, which cannot be read as a range of the layer.
    NeedsStream,
}

fn classify(
    entry: &tar::Entry<'_, Cursor<&[u8]>>,
    sparse: Option<&SparseFile>,
    folder: &str,
) -> Result<EntryRole, String> {
    let path = match sparse {
        Some(sparse) => sparse.path.clone(),
        None => entry.path_bytes().into_owned(),
    };
    let path = String::from_utf8(path).map_err(|_| "a name is not UTF-8")?;

    // A whiteout removes a file of a lower layer (OCI Image Specification, layer.md).
    if path.starts_with(".wh.") || path.contains("/.wh.") {
        return Ok(EntryRole::NeedsStream);
    }

    let Some(name) = path.trim_start_matches('/').trim_start_matches("./").strip_prefix(folder) else {
        return Ok(EntryRole::Skipped);
    };
    // A sparse file may be stored under a substitute path, `FOLDER/GNUSparseFile.N/NAME`.
    let is_sparse = sparse.is_some() || SparseFile::is_stand_in(&path);
    Ok(match entry.header().entry_type() {
        EntryType::Directory | EntryType::XGlobalHeader => EntryRole::Skipped,
        EntryType::Regular if !is_sparse => EntryRole::ModelFile(name.to_owned()),
        _ => EntryRole::NeedsStream,
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// An archive of GNU tar with files of these sizes, whose bytes are 7.
    pub(crate) fn archive(files: &[(&str, usize)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, size) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(*size as u64);
            builder.append_data(&mut header, name, &vec![7; *size][..]).unwrap();
        }
        builder.into_inner().unwrap()
    }

    /// The index, and the number of ranges that it took.
    fn index(layer: &[u8], folder: &str) -> Result<(TarIndex, usize), String> {
        let (mut index, mut ranges, size) = (TarIndex::default(), 0, layer.len() as u64);
        while let Some(range) = index.next_range(size) {
            let [start, end] = [range.start(), range.end()].map(|at| usize::try_from(at).unwrap());
            index.add(&layer[start..end], size, folder)?;
            ranges += 1;
        }
        Ok((index, ranges))
    }

    #[test]
    fn kept_bytes_and_unread_files_make_up_the_layer() {
        let long = format!("models/{}/a", "x".repeat(200));
        // The second header begins before, at and after the end of the first range.
        for first in [0, 1, 128_928, 129_528, 130_028, 130_048, 130_560, 130_561, 900_001] {
            let files = [
                ("models/first", first),
                (&long, 3),
                ("bin/sh", 5),
                ("models/w", 1 << 20),
                ("./models/e", 0),
            ];
            let layer = archive(&files);
            let (found, ranges) = index(&layer, "models/").unwrap();
            let sizes: Vec<_> = found.members.iter().map(|it| (it.name.as_str(), it.range.len())).collect();
            assert_eq!(sizes, [("first", first as u64), (&long[7..], 3), ("w", 1 << 20), ("e", 0)]);
            let mut whole = Vec::new();
            for (before, name) in &found.unread {
                let member = found.members.iter().find(|member| Some(&member.name) == name.as_ref());
                whole.extend(before);
                assert!(
                    member.is_none_or(|it| it.digest.is_none() && it.range.start() == whole.len() as u64)
                );
                whole.extend(vec![7; member.map_or(5, |it| usize::try_from(it.range.len()).unwrap())]);
            }
            whole.extend(found.tail);
            assert!(whole == layer && ranges <= 3, "{first}: {ranges} ranges");
        }
    }

    #[test]
    fn links_whiteouts_and_small_files_need_a_stream_and_broken_archives_are_refused() {
        let mut builder = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(EntryType::Symlink);
        header.set_size(0);
        builder.append_link(&mut header, "models/w", "/etc/passwd").unwrap();
        let link = builder.into_inner().unwrap();
        assert!(index(&link, "other/").unwrap().0.members.is_empty());
        let (whole, mut flipped) =
            (archive(&[("models/w", 1 << 20)]), archive(&[("models/a", 1), ("models/w", 1)]));
        flipped[1024 + 7] ^= 1;
        for layer in [link, archive(&[("models/.wh.w", 0)]), archive(&[("models/small", 200_000); 9])] {
            let (found, ranges) = index(&layer, "models/").unwrap();
            assert!(found.needs_stream && ranges <= 4);
        }
        for (layer, words) in [
            (whole[..1 << 19].to_vec(), "ends after the layer"),
            ([whole, vec![0; 1 << 20]].concat(), "more data"),
            (flipped, "not a tar archive at byte 1024"),
            (vec![1; 100], "not a tar archive at byte 0"),
        ] {
            let reason = index(&layer, "models/").unwrap_err();
            assert!(reason.contains(words), "{reason}");
        }
    }
}
