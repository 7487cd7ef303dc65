//! Tests of the client against small servers with canned responses. `conformance` has what each kind of source must do.
//! `control` covers listings and metadata, `data` ranged GETs, `gateways` other forms of their responses, `hubs` and
//! `mirrors` model hubs, `locate` the discovery of region and addressing style, `tls` https, `proxy` clients behind a
//! proxy, `s3`, `google` and `azure` what these do in another way, `stores` each store as the test server behaves like
//! it, and `parser_properties` unexpected bytes. `server` is the mock server, which the tests of the credential sources
//! use too.

mod azure;
mod conformance;
mod control;
mod data;
mod gateways;
mod google;
mod hubs;
mod locate;
mod mirrors;
mod parser_properties;
mod proxy;
mod s3;
pub(super) mod server;
mod stores;
mod tls;
mod xet;

use std::path::{Path, PathBuf};

use super::*;
use ossc_base::{ETag, Object};

const BUCKET: &str = "examplebucket";
const KEY: &str = "models/a b.gguf";
const ETAG: &str = "\"5B3C1A2E053D763E1B002CC607C5A0FE-26\"";

impl Variables for Vec<(&str, &str)> {
    fn get_raw(&self, name: &str) -> Option<&str> {
        self.iter().rev().find(|(known, _)| *known == name).map(|(_, value)| *value)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.get_raw(name).filter(|value| !value.is_empty())
    }

    fn path(&self, _: &'static str, given: &Path) -> Result<PathBuf, SettingError> {
        Ok(given.to_owned())
    }
}

fn config(endpoint: &str, prefix: &str) -> SourceConfig {
    SourceConfig {
        kind: &OSS,
        revision: None,
        endpoint: endpoint.to_owned(),
        bucket: BUCKET.to_owned(),
        prefix: prefix.to_owned(),
        region: Some("cn-hangzhou".to_owned()),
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
        ca_file: None,
        credentials: CredentialSource::Static(keys("AK1"), ["ID", "KEY"]),
        access: Default::default(),
        request_timeout: config::DEFAULT_REQUEST_TIMEOUT,
        proxy_variables: ProxyVariables::default(),
        nics: Vec::new(),
    }
}

fn keys(id: &str) -> Credentials {
    Credentials {
        access_key_id: id.to_owned(),
        access_key_secret: Secret::new("SECRET"),
        security_token: None,
        expiration: None,
    }
}

fn object(size: u64) -> Object {
    Object {
        key: KEY.to_owned(),
        name: "a b.gguf".to_owned(),
        size,
        etag: ETag::new(ETAG),
        modified: std::time::SystemTime::UNIX_EPOCH,
        digest: None,
        polynomial: ossc_base::Polynomial::Xz,
        source: ossc_base::SourceId::default(),
    }
}

/// An error response of OSS with the headers that all responses have, and `Date`.
fn error_reply(status: u16, code: &str, date: &str) -> Vec<u8> {
    let body = format!("<Error><Code>{code}</Code><Message>m</Message></Error>");
    format!(
        "HTTP/1.1 {status} X\r\nDate: {date}\r\nx-oss-request-id: RID\r\nx-oss-ec: 0001\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
    .into_bytes()
}

/// The value of a header in a request's head.
fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines()
        .find_map(|line| line.split_once(": ").filter(|(key, _)| *key == name).map(|(_, value)| value))
}

#[test]
fn client_is_send_and_debug_output_hides_secrets() {
    fn sendable<T: Send>() {}
    fn shareable<T: Send + Sync + Clone>() {}
    sendable::<Connection>();
    shareable::<Client>();
    let client = Client::new(config("http://127.0.0.1:9", "")).unwrap();
    let shown = format!("{client:?} {:?}", config("http://127.0.0.1:9", ""));
    assert!(shown.contains("AK1") && !shown.contains("SECRET"), "{shown}");
}

impl crate::Client {
    /// The objects of the model.
    pub(crate) async fn list(&self) -> Result<Vec<ossc_base::Object>, crate::Error> {
        Ok(self.list_and_connect(0..=0).await?.objects)
    }
}
