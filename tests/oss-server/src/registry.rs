//! Answers as an OCI registry with a token service.
//!
//! Each object is a layer of the one manifest: a tar of KitOps if its key ends in `.tar` or `.tar+gzip`, a layer of Ollama if its
//! key is such a media type, else a file of oras. Large layers are in the storage of a hub.
//! Protocols: the OCI Distribution Specification, and distribution.github.io, "Token Authentication".

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::json;

use crate::address::Address;
use crate::error::OssError;
use crate::get::{self, ResponseFault};
use crate::hub;
use crate::objects::Object;
use crate::request::{Request, parse_query};
use crate::response::Response;
use crate::service::Service;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// The content of the configuration, and its digest.
const EMPTY: (&str, &str) = ("{}", "sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a");
const TOKEN: &str = "REGISTRY-TOKEN-";

fn digest(object: &Object) -> String {
    format!("sha256:{}", object.file_id(true))
}

/// Finds the object that a request is about. Only a manifest has a bucket without a key.
pub(crate) fn address(service: &Service, request: &Request) -> Result<Address, OssError> {
    let mut address = hub::address(request, &service.config.bucket)?;
    if let Some((_, wanted)) = request.path.split_once("/blobs/") {
        let objects = service.objects.read();
        let found = objects.iter().find(|(_, object)| digest(object) == wanted);
        address.key = found.map_or(wanted, |(key, _)| key).to_owned();
    } else if address.key.is_empty() && !request.path.contains("/manifests/") {
        address.bucket.clear();
    }
    Ok(address)
}

/// Answers a request that is not for the storage. `key` is that of [`address`].
pub(crate) fn answer(
    service: &Service,
    request: &Request,
    key: &str,
    fault: ResponseFault,
    now: i64,
) -> Result<Response, OssError> {
    let config = &service.config;
    let authorization = request.header("authorization");
    let basic =
        |id: &str, secret: &str| format!("Basic {}", BASE64_STANDARD.encode(format!("{id}:{secret}")));
    let has_password =
        config.access_keys.iter().any(|key| authorization == Some(&basic(&key.id, &key.secret)));
    if request.path == "/token" {
        return Ok(issue_token(service, request, has_password, now));
    }
    let end =
        authorization.and_then(|value| value.strip_prefix("Bearer ")?.strip_prefix(TOKEN)?.parse().ok());
    if if config.hub.mirror { !has_password && !config.public } else { end.is_none_or(|end: i64| end < now) }
    {
        let host = request.header("host").unwrap_or_default();
        let bearer = format!(
            "Bearer realm=\"{}://{host}/token\",service=\"test\",scope=\"repository:{}:pull\"",
            if config.tls { "https" } else { "http" },
            config.bucket
        );
        let mut response = error(request, 401, "UNAUTHORIZED");
        response
            .set_header("Www-Authenticate", if config.hub.mirror { "Basic realm=\"test\"" } else { &bearer });
        return Ok(response);
    }
    let Some(path) = request.path.strip_prefix(&format!("/v2/{}/", config.bucket)) else {
        return Ok(error(request, 404, "NAME_UNKNOWN"));
    };
    if let Some(reference) = path.strip_prefix("manifests/") {
        return manifest(service, request, reference);
    }
    let empty = (key == EMPTY.1).then(|| Object::bytes(EMPTY.0).into());
    // Public ECR refuses each HEAD of a blob.
    let Some(object) = service.objects.get(key).or(empty).filter(|_| request.method == "GET") else {
        return Ok(error(request, 404, "BLOB_UNKNOWN"));
    };
    if config.hub.mirror || object.size() < config.hub.stored_from {
        return get::answer(request, &Object::clone(&object).etag(&digest(&object)), fault, config.dialect);
    }
    let mut response = Response::empty(307);
    response.set_header("Location", hub::signed_address(service, request, key, now));
    Ok(response)
}

/// A token for a password, a refresh token, or nobody. That of nobody has ended, unless the repository is public.
fn issue_token(service: &Service, request: &Request, has_password: bool, now: i64) -> Response {
    let config = &service.config;
    let form = [request.query.clone(), parse_query(&String::from_utf8_lossy(&request.body))].concat();
    let value = |name: &str| form.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str());
    let is_known =
        has_password || config.access_keys.iter().any(|key| value("refresh_token") == Some(&key.secret));
    let has_keys = request.header("authorization").or(value("refresh_token")).is_some();
    if has_keys && !is_known {
        return error(request, 401, "UNAUTHORIZED");
    }
    let has_scope = value("scope") == Some(&format!("repository:{}:pull", config.bucket))
        && value("service") == Some("test");
    let end = if has_scope && (is_known || config.public) { now + config.hub.lifetime } else { 0 };
    let name = if request.method == "POST" { "access_token" } else { "token" };
    Response::text(200, "application/json", json!({name: format!("{TOKEN}{end}")}).to_string())
}

fn manifest(service: &Service, request: &Request, reference: &str) -> Result<Response, OssError> {
    let layer = |(key, object): (&String, &std::sync::Arc<Object>)| {
        if key.starts_with("ollama.image.") {
            return json!({"mediaType": format!("application/vnd.{key}"), "digest": digest(object), "size": object.size()});
        }
        let kind = match key.rsplit_once('.') {
            Some((_, packing @ ("tar" | "tar+gzip"))) => {
                format!("application/vnd.kitops.modelkit.model.v1.{packing}")
            }
            _ => "application/vnd.oci.image.layer.v1.tar".to_owned(),
        };
        json!({"mediaType": kind, "digest": digest(object), "size": object.size(), "annotations": {"org.opencontainers.image.title": key}})
    };
    let layers: Vec<_> = service.objects.read().iter().map(layer).collect();
    let config =
        json!({"mediaType": "application/vnd.oci.empty.v1+json", "digest": EMPTY.1, "size": EMPTY.0.len()});
    let document = json!({"schemaVersion": 2, "mediaType": MANIFEST, "artifactType": "application/vnd.unknown.artifact.v1", "config": config, "layers": layers});
    let object = Object::bytes(document.to_string());
    let is_accepted =
        request.headers.iter().any(|(name, value)| name == "accept" && value.contains(MANIFEST));
    // `latest`, `v1`, `v2` and so on all name the one manifest.
    let is_tag = reference == "latest" || reference.starts_with('v');
    if !is_accepted || !is_tag && reference != digest(&object) {
        return Ok(error(request, 404, "MANIFEST_UNKNOWN"));
    }
    let mut response = get::answer(request, &object, ResponseFault::default(), service.config.dialect)?;
    response.headers.retain(|(name, _)| *name != "Content-Type");
    response.set_header("Content-Type", MANIFEST);
    response.set_header("Docker-Content-Digest", digest(&object));
    Ok(response)
}

fn error(request: &Request, status: u16, code: &str) -> Response {
    let document = json!({"errors": [{"code": code, "message": code.to_lowercase().replace('_', " ")}]});
    let response = match request.method.as_str() {
        "HEAD" => Response::empty(status),
        _ => Response::text(status, "application/json", document.to_string()),
    };
    Response { code: Some(code.to_owned()), ..response }
}
