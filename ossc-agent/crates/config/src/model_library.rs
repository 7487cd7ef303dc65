//! Derives the settings of a library of models, and of each model in it.
//!
//! Each model is an ordinary load into the user's cache. Its source is that of the library with a longer path, so it
//! has the same entry there as the model's own URL.

use super::resolve::merge_for_run;
use super::{CommandReading, Environment, Error, Flags, LocalCopy, ModelSettings, Weights};
use ossc_formats::ModelPath;

impl ModelSettings {
    /// Reads the settings of the library of models at `url`. `env` is the environment of the program.
    ///
    /// # Errors
    /// If the configuration file is invalid.
    pub fn of_model_library(url: &str, flags: &Flags, env: &Environment) -> Result<Self, Error> {
        let from = vec![url.to_owned()];
        let mut flags = Flags { from, command: Vec::new(), model_dir: None, on_disk: true, ..flags.clone() };
        let mut merged = merge_for_run(&flags, env, CommandReading::without_program(env))?;

        // Like an adapter in an engine's command, each model goes into the cache, and the settings that describe one
        // model are left to the command's main model. That includes the addresses of the status page and for peers.
        flags.model_index = 1;
        merged.program.local_copy = Some(LocalCopy::default());
        merged.program.weights = Weights::All;
        merged.chosen_version = None;
        merged.settings.copy_dir = None;
        merged.settings.include.clear();
        merged.settings.exclude.clear();

        merged.library_part = Some(ModelPath::Folder(String::new()));
        Ok(Self { flags, merged, env: env.clone() })
    }

    /// Turns the settings of a library into those of one of its models.
    #[must_use]
    pub fn with_model(mut self, model: ModelPath) -> Self {
        self.merged.library_part = Some(model);
        self
    }
}
