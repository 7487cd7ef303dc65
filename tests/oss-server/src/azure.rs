//! Answers as Azure Blob Storage, and verifies each SAS.
//!
//! Source: learn.microsoft.com, the pages of these operations and "Create a service SAS". The scheme Shared Key and the `delimiter`
//! of a listing are missing. An empty object whose key ends in a slash stands for the marker of a folder.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hmac::{Hmac, KeyInit as _, Mac as _};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use sha2::Sha256;

use crate::address::Address;
use crate::clock;
use crate::config::ACCESS_KEY_SECRET;
use crate::dialect::Dialect;
use crate::error::OssError;
use crate::get::{self, ResponseFault};
use crate::log::Operation;
use crate::objects::Object;
use crate::request::Request;
use crate::response::Response;
use crate::service::Service;
use crate::xml::{self, Element};

/// Name of the storage account, as Azurite has it.
pub const AZURE_ACCOUNT: &str = "devstoreaccount1";
/// Most blobs in a page.
const MAX_RESULTS: usize = 5000;

/// The key of the account in the default configuration.
#[must_use]
pub fn azure_key() -> String {
    BASE64_STANDARD.encode(ACCESS_KEY_SECRET)
}

/// A SAS of that key for a container, with these permissions until `expiry`, such as `2099-01-01T00:00:00Z`.
#[must_use]
pub fn azure_sas(container: &str, permissions: &str, expiry: &str) -> String {
    let query = format!("sp={permissions}&se={expiry}&sv=2022-11-02&sr=c");
    let signature = signature(&Request::new("GET", &format!("/?{query}"), []), container, ACCESS_KEY_SECRET);
    format!("{query}&sig={}", utf8_percent_encode(&signature, NON_ALPHANUMERIC))
}

/// The signature that the SAS in a request must have.
fn signature(request: &Request, container: &str, secret: &str) -> String {
    let resource = format!("/blob/{AZURE_ACCOUNT}/{container}");
    let names = [
        "sp", "st", "se", "", "si", "sip", "spr", "sv", "sr", "snapshot", "ses", "rscc", "rscd", "rsce",
        "rscl", "rsct",
    ];
    let text =
        names.map(|name| if name.is_empty() { &resource } else { request.param(name).unwrap_or_default() });
    let mac = Hmac::<Sha256>::new_from_slice(secret.as_bytes()).map(|mac| mac.chain_update(text.join("\n")));
    mac.map(|mac| BASE64_STANDARD.encode(mac.finalize().into_bytes())).unwrap_or_default()
}

/// Checks the credentials, and performs the operation.
pub(crate) fn answer(
    service: &Service,
    request: &Request,
    address: &Address,
    operation: Operation,
    fault: ResponseFault,
    now: i64,
) -> Result<Response, OssError> {
    authorize(service, request, address, if operation == Operation::List { 'l' } else { 'r' }, now)?;
    if address.bucket != service.config.bucket {
        return Err(OssError::of("NoSuchBucket"));
    }
    match operation {
        Operation::List
            if request.param("comp") == Some("list") && request.param("restype") == Some("container") =>
        {
            Ok(Response::text(200, "application/xml", list(service, request)))
        }
        Operation::Get | Operation::Head => {
            let marker = || service.objects.resolve(&format!("{}/", address.key));
            let object = service.objects.resolve(&address.key).or_else(|_| marker())?;
            let object = Object::clone(&object).etag(&etag(&object));
            let mut request = request.clone();
            if let Some(range) = request.header("x-ms-range").map(str::to_owned) {
                request.headers.insert(0, ("range".to_owned(), range));
            }
            let mut response = get::answer(&request, &object, fault, Dialect::Azure)?;
            response.set_header("x-ms-blob-type", "BlockBlob");
            if let Some(md5) = md5(&object) {
                response.set_header(
                    if response.status == 206 { "x-ms-blob-content-md5" } else { "Content-MD5" },
                    md5,
                );
            }
            Ok(response)
        }
        _ => Err(OssError::with_status(400, "InvalidQueryParameterValue")),
    }
}

fn authorize(
    service: &Service,
    request: &Request,
    address: &Address,
    permission: char,
    now: i64,
) -> Result<(), OssError> {
    let refuse = |status, code: &'static str| Err(OssError::with_status(status, code));
    let time = |name| Some(request.param(name)?.parse::<jiff::Timestamp>().ok()?.as_second());
    match (request.header("authorization"), request.param("sig")) {
        (Some(_), Some(_)) => refuse(400, "InvalidAuthenticationInfo"),
        (Some(_), None) if request.header("x-ms-version").is_none() => refuse(403, "AuthenticationFailed"),
        (Some(value), None) if service.keys.accepts_bearer(value, now) => Ok(()),
        (Some(_), None) => refuse(401, "InvalidAuthenticationInfo"),
        (None, Some(sent)) => {
            let is_signed = service
                .config
                .access_keys
                .iter()
                .any(|key| signature(request, &address.bucket, &key.secret) == sent);
            if !is_signed
                || time("st").is_some_and(|start| now < start)
                || time("se").is_none_or(|end| end <= now)
            {
                refuse(403, "AuthenticationFailed")
            } else if request.param("sp").is_some_and(|granted| granted.contains(permission)) {
                Ok(())
            } else {
                refuse(403, "AuthorizationPermissionMismatch")
            }
        }
        (None, None) if service.config.public => Ok(()),
        (None, None) => refuse(401, "NoAuthenticationInformation"),
    }
}

/// A page, which begins with a byte order mark as Azure's do. The marker is the next key in base64.
fn list(service: &Service, request: &Request) -> String {
    let prefix = request.param("prefix").unwrap_or_default();
    let marker = BASE64_STANDARD.decode(request.param("marker").unwrap_or_default()).unwrap_or_default();
    let objects = service.objects.read();
    let mut rest = objects.iter().filter(|(key, _)| key.starts_with(prefix) && key.as_bytes() >= &marker[..]);
    let mut blobs = Element::new("Blobs");
    for (key, object) in rest.by_ref().take(service.page_limit().unwrap_or(MAX_RESULTS)) {
        let properties = Element::new("Properties")
            .text("Last-Modified", &clock::http_date(object.last_modified))
            .text("Etag", &etag(object))
            .text("Content-Length", &object.size().to_string())
            .text("Content-Type", &object.content_type)
            .text("Content-MD5", &md5(object).unwrap_or_default())
            .text("BlobType", "BlockBlob")
            .text("AccessTier", if object.is_restore_needed() { "Archive" } else { "Hot" });
        let metadata = Element::new("Metadata");
        let is_shown =
            key.ends_with('/') && request.param("include").is_some_and(|asked| asked.contains("metadata"));
        let metadata = if is_shown { metadata.text("hdi_isfolder", "true") } else { metadata };
        let name = key.trim_end_matches('/');
        if name.starts_with(prefix) {
            blobs = blobs.child(&Element::new("Blob").text("Name", name).child(&properties).child(&metadata));
        }
    }
    let next = rest.next().map(|(key, _)| BASE64_STANDARD.encode(key)).unwrap_or_default();
    let root =
        Element::new("EnumerationResults").text("Prefix", prefix).child(&blobs).text("NextMarker", &next);
    format!("\u{feff}{}", xml::document(root))
}

/// An ETag in Azure's form, which is no hash.
fn etag(object: &Object) -> String {
    format!("0x{:.15}", object.etag.trim_matches('"').to_uppercase())
}

/// The MD5 in base64, if the object has that [checksum](Object::checksum).
fn md5(object: &Object) -> Option<String> {
    object.checksum.as_ref()?.whole_md5().map(|sum| BASE64_STANDARD.encode(sum))
}
