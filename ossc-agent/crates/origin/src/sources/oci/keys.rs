//! Finds the keys for a registry in Docker's configuration, or asks its credential helper.
//!
//! Formats: docker-config-json(5), and the README of github.com/docker/docker-credential-helpers.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::credentials::Credentials;
use crate::credentials::source::CredentialSource;
use crate::credentials::user_file::UserFile;
use crate::credentials::user_shell::UserShell;
use ossc_base::Json;
use ossc_http::address::is_host_name;

/// The name under which Docker stores the keys of its own registry.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

/// The user whose password is a refresh token of OAuth 2.0.
pub(super) const REFRESH_TOKEN: &str = "<token>";

/// A refresh token, or credentials of the scheme `Basic`.
fn of_user(user: &str, secret: &str) -> Credentials {
    match user {
        REFRESH_TOKEN => Credentials::new(user, secret),
        _ => Credentials::new("Basic", &STANDARD.encode(format!("{user}:{secret}"))),
    }
}

/// The keys for `HOST[:PORT]`; None if there are none. Only a file can name a helper, because a pod's secret sets the variable.
pub(super) async fn find(
    source: &CredentialSource,
    host: &str,
    shell: &UserShell,
) -> Result<Option<Credentials>, String> {
    let file = match source {
        CredentialSource::Token(text, _) => return Ok(parse(text.expose(), host)?.0),
        CredentialSource::File(path) => UserFile::read(path).map_err(|error| error.to_string())?,
        _ => return Ok(None),
    };
    let (stored, helper) = parse(&file.text, host)?;
    let Some(helper) = helper else { return Ok(stored) };
    let server = if host_of(host) == host_of(DOCKER_HUB) { DOCKER_HUB } else { host };
    let command = format!("printf %s '{server}' | docker-credential-{helper} get");
    let (output, status) = shell.output(&command, file.user()?).await.map_err(|error| error.to_string())?;
    let answer: Value = serde_json::from_slice(&output).unwrap_or_default();
    match (answer["Username"].as_str(), answer["Secret"].as_str()) {
        (Some(user), Some(secret)) if !secret.is_empty() => Ok(Some(of_user(user, secret))),
        _ if status == "0" || output.starts_with(b"credentials not found") => Ok(stored),
        _ => Err(format!("docker-credential-{helper} has failed with status {status}")),
    }
}

/// The keys for a host in the text of a configuration, and its helper.
pub(crate) fn parse(text: &str, host: &str) -> Result<(Option<Credentials>, Option<String>), String> {
    // Docker takes an empty file, too.
    let config = Json::parse(if text.trim().is_empty() { "{}" } else { text.trim_start_matches('\u{feff}') })
        .map_err(|error| format!("it is not valid JSON: {error}"))?;
    let of_host = |section| match config.get(section)? {
        Json::Object(entries) => {
            entries.iter().find(|(key, _)| host_of(key) == host_of(host)).map(|(_, value)| value)
        }
        _ => None,
    };
    let helper = of_host("credHelpers")
        .or(config.get("credsStore"))
        .and_then(Json::as_str)
        .filter(|name| !name.is_empty());
    if helper.is_some_and(|name| !is_host_name(name)) {
        return Err(
            "the name of a credential helper has other characters than letters, digits, '.', '_' and '-'"
                .to_owned(),
        );
    }
    let field = |name| of_host("auths")?.get(name)?.as_str().filter(|value| !value.is_empty());
    let keys = (field("identitytoken").map(|token| of_user(REFRESH_TOKEN, token)))
        .or_else(|| Some(Credentials::new("Basic", field("auth")?)))
        .or_else(|| Some(of_user(field("username")?, field("password")?)));
    Ok((keys, helper.map(str::to_owned)))
}

/// The host in a key of the configuration, which may be a URL.
fn host_of(key: &str) -> &str {
    match key.split_once("://").map_or(key, |(_, rest)| rest).split('/').next().unwrap_or(key) {
        "index.docker.io" | "registry-1.docker.io" => "docker.io",
        host => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_found_for_their_host_only() {
        let text = "\u{feff}{\"credsStore\": \"pass\", \"credHelpers\": {\"gcr.io\": \"gcloud\"}, \"auths\": {\r\n
            \"https://index.docker.io/v1/\": {\"auth\": \"dTpw\"}, \"r.io:5000\": {\"username\": \"u\", \"password\": \"p\"},
            \"m.azurecr.io\": {\"auth\": \"MDA6\", \"identitytoken\": \"t\"}, \"ghcr.io\": {}}}";
        let basic = || Some(Credentials::new("Basic", "dTpw"));
        for (host, keys, helper) in [
            ("registry-1.docker.io", basic(), "pass"),
            ("r.io:5000", basic(), "pass"),
            ("r.io", None, "pass"),
            ("m.azurecr.io", Some(Credentials::new("<token>", "t")), "pass"),
            ("ghcr.io", None, "pass"),
            ("gcr.io", None, "gcloud"),
        ] {
            assert_eq!(parse(text, host), Ok((keys, Some(helper.to_owned()))), "{host}");
        }
        assert_eq!(parse("\n", "r.io"), Ok((None, None)));
        assert!(parse(r#"{"credsStore": "a; b"}"#, "r.io").is_err());
        assert!(!parse(r#"{"auths": {"r.io": {"auth": HUSH}}}"#, "r.io").unwrap_err().contains("HUSH"));
    }
}
