//! Reads keys, region and endpoint from a profile in AWS's `config` and `credentials` files.
//!
//! A profile is a named section of these ini files, such as `[profile work]` in `~/.aws/config`. It may contain access
//! keys, name a command that prints keys, or refer to a login. It may also name a role, which is then assumed with the
//! keys of another profile (`source_profile`).
//!
//! The files are read again whenever the keys are renewed, because tools such as `aws sso login` update them. The
//! format is described at docs.aws.amazon.com, "Shared config and credentials files".

use std::io;
use std::path::PathBuf;

use async_trait::async_trait;
use nix::unistd::{Uid, geteuid};
use zeroize::Zeroizing;

use super::assumed_role::AssumedRole;
use super::endpoint::aws_host;
use super::sso::SsoRole;
use crate::credentials::Credentials;
use crate::credentials::ini;
use crate::credentials::oidc::Oidc;
use crate::credentials::source::{CredentialProvider, CredentialSource, Fetched};
use crate::credentials::token_client::TokenClient;
use crate::credentials::user_file::UserFile;
use crate::credentials::user_shell::UserShell;
use ossc_http::secret::Secret;

/// Maximum length of a chain of assumed roles. The limit is needed because `source_profile` may form a cycle.
const MAX_ROLES: usize = 5;
/// The names of the settings that give a profile access keys, directly or indirectly.
const SOURCE_KEYS: [&str; 6] =
    ["aws_access_key_id", "credential_process", "login_session", "role_arn", "sso_session", "sso_start_url"];

/// A profile, and the files that may contain it.
#[derive(Debug, Clone, Default)]
pub(crate) struct AwsProfile {
    /// The name of the profile, such as the value of `AWS_PROFILE`, or `default`.
    pub(crate) name: String,
    /// `~/.aws/credentials`
    pub(crate) credentials_file: PathBuf,
    /// `~/.aws/config`
    pub(crate) config_file: PathBuf,
    /// Home directory with the cache of `aws sso login`.
    pub(crate) home: PathBuf,
    /// The region from ossc's own settings. If it is `None`, the profile's region is used.
    pub(crate) region: Option<String>,
    /// The address of the Security Token Service (STS). If it is `None`, the address comes from the profile or from the
    /// region.
    pub(crate) sts_url: Option<String>,
    /// The address of the portal of IAM Identity Center. If it is `None`, the address comes from the profile or from
    /// the region.
    pub(crate) sso_url: Option<String>,
    /// The credential sources that the profile's setting `credential_source` can choose from, each with its name.
    pub(crate) named_sources: Vec<(&'static str, CredentialSource)>,
    /// Runs the commands that print keys.
    pub(crate) shell: UserShell,
}

/// A view of one profile in a snapshot of both files.
#[derive(Clone, Copy)]
pub(super) struct Section<'a> {
    pub(super) name: &'a str,
    pub(super) files: &'a SharedFiles,
}

/// The contents of the credentials file and of the config file, in this order.
pub(super) type SharedFiles = [io::Result<UserFile>; 2];

/// Where the keys of a profile come from.
enum ProfileKeys {
    /// Keys that are written in the files.
    Keys(Credentials),
    /// Another credential source, such as a web identity or the role of this machine.
    Source(CredentialSource),
    /// The command in the profile's `credential_process`, and the user who must run it.
    Process(Zeroizing<String>, Uid),
    /// The command that prints the keys from `aws login`, and the user who must run it.
    Login(String, Uid),
    /// A role of IAM Identity Center, AWS's single sign-on (SSO).
    ///
    /// The second field holds the command that renews the login, and the user who must run it. The field is `None` if
    /// the files were not written by one trusted user, in which case no command may run.
    Sso(SsoRole, Option<(String, Uid)>),
}

impl Section<'_> {
    /// Returns the ini sections that may define the profile, in order of precedence. Each item is a file, and the words
    /// of the section's header. Files that could not be read are skipped.
    fn candidates(&self) -> impl Iterator<Item = (&UserFile, Vec<&str>)> {
        let [credentials, config] = self.files;
        // The credentials file calls the section `[NAME]`, and the config file calls it `[profile NAME]`. The config
        // file may also call the default profile just `[default]`.
        let mut sections = vec![(credentials, vec![self.name]), (config, vec!["profile", self.name])];
        if self.name == "default" {
            sections.push((config, vec![self.name]));
        }
        sections.into_iter().filter_map(|(file, section)| Some((file.as_ref().ok()?, section)))
    }

    /// Returns a setting, such as `region`. A nested setting is written like `s3.addressing_style`.
    pub(super) fn get(&self, key: &str) -> Option<String> {
        self.get_secret(key).map(|value| value.as_str().to_owned())
    }

    fn get_secret(&self, key: &str) -> Option<Zeroizing<String>> {
        self.candidates().find_map(|(file, section)| ini::find(&file.text, &section, key))
    }

    /// Returns the setting `key` from another section that the profile refers to.
    ///
    /// For example, take the `kind` `sso-session` and the `link` `sso_session`. If the profile contains
    /// `sso_session = work`, the setting is read from the section `[sso-session work]`.
    fn get_linked(&self, kind: &str, link: &str, key: &str) -> Option<String> {
        let [_, config] = self.files;
        ini::find(&config.as_ref().ok()?.text, &[kind, &self.get(link)?], key)
            .map(|value| value.as_str().to_owned())
    }

    /// Returns the endpoint for an AWS service, or else the profile's endpoint for all services (SDK reference, page
    /// `Service-specific endpoints`).
    pub(super) fn endpoint_of(&self, service: &str) -> Option<String> {
        self.get_linked("services", "services", &format!("{service}.endpoint_url"))
            .or_else(|| self.get("endpoint_url"))
    }

    /// Whether either file contains the profile.
    pub(super) fn exists(&self) -> bool {
        self.candidates().any(|(file, section)| ini::has_section(&file.text, &section))
    }

    /// Whether the profile says where keys come from.
    pub(super) fn has_keys(&self) -> bool {
        SOURCE_KEYS.iter().any(|key| self.get_secret(key).is_some())
    }

    /// Returns the user as whom the profile's commands must run.
    ///
    /// Whoever can write the files chooses these commands, so a command must not get more rights than that author has.
    fn author(&self) -> Result<Uid, String> {
        // Start with this process's user. If that user is root, a file of another user switches to that file's author.
        // Any other mix of users is an error.
        let user = self.files.iter().flatten().try_fold(geteuid(), |chosen, file| file.user_after(chosen));
        user.map_err(|reason| format!("credential_process is not started, because {reason}"))
    }
}

#[async_trait]
impl CredentialProvider for AwsProfile {
    fn name(&self) -> String {
        format!(
            "AWS profile {} in {} or {}",
            self.name,
            self.credentials_file.display(),
            self.config_file.display()
        )
    }

    async fn fetch(&self, client: TokenClient<'_>) -> Fetched {
        let profile = self.clone();
        let read = tokio::task::spawn_blocking(move || profile.read()).await;
        let (source, roles) = read.map_err(|error| error.to_string())??;

        let mut keys = match source {
            ProfileKeys::Keys(keys) => keys,
            ProfileKeys::Source(source) => source.fetch(client).await?.ok_or("its source has no keys")?,
            ProfileKeys::Process(command, user) => self.shell.run(&command, user).await?,
            ProfileKeys::Login(command, user) => {
                let expired =
                    "the login has expired, or the `aws` command is not in the PATH; hint: run `aws login`";
                self.shell.run(&command, user).await.or(Err(expired))?
            }
            ProfileKeys::Sso(role, renewal) => {
                match role.cached_token(&self.home, client.clock.now()).await {
                    Some(token) => role.fetch(&token, client).await?,
                    None => {
                        let expired = "the login is missing or has expired; hint: run `aws sso login`";
                        let (command, user) = renewal.ok_or(expired)?;
                        self.shell.run(&command, user).await.or(Err(expired))?
                    }
                }
            }
        };

        // Assume each role of the chain with the keys from the step before.
        for role in roles {
            keys = role.fetch(&keys, client).await?;
        }
        Ok(Some(keys))
    }
}

impl AwsProfile {
    /// Reads both files.
    pub(super) fn files(&self) -> SharedFiles {
        [&self.credentials_file, &self.config_file].map(|path| UserFile::read(path))
    }

    /// Reads the profile. Returns the source of the initial keys, and the chain of roles to assume. The first role is
    /// assumed with the initial keys, and each further role with the keys of the role before it.
    fn read(&self) -> Result<(ProfileKeys, Vec<AssumedRole>), String> {
        let files = &self.files();
        let mut name = self.name.clone();
        let mut roles = Vec::new();

        // Follow `source_profile` from profile to profile, and collect their roles, until a profile provides keys.
        let keys = loop {
            let section = Section { name: &name, files };
            let Some(role_arn) = section.get("role_arn") else { break self.keys(section) };

            if let Some(token_file) = section.get("web_identity_token_file") {
                let AssumedRole { role_arn, session_name, sts_url, .. } = self.role(section, role_arn);
                let token_file = token_file.into();
                let role =
                    Oidc { is_aws: true, role_arn, token_file, session_name, sts_url, ..Oidc::default() };
                break Ok(ProfileKeys::Source(CredentialSource::Oidc(role)));
            }

            if roles.len() == MAX_ROLES {
                return Err(format!("source_profile of {name} leads to too many other profiles"));
            }
            match (section.get("source_profile"), section.get("credential_source")) {
                (Some(source), _) => {
                    roles.push(self.role(section, role_arn));
                    // A profile may name itself as the source. Its own keys are then used to assume its role.
                    if source == name {
                        break self.keys(section);
                    }
                    name = source;
                }
                (None, Some(wanted)) => {
                    roles.push(self.role(section, role_arn));
                    let found =
                        self.named_sources.iter().find(|(known, _)| known.eq_ignore_ascii_case(&wanted));
                    let found = found.map(|(_, source)| ProfileKeys::Source(source.clone()));
                    break found.ok_or(format!(
                        "credential_source {wanted} is unknown, or its variables are not set"
                    ));
                }
                (None, None) => {
                    break Err(
                        "its role_arn has no source_profile, credential_source or web_identity_token_file"
                            .to_owned(),
                    );
                }
            }
        };

        // The role that was found last is closest to the keys, so it must be assumed first.
        roles.reverse();
        // If the error is in another profile of the chain, name that profile in the message.
        let name_profile =
            |reason| if name == self.name { reason } else { format!("source_profile {name}: {reason}") };
        Ok((keys.map_err(name_profile)?, roles))
    }

    fn role(&self, section: Section<'_>, role_arn: String) -> AssumedRole {
        let region = self.region.clone().or_else(|| section.get("region"));
        let sts_url = self.sts_url.clone().or_else(|| section.endpoint_of("sts"));
        AssumedRole {
            role_arn,
            session_name: section.get("role_session_name").unwrap_or_else(|| "ossc-agent".to_owned()),
            external_id: section.get("external_id"),
            sts_url: sts_url.unwrap_or_else(|| Oidc::aws_sts_url(region.as_deref())),
            region,
        }
    }

    /// Finds the keys of a profile: in the files, from a login, or from a program that prints them.
    fn keys(&self, section: Section<'_>) -> Result<ProfileKeys, String> {
        if let Some(access_key_id) = section.get("aws_access_key_id") {
            let secret = |key| section.get_secret(key).map(|value| Secret::new(&value));
            let access_key_secret =
                secret("aws_secret_access_key").ok_or("aws_secret_access_key is missing")?;
            let security_token = secret("aws_session_token").or_else(|| secret("aws_security_token"));
            return Ok(ProfileKeys::Keys(Credentials {
                access_key_id,
                access_key_secret,
                security_token,
                expiration: None,
            }));
        }

        if let Some(command) = section.get_secret("credential_process") {
            return Ok(ProfileKeys::Process(command, section.author()?));
        }

        // The remaining kinds of keys come from a login. The `aws` command can print such keys, and also renews the
        // login's tokens in its cache. The `replace` escapes single quotes for the shell.
        let command = format!(
            "aws configure export-credentials --profile '{}' 2>/dev/null",
            section.name.replace('\'', r"'\''")
        );
        if section.get("login_session").is_some() {
            return Ok(ProfileKeys::Login(command, section.author()?));
        }

        let Some(login) = section.get("sso_session").or_else(|| section.get("sso_start_url")) else {
            let reason = if section.exists() {
                "it has no aws_access_key_id, credential_process, login_session, sso_session or role_arn"
            } else {
                "there is no such profile"
            };
            return Err(reason.to_owned());
        };

        let required_setting = |key| {
            section
                .get_linked("sso-session", "sso_session", key)
                .or_else(|| section.get(key))
                .ok_or(format!("{key} is missing"))
        };
        let regional_portal = aws_host("portal.sso", Some(&required_setting("sso_region")?));
        let portal_url =
            self.sso_url.clone().or_else(|| section.get_linked("services", "services", "sso.endpoint_url"));
        let role = SsoRole {
            login,
            portal_url: portal_url.unwrap_or(regional_portal),
            account_id: required_setting("sso_account_id")?,
            role_name: required_setting("sso_role_name")?,
        };
        // Without a trusted author, a cached login still works. It just cannot be renewed.
        let renewal = section.author().ok().map(|user| (command, user));
        Ok(ProfileKeys::Sso(role, renewal))
    }
}

#[cfg(test)]
mod tests;
