//! Chooses the GGUF files that llama.cpp takes from a repository (`common/download.cpp`).
//!
//! GGUF is the file format of llama.cpp. A repository often has the same model in several precisions, which are called
//! quantizations and have names such as `Q4_K_M`. This module does no I/O.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use ossc_modeldir::split_folder;

/// The quantizations that llama.cpp prefers if the user names none, in the order of preference.
const USUAL_QUANTIZATIONS: [&str; 2] = ["Q4_K_M", "Q8_0"];
/// Parts of a file name that identify a draft model, which is a small helper model for speculative decoding.
const DRAFTS: [&str; 4] = ["mtp-", "eagle3-", "dflash-", "dspark-"];

/// Whether a file holds the weights of a model or of a draft model.
///
/// Other GGUF files hold an image encoder (`mmproj`), or the statistics that were used for quantizing (`imatrix`).
pub(super) fn is_weights(name: &str) -> bool {
    let (_, file) = split_folder(name);
    file.ends_with(".gguf") && !file.contains("mmproj") && !file.contains("imatrix")
}

/// Whether a file holds the weights of a language model other than a draft model.
pub(super) fn is_model(name: &str) -> bool {
    let (_, file) = split_folder(name);
    let is_draft = DRAFTS.iter().any(|mark| file.contains(mark));
    is_weights(name) && !is_draft
}

/// Whether a file is a projector, which is a model that encodes images for a language model.
pub(super) fn is_projector(name: &str) -> bool {
    name.ends_with(".gguf") && name.contains("mmproj")
}

/// Chooses a model, and returns the name of one of its files. `tag` is either a quantization, such as `Q4_K_M`, or a
/// file's path. Without a tag, this chooses the model that llama.cpp picks by default. `names` must be sorted.
pub(super) fn model<'a>(names: &[&'a str], tag: Option<&str>) -> Option<&'a str> {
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

/// Returns all files of a model that may be split into parts. `model` is the name of any one part.
pub(super) fn parts(names: &[&str], model: &str) -> BTreeSet<String> {
    // The text after `-of-`, such as `00002.gguf`, gives the number of parts. It must match, because a repository may
    // also contain the same model split into a different number of parts.
    let part_count = |name: &'_ str| name.rsplit_once("-of-").map(|(_, count)| count.to_owned());
    let is_part = |name: &&&str| {
        name.ends_with(".gguf")
            && without_part(name) == without_part(model)
            && part_count(name) == part_count(model)
    };
    names.iter().filter(is_part).map(|name| (*name).to_owned()).collect()
}

/// Returns the projector for a model. The candidates are the projectors in the model's folder and in the folders
/// above it. The nearest folder wins. Within that folder, the projector whose precision is closest to the model's
/// wins.
pub(super) fn projector<'a>(names: &[&'a str], model: &str) -> Option<&'a str> {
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
    let tag = without_part(name).rsplit(['-', '.']).next().unwrap_or_default();
    let digits = tag.split(|letter: char| !letter.is_ascii_digit()).find(|digits| !digits.is_empty());
    digits.and_then(|bits| bits.parse().ok()).unwrap_or(0)
}

/// A path without its extension and without the number of its part. `model-00001-of-00002.gguf` becomes `model`.
pub(super) fn without_part(name: &str) -> &str {
    let name = name.rsplit_once('.').map_or(name, |(name, _)| name);
    // llama.cpp pads both numbers to five digits.
    let is_number = |text: &str| text.len() >= 5 && text.bytes().all(|byte| byte.is_ascii_digit());

    if let Some((rest, count)) = name.rsplit_once("-of-")
        && is_number(count)
        && let Some((model, part)) = rest.rsplit_once('-')
        && is_number(part)
    {
        return model;
    }
    name
}
