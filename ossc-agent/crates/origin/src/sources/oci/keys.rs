//! Finds the credentials for a registry in Docker's configuration, or asks Docker's credential helper.
//!
//! To load a model from a container registry, ossc reuses the login that `docker login` has stored. The configuration,
//! usually `~/.docker/config.json`, either holds the credentials (the *keys*) or names a *credential helper*. A helper
//! is a program that prints the keys.
//!
//! Formats: docker-config-json(5), containers-auth.json(5), and the README of
//! github.com/docker/docker-credential-helpers.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::credentials::Credentials;
use crate::credentials::source::CredentialSource;
use crate::credentials::user_file::UserFile;
use crate::credentials::user_shell::UserShell;
use ossc_base::Json;
use ossc_http::address::is_host_name;

/// The name under which Docker's configuration stores the credentials for Docker Hub.
const DOCKER_HUB: &str = "https://index.docker.io/v1/";

/// The special user name which indicates that the password is an OAuth 2.0 refresh token.
pub(super) const REFRESH_TOKEN: &str = "<token>";

/// What Docker's configuration contains for one repository.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Entry {
    /// The credentials of the entry that matches the repository best.
    keys: Option<Credentials>,
    /// The first credentials for another namespace on the same host. They are a fallback for `keys`.
    ///
    /// A namespace is a leading part of a repository's name, such as `team` in `team/model`.
    other_namespace: Option<Credentials>,
    /// The name of the credential helper, which is the program `docker-credential-NAME`.
    pub(crate) helper: Option<String>,
    /// Whether the user has logged in for this repository.
    ///
    /// Stored credentials prove a login. A credential helper proves it only if the configuration also lists the
    /// registry, because the default helper (`credsStore`) applies to all registries.
    has_login: bool,
}

/// The keys that a configuration offers for a repository.
pub(super) enum Keys {
    None,
    /// A login for the repository, a namespace above it, or its host.
    Own(Credentials),
    /// A login for another namespace on the same host. This login may have expired, so the client tries anonymous
    /// access first.
    OtherNamespace(Credentials),
}

impl Entry {
    /// Returns the keys that are stored in the configuration itself.
    fn stored_keys(self) -> Keys {
        match (self.keys, self.other_namespace) {
            (Some(keys), _) => Keys::Own(keys),
            (None, Some(keys)) => Keys::OtherNamespace(keys),
            (None, None) => Keys::None,
        }
    }
}

/// Builds credentials from a user name and a secret. If the user is `REFRESH_TOKEN`, the secret is a refresh token.
/// Otherwise both are encoded for HTTP Basic authentication.
fn user_credentials(user: &str, secret: &str) -> Credentials {
    match user {
        REFRESH_TOKEN => Credentials::new(user, secret),
        _ => Credentials::new("Basic", &STANDARD.encode(format!("{user}:{secret}"))),
    }
}

/// Whether the configuration file has a login for the repository `HOST[:PORT]/NAME`.
///
/// Returns false for a pipe without reading it, because a pipe can be read only once, and [`find`] must still read it.
pub(super) fn has_login(path: &Path, repository: &str) -> bool {
    path.is_file()
        && UserFile::read(path)
            .is_ok_and(|file| parse(&file.text, repository).is_ok_and(|entry| entry.has_login))
}

/// Finds the credentials for `HOST[:PORT]/NAME`.
///
/// A credential helper runs only if the configuration comes from a file. A configuration in an environment variable may
/// have been supplied by a pod's secret, and a pod must not be able to start a program.
pub(super) async fn find(
    source: &CredentialSource,
    repository: &str,
    shell: &UserShell,
) -> Result<Keys, String> {
    let file = match source {
        CredentialSource::Token(text, _) => return Ok(parse(text.expose(), repository)?.stored_keys()),
        CredentialSource::File(path) => UserFile::read(path).map_err(|error| error.to_string())?,
        _ => return Ok(Keys::None),
    };
    let entry = parse(&file.text, repository)?;
    let Some(helper) = &entry.helper else { return Ok(entry.stored_keys()) };

    let (host, _) = split(repository);
    // The helper knows Docker Hub by its URL, and any other registry by its host name.
    let server = if host == split(DOCKER_HUB).0 { DOCKER_HUB } else { host };
    let command = format!("printf %s '{server}' | docker-credential-{helper} get");
    // The file chooses the program, so the file also determines which user runs the program.
    let (output, status) = shell.output(&command, file.user()?).await.map_err(|error| error.to_string())?;

    // Output that is not JSON becomes `null`, which has neither field. The exit status then decides.
    let answer: Value = serde_json::from_slice(&output).unwrap_or_default();
    match (answer["Username"].as_str(), answer["Secret"].as_str()) {
        (Some(user), Some(secret)) if !secret.is_empty() => Ok(Keys::Own(user_credentials(user, secret))),
        // The helper works, but has no keys for this server. Fall back to the keys in the configuration.
        _ if status == "0" || output.starts_with(b"credentials not found") => Ok(entry.stored_keys()),
        _ => Err(format!("docker-credential-{helper} failed with status {status}")),
    }
}

/// Parses the text of a configuration, and returns what it contains for a repository.
pub(crate) fn parse(text: &str, repository: &str) -> Result<Entry, String> {
    let text = text.trim_start_matches('\u{feff}');
    let config = Json::parse_foreign(text).map_err(|error| format!("it is not valid JSON: {error}"))?;

    // A section of the configuration, such as `auths`, maps names such as `HOST/NAMESPACE` to values. This closure
    // returns the value whose name matches the repository best.
    let closest = |section| {
        let entries = config.get(section)?.as_object()?;
        let ranked = entries.iter().filter_map(|(key, value)| Some((closeness(key, repository)?, value)));
        // Reverse the entries so that the first of equally close entries wins, because `max_by_key` returns the last.
        ranked.rev().max_by_key(|(rank, _)| *rank).map(|(_, value)| value)
    };

    let auth = closest("auths");
    let registry_helper = closest("credHelpers");
    let helper =
        registry_helper.or(config.get("credsStore")).and_then(Value::as_str).filter(|name| !name.is_empty());
    // The helper's name becomes part of a shell command, so allow only the characters of a host name.
    if helper.is_some_and(|name| !is_host_name(name)) {
        return Err(
            "the name of a credential helper may contain only letters, digits, '.', '_' and '-'".to_owned()
        );
    }

    let keys = auth.and_then(keys_in);
    let is_registry_listed = auth.or(registry_helper).is_some();
    let has_login = keys.is_some() || (helper.is_some() && is_registry_listed);
    let other_namespace = keys_of_other_namespace(&config, repository);
    Ok(Entry { keys, other_namespace, helper: helper.map(str::to_owned), has_login })
}

/// Returns the credentials in one entry of the configuration's section `auths`.
fn keys_in(auth: &Value) -> Option<Credentials> {
    let field = |name: &str| {
        // Go's JSON decoder ignores the letter case of a field's name.
        let (_, value) = auth.as_object()?.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
        value.as_str().filter(|value| !value.is_empty())
    };

    if let Some(token) = field("identitytoken") {
        return Some(user_credentials(REFRESH_TOKEN, token));
    }
    if let Some(encoded) = field("auth") {
        return Some(Credentials::new("Basic", encoded));
    }
    Some(user_credentials(field("username")?, field("password")?))
}

/// Returns the first credentials in `auths` that are for the repository's host, but for another namespace.
fn keys_of_other_namespace(config: &Value, repository: &str) -> Option<Credentials> {
    let entries = config.get("auths")?.as_object()?;
    let (host, _) = split(repository);

    entries
        .iter()
        .filter(|(key, _)| split(key).0 == host && closeness(key, repository).is_none())
        .find_map(|(_, auth)| keys_in(auth))
}

/// Ranks how well an entry of the configuration matches a repository. `key` is the entry's name, such as
/// `HOST/NAMESPACE`. Returns `None` if the entry does not apply to the repository.
///
/// The longest matching namespace wins, as in Podman. A `*` matches one label of the host name, as in the kubelet
/// (`matchImages` in kubernetes.io "Kubelet Configuration"). A host with a `*` ranks below the exact host name.
///
/// The rank is a pair: whether the host matches exactly, and the length of the matching namespace. Pairs are compared
/// in that order, and a greater rank is a better match.
fn closeness(key: &str, repository: &str) -> Option<(bool, usize)> {
    let (pattern, namespace) = split(key);
    let (host, name) = split(repository);
    // A `*` does not match a label with a port, such as `io:5000`.
    let label_matches =
        |(wanted, label): (&str, &str)| wanted == label || (wanted == "*" && !label.contains(':'));
    let has_same_label_count = pattern.split('.').count() == host.split('.').count();
    let matches_host = has_same_label_count && pattern.split('.').zip(host.split('.')).all(label_matches);
    if !matches_host {
        return None;
    }

    let is_exact = pattern == host;
    // `Path` compares whole components, so the namespace `team` matches `team/model` but not `teammate/model`.
    if Path::new(name).starts_with(namespace) {
        return Some((is_exact, namespace.len()));
    }
    // Older clients stored the URL of the registry's API as the key. Such a key matches every repository on the host.
    let names_whole_registry = key.contains("://") || ["v1", "v2"].contains(&namespace);
    names_whole_registry.then_some((is_exact, 0))
}

/// Splits a repository, or the name of an entry of the configuration, into host and path. The text may be a URL. All
/// names of Docker Hub become `docker.io`.
fn split(text: &str) -> (&str, &str) {
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest).trim_end_matches('/');
    match rest.split_once('/').unwrap_or((rest, "")) {
        ("index.docker.io" | "registry-1.docker.io", path) => ("docker.io", path),
        parts => parts,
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
            let helper = Some(helper.to_owned());
            let wanted = Entry { keys, other_namespace: None, helper, has_login: host != "r.io" };
            assert_eq!(parse(text, &format!("{host}/org/m")), Ok(wanted), "{host}");
        }
        assert_eq!(parse("\n", "r.io"), Ok(Entry::default()));
        assert!(parse(r#"{"credsStore": "a; b"}"#, "r.io").is_err());
        assert!(!parse(r#"{"auths": {"r.io": {"auth": HUSH}}}"#, "r.io").unwrap_err().contains("HUSH"));
    }

    #[test]
    fn the_closest_entry_counts() {
        let keys = [
            "*.r.io",
            "a.r.io/org",
            "a.r.io",
            "a.r.io/org/m/",
            "https://b.r.io/v2/",
            "s.io/org",
            "t.io/v1",
            "u.*",
        ];
        let entries = keys.map(|key| format!(r#""{key}": {{"auth": "{key}"}}"#));
        let text = format!(r#"{{"auths": {{{}}}}}"#, entries.join(","));
        for (repository, key) in [
            ("a.r.io/org/m", Some("a.r.io/org/m/")),
            ("a.r.io/org/m2", Some("a.r.io/org")),
            ("a.r.io/other/m", Some("a.r.io")),
            ("b.r.io/org/m", Some("https://b.r.io/v2/")),
            ("c.r.io/org/m", Some("*.r.io")),
            ("t.io/org/m", Some("t.io/v1")),
            ("c.r.io:5000/org/m", None),
            ("u.io:5000/org/m", None),
            ("d.c.r.io/org/m", None),
            ("r.io/org/m", None),
            ("s.io/organ/m", None),
        ] {
            let wanted = key.map(|key| Credentials::new("Basic", key));
            assert_eq!(parse(&text, repository).unwrap().keys, wanted, "{repository}");
        }
    }
}
