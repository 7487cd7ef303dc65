//! Turns the user's S3 endpoint setting into the address for a bucket's requests.
//!
//! A URL can name the bucket in three [addressing styles](crate::AddressingStyle):
//!
//! ```text
//! VirtualHost   https://BUCKET.s3.amazonaws.com/KEY   the default for AWS and a few other providers
//! Path          https://minio.example/BUCKET/KEY      the default for all other servers
//! Cname         https://models.example/KEY            the host name is an alias of the bucket
//! ```
//!
//! Self-hosted servers default to `Path`, because they rarely have a DNS name for each bucket.

use std::net::IpAddr;

use super::stores::{DEFAULT_REGION, Store};
use crate::aws_domains::{aws_domain, strip_aws_domain};
use crate::endpoint::{AddressingStyle, Endpoint};
use crate::error::{Error, Result};
use crate::sources::bucket::check_name;
use crate::sources::oss::domain::region_id;
use ossc_http::address::is_host_name;
use ossc_http::authority::Authority;
use ossc_http::uri;

/// How the host names of AWS's ordinary S3 endpoints begin, as in `s3-fips.us-east-1.amazonaws.com`.
///
/// Source: docs.aws.amazon.com, page "Amazon S3 endpoints and quotas".
const AWS_SERVICES: [&str; 4] = ["s3", "s3.dualstack", "s3-fips", "s3-fips.dualstack"];

/// Resolves the endpoint that the user wrote as `text`, for one bucket. An empty `text` means AWS. If `style` is set,
/// it overrides the store's usual addressing style.
pub(crate) fn resolve(
    text: &str,
    bucket: &str,
    style: Option<AddressingStyle>,
    region: Option<&str>,
) -> Result<Endpoint> {
    check_bucket(bucket).map_err(|reason| Error::setting("bucket", bucket, reason))?;
    if let Some(region) = region.filter(|region| !is_host_name(region)) {
        return Err(Error::setting("region", region, "write the id of the region, such as eu-west-1"));
    }

    let aws_endpoint = aws_host("s3", region);
    let trimmed = text.trim();
    let (server, path) = uri::split_address(if trimmed.is_empty() { &aws_endpoint } else { trimmed });
    let mut authority = Authority::parse(server).map_err(|reason| Error::endpoint(text, reason))?;

    // Users sometimes paste the address of the bucket as the endpoint, so remove a final `/BUCKET` from the path. The
    // rest, `base`, precedes the path of every request.
    let path = path.trim_end_matches('/');
    let base = path.strip_suffix(bucket).and_then(|rest| rest.strip_suffix('/')).unwrap_or(path);
    if !base.bytes().all(|byte| byte.is_ascii_graphic() && !matches!(byte, b'?' | b'#')) {
        return Err(Error::endpoint(server, "its path must be percent-encoded, and have no query"));
    }

    // Likewise, remove a leading `BUCKET.` from the host, because each request adds the bucket again. Do so only for a
    // provider that is recognized by its domain, and not if the user has declared the host to be an alias.
    let store = Store::at(server);
    if store.is_known()
        && style != Some(AddressingStyle::Cname)
        && let Some(host) = authority.host.strip_prefix(bucket).and_then(|host| host.strip_prefix('.'))
    {
        authority.host = host.to_owned();
    }

    // Prefer the region in the host name to the configured region, because such an endpoint serves only its own region.
    let region = store.region_of(&authority.host).or_else(|| region.map(str::to_owned));
    // Put the bucket in the host name only if the bucket's name is a single DNS label. A name with dots would give a
    // host name that the provider's TLS certificate does not cover.
    let is_dns_label = bucket.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
    let is_bucket_in_host =
        store.is_virtual_host && is_dns_label && authority.host.parse::<IpAddr>().is_err();
    let style =
        style.unwrap_or(if is_bucket_in_host { AddressingStyle::VirtualHost } else { AddressingStyle::Path });

    let mut endpoint = Endpoint::new(&store.provider, authority, bucket, style, region);
    endpoint.base = base.to_owned();
    // If the bucket turns out to be in another region, this function gives the host to use there.
    endpoint.host_in_region = aws_host_in_region;
    Ok(endpoint)
}

/// Returns the host name of an AWS service in a region. If `region` is `None`, returns the global host for S3, and the
/// host in the default region for any other service.
pub(super) fn aws_host(service: &str, region: Option<&str>) -> String {
    let domain = aws_domain(region.unwrap_or_default());
    let region = if service == "s3" { region } else { region.or(Some(DEFAULT_REGION)) };
    let region = region.map(|region| format!(".{region}")).unwrap_or_default();
    format!("{service}{region}{domain}")
}

/// If `host` is an ordinary S3 endpoint of AWS, returns the same kind of endpoint in another region.
fn aws_host_in_region(host: &str, region: &str) -> Option<String> {
    let name = strip_aws_domain(host)?;
    // Remove the old region from the end of the name. The global endpoint has no region.
    let service = match name.rsplit_once('.') {
        Some((service, last)) if region_id(last).is_some() => service,
        _ => name,
    };
    AWS_SERVICES.contains(&service).then(|| aws_host(service, Some(region)))
}

/// Checks the name of a bucket. The check is more lenient than AWS's current rules, because old buckets and the buckets
/// of other stores may have characters that those rules forbid.
pub(super) fn check_bucket(name: &str) -> Result<(), &'static str> {
    check_name(name)?;
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
    let is_valid = (3..=255).contains(&name.len()) && name.bytes().all(is_allowed) && !name.starts_with('.');
    if is_valid {
        Ok(())
    } else {
        Err("the bucket name must be 3 to 255 characters from A-Z, a-z, 0-9, '-', '.' and '_'")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s3_endpoint_resolves_host_path_and_region() {
        use AddressingStyle::{Cname, Path, VirtualHost};
        for (text, bucket, style, region, host, path) in [
            ("", "buck", None, None, "buck.s3.amazonaws.com", "/k"),
            ("", "buck", None, Some("eu-west-1"), "buck.s3.eu-west-1.amazonaws.com", "/k"),
            ("", "a.b", None, Some("eu-west-1"), "s3.eu-west-1.amazonaws.com", "/a.b/k"),
            ("buck.s3.eu-west-1.amazonaws.com", "buck", None, None, "buck.s3.eu-west-1.amazonaws.com", "/k"),
            ("http://127.0.0.1:9000", "buck", None, None, "127.0.0.1:9000", "/buck/k"),
            ("https://minio.example:9000/buck/", "buck", None, None, "minio.example:9000", "/buck/k"),
            ("http://host/s3/", "buck", None, None, "host", "/s3/buck/k"),
            ("http://host/s3/buck", "buck", None, None, "host", "/s3/buck/k"),
            ("", "buck", None, Some("cn-north-1"), "buck.s3.cn-north-1.amazonaws.com.cn", "/k"),
            ("", "buck", None, Some("eusc-de-east-1"), "buck.s3.eusc-de-east-1.amazonaws.eu", "/k"),
            ("http://minio", "minio", None, None, "minio", "/minio/k"),
            ("https://minio.example", "buck", Some(VirtualHost), None, "buck.minio.example", "/k"),
            ("https://cdn.example", "buck", Some(Cname), None, "cdn.example", "/k"),
            ("s3.amazonaws.com", "buck", Some(Path), None, "s3.amazonaws.com", "/buck/k"),
            ("cos.ap-beijing.myqcloud.com", "buck-1", None, None, "buck-1.cos.ap-beijing.myqcloud.com", "/k"),
            ("https://storage.googleapis.com", "a_b", None, None, "storage.googleapis.com", "/a_b/k"),
        ] {
            let endpoint = resolve(text, bucket, style, region).unwrap();
            let found = (endpoint.authority().host_header(), endpoint.path("k"));
            assert_eq!(found, (host.to_owned(), path.to_owned()), "{text}");
        }
        for bucket in ["ab", "a/b", "data--use1-az4--x-s3", "a b"] {
            assert!(resolve("", bucket, None, None).is_err(), "{bucket}");
        }
        assert!(resolve("http://host/a b", "buck", None, None).is_err());
    }

    #[test]
    fn the_endpoint_of_aws_follows_the_region_once() {
        let host = |endpoint: &Endpoint| endpoint.authority().host_header();
        let endpoint = resolve("", "buck", None, None).unwrap();
        assert!(endpoint.set_region("eu-west-1"));
        assert_eq!(host(&endpoint), "buck.s3.eu-west-1.amazonaws.com");
        let endpoint = resolve("", "buck", None, Some("us-east-2")).unwrap();
        assert!(endpoint.set_region("eu-west-1") && endpoint.set_region("eu-west-1"));
        assert_eq!(
            (host(&endpoint).as_str(), endpoint.region()),
            ("buck.s3.eu-west-1.amazonaws.com", Some("eu-west-1"))
        );
        assert!(!endpoint.set_region("us-west-1"));
        let fips = resolve("s3-fips.dualstack.us-east-1.amazonaws.com", "buck", None, None).unwrap();
        assert!(fips.set_region("us-west-2"));
        assert_eq!(host(&fips), "buck.s3-fips.dualstack.us-west-2.amazonaws.com");
        let sovereign = resolve("s3.eusc-de-east-1.amazonaws.eu", "buck", None, None).unwrap();
        assert_eq!(sovereign.region(), Some("eusc-de-east-1"));
        let own = resolve("http://minio.example", "buck", None, None).unwrap();
        assert!(own.set_region("home"));
        assert_eq!(host(&own), "minio.example");
    }
}
