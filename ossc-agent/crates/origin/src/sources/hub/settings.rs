//! Chooses the access token of a hub, and expands paths as the hubs' clients do.

use std::path::{Path, PathBuf};

use crate::config::Config;
use crate::credentials::source::CredentialSource;
use crate::settings::{SettingError, Settings, Variables};
use ossc_http::secret::Secret;

/// Sets the `endpoint` unless a setting names one, and the token: that of the first of `variables` that is set, else that in
/// `token_file`. Models that everybody may read need none.
pub(crate) fn configure(
    config: &mut Config,
    settings: &mut Settings<'_>,
    endpoint: &str,
    variables: &[&'static str],
    token_file: Option<PathBuf>,
) -> Result<(), SettingError> {
    if config.endpoint.is_empty() {
        endpoint.trim_end_matches('/').clone_into(&mut config.endpoint);
    }
    config.proxy_variables = settings.proxy_variables();
    let of_variable =
        |name: &&'static str| Some(CredentialSource::Token(Secret::new(settings.first_word(name)?), name));
    config.credentials = match settings.credentials {
        "anonymous" => None,
        "auto" | "env" | "file" => (settings.named_file()?.map(CredentialSource::TokenFile))
            .or_else(|| variables.iter().find_map(of_variable))
            .or(token_file.map(CredentialSource::TokenFile)),
        other => {
            return Err(SettingError::invalid(
                "credentials",
                other,
                "write auto or anonymous; a hub has access tokens",
            ));
        }
    }
    .unwrap_or(CredentialSource::Anonymous);
    Ok(())
}

/// Replaces a `~` and variables, as the hubs' clients do. Unit files and `docker --env-file` leave them as they are.
pub(crate) fn expand(path: &str, env: &dyn Variables, home: Option<&Path>) -> PathBuf {
    let mut parts = path.split('$');
    let mut path = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let in_braces = part.strip_prefix('{').and_then(|part| part.split_once('}'));
        let (name, rest) = in_braces.unwrap_or_else(|| part.split_at(end.unwrap_or(part.len())));
        match env.get(name) {
            Some(value) => path.extend([value, rest]),
            None => path.extend(["$", part]),
        }
    }
    let below = path.strip_prefix('~').filter(|below| below.is_empty() || below.starts_with('/'));
    match (below, home) {
        (Some(below), Some(home)) => home.join(below.trim_start_matches('/')),
        _ => path.into(),
    }
}
