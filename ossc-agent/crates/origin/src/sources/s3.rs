//! Describes Amazon S3 and S3-compatible stores, and parses their URLs.
//!
//! Each kind of model source has a `Kind`, which tells the rest of ossc how to configure and read such a source. This
//! file holds the `Kind` for S3. It also covers Google Cloud Storage, which speaks the S3 protocol.
//!
//! Users name a model in many ways, and each way leads to a bucket and a prefix:
//!
//! ```text
//! s3://BUCKET/PREFIX/
//! gs://BUCKET/PREFIX/
//! arn:aws:s3:::BUCKET/PREFIX/
//! https://BUCKET.s3.REGION.amazonaws.com/PREFIX/
//! https://console.aws.amazon.com/s3/buckets/BUCKET?prefix=PREFIX/
//! ```

mod assumed_role;
pub(crate) mod bucket;
mod checksums;
pub(crate) mod container;
pub(crate) mod endpoint;
pub(crate) mod google;
mod parts;
pub(crate) mod profile;
mod settings;
mod sso;
mod stores;

use self::endpoint::check_bucket;
use self::stores::Store;
use super::bucket::{advice, after_scheme, checked};
use crate::aws_domains::strip_aws_domain;
use crate::config::Kind;
use crate::location::{Location, Parsed, WebAddress};

/// The kind of source for `s3://BUCKET/PREFIX/` and `gs://BUCKET/PREFIX/`.
pub static S3: Kind = Kind {
    scheme: "s3",
    noun: "the store",
    url_noun: "an S3 path",
    // Each environment variable, with the name of the setting that it provides.
    variables: &[
        ("AWS_ENDPOINT_URL", "endpoint"),
        ("AWS_ENDPOINT_URL_S3", "endpoint"),
        ("AWS_DEFAULT_REGION", "region"),
        ("AWS_REGION", "region"),
        ("AWS_CA_BUNDLE", "caFile"),
        ("AWS_SHARED_CREDENTIALS_FILE", "credentialsFile"),
        ("AWS_DEFAULT_PROFILE", "profile"),
        ("AWS_PROFILE", "profile"),
    ],
    ignores: settings::ignores,
    // These names are C strings, because ossc wipes the values through getenv(3).
    secret_variables: &[
        c"AWS_SECRET_ACCESS_KEY",
        c"AWS_SESSION_TOKEN",
        c"AWS_CONTAINER_AUTHORIZATION_TOKEN",
        c"GOOGLE_SERVICE_ACCOUNT_KEY",
    ],
    key_variables: &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", google::KEY_TEXT],
    endpoint_variables: &["AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_REGION", "AWS_DEFAULT_REGION"],
    has_global_keys: false,
    has_layers: false,
    hub: None,
    configure: settings::configure,
    // Builds the hint for a failed request from the permission that is needed, and from the way to supply keys.
    advice: |error, config, is_listing| {
        if google::is_at(&config.endpoint) {
            return advice(error, config, "the role Storage Object Viewer", stores::GOOGLE.keys?);
        }
        let permission = if is_listing { "s3:ListBucket" } else { "s3:GetObject" };
        advice(error, config, permission, "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or --profile")
    },
    parse_url,
    provider: |endpoint| &Store::at(endpoint).provider,
    open: bucket::open,
};

/// Parses a URL. Returns `None` if it belongs to neither S3 nor Google Cloud Storage.
fn parse_url(text: &str) -> Option<Parsed> {
    let (scheme, rest) = text.split_once(':')?;
    let location = match scheme.to_ascii_lowercase().as_str() {
        "arn" => parse_arn(text),
        // `s3a` and `s3n` are Hadoop's schemes for S3.
        "s3" | "s3a" | "s3n" if rest.starts_with('/') => after_scheme(rest).map(with_profile),
        "gs" if rest.starts_with('/') => after_scheme(rest).map(with_profile).and_then(google::locate),
        _ => parse_address(&WebAddress::parse(text)?).transpose()?,
    };
    Some(checked(location, check_bucket))
}

/// Parses the Amazon Resource Name (ARN) of a bucket, `arn:PARTITION:s3:::BUCKET/PREFIX`. Its sixth colon-separated
/// field holds the bucket and the prefix.
fn parse_arn(text: &str) -> Parsed {
    match text.splitn(6, ':').nth(5) {
        Some(resource) if text.to_ascii_lowercase().contains(":s3:::") => Ok(Location::in_bucket(resource)),
        _ => Err("only the ARN of a bucket can be loaded; hint: for an access point, use its alias"),
    }
}

/// If the location's bucket is written as `PROFILE@BUCKET`, splits it into the AWS profile and the bucket.
fn with_profile(location: Location) -> Location {
    match location.bucket.split_once('@') {
        // A text with a colon is an access key (`ID:SECRET`) rather than a profile. Keys do not belong in a URL, so
        // leave the text in the bucket's name, where `check_bucket` rejects it later.
        Some((profile, bucket)) if !profile.contains(':') => {
            Location { profile: Some(profile.to_owned()), bucket: bucket.to_owned(), ..location }
        }
        _ => location,
    }
}

/// Parses an http or https URL. Returns `None` if the host belongs to no known store.
fn parse_address(address: &WebAddress<'_>) -> Result<Option<Location>, &'static str> {
    let host = address.host.as_str();
    // Each of these two closures takes a path of the form `BUCKET/PREFIX`. Google calls the version of an object its
    // generation.
    let google = |path: &str| {
        google::locate(Location { revision: address.parameter("generation")?, ..Location::in_bucket(path) })
            .map(Some)
    };
    let at_endpoint = |host, path: &str| {
        let endpoint = Some(format!("{}://{host}{}", address.scheme, address.port));
        Ok(Some(Location { endpoint, ..Location::in_bucket(path) }))
    };

    // Try in order: AWS's web console, AWS's endpoints, Google's web console, Google's endpoints, and the endpoints of
    // other known stores. An endpoint has the bucket either in its host name or in its path.
    if host.ends_with("console.aws.amazon.com") {
        let path = address.object_path()?;
        let bucket = ["s3/buckets/", "s3/object/"].iter().find_map(|start| path.strip_prefix(start));
        let bucket = bucket.ok_or("this console page is not that of a bucket or an object")?;
        let prefix = address.parameter("prefix")?.unwrap_or_default();
        let region = address.parameter("region")?;
        Ok(Some(Location { prefix, region, ..Location::in_bucket(bucket.trim_end_matches('/')) }))
    } else if let Some(labels) = strip_aws_domain(host) {
        aws_location(labels, &address.object_path()?).map(Some).ok_or("this is not an S3 host name")
    } else if host == "console.cloud.google.com" {
        let path = address.object_path()?;
        let page =
            path.strip_prefix("storage/browser/").ok_or("this console page is not that of a bucket")?;
        // The page is `BUCKET/PREFIX` or `_details/BUCKET/OBJECT`. A semicolon begins the console's own parameters.
        google(page.trim_start_matches("_details/").split(';').next().unwrap_or(page))
    } else if let Some(bucket) = host.strip_suffix(".storage.googleapis.com") {
        google(&format!("{bucket}/{}", address.object_path()?))
    } else if matches!(host, "storage.googleapis.com" | "storage.cloud.google.com") {
        google(&address.object_path()?)
    } else if let Some((bucket, endpoint_host)) = host.split_once('.')
        && Store::is_endpoint(endpoint_host)
    {
        at_endpoint(endpoint_host, &format!("{bucket}/{}", address.object_path()?))
    } else if Store::is_endpoint(host) {
        at_endpoint(host, &address.object_path()?)
    } else {
        Ok(None)
    }
}

/// Builds the location for a web address at AWS.
///
/// `labels` is the host name without AWS's domain: `BUCKET.s3.REGION`, `s3.REGION`, `s3-REGION`, `s3` or
/// `BUCKET.s3.dualstack.REGION`.
fn aws_location(labels: &str, path: &str) -> Option<Location> {
    let labels: Vec<&str> = labels.split('.').collect();
    // Find the label of the service from the right, because the bucket's name may contain `s3` too. The region follows
    // either after `s3-` in the same label, or as the last label.
    let service_index = labels.iter().rposition(|label| *label == "s3" || label.starts_with("s3-"))?;
    let region = labels
        .get(service_index)?
        .strip_prefix("s3-")
        .or_else(|| labels.get(service_index + 1..)?.last().copied());

    let bucket = labels.get(..service_index)?.join(".");
    let location = if bucket.is_empty() {
        Location::in_bucket(path)
    } else {
        Location::in_bucket(&format!("{bucket}/{path}"))
    };
    // In `s3.dualstack`, the last label only says that the endpoint has IPv4 and IPv6. It is not a region.
    Some(Location { region: region.filter(|region| *region != "dualstack").map(str::to_owned), ..location })
}
