//! Answers as a model hub: Hugging Face or ModelScope.
//!
//! The objects of the bucket are the files of one repository. The hub redirects requests for large files to signed
//! addresses in its storage, which end. The storage is this server under another host name, and refuses requests that
//! have the token. Protocols: huggingface.co/docs/hub/api, and the packages huggingface_hub and modelscope-hub.

use std::net::Ipv4Addr;
use std::sync::Arc;

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;

use crate::address::Address;
use crate::clock;
use crate::config::Config;
use crate::dialect::Dialect;
use crate::error::OssError;
use crate::get::{self, ResponseFault};
use crate::objects::{Object, git_id};
use crate::request::{Request, decode_path};
use crate::response::Response;
use crate::service::Service;
use crate::xet::{self, XetServer};

/// Start of the paths in the storage.
const STORAGE: &str = "/storage/";
/// Start of the paths at which Hugging Face itself sends small files.
const SMALL_FILES: &str = "/api/resolve-cache/models/";

/// Behaviour of a hub.
#[derive(Debug, Clone)]
pub struct HubConfig {
    /// Size from which files are in the storage, in bytes.
    pub stored_from: u64,
    /// Validity of signed addresses in seconds.
    pub lifetime: i64,
    /// Whether files are only for accounts that have accepted the terms of the model. The only account has.
    pub gated: bool,
    /// Whether this is a mirror, which sends all files itself, and their ETags only in responses to HEAD. A registry asks for a password then, not a token.
    pub mirror: bool,
    /// Whether clients may get the files of the storage through Xet.
    pub xet: bool,
    /// The server of Xet, unless this one plays it.
    pub xet_server: Option<XetServer>,
    /// Form of the signed addresses.
    pub storage_address: StorageAddress,
}

/// Form of the signed address of a file in the storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StorageAddress {
    /// At another server with the same objects, without TLS.
    OtherServer(std::net::SocketAddr),
    /// Another host, with the file in the path.
    OtherHost,
    /// Another host without a path, as Azure's registry has behind a private endpoint.
    QueryOnly,
    /// A path on the same host, as Google's registry has. Clients may send their token to it.
    OwnHost,
}

impl Default for HubConfig {
    fn default() -> Self {
        Self {
            stored_from: 1 << 20,
            lifetime: 3600,
            gated: false,
            mirror: false,
            xet: false,
            xet_server: None,
            storage_address: StorageAddress::OtherHost,
        }
    }
}

/// Finds the file that a request is about. The key is empty for a listing.
pub(crate) fn address(request: &Request, repository: &str) -> Result<Address, OssError> {
    let path = decode_path(&request.path).ok_or_else(|| OssError::of("InvalidObjectName"))?;
    // What follows the revision.
    let file = |rest: &str| rest.split_once('/').map_or("", |(_, file)| file).to_owned();
    let key = if let Some(key) = path.strip_prefix(STORAGE).or(request.param("Blob")) {
        key.to_owned()
    } else if let Some((_, rest)) = path.split_once("/resolve/") {
        file(rest)
    } else if let Some(rest) = path.strip_prefix(SMALL_FILES) {
        file(rest.strip_prefix(repository).unwrap_or_default().trim_start_matches('/'))
    } else {
        request.param("FilePath").unwrap_or_default().to_owned()
    };
    Ok(Address { bucket: repository.to_owned(), key })
}

/// Answers a request. `key` is that of [`address`].
pub(crate) fn answer(
    service: &Service,
    request: &Request,
    key: &str,
    fault: ResponseFault,
    now: i64,
) -> Result<Response, OssError> {
    let dialect = service.config.dialect;
    let hub = &service.config.hub;
    let repository = service.config.bucket.as_str();
    let is_model_scope = dialect == Dialect::ModelScope;
    if request.path.starts_with(STORAGE) || request.path == "/" && request.param("Blob").is_some() {
        let ends = request.param("Expires").and_then(|ends| ends.parse().ok());
        let has_token = request.header("authorization").is_some() || request.header("cookie").is_some();
        if has_token && hub.storage_address != StorageAddress::OwnHost {
            return Err(OssError::of("InvalidArgument").with_message("the token is not for the storage"));
        }
        if ends.is_none_or(|ends: i64| ends < now) || request.param("Signature").is_none() {
            let message = format!("Request has expired: {}", request.raw_query);
            return Err(OssError::of("AccessDenied").with_message(message));
        }
        let object = service.objects.resolve(key)?;
        if let Some(signed) = request.param(xet::SIGNED_RANGE) {
            if request.header("range") != Some(signed) {
                return Err(OssError::of("AccessDenied").with_message("the address is for another range"));
            }
            return get::answer(request, &xet::xorb(&object)?.object, fault, dialect);
        }
        return get::answer(request, &object, fault, dialect);
    }
    if dialect == Dialect::Registry {
        return crate::registry::answer(service, request, key, fault, now);
    }
    if let Some(xorb) = hub.xet_server.as_ref().and_then(|server| server.xorb(request)) {
        return get::answer(request, &xorb, fault, dialect);
    }
    if let Some(path) = request.path.strip_prefix(xet::CAS) {
        if !xet::is_authorized(request, now) {
            return Ok(Response::empty(401));
        }
        if let Some(server) = &hub.xet_server {
            return server.forward(request, path).ok_or_else(|| OssError::of("InternalError"));
        }
        let objects = service.objects.read();
        let hash = path.strip_prefix("/v2/reconstructions/").unwrap_or_default();
        let found =
            objects.iter().find(|(key, object)| xet::hash(hub, key, &file_id(service, object)) == hash);
        return found.map_or(Ok(Response::empty(404)), |(key, object)| {
            let url = signed_address(service, request, key, now);
            xet::reconstruction(request, hash, object, &url)
        });
    }
    if let Some(location) = other_case(request, repository) {
        let mut response = Response::empty(307);
        response.set_header("Location", location);
        return Ok(response);
    }
    let objects = service.objects.read();
    let ids: Vec<_> = objects.iter().map(|(key, object)| (key, object, file_id(service, object))).collect();
    let commit = ids.iter().fold(String::new(), |all, (key, _, id)| git_id(&[&all, key, id]));
    if let Some(refusal) =
        refuse(service, request, key.is_empty() || objects.contains_key(key), key.is_empty(), &commit)
    {
        return Ok(refusal);
    }
    let path = request.path.trim_end_matches('/');
    if key.is_empty() && is_model_scope {
        let file = |(key, object, id): &(&String, &Arc<Object>, String)| json!({"Type": "blob", "Path": key, "Size": object.size(), "Sha256": id, "Revision": git_id(&[id]), "CommittedDate": object.last_modified});
        let files: Vec<_> = ids.iter().map(file).collect();
        return Ok(document(request, &json!({"Code": 200, "Data": {"Files": files}, "Success": true})));
    }
    if key.is_empty() && path.contains(xet::TOKEN) {
        return Ok(xet::token(hub, request.header("host").unwrap_or_default(), now + hub.lifetime));
    }
    if key.is_empty() && (path.contains("/revision/") || path.ends_with(repository)) {
        let siblings: Vec<_> = objects.keys().map(|key| json!({"rfilename": key})).collect();
        let modified = objects.values().map(|object| object.last_modified).max().unwrap_or(0);
        let info = json!({"id": repository, "sha": commit, "lastModified": clock::listing_date(modified), "gated": hub.gated, "siblings": siblings,
            "private": !service.config.public, "downloads": 0, "likes": 0, "tags": []});
        return Ok(document(request, &info));
    }
    if key.is_empty() && path.ends_with("/refs") {
        // llama.cpp finds the commit of a model here.
        let main = json!({"name": "main", "ref": "refs/heads/main", "targetCommit": commit});
        return Ok(document(request, &json!({"branches": [main], "tags": [], "converts": []})));
    }
    if key.is_empty() {
        let file = |(key, object, id): &(&String, &Arc<Object>, String)| {
            let mut file = json!({"type": "file", "path": key, "size": object.size(), "oid": id});
            if is_stored(service, object) {
                file["lfs"] = json!({"oid": id, "size": object.size(), "pointerSize": 134});
                file["oid"] = git_id(&[id]).into();
                if hub.xet {
                    file["xetHash"] = xet::hash(hub, key, id).into();
                }
            }
            file
        };
        let start: usize = request.param("cursor").and_then(|cursor| cursor.parse().ok()).unwrap_or(0);
        let end = start.saturating_add(service.page_limit().unwrap_or(1000)).min(ids.len());
        let files: Vec<_> = ids.get(start..end).unwrap_or_default().iter().map(file).collect();
        let mut response = document(request, &json!(files));
        if end < ids.len() {
            // Some mirrors pass on the address at the hub.
            let host = request.header("host").filter(|_| !hub.mirror).unwrap_or("hub.invalid");
            let next = format!("<http://{host}{path}?recursive=true&cursor={end}>; rel=\"next\"");
            response.set_header("Link", next);
        }
        return Ok(response);
    }
    drop(ids);
    drop(objects);
    answer_for_file(service, request, key, commit, fault, now)
}

/// Answers a request for a file of this commit.
fn answer_for_file(
    service: &Service,
    request: &Request,
    key: &str,
    commit: String,
    mut fault: ResponseFault,
    now: i64,
) -> Result<Response, OssError> {
    let Config { dialect, hub, bucket: repository, .. } = &service.config;
    let is_model_scope = *dialect == Dialect::ModelScope;
    let object = service.objects.resolve(key)?;
    let stored = is_stored(service, &object);
    let id = file_id(service, &object);
    let location = if hub.mirror {
        None
    } else if stored {
        Some(signed_address(service, request, key, now))
    } else {
        // Hugging Face sends small files from another path.
        let is_resolve = !is_model_scope && !request.path.starts_with(SMALL_FILES);
        let key = utf8_percent_encode(key, NON_ALPHANUMERIC);
        is_resolve.then(|| format!("{SMALL_FILES}{repository}/{commit}/{key}"))
    };
    let mut response = if let Some(location) = location {
        let mut response = Response::empty(302);
        response.set_header("Location", location);
        response.set_header("X-Linked-Size", object.size().to_string());
        response.set_header("X-Linked-Etag", format!("\"{id}\""));
        response
    } else {
        fault.ignore_range |= is_model_scope;
        get::answer(request, &Object::clone(&object).etag(&id), fault, *dialect)?
    };
    if stored && hub.xet {
        let host = request.header("host").unwrap_or_default();
        response.set_header("X-Xet-Hash", xet::hash(hub, key, &id));
        response.set_header(
            "X-Xet-Refresh-Route",
            format!("http://{host}/api/models/{repository}{}{commit}", xet::TOKEN),
        );
    }
    response.set_header("X-Repo-Commit", commit);
    if hub.mirror && request.method == "GET" {
        response.headers.retain(|(name, _)| *name != "ETag");
    }
    Ok(response)
}

/// The address of a file in the storage, which is this server by another name: getaddrinfo(3) takes an address as one number.
pub(crate) fn signed_address(service: &Service, request: &Request, key: &str, now: i64) -> String {
    let (host, port) = request.header("host").and_then(|host| host.split_once(':')).unwrap_or_default();
    let host = host.parse::<Ipv4Addr>().map_or_else(|_| host.to_owned(), |ip| u32::from(ip).to_string());
    let (key, ends) = (utf8_percent_encode(key, NON_ALPHANUMERIC), now + service.config.hub.lifetime);
    let signature = format!("Expires={ends}&Signature=STORAGE-SIGNATURE");
    match service.config.hub.storage_address {
        StorageAddress::OtherServer(address) => format!("http://{address}{STORAGE}{key}?{signature}"),
        StorageAddress::OtherHost => format!("http://{host}:{port}{STORAGE}{key}?{signature}"),
        StorageAddress::QueryOnly => format!("http://{host}:{port}?Blob={key}&{signature}"),
        StorageAddress::OwnHost => format!("{STORAGE}{key}?{signature}"),
    }
}

/// The right address for a request that has the name of the repository in another letter case.
fn other_case(request: &Request, repository: &str) -> Option<String> {
    let (path, name) = (request.path.as_str(), format!("/{repository}/"));
    let at = path.to_ascii_lowercase().find(&name.to_ascii_lowercase())?;
    let (before, rest) = path.split_at(at);
    let (found, after) = rest.split_at(name.len());
    (found != name).then(|| format!("{before}{name}{after}?{}", request.raw_query))
}

fn is_stored(service: &Service, object: &Object) -> bool {
    object.size() >= service.config.hub.stored_from
}

/// Id of a file in the listing: SHA-256 of the content for all files of ModelScope, and for stored ones of Hugging Face.
pub(crate) fn file_id(service: &Service, object: &Object) -> String {
    object.file_id(service.config.dialect != Dialect::HuggingFace || is_stored(service, object))
}

/// The refusal of a request without permission, or for another repository or revision.
fn refuse(
    service: &Service,
    request: &Request,
    exists: bool,
    is_listing: bool,
    commit: &str,
) -> Option<Response> {
    let config = &service.config;
    let token = request.header("authorization").map(|value| value.trim_start_matches("Bearer "));
    let is_known = token.is_some_and(|token| config.access_keys.iter().any(|key| key.secret == token));
    let path = request.path.as_str();
    let revision = request.param("Revision").or_else(|| {
        let marks = ["/revision/", "/tree/", "/resolve/"];
        let rest = marks.iter().find_map(|mark| path.split_once(mark))?.1;
        rest.split('/').next()
    });
    let (status, code, message) = if token.is_some() && !is_known {
        (401, "", "Invalid credentials in Authorization header")
    } else if !format!("{path}/").contains(&format!("/{}/", config.bucket)) || !config.public && !is_known {
        (if is_known { 404 } else { 401 }, "RepoNotFound", "Repository not found")
    } else if config.hub.gated && !is_known && !is_listing {
        (401, "GatedRepo", "Access to this model is restricted")
    } else if revision.is_some_and(|revision| !["main", "master", commit].contains(&revision)) {
        (404, "RevisionNotFound", "Invalid rev id")
    } else if !exists {
        (404, "EntryNotFound", "Entry not found")
    } else {
        return None;
    };
    let mut response = document(request, &json!({"error": message}));
    response.status = status;
    response.code = Some(code.to_owned());
    if !code.is_empty() {
        response.set_header("X-Error-Code", code);
    }
    Some(response)
}

fn document(request: &Request, content: &serde_json::Value) -> Response {
    if request.method == "HEAD" {
        Response::empty(200)
    } else {
        Response::text(200, "application/json", content.to_string())
    }
}
