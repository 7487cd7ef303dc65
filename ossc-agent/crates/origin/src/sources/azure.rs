//! Describes Azure Blob Storage as a source of models: its environment variables and error codes.
//!
//! Azure calls a bucket a *container*, and an object a *blob*. A container's name is unique only within its storage
//! account, so this client writes `CONTAINER@ACCOUNT`. A *SAS* (shared access signature) is a query string that grants
//! access to a container or a blob.

mod container;
mod identity;
pub(crate) mod page;
mod settings;
mod signer;
pub(crate) mod url;

use crate::config::{Kind, SourceConfig};
use crate::error::Error;
use crate::provider::{Provider, Reaction};
use ossc_base::env_vars;

/// Describes the sources that are written as `az://CONTAINER/PREFIX/`, or in another form that the module `url` parses.
pub static AZURE: Kind = Kind {
    scheme: "az",
    noun: "the store",
    url_noun: "a path in Azure Blob Storage",
    // No variable stands in for a key of ossc's configuration file. The module `settings` reads Azure's variables
    // itself.
    variables: &[],
    ignores: |_, _, _| false,
    secret_variables: &[
        c"AZURE_STORAGE_KEY",
        c"AZURE_STORAGE_ACCOUNT_KEY",
        c"AZURE_STORAGE_ACCESS_KEY",
        c"AZURE_STORAGE_SAS_TOKEN",
        c"AZURE_STORAGE_CONNECTION_STRING",
        c"AZURE_CLIENT_SECRET",
        c"IDENTITY_HEADER",
        c"MSI_SECRET",
        // This variable holds the URLs from the command line that contain a SAS.
        env_vars::secret::OSSC_SIGNED_URLS,
    ],
    // The credentials that a Kubernetes pod may set through its secret.
    key_variables: &[
        "AZURE_STORAGE_KEY",
        "AZURE_STORAGE_ACCOUNT_KEY",
        "AZURE_STORAGE_ACCESS_KEY",
        "AZURE_STORAGE_SAS_TOKEN",
        "AZURE_STORAGE_CONNECTION_STRING",
        "AZURE_CLIENT_SECRET",
        "AZURE_CLIENT_ID",
        "AZURE_TENANT_ID",
    ],
    endpoint_variables: &[settings::ACCOUNT[0], settings::ACCOUNT[1], settings::SUFFIX],
    // Sources in different accounts may share credentials, because one identity can have roles in many accounts. This
    // does not leak an account's own key, because the module `settings` never uses such a key for another account.
    has_global_keys: true,
    has_layers: false,
    hub: None,
    configure: settings::configure,
    advice,
    parse_url: url::parse,
    provider: |_| &PROVIDER,
    open: container::open,
};

/// The provider Azure. Its codes come from learn.microsoft.com "Common REST API error codes" and "Azure Blob Storage
/// error codes".
static PROVIDER: Provider = Provider {
    name: "Azure",
    scheme: "az",
    id_prefix: "az:",
    polynomial: page::POLYNOMIAL,
    codes: &[
        (
            "AuthenticationFailed",
            Reaction::RenewKeys,
            "the key is wrong, the SAS has expired or is for another path, or the clock of this machine is wrong",
        ),
        ("InvalidAuthenticationInfo", Reaction::RenewKeys, "the token has expired, or is for another tenant"),
        ("NoAuthenticationInformation", Reaction::Refuse, ""),
        ("Unauthorized", Reaction::RenewKeys, ""),
        (
            "AuthorizationPermissionMismatch",
            Reaction::Refuse,
            "a SAS needs the permissions read and list (sp=rl), and an identity the role Storage Blob Data Reader",
        ),
        (
            "AuthorizationFailure",
            Reaction::Refuse,
            "check the network rules of the account, and the credentials",
        ),
        ("ContainerNotFound", Reaction::Refuse, "check the container and account names"),
        ("ConditionNotMet", Reaction::ByStatus, "the blob was replaced during the load: load again"),
        ("BlobArchived", Reaction::Refuse, "the blob is archived: rehydrate it first"),
        // Both codes mean that the server partition with the blob is overloaded (Azure's page `Scalability and
        // performance targets for Blob storage`).
        ("ServerBusy", Reaction::SlowDown, ""),
        ("OperationTimedOut", Reaction::SlowDown, ""),
    ],
    // Azure's errors have no second, more detailed code.
    finer_codes: &[],
    status_codes: &[
        (401, "Unauthorized"),
        (403, "Forbidden"),
        (404, "BlobNotFound"),
        (409, "Conflict"),
        (503, "ServerBusy"),
    ],
    keys: Some("AZURE_STORAGE_SAS_TOKEN or AZURE_STORAGE_KEY, or run `az login`"),
    is_web_api: false,
};

/// Returns a general hint if the service refused a request, or did not find the container or the blob.
fn advice(error: &Error, config: &SourceConfig, _is_listing: bool) -> Option<String> {
    if !matches!(error.service()?.status, 401 | 403 | 404 | 409) {
        return None;
    }

    Some(format!(
        "check the account, container and path, and the permissions of the credentials ({})",
        config.credentials.name()
    ))
}
