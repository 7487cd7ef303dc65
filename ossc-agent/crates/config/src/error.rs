//! Configuration errors, with the setting that is wrong and how to correct it.

use std::path::PathBuf;

use super::url_text;
use ossc_origin::SettingError;

/// A configuration error; each message names the setting and says what to write instead.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// The file is missing or unreadable.
    #[error("cannot read the configuration file {}; hint: check the path and its permissions", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    /// The file is too large for a configuration.
    #[error("the configuration file {} is too large: {size} bytes, and the limit is 1 MiB", path.display())]
    TooLarge { path: PathBuf, size: u64 },
    /// Another user can change the file.
    #[error(
        "the configuration file {} cannot be trusted: {problem}; hint: make root its owner, and remove write \
         permission for others",
        path.display()
    )]
    Untrusted { path: PathBuf, problem: &'static str },
    /// The file is not JSON of the expected form.
    #[error("the configuration file {} is not valid: {problem}", path.display())]
    Invalid { path: PathBuf, problem: String },
    /// A setting is missing or has a wrong value.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// Neither the settings nor the command line of the program to start name a model that can be loaded.
    #[error("no model to load: {reason}; hint: {advice}")]
    NoModel { reason: String, advice: String },
    /// The program to start is an inference engine that downloads the model from its URL itself. No setting can make
    /// the engine use ossc's download.
    #[error("no model to load: {reason}; the engine reads its URL itself")]
    LeftToEngine { reason: String },
    /// The program to start is an engine that would fail on a URL in its command.
    #[error(
        "cannot start {}: the engine cannot read this URL itself, and gets no local copy: {}",
        .0.argument, .0.reason
    )]
    Unreadable(Unreadable),
    /// An engine needs one GGUF model, and was given the URL of a folder that has none or several.
    #[error("{url} {choices}")]
    NoGgufModel { url: String, choices: ossc_formats::gguf::Choices },
    /// A model's name lacks a prefix such as `hf://`, so it is unclear which hub has the model.
    #[error(
        "'{name}' does not name its hub; hint: write hf://{name} for Hugging Face, as in `ossc-agent download \
         hf://{name}` or `ossc-agent run --from hf://{name} PROGRAM`, or ms://{name} for ModelScope; a bucket is \
         oss://BUCKET/PREFIX/ or s3://BUCKET/PREFIX/, and a directory ./{name}"
    )]
    NoScheme { name: String },
    /// A setting or the model is missing, and the circumstances suggest why.
    #[error("{}", explain_missing(missing, unknown_key.as_deref(), *is_under_sudo))]
    Explained {
        missing: Box<Self>,
        /// A key of the configuration file that may be a misspelling.
        unknown_key: Option<String>,
        /// Whether sudo may have removed an environment variable.
        is_under_sudo: bool,
    },
    /// The URL of the model is invalid. Despite the variant's name, the URL may be of any kind.
    #[error(
        "'{text}' is not {kind}: {why}; hint: write oss://BUCKET/PREFIX/, s3://BUCKET/PREFIX/ or hf://ORG/NAME"
    )]
    OssPath { text: String, kind: &'static str, why: &'static str },
    /// The URL names one file of a split GGUF model, with a *generation* (Google Cloud Storage's id of an object's
    /// version). The matching versions of the other files are unknown.
    #[error(
        "cannot load the split model {url}: a generation pins only this part, so the others could be of another \
         version; hint: remove the generation to load the current parts, or download each part by its own generation \
         and give the engine the path of the first"
    )]
    PinnedPart { url: String },
    /// The settings would share the model with other nodes without authentication, and `--insecure-peers` is not set.
    #[error(
        "anyone who can reach {listen} could read the model and send blocks; hint: set --peers-ca, --peers-cert and \
         --peers-key (ossc-agent peers init-ca creates them), or --peers-psk-file, or accept this with \
         --insecure-peers"
    )]
    InsecurePeers { listen: std::net::SocketAddr },
}

/// A URL in an engine's command that the engine cannot read, and that gets no local copy.
#[derive(Debug)]
pub struct Unreadable {
    /// The engine and the URL.
    pub argument: String,
    /// Why there is no local copy.
    pub reason: String,
}

fn explain_missing(missing: &Error, unknown_key: Option<&str>, is_under_sudo: bool) -> String {
    let key = unknown_key.map(|key| format!("the configuration file has the unknown key '{key}', and "));
    let sudo = if is_under_sudo {
        "; hint: sudo removes the variables of your shell, so use the option"
    } else {
        ""
    };
    format!("{}{missing}{sudo}", key.unwrap_or_default())
}

impl Error {
    /// Adds the likely causes, if the error is about something missing.
    pub(super) fn explained(self, unknown_key: Option<String>, is_under_sudo: bool) -> Self {
        let has_cause = unknown_key.is_some() || is_under_sudo;
        let is_missing = matches!(self, Self::Setting(SettingError::Missing { .. }) | Self::NoModel { .. });
        if !(has_cause && is_missing) {
            return self;
        }
        Self::Explained { missing: Box::new(self), unknown_key, is_under_sudo }
    }

    /// The error without its explanation.
    fn plain(&self) -> &Self {
        if let Self::Explained { missing, .. } = self { missing } else { self }
    }

    /// Whether the user gave a command to start, but there is no model to load for it. The message states the reason.
    #[must_use]
    pub fn is_no_model(&self) -> bool {
        matches!(self.plain(), Self::NoModel { .. } | Self::LeftToEngine { .. })
    }

    /// Whether a setting that the command needs has no value.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        matches!(self.plain(), Self::Setting(SettingError::Missing { .. })) || self.is_missing_under_sudo()
    }

    /// Whether the settings name no source.
    #[must_use]
    pub fn is_source_missing(&self) -> bool {
        matches!(self.plain(), Self::Setting(SettingError::Missing { key: "from", .. }))
    }

    /// Whether sudo may have removed the variable of a missing setting.
    #[must_use]
    pub fn is_missing_under_sudo(&self) -> bool {
        matches!(self, Self::Explained { is_under_sudo: true, .. })
    }

    /// Builds the error for a wrong value. A password or a signature in a URL is left out.
    pub(super) fn invalid_value(
        name: &'static str,
        value: impl Into<String>,
        wanted: impl Into<String>,
    ) -> Self {
        SettingError::invalid(name, &url_text::shown(&value.into()), wanted).into()
    }
}
