//! Finds all files of a GGUF model from the URL of one file.
//!
//! A large model is split into a series of files, from `NAME-00001-of-00015.gguf` to `NAME-00015-of-00015.gguf`. The user
//! names only the first file, and the engine opens the others in the same folder. So ossc must download them all.

use ossc_formats::gguf::PartNames;
use ossc_origin::Series;

/// The names of the files of a split model.
struct SeriesNames {
    series: Series,
    /// The `--include` pattern that selects the files, such as `NAME-?????-of-00015.gguf`.
    pattern: String,
}

impl SeriesNames {
    /// Derives the names from the name of one file. Returns `None` if that file is not part of a series.
    fn of(file_name: &str) -> Option<Self> {
        let PartNames { start, rest_pattern } = PartNames::of(file_name)?;
        let pattern = format!("{}{rest_pattern}", escape_pattern(start));
        // Whichever part a URL names, the cache knows the model by its first.
        let named_file = format!("{start}{}", rest_pattern.replacen("?????", "00001", 1));
        let series = Series { named_file, name_start: start.to_owned() };
        Some(Self { series, pattern })
    }
}

/// If `source` is one file of a split GGUF model, returns the source of that whole model.
pub(crate) fn whole_series(source: &ossc_origin::SourceConfig) -> Option<ossc_origin::SourceConfig> {
    // Cut off the file's name, and keep everything up to and including the last slash.
    let folder = source.prefix.trim_end_matches(|letter| letter != '/');
    let SeriesNames { series, pattern } = SeriesNames::of(&source.prefix[folder.len()..])?;

    Some(ossc_origin::SourceConfig {
        prefix: folder.to_owned(),
        series: Some(series),
        include: vec![pattern],
        exclude: Vec::new(),
        ..source.clone()
    })
}

/// A pattern that matches only this text.
pub(crate) fn escape_pattern(text: &str) -> String {
    let mut pattern = String::new();
    for letter in text.chars() {
        if !letter.is_alphanumeric() && !"-_.".contains(letter) {
            pattern.push('\\');
        }
        pattern.push(letter);
    }
    pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_series_has_only_the_parts_of_one_model() {
        let pattern = |name: &str| SeriesNames::of(name).map(|names| names.pattern);
        let series = pattern("m [1]*-00001-of-00002.gguf").unwrap();

        for (name, is_part) in [
            ("m [1]*-00001-of-00002.gguf", true),
            ("m [1]*-00002-of-00002.gguf", true),
            ("m [1]*-00001-of-00003.gguf", false),
            ("m [1]*-Q8_0-00001-of-00002.gguf", false),
            ("old/m [1]*-00001-of-00002.gguf", false),
            ("m 1-00001-of-00002.gguf", false),
        ] {
            assert_eq!(ossc_origin::matches_any(&series, [name].into_iter()), is_part, "{name}");
        }
        assert_eq!(pattern("m-1-of-2.gguf"), None);
    }
}
