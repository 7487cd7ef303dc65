//! Fuzz targets for the headers and indexes of models. A panic means that the length of a header does not follow from
//! its bytes, or that an index names a file outside of its folder.

use super::header::{HeaderError, header_len, min_file_len};
use super::index::{components_of, is_readable_index, shards_of};
use super::{gguf, series_of, unsharded_name};

type Target = fn(&[u8]);

/// The targets of this crate.
pub const TARGETS: &[(&str, Target)] = &[("head", model_header), ("shard_index", shard_index)];

/// Longest header that `header_len` may return.
const MAX_HEADER: u64 = 256 << 20;

/// Parses the first bytes of a model file.
fn model_header(bytes: &[u8]) {
    for name in ["m.gguf", "m.safetensors", "m.bin"] {
        if let Err(HeaderError::NeedMore(more)) = min_file_len(name, bytes) {
            assert!(more > bytes.len() as u64 && more <= MAX_HEADER, "{name}: {more}");
        }
        match header_len(name, bytes) {
            Ok(len) => {
                assert!(len <= MAX_HEADER);
                // The bytes behind the header must not matter.
                let end = bytes.len().min(usize::try_from(len).unwrap_or(usize::MAX));
                let truncated = header_len(name, &bytes[..end]);
                assert!(truncated == Ok(len) || (end as u64) < 9, "{name}: {len}, {truncated:?}");
            }
            Err(HeaderError::NeedMore(more)) => {
                assert!(more > bytes.len() as u64 && more <= MAX_HEADER, "{name}: {more}")
            }
            Err(HeaderError::Unknown) => {}
        }
    }
}

/// Parses an index, and the names of its shards.
fn shard_index(bytes: &[u8]) {
    let _is_readable = is_readable_index("d/m.bin.index.json", bytes);
    let _components = components_of("d/model_index.json", bytes);

    for shard in shards_of("d/m.bin.index.json", bytes).unwrap_or_default() {
        assert!(shard.starts_with("d/") && !shard.split('/').any(|part| part == ".."), "{shard}");
        assert!(unsharded_name(&shard).starts_with("d/"), "{shard}");
        assert!(gguf::PartNames::of(&shard).is_none() || series_of(&shard).is_some(), "{shard}");
    }
}

#[cfg(test)]
#[path = "../corpus.rs"]
mod corpus;
