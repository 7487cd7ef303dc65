//! Chooses the storage account, the endpoint and the credentials for Azure Blob Storage.
//!
//! ossc reads the same environment variables as other programs for Azure. With `--credentials auto`, it uses the first
//! available of these credentials:
//!
//! - A SAS.
//! - An account key. Like a SAS, the key may be part of a connection string.
//! - An identity, such as a [service principal](super::identity) or the identity of this machine. Identities are tried
//!   in the same order as by `DefaultAzureCredential` in Azure's SDKs.
//!
//! The variables may have been set for another account than the one in the URL. Their keys are then ignored.

use super::identity::{CERTIFICATE, SECRET, Selection, TOKEN_FILE, machine_identity, principal};
use super::url::{account_at, check_bucket, is_azure_endpoint, is_sas};
use crate::config::SourceConfig;
use crate::credentials::Credentials;
use crate::credentials::source::CredentialSource;
use crate::settings::{SettingError, Settings};
use ossc_base::text::unquote;
use ossc_http::secret::Secret;

/// Environment variables that name the account. vLLM and SGLang read the first variable, and `az` and Triton read the
/// second.
pub(super) const ACCOUNT: [&str; 2] = ["AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ACCOUNT"];
/// Environment variable with the domain of an Azure cloud other than the public cloud.
pub(super) const SUFFIX: &str = "AZURE_STORAGE_ENDPOINT_SUFFIX";
/// Environment variables with the account key. `az` and Triton read the first variable, the crate object_store reads
/// the second, and KServe reads the third.
const KEY: [&str; 3] = ["AZURE_STORAGE_KEY", "AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_ACCESS_KEY"];
const SAS: &str = "AZURE_STORAGE_SAS_TOKEN";
const CONNECTION: &str = "AZURE_STORAGE_CONNECTION_STRING";

/// A connection string, which has the form `NAME=VALUE;...` (learn.microsoft.com, page `Configure Azure Storage
/// connection strings`). It is empty if none is set.
struct ConnectionString<'a>(&'a str);

impl<'a> ConnectionString<'a> {
    fn get(&self, name: &str) -> Option<&'a str> {
        let mut pairs = self.0.split(';').filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| key.trim().eq_ignore_ascii_case(name)).map(|(_, value)| unquote(value))
    }

    fn account(&self) -> Option<&'a str> {
        self.get("AccountName").or_else(|| account_at(self.get("BlobEndpoint")?))
    }

    /// Returns the endpoint, such as `https://ACCOUNT.blob.core.windows.net`.
    ///
    /// The connection string may name the whole endpoint, or its domain. Without a connection string, the domain is
    /// `env_suffix`, the value of the variable [`SUFFIX`].
    fn endpoint(&self, account: Option<&str>, env_suffix: Option<&str>) -> Option<String> {
        let scheme = self.get("DefaultEndpointsProtocol").unwrap_or("https");
        let suffix = if self.0.is_empty() { env_suffix } else { self.get("EndpointSuffix") };
        // Accept the suffix with or without the name of the service (`blob.` or `dfs.`) in front. The Run:ai Model
        // Streamer expects the suffix with that name, and other programs expect it without.
        let suffix =
            suffix.unwrap_or("core.windows.net").trim_start_matches("blob.").trim_start_matches("dfs.");

        match self.get("BlobEndpoint") {
            Some(endpoint) => Some(endpoint.to_owned()),
            None => Some(format!("{scheme}://{}.blob.{suffix}", account?)),
        }
    }
}

/// Completes `config` with the account, the endpoint and the credentials.
pub(super) fn configure(config: &mut SourceConfig, settings: &mut Settings<'_>) -> Result<(), SettingError> {
    let bucket = config.bucket.clone();
    let endpoint = config.endpoint.clone();
    // The bucket is `CONTAINER` or `CONTAINER@ACCOUNT`.
    let mut parts = bucket.split('@');
    let container = parts.next().unwrap_or_default();
    let account_in_url = parts.next();
    let mut connection = ConnectionString(settings.env.get(CONNECTION).unwrap_or_default());
    let account_variable = ACCOUNT.iter().find_map(|name| settings.first_word(name));
    let account = account_in_url.or(account_at(&endpoint)).or(account_variable).or(connection.account());

    // Returns whether `owner` is another account than the one in use, and warns if so.
    let mut warn_if_other_account = |owner: Option<&str>| {
        let is_other = owner.is_some() && owner != account;
        if is_other {
            settings.warn(format!("keys of another storage account are not used for {bucket}"));
        }
        is_other
    };
    let is_connection_for_other_account = warn_if_other_account(connection.account());
    if is_connection_for_other_account {
        // Continue as if no connection string were set.
        connection = ConnectionString("");
    }
    let are_keys_for_other_account = warn_if_other_account(account_variable);
    let are_keys_usable = !are_keys_for_other_account;

    if let Some(account) = account {
        config.bucket = format!("{container}@{account}");
        // The error hides the account's name, because the user may have pasted a key into that variable by mistake.
        check_bucket(&config.bucket)
            .map_err(|wanted| SettingError::invalid("storage account", "***", wanted))?;
    }

    let endpoint = if endpoint.is_empty() {
        connection.endpoint(account, settings.first_word(SUFFIX))
    } else {
        Some(endpoint.clone())
    };
    let missing = SettingError::Missing {
        what: "storage account",
        flag: "--from az://CONTAINER@ACCOUNT/PREFIX/",
        env: ACCOUNT[0],
        key: "from",
    };
    let endpoint = endpoint.ok_or(missing)?;
    // Error messages show the endpoint, so remove its query, which may be a SAS that the user pasted with it.
    let without_query = endpoint.split('?').next().unwrap_or_default();
    without_query.trim_end_matches('/').clone_into(&mut config.endpoint);

    let is_azure = is_azure_endpoint(&config.endpoint);
    config.credentials = choose_credentials(settings, &connection, account, are_keys_usable, is_azure)?;
    Ok(())
}

/// Chooses the credentials, in the order that the header of this file describes.
fn choose_credentials(
    settings: &mut Settings<'_>,
    connection: &ConnectionString<'_>,
    account: Option<&str>,
    are_keys_usable: bool,
    is_azure: bool,
) -> Result<CredentialSource, SettingError> {
    let choice = settings.credentials.to_ascii_lowercase();
    let sas_or_key = if choice == "auto" || choice == "env" {
        find_sas_or_key(settings, connection, account, are_keys_usable)?
    } else {
        None
    };

    // With `auto`, the variable `AZURE_TOKEN_CREDENTIALS` may limit which kinds of identities are used.
    let selection = if choice == "auto" { Selection::of(settings) } else { Selection::All };
    // A service principal proves its identity with a secret, a certificate or a token file. Find the first of these
    // variables that is set and allowed.
    let principal_variable = [
        (SECRET, Selection::Principal),
        (CERTIFICATE, Selection::Principal),
        (TOKEN_FILE, Selection::Workload),
    ]
    .into_iter()
    .find(|(name, kind)| selection.allows(*kind) && settings.env.get(name).is_some());

    let credentials = match (choice.as_str(), sas_or_key, principal_variable) {
        (_, Some(found), _) => found,
        // With `env`, the variables may come from the Kubernetes secret of a pod. So accept only `SECRET`.
        // `CERTIFICATE` and `TOKEN_FILE` name a file, and a pod must not choose which file ossc reads.
        ("env", ..) => principal(settings, SECRET)?,
        ("oidc", ..) => principal(settings, TOKEN_FILE)?,
        ("instance", ..) => machine_identity(settings, Selection::Managed),
        // An identity's token opens every account that the identity may use, so a server outside Azure could misuse it.
        // Such a server gets the token only if the user configured it as the endpoint. A host name in the model's URL
        // is not enough.
        ("auto", _, Some((proof, _))) if is_azure || !settings.has_endpoint_in_url => {
            principal(settings, proof)?
        }
        ("auto", ..) if is_azure => machine_identity(settings, selection),
        ("auto" | "anonymous", ..) => CredentialSource::Anonymous,
        _ => {
            return Err(SettingError::invalid(
                "credentials",
                &choice,
                "write auto, env, instance, oidc or anonymous",
            ));
        }
    };
    Ok(credentials)
}

/// Finds a SAS or an account key.
///
/// `are_usable` is false if an environment variable names another account than the one in use. The variables that
/// contain only a SAS or a key are then assumed to belong to that other account, and are ignored.
fn find_sas_or_key(
    settings: &Settings<'_>,
    connection: &ConnectionString<'_>,
    account: Option<&str>,
    are_usable: bool,
) -> Result<Option<CredentialSource>, SettingError> {
    // Each of these three look-ups returns a value, and the name of its origin for error messages.
    let in_variable = |name: &'static str| {
        if !are_usable {
            return None;
        }
        Some((settings.first_word(name)?, name))
    };
    let in_connection = |name| Some((connection.get(name)?, CONNECTION));
    let in_url = settings.location.signature.as_ref().map(|sas| (sas.expose(), "the SAS in the URL"));

    let sas = in_url.or(in_variable(SAS)).or(in_connection("SharedAccessSignature"));
    if let Some((text, name)) = sas {
        let wanted = "write the whole SAS, with its sig=, in quotes";
        return as_sas(text, name).map(Some).ok_or(SettingError::invalid(name, "***", wanted));
    }

    let key = match in_connection("AccountKey") {
        // A connection string with neither a key nor an endpoint is incomplete. The shell may have cut it off at a `;`.
        None if !connection.0.is_empty() && connection.get("BlobEndpoint").is_none() => {
            let wanted = "write the whole string, with its AccountKey or SharedAccessSignature, in quotes";
            return Err(SettingError::invalid(CONNECTION, "***", wanted));
        }
        key => key.or(KEY.into_iter().find_map(in_variable)),
    };
    let Some((key, name)) = key else { return Ok(None) };

    // Azure's SDK for Python accepts a SAS in place of a key, so KServe's secrets store a SAS in the variable for the
    // key.
    if let Some(sas) = as_sas(key, name) {
        return Ok(Some(sas));
    }

    let account = account.ok_or(SettingError::IncompleteKeyPair { given: name, missing: ACCOUNT[0] })?;
    let keys = Credentials::new(account, key);
    Ok(Some(CredentialSource::Static(keys, ["the name of the account", name])))
}

/// Extracts the SAS from the value of the setting `name`. The value may begin with `?` or be a whole URL, because the
/// Azure portal shows a SAS in both forms.
fn as_sas(text: &str, name: &'static str) -> Option<CredentialSource> {
    let sas = text.rsplit('?').next().filter(|sas| is_sas(sas))?;
    Some(CredentialSource::Token(Secret::new(sas), name))
}
