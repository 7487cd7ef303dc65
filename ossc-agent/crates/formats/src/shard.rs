//! Reads and writes the names of shards.
//!
//! Large weights are split into *shards*, such as `model-00001-of-00002.safetensors`. The shards and their index stand
//! for the same weights as the single file `model.safetensors`, their *unsharded name*.

use crate::path::split_folder;

/// The suffix that turns the unsharded name into the name of the index.
pub(crate) const INDEX_SUFFIX: &str = ".index.json";
/// The text between a shard's number and the number of shards.
pub(crate) const SEPARATOR: &str = "-of-";

/// All shards of the same weights. Their paths differ only in the shard's number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardSeries<'a> {
    /// The path up to a shard's number, such as `d/model-`.
    pub start: &'a str,
    /// The number of shards as it is written, such as `00003`.
    pub(crate) count_digits: &'a str,
    /// The rest of the name, such as `.safetensors`.
    pub(crate) ending: &'a str,
    /// The number of shards.
    pub count: usize,
}

impl<'a> ShardSeries<'a> {
    /// The path without numbers and ending, such as `d/model`.
    pub(crate) fn stem(self) -> &'a str {
        self.start.trim_end_matches('-')
    }
}

/// The series of the shard with this path. Returns `None` if the file is no shard.
#[must_use]
pub fn series_of(name: &str) -> Option<ShardSeries<'_>> {
    let (folder, _) = split_folder(name);
    let (numbered, rest) = name.rsplit_once(SEPARATOR)?;
    let start = numbered.trim_end_matches(|letter: char| letter.is_ascii_digit());
    if start.len() == numbered.len() || start.len() < folder.len() {
        return None;
    }

    let (count_digits, ending) = rest.split_at(rest.find('.').unwrap_or(rest.len()));
    let count = count_digits.parse().ok()?;
    Some(ShardSeries { start, count_digits, ending, count })
}

/// The name of the shard `number` of `count`, as transformers and llama.cpp write it. `ending` begins with its dot.
#[must_use]
pub fn shard_name(stem: &str, number: usize, count: usize, ending: &str) -> String {
    format!("{stem}-{number:05}{SEPARATOR}{count:05}{ending}")
}

/// The path of the index for the weights with this unsharded name.
#[must_use]
pub fn index_name(unsharded_name: &str) -> String {
    format!("{unsharded_name}{INDEX_SUFFIX}")
}

/// Returns the name of the single file that a shard or an index stands for. Any other name is returned unchanged.
///
/// Both `model-00001-of-00002.safetensors` and `model.safetensors.index.json` give `model.safetensors`.
#[must_use]
pub fn unsharded_name(name: &str) -> String {
    if let Some(single_file) = name.strip_suffix(INDEX_SUFFIX) {
        return single_file.to_owned();
    }

    match series_of(name) {
        Some(series) => format!("{}{}", series.stem(), series.ending),
        None => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_and_an_index_stand_for_the_single_file() {
        for name in ["d/m.bin", "d/m.bin.index.json", "d/m-1-of-2.bin", &shard_name("d/m", 1, 2, ".bin")] {
            assert_eq!(unsharded_name(name), "d/m.bin");
        }
    }

    #[test]
    fn shards_of_one_series_differ_only_in_their_number() {
        let series = series_of("d/m-00001-of-00003.gguf");
        assert_eq!(series.map(|series| (series.start, series.count)), Some(("d/m-", 3)));
        assert_eq!(series_of("d/m-00002-of-00003.gguf"), series);

        for other in ["d/m-00001-of-00004.gguf", "m-00001-of-00003.gguf", "d/m-00001-of-00003.bin"] {
            assert!(series_of(other).is_some_and(|found| Some(found) != series), "{other}");
        }
    }

    #[test]
    fn a_name_without_two_numbers_is_no_shard() {
        for name in ["best-of-3.gguf", "m-1-of-all.bin", "m-1-of-2-old.bin", "run-1-of-2.d/m.bin", "-of-"] {
            assert_eq!(series_of(name), None, "{name}");
        }
    }
}
