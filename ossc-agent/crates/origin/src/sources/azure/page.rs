//! Parses one page of an Azure container's listing, and validates its objects.
//!
//! Azure returns a listing as XML pages (learn.microsoft.com, "List Blobs"). Each page ends with a marker, with which
//! the next page is requested. Only an empty marker ends the listing: a short or empty page does not.
//!
//! This module does no I/O.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use crate::list::listed::ListedObject;
use crate::sources::bucket::page::{Cursor, Page, checked_object};
use ossc_base::{Algorithm, Digest, Object, Polynomial};
use ossc_http::uri;

/// The polynomial of Azure's CRC-64.
pub(super) const POLYNOMIAL: Polynomial = Polynomial::Nvme;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EnumerationResults {
    blobs: Blobs,
    next_marker: Option<String>,
}

#[derive(Deserialize)]
struct Blobs {
    #[serde(rename = "Blob", default)]
    all: Vec<Blob>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Blob {
    name: Name,
    properties: Properties,
    metadata: Option<Metadata>,
}

#[derive(Deserialize)]
struct Name {
    #[serde(rename = "$text")]
    text: String,
    /// Whether the name is percent-encoded. Azure encodes a name if XML cannot represent one of its characters.
    #[serde(rename = "@Encoded", default)]
    is_encoded: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Properties {
    #[serde(rename = "Last-Modified")]
    modified: String,
    etag: String,
    #[serde(rename = "Content-Length")]
    size: Option<u64>,
    #[serde(rename = "Content-MD5")]
    md5: String,
    blob_type: String,
    access_tier: String,
    resource_type: String,
}

#[derive(Deserialize)]
struct Metadata {
    /// The text `true` if the blob only marks a folder. Azure has chosen the field's name.
    #[serde(alias = "Hdi_isfolder")]
    hdi_isfolder: Option<String>,
}

/// Parses a page of the listing below the prefix `base`. The objects' names are relative to `base`.
pub(crate) fn parse(body: &[u8], base: &str) -> Result<Page, String> {
    let document: EnumerationResults = quick_xml::de::from_reader(body)
        .map_err(|error| format!("the response is not a listing: {error}"))?;

    let mut objects = Vec::new();
    for Blob { name, properties, metadata } in document.blobs.all {
        let decoded = if name.is_encoded { uri::decode(&name.text) } else { Some(name.text.as_str().into()) };
        let mut key = decoded.ok_or("a name is not UTF-8")?.into_owned();
        let size = properties.size.ok_or("a blob has no size")?;

        // Azure marks a folder with an empty blob whose name does not end in a slash. Add the slash, because the rest
        // of this crate recognizes a folder by its trailing slash.
        let is_marked = metadata.is_some_and(|metadata| metadata.hdi_isfolder.as_deref() == Some("true"));
        let is_folder = is_marked || properties.resource_type == "directory";
        if is_folder && size == 0 && !key.ends_with('/') {
            key.push('/');
        }

        let modified = httpdate::parse_http_date(&properties.modified).ok();
        let object = checked_object(key, base, size, &properties.etag, modified, POLYNOMIAL)?;
        let object = Object { digest: md5(&properties.blob_type, &properties.md5), ..object };
        let is_archived = properties.access_tier == "Archive";
        // The name is empty for the entry of `base` itself, which is not a file of the model.
        if !object.name.is_empty() {
            objects.push(ListedObject { object, is_symlink: false, is_archived });
        }
    }

    // An empty marker means that this is the last page.
    let next_marker = document.next_marker.filter(|marker| !marker.is_empty());
    Ok(Page { objects, next: next_marker.map(Cursor::Token) })
}

/// Returns the MD5 that was stored with the upload, if any.
///
/// Only the MD5 of a block blob (Azure's ordinary type of blob) is used. A blob of another type can be modified in
/// place, and its stored MD5 is then out of date.
pub(super) fn md5(blob_type: &str, base64: &str) -> Option<Digest> {
    let digest = Digest::new(Algorithm::Md5, &STANDARD.decode(base64).ok()?);
    if blob_type == "BlockBlob" { digest } else { None }
}
