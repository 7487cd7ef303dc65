//! Recognizes the same weights in another number of shards, by their names.
//!
//! `model.safetensors`, `model.safetensors.index.json` and `model-00001-of-00002.safetensors` all stand for `model.safetensors`. Of two
//! such forms in one folder, transformers reads the single file and vLLM the shards of the index.

use std::collections::{BTreeSet, HashMap};

/// What the names of all shards have in common, and their number, for a name such as `model-00001-of-00003.safetensors`.
#[must_use]
pub fn series_of(name: &str) -> Option<((&str, &str), usize)> {
    let (first, rest) = name.rsplit_once("-of-")?;
    let stem = first.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let count = rest.split('.').next()?.parse().ok().filter(|_| stem.len() < first.len())?;
    Some(((stem, rest), count))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    Single,
    Index,
    /// One of this number.
    Shard(usize),
}

/// The name of the unsharded file that a name stands for.
fn form_of(name: &str) -> (String, Form) {
    match (name.strip_suffix(".index.json"), series_of(name)) {
        (Some(single), _) => (single.to_owned(), Form::Index),
        (None, Some(((stem, rest), count))) => {
            let extension = rest.trim_start_matches(|letter: char| letter.is_ascii_digit());
            (format!("{}{extension}", stem.trim_end_matches('-')), Form::Shard(count))
        }
        (None, None) => (name.to_owned(), Form::Single),
    }
}

/// The forms in which a listing has its files.
#[derive(Debug)]
pub struct Shardings(HashMap<String, BTreeSet<Form>>);

impl Shardings {
    /// Those of these names.
    pub fn of<'a>(names: impl Iterator<Item = &'a str>) -> Self {
        let mut forms = HashMap::<_, BTreeSet<_>>::new();
        for (single, form) in names.map(form_of) {
            forms.entry(single).or_default().insert(form);
        }
        Self(forms)
    }

    /// Whether the listing has the weights of this file in another form: as a single file, or as an index with shards.
    #[must_use]
    pub fn supersede(&self, name: &str) -> bool {
        let (single, form) = form_of(name);
        self.0.get(&single).is_some_and(|forms| {
            let has_shards = forms.iter().any(|form| matches!(form, Form::Shard(_)));
            let is_whole =
                if has_shards { forms.contains(&Form::Index) } else { forms.contains(&Form::Single) };
            is_whole && !forms.contains(&form)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_weights_of_the_same_name_supersede_a_file() {
        let (single, index, first) = ("m.bin", "m.bin.index.json", "m-00001-of-00002.bin");
        for (listed, name, is_superseded) in [
            (&[index, first][..], single, true),
            (&[index, first], "m-00001-of-00003.bin", true),
            (&[index, first], "m-00002-of-00002.bin", false),
            (&[index, first], "m.safetensors", false),
            (&[index, first], "d/m.bin", false),
            (&[single], index, true),
            (&[single], first, true),
            (&[index], first, false),
            (&[first], index, false),
            (&[first], single, false),
        ] {
            assert_eq!(
                Shardings::of(listed.iter().copied()).supersede(name),
                is_superseded,
                "{listed:?} {name}"
            );
        }
    }
}
