//! Leaves out the files of a hub's repository that the engine does not read.
//!
//! Of several quantizations, an engine reads one. `hub_files` calls this.

use std::cmp::Reverse;

use ossc_base::{ByteSize, Object, SourceId};
use ossc_config::Config;

/// Quantizations that llama.cpp prefers if none is named (`common/download.cpp`).
const USUAL_QUANTIZATIONS: [&str; 2] = ["Q4_K_M", "Q4_0"];

/// Moves the objects that the engine does not read to the excluded ones.
pub(super) async fn leave_out_unread(
    config: &Config,
    _client: &ossc_origin::Client,
    listing: &mut ossc_origin::Listing,
) {
    for (id, source) in (0..).map(SourceId).zip(&config.sources).filter(|(_, source)| source.is_hub()) {
        if config.named_by.is_some() || source.include.is_empty() && source.exclude.is_empty() {
            leave_out_quantizations(listing, id);
        }
    }
}

/// Leaves one quantization in a source, unless there are weights in other formats, too.
fn leave_out_quantizations(listing: &mut ossc_origin::Listing, source: SourceId) {
    let names =
        || listing.objects.iter().filter(|object| object.source == source).map(|object| object.name.as_str());
    let Some(chosen) = usual_quantization(names()).map(str::to_owned) else { return };
    let projector = projector_of(&chosen, names()).map(str::to_owned);
    let is_other = |object: &Object| {
        let name = object.name.as_str();
        is_model(name) && quantized_model(name) != chosen
            || is_projector(name) && projector.as_ref().is_some_and(|projector| projector != name)
    };
    let left_out: Vec<_> =
        listing.objects.extract_if(.., |object| object.source == source && is_other(object)).collect();
    if left_out.is_empty() {
        return;
    }
    let bytes = left_out.iter().map(|object| object.size).sum();
    tracing::info!(
        event = "quantizations_skipped",
        chosen,
        files = left_out.len(),
        bytes = %ByteSize(bytes),
        "left out other quantizations; to load one of them, name it with --include"
    );
    listing.excluded.extend(left_out);
}

/// Whether a GGUF file has weights of a language model, and not a projector or statistics.
fn is_model(name: &str) -> bool {
    let file = name.rsplit('/').next().unwrap_or(name);
    file.ends_with(".gguf") && !file.contains("mmproj") && !file.contains("imatrix")
}

/// Whether a GGUF file encodes images for a language model.
fn is_projector(name: &str) -> bool {
    name.ends_with(".gguf") && name.contains("mmproj")
}

/// The one of several projectors that llama.cpp loads: in the folder of the model or the nearest above it, of the precision
/// that is next to that of the model.
fn projector_of<'a>(model: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let folder = |name: &str| name.rsplit_once('/').map_or(0, |(folder, _)| folder.len() + 1);
    let bits = |name: &str| {
        let tag = quantized_model(name).rsplit(['-', '.']).next().unwrap_or_default();
        let digits = tag.trim_start_matches(|letter: char| !letter.is_ascii_digit());
        digits.split(|letter: char| !letter.is_ascii_digit()).next().and_then(|bits| bits.parse::<u32>().ok())
    };
    let wanted = bits(model).unwrap_or(0);
    let is_above =
        |name: &&str| is_projector(name) && model.starts_with(name.get(..folder(name)).unwrap_or(name));
    names
        .filter(is_above)
        .min_by_key(|name| (Reverse(folder(name)), bits(name).unwrap_or(0).abs_diff(wanted)))
}

/// The model that llama.cpp takes if no quantization is named.
fn usual_quantization<'a>(names: impl Iterator<Item = &'a str> + Clone) -> Option<&'a str> {
    let mut models = names.filter(|name| is_model(name));
    let has = |name: &str, tag: &str| {
        let name = name.to_ascii_uppercase();
        name.contains(&format!("{tag}.")) || name.contains(&format!("{tag}-"))
    };
    let usual = USUAL_QUANTIZATIONS.iter().find_map(|tag| models.clone().find(|name| has(name, tag)));
    usual.or_else(|| models.next()).map(quantized_model)
}

/// The name of a GGUF file without the number of its part.
fn quantized_model(name: &str) -> &str {
    let name = name.trim_end_matches(".gguf");
    let is_number = |text: &str| text.len() == 5 && text.bytes().all(|byte| byte.is_ascii_digit());
    let parts = name.rsplit_once("-of-").filter(|(_, count)| is_number(count));
    let first = parts.and_then(|(rest, _)| rest.rsplit_once('-')).filter(|(_, part)| is_number(part));
    first.map_or(name, |(model, _)| model)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quantization_is_that_of_llama_cpp() {
        let parts = ["Q8_0/m-Q8_0-00001-of-00002.gguf", "Q8_0/m-Q8_0-00002-of-00002.gguf"];
        for (names, chosen) in [
            (
                &["README.md", "m-BF16.gguf", "m-Q4_0.gguf", "m-q4_k_m.gguf", "mmproj-F16.gguf"][..],
                "m-q4_k_m",
            ),
            (&[parts[0], parts[1], "m-IQ2_M.gguf"], "Q8_0/m-Q8_0"),
            (&["mmproj-F16.gguf", "m.gguf"], "m"),
        ] {
            assert_eq!(usual_quantization(names.iter().copied()), Some(chosen));
        }
        assert_eq!(usual_quantization(["config.json", "model.safetensors"].into_iter()), None);
        assert_eq!(quantized_model(parts[0]), quantized_model(parts[1]));
    }

    #[test]
    fn one_projector_is_loaded_with_the_model() {
        let names =
            ["mmproj-BF16.gguf", "mmproj-F32.gguf", "mmproj-Q8_0.gguf", "x/mmproj-F16.gguf", "m-Q4_0.gguf"];
        for (model, projector) in
            [("m-Q4_0", "mmproj-Q8_0.gguf"), ("m-F32", "mmproj-F32.gguf"), ("x/m-Q4_0", "x/mmproj-F16.gguf")]
        {
            assert_eq!(projector_of(model, names.into_iter()), Some(projector), "{model}");
        }
        assert_eq!(projector_of("m-Q4_0", ["m-Q4_0.gguf"].into_iter()), None);
    }
}
