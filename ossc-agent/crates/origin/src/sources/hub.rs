//! Code that is shared by the two model hubs, Hugging Face and ModelScope.
//!
//! A hub stores each model as a Git repository. This file chooses the hub's endpoint and the access token, and turns
//! the hub's errors into advice for the user. The submodules handle URLs, listings and the download addresses of files.

pub(crate) mod formats;
mod open;
pub(crate) mod repository;
mod routing;
pub(crate) mod url;

use std::path::{Path, PathBuf};

use crate::config::SourceConfig;
use crate::credentials::source::CredentialSource;
use crate::error::Error;
use crate::provider::{Provider, Reaction, Row};
use crate::settings::{SettingError, Settings, Variables};
use ossc_base::Polynomial;
use ossc_http::secret::Secret;
use ossc_http::uri;

/// The error codes of hubs, each with the client's reaction and a hint for the user.
///
/// Some codes are values of Hugging Face's header `X-Error-Code` (`hf_raise_for_status` in huggingface_hub).
/// `Unauthorized`, `NotFound` and `Forbidden` are this client's own names for a status that comes without a code.
const CODES: &[Row] = &[
    (
        "GatedRepo",
        Reaction::Refuse,
        "accept the model's terms on its web page, and set that account's token, such as HF_TOKEN",
    ),
    (
        "RepoNotFound",
        Reaction::Refuse,
        "check the name of the model; a private one needs a token, such as HF_TOKEN",
    ),
    ("RevisionNotFound", Reaction::Refuse, "the model has no such branch, tag or commit"),
    ("Unauthorized", Reaction::RenewKeys, "the model is private, or the token is not valid"),
    ("NotFound", Reaction::ByStatus, "check the model, revision and file names"),
    ("Forbidden", Reaction::Refuse, "the token's account may not read the model"),
    // The next two codes come from the storage server to which the hub redirects. `SlowDown` is S3's code for a rate
    // limit, and OSS's codes for a rate limit end in `LimitExceeded`.
    ("SlowDown", Reaction::SlowDown, ""),
    ("LimitExceeded", Reaction::SlowDown, ""),
];

/// Builds a hub's `Provider`, which tells the generic client how to interpret the hub's responses.
///
/// Its checksum is CRC-64/XZ, because ModelScope stores its files in Alibaba Cloud OSS, which sends that checksum.
pub(crate) const fn provider(name: &'static str, scheme: &'static str, id_prefix: &'static str) -> Provider {
    let status_codes = &[(401, "Unauthorized"), (403, "Forbidden"), (404, "NotFound")];
    Provider {
        name,
        scheme,
        id_prefix,
        polynomial: Polynomial::Xz,
        codes: CODES,
        // Hubs have no second level of error codes.
        finer_codes: &[],
        status_codes,
        // The hints in `CODES` already say which token to set.
        keys: None,
        is_web_api: true,
    }
}

/// Suggests what to do about an error. `token` and `address` are the names of the environment variables from which the
/// hub's clients read the token and the endpoint.
pub(crate) fn advice(error: &Error, source: &SourceConfig, token: &str, address: &str) -> Option<String> {
    // The storage server behind the hub has failed, which no setting of the user can fix.
    if error.service().is_some_and(|service| service.is_outage) {
        return None;
    }

    if error.is_throttled() {
        let wait = error.service().and_then(|service| service.retry_after);
        let wait = wait.map_or("a few minutes".to_owned(), |wait| format!("{} s", wait.as_secs()));
        let token_advice = match source.credentials {
            CredentialSource::Token(..) => String::new(),
            _ => format!("; with a token ({token}), the hub allows more requests"),
        };
        return Some(format!("wait {wait}{token_advice}"));
    }

    let endpoint = uri::without_secrets(&source.endpoint);
    // For a hub, the field `bucket` holds the model's name, `ORG/NAME`.
    let model = &source.bucket;
    let answer = error.service().map(|service| (service.status, service.code.as_str()));
    Some(match answer {
        Some((_, "GatedRepo")) => {
            format!("accept the model's terms at {endpoint}/{model}, and set {token} to that account's token")
        }
        Some((_, "RepoNotFound")) => format!(
            "there is no model {model}, or it is private: check the name, or set {token} to the token of \
             an account that may read it"
        ),
        Some((_, "RevisionNotFound")) => {
            let revision = source.revision.as_deref().unwrap_or_default();
            format!("the model has no branch, tag or commit '{revision}': correct it, or omit '@{revision}'")
        }
        Some((401 | 403, _)) => {
            format!("check that the token ({token}) is valid and its account may read {model}")
        }
        Some((404, _)) => format!("check the name {model}, and that {endpoint} is a hub ({address})"),
        // The response seems to come from some other kind of web server.
        _ if error.is_foreign() => {
            format!("{endpoint} does not answer as a hub: correct --endpoint or {address}")
        }
        _ => return None,
    })
}

/// Chooses the endpoint and the access token. `endpoint` is the default, which is used unless the settings specify an
/// endpoint.
///
/// The token comes from `--credentials-file`, or else it is `client_token`, which the hub's own client would use.
/// Public models need no token.
pub(crate) fn configure(
    config: &mut SourceConfig,
    settings: &mut Settings<'_>,
    endpoint: &str,
    client_token: Option<CredentialSource>,
) -> Result<(), SettingError> {
    if config.endpoint.is_empty() {
        endpoint.trim_end_matches('/').clone_into(&mut config.endpoint);
    }

    let credentials = match settings.credentials {
        "anonymous" => None,
        "env" => client_token,
        "auto" | "file" => settings.named_file()?.map(CredentialSource::TokenFile).or(client_token),
        other => {
            return Err(SettingError::invalid(
                "credentials",
                other,
                "write auto or anonymous; a hub has access tokens",
            ));
        }
    };
    config.credentials = credentials.unwrap_or(CredentialSource::Anonymous);
    Ok(())
}

/// Returns the token from the first of this hub's token variables, such as `HF_TOKEN`, that is set.
pub(crate) fn token_in_variables(config: &SourceConfig, settings: &Settings<'_>) -> Option<CredentialSource> {
    let from_variable =
        |name: &&'static str| Some(CredentialSource::Token(Secret::new(settings.first_word(name)?), name));
    config.kind.key_variables.iter().find_map(from_variable)
}

/// Expands `~` and environment variables in a path, as the hubs' clients do. A path may arrive unexpanded, because
/// systemd unit files and `docker --env-file` do not expand it as a shell would.
pub(crate) fn expand(path: &str, env: &dyn Variables, home: Option<&Path>) -> PathBuf {
    let mut parts = path.split('$');
    let mut path = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        // Each part follows a `$`, so it begins with `NAME` or `{NAME}`. Split it into that name and the rest. If the
        // variable is not set, the text stays as it is.
        let name_end = part.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let in_braces = part.strip_prefix('{').and_then(|part| part.split_once('}'));
        let (name, rest) = in_braces.unwrap_or_else(|| part.split_at(name_end.unwrap_or(part.len())));
        match env.get(name) {
            Some(value) => path.extend([value, rest]),
            None => path.extend(["$", part]),
        }
    }

    // Expand `~` and `~/PATH`, but not `~USER`.
    let after_tilde =
        path.strip_prefix('~').filter(|after_tilde| after_tilde.is_empty() || after_tilde.starts_with('/'));
    match (after_tilde, home) {
        (Some(after_tilde), Some(home)) => home.join(after_tilde.trim_start_matches('/')),
        _ => path.into(),
    }
}
