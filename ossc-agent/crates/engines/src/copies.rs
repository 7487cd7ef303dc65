//! Decides whether ossc can download the models that a command names by URL.
//!
//! A user runs an inference engine, as in `ossc-agent run vllm serve s3://bucket/model`. ossc copies the model to a
//! local folder, and a [`LocalCopy`] puts that folder into the command in place of the URL. Some commands would break
//! with a folder. Each error in this module says why such a command has to keep its URL.

use super::engine::ValueSyntax;
use super::local_copy;
use super::start::Start;
use super::url_options::Mention;
use ossc_config::{LocalCopy, NamedModel, UrlCache, source_url};
use ossc_spec::Weights;

impl Start<'_> {
    /// Returns the model in the folder that a URL names.
    pub(super) fn copied_folder(&self, url: &str) -> Result<NamedModel, String> {
        let Self { program, engine, arguments, .. } = self;
        let has_draft_url = self.setting(engine.draft).is_some_and(|(_, draft)| draft.contains("://"));
        let format = arguments.value("--load-format");

        self.check_copy(url)?;
        if format == Some("remote") || (format.is_none() && arguments.has("--model-loader-extra-config")) {
            // A folder in place of the URL would break this command. The format `remote` reads no folder. The extra
            // settings belong to vLLM's streaming loader, which vLLM chooses for a URL. For a folder, vLLM chooses its
            // default loader, which refuses these settings.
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

        // A hub's model name may end in `:TAG`, but a URL has no such tag.
        let tag = None;
        let weights =
            if source_url::is_gguf_file(url) { Weights::All } else { (engine.weights)(arguments, tag) };
        Ok(self.copy(url, weights, local_copy::of_folder(self, url)))
    }

    /// Returns the GGUF model that a URL names: a file, or the only model of a folder.
    pub(super) fn copied_file(&self, mention: &Mention) -> Result<NamedModel, String> {
        let url = &mention.url;
        self.check_copy(url)?;

        let only_model = Weights::Gguf { tag: None, has_projector: false };
        let weights = if source_url::is_gguf_file(url) { Weights::All } else { only_model };
        Ok(self.copy(url, weights, local_copy::of_file(self, mention)))
    }

    /// Returns the models that the command names by URL besides its main model.
    ///
    /// A companion that cannot be copied is left out, and keeps its URL.
    pub(super) fn companions(&self) -> Vec<NamedModel> {
        let mut companions = Vec::new();
        for option in self.engine.companions {
            for mention in self.mentions(option) {
                companions.extend(self.companion(&mention, option.syntax));
            }
        }
        companions
    }

    /// Returns one companion. `syntax` says whether the URL must name a file or a folder.
    pub(super) fn companion(&self, mention: &Mention, syntax: ValueSyntax) -> Result<NamedModel, String> {
        let url = &mention.url;
        self.check_copy(url)?;
        if !self.subcommand.is_run() {
            return Err("only `ossc-agent run` loads a second model".to_owned());
        }

        let weights = if syntax.takes_adapters() {
            // An adapter is a folder. Choose its files as for a model whose engine is unknown.
            UrlCache::WEIGHTS
        } else if source_url::is_gguf_file(url) {
            Weights::All
        } else {
            return Err(format!(
                "{} needs a .gguf file; hint: add the file's name to the URL",
                mention.option
            ));
        };
        Ok(self.copy(url, weights, local_copy::of_companion(self, mention)))
    }

    /// Fails if the engine would not read a local copy of the URL.
    fn check_copy(&self, url: &str) -> Result<(), String> {
        if source_url::is_hub_url(url) {
            let option = if self.engine.model_file.is_some() { "-hf " } else { "" };
            return Err(format!("an engine takes a hub's model by its name; hint: write {option}ORG/NAME"));
        }
        if self.has_ray_workers() {
            return Err("the workers of Ray may run on machines without the model's folder; each node gets one from `ossc-agent run --from URL --model-dir FOLDER ray start`".to_owned());
        }
        // ossc's folder is private to this user and this machine, so the engine could not read it as another user or on
        // another machine.
        if let Some(wrapper) = self.nonlocal_wrapper() {
            return Err(format!("{wrapper} may start the engine as another user, or on another machine"));
        }
        if let Some(reason) = self.reason_to_read_no_weights() {
            return Err(reason);
        }

        source_url::check(url).map_err(|error| error.to_string())
    }

    /// Describes a model that is to be copied from `url`.
    fn copy(&self, url: &str, weights: Weights, local_copy: LocalCopy) -> NamedModel {
        let argument = format!("{} {}", self.program, source_url::shown(url));
        NamedModel { url: url.to_owned(), argument, weights, local_copy: Some(local_copy) }
    }
}
