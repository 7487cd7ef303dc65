//! Extracts the bucket and the region from a host name of Alibaba Cloud OSS.
//!
//! A request's signature must name the region, but users often give only an endpoint or the web address of an object.
//! For example, `models.oss-cn-beijing-internal.aliyuncs.com` yields the bucket `models` and the region `cn-beijing`.
//!
//! The forms are listed at help.aliyun.com "OSS regions and endpoints", and in `endpoints.go` of the OSS Go SDK v2.

/// The parent domain of all OSS endpoints.
const DOMAIN: &str = ".aliyuncs.com";
/// Suffixes that may follow the region in an endpoint's name. `-internal` and `-vpc` mark the endpoints for private
/// networks (VPCs), and `-pub` marks the public endpoint of a finance cloud region.
const ENDPOINT_SUFFIXES: [&str; 3] = ["-internal", "-pub", "-vpc"];
/// The cities that have a region named `cn-CITY`. Users often write only the city instead of the region's id.
const CITIES: [&str; 14] = [
    "beijing",
    "chengdu",
    "fuzhou",
    "guangzhou",
    "hangzhou",
    "heyuan",
    "hongkong",
    "huhehaote",
    "nanjing",
    "qingdao",
    "shanghai",
    "shenzhen",
    "wulanchabu",
    "zhangjiakou",
];
/// The first words of region ids. They distinguish a region id such as `cn-beijing` from a host name without dots, such
/// as `my-server`.
const REGION_PREFIXES: [&str; 8] = ["cn", "ap", "us", "eu", "me", "sa", "na", "af"];

/// The parts of an endpoint's domain name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AliyunEndpoint {
    /// The bucket, if the host name has a bucket in front of the endpoint.
    pub(crate) bucket: Option<String>,
    /// The host name of the endpoint, without the bucket.
    pub(crate) endpoint: String,
    /// The region id in the form that signatures need. `None` for transfer acceleration endpoints, which have no
    /// region.
    pub(crate) region: Option<String>,
}

impl AliyunEndpoint {
    /// Parses a host name, ignoring letter case. Returns `None` if the host is not an OSS endpoint of Alibaba Cloud.
    pub(crate) fn parse(host: &str) -> Option<Self> {
        let host = host.to_ascii_lowercase();
        let labels: Vec<&str> = host.strip_suffix(DOMAIN)?.split('.').collect();
        // Split the labels into those in front of the endpoint (`before`), the endpoint's own name, and the region.
        let (before, service, region) = match labels[..] {
            // Dual-stack endpoints (`REGION.oss`) and regional accelerators (`REGION.oss-data-acc`).
            [ref before @ .., region, service @ ("oss" | "oss-data-acc")] => {
                (before, format!("{region}.{service}"), region)
            }
            [ref before @ .., service] => {
                // The usual form is `oss-REGION`, and `vpc100-oss-REGION` is an old form of VPC endpoints. In both
                // forms, the region follows the four characters `oss-`.
                let at = service.find("oss-")?;
                if at != 0 && !service.starts_with("vpc") {
                    return None;
                }
                (before, service.to_owned(), service.get(at + 4..)?)
            }
            [] => return None,
        };

        let bucket = match before {
            // The label `s3` in front of an endpoint selects the S3 protocol. That label is not a bucket.
            [] | ["s3"] => None,
            [bucket] | [bucket, "s3"] => Some((*bucket).to_owned()),
            _ => return None,
        };
        Some(Self { bucket, endpoint: format!("{service}{DOMAIN}"), region: region_id(region) })
    }
}

/// Extracts the region id from a text such as `cn-beijing`, `oss-cn-beijing` or `cn-beijing-internal`, or from the host
/// name of an endpoint.
pub(crate) fn region_id(text: &str) -> Option<String> {
    let text = text.trim_end_matches('.').to_ascii_lowercase();
    if text.contains('.') {
        return AliyunEndpoint::parse(&text)?.region;
    }

    let name = text.trim_prefix("oss-");
    let id = ENDPOINT_SUFFIXES
        .iter()
        .find_map(|suffix| name.strip_suffix(suffix))
        .unwrap_or(name)
        .replace('_', "-");

    // A region id begins with a two-letter code for a country or an area, followed by a hyphen. AWS also has ids that
    // begin with `eusc-`. This rule rejects the name of the endpoint `oss-accelerate`, which has no region.
    let bytes = id.as_bytes();
    let is_region = bytes.len() > 3
        && bytes[..2].iter().all(u8::is_ascii_lowercase)
        && (bytes[2] == b'-' || id.starts_with("eusc-"))
        && bytes.iter().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || *b == b'-');
    is_region.then_some(id)
}

/// Converts the name of a city, such as `beijing`, into its region id.
pub(crate) fn region_for_city(text: &str) -> Option<String> {
    let city = text.to_ascii_lowercase();
    CITIES.contains(&city.as_str()).then(|| format!("cn-{city}"))
}

/// Builds the endpoint of a region, for a user who wrote `cn-beijing` or `oss-cn-beijing-internal` as the endpoint.
///
/// Returns `None` if the text is not a region.
pub(crate) fn endpoint_for_region(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let name = text.trim_prefix("oss-");
    let has_region_prefix = REGION_PREFIXES.iter().any(|area| name.split('-').next() == Some(area));
    let is_region = has_region_prefix && !text.contains('.') && region_id(&text).is_some();
    is_region.then(|| format!("oss-{name}{DOMAIN}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliyun_endpoint_parses_every_form() {
        for (host, bucket, endpoint, region) in [
            ("oss-cn-beijing.aliyuncs.com", "", "oss-cn-beijing", "cn-beijing"),
            ("OSS-CN-Beijing-Internal.aliyuncs.com", "", "oss-cn-beijing-internal", "cn-beijing"),
            ("models.oss-cn-beijing.aliyuncs.com", "models", "oss-cn-beijing", "cn-beijing"),
            ("models.s3.oss-cn-beijing.aliyuncs.com", "models", "oss-cn-beijing", "cn-beijing"),
            ("s3.oss-us-west-1-internal.aliyuncs.com", "", "oss-us-west-1-internal", "us-west-1"),
            ("ap-southeast-1.oss.aliyuncs.com", "", "ap-southeast-1.oss", "ap-southeast-1"),
            ("models.cn-hangzhou.oss.aliyuncs.com", "models", "cn-hangzhou.oss", "cn-hangzhou"),
            (
                "cn-beijing-internal.oss-data-acc.aliyuncs.com",
                "",
                "cn-beijing-internal.oss-data-acc",
                "cn-beijing",
            ),
            (
                "m-1.cn-beijing-internal.oss-data-acc.aliyuncs.com",
                "m-1",
                "cn-beijing-internal.oss-data-acc",
                "cn-beijing",
            ),
            ("oss-accelerate.aliyuncs.com", "", "oss-accelerate", ""),
            ("models.oss-accelerate-overseas.aliyuncs.com", "models", "oss-accelerate-overseas", ""),
            ("vpc100-oss-cn-hangzhou.aliyuncs.com", "", "vpc100-oss-cn-hangzhou", "cn-hangzhou"),
            (
                "oss-cn-north-2-gov-1-internal.aliyuncs.com",
                "",
                "oss-cn-north-2-gov-1-internal",
                "cn-north-2-gov-1",
            ),
            (
                "oss-cn-shanghai-finance-1-pub.aliyuncs.com",
                "",
                "oss-cn-shanghai-finance-1-pub",
                "cn-shanghai-finance-1",
            ),
        ] {
            let found = AliyunEndpoint::parse(host).unwrap_or_else(|| panic!("{host}"));
            let endpoint = format!("{endpoint}{DOMAIN}");
            assert_eq!(
                (
                    found.bucket.as_deref().unwrap_or(""),
                    found.endpoint,
                    found.region.as_deref().unwrap_or("")
                ),
                (bucket, endpoint, region),
                "{host}"
            );
        }
        for host in
            ["aliyuncs.com", "sts.aliyuncs.com", "oss.example.com", "a.b.oss-cn-beijing.aliyuncs.com", ""]
        {
            assert_eq!(AliyunEndpoint::parse(host), None, "{host}");
        }
    }

    #[test]
    fn region_id_resolves_to_its_endpoint() {
        assert_eq!(endpoint_for_region("cn-beijing").as_deref(), Some("oss-cn-beijing.aliyuncs.com"));
        let inside = Some("oss-cn-beijing-internal.aliyuncs.com");
        assert_eq!(endpoint_for_region("OSS-cn-beijing-internal").as_deref(), inside);
        for other in ["localhost", "my-minio", "oss", "oss-accelerate", "oss.example.com"] {
            assert_eq!(endpoint_for_region(other), None, "{other}");
        }
    }
}
