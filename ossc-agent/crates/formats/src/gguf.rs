//! Chooses the GGUF files that llama.cpp takes from a repository (`common/download.cpp`).
//!
//! GGUF is the file format of llama.cpp. A repository often has the same model in several precisions, which are
//! called quantizations and have names such as `Q4_K_M`.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::fmt;

use crate::path::split_folder;
use crate::shard::{SEPARATOR, series_of};

/// The ending of a GGUF file's name.
pub const EXTENSION: &str = ".gguf";
/// The number of digits to which llama.cpp pads both numbers in the name of a part.
const DIGITS: usize = 5;
/// The quantizations that llama.cpp prefers if the user names none, in the order of preference.
const USUAL_QUANTIZATIONS: [&str; 2] = ["Q4_K_M", "Q8_0"];
/// Parts of a file name that identify a draft model, which is a small helper model for speculative decoding.
const DRAFTS: [&str; 4] = ["mtp-", "eagle3-", "dflash-", "dspark-"];
/// The number of models that a message lists. The largest repositories have about 30 quantizations.
const MAX_LISTED: usize = 40;

/// Whether a file holds the weights of a model or of a draft model.
///
/// Other GGUF files hold an image encoder (`mmproj`), or the statistics that were used for quantizing (`imatrix`).
#[must_use]
pub fn is_weights(name: &str) -> bool {
    let (_, file) = split_folder(name);
    file.ends_with(EXTENSION) && !file.contains("mmproj") && !file.contains("imatrix")
}

/// Whether a file holds the weights of a language model other than a draft model.
#[must_use]
pub fn is_model(name: &str) -> bool {
    let (_, file) = split_folder(name);
    let is_draft = DRAFTS.iter().any(|mark| file.contains(mark));
    is_weights(name) && !is_draft
}

/// Whether a file is a projector, which is a model that encodes images for a language model.
#[must_use]
pub fn is_projector(name: &str) -> bool {
    name.ends_with(EXTENSION) && name.contains("mmproj")
}

/// Chooses a model, and returns the name of one of its files. `tag` is either a quantization, such as `Q4_K_M`, or a
/// file's path. Without a tag, this chooses the model that llama.cpp picks by default. `names` must be sorted.
#[must_use]
pub fn model<'a>(names: &[&'a str], tag: Option<&str>) -> Option<&'a str> {
    let mut models = names.iter().copied().filter(|name| is_model(name));
    let find_quantization = |tag: &str| {
        // The tag must be followed by `.` or `-`, so that `Q4_K` does not match `Q4_K_M`.
        let marks = ['.', '-'].map(|separator| format!("{}{separator}", tag.to_ascii_uppercase()));
        models.clone().find(|name| marks.iter().any(|mark| name.to_ascii_uppercase().contains(mark)))
    };

    match tag {
        Some(tag) => names.iter().copied().find(|name| *name == tag).or_else(|| find_quantization(tag)),
        None => USUAL_QUANTIZATIONS.into_iter().find_map(find_quantization).or_else(|| models.next()),
    }
}

/// Returns the only model among the files of a folder, or its first part. `names` must be sorted.
///
/// # Errors
/// If the folder has no model, or several.
pub fn only_model<'a>(names: &[&'a str]) -> Result<&'a str, Choices> {
    let mut seen = HashSet::new();
    let is_first_part = |name: &&'a str| series_of(name).is_none_or(|series| seen.insert(series));
    let models: Vec<_> = names.iter().copied().filter(|name| is_model(name)).filter(is_first_part).collect();

    match models[..] {
        [model] => Ok(model),
        _ => Err(Choices(models.into_iter().map(str::to_owned).collect())),
    }
}

/// The models of a folder that was to have exactly one. Its text follows the folder's URL in a message.
#[derive(Debug)]
pub struct Choices(Vec<String>);

impl fmt::Display for Choices {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return write!(
                f,
                "has no GGUF model; hint: this engine needs a {EXTENSION} file, or a folder with one"
            );
        }

        let names: Vec<_> =
            self.0.iter().take(MAX_LISTED).map(|name| name.escape_debug().to_string()).collect();
        write!(f, "has {} GGUF models; hint: add one to the URL: {}", self.0.len(), names.join(", "))
    }
}

/// Returns all files of a model that may be split into parts. `model` is the name of any one part.
#[must_use]
pub fn parts(names: &[&str], model: &str) -> BTreeSet<String> {
    let series = series_of(model);
    let is_part = |name: &&&str| **name == model || (series.is_some() && series_of(name) == series);
    names.iter().filter(is_part).map(|name| (*name).to_owned()).collect()
}

/// Returns the projector for a model. The candidates are the projectors in the model's folder and in the folders
/// above it. The nearest folder wins. Within that folder, the projector whose precision is closest to the model's
/// wins.
#[must_use]
pub fn projector<'a>(names: &[&'a str], model: &str) -> Option<&'a str> {
    let is_in_or_above_model_folder = |name: &str| model.starts_with(split_folder(name).0);
    let candidates =
        names.iter().copied().filter(|name| is_projector(name) && is_in_or_above_model_folder(name));

    candidates.min_by_key(|name| {
        let (folder, _) = split_folder(name);
        let precision_difference = precision_bits(name).abs_diff(precision_bits(model));
        // Each candidate's folder is a prefix of the model's path, so the longest folder is the nearest.
        (Reverse(folder.len()), precision_difference)
    })
}

/// The first number in the last part of a file's name, such as 4 for `model-Q4_K_M.gguf`. This is the number of bits
/// for each weight. Returns 0 if there is no number.
fn precision_bits(name: &str) -> u32 {
    let tag = stem_of(name).rsplit(['-', '.']).next().unwrap_or_default();
    let digits = tag.split(|letter: char| !letter.is_ascii_digit()).find(|digits| !digits.is_empty());
    digits.and_then(|bits| bits.parse().ok()).unwrap_or(0)
}

/// A path without its extension and without the number of its part. `model-00001-of-00002.gguf` becomes `model`.
#[must_use]
pub fn stem_of(name: &str) -> &str {
    match series_of(name) {
        Some(series) => series.stem(),
        None => name.strip_suffix(EXTENSION).unwrap_or(name),
    }
}

/// The names under which llama.cpp looks for the parts of a split model (`llama_split_path` in its `src/llama.cpp`).
#[derive(Debug, PartialEq, Eq)]
pub struct PartNames<'a> {
    /// The text before the number of a part, such as `model-`.
    pub start: &'a str,
    /// The pattern for the rest of a name, such as `?????-of-00015.gguf`.
    pub rest_pattern: String,
}

impl<'a> PartNames<'a> {
    /// Derives the names from that of one part. Returns `None` if llama.cpp would look for no other parts.
    #[must_use]
    pub fn of(name: &'a str) -> Option<Self> {
        let series = series_of(name)?;
        let rest_pattern = format!("{}{SEPARATOR}{:0DIGITS$}{EXTENSION}", "?".repeat(DIGITS), series.count);

        let has_padded_numbers =
            series.count_digits.len() == DIGITS && name.len() == series.start.len() + rest_pattern.len();
        let is_part = has_padded_numbers && series.start.ends_with('-') && series.ending == EXTENSION;
        is_part.then_some(Self { start: series.start, rest_pattern })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn llama_cpp_finds_parts_only_by_numbers_of_five_digits() {
        let names = PartNames::of("m-00002-of-00015.gguf").unwrap();
        assert_eq!((names.start, names.rest_pattern.as_str()), ("m-", "?????-of-00015.gguf"));

        for name in ["m-1-of-2.gguf", "m-1-of-00002.gguf", "m00001-of-00002.gguf", "m-00001-of-00002.json"] {
            assert_eq!(PartNames::of(name), None, "{name}");
        }
    }
}
