//! Chooses endpoint, region and credentials for S3, from the settings of AWS's own clients.
//!
//! A user who has set up the `aws` command should not have to configure ossc again. So this module reads the same
//! environment variables, and the same *shared files*: `~/.aws/config` and `~/.aws/credentials`. `gs://` URLs are
//! handled here too, because Google Cloud Storage offers S3's API.
//!
//! `--credentials auto` takes the first credentials that exist, in the same order as AWS's clients (AWS SDK reference,
//! page `Standardized credential providers`):
//! 1. A key pair in the environment.
//! 2. A web identity, which is a token file that can be exchanged for keys.
//! 3. The profile in the shared files.
//! 4. The role of the container.
//! 5. The role of the instance. Its keys work only at AWS, so other endpoints skip this step.

use std::io::ErrorKind;
use std::path::Path;

use super::container::{ContainerRole, ECS_URL};
use super::endpoint::aws_host;
use super::google::{self, ServiceAccount};
use super::profile::{AwsProfile, Section};
use super::stores::{GOOGLE_ENDPOINT, Store};
use crate::config::SourceConfig;
use crate::credentials::instance_role::{AWS, InstanceRole};
use crate::credentials::oidc::Oidc;
use crate::credentials::source::CredentialSource;
use crate::endpoint::AddressingStyle;
use crate::location::Location;
use crate::settings::{SettingError, Settings, Variables, is_machine_vendor};
use ossc_base::text::{self, parse_bool};
use ossc_http::secret::Secret;
use ossc_sys::{small_file, user_path};

/// The environment variables of a key pair: the key's id, its secret, and an optional session token.
const KEY_PAIR: [&str; 3] = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
/// Environment variable with the path of the token of a web identity.
const TOKEN_FILE: &str = "AWS_WEB_IDENTITY_TOKEN_FILE";
/// Environment variable that makes clients ignore any endpoint in other variables or in a profile.
const IGNORE_ENDPOINTS: &str = "AWS_IGNORE_CONFIGURED_ENDPOINT_URLS";
/// Maximum size of a JSON credentials file, in bytes.
const MAX_JSON_BYTES: u64 = 64 << 10;

/// Whether to ignore one of AWS's environment variables.
///
/// The variables for the endpoint and the region are ignored if the model's URL already determines the endpoint. A
/// `gs://` URL implies Google's endpoint. A URL that names a profile uses the endpoint of that profile.
pub(super) fn ignores(variable: &str, location: &Location, env: &dyn Variables) -> bool {
    let url_determines_endpoint = location.endpoint.is_some() || location.profile.is_some();
    let is_endpoint = variable.starts_with("AWS_ENDPOINT_URL");
    let is_ignored_endpoint =
        is_endpoint && (url_determines_endpoint || env.get_bool(IGNORE_ENDPOINTS) == Some(true));
    let is_ignored_region = url_determines_endpoint && variable.ends_with("_REGION");
    is_ignored_endpoint || is_ignored_region
}

/// Fills in the endpoint, the region and the credentials of `config`.
pub(super) fn configure(config: &mut SourceConfig, settings: &mut Settings<'_>) -> Result<(), SettingError> {
    let env = settings.env;

    let mut profile = profile(settings, config.region.clone())?;
    // Read the credentials file and the config file.
    let files = &profile.files();
    for (file, path) in files.iter().zip([&profile.credentials_file, &profile.config_file]) {
        let is_default = path.starts_with(profile.home.join(".aws"));
        // Warn if a file cannot be read. A missing file in the default folder `~/.aws` is normal, and causes no
        // warning.
        if let Err(error) = file
            && (error.kind() != ErrorKind::NotFound || !is_default)
        {
            settings.warn(format!("{} is not used: {error}", path.display()));
        }
    }

    let name = profile.name.clone();
    let section = Section { name: &name, files };
    // A user may have `AWS_PROFILE` set for other purposes. Do not apply such a profile to a `gs://` URL.
    if google::is_profile_for_aws(settings, section) {
        settings.profile = None;
    }
    if settings.profile.is_some() && !section.exists() {
        let name = text::escape_control(&name);
        // `auto` would go on to other keys.
        if settings.credentials.eq_ignore_ascii_case("auto") && name != "default" {
            let wanted = "the AWS config and credentials files have no such profile; \
                 hint: correct or remove --profile or AWS_PROFILE";
            return Err(SettingError::invalid("profile", &name, wanted));
        }
        settings.warn(format!("the AWS config and credentials files have no profile '{name}'"));
    }

    if !settings.has_endpoint_in_url {
        apply_profile(config, section, env);
    }
    if config.ca_file.is_none() {
        config.ca_file = section.get("ca_bundle").map(Into::into);
    }

    let store = Store::at(&config.endpoint);
    // The Security Token Service (STS) exchanges a role or a web identity for keys. A self-hosted store may offer STS
    // at its own endpoint. So, like the `aws` command, use `AWS_ENDPOINT_URL` for STS too, provided that this variable
    // names the endpoint in use and the store is not a known cloud's.
    let shared_endpoint =
        env.get("AWS_ENDPOINT_URL").filter(|url| *url == config.endpoint && !store.is_known());
    profile.sts_url = env.get("AWS_ENDPOINT_URL_STS").or(shared_endpoint).map(str::to_owned);

    // If a key file for Google applies, it takes precedence over AWS's kinds of credentials.
    config.credentials = match google::configure(config, settings)? {
        Some(key) => key,
        None => credentials(settings, config, profile, section.has_keys())?,
    };
    Ok(())
}

/// Takes the region, the endpoint and the addressing style from the profile, unless another setting specifies them.
fn apply_profile(config: &mut SourceConfig, section: Section<'_>, env: &dyn Variables) {
    // Whether a switch is on. The environment variable takes precedence over the profile's setting.
    let is_on =
        |variable, key| env.get_bool(variable).or_else(|| parse_bool(&section.get(key)?)) == Some(true);
    config.region = config.region.take().or_else(|| section.get("region"));
    if config.endpoint.is_empty() && !is_on(IGNORE_ENDPOINTS, "ignore_configured_endpoint_urls") {
        config.endpoint = section.endpoint_of("s3").unwrap_or_default();
    }

    let fips = if is_on("AWS_USE_FIPS_ENDPOINT", "use_fips_endpoint") { "-fips" } else { "" };
    let is_dualstack = ["use_dualstack_endpoint", "s3.use_dualstack_endpoint"]
        .iter()
        .any(|key| is_on("AWS_USE_DUALSTACK_ENDPOINT", key));
    if config.endpoint.is_empty() && (is_dualstack || !fips.is_empty()) {
        let service = format!("s3{fips}{}", if is_dualstack { ".dualstack" } else { "" });
        config.endpoint = aws_host(&service, config.region.as_deref());
    }

    config.addressing = config.addressing.or(match section.get("s3.addressing_style").as_deref() {
        Some("path") => Some(AddressingStyle::Path),
        Some("virtual") => Some(AddressingStyle::VirtualHost),
        _ => None,
    });
}

/// Chooses the source of the credentials according to `--credentials`.
///
/// `has_keys` means that the profile contains keys, or names a way to obtain them.
fn credentials(
    settings: &Settings<'_>,
    config: &SourceConfig,
    mut profile: AwsProfile,
    has_keys: bool,
) -> Result<CredentialSource, SettingError> {
    let env = settings.env;
    let sts_url = profile.sts_url.clone().unwrap_or_else(|| Oidc::aws_sts_url(config.region.as_deref()));
    let oidc = web_identity(env, sts_url);

    // Collect the sources that a profile can choose with its setting `credential_source`.
    let named_sources = [
        ("Environment", settings.key_pair(KEY_PAIR).ok().flatten()),
        ("EcsContainer", container_role(env)),
        ("Ec2InstanceMetadata", Some(instance_role(env))),
    ];
    profile.named_sources =
        named_sources.into_iter().filter_map(|(name, source)| Some((name, source?))).collect();

    // The credentials file may be JSON instead of AWS's ini format. For example, a systemd unit passes its credential
    // as JSON, and tools for OSS write JSON files too.
    let is_json = is_json(&profile.credentials_file);
    let shared_files = if is_json {
        CredentialSource::File(profile.credentials_file)
    } else {
        CredentialSource::provider(profile)
    };

    let missing = SettingError::no_credentials;
    match settings.credentials.to_ascii_lowercase().as_str() {
        "anonymous" => Ok(CredentialSource::Anonymous),
        "env" => settings
            .key_pair(KEY_PAIR)?
            .ok_or(missing("access key", "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY")),
        "file" => Ok(shared_files),
        "oidc" => {
            oidc.ok_or(missing("role with a web identity", "AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE"))
        }
        "container" => {
            container_role(env).ok_or(missing("role of the container", "AWS_CONTAINER_CREDENTIALS_FULL_URI"))
        }
        "instance" if config.endpoint == GOOGLE_ENDPOINT => Ok(service_account(env)),
        // The URL is a `gs://` URL, but the user has chosen an endpoint that is not Google's. Neither kind of machine
        // credentials fits: EC2's role belongs to a different cloud, and the other server could misuse Google's token.
        "instance" if settings.location.endpoint.as_deref() == Some(GOOGLE_ENDPOINT) => {
            let wanted = "this machine's service account is used only with Google's endpoint; \
                 hint: omit --endpoint, or use a key";
            Err(SettingError::invalid("credentials", settings.credentials, wanted))
        }
        "instance" => Ok(instance_role(env)),
        // A profile that was chosen with a flag takes precedence even over a key pair in the environment.
        "auto" if settings.is_profile_flag && has_keys => Ok(shared_files),
        // A key id that is set to the empty string asks for anonymous access.
        "auto" if settings.is_set_empty(KEY_PAIR[0]) => Ok(CredentialSource::Anonymous),
        "auto" => {
            // A key pair in the environment takes precedence over everything else.
            if let Some(keys) = settings.key_pair(KEY_PAIR)? {
                return Ok(keys);
            }

            let are_files_requested =
                settings.profile.is_some() || settings.credentials_file.is_some() || is_json;
            let found = if settings.has_endpoint_in_url {
                // A URL that implies its endpoint is a `gs://` URL. Use the shared files only if the user asked for
                // them, so that keys for AWS are not sent to Google.
                if are_files_requested { Some(shared_files) } else { google_machine_account(config, env) }
            } else if oidc.is_some() {
                oidc
            } else if are_files_requested || has_keys {
                Some(shared_files)
            } else if env.get(TOKEN_FILE).is_some() {
                // The machine's role must not stand in for that of the pod.
                return Err(SettingError::IncompleteKeyPair { given: TOKEN_FILE, missing: "AWS_ROLE_ARN" });
            } else {
                aws_machine_role(config, env)
            };
            Ok(found.unwrap_or(CredentialSource::Anonymous))
        }
        _ => {
            let wanted = "write auto, env, file, instance, container, oidc or anonymous";
            Err(SettingError::invalid("credentials", settings.credentials, wanted))
        }
    }
}

/// This machine's service account, if the machine is in Google Cloud and the endpoint is Google's.
fn google_machine_account(config: &SourceConfig, env: &dyn Variables) -> Option<CredentialSource> {
    let is_in_google_cloud = env.get("GCE_METADATA_HOST").is_some() || is_machine_vendor("Google");
    (is_in_google_cloud && config.endpoint == GOOGLE_ENDPOINT).then(|| service_account(env))
}

/// The container's role, or else the instance's role if the endpoint is at AWS.
fn aws_machine_role(config: &SourceConfig, env: &dyn Variables) -> Option<CredentialSource> {
    if let Some(role) = container_role(env) {
        return Some(role);
    }

    let is_aws = Store::at(&config.endpoint).is_aws();
    let is_disabled = env.get_bool("AWS_EC2_METADATA_DISABLED") == Some(true);
    (is_aws && !is_disabled).then(|| instance_role(env))
}

fn is_json(path: &Path) -> bool {
    let text = user_path::open(path).and_then(|file| small_file::read_text(&file, MAX_JSON_BYTES));
    text.is_ok_and(|text| text.trim_start().starts_with('{'))
}

/// Builds the profile from its name and the paths of the files that may define it.
fn profile(settings: &Settings<'_>, region: Option<String>) -> Result<AwsProfile, SettingError> {
    let env = settings.env;
    let home = settings.home.clone().unwrap_or_default();
    let credentials_file = settings.given_file()?;
    let config_file = match env.get("AWS_CONFIG_FILE") {
        Some(path) => Some(env.path("AWS_CONFIG_FILE", path.as_ref())?),
        None => None,
    };

    Ok(AwsProfile {
        name: settings.profile.unwrap_or("default").to_owned(),
        credentials_file: credentials_file.unwrap_or_else(|| home.join(".aws/credentials")),
        config_file: config_file.unwrap_or_else(|| home.join(".aws/config")),
        sso_url: env.get("AWS_ENDPOINT_URL_SSO").map(str::to_owned),
        home,
        region,
        ..AwsProfile::default()
    })
}

/// The role that is assumed with a web identity token (OIDC), if the environment variables name a role and a token
/// file.
fn web_identity(env: &dyn Variables, sts_url: String) -> Option<CredentialSource> {
    Some(CredentialSource::Oidc(Oidc {
        is_aws: true,
        role_arn: env.get("AWS_ROLE_ARN")?.to_owned(),
        token_file: env.get(TOKEN_FILE)?.into(),
        session_name: env.get("AWS_ROLE_SESSION_NAME").unwrap_or("ossc-agent").to_owned(),
        sts_url,
        ..Oidc::default()
    }))
}

/// Returns the service account of this Google Cloud machine, whose tokens come from the metadata server.
fn service_account(env: &dyn Variables) -> CredentialSource {
    CredentialSource::provider(ServiceAccount(
        env.get("GCE_METADATA_HOST").unwrap_or("metadata.google.internal").to_owned(),
    ))
}

/// Returns the role of this container, if the environment names a server that hands out the role's keys.
fn container_role(env: &dyn Variables) -> Option<CredentialSource> {
    let relative = env.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI").map(|path| format!("{ECS_URL}{path}"));
    Some(CredentialSource::provider(ContainerRole {
        url: relative.or_else(|| env.get("AWS_CONTAINER_CREDENTIALS_FULL_URI").map(str::to_owned))?,
        token: env.get("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(Secret::new),
        token_file: env.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(Into::into),
    }))
}

/// The role of this EC2 instance, whose keys come from the instance metadata service.
fn instance_role(env: &dyn Variables) -> CredentialSource {
    let mut role = InstanceRole::new(&AWS);
    role.allow_v1 = env.get_bool("AWS_EC2_METADATA_V1_DISABLED") != Some(true);
    if let Some(url) = env.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") {
        url.clone_into(&mut role.base_url);
    }
    CredentialSource::InstanceRole(role)
}
