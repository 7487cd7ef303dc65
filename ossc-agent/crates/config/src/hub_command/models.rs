//! Turns the model names in an engine's command into URLs to load.
//!
//! Sometimes a load would be useless, because the engine would not read the loaded files. The functions then return a
//! [`NoModel`] with the reason.

use std::path::Path;

use super::local_copy::LocalCopy;
use super::start::Start;
use crate::source_url;
use ossc_base::text::escape_control;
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

/// Why a PROGRAM has no model to load.
#[derive(Debug, Default)]
pub(crate) struct NoModel {
    pub(crate) reason: String,
    /// Whether the command does name a hub's model, which the engine would not read from the hub's cache.
    pub(crate) is_hub_model: bool,
    /// Whether the command names a model that only the engine itself can read. No option of ossc would help then, so
    /// the error gives no advice.
    pub(crate) is_final: bool,
}

impl Start<'_> {
    /// The models that the command names, the main model first.
    pub(super) fn models(&self) -> Result<Vec<NamedModel>, NoModel> {
        let Self { program, engine, .. } = self;
        let no_name = |reason| NoModel { reason: format!("{program} {reason}"), ..NoModel::default() };
        let (named, argument) = self.named().map_err(no_name)?;

        // If the name is an object store URL and the engine accepts such URLs, ossc copies the model to a local folder.
        // Any other name is treated as the name of a model on a hub.
        let main = match ossc_origin::parse_url(named) {
            Some((kind, _))
                if kind.hub.is_none() && named.contains("://") && !engine.served_urls.is_empty() =>
            {
                self.copied_model(named).map_err(|reason| NoModel {
                    reason,
                    is_hub_model: false,
                    is_final: self.is_run,
                })?
            }
            _ => self.model(named, &argument, engine.revision)?,
        };
        let draft = self.draft_model(named);

        let mut models = vec![main];
        models.extend(draft);
        Ok(models)
    }

    /// The draft model of speculative decoding, if it differs from the main model and can be loaded.
    fn draft_model(&self, main_name: &str) -> Option<NamedModel> {
        let (option, name) = self.setting(self.engine.draft)?;
        // A name without `ORG/` is not a model but a method of speculation, such as vLLM's `ngram`.
        if !name.contains('/') || name == main_name {
            return None;
        }

        let mut model = self.model(name, &format!("{option} {name}"), self.engine.draft_revision).ok()?;
        // Choose the draft's GGUF file by its own tag alone, because the options that name a file or a projector apply
        // to the main model.
        if matches!(model.weights, Weights::Gguf { .. }) {
            model.weights =
                Weights::Gguf { tag: name.split(':').nth(1).map(str::to_owned), has_projector: false };
        }
        Some(model)
    }

    /// Returns the hub's model with the name `named`.
    ///
    /// `argument` is the text that named the model, for the log. `revision` lists the settings that may specify the
    /// model's revision.
    fn model(&self, named: &str, argument: &str, revision: &[&'static str]) -> Result<NamedModel, NoModel> {
        let Self { program, engine, .. } = self;
        let not_on_hub =
            |reason: &str| NoModel { reason: escape_control(reason), is_hub_model: false, is_final: false };
        let not_cached = |reason: &str| NoModel { is_hub_model: true, ..not_on_hub(reason) };

        let (name, weights) = self.split_tag(named);
        if engine.takes_paths && Path::new(name).exists() {
            return Err(not_on_hub(&format!("{name} is a local path")));
        }
        let without_revision = name.split('@').next().unwrap_or(name);
        if !source_url::is_repository(without_revision) {
            let reason = format!("{} is not the name of a model of a hub", source_url::shown(named));
            return Err(not_on_hub(&reason));
        }

        if let Some(reason) = self.reason_to_bypass_cache() {
            return Err(not_cached(&reason));
        }
        let is_modelscope = self.uses_modelscope();
        if is_modelscope && self.arguments.has("--download-dir") {
            return Err(not_cached("with --download-dir, the client of ModelScope does not read its cache"));
        }

        let scheme = if is_modelscope { "ms" } else { "hf" };
        let revision = self.setting(revision).map(|(_, revision)| format!("@{revision}"));
        let url = format!("{scheme}://{name}{}", revision.unwrap_or_default());
        if source_url::parse(&url).is_err() {
            return Err(not_cached("--revision names no branch, tag or commit"));
        }

        Ok(NamedModel { url, argument: format!("{program} {argument}"), weights, local_copy: None })
    }

    /// Returns the model that a store's URL names. The error explains why the engine has to read that URL itself.
    fn copied_model(&self, url: &str) -> Result<NamedModel, String> {
        let Self { program, engine, arguments, .. } = self;
        let has_draft_url = self.setting(engine.draft).is_some_and(|(_, draft)| draft.contains("://"));
        let format = arguments.value("--load-format");

        if !self.is_run {
            return Err("only `ossc-agent run` takes a URL from the command".to_owned());
        }
        if self.has_ray_workers() {
            return Err("the workers of Ray may run on machines without the model's folder; each node gets one from `ossc-agent run --from URL --model-dir FOLDER ray start`".to_owned());
        }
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

        // ossc loads a URL into a folder that is private to this user and this machine, so an engine that runs as
        // another user or on another machine could not read that folder.
        if let Some(wrapper) = self.nonlocal_wrapper() {
            return Err(format!("{wrapper} may start the engine as another user, or on another machine"));
        }
        if let Some(reason) = self.reason_to_bypass_cache() {
            return Err(reason);
        }
        source_url::parse(url).map_err(|error| error.to_string())?;

        let argument = format!("{program} {}", source_url::shown(url));
        let local_copy = LocalCopy::new(self, url);
        let weights = (engine.weights)(arguments, None);
        Ok(NamedModel { url: url.to_owned(), argument, weights, local_copy: Some(local_copy) })
    }

    /// Returns the reason why the engine would not read the model from the cache, if there is one.
    fn reason_to_bypass_cache(&self) -> Option<String> {
        let Self { program, engine, arguments, .. } = self;
        if let Some(wrapper) = self.foreign_wrapper() {
            return Some(format!("{wrapper} may start the engine as another user, or with another cache"));
        }
        if let Some(option) =
            ["--help", "-h", "--version"].into_iter().find(|option| arguments.is_given(option))
        {
            return Some(format!("{option} reads no weights"));
        }
        if arguments.value("--load-format") == Some("dummy") {
            return Some("--load-format dummy reads no weights".to_owned());
        }

        let (setting, _) = self.setting(engine.other_places)?;
        Some(format!("with {setting}, {program} does not read the cache of the hub"))
    }
}
