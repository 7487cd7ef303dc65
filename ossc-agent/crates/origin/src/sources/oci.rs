//! Lets a model be loaded from a container registry, with a URL like `oci://HOST/NAME:TAG`.
//!
//! A registry stores a model as a list of blobs, called *layers*. A layer is either a single file of the model, or a
//! tar archive of files. The files in an uncompressed archive are fetched with range requests. For any other archive,
//! the caller must download the whole layer and unpack it.
//!
//! The credentials come from the configuration of Docker or Podman, so `docker login` gives ossc access too.
//!
//! Protocol: the OCI Distribution Specification 1.1.

pub(crate) mod keys;
mod login;
pub(crate) mod manifest;
mod overlay;
pub(crate) mod reference;
mod registry;
pub(crate) mod tar;

use std::path::PathBuf;

use nix::unistd::getuid;

use crate::config::{Kind, SourceConfig};
use crate::credentials::source::CredentialSource;
use crate::error::Error;
use crate::provider::{Provider, Reaction};
use crate::settings::{SettingError, Settings};
use ossc_http::origin_of;
use ossc_http::secret::Secret;

/// Environment variables that contain the text of Docker's `config.json`. Docker and GitLab's runners read the first
/// variable. The second is the name under which a Kubernetes image pull secret stores that text.
const KEY_VARIABLES: &[&str] = &["DOCKER_AUTH_CONFIG", ".dockerconfigjson"];

/// The registry's error codes, each with the client's reaction and advice for the user.
static PROVIDER: Provider = Provider {
    codes: &[
        (
            "Unauthorized",
            Reaction::RenewKeys,
            "check the name of the repository; for a private one, use `docker login`, `podman login` or `oras login`",
        ),
        (
            "Forbidden",
            Reaction::Refuse,
            "the repository does not exist, or this account may not pull from it",
        ),
        (
            "NotFound",
            Reaction::ByStatus,
            "check the name, its letter case and the tag; `oras repo tags` lists the tags",
        ),
        // The next two codes come from the storage server to which the registry redirects.
        ("SlowDown", Reaction::SlowDown, ""),
        ("LimitExceeded", Reaction::SlowDown, ""),
    ],
    ..super::hub::provider("the registry", "oci", "oci:")
};

/// Describes how URLs of the form `oci://HOST/NAME:TAG` are parsed, configured and opened.
pub(crate) static OCI: Kind = Kind {
    scheme: "oci",
    noun: "the registry",
    url_noun: "a reference to a registry",
    variables: &[],
    // `variables` is empty, so there is no variable to ignore.
    ignores: |_, _, _| false,
    secret_variables: &[c"DOCKER_AUTH_CONFIG", c".dockerconfigjson"],
    key_variables: KEY_VARIABLES,
    endpoint_variables: &[],
    has_global_keys: true,
    has_layers: true,
    hub: None,
    configure,
    advice: |error, _, _| {
        matches!(error, Error::Credentials(error) if !error.is_retryable()).then(|| "log in again".to_owned())
    },
    parse_url: reference::parse,
    provider: |_| &PROVIDER,
    open: registry::open,
};

/// Chooses the registry's endpoint and the source of the credentials.
fn configure(config: &mut SourceConfig, settings: &mut Settings<'_>) -> Result<(), SettingError> {
    let env = settings.env;
    if config.endpoint.is_empty() {
        config.endpoint = reference::endpoint(&config.bucket);
    }

    let is_set = |text: &&str| !text.trim().is_empty();
    let from_variable = KEY_VARIABLES.iter().find_map(|name| {
        let text = env.get_raw(name).filter(is_set)?;
        Some(CredentialSource::Token(Secret::new(text), name))
    });
    let credentials_file = settings.named_file()?.map(CredentialSource::File);
    let usual_file = || usual_file(config, settings).map(CredentialSource::File);

    let credentials = match settings.credentials {
        "anonymous" => None,
        "env" => from_variable,
        "file" => credentials_file.or_else(usual_file),
        "auto" => credentials_file.or(from_variable).or_else(usual_file),
        other => {
            return Err(SettingError::invalid(
                "credentials",
                other,
                "write auto or anonymous for a registry",
            ));
        }
    };
    config.credentials = credentials.unwrap_or(CredentialSource::Anonymous);
    Ok(())
}

/// Finds the first configuration file of Docker or Podman that has a login for the repository.
///
/// If no file has such a login, returns the first file that exists. That file may name a credential helper for all
/// registries (`credsStore`), and the helper may have the login.
///
/// containers-auth.json(5) lists Podman's files. The file in /run/containers comes from `pkg/docker/config` of
/// github.com/containers/image.
fn usual_file(config: &SourceConfig, settings: &Settings<'_>) -> Option<PathBuf> {
    let path_in = |variable| settings.env.get(variable).map(PathBuf::from);
    let in_home = |folder| Some(settings.engine_home.as_ref()?.join(folder));
    let podman_file = |folder: PathBuf| folder.join("containers/auth.json");
    let user_file = PathBuf::from(format!("/run/containers/{}/auth.json", getuid()));

    let files = [
        path_in("REGISTRY_AUTH_FILE"),
        path_in("DOCKER_CONFIG").or(in_home(".docker")).map(|folder| folder.join("config.json")),
        Some(path_in("XDG_RUNTIME_DIR").map_or(user_file, podman_file)),
        path_in("XDG_CONFIG_HOME").or(in_home(".config")).map(podman_file),
    ];

    let existing: Vec<_> = files.into_iter().flatten().filter(|path| path.exists()).collect();
    // For a registry, `bucket` is `HOST/NAME`.
    let (_, name) = config.bucket.split_once('/')?;
    let repository = format!("{}/{name}", origin_of(&config.endpoint)?);
    existing.iter().find(|path| keys::has_login(path, &repository)).or(existing.first()).cloned()
}
