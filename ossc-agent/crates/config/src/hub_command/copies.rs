//! Turns the URLs of stores in an engine's command into models to copy.
//!
//! Such a model is copied to a local folder, and a [`LocalCopy`] rewrites the command. The errors say why the command
//! has to keep its URL.

use super::engines::ValueSyntax;
use super::gguf_url::GgufUrl;
use super::local_copy::LocalCopy;
use super::start::Start;
use super::url_options::Mention;
use crate::{UrlCache, source_url};
use ossc_spec::Weights;

/// A model that the command line of the user's program (the PROGRAM of `run`) names.
pub(crate) struct NamedModel {
    /// The URL of the model, in the form that `--from` takes.
    pub(crate) url: String,
    /// The words of the command that name the model, for the log.
    pub(crate) argument: String,
    pub(crate) weights: Weights,
    /// How to point the command to a local folder. It is set if the command names the model by an object store URL.
    pub(crate) local_copy: Option<LocalCopy>,
}

impl Start<'_> {
    /// Returns the model in the folder that a URL names.
    pub(super) fn copied_folder(&self, url: &str) -> Result<NamedModel, String> {
        let Self { program, engine, arguments, .. } = self;
        let has_draft_url = self.setting(engine.draft).is_some_and(|(_, draft)| draft.contains("://"));
        let format = arguments.value("--load-format");

        self.check_copy(url)?;
        if format == Some("remote") || (format.is_none() && arguments.has("--model-loader-extra-config")) {
            // ossc would replace the URL with a folder, and that would break this command. For a URL, vLLM chooses its
            // streaming loader, to which the extra settings belong. For a folder, it chooses its default loader, which
            // refuses these settings.
            return Err(format!(
                "with these options, {program} reads no folder; --load-format runai_streamer does"
            ));
        }
        if has_draft_url && format.is_none_or(|format| format == "auto") {
            // The draft model uses the main model's loader. Once the main model is a folder, that is the default
            // loader, which cannot read the draft model's URL.
            return Err(format!(
                "beside a folder, {program} reads no draft model from a URL unless it has --load-format runai_streamer"
            ));
        }
        if let Some(reason) = self.reason_for_other_place() {
            return Err(reason);
        }

        Ok(self.copy(url, (engine.weights)(arguments, None), LocalCopy::of_folder(self, url)))
    }

    /// Returns the model in the GGUF file that a URL names.
    pub(super) fn copied_file(&self, mention: &Mention) -> Result<NamedModel, String> {
        let url = &mention.url;
        self.check_copy(url)?;

        let file = GgufUrl::parse(url)
            .ok_or_else(|| format!("{} does not name a .gguf file", source_url::shown(url)))?;
        Ok(self.copy(url, Weights::All, LocalCopy::of_file(self, mention, file)))
    }

    /// The projector, the draft model and the adapters that URLs name, as far as they can be copied.
    pub(super) fn companions(&self) -> Vec<NamedModel> {
        let mut companions = Vec::new();
        for option in self.engine.companions {
            for mention in self.mentions(option) {
                companions.extend(self.companion(&mention, option.syntax));
            }
        }
        companions
    }

    fn companion(&self, mention: &Mention, syntax: ValueSyntax) -> Option<NamedModel> {
        let url = &mention.url;
        self.check_copy(url).ok()?;

        let (file, weights) = match syntax {
            ValueSyntax::File | ValueSyntax::FileList => (Some(GgufUrl::parse(url)?), Weights::All),
            ValueSyntax::Adapters { .. } => (None, UrlCache::WEIGHTS),
        };
        Some(self.copy(url, weights, LocalCopy::of_companion(self, mention, file)))
    }

    /// Fails if the engine would not read a local copy of the URL.
    fn check_copy(&self, url: &str) -> Result<(), String> {
        if !self.is_run {
            return Err("only `ossc-agent run` takes a URL from the command".to_owned());
        }
        if self.has_ray_workers() {
            return Err("the workers of Ray may run on machines without the model's folder; each node gets one from `ossc-agent run --from URL --model-dir FOLDER ray start`".to_owned());
        }
        // ossc loads a URL into a folder that is private to this user and this machine, so an engine that runs as
        // another user or on another machine could not read that folder.
        if let Some(wrapper) = self.nonlocal_wrapper() {
            return Err(format!("{wrapper} may start the engine as another user, or on another machine"));
        }
        if let Some(reason) = self.reason_to_read_no_weights() {
            return Err(reason);
        }

        source_url::parse(url).map(drop).map_err(|error| error.to_string())
    }

    fn copy(&self, url: &str, weights: Weights, local_copy: LocalCopy) -> NamedModel {
        let argument = format!("{} {}", self.program, source_url::shown(url));
        NamedModel { url: url.to_owned(), argument, weights, local_copy: Some(local_copy) }
    }
}
