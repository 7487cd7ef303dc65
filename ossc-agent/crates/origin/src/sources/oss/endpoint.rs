//! Resolves the endpoint of a bucket in Alibaba Cloud's Object Storage Service (OSS).
//!
//! An endpoint without a scheme, such as `oss-cn-hangzhou.aliyuncs.com`, uses https. A request names the bucket in one
//! of three [addressing styles](crate::AddressingStyle):
//!
//! - Virtual host, the default: `BUCKET.ENDPOINT/KEY`.
//! - Path style: `ENDPOINT/BUCKET/KEY`. It is used for an IP address, as in the OSS SDKs, because `bucket.127.0.0.1` is
//!   not a host name.
//! - CNAME: `ENDPOINT/KEY`. The endpoint is a custom domain that is bound to the bucket.
//!
//! This module does no I/O.

use std::net::IpAddr;

use super::codes::PROVIDER;
use super::domain::{self, AliyunEndpoint};
use crate::endpoint::{AddressingStyle, Endpoint};
use crate::error::{Error, Result};
use crate::sources::bucket::check_name;
use ossc_http::address::is_host_name;
use ossc_http::authority::Authority;
use ossc_http::uri;

/// The detailed error code (`EC`) of OSS for a request that was signed for the wrong region. help.aliyun.com has a page
/// for each code.
const WRONG_REGION_EC: &str = "0002-00000226";
/// Error codes that a server may send if a request names the bucket twice.
///
/// This happens if the configured endpoint already begins with the bucket's name. The client then adds the name again,
/// in the host name or in the path.
const WRONG_BUCKET_CODES: [&str; 4] =
    ["InvalidBucketName", "NoSuchBucket", "NoSuchKey", "SignatureDoesNotMatch"];

/// Resolves the endpoint that the user wrote as `text`, for one bucket.
///
/// If `style` is `None`, an IP address gets path style, and any other endpoint gets a virtual host.
///
/// `region` takes precedence over the region in the endpoint. It may be written as `oss-cn-hangzhou`, and is converted
/// to `cn-hangzhou`, the form that signatures need.
pub(crate) fn resolve(
    text: &str,
    bucket: &str,
    style: Option<AddressingStyle>,
    region: Option<&str>,
) -> Result<Endpoint> {
    check_bucket(bucket).map_err(|reason| Error::setting("bucket", bucket, reason))?;

    let mut authority = parse_endpoint(text, bucket).map_err(|reason| Error::endpoint(text, reason))?;
    // `official` is set if the host is one of Alibaba Cloud's own endpoints. Such a host may already begin with the
    // bucket's name. Remove that name here, because each request adds the name again. With a CNAME, requests add
    // nothing, so the host stays as it is.
    let official = AliyunEndpoint::parse(&authority.host);
    if let Some(official) = &official
        && style != Some(AddressingStyle::Cname)
    {
        if official.bucket.as_ref().is_some_and(|other| other != bucket) {
            let reason = "it is the domain name of a different bucket from the one in OSS_PATH";
            return Err(Error::endpoint(text, reason));
        }
        authority.host.clone_from(&official.endpoint);
    }

    let is_official = official.is_some();
    let region = match region {
        Some(region) => Some(parse_region(region, is_official)?),
        None => official.and_then(|official| official.region),
    };

    let is_address = authority.host.parse::<IpAddr>().is_ok();
    let style =
        style.unwrap_or(if is_address { AddressingStyle::Path } else { AddressingStyle::VirtualHost });
    let mut endpoint = Endpoint::new(&PROVIDER, authority, bucket, style, region);
    // If the host name with the bucket turns out not to exist, the client may fall back to path style. Allow this only
    // for servers other than OSS itself, because OSS does not accept path style.
    endpoint.may_use_path_style = style == AddressingStyle::VirtualHost && !is_official;
    Ok(endpoint)
}

/// Returns a hint about the setting that probably caused an error response. `code` is the response's error code, and
/// `ec` is its detailed code.
pub(super) fn advice_on_setting(endpoint: &Endpoint, code: &str, ec: &str) -> Option<String> {
    if ec == WRONG_REGION_EC {
        let region = endpoint.region()?;
        return Some(format!(
            "OSS_REGION = '{region}' is not the region of the bucket: write its id, such as cn-hangzhou, or unset it"
        ));
    }

    if !endpoint.may_use_path_style || !WRONG_BUCKET_CODES.contains(&code) {
        return None;
    }

    let given = &endpoint.server;
    // Give the hint only if the configured host really begins with `BUCKET.`.
    let host = given.host.strip_prefix(&endpoint.bucket)?.strip_prefix('.')?;
    let without_bucket = Authority { host: host.to_owned(), ..given.clone() };
    Some(format!(
        "OSS_ENDPOINT = '{}' begins with the name of the bucket: write '{}', or set --cname",
        given.host_header(),
        without_bucket.host_header()
    ))
}

/// Parses the configured region. For OSS's own endpoints (`is_official`), the text must be the id of a region or the
/// name of its city. Other servers may use any name for a region.
fn parse_region(text: &str, is_official: bool) -> Result<String> {
    let city = if is_official { domain::region_for_city(text) } else { None };
    match city.or_else(|| domain::region_id(text)) {
        Some(id) => Ok(id),
        None if is_host_name(text) && !is_official => Ok(text.to_owned()),
        None => Err(Error::setting("region", text, "write the id of the region, such as cn-hangzhou")),
    }
}

/// Checks the name of a bucket by the rules in `validation.py` of the OSS Python SDK v2. The error states the rule.
pub(super) fn check_bucket(name: &str) -> Result<(), &'static str> {
    check_name(name)?;
    let is_allowed_byte = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    let is_valid = (3..=63).contains(&name.len()) && name.bytes().all(is_allowed_byte);
    if is_valid { Ok(()) } else { Err("the bucket name must be 3 to 63 characters from a-z, 0-9 and '-'") }
}

/// Parses an endpoint in the forms that users tend to paste: a host, a region alone, or a URL whose path leads to the
/// bucket.
fn parse_endpoint(text: &str, bucket: &str) -> Result<Authority, &'static str> {
    let text = text.trim();
    if let Some(host) = domain::endpoint_for_region(text) {
        return Authority::parse(&host);
    }

    let (address, path) = uri::split_address(text);
    let authority = Authority::parse(address)?;

    let path = path.trim_matches('/');
    let is_bucket_path =
        path.strip_prefix(bucket).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    // Ignore any path after one of OSS's own endpoints. Such a path can only name objects, and the setting `OSS_PATH`
    // already says which objects to load.
    if path.is_empty() || is_bucket_path || AliyunEndpoint::parse(&authority.host).is_some() {
        Ok(authority)
    } else {
        Err("expected [http://|https://]host[:port] without a path")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_resolves_host_path_region_and_tls() {
        // endpoint, style, Host header, path of key "a b", region, TLS
        let cases = [
            (
                "oss-cn-hangzhou.aliyuncs.com",
                None,
                "buck.oss-cn-hangzhou.aliyuncs.com",
                "/a%20b",
                "cn-hangzhou",
                true,
            ),
            (
                "http://oss-cn-beijing-internal.aliyuncs.com/",
                None,
                "buck.oss-cn-beijing-internal.aliyuncs.com",
                "/a%20b",
                "cn-beijing",
                false,
            ),
            (
                "ap-southeast-1.oss.aliyuncs.com",
                None,
                "buck.ap-southeast-1.oss.aliyuncs.com",
                "/a%20b",
                "ap-southeast-1",
                true,
            ),
            ("oss-accelerate.aliyuncs.com", None, "buck.oss-accelerate.aliyuncs.com", "/a%20b", "", true),
            ("http://127.0.0.1:9000", None, "127.0.0.1:9000", "/buck/a%20b", "", false),
            ("https://[::1]:9000", None, "[::1]:9000", "/buck/a%20b", "", true),
            (
                "https://OSS.example.com:443",
                Some(AddressingStyle::Cname),
                "oss.example.com",
                "/a%20b",
                "",
                true,
            ),
            ("http://localhost:9000", None, "buck.localhost:9000", "/a%20b", "", false),
            (
                "http://localhost:9000",
                Some(AddressingStyle::Path),
                "localhost:9000",
                "/buck/a%20b",
                "",
                false,
            ),
        ];
        for (text, style, host, path, region, tls) in cases {
            let endpoint = resolve(text, "buck", style, None).unwrap();
            assert_eq!(endpoint.authority().host_header(), host, "{text}");
            assert_eq!(endpoint.path("a b"), path, "{text}");
            assert_eq!(endpoint.region().unwrap_or(""), region, "{text}");
            assert_eq!(endpoint.authority().tls, tls, "{text}");
        }
    }

    #[test]
    fn endpoint_accepts_urls_regions_and_bucket_domains() {
        let inside = "buck.oss-cn-beijing-internal.aliyuncs.com";
        let outside = "buck.oss-cn-beijing.aliyuncs.com";
        for (text, host) in [
            ("buck.oss-cn-beijing.aliyuncs.com", outside),
            ("HTTPS://Buck.OSS-CN-Beijing.aliyuncs.com/", outside),
            ("https://buck.oss-cn-beijing.aliyuncs.com/qwen/config.json", outside),
            ("https://oss-cn-beijing.aliyuncs.com/buck", outside),
            ("oss-cn-beijing.aliyuncs.com.", outside),
            ("oss-cn-beijing.aliyuncs.com//", outside),
            ("s3.oss-cn-beijing.aliyuncs.com", outside),
            ("cn-beijing", outside),
            ("oss-cn-beijing-internal", inside),
            ("oss-cn-beijing-internal.aliyuncs.com:443", inside),
            ("http://10.0.0.1:9000/buck/", "10.0.0.1:9000"),
        ] {
            let endpoint = resolve(text, "buck", None, None).unwrap();
            assert_eq!(endpoint.authority().host_header(), host, "{text}");
        }
        let error = resolve("other.oss-cn-beijing.aliyuncs.com", "buck", None, None).unwrap_err();
        assert!(error.to_string().contains("a different bucket"), "{error}");
    }

    #[test]
    fn endpoint_falls_back_to_path_style() {
        let endpoint = resolve("http://gateway:9000", "buck", None, None).unwrap();
        let before = (endpoint.authority().host_header(), endpoint.path("k"));
        assert_eq!(before, ("buck.gateway:9000".to_owned(), "/k".to_owned()));
        assert_eq!(
            endpoint.path_style_candidate().map(Authority::host_header).as_deref(),
            Some("gateway:9000")
        );
        endpoint.switch_to_path_style();
        let after = (endpoint.authority().host_header(), endpoint.path("k"));
        assert_eq!(
            (after, endpoint.path_style_candidate()),
            (("gateway:9000".to_owned(), "/buck/k".to_owned()), None)
        );
        for (text, style) in [
            ("oss-cn-beijing.aliyuncs.com", None),
            ("gateway", Some(AddressingStyle::Cname)),
            ("127.0.0.1", None),
        ] {
            assert_eq!(resolve(text, "buck", style, None).unwrap().path_style_candidate(), None, "{text}");
        }
    }

    #[test]
    fn configured_region_overrides_the_inferred_one() {
        let endpoint = resolve("oss-cn-hangzhou.aliyuncs.com", "buck", None, Some("oss-cn-beijing")).unwrap();
        assert_eq!(endpoint.region(), Some("cn-beijing"));
        for region in ["CN-Beijing", "cn_beijing", "cn-beijing-internal", "oss-cn-beijing.aliyuncs.com"] {
            let endpoint = resolve("http://127.0.0.1", "buck", None, Some(region)).unwrap();
            assert_eq!(endpoint.region(), Some("cn-beijing"), "{region}");
        }
    }

    #[test]
    fn a_city_is_a_region_at_the_endpoints_of_oss() {
        let region_at = |endpoint: &str, region| {
            resolve(endpoint, "buck", None, Some(region)).map(|endpoint| endpoint.region().map(str::to_owned))
        };
        assert_eq!(
            region_at("oss-accelerate.aliyuncs.com", "Beijing").unwrap().as_deref(),
            Some("cn-beijing")
        );
        assert_eq!(region_at("http://gateway:9000", "beijing").unwrap().as_deref(), Some("beijing"));
        let error = region_at("oss-cn-beijing.aliyuncs.com", "peking").unwrap_err().to_string();
        assert!(error.contains("peking") && error.contains("cn-hangzhou"), "{error}");
    }

    #[test]
    fn endpoint_rejects_invalid_hosts_regions_and_buckets() {
        for text in [
            "",
            "ftp://host",
            "http://host/path",
            "host:0",
            "host:99999",
            "[::1",
            "[::1]x",
            "a..b",
            "a b",
            "u@host",
        ] {
            assert!(resolve(text, "buck", None, None).is_err(), "{text}");
        }
        // The region becomes part of a request header.
        for region in ["", "cn hangzhou", "cn\r\nx: y"] {
            assert!(resolve("host", "buck", None, Some(region)).is_err(), "{region:?}");
        }
        for bucket in ["", "ab", "Buck", "-abc", "abc-", "a.b.c", "a/b"] {
            assert!(resolve("host", bucket, None, None).is_err(), "{bucket}");
        }
    }
}
