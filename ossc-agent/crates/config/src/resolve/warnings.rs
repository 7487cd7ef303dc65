//! Finds the settings that are valid, but probably not what the user means.

use crate::merge::Merged;
use crate::{Environment, Flags, source_url};
use ossc_base::text::escape_control;
use ossc_origin::CredentialSource;

/// Warnings about settings that have no effect here, and about unknown keys.
pub(super) fn config_warnings(env: &Environment, Merged { settings, unknown, .. }: &Merged) -> Vec<String> {
    let mut warnings = Vec::new();

    let is_preloaded = env.get("LD_PRELOAD").is_some_and(|list| list.contains("libossc_preload"));
    if is_preloaded || env.get("ENABLE_CONNECTOR").is_some() {
        warnings.push(
            "LD_PRELOAD and ENABLE_CONNECTOR of the OSS Connector are not needed; hint: unset them for the program \
             that reads the model, or it starts a second load by itself"
                .to_owned(),
        );
    }

    for name in ["OSS_PATH", "MODEL_DIR"] {
        if let Some(value) = env.get_raw(name).filter(|value| value.contains(" #")) {
            warnings.push(format!(
                "{name} = '{}' contains ' #'; hint: if a comment begins there, write it on a line of its own",
                source_url::shown(value)
            ));
        }
    }

    warnings.extend(unknown.iter().map(|key| {
        match key.as_str() {
            "fastList" => "fastList has no effect: one listing is enough for the whole load".to_owned(),
            "broadcast" => {
                "broadcast has no effect; hint: to let nodes share a download, set the same OSSC_PEERS_KEY \
                        and OSSC_PEERS on all of them"
                    .to_owned()
            }
            _ => format!(
                "unknown configuration key '{}' ignored; hint: check its spelling",
                escape_control(key)
            ),
        }
    }));

    let options_of_the_end = [
        (settings.exit_when_complete, "--exit-when-complete"),
        (settings.peers.peers_linger_sec.is_some(), "--peers-linger"),
    ];
    for (is_given, option) in options_of_the_end {
        if is_given && !settings.command.is_empty() {
            warnings
                .push(format!("{option} has no effect with a PROGRAM: ossc exits when the program exits"));
        }
    }
    warnings
}

/// Warnings about sources whose requests are anonymous although the user may expect otherwise.
pub(super) fn anonymous_warnings(
    sources: &[ossc_origin::SourceConfig],
    merged: &Merged,
    env: &Environment,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let lacks_key_settings = merged.settings.credentials.is_none()
        && ["OSS_ACCESS_KEY_ID", "AWS_ACCESS_KEY_ID"].iter().all(|name| env.get_raw(name).is_none());
    let has_no_keys = |source: &ossc_origin::SourceConfig| {
        !source.is_hub()
            && source.path().is_none()
            && matches!(source.credentials, CredentialSource::Anonymous)
    };

    if env.is_from_sudo() && lacks_key_settings && sources.iter().any(has_no_keys) {
        warnings.push(
            "no credentials found, so requests are anonymous; hint: sudo removes variables, so pass \
             --credentials-file, or omit sudo: `ossc-agent --pid N` and `ossc-agent run --sudo` ask for it themselves"
                .to_owned(),
        );
    }

    let is_anonymous = |settings: &Flags| settings.credentials.as_deref() == Some("anonymous");
    for (other, source) in merged.further.iter().zip(sources.iter().skip(1)) {
        if is_anonymous(other) && !is_anonymous(&merged.settings) {
            let url = source.url();
            warnings.push(format!(
                "requests to {url} are anonymous, because the credentials are for another store; hint: put this \
                 store's credentials into a profile, and write {}",
                url.replacen("://", "://PROFILE@", 1)
            ));
        }
    }
    warnings
}
