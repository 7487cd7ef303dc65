//! Parses the URLs of Azure Blob Storage, as inference engines and platforms write them.
//!
//! Each container belongs to a storage account. The rest of this crate knows only buckets, so the two names become one
//! bucket name: `CONTAINER@ACCOUNT`.

use crate::location::{Location, Parsed, WebAddress};
use crate::sources::bucket::{after_scheme, checked};
use ossc_http::secret::Secret;
use ossc_http::uri;

/// The domains of Azure Blob Storage: the public cloud, the public cloud's DNS zone endpoints, the cloud in China, and
/// the cloud of the US government.
const DOMAINS: [&str; 4] = [
    ".blob.core.windows.net",
    ".blob.storage.azure.net",
    ".blob.core.chinacloudapi.cn",
    ".blob.core.usgovcloudapi.net",
];

/// Parses a URL. Returns `None` if it is not an Azure URL.
pub(super) fn parse(text: &str) -> Option<Parsed> {
    // Split off the query only if it is a shared access signature (SAS).
    let (url, sas) = match text.split_once('?') {
        Some((url, query)) if is_sas(query) => (url, Some(query)),
        _ => (text, None),
    };
    let (scheme, rest) = url.split_once(':')?;

    let location = match scheme.to_ascii_lowercase().as_str() {
        "az" | "azure" | "abfs" | "abfss" | "wasb" | "wasbs" if rest.starts_with('/') => {
            after_scheme(rest).and_then(with_host)
        }
        // The Triton Inference Server writes `as://ACCOUNT/CONTAINER/PREFIX`.
        "as" if rest.starts_with('/') => {
            after_scheme(rest).map(|location| in_account(&location.bucket, &location.prefix))
        }
        _ => parse_address(&WebAddress::parse(text)?)?,
    };

    let location = checked(location, check_bucket);
    Some(location.map(|location| Location { signature: sas.map(Secret::new), ..location }))
}

/// Whether a text is a shared access signature (SAS), which is a signed query string that grants access.
///
/// An access token cannot be mistaken for a SAS. A token has `=` only as padding at its end.
pub(crate) fn is_sas(text: &str) -> bool {
    text.split('&').any(|pair| pair.starts_with("sig="))
}

/// Whether Azure runs the server at this endpoint.
pub(crate) fn is_azure_endpoint(endpoint: &str) -> bool {
    DOMAINS.iter().any(|domain| uri::split_address(endpoint).0.ends_with(domain))
}

/// Returns the storage account of an endpoint. Azure's endpoints have the account in the host name. Azurite, Azure's
/// local emulator, has the account in the path.
pub(super) fn account_at(endpoint: &str) -> Option<&str> {
    let (server, path) = uri::split_address(endpoint);
    // `server` has the form `SCHEME://HOST`, so the host follows its last slash.
    let blob_host = server.rsplit('/').next().filter(|host| host.contains(".blob."));
    let account = match blob_host {
        Some(host) => host.split('.').next(),
        None => path.split('/').nth(1),
    };
    account.filter(|name| !name.is_empty())
}

/// If the bucket is written as `CONTAINER@HOST`, derives the account and the endpoint from the host.
///
/// An account's Data Lake host (`dfs`) serves the same data as its `blob` host, so the `blob` host is used.
fn with_host(location: Location) -> Parsed {
    let Some((container, host)) = location.bucket.split_once('@') else { return Ok(location) };
    let Some((account, _)) = host.split_once('.') else { return Ok(location) };

    let endpoint = format!("https://{}", host.replacen(".dfs.", ".blob.", 1));
    if !is_azure_endpoint(&endpoint) {
        return Err("this is not an Azure Storage host; \
             hint: write az://CONTAINER/PREFIX/, and pass the server as --endpoint");
    }
    Ok(Location { bucket: format!("{container}@{account}"), endpoint: Some(endpoint), ..location })
}

/// Builds the location for the path `CONTAINER/PREFIX` in this account.
fn in_account(account: &str, path: &str) -> Location {
    let location = Location::in_bucket(path);
    Location { bucket: format!("{}@{account}", location.bucket), ..location }
}

/// Parses an http or https URL. Returns `None` if the host belongs neither to Azure nor to the emulator Azurite, which
/// is recognized by its default port or its default account.
fn parse_address(address: &WebAddress<'_>) -> Option<Parsed> {
    let WebAddress { scheme, host, port, path, .. } = address;
    let server = format!("{scheme}://{}{port}", host.replacen(".dfs.", ".blob.", 1));
    let is_emulator = *port == ":10000" || path.starts_with("devstoreaccount1/");
    if !is_emulator && !is_azure_endpoint(&server) {
        return None;
    }

    Some(locate_at_server(address, server))
}

/// Builds the location for a URL at `server`. The account is in the host name at Azure, and in the first path segment
/// at Azurite.
fn locate_at_server(address: &WebAddress<'_>, server: String) -> Parsed {
    let path = address.object_path()?;
    let (first, rest) = path.split_once('/').unwrap_or((&path, ""));
    // At Azurite, the first segment is the account, and becomes part of the endpoint.
    let (endpoint, path) =
        if is_azure_endpoint(&server) { (server, &*path) } else { (format!("{server}/{first}"), rest) };

    let location = in_account(account_at(&endpoint).unwrap_or_default(), path);
    Ok(Location { endpoint: Some(endpoint), ..location })
}

/// Checks a bucket name of the form `CONTAINER` or `CONTAINER@ACCOUNT` (learn.microsoft.com, page `Naming rules and
/// restrictions for Azure resources`). The character `$` is allowed for the special containers `$web` and `$root`.
pub(super) fn check_bucket(name: &str) -> Result<(), &'static str> {
    let (container, account) = match name.split_once('@') {
        Some((container, account)) => (container, Some(account)),
        None => (name, None),
    };
    let is_name = |name: &str, max_length, other_characters: &str| {
        (3..=max_length).contains(&name.len())
            && name
                .chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || other_characters.contains(c))
    };

    if !is_name(container, 63, "-$") {
        Err("the container name must be 3 to 63 characters from a-z, 0-9 and '-'")
    } else if account.is_some_and(|account| !is_name(account, 24, "")) {
        Err("the account name must be 3 to 24 characters from a-z and 0-9")
    } else {
        Ok(())
    }
}
