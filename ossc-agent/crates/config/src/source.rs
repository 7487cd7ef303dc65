//! Validates the settings of one source, and builds its configuration.
//!
//! This module handles the settings that all sources have. The source's URL also selects a [kind](ossc_origin::Kind),
//! such as S3 or Hugging Face. The code of that kind then fills in the rest, for example the endpoint and the
//! credentials.

use std::ffi::CStr;
use std::time::Duration;

use super::source_url::{self, SourceUrl};
use super::{Addressing, Config, Environment, Error, Flags, hub};
use ossc_base::text::{escape_control, unquote};
use ossc_base::{Nic, env_vars};
use ossc_origin::{AddressingStyle, CredentialSource, KINDS, Kind, OSS, S3, SettingError, Settings};

/// Builds the configuration of one source.
///
/// `is_profile_flag` says that the profile with the credentials was named by `--profile` on the command line.
pub(super) fn check(
    settings: &Flags,
    env: &Environment,
    nics: &[Nic],
    request_timeout: Duration,
    is_profile_flag: bool,
    warnings: &mut Vec<String>,
) -> Result<ossc_origin::SourceConfig, Error> {
    let url = settings.from.first().ok_or(SettingError::Missing {
        what: "model path",
        flag: "--from (hf://ORG/NAME, oss://BUCKET/PREFIX/) or --oss-path",
        env: "OSSC_FROM or OSS_PATH",
        key: "from",
    })?;
    let SourceUrl { kind, location } = source_url::parse(url)?;

    // Several fields start out empty or anonymous. `kind.configure` below fills in those that apply to the kind.
    let mut config = ossc_origin::SourceConfig {
        kind,
        revision: location.revision.clone(),
        endpoint: settings.endpoint.clone().unwrap_or_default(),
        bucket: location.bucket.clone(),
        prefix: location.prefix.clone(),
        series: None,
        metadata_service: None,
        region: settings.region.clone(),
        uses_xet: false,
        signature_v1: signature_v1(settings)?,
        addressing: match settings.addressing {
            // `--cname` and `--path-style` take precedence over `--addressing`.
            _ if settings.cname => Some(AddressingStyle::Cname),
            _ if settings.path_style => Some(AddressingStyle::Path),
            Some(Addressing::Path) => Some(AddressingStyle::Path),
            Some(Addressing::Host) => Some(AddressingStyle::VirtualHost),
            Some(Addressing::Auto) | None => None,
        },
        request_payer: settings.request_payer,
        query: Vec::new(),
        include: patterns(env_vars::OSSC_INCLUDE, &settings.include)?,
        exclude: patterns(env_vars::OSSC_EXCLUDE, &settings.exclude)?,
        proxy: settings.origin_proxy.as_deref().map(ossc_origin::Secret::new),
        proxy_variables: Default::default(),
        ca_file: settings.ca_file.clone(),
        credentials: CredentialSource::Anonymous,
        access: Default::default(),
        request_timeout,
        nics: nics.to_vec(),
    };

    let mut kind_settings = Settings {
        env,
        credentials: settings.credentials.as_deref().unwrap_or("auto"),
        credentials_file: settings.credentials_file.as_deref(),
        profile: settings.profile.as_deref(),
        is_profile_flag: is_profile_flag && settings.profile.is_some(),
        ecs_role: settings.ecs_role.as_deref(),
        has_endpoint_in_url: location.endpoint.is_some(),
        location,
        home: env.home_dir(),
        engine_home: hub::home_dir(env, !settings.command.is_empty()),
        // Lend the warnings to the kind, which may add its own. They are moved back below.
        warnings: std::mem::take(warnings),
    };
    if let Some(profile) = kind_settings.profile.filter(|name| *name != "default")
        && is_profile_flag
        && *kind != S3
    {
        let wanted =
            format!("only S3 and Google Cloud Storage have profiles; hint: omit it for {}", config.url());
        return Err(Error::invalid_value("--profile", escape_control(profile), &wanted));
    }
    config.proxy_variables = kind_settings.proxy_variables();
    (kind.configure)(&mut config, &mut kind_settings)?;
    *warnings = kind_settings.warnings;

    if source_url::is_presigned(url) && !config.is_hub() {
        let url = config.url();
        let keys = config.credentials.name();
        warnings
            .push(format!("the signature in the address of {url} is not used; the credentials are: {keys}"));
    }
    Ok(config)
}

/// Unquotes and validates the patterns of the setting `name`.
pub(super) fn patterns(name: &'static str, given: &[String]) -> Result<Vec<String>, Error> {
    let cleaned = given.iter().map(|pattern| unquote(pattern).to_owned());
    let patterns: Vec<String> = cleaned.filter(|pattern| !pattern.is_empty()).collect();

    match patterns.iter().find(|pattern| pattern.contains(char::is_control)) {
        Some(pattern) => Err(Error::invalid_value(
            name,
            escape_control(pattern),
            "write patterns such as *.safetensors, separated by commas",
        )),
        None => Ok(patterns),
    }
}

/// Whether the settings ask for requests to be signed with signature version 1 instead of version 4.
fn signature_v1(settings: &Flags) -> Result<bool, Error> {
    let Some(text) = &settings.signature_version else { return Ok(false) };
    match text.trim_start_matches(['v', 'V']) {
        "1" => Ok(true),
        "4" => Ok(false),
        _ => Err(Error::invalid_value("signature version", text, "write 4 or 1")),
    }
}

/// Environment variables whose values are secret.
#[must_use]
pub fn secret_variables() -> Vec<&'static CStr> {
    secrets_of(|_| true)
}

/// Returns the secret variables to remove from the environment, so that the user's program does not inherit them.
///
/// These are ossc's own secrets, and the keys of the stores that the download uses. The keys of Alibaba Cloud OSS are
/// removed even if the download does not use OSS. The program keeps the tokens of model hubs, because an inference
/// engine needs a token to request the model by its name.
#[must_use]
pub fn secret_variables_of(config: &Config) -> Vec<&'static CStr> {
    let is_used = |kind: &Kind| config.sources.iter().any(|source| source.kind == kind);
    secrets_of(|kind| {
        let is_needed_by_program = kind.hub.is_some() && !config.command.is_empty();
        *kind == OSS || (is_used(kind) && !is_needed_by_program)
    })
}

/// The secret variables of the selected kinds of sources, plus the secret variables of ossc itself.
fn secrets_of(is_selected: impl Fn(&Kind) -> bool) -> Vec<&'static CStr> {
    let kind_secrets = KINDS.iter().filter(|kind| is_selected(kind)).flat_map(|kind| kind.secret_variables);
    kind_secrets
        .copied()
        .chain([env_vars::secret::OSSC_ORIGIN_PROXY, env_vars::secret::OSSC_PEERS_KEY])
        .collect()
}
