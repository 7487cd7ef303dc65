//! Parses `oss://BUCKET/PREFIX/`, and the address of an object as the console copies it.

use super::domain::AliyunEndpoint;
use super::endpoint::check_bucket;
use crate::location::{Location, Parsed, WebAddress};
use crate::sources::bucket::url::{after_scheme, checked};

/// None if the URL is not one of OSS.
pub(super) fn parse(text: &str) -> Option<Parsed> {
    let location = match (WebAddress::parse(text), text.split_once(':')?) {
        (Some(address), _) => in_domain(&address, AliyunEndpoint::parse(&address.host)?),
        (None, (scheme, rest)) if scheme.eq_ignore_ascii_case("oss") && rest.starts_with("//") => {
            after_scheme(rest)
        }
        _ => return None,
    };
    Some(checked(location, check_bucket))
}

fn in_domain(address: &WebAddress<'_>, domain: AliyunEndpoint) -> Parsed {
    let bucket = domain.bucket.ok_or("the URL names no bucket: it has the form https://BUCKET.ENDPOINT/")?;
    let endpoint = Some(format!("{}://{}{}", address.scheme, domain.endpoint, address.port));
    Ok(Location { bucket, prefix: address.object_path()?, endpoint, ..Location::default() })
}
