//! Handles the credentials, billing and object versions of Google Cloud Storage.
//!
//! Google's XML API is compatible with S3. It accepts either an access token, or an S3 signature made with an *HMAC
//! key*, which is Google's equivalent of an AWS access key. The order in which credentials are tried follows Google's
//! *application default credentials* (google.aip.dev/auth/4110). The module `key` handles Google's key files.

pub(crate) mod key;

use std::path::PathBuf;

use async_trait::async_trait;

pub(super) use self::key::KEY_TEXT;
use self::key::Key;
use super::profile::Section;
use super::stores::{GOOGLE, GOOGLE_ENDPOINT, Store};
use crate::config::SourceConfig;
use crate::credentials::source::{CredentialProvider, CredentialSource, Fetched};
use crate::credentials::token_client::TokenClient;
use crate::location::{Location, Parsed};
use crate::settings::{SettingError, Settings};

const TOKEN_PATH: &str = "/computeMetadata/v1/instance/service-accounts/default/token";
/// Environment variable with the path of a key file.
const KEY_FILE: &str = "GOOGLE_APPLICATION_CREDENTIALS";
/// Minimum number of digits in a generation.
///
/// A generation identifies a version of an object, and follows the object's name after a `#`. It is a time in
/// microseconds, so it has at least this many digits. A shorter number after a `#` is treated as part of the object's
/// name.
const GENERATION_DIGITS: usize = 16;

/// Whether Google runs the server at this endpoint.
pub(super) fn is_at(endpoint: &str) -> bool {
    Store::at(endpoint).provider.scheme == GOOGLE.scheme
}

/// Adds Google's endpoint to the parsed `gs://` URL.
///
/// If the prefix ends in `#GENERATION`, as `gcloud storage ls --all-versions` prints it, the generation becomes the
/// revision.
pub(super) fn locate(mut location: Location) -> Parsed {
    let is_generation =
        |text: &str| text.len() >= GENERATION_DIGITS && text.bytes().all(|byte| byte.is_ascii_digit());
    if let Some((key, generation)) = location.prefix.rsplit_once('#')
        && is_generation(generation)
    {
        location.revision = Some(generation.to_owned());
        location.prefix = key.to_owned();
    }

    if location.revision.is_some() && (location.prefix.is_empty() || location.prefix.ends_with('/')) {
        return Err("a generation applies to one object, not to a folder");
    }
    Ok(Location { endpoint: Some(GOOGLE_ENDPOINT.to_owned()), ..location })
}

/// Sets the query parameters of the requests, and returns the key file to use, if any.
pub(super) fn configure(
    config: &mut SourceConfig,
    settings: &Settings<'_>,
) -> Result<Option<CredentialSource>, SettingError> {
    let env = settings.env;
    let is_at_google = is_at(&config.endpoint);
    // The rest applies only if the endpoint is Google's, or if the URL is a `gs://` URL.
    if !is_at_google && settings.location.endpoint.as_deref() != Some(GOOGLE_ENDPOINT) {
        return Ok(None);
    }

    let key = find_key(settings, is_at_google)?;

    // Find the project that is billed if the requester pays. It is sent as a query parameter, because Google rejects
    // its own project header in a request that also has S3's headers (`ExcessHeaderValues`).
    let find_project =
        |variable, field| env.get(variable).map(str::to_owned).or_else(|| key.as_ref()?.field(field));
    let project = find_project("GOOGLE_CLOUD_QUOTA_PROJECT", "quota_project_id")
        .or(find_project("GOOGLE_CLOUD_PROJECT", "project_id"));
    if config.request_payer
        && let Some(project) = project
    {
        config.query.push(("userProject", project));
    }
    if let Some(generation) = &config.revision {
        config.query.push(("generation", generation.clone()));
    }

    Ok(key.map(CredentialSource::provider))
}

/// Whether the URL is a `gs://` URL, but the selected profile is meant for AWS and so must be ignored.
///
/// This is assumed if only an environment variable such as `AWS_PROFILE` selects the profile, and the profile has no
/// key for Google.
pub(super) fn is_profile_for_aws(settings: &Settings<'_>, profile: Section<'_>) -> bool {
    let env_profile = settings.env.get("AWS_PROFILE").or(settings.env.get("AWS_DEFAULT_PROFILE"));
    // The profile is explicit if the flag or the URL names it, or if it is not the profile of the environment.
    let is_explicit =
        settings.is_profile_flag || settings.location.profile.is_some() || settings.profile != env_profile;

    settings.location.endpoint.as_deref() == Some(GOOGLE_ENDPOINT) && !is_explicit && !has_hmac_key(profile)
}

/// Whether a profile has a key for Google.
///
/// If the profile has a `credential_process`, this function does not run that program to see the key, because a program
/// for AWS may prompt for a login. It checks whether the profile's endpoint is Google's instead.
fn has_hmac_key(profile: Section<'_>) -> bool {
    if let Some(id) = profile.get("aws_access_key_id") {
        return !is_aws_key(&id);
    }
    profile.get("credential_process").is_some() && profile.endpoint_of("s3").is_some_and(|url| is_at(&url))
}

/// Whether AWS issued the key with this id (docs.aws.amazon.com "IAM identifiers").
fn is_aws_key(id: &str) -> bool {
    id.starts_with("AKIA") || id.starts_with("ASIA")
}

/// Finds a Google key file. Returns `None` if there is none, or if the settings ask for an HMAC key.
///
/// These places are tried in order:
/// - The file of `--credentials-file`, or the credential file that systemd passes.
/// - The key's JSON in the environment variable `KEY_TEXT`.
/// - The file that the environment variable `KEY_FILE` names.
/// - The login of `gcloud`, but only if the endpoint belongs to Google.
fn find_key(settings: &Settings<'_>, is_at_google: bool) -> Result<Option<Key>, SettingError> {
    let env = settings.env;
    let choice = settings.credentials.to_ascii_lowercase();
    // An access key id that AWS did not issue is taken to be an HMAC key of Google.
    let has_hmac_key = env.get_raw("AWS_ACCESS_KEY_ID").is_some_and(|id| !is_aws_key(id));

    let named_file = settings.given_file()?;
    let is_auto = choice == "auto" && !has_hmac_key;
    if let Some(path) = &named_file
        && (is_auto || choice == "file")
    {
        // Ignore the error: a file in another format is assumed to contain an HMAC key, which the caller reads later.
        return Ok(Key::read(path).ok());
    }

    // From here on, a selected profile also rules out Google's key files.
    let may_search = is_auto && settings.profile.is_none();
    let text = env.get_raw(KEY_TEXT).filter(|text| !text.is_empty());
    let is_env_without_hmac_key = choice == "env" && !has_hmac_key;
    if let Some(text) = text
        && (may_search || is_env_without_hmac_key)
    {
        return Key::from_text(text)
            .map(Some)
            .map_err(|wanted| SettingError::invalid(KEY_TEXT, "***", wanted));
    }

    let folder = env
        .get("CLOUDSDK_CONFIG")
        .map(PathBuf::from)
        .or(settings.home.as_ref().map(|home| home.join(".config/gcloud")));
    let login = folder.map(|folder| folder.join("application_default_credentials.json"));
    let (name, path) = match (env.get(KEY_FILE), login) {
        _ if !may_search => return Ok(None),
        // The variable for the path seems to contain the key's JSON. Do not quote it in the error.
        (Some(text), _) if text.contains('{') => {
            return Err(SettingError::invalid(
                KEY_FILE,
                "***",
                format!("write a path, or put the text into {KEY_TEXT}"),
            ));
        }
        (Some(path), _) => (KEY_FILE, env.path(KEY_FILE, path.as_ref())?),
        (None, Some(path)) if is_at_google && path.exists() => ("the login of gcloud", path),
        _ => return Ok(None),
    };
    Key::read(&path).map(Some).map_err(|reason| SettingError::invalid(name, &path.to_string_lossy(), reason))
}

/// This machine's service account. The field is the host of the metadata server that issues the account's tokens.
///
/// See cloud.google.com "Authenticate workloads to Google Cloud APIs using service accounts".
#[derive(Debug)]
pub(super) struct ServiceAccount(pub(super) String);

#[async_trait]
impl CredentialProvider for ServiceAccount {
    fn name(&self) -> String {
        "the service account of this machine".to_owned()
    }

    async fn fetch(&self, client: TokenClient<'_>) -> Fetched {
        let url = format!("http://{}{TOKEN_PATH}", self.0);
        let response = client.local().get(&url, &[("metadata-flavor", "Google")]).await?;

        // Status 404 means that the machine has no service account. Continue anonymously, because public buckets can
        // still be read.
        if response.status == 404 {
            return Ok(None);
        }
        client.token(&response).map(Some)
    }
}
