//! Hugging Face and its mirrors as a kind of source, with the variables of huggingface_hub.

pub(crate) mod api;

use std::path::{Path, PathBuf};

use super::hub::settings::{self, expand};
use super::hub::{advice, url};
use crate::config::{ClientCache, Config, Kind};
use crate::provider::Provider;
use crate::settings::{SettingError, Settings, Variables};
use crate::source::Source;

static PROVIDER: Provider = advice::provider("Hugging Face", "hf", "hf:");

/// `hf://ORG/NAME`.
pub static HUGGING_FACE: Kind = Kind {
    scheme: "hf",
    noun: "the hub",
    url_noun: "a model of a hub",
    variables: &[],
    ignores: |_, _, _| false,
    secret_variables: &[c"HF_TOKEN", c"HUGGING_FACE_HUB_TOKEN"],
    key_variables: &["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"],
    endpoint_variables: &["HF_ENDPOINT"],
    has_global_keys: false,
    hub: Some(ClientCache {
        hub: crate::Hub::HuggingFace,
        default_revision: "main",
        offline_variables: &["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"],
        folder,
    }),
    configure,
    advice: |error, config, _| advice::advice(error, config, "HF_TOKEN", "HF_ENDPOINT"),
    parse_url: |text| {
        let hosts =
            [("huggingface.co", None), ("hf.co", None), ("hf-mirror.com", Some("https://hf-mirror.com"))];
        url::parse(text, &["hf", "huggingface"], &hosts)
    },
    provider: |_| &PROVIDER,
    open: |config, observer| api::open(config, observer).map(Source::Http),
};

fn configure(config: &mut Config, settings: &mut Settings<'_>) -> Result<(), SettingError> {
    let (env, home) = (settings.env, settings.engine_home.as_deref());
    let named = env.get("HF_TOKEN_PATH").map(|path| expand(path, env, home));
    let file = named.or_else(|| Some(client_home(env, home)?.join("token")));
    let file = file.filter(|_| env.get_bool("HF_HUB_DISABLE_IMPLICIT_TOKEN") != Some(true));
    config.region = None;
    let endpoint = env.get("HF_ENDPOINT").unwrap_or("https://huggingface.co");
    settings::configure(config, settings, endpoint, &["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"], file)
}

fn folder(repository: &str, env: &dyn Variables, home: Option<&Path>) -> Option<PathBuf> {
    let named = ["HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE"].into_iter().find_map(|name| env.get(name));
    let cache =
        named.map(|path| expand(path, env, home)).or_else(|| Some(client_home(env, home)?.join("hub")))?;
    Some(cache.join(format!("models--{}", repository.replace('/', "--"))))
}

/// Folder of huggingface_hub, with its token and its cache (`huggingface_hub/constants.py`).
fn client_home(env: &dyn Variables, home: Option<&Path>) -> Option<PathBuf> {
    if let Some(named) = env.get("HF_HOME") {
        return Some(expand(named, env, home));
    }
    let caches = env.get("XDG_CACHE_HOME").map(|path| expand(path, env, home));
    Some(caches.or_else(|| Some(home?.join(".cache")))?.join("huggingface"))
}
