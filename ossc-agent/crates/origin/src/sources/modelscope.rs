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
use crate::source::Source;

/// Minor version of the first client that has snapshots.
const SNAPSHOTS_SINCE: u32 = 38;

static PROVIDER: Provider = advice::provider("ModelScope", "ms", "ms:");

/// `ms://ORG/NAME`.
pub static MODELSCOPE: Kind = Kind {
    scheme: "ms",
    noun: "the hub",
    url_noun: "a model of a hub",
    variables: &[],
    ignores: |_, _, _| false,
    secret_variables: &[c"MODELSCOPE_API_TOKEN"],
    key_variables: &["MODELSCOPE_API_TOKEN"],
    endpoint_variables: &["MODELSCOPE_ENDPOINT"],
    has_global_keys: false,
    hub: Some(ClientCache {
        hub: crate::Hub::ModelScope,
        default_revision: "master",
        offline_variables: &[],
        folder,
    }),
    configure,
    advice: |error, config, _| advice::advice(error, config, "MODELSCOPE_API_TOKEN", "MODELSCOPE_ENDPOINT"),
    parse_url,
    provider: |_| &PROVIDER,
    open: |config, observer| api::open(config, observer).map(Source::Http),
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

/// Clients before 1.38 have the files in `models/ORG/NAME`, by default below `hub`. Later ones use such a folder if it has
/// anything (`_find_legacy_repo_dir` of modelscope-hub), and else `models/ORG--NAME` with its snapshots.
fn folder(repository: &str, env: &dyn Variables, home: Option<&Path>) -> Option<PathBuf> {
    let named = env.get("MODELSCOPE_CACHE").map(|path| expand(path, env, home));
    let cache = named.clone().or_else(|| Some(home?.join(".cache/modelscope")))?;
    let (organization, name) = repository.split_once('/')?;
    let flat = |above: &Path| above.join("models").join(organization).join(name.replace('.', "___"));
    if has_earlier_client(env, home) {
        return Some(flat(&named.unwrap_or_else(|| cache.join("hub"))));
    }
    let used =
        [flat(&cache), flat(&cache.join("hub"))].into_iter().find(|folder| entries(folder).next().is_some());
    Some(used.unwrap_or_else(|| cache.join("models").join(repository.replace('/', "--"))))
}

/// Whether a Python in `PATH`, or the user, has a client before 1.38.
fn has_earlier_client(env: &dyn Variables, home: Option<&Path>) -> bool {
    let minor_version = |package: PathBuf| {
        let version = package.file_name()?.to_str()?.strip_prefix("modelscope-1.")?;
        version.split('.').next()?.parse::<u32>().ok()
    };
    let programs = std::env::split_paths(env.get_raw("PATH").unwrap_or_default());
    let prefixes =
        programs.filter_map(|bin| Some(bin.parent()?.to_owned())).chain(home.map(|it| it.join(".local")));
    prefixes
        .flat_map(|prefix| entries(&prefix.join("lib")))
        .filter(|python| {
            python.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"python3"))
        })
        .flat_map(|python| {
            entries(&python.join("site-packages")).chain(entries(&python.join("dist-packages")))
        })
        .filter_map(minor_version)
        .any(|minor| minor < SNAPSHOTS_SINCE)
}

/// The entries of a folder; none if it cannot be read.
fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    std::fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}
