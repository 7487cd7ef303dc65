//! Describes Alibaba Cloud's Object Storage Service (OSS) as a source of models.
//!
//! This module parses URLs such as `oss://BUCKET/PREFIX/`, and chooses the credentials. Some variables and files are
//! those of the OSS Connector, another model loader that ossc can replace.

pub(crate) mod bucket;
pub(crate) mod codes;
pub(crate) mod domain;
pub(crate) mod endpoint;

use std::path::PathBuf;

use self::domain::AliyunEndpoint;
use self::endpoint::check_bucket;
use super::bucket::{advice, after_scheme, checked};
use crate::config::{Kind, SourceConfig};
use crate::credentials::instance_role::{ALIBABA_CLOUD, InstanceRole};
use crate::credentials::oidc::Oidc;
use crate::credentials::source::CredentialSource;
use crate::location::{Location, Parsed, WebAddress};
use crate::settings::{SettingError, Settings, Variables};
use ossc_base::env_vars;

/// The description of sources with the URL `oss://BUCKET/PREFIX/`.
pub static OSS: Kind = Kind {
    scheme: "oss",
    noun: "OSS",
    url_noun: "an OSS path",
    variables: &[
        ("OSS_ENDPOINT", "endpoint"),
        ("OSS_REGION", "region"),
        ("OSS_AUTHORIZATION_FILE_PATH", "credentialsFile"),
        ("ALIBABA_CLOUD_CREDENTIALS_FILE", "credentialsFile"),
        ("ALIBABA_CLOUD_ECS_METADATA", "ecsRole"),
    ],
    // All of the variables above apply to every OSS URL.
    ignores: |_, _, _| false,
    secret_variables: &[
        c"OSS_ACCESS_KEY_SECRET",
        c"OSS_SESSION_TOKEN",
        c"ALIBABA_CLOUD_ACCESS_KEY_SECRET",
        c"ALIBABA_CLOUD_SECURITY_TOKEN",
    ],
    key_variables: &[
        "OSS_ACCESS_KEY_ID",
        "OSS_ACCESS_KEY_SECRET",
        "OSS_SESSION_TOKEN",
        "ALIBABA_CLOUD_ACCESS_KEY_ID",
        "ALIBABA_CLOUD_ACCESS_KEY_SECRET",
        "ALIBABA_CLOUD_SECURITY_TOKEN",
    ],
    endpoint_variables: &["OSS_ENDPOINT", "OSS_REGION"],
    has_global_keys: true,
    has_layers: false,
    hub: None,
    configure,
    advice: |error, config, is_listing| {
        let permission = if is_listing { "oss:ListObjects" } else { "oss:GetObject" };
        advice(error, config, permission, "OSS_ACCESS_KEY_ID and OSS_ACCESS_KEY_SECRET")
    },
    parse_url: parse,
    provider: |_| &codes::PROVIDER,
    open: bucket::open,
};

/// Parses a URL. Returns `None` if it is not an OSS URL.
fn parse(text: &str) -> Option<Parsed> {
    let address = WebAddress::parse(text);
    let (scheme, rest) = text.split_once(':')?;

    let location = match address {
        // `https://BUCKET.ENDPOINT/PREFIX`, if the host belongs to Alibaba Cloud.
        Some(address) => in_domain(&address, AliyunEndpoint::parse(&address.host)?),
        // `oss://BUCKET/PREFIX`.
        None if scheme.eq_ignore_ascii_case("oss") && rest.starts_with("//") => after_scheme(rest),
        None => return None,
    };
    Some(checked(location, check_bucket))
}

/// Builds the location of a web address such as `https://BUCKET.ENDPOINT/PREFIX`. `domain` is the parsed host name.
fn in_domain(address: &WebAddress<'_>, domain: AliyunEndpoint) -> Parsed {
    let bucket = domain.bucket.ok_or("the URL names no bucket; hint: write https://BUCKET.ENDPOINT/")?;
    let endpoint = Some(format!("{}://{}{}", address.scheme, domain.endpoint, address.port));
    Ok(Location { bucket, prefix: address.object_path()?, endpoint, ..Location::default() })
}

/// The path of the credentials file, relative to the home directory. The OSS Connector and Alibaba Cloud's command-line
/// tool use the same file.
const HOME_CREDENTIALS_FILE: &str = ".alibabacloud/credentials";
/// The variable with which Alibaba Cloud's clients choose a profile of that file.
const PROFILE: &str = "ALIBABA_CLOUD_PROFILE";

/// Checks that an endpoint is set, and chooses the credentials.
///
/// `--credentials auto` takes the first of these sources that exists. The order is that of Alibaba Cloud's own clients
/// (`default.go` of credentials-go).
///
/// - A key pair in environment variables.
/// - The role of a Kubernetes pod, which is assumed with an OIDC token. Alibaba Cloud calls this feature RRSA.
/// - A credentials file.
/// - The role of the virtual machine (ECS instance), if the settings name that role.
///
/// Without any of them, requests are anonymous.
fn configure(config: &mut SourceConfig, settings: &mut Settings<'_>) -> Result<(), SettingError> {
    if config.endpoint.is_empty() {
        let flag = "--endpoint or --oss-endpoint";
        return Err(SettingError::Missing {
            what: "OSS endpoint",
            flag,
            env: "OSS_ENDPOINT",
            key: "endpoint",
        });
    }

    config.credentials = credentials(settings)?;

    // Alibaba Cloud's clients would take other keys from the file than ossc does.
    if let CredentialSource::File(_) = config.credentials
        && let Some(name) = settings.env.get(PROFILE).filter(|name| *name != "default")
    {
        let wanted = "only the default profile of a credentials file is read; \
             hint: unset the variable, and pass a file with the profile's keys as --credentials-file";
        return Err(SettingError::invalid(PROFILE, name, wanted));
    }
    Ok(())
}

fn credentials(settings: &Settings<'_>) -> Result<CredentialSource, SettingError> {
    let env = settings.env;
    let home_file = env.get("HOME").map(|home| PathBuf::from(home).join(HOME_CREDENTIALS_FILE));

    match settings.credentials.to_ascii_lowercase().as_str() {
        "anonymous" => Ok(CredentialSource::Anonymous),
        "env" => key_pair(settings)?
            .ok_or(SettingError::no_credentials("access key", "OSS_ACCESS_KEY_ID and OSS_ACCESS_KEY_SECRET")),
        "file" => {
            let file = settings.given_file()?.or(home_file);
            file.map(CredentialSource::File).ok_or(SettingError::Missing {
                what: "credentials file",
                flag: "--credentials-file",
                env: "ALIBABA_CLOUD_CREDENTIALS_FILE",
                key: "credentialsFile",
            })
        }
        "ecs" | "instance" => Ok(ecs(settings.ecs_role, env)),
        "oidc" => oidc(env).ok_or(SettingError::no_credentials(
            "OIDC role",
            "ALIBABA_CLOUD_ROLE_ARN, ALIBABA_CLOUD_OIDC_PROVIDER_ARN and ALIBABA_CLOUD_OIDC_TOKEN_FILE",
        )),
        // A key id that is set to the empty string asks for anonymous access.
        "auto" if settings.is_set_empty("OSS_ACCESS_KEY_ID") => Ok(CredentialSource::Anonymous),
        "auto" => {
            if let Some(found) = key_pair(settings)?.or_else(|| oidc(env)) {
                return Ok(found);
            }

            let file = settings.given_file()?.or(home_file.filter(|path| path.is_file()));
            Ok(match (file, settings.ecs_role) {
                (Some(file), _) => CredentialSource::File(file),
                (None, Some(role)) => ecs(Some(role), env),
                (None, None) => CredentialSource::Anonymous,
            })
        }
        _ => Err(SettingError::invalid(
            "credentials",
            settings.credentials,
            "write auto, env, file, ecs, oidc or anonymous",
        )),
    }
}

/// Returns the keys in the OSS Connector's environment variables, or else the keys in the variables of Alibaba Cloud's
/// SDKs.
fn key_pair(settings: &Settings<'_>) -> Result<Option<CredentialSource>, SettingError> {
    let connector_keys =
        settings.key_pair(["OSS_ACCESS_KEY_ID", "OSS_ACCESS_KEY_SECRET", "OSS_SESSION_TOKEN"])?;
    if connector_keys.is_some() {
        return Ok(connector_keys);
    }

    settings.key_pair([
        "ALIBABA_CLOUD_ACCESS_KEY_ID",
        "ALIBABA_CLOUD_ACCESS_KEY_SECRET",
        "ALIBABA_CLOUD_SECURITY_TOKEN",
    ])
}

/// Returns the role of this virtual machine (ECS instance), whose keys come from the instance metadata service.
fn ecs(role: Option<&str>, env: &dyn Variables) -> CredentialSource {
    // Version 1 of the metadata service needs no token. It is the fallback if version 2 returns no token.
    let allow_v1 = !env.get_bool("ALIBABA_CLOUD_IMDSV1_DISABLED").unwrap_or(false);
    let mut source =
        InstanceRole { role: role.map(str::to_owned), allow_v1, ..InstanceRole::new(&ALIBABA_CLOUD) };
    if let Some(url) = env.get(env_vars::OSSC_ECS_METADATA_ENDPOINT) {
        url.clone_into(&mut source.base_url);
    }
    CredentialSource::InstanceRole(source)
}

/// Returns the role that is assumed with a pod's OIDC token, if the environment variables describe such a role.
fn oidc(env: &dyn Variables) -> Option<CredentialSource> {
    let mut role = Oidc {
        role_arn: env.get("ALIBABA_CLOUD_ROLE_ARN")?.to_owned(),
        provider_arn: env.get("ALIBABA_CLOUD_OIDC_PROVIDER_ARN")?.to_owned(),
        token_file: env.get("ALIBABA_CLOUD_OIDC_TOKEN_FILE")?.into(),
        ..Oidc::default()
    };
    if let Some(name) = env.get("ALIBABA_CLOUD_ROLE_SESSION_NAME") {
        name.clone_into(&mut role.session_name);
    }

    // The Security Token Service (STS) exchanges the OIDC token for keys. Choose the address of that service.
    let uses_vpc_endpoint = env.get_bool("ALIBABA_CLOUD_VPC_ENDPOINT_ENABLED").unwrap_or(false);
    match (env.get(env_vars::OSSC_STS_ENDPOINT), env.get("ALIBABA_CLOUD_STS_REGION")) {
        (Some(url), _) => url.clone_into(&mut role.sts_url),
        (None, Some(region)) if uses_vpc_endpoint => {
            role.sts_url = format!("https://sts-vpc.{region}.aliyuncs.com")
        }
        (None, Some(region)) => role.sts_url = format!("https://sts.{region}.aliyuncs.com"),
        (None, None) => {}
    }
    Some(CredentialSource::Oidc(role))
}
