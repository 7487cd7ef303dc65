//! Finds the bucket and the key of a request. They are in the `Host` header and in the path.
//!
//! OSS requires the bucket in the host name. If the endpoint is an IP address, clients put the bucket into the path.
//! Like OSS, the server rejects the path style with a host name, unless it stands for a store that allows it. A custom
//! domain stands for the bucket.

use std::net::IpAddr;

use crate::azure::AZURE_ACCOUNT;
use crate::config::Config;
use crate::dialect::Dialect;
use crate::error::OssError;
use crate::hub;
use crate::request::{Request, decode_path};

/// Bucket and key of a request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Address {
    /// Bucket. Empty for requests to the service.
    pub(crate) bucket: String,
    /// Decoded key. Empty for requests to the bucket.
    pub(crate) key: String,
}

/// Finds bucket and key. `config` names the bucket of this server and its custom domains.
pub(crate) fn resolve(request: &Request, config: &Config) -> Result<Address, OssError> {
    let Config { dialect, bucket, custom_domains, .. } = config;
    if dialect.is_hub() {
        return hub::address(request, bucket);
    }
    let host = request.host();
    let path = request.path.strip_prefix(&config.base_path).ok_or_else(|| OssError::of("NoSuchBucket"))?;
    let path = path.trim_prefix('/');
    let path = path
        .strip_prefix(&format!("{AZURE_ACCOUNT}/"))
        .filter(|_| *dialect == Dialect::Azure)
        .unwrap_or(path);
    if custom_domains.iter().any(|domain| domain == host) {
        return address(bucket, path);
    }
    let path_style = |path: &str| {
        let (first, rest) = path.split_once('/').unwrap_or((path, ""));
        address(&decode_path(first).ok_or_else(not_utf8)?, rest)
    };
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    if bare.parse::<IpAddr>().is_ok() || host == "localhost" || host.is_empty() {
        return path_style(path);
    }
    if dialect.is_s3() && host.strip_prefix(bucket.as_str()).is_some_and(|rest| rest.starts_with('.')) {
        return address(bucket, path);
    }
    if !dialect.behaviour().host_style_only {
        return path_style(path);
    }
    let label = host.split_once('.').map_or(host, |(label, _)| label);
    let first = path.split_once('/').map_or(path, |(first, _)| first);
    if label != bucket.as_str() && first == bucket {
        return Err(OssError::of("SecondLevelDomainForbidden"));
    }
    address(label, path)
}

fn address(bucket: &str, raw_key: &str) -> Result<Address, OssError> {
    Ok(Address { bucket: bucket.to_owned(), key: decode_path(raw_key).ok_or_else(not_utf8)? })
}

fn not_utf8() -> OssError {
    OssError::of("InvalidObjectName")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_and_key_are_found_in_every_addressing_style() {
        let config = Config {
            bucket: "b".to_owned(),
            custom_domains: vec!["cdn.example.com".to_owned()],
            ..Config::default()
        };
        for (host, target, bucket, key) in [
            ("127.0.0.1:9000", "/b/a%2Fc%20d.bin?x", "b", "a/c d.bin"),
            ("127.0.0.1", "/b/?list-type=2", "b", ""),
            ("127.0.0.1", "/b", "b", ""),
            ("127.0.0.1", "/", "", ""),
            ("[::1]:80", "/b/k", "b", "k"),
            ("localhost:80", "/b/k", "b", "k"),
            ("b.localhost:80", "/k/l", "b", "k/l"),
            ("b.oss-cn-hangzhou.aliyuncs.com", "/%E6%A8%A1+", "b", "模+"),
            ("other.oss.test", "/k", "other", "k"),
            ("cdn.example.com", "/b/k", "b", "b/k"),
        ] {
            let request = Request::new("GET", target, [("Host", host.as_bytes())]);
            let found = resolve(&request, &config).unwrap();
            assert_eq!((found.bucket.as_str(), found.key.as_str()), (bucket, key), "{host}{target}");
        }
    }

    #[test]
    fn path_style_to_a_name_and_broken_text_are_refused() {
        let config = Config { bucket: "b".to_owned(), ..Config::default() };
        for (host, target, code) in [
            ("oss-cn-hangzhou.aliyuncs.com", "/b/k", "SecondLevelDomainForbidden"),
            ("127.0.0.1", "/b/%FF", "InvalidObjectName"),
        ] {
            let request = Request::new("GET", target, [("Host", host.as_bytes())]);
            assert_eq!(resolve(&request, &config).unwrap_err().code, code);
        }
    }

    #[test]
    fn s3_has_the_bucket_in_the_path_or_in_the_host_name() {
        let bucket = "my.models".to_owned();
        let s3 = Config { dialect: Dialect::S3, bucket: bucket.clone(), ..Config::default() };
        for (host, target) in [
            ("s3.eu-west-1.amazonaws.com", "/my.models/a/b"),
            ("my.models.s3.eu-west-1.amazonaws.com", "/a/b"),
            ("127.0.0.1:80", "/my.models/a/b"),
        ] {
            let request = Request::new("GET", target, [("Host", host.as_bytes())]);
            let found = resolve(&request, &s3).unwrap();
            assert_eq!(found, Address { bucket: bucket.clone(), key: "a/b".to_owned() }, "{host}");
        }
        let tos = Config { dialect: Dialect::Tos, ..s3 };
        let request =
            Request::new("GET", "/my.models/a", [("Host", b"tos-s3-cn-beijing.volces.com".as_slice())]);
        assert_eq!(resolve(&request, &tos).unwrap_err().code, "SecondLevelDomainForbidden");
    }
}
