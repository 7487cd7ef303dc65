//! Fuzz targets for the parsers of the client. Their input stands for data from stores and credential services, and
//! for endpoints that users write. Each target panics when a parser accepts impossible input, or when the result
//! breaks a rule that the rest of the client relies on.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::clock::ServerClock;
use super::credentials;
use super::endpoint::AddressingStyle;
use super::error::{ErrorResponse, ServiceError};
use super::response;
use super::sources::bucket::page::{self, Paging};
use super::sources::oss::codes::PROVIDER;
use super::sources::{azure, huggingface, modelscope, oci, oss, s3};
use super::xet::decoder::Decoder;
use super::xet::reconstruction::{self, Term};
use super::{AZURE, CredentialSource, Location, SettingError, Settings, SourceConfig, Variables};
use ossc_base::{ByteRange, ETag, Object};
use ossc_http::authority::Authority;
use ossc_http::uri;

type Target = fn(&[u8]);

/// The targets of this crate.
pub const TARGETS: &[(&str, Target)] = &[
    ("credentials", credentials::fuzzing::documents),
    ("cloud_settings", cloud_settings),
    ("endpoint", endpoint),
    ("error", error),
    ("listing", listing),
    ("oci", oci_documents),
    ("reply", reply_head),
    ("tar", tar),
    ("xet_chunks", xet_chunks),
    ("xet_reconstruction", xet_reconstruction),
];

/// The terms for the bytes 100 to 1000 of a file, which must cover them without a gap.
fn xet_reconstruction(bytes: &[u8]) {
    let Ok(terms) = reconstruction::parse(bytes, ByteRange::new(100, 1000), 1 << 40, |_| Ok(())) else {
        return;
    };
    assert!(terms[0].in_file.start() <= 100 && terms[terms.len() - 1].in_file.end() >= 1000);
    assert!(terms.windows(2).all(|pair| pair[0].in_file.end() == pair[1].in_file.start()));
    assert!(
        terms
            .iter()
            .all(|term| !term.in_file.is_empty() && !term.chunks.is_empty() && term.in_xorb.len() >= 8)
    );
}

/// The first chunk of a term, the number of its chunks and its size, followed by a range of a xorb.
fn xet_chunks(bytes: &[u8]) {
    let Some((&[first, count, a, b, c], response)) = bytes.split_first_chunk() else { return };
    let (first, size) = (u32::from(first), u32::from_le_bytes([a, b, c, 0]));
    if response.len() >= 8
        && let Ok(unpacked) = unpack_term(response, first..first + u32::from(count), size.into())
    {
        assert_eq!(unpacked.len(), size as usize);
    }
}

/// Gives the decoder a response in short pieces. It must not ask for bytes beyond its end.
pub(crate) fn unpack_term(
    mut response: &[u8],
    chunks: std::ops::Range<u32>,
    size: u64,
) -> Result<Vec<u8>, &'static str> {
    let (in_file, in_xorb) = (ByteRange::new(0, size), ByteRange::new(0, response.len() as u64));
    let (mut decoder, mut unpacked) =
        (Decoder::new(&Term { in_file, address: (), in_xorb, chunks }, 0), Vec::new());
    while (unpacked.len() as u64) < size {
        let count = decoder.room().len().min(7);
        decoder.room()[..count].copy_from_slice(&response[..count]);
        response = &response[count..];
        decoder.advance(count)?;
        unpacked.extend_from_slice(decoder.take(usize::MAX).unwrap_or_default());
    }
    Ok(unpacked)
}

/// A page of ListObjectsV2 or List Blobs, below a prefix, or of a hub's listing.
fn listing(bytes: &[u8]) {
    const BASE: &str = "m/";
    let check = |object: &Object| {
        assert!(object.size <= ossc_base::Object::MAX_SIZE, "{object:?}");
        assert!(object.etag.as_str().bytes().all(|byte| byte.is_ascii_graphic()), "{object:?}");
    };
    modelscope::parse_page(bytes).unwrap_or_default().iter().for_each(check);
    huggingface::parse_page(bytes, SystemTime::UNIX_EPOCH).unwrap_or_default().iter().for_each(check);
    let of_azure = azure::page::parse(bytes, BASE);
    let page = match of_azure.or_else(|_| page::parse(bytes, BASE, Paging::Encoded, Default::default())) {
        Ok(page) => page,
        Err(reason) => {
            return assert!(!reason.contains(char::is_control), "it can forge lines of the log: {reason:?}");
        }
    };
    for object in page.objects.into_iter().map(|listed| listed.object) {
        assert!(!object.name.is_empty() && object.key == format!("{BASE}{}", object.name), "{object:?}");
        check(&object);
    }
}

/// A manifest of a registry, Docker's configuration, or a reference.
fn oci_documents(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Ok(manifest) = oci::manifest::Manifest::parse(bytes) {
        _ = (
            manifest.in_index(),
            manifest.created(),
            manifest.base_kit(None),
            manifest.base_kit(Some(bytes)),
        );
        assert!(manifest.layers().unwrap_or_default().iter().all(|layer| layer.size <= Object::MAX_SIZE));
    }
    if let Ok(oci::keys::Entry { helper: Some(helper), .. }) = oci::keys::parse(&text, "r.io/org/m") {
        assert!(
            !helper.contains([' ', ';', '$', '/', '\n', '`']),
            "it becomes part of a command: {helper:?}"
        );
    }
    if let Some(Ok(location)) = oci::reference::parse(&text) {
        let path = format!("{}/{}", location.bucket, location.revision.unwrap_or_default());
        assert!(
            !path.contains("/../") && !path.contains(['?', '#', ' ', '\n']),
            "it becomes part of a request: {path:?}"
        );
    }
}

/// A tar layer, which is read in ranges of the size that its last byte chooses.
fn tar(bytes: &[u8]) {
    sparse_files(bytes);
    let (mut index, size) = (oci::tar::TarIndex::default(), bytes.len() as u64);
    let most = 1024 + 64 * usize::from(bytes.last().copied().unwrap_or_default());
    let mut last = None;
    while let Some(range) = index.next_range(size) {
        assert!(last.replace(range.start()) < Some(range.start()), "the search does not advance");
        let rest = bytes.get(usize::try_from(range.start()).unwrap_or_default()..).unwrap_or_default();
        if index.add(rest.get(..most).unwrap_or(rest), size, "").is_err() {
            return;
        }
    }
    assert!(index.members.iter().all(|member| member.range.end() <= size));
    let unread =
        index.members.iter().filter(|member| member.digest.is_none()).map(|member| member.range.len());
    let kept = index.unread.iter().map(|(before, _)| before.len()).sum::<usize>() + index.tail.len();
    let is_partial = index.needs_stream || index.unread.iter().any(|(_, name)| name.is_none());
    assert!(is_partial || unread.sum::<u64>() + kept as u64 == size);
}

/// The sparse files of a tar layer, of which none gives more bytes than its size.
fn sparse_files(bytes: &[u8]) {
    use std::io::{self, Read as _};

    let mut archive = ::tar::Archive::new(bytes);
    for mut entry in archive.entries().into_iter().flatten().map_while(Result::ok) {
        let Ok(Some(sparse)) = super::SparseFile::of(&mut entry) else { continue };
        let (size, stored) = (sparse.size, entry.size());
        let read =
            sparse.expand(entry, stored).and_then(|file| io::copy(&mut file.take(1 << 16), &mut io::sink()));
        assert!(read.unwrap_or_default() <= size);
    }
}

/// An error document, in a body and, as base64, in `x-oss-err`.
fn error(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    for facts in [
        ErrorResponse { status: 403, body: bytes, ..ErrorResponse::new(&PROVIDER, 0) },
        ErrorResponse {
            status: 404,
            err: Some(&text),
            request_id: Some(&text),
            ec: Some(&text),
            ..ErrorResponse::new(&PROVIDER, 0)
        },
    ] {
        let error = ServiceError::new("GET", "oss://b/k", &facts);
        let line = error.to_string();
        assert!(!line.contains(char::is_control), "it can forge lines of the log: {line:?}");
        let signed = error.string_to_sign().unwrap_or_default();
        let shows = |line: &str| line.starts_with("x-oss-security-token:") && !line.ends_with(":***");
        assert!(!signed.lines().any(shows), "a token is shown: {signed:?}");
        let _class = super::Error::Service(Box::new(error)).is_retryable();
    }
}

/// The head of a response on the data path, its dates, and the check that it matches a range.
fn reply_head(bytes: &[u8]) {
    let parsed = response::parse(bytes);
    let Ok(Some((head, length))) = parsed else { return };
    assert!(length <= bytes.len());
    // A head arrives in pieces: it must be complete at the same byte each time, and not before.
    std::assert_matches!(response::parse(&bytes[..length]), Ok(Some((_, same))) if same == length);
    assert!(!matches!(response::parse(&bytes[..length - 1]), Ok(Some(_))), "complete before its end");
    let object = Object {
        key: "k".to_owned(),
        name: "k".to_owned(),
        size: 100,
        etag: ETag::new("\"5B3C\""),
        modified: SystemTime::UNIX_EPOCH,
        digest: None,
        polynomial: ossc_base::Polynomial::Xz,
        source: ossc_base::SourceId::default(),
    };
    let range = ByteRange::new(10, 30);
    if head.check_range("oss://b/k", &object, range, None).is_ok() {
        std::assert_matches!(head.status, 200 | 206);
        // Without a length, the range gives it.
        assert!(
            head.content_length
                .is_none_or(|length| length == if head.is_whole() { object.size } else { range.len() })
        );
    }
    let response = ErrorResponse::from_headers(&PROVIDER, head.status, |name| head.header(name), None, bytes);
    let line = ServiceError::new("GET", "oss://b/k", &response).to_string();
    assert!(!line.contains(char::is_control), "it can forge lines of the log: {line:?}");
    for date in String::from_utf8_lossy(bytes).lines().filter_map(|line| line.split_once(": ")) {
        let clock = ServerClock::default();
        if clock.sync_to_date_header(date.1) {
            // Panics on a time that HTTP dates cannot express.
            httpdate::fmt_http_date(clock.now());
        }
    }
}

/// Variables with one value for some names.
struct Same<'a>(&'a [&'a str], &'a str);

impl Variables for Same<'_> {
    fn get_raw(&self, name: &str) -> Option<&str> {
        self.0.contains(&name).then_some(self.1)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.get_raw(name)
    }

    fn path(&self, _: &'static str, given: &Path) -> Result<PathBuf, SettingError> {
        Ok(given.to_owned())
    }
}

/// A URL of Azure or Google, a connection string, a key file, or the response of a token service.
fn cloud_settings(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    if let Err(message) = credentials::token_client::parse_token(bytes, SystemTime::UNIX_EPOCH) {
        assert!(!message.contains(char::is_control), "it can forge lines of the log: {message:?}");
    }
    if let Ok(key) = s3::google::key::Key::from_text(&text) {
        assert_eq!([key.field("token_uri"), key.field("token_url")], [None, None], "a pod chooses a server");
    }
    let location = match super::parse_url(&text) {
        Some((kind, Ok(location))) if *kind == AZURE => location,
        _ => Location::in_bucket("models/m/"),
    };
    let Location { bucket, prefix, endpoint, .. } = location.clone();
    let mut config = SourceConfig {
        kind: &AZURE,
        revision: None,
        endpoint: endpoint.unwrap_or_default(),
        bucket,
        prefix,
        region: None,
        metadata_service: None,
        uses_xet: false,
        signature_v1: false,
        addressing: None,
        request_payer: false,
        series: None,
        query: Vec::new(),
        include: Vec::new(),
        exclude: Vec::new(),
        proxy: None,
        proxy_variables: Default::default(),
        ca_file: None,
        credentials: CredentialSource::Anonymous,
        access: Default::default(),
        request_timeout: Default::default(),
        nics: Vec::new(),
    };
    let env = Same(&["AZURE_STORAGE_CONNECTION_STRING"], &text);
    if (AZURE.configure)(&mut config, &mut Settings { location, credentials: "env", ..Settings::new(&env) })
        .is_ok()
    {
        assert!(config.bucket.bytes().all(|byte| byte.is_ascii_graphic()), "not for the head of a request");
        assert!(!config.endpoint.contains('?'), "messages may show a SAS");
    }
}

/// An endpoint, then a bucket, a region and a key, each on a line.
fn endpoint(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.split('\n');
    let mut next = || lines.next().unwrap_or_default();
    let (endpoint, bucket, region, key) = (next(), next(), next(), next());
    if let Ok(authority) = Authority::parse(endpoint) {
        let scheme = if authority.tls { "https" } else { "http" };
        let again = format!("{scheme}://{}", authority.host_header());
        assert_eq!(Authority::parse(&again), Ok(authority), "{again}");
    }
    let encoded = uri::path(key);
    assert!(encoded.bytes().all(|byte| byte.is_ascii_graphic()), "{encoded}");
    assert_eq!(uri::decode(&encoded).as_deref(), Some(key));
    assert_eq!(uri::decode(&uri::component(key)).as_deref(), Some(key));
    let region = Some(region).filter(|region| !region.is_empty());
    for (cname, resolve) in [false, true]
        .into_iter()
        .flat_map(|cname| [oss::endpoint::resolve, s3::endpoint::resolve].map(|of| (cname, of)))
    {
        let Ok(endpoint) = resolve(endpoint, bucket, cname.then_some(AddressingStyle::Cname), region) else {
            continue;
        };
        let line = format!(
            "{}{}{}",
            endpoint.authority().host_header(),
            endpoint.path(key),
            endpoint.region().unwrap_or_default()
        );
        assert!(line.bytes().all(|byte| byte.is_ascii_graphic()), "not for the head of a request: {line:?}");
    }
}

#[cfg(test)]
#[path = "../corpus.rs"]
mod corpus;
