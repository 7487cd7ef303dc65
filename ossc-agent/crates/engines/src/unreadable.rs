//! Finds the URLs on which an engine would be started in vain.
//!
//! vLLM and SGLang read a few kinds of URLs themselves. Any other URL in the place of a model must become a local path,
//! or else the engine must not start: it would fail only after its imports, with a message that hides the cause.

use super::command_line::{self, program_name};
use super::start::Start;
use super::url_options::is_url;
use ossc_config::{Environment, Flags, NamedModel, NoModel, Unreadable, source_url};

/// Whether the command starts an engine on a URL that the engine cannot read.
#[must_use]
pub fn has_unreadable_url(flags: &Flags, env: &Environment) -> bool {
    let words = command_line::words(&flags.command);
    let Some(start) = Start::find(&words, flags.subcommand, env) else { return false };

    let mentions = start.engine.companions.iter().flat_map(|option| start.mentions(option));
    let mut urls = start.model_urls().into_iter().chain(mentions.map(|mention| mention.url));
    urls.any(|url| start.cannot_read(&url))
}

impl Start<'_> {
    /// Whether the engine reads this URL itself.
    pub(super) fn can_read(&self, url: &str) -> bool {
        self.engine.own_urls.iter().any(|scheme| url.to_ascii_lowercase().starts_with(scheme))
    }

    /// Whether the engine is certain to fail on this URL.
    fn cannot_read(&self, url: &str) -> bool {
        // An engine that reads URLs has plugins for further schemes, such as `redis://`.
        let may_have_plugin = !self.engine.own_urls.is_empty() && ossc_origin::parse_url(url).is_none();
        // As in `ssh HOST ossc-agent run ENGINE URL`.
        let has_other_ossc = self.wrappers.iter().any(|word| program_name(word) == "ossc-agent");
        let reads_no_model = self.engine.only_downloads || self.query().is_some();

        !(self.can_read(url) || may_have_plugin || has_other_ossc || reads_no_model)
    }

    /// The URLs that stand for the main model and for its draft model.
    pub(super) fn model_urls(&self) -> Vec<String> {
        let named = self.named().ok().map(|(named, _)| named);
        let files = self.engine.model_file.iter().flat_map(|option| self.values(option));
        let draft = self.setting(self.engine.draft).map(|(_, draft)| draft);

        let values = named.into_iter().chain(files.map(|file| file.text)).chain(draft);
        values.filter(|value| is_url(value)).map(str::to_owned).collect()
    }

    /// Finds a URL that the engine cannot read, and that ossc cannot replace either. `models` is what ossc would load.
    pub(super) fn unreadable(&self, models: &Result<Vec<NamedModel>, NoModel>) -> Option<Unreadable> {
        let mut kept = Vec::new();
        for url in self.model_urls() {
            match models {
                Ok(models) if models.iter().any(|model| model.url == url) => {}
                Ok(_) => kept.push((url, "ossc loads no draft model from a URL for this engine".to_owned())),
                Err(error) => kept.push((url, error.reason.clone())),
            }
        }
        for option in self.engine.companions {
            for mention in self.mentions(option) {
                if let Err(reason) = self.companion(&mention, option.syntax) {
                    kept.push((mention.url, reason));
                }
            }
        }

        let (url, reason) = kept.into_iter().find(|(url, _)| self.cannot_read(url))?;
        Some(Unreadable { argument: format!("{} {}", self.program, source_url::shown(&url)), reason })
    }
}
