//! The environment variables and settings that determine a source's endpoint and credentials.
//!
//! Each kind of store has its own rules for finding keys. The code for each store reads the flags and the environment
//! through `Settings`, and reports a mistake as a `SettingError`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::credentials::Credentials;
use super::credentials::source::CredentialSource;
use super::location::Location;
use ossc_base::text::{parse_bool, unquote};
use ossc_http::proxy::Proxy;
use ossc_http::proxy_variables::{ProxyVariables, UnusableProxy};
use ossc_http::secret::Secret;

/// The name of the credential file that a systemd unit may pass to ossc (`LoadCredential=` in systemd.exec(5)).
const SYSTEMD_CREDENTIAL: &str = "ossc";

/// Access to the environment variables of the process. The crate `config` implements this trait.
pub trait Variables {
    /// Returns the variable's value exactly as it is set, even if it is empty.
    fn get_raw(&self, name: &str) -> Option<&str>;

    /// Returns the variable's value without quotes and comments, or `None` if the value is empty.
    fn get(&self, name: &str) -> Option<&str>;

    /// Interprets `given` as a path. `given` is the value that the user wrote for the setting `name`.
    fn path(&self, name: &'static str, given: &Path) -> Result<PathBuf, SettingError>;

    /// Parses the variable as a boolean. Returns `None` if the variable is not set, or is not a boolean.
    fn get_bool(&self, name: &str) -> Option<bool> {
        self.get(name).and_then(parse_bool)
    }
}

/// A setting that a source cannot work with.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum SettingError {
    /// A required setting is missing.
    #[error("no {what}; hint: pass {flag}, set {env}, or write \"{key}\" in the configuration file")]
    Missing { what: &'static str, flag: &'static str, env: &'static str, key: &'static str },
    /// A value that its setting does not accept.
    #[error("{name} = '{value}': {wanted}")]
    InvalidValue { name: &'static str, value: String, wanted: String },
    /// Only one half of a key pair is set.
    #[error("{given} is set but {missing} is not; hint: set both, or neither for anonymous access")]
    IncompleteKeyPair { given: &'static str, missing: &'static str },
}

impl SettingError {
    /// Builds the error for a `--credentials` choice whose environment variables are not set.
    ///
    /// `what` says what is missing, and `env` names the variables.
    pub(crate) fn no_credentials(what: &'static str, env: &'static str) -> Self {
        Self::Missing { what, flag: "--credentials with another source", env, key: "credentials" }
    }

    /// Builds the error for a wrong `value` of the setting `name`. `wanted` says what to write instead.
    pub fn invalid(name: &'static str, value: &str, wanted: impl Into<String>) -> Self {
        Self::InvalidValue { name, value: value.to_owned(), wanted: wanted.into() }
    }
}

/// The settings from which a source of credentials is chosen.
pub struct Settings<'a> {
    /// The environment.
    pub env: &'a dyn Variables,
    /// The value of `--credentials`. The default is `auto`.
    pub credentials: &'a str,
    /// `--credentials-file`.
    pub credentials_file: Option<&'a Path>,
    /// `--profile`.
    pub profile: Option<&'a str>,
    /// Whether the profile was given on the command line. It then takes precedence over keys in the environment.
    pub is_profile_flag: bool,
    /// The value of `--ecs-role`: the role of this Alibaba Cloud ECS instance.
    pub ecs_role: Option<&'a str>,
    /// Whether the source's URL includes the endpoint.
    pub has_endpoint_in_url: bool,
    /// The parsed URL of the source.
    pub location: Location,
    /// Home directory of the user of this process.
    pub home: Option<PathBuf>,
    /// Home directory of the user who runs the inference engine. If ossc runs under sudo, that user may be the one who
    /// called sudo.
    pub engine_home: Option<PathBuf>,
    /// Warnings about settings that have no effect. The caller logs them.
    pub warnings: Vec<String>,
}

impl<'a> Settings<'a> {
    /// Creates default settings with these environment variables.
    #[must_use]
    pub fn new(env: &'a dyn Variables) -> Self {
        Self {
            env,
            credentials: "auto",
            credentials_file: None,
            profile: None,
            is_profile_flag: false,
            ecs_role: None,
            has_endpoint_in_url: false,
            location: Location::default(),
            home: None,
            engine_home: None,
            warnings: Vec::new(),
        }
    }

    pub(crate) fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }

    /// Returns the proxies from the environment variables.
    #[must_use]
    pub fn proxy_variables(&self) -> ProxyVariables {
        let env = self.env;
        // Returns the spelling in which a variable is set. The name in lower case takes precedence over the name in
        // upper case, even if its value is empty.
        let find_spelling = |name: &str| {
            [name.to_ascii_lowercase(), name.to_owned()].into_iter().find(|name| env.get_raw(name).is_some())
        };
        // Returns the variable's value, and the spelling of its name that was found.
        let value = |name: &str| find_spelling(name).and_then(|name| Some((env.get(&name)?, name)));

        let [http, https] = ["HTTP_PROXY", "HTTPS_PROXY"].map(|name| {
            let (text, variable) = value(name).or_else(|| value("ALL_PROXY"))?;
            let proxy = Proxy::parse(&Secret::new(text));
            Some(proxy.map(Arc::new).map_err(|reason| UnusableProxy { variable, reason }))
        });

        ProxyVariables {
            http,
            https,
            no_proxy: value("NO_PROXY").map(|(text, _)| text.to_ascii_lowercase()).unwrap_or_default(),
        }
    }

    /// Returns the path that `--credentials-file` names, if that flag is set.
    pub(crate) fn named_file(&self) -> Result<Option<PathBuf>, SettingError> {
        match self.credentials_file {
            Some(path) => self.env.path("credentials file", path).map(Some),
            None => Ok(None),
        }
    }

    /// Returns the file of `--credentials-file`. Without that flag, returns the credential file that systemd passes, if
    /// any.
    pub(crate) fn given_file(&self) -> Result<Option<PathBuf>, SettingError> {
        let systemd_file =
            self.env.get("CREDENTIALS_DIRECTORY").map(|folder| Path::new(folder).join(SYSTEMD_CREDENTIAL));
        Ok(self.named_file()?.or(systemd_file.filter(|file| file.is_file())))
    }

    /// Whether the variable is set to an empty value. An empty access key id requests anonymous access, as in Alibaba
    /// Cloud's OSS Connector.
    pub(crate) fn is_set_empty(&self, name: &str) -> bool {
        self.env.get_raw(name).is_some_and(|value| unquote(value).is_empty())
    }

    /// Reads a key or token from a variable. Keys and tokens contain no spaces, so everything after the first word is
    /// treated as a comment.
    pub(crate) fn first_word(&self, name: &str) -> Option<&'a str> {
        self.env.get(name)?.split_whitespace().next()
    }

    /// Reads an access key from the environment. The array names the variables for the key's id, its secret and its
    /// session token. Only temporary keys have a token.
    pub(crate) fn key_pair(
        &self,
        [id, secret, token]: [&'static str; 3],
    ) -> Result<Option<CredentialSource>, SettingError> {
        match (self.first_word(id), self.first_word(secret)) {
            (Some(id_value), Some(secret_value)) => {
                let keys = Credentials {
                    security_token: self.first_word(token).map(Secret::new),
                    ..Credentials::new(id_value, secret_value)
                };
                Ok(Some(CredentialSource::Static(keys, [id, secret])))
            }
            (Some(_), None) => Err(SettingError::IncompleteKeyPair { given: id, missing: secret }),
            (None, Some(_)) => Err(SettingError::IncompleteKeyPair { given: secret, missing: id }),
            (None, None) => Ok(None),
        }
    }
}

/// Whether the firmware reports `vendor` as the maker of this machine.
///
/// Some machines report the maker only at the beginning of the product name, so this function checks the product name
/// too. Google's libraries read only the product name (`detect_gce_residency_linux` of google-auth).
pub(crate) fn is_machine_vendor(vendor: &str) -> bool {
    has_firmware_entry("sys_vendor", vendor) || firmware_entry("product_name").starts_with(vendor)
}

/// Whether the entry `name` of the firmware's hardware description (the DMI table) has this value.
pub(crate) fn has_firmware_entry(name: &str, value: &str) -> bool {
    firmware_entry(name).trim() == value
}

/// Reads an entry of the DMI table. Returns an empty string if the machine lacks the entry.
fn firmware_entry(name: &str) -> String {
    std::fs::read_to_string(format!("/sys/class/dmi/id/{name}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ossc_http::authority::Authority;

    #[test]
    fn variables_choose_the_proxy_of_a_server() {
        let both = [("HTTPS_PROXY", "http://tls:1"), ("HTTP_PROXY", "plain:2")];
        let except = ("no_proxy", "Example.com, .inner:9000,10.0.0.0/8");
        let socks = ("https_proxy", "socks5://a:1");
        for (more, server, wanted) in [
            (None, "https://s3.amazonaws.com", "tls"),
            (None, "http://minio", "plain"),
            (None, "http://127.0.0.1:9000", "direct"),
            (None, "http://169.254.169.254", "direct"),
            (Some(("https_proxy", "lower:3")), "https://a", "lower"),
            (Some(("https_proxy", "")), "https://a", "direct"),
            (Some(socks), "https://a", "refused"),
            (Some(socks), "http://a", "plain"),
            (Some(socks), "https://localhost", "direct"),
            (Some(("ALL_PROXY", "socks5://a:1")), "https://a", "tls"),
            (Some(("NO_PROXY", "*")), "https://a", "direct"),
            (Some(except), "https://a.example.com", "direct"),
            (Some(except), "https://anexample.com", "tls"),
            (Some(except), "http://a.inner:9000", "direct"),
            (Some(except), "http://a.inner", "plain"),
            (Some(except), "http://10.1.2.3", "direct"),
            (Some(except), "http://11.1.2.3", "plain"),
        ] {
            let env: Vec<_> = both.into_iter().chain(more).collect();
            let applied = Settings::new(&env).proxy_variables().apply(Authority::parse(server).unwrap());
            let found = match &applied {
                Ok(Authority { proxy: Some(proxy), .. }) => proxy.host.as_str(),
                Ok(_) => "direct",
                Err(_) => "refused",
            };
            assert_eq!(found, wanted, "{more:?} {server}");
        }
    }
}
