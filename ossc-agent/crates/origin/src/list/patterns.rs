//! Matches object names against the include and exclude patterns.
//!
//! With the URL `oss://bucket/model/`, the object `model/config.json` has the name `config.json`. The user selects
//! names with `--include` and `--exclude`. In addition, a default list excludes the files that tools leave next to
//! models, such as `.DS_Store`. This module does no I/O.
//!
//! Patterns mean the same as in `hf download`, `aws s3 cp` and ossutil: they are matched against the whole name, and
//! `*` also matches `/`. As in rsync, the name of a folder stands for everything in it.

use globset::{GlobBuilder, GlobSet, GlobSetBuilder};

use crate::error::{Error, Result};
use crate::series::Series;

/// Names of files and folders that are excluded by default, at any depth.
///
/// Version control systems, download tools, desktops and notebooks leave them next to a model. ModelScope creates
/// `.msc`, `.mv` and `.mdl`.
const DEFAULT_EXCLUDES: [&str; 10] = [
    ".DS_Store",
    "Thumbs.db",
    "desktop.ini",
    "__MACOSX",
    ".ipynb_checkpoints",
    ".huggingface",
    ".svn",
    ".msc",
    ".mv",
    ".mdl",
];
/// Prefixes of names that are excluded by default: git's files, the files in which macOS stores attributes, and the
/// files in which ossc keeps its own state.
const DEFAULT_EXCLUDE_PREFIXES: [&str; 3] = [".git", "._", ".ossc"];
/// Folder in which huggingface_hub records its downloads.
const HUGGINGFACE_CACHE: &str = ".cache/huggingface";
/// Patterns that match everything.
const MATCH_ALL: [&str; 3] = ["*", "**", "**/*"];

/// Whether a name belongs to a file that tools leave beside a model.
#[must_use]
pub fn is_default_excluded(name: &str) -> bool {
    let is_tool_file = |part: &str| {
        DEFAULT_EXCLUDES.contains(&part)
            || DEFAULT_EXCLUDE_PREFIXES.iter().any(|start| part.starts_with(start))
            || part.ends_with(".incomplete")
    };
    // Check each component of the path. `HUGGINGFACE_CACHE` has two components, so search for it separately, at the
    // start of any component.
    name.split('/').any(is_tool_file)
        || name.match_indices(HUGGINGFACE_CACHE).any(|(at, _)| at == 0 || name[..at].ends_with('/'))
}

/// Whether any of these `--exclude` patterns matches the name. Returns false if a pattern is invalid.
#[must_use]
pub fn is_excluded(name: &str, patterns: &[String]) -> bool {
    GlobList::new("exclude", patterns.to_vec()).is_ok_and(|list| list.set.is_match(name))
}

/// Whether `pattern` matches one of the names. An invalid pattern matches nothing.
#[must_use]
pub fn matches_any<'a>(pattern: &str, mut names: impl Iterator<Item = &'a str>) -> bool {
    GlobList::new("include", vec![pattern.to_owned()])
        .is_ok_and(|list| names.any(|name| list.set.is_match(name)))
}

/// Whether the patterns include one object, and if not, why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FilterResult {
    Included,
    /// A tool left the file next to the model, and no pattern includes it.
    DefaultExcluded,
    /// Excluded by the patterns.
    Excluded,
}

/// The include and exclude patterns of one source.
#[derive(Debug, Clone)]
pub(crate) struct ObjectFilter {
    include: GlobList,
    exclude: GlobList,
    /// Whether a name must match an include pattern in order to be included.
    pub(crate) is_allowlist: bool,
    /// The text with which all names begin, if the model is a [series](crate::Series). Otherwise empty.
    pub(crate) name_start: String,
}

/// The patterns of one setting, which is either `include` or `exclude`.
#[derive(Debug, Clone)]
struct GlobList {
    /// The patterns as the user wrote them.
    texts: Vec<String>,
    /// The compiled patterns. Each pattern has two globs: one for the name itself, and one for everything below it.
    set: GlobSet,
}

/// For each pattern, whether it has matched any name so far.
#[derive(Debug)]
pub(crate) struct MatchedPatterns {
    include: Vec<bool>,
    exclude: Vec<bool>,
}

impl ObjectFilter {
    /// Checks and compiles the user's patterns.
    pub(crate) fn new(include: &[String], exclude: &[String]) -> Result<Self> {
        let is_everything = |pattern: &String| MATCH_ALL.contains(&pattern.as_str());
        // Users of `aws s3 cp` write `--exclude '*' --include '*.safetensors'` to select only the safetensors files.
        // Taken literally, `*` would exclude those files too. So remove such a pattern from the excludes, and require a
        // match with an include pattern instead.
        let (exclude_all_patterns, exclude): (Vec<_>, Vec<_>) =
            exclude.iter().cloned().partition(is_everything);
        Ok(Self {
            // An include pattern for a file that is excluded by default, such as `.gitattributes`, only adds that file
            // to the model. Any other include pattern restricts the model to the matching names.
            is_allowlist: !exclude_all_patterns.is_empty()
                || include.iter().any(|pattern| !is_default_excluded(pattern)),
            include: GlobList::new("include", include.to_vec())?,
            exclude: GlobList::new("exclude", exclude)?,
            name_start: String::new(),
        })
    }

    /// Restricts the listing of a bucket to the names that begin like the files of `series`.
    pub(crate) fn with_series(self, series: Option<&Series>) -> Self {
        let name_start = series.map(|series| series.name_start.clone()).unwrap_or_default();
        Self { name_start, ..self }
    }

    /// Whether the user gave no pattern.
    pub(crate) fn is_empty(&self) -> bool {
        !self.is_allowlist && self.include.texts.is_empty() && self.exclude.texts.is_empty()
    }

    /// Returns the initial state for [`Self::classify`], in which no pattern has matched yet.
    pub(crate) fn no_matches(&self) -> MatchedPatterns {
        MatchedPatterns {
            include: vec![false; self.include.texts.len()],
            exclude: vec![false; self.exclude.texts.len()],
        }
    }

    /// Decides whether an object with this name belongs to the model. Records in `matched` which patterns matched the
    /// name.
    ///
    /// A file that is excluded by default is included only by a pattern that names it, or by a pattern that matches
    /// everything. For example, `*.safetensors` does not include `._model.safetensors`.
    pub(crate) fn classify(&self, name: &str, matched: &mut MatchedPatterns) -> FilterResult {
        if !self.exclude.matches(name, &mut matched.exclude).is_empty() {
            return FilterResult::Excluded;
        }

        let matching_includes = self.include.matches(name, &mut matched.include);
        if is_default_excluded(name) {
            let selects_tool_files = |text: &&str| is_default_excluded(text) || MATCH_ALL.contains(text);
            return if matching_includes.iter().any(selects_tool_files) {
                FilterResult::Included
            } else {
                FilterResult::DefaultExcluded
            };
        }

        if self.is_allowlist && matching_includes.is_empty() {
            FilterResult::Excluded
        } else {
            FilterResult::Included
        }
    }

    /// Returns the patterns that matched no name.
    pub(crate) fn unmatched(&self, matched: &MatchedPatterns) -> Vec<&str> {
        let include = self.include.texts.iter().zip(&matched.include);
        let exclude = self.exclude.texts.iter().zip(&matched.exclude);
        include.chain(exclude).filter(|(_, matched)| !**matched).map(|(text, _)| text.as_str()).collect()
    }
}

impl GlobList {
    fn new(setting: &'static str, texts: Vec<String>) -> Result<Self> {
        let mut set = GlobSetBuilder::new();
        let reason =
            "it is not a valid pattern; hint: close brackets and braces, and put '**' between slashes";
        for text in &texts {
            let name = text.trim_start_matches("./").trim_matches('/');
            for glob in [name.to_owned(), format!("{name}/**")] {
                let glob =
                    GlobBuilder::new(&glob).build().map_err(|_| Error::setting(setting, text, reason))?;
                set.add(glob);
            }
        }

        let set = set.build().map_err(|_| {
            Error::setting(
                setting,
                &texts.join(" "),
                "the patterns are too long; hint: use fewer or shorter ones",
            )
        })?;
        Ok(Self { texts, set })
    }

    /// Returns the patterns that match `name`. For each of them, sets the flag at the pattern's index in `matched`.
    fn matches(&self, name: &str, matched: &mut [bool]) -> Vec<&str> {
        if self.texts.is_empty() {
            return Vec::new();
        }

        let mut matching = Vec::new();
        for glob_index in self.set.matches(name) {
            // Each pattern has two consecutive globs in the set.
            let pattern_index = glob_index / 2;
            let Some(has_matched) = matched.get_mut(pattern_index) else { continue };
            *has_matched = true;
            if let Some(text) = self.texts.get(pattern_index) {
                matching.push(text.as_str());
            }
        }
        matching
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted<'a>(include: &[&str], exclude: &[&str], names: &[&'a str]) -> (Vec<&'a str>, Vec<String>) {
        let texts = |texts: &[&str]| texts.iter().map(ToString::to_string).collect::<Vec<_>>();
        let patterns = ObjectFilter::new(&texts(include), &texts(exclude)).unwrap();
        let mut used = patterns.no_matches();
        let wanted = names
            .iter()
            .copied()
            .filter(|name| patterns.classify(name, &mut used) == FilterResult::Included)
            .collect();
        (wanted, patterns.unmatched(&used).into_iter().map(str::to_owned).collect())
    }

    #[test]
    fn include_and_exclude_match_like_aws_and_hf() {
        let names = [
            "config.json",
            "m.safetensors",
            "m.bin",
            "original/m.pth",
            "original/a/x",
            "vae/m.safetensors",
            "x",
        ];
        for (include, exclude, expected) in [
            (vec![], vec![], names.to_vec()),
            (vec!["*.safetensors"], vec![], vec!["m.safetensors", "vae/m.safetensors"]),
            (vec!["m.safetensors", "*.json"], vec![], vec!["config.json", "m.safetensors"]),
            (vec!["**/x"], vec![], vec!["original/a/x", "x"]),
            (vec!["*.{bin,pth}"], vec![], vec!["m.bin", "original/m.pth"]),
            (vec!["vae/"], vec![], vec!["vae/m.safetensors"]),
            (vec!["*.safetensors"], vec!["vae"], vec!["m.safetensors"]),
            // As in `aws s3 cp`.
            (vec!["*.safetensors"], vec!["*"], vec!["m.safetensors", "vae/m.safetensors"]),
            (vec![], vec!["*"], vec![]),
            (vec![], vec!["m.*", "vae"], vec!["config.json", "original/m.pth", "original/a/x", "x"]),
        ] {
            assert_eq!(wanted(&include, &exclude, &names).0, expected, "{include:?} {exclude:?}");
        }
        for folder in ["original", "original/", "original/*", "original/**", "/original", "./original"] {
            let (left, idle) = wanted(&[], &[folder], &names);
            assert_eq!((left.len(), idle.len()), (5, 0), "{folder}");
        }
    }

    #[test]
    fn default_excludes_need_an_explicit_include() {
        let names = [
            "m.safetensors",
            "._m.safetensors",
            ".git/lfs/objects/ab/cd",
            ".gitattributes",
            "sub/.cache/huggingface/download/m.safetensors.metadata",
            "__MACOSX/._m.safetensors",
            "m.safetensors.incomplete",
            ".mv",
        ];
        assert_eq!(wanted(&[], &[], &names).0, names[..1]);
        assert_eq!(wanted(&["*.safetensors"], &[], &names).0, names[..1]);
        assert_eq!(wanted(&[".git/*"], &[], &names).0, ["m.safetensors", ".git/lfs/objects/ab/cd"]);
        assert_eq!(wanted(&["*"], &[], &names).0, names);
        for name in
            ["my.cache/huggingface", "a.git", "_m", "incomplete", "mv", ".cache/x", ".keep", ".hidden"]
        {
            assert!(!is_default_excluded(name), "{name}");
        }
    }

    #[test]
    fn unmatched_and_invalid_patterns_are_reported() {
        assert_eq!(wanted(&["*.gguf", "a"], &["b", "a"], &["a"]).1, ["*.gguf", "a", "b"]);
        let error = ObjectFilter::new(&[], &["[a".to_owned()]).unwrap_err();
        assert!(error.to_string().contains("exclude") && error.to_string().contains("[a"), "{error}");
    }
}
