//! ModelScope as a kind of source, with the variables of its client.

pub(crate) mod api;

use std::path::{Path, PathBuf};

use super::hub::settings::{self, expand};
use super::hub::{advice, url};
use crate::config::{ClientCache, Config, Kind};
use crate::credentials::instance_role::{ALIBABA_CLOUD, InstanceRole};
use crate::location::{Location, Parsed};
use crate::provider::Provider;
use crate::settings::{SettingError, Settings, Variables, is_machine_of};

static PROVIDER: Provider = advice::provider("ModelScope", "ms", "ms:");

/// `ms://ORG/NAME`.
pub static MODELSCOPE: Kind = Kind {
    scheme: "ms",
    noun: "the hub",
    url_noun: "a model of a hub",
    variables: &[],
    ignores: |_, _, _| false,
    secret_variables: &[c"MODELSCOPE_API_TOKEN"],
    has_global_keys: false,
    hub: Some(ClientCache { default_revision: "master", offline_variables: &[], folder }),
    configure,
    advice: |error, config, _| advice::advice(error, config, "MODELSCOPE_API_TOKEN", "MODELSCOPE_ENDPOINT"),
    parse_url,
    provider: |_| &PROVIDER,
    open: api::open,
};

fn parse_url(text: &str) -> Option<Parsed> {
    let hosts = [("modelscope.cn", None), ("modelscope.ai", Some("https://www.modelscope.ai"))];
    let with_organization = |url: Location| {
        if url.bucket.contains('/') { Ok(url) } else { Err("the name of the model must be ORG/NAME") }
    };
    Some(url::parse(text, &["ms", "modelscope"], &hosts)?.and_then(with_organization))
}

/// The hub sends files from its storage in the region of this machine, if it is told that.
fn configure(config: &mut Config, settings: &mut Settings<'_>) -> Result<(), SettingError> {
    let env = settings.env;
    let first_of = |names: [&str; 2]| names.into_iter().find_map(|name| env.get(name));
    let region = first_of(["MODELSCOPE_DOWNLOAD_INTRA_CLOUD_REGION", "INTRA_CLOUD_ACCELERATION_REGION"]);
    config.region = config.region.take().or(region.map(str::to_owned));
    let is_off = ["MODELSCOPE_DOWNLOAD_INTRA_CLOUD", "INTRA_CLOUD_ACCELERATION"]
        .iter()
        .any(|name| env.get_bool(name) == Some(false));
    config.metadata_service =
        (!is_off && is_machine_of("Alibaba Cloud")).then(|| InstanceRole::new(&ALIBABA_CLOUD));
    let endpoint =
        first_of(["MODELSCOPE_ENDPOINT", "MODELSCOPE_DOMAIN"]).unwrap_or("https://www.modelscope.cn");
    settings::configure(config, settings, endpoint, &["MODELSCOPE_API_TOKEN"], None)
}

fn folder(repository: &str, env: &dyn Variables, home: Option<&Path>) -> Option<PathBuf> {
    let cache = env.get("MODELSCOPE_CACHE").map(|path| expand(path, env, home));
    let cache = cache.or_else(|| Some(home?.join(".cache/modelscope")))?;
    Some(cache.join("models").join(repository.replace('/', "--")))
}
