//! Snapshot of the process environment, from which all settings are read. Tests build their own snapshot from pairs of
//! a name and a value.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use nix::unistd::{User, geteuid};

use super::source_url;
use ossc_base::text::{CURLY_QUOTES, has_unbalanced_quote, unquote};
use ossc_origin::{SettingError, Variables};

/// A snapshot of the environment variables.
///
/// `get` treats an empty variable as unset. `get_raw` tells the two apart, which some settings need:
/// `OSS_ACCESS_KEY_ID=""` asks for anonymous access.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
pub struct Environment(HashMap<String, String>);

impl Environment {
    /// The folder for the state of this user's programs (XDG Base Directory Specification).
    #[must_use]
    pub fn state_home(&self) -> Option<PathBuf> {
        self.base_directory("XDG_STATE_HOME", ".local/state")
    }

    /// The folder for the caches of this user's programs (XDG Base Directory Specification).
    #[must_use]
    pub fn cache_home(&self) -> Option<PathBuf> {
        self.base_directory("XDG_CACHE_HOME", ".cache")
    }

    /// The absolute path in `variable`, or else the folder `in_home` in the user's home directory.
    fn base_directory(&self, variable: &str, in_home: &str) -> Option<PathBuf> {
        let named = self.get(variable).filter(|path| path.starts_with('/'));
        named.map(Into::into).or_else(|| Some(self.home_dir()?.join(in_home)))
    }

    /// The environment of this process. Bytes that are not UTF-8 are replaced, so that a proxy or a profile with such
    /// bytes still counts as set.
    #[must_use]
    pub fn from_process() -> Self {
        let text = |bytes: OsString| bytes.to_string_lossy().into_owned();
        Self(std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect())
    }

    /// The unmodified value of the variable, which may be empty.
    #[must_use]
    pub fn get_raw(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// The value of the variable, unless it is empty. Quotes, blanks and comments are removed, because environment
    /// files often leave them in the value.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.get_raw(name).map(|value| unquote(strip_comment(value))).filter(|value| !value.is_empty())
    }

    /// The environment with one more variable.
    #[must_use]
    pub fn with(mut self, name: &str, value: &str) -> Self {
        self.0.insert(name.to_owned(), value.to_owned());
        self
    }

    /// The environment without this variable.
    #[must_use]
    pub fn without(mut self, name: &str) -> Self {
        self.0.remove(name);
        self
    }

    /// Removes `OSS_PATH` if it is a local path, because unrelated programs also use a variable of that name.
    #[must_use]
    pub fn without_foreign_source(self) -> Self {
        if self.get("OSS_PATH").is_some_and(|path| path.starts_with(['/', '.', '~'])) {
            self.without("OSS_PATH")
        } else {
            self
        }
    }

    /// Removes `MODEL_DIR` if it names a version in ossc's cache, as `run` sets it for its program. If that program
    /// starts another `run`, the second model must not replace the first.
    #[must_use]
    pub fn without_cache_folder(self) -> Self {
        let is_in_cache = |folder: &str| Path::new(folder).with_added_extension("version").is_file();
        if self.get("MODEL_DIR").is_some_and(is_in_cache) { self.without("MODEL_DIR") } else { self }
    }

    /// The home directory of this process's user. Falls back to the account database, because system services have no
    /// HOME variable.
    #[must_use]
    pub fn home_dir(&self) -> Option<PathBuf> {
        let from_passwd = || User::from_uid(geteuid()).ok().flatten().map(|user| user.dir);
        let home = self.get("HOME").filter(|home| !home.contains(char::REPLACEMENT_CHARACTER));
        home.map(PathBuf::from).or_else(from_passwd)
    }

    /// Whether this process runs in a Kubernetes pod. The kubelet sets the variable in every container, even with
    /// `enableServiceLinks: false`.
    pub(super) fn is_in_pod(&self) -> bool {
        self.get("KUBERNETES_SERVICE_HOST").is_some()
    }

    /// The user for whom sudo started this process.
    #[must_use]
    pub fn sudo_caller(&self) -> Option<ossc_modeldir::Owner> {
        let id = |name| self.get(name)?.parse().ok();
        Some(ossc_modeldir::Owner { user: id("SUDO_UID")?, group: id("SUDO_GID")? })
    }

    /// Whether sudo started this process. sudo removes most environment variables.
    pub(super) fn is_from_sudo(&self) -> bool {
        self.get_raw("SUDO_COMMAND").is_some()
    }
}

impl Variables for Environment {
    fn get_raw(&self, name: &str) -> Option<&str> {
        Self::get_raw(self, name)
    }

    fn get(&self, name: &str) -> Option<&str> {
        Self::get(self, name)
    }

    /// Cleans up the path `given` for the setting `name`: expands `~`, and removes `file://` and quotes. Refuses values
    /// that cannot be a path. A non-UTF-8 path is left unchanged.
    fn path(&self, name: &'static str, given: &Path) -> Result<PathBuf, SettingError> {
        let Some(text) = given.to_str() else { return Ok(given.to_owned()) };
        // People also put the content of a key file, in JSON or PEM, where its path belongs.
        let is_content =
            unquote(text).starts_with('{') || text.contains("-----BEGIN") || unquote(text).contains('\n');
        let refuse = |problem: &str| {
            let value = if is_content { "***".to_owned() } else { source_url::shown(text) };
            let wanted = format!("{problem}; hint: write a path such as /models/qwen");
            Err(SettingError::InvalidValue { name, value, wanted })
        };

        let text = unquote(text);
        let text = text.trim_prefix("file://");
        if is_content {
            refuse("it looks like the content of a file")
        } else if text.contains(char::REPLACEMENT_CHARACTER) {
            refuse("it is not UTF-8")
        } else if text == "~" || text.starts_with("~/") {
            let Some(mut home) = self.home_dir() else { return refuse("HOME is not set") };
            home.extend(Path::new(text).iter().skip(1));
            Ok(home)
        } else if text.starts_with('~') {
            refuse("the home directory of another user is not supported")
        } else if text.is_empty() {
            refuse("it is empty")
        } else if text.contains(char::is_control) {
            refuse("it contains a control character")
        } else if has_unbalanced_quote(text) {
            refuse("it contains an unmatched quote")
        } else if text.starts_with(CURLY_QUOTES) {
            refuse("it is in curly quotes")
        } else if text.starts_with('$') {
            refuse("the variable in it was not expanded")
        } else if text.contains("://") {
            refuse("it is a URL, not a path on this machine")
        } else {
            Ok(text.into())
        }
    }
}

/// Strips a trailing comment, which neither systemd's `EnvironmentFile=` nor docker's `--env-file` removes.
///
/// A `#` begins a comment only if it has a blank on both sides, because a path may contain ` #1`.
fn strip_comment(value: &str) -> &str {
    // Takes the text before and after a `#`. An odd number of quotes before the `#` means that it is inside a quoted
    // string.
    let is_comment = |(before, after): (&str, &str)| {
        let is_quoted = ['"', '\''].iter().any(|quote| before.matches(*quote).count() % 2 == 1);
        // The start and the end of the value (`None`) count as blanks.
        let is_blank = |c: Option<char>| c.is_none_or(char::is_whitespace);
        !is_quoted && is_blank(before.chars().next_back()) && is_blank(after.chars().next())
    };

    let mut splits =
        value.match_indices('#').filter_map(|(at, _)| Some((value.get(..at)?, value.get(at + 1..)?)));
    match splits.find(|split| is_comment(*split)) {
        Some((before_comment, _)) => before_comment,
        None => value,
    }
}

impl<const N: usize> From<[(&str, &str); N]> for Environment {
    fn from(pairs: [(&str, &str); N]) -> Self {
        Self::from_iter(pairs)
    }
}

impl<'a> FromIterator<(&'a str, &'a str)> for Environment {
    fn from_iter<T: IntoIterator<Item = (&'a str, &'a str)>>(pairs: T) -> Self {
        Self(pairs.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_behind_a_value_are_removed() {
        for (typed, meant) in [
            ("oss://models/qwen/   # the model", "oss://models/qwen/"),
            ("\"/models/x\"\t# here", "/models/x"),
            ("\"/models/a # b\"", "/models/a # b"),
            ("/models/x #1", "/models/x #1"),
            ("/models/x#1", "/models/x#1"),
            ("/models/模型 #", "/models/模型"),
        ] {
            assert_eq!(Environment::from([("X", typed)]).get("X"), Some(meant), "{typed}");
        }
        assert_eq!(Environment::from([("X", "# none")]).get("X"), None);
    }
}
