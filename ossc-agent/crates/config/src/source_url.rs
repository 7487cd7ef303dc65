//! Parses the URL of a model's source.
//!
//! A source is an object store (`s3://BUCKET/PREFIX/`), a model hub (`hf://ORG/NAME`), a container registry
//! (`oci://...`) or a directory. Users sometimes paste a URL with a password or a signature, so messages show URLs
//! without these secrets.

use std::path::{Component, Path};

use super::Error;
use super::url_text::is_http_address;
pub use super::url_text::shown;
use ossc_base::text::unquote;
use ossc_origin::{DIRECTORY, Kind, Location, OSS};

/// Kind and location of a source.
#[derive(Debug, PartialEq)]
pub(super) struct SourceUrl {
    pub(super) kind: &'static Kind,
    pub(super) location: Location,
}

/// The default kind is OSS, Alibaba Cloud's object store. ossc also accepts the settings of another model loader, the
/// OSS Connector, and those settings name no kind.
impl Default for SourceUrl {
    fn default() -> Self {
        Self { kind: &OSS, location: Location::default() }
    }
}

impl SourceUrl {
    /// Whether both sources are in the same store. If so, the endpoint and credentials of `other` apply to `self` too.
    pub(super) fn is_in_store_of(&self, other: &Self) -> bool {
        let has_same_endpoint = self.location.endpoint == other.location.endpoint;
        let has_same_profile = self.location.profile == other.location.profile;
        self.kind == other.kind && (self.kind.has_global_keys || (has_same_endpoint && has_same_profile))
    }
}

/// Splits a text into URLs at blanks and commas.
///
/// An object key may also contain blanks and commas, so the text is split only where the next part begins like a URL.
pub(super) fn split(text: &str) -> Vec<String> {
    let mut urls: Vec<String> = Vec::new();
    for part in text.split_inclusive([',', ' ', '\t', '\r', '\n']) {
        let part_is_url = part.split_once("://").is_some_and(|(scheme, _)| {
            scheme.trim_start_matches(['"', '\'']).chars().all(|c| c.is_ascii_alphanumeric())
        });
        // A part begins a new URL if it starts with a scheme, or with `arn:` (a resource name of AWS). Any other part
        // continues the previous URL.
        match urls.last_mut() {
            Some(last) if !part_is_url && !part.starts_with("arn:") => last.push_str(part),
            _ => urls.push(part.to_owned()),
        }
    }

    // Remove quotes before and after removing a final comma, because the comma may be inside or outside the quotes.
    let urls = urls.iter().map(|url| unquote(unquote(url).trim_end_matches(',')).to_owned());
    urls.filter(|url| !url.is_empty()).collect()
}

/// Parses the URL of a source. An error tells the user what to write instead.
pub(super) fn parse(text: &str) -> Result<SourceUrl, Error> {
    let fail = |kind, why| Error::OssPath { text: shown(text), kind, why };
    if text.contains(char::is_control) {
        return Err(fail("an OSS path", "it contains a line break or another control character"));
    }

    match ossc_origin::parse_url(text) {
        Some((kind, location)) => {
            Ok(SourceUrl { kind, location: location.map_err(|why| fail(kind.url_noun, why))? })
        }
        None if is_http_address(text) => Err(fail(
            "the URL of a model",
            "its host is not a known store or hub; hint: for another server, name it with --endpoint, and the model \
             as s3://BUCKET/PREFIX/",
        )),
        None if text.contains('/') && is_repository(text) => Err(Error::NoScheme { name: text.to_owned() }),
        None => Err(fail(
            "an OSS path",
            "it does not begin with oss://, s3://, gs://, az:// or oci://; the path of a directory begins with / or ./",
        )),
    }
}

/// Checks that the text is the URL of a source.
///
/// # Errors
/// If it is not. The error tells the user what to write instead.
pub fn check(text: &str) -> Result<(), Error> {
    parse(text).map(drop)
}

/// The last name in the path of a URL. `None` if the URL ends with a slash or a bucket, and so names a folder.
pub(super) fn last_name(url: &str) -> Option<String> {
    let prefix = parse(url).ok()?.location.prefix;
    prefix.rsplit('/').next().filter(|name| !name.is_empty()).map(str::to_owned)
}

/// Whether the URL names a GGUF file.
#[must_use]
pub fn is_gguf_file(url: &str) -> bool {
    last_name(url).is_some_and(|name| name.ends_with(ossc_formats::gguf::EXTENSION))
}

/// The path of `url` below `source`, however the two are written. It is empty if both name the same model, and `None`
/// if `url` is outside of `source`.
pub(super) fn path_below(url: &str, source: &str) -> Option<String> {
    let split = |text| {
        let SourceUrl { kind, mut location } = parse(text).ok()?;
        let mut path = std::mem::take(&mut location.prefix);
        // The bucket of a directory is just its parent.
        if *kind == DIRECTORY {
            path = format!("{}/{path}", std::mem::take(&mut location.bucket));
        }
        Some((kind, Location { region: None, signature: None, ..location }, path))
    };
    let (kind, location, path) = split(url)?;
    let (source_kind, source_location, source_path) = split(source)?;

    let below = Path::new(&path).strip_prefix(&source_path).ok()?;
    let stays_below = below.components().all(|name| matches!(name, Component::Normal(_)));
    (kind == source_kind && location == source_location && stays_below)
        .then(|| below.to_string_lossy().into_owned())
}

/// Whether `name` is a valid name for a model on a hub, such as `ORG/NAME`.
#[must_use]
pub fn is_repository(name: &str) -> bool {
    // The parser for Hugging Face URLs knows the rules for names. It returns the name in `bucket`, without a revision
    // or a path. So the comparison fails if `name` contains more than a name.
    let parsed = ossc_origin::parse_url(&format!("hf://{name}")).and_then(|(_, location)| location.ok());
    parsed.is_some_and(|location| location.bucket == name)
}

/// Whether two URLs name the same model, however they are written. An invalid URL matches nothing.
pub(super) fn is_same(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(|url| parse(url.trim_end_matches('/')).ok());
    one.is_some() && one == other
}

/// Whether the URL names a model on a hub.
#[must_use]
pub fn is_hub_url(url: &str) -> bool {
    ossc_origin::parse_url(url).is_some_and(|(kind, _)| kind.hub.is_some())
}

/// Whether the URL is a presigned HTTP address, which has a signature in its query. A load ignores that signature.
pub(super) fn is_presigned(text: &str) -> bool {
    is_http_address(text)
        && text.split_once('?').is_some_and(|(_, query)| query.to_ascii_lowercase().contains("signature="))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Location, Error> {
        super::parse(text).map(|url| url.location)
    }

    #[test]
    fn oss_path_splits_bucket_and_prefix() {
        for (text, bucket, prefix) in [
            ("oss://models/deepseek-r1/q8/", "models", "deepseek-r1/q8/"),
            ("oss://models", "models", ""),
            ("oss://models/", "models", ""),
            ("oss://m-1/a b/模型.gguf", "m-1", "a b/模型.gguf"),
            ("oss:///models/qwen", "models", "qwen"),
            ("OSS://models/a%20b", "models", "a%20b"),
        ] {
            let wanted =
                Location { bucket: bucket.to_owned(), prefix: prefix.to_owned(), ..Location::default() };
            assert_eq!(parse(text).unwrap(), wanted, "{text}");
        }
    }

    #[test]
    fn oss_path_accepts_an_object_url() {
        for (text, prefix, endpoint) in [
            (
                "https://models.oss-cn-beijing.aliyuncs.com/a%20b/x",
                "a b/x",
                "https://oss-cn-beijing.aliyuncs.com",
            ),
            ("HTTP://Models.oss-cn-beijing.aliyuncs.com:80?x", "", "http://oss-cn-beijing.aliyuncs.com:80"),
            (
                "https://models.oss-accelerate.aliyuncs.com/x?Expires=1&Signature=a%2Fb",
                "x",
                "https://oss-accelerate.aliyuncs.com",
            ),
        ] {
            let (prefix, endpoint) = (prefix.to_owned(), Some(endpoint.to_owned()));
            assert_eq!(
                parse(text).unwrap(),
                Location { bucket: "models".to_owned(), prefix, endpoint, ..Location::default() },
                "{text}"
            );
        }
    }

    #[test]
    fn a_url_is_below_its_source_in_any_spelling() {
        for (url, source, below) in [
            ("s3://abc/m/", "s3://abc/m", Some("")),
            ("s3a://abc/m/a/b.json", "s3://abc/m/", Some("a/b.json")),
            ("https://abc.s3.eu-west-1.amazonaws.com/m/a%20b", "s3://abc", Some("m/a b")),
            ("az://abc/m/a", "az://abc/m?sv=1&sig=x", Some("a")),
            ("file:///share/m/a/b", "/share/m", Some("a/b")),
            ("oci://host.example/m:v1/a", "oci://host.example/m:v1", Some("a")),
            ("oci://host.example/m:v2", "oci://host.example/m:v1", None),
            ("s3://abc/m2", "s3://abc/m", None),
            ("s3://abc/m/../other", "s3://abc/m", None),
            ("s3://abc/", "s3://abc/m", None),
            ("s3://other/m", "s3://abc/m", None),
            ("gs://abc/m", "s3://abc/m", None),
            ("gs://abc/m/a#1767323045000000", "gs://abc/m", None),
        ] {
            assert_eq!(path_below(url, source).as_deref(), below, "{url} in {source}");
        }
    }

    #[test]
    fn oss_path_rejects_invalid_values() {
        for text in [
            "",
            "models/x",
            "ftp://models/x",
            "oss://",
            "oss://ab/x",
            "oss://-ab/x",
            "oss://Models/x",
            "oss://abc//x",
            "oss:////abc/x",
            "oss://abc/x\ny",
            "https://oss-cn-beijing.aliyuncs.com/x",
            "https://models.example.com/x",
            "https://models.oss-cn-beijing.aliyuncs.com/%0A",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn paths_and_addresses_of_s3_are_understood() {
        assert_eq!(parse("s3://Old_Bucket/x").unwrap().bucket, "Old_Bucket");
        let prefix = "a b/x";
        for (text, region) in [
            ("s3://m.1/a b/x", None),
            ("S3A:/m.1/a b/x", None),
            ("arn:aws:s3:::m.1/a b/x", None),
            ("https://m.1.s3.eu-west-1.amazonaws.com/a%20b/x?X-Amz-Signature=1", Some("eu-west-1")),
            ("https://m.1.s3.dualstack.eu-west-1.amazonaws.com/a%20b/x", Some("eu-west-1")),
            ("https://s3.cn-north-1.amazonaws.com.cn/m.1/a%20b/x", Some("cn-north-1")),
            ("https://s3-us-west-2.amazonaws.com/m.1/a%20b/x", Some("us-west-2")),
            ("https://m.1.s3.amazonaws.com/a%20b/x", None),
            (
                "https://eu-west-1.console.aws.amazon.com/s3/buckets/m.1?region=eu-west-1&prefix=a%20b/x&tab=objects",
                Some("eu-west-1"),
            ),
        ] {
            let (bucket, region) = ("m.1".to_owned(), region.map(str::to_owned));
            let prefix = prefix.to_owned();
            let wanted = Location { bucket, prefix, region, ..Location::default() };
            assert_eq!(parse(text).unwrap(), wanted, "{text}");
        }
        for text in [
            "gs://m_1/x",
            "https://storage.googleapis.com/m_1/x",
            "https://m_1.storage.googleapis.com/x",
            "https://console.cloud.google.com/storage/browser/m_1/x;tab=objects?project=p",
        ] {
            let found = parse(text).unwrap();
            assert_eq!((found.bucket.as_str(), found.prefix.as_str()), ("m_1", "x"), "{text}");
            assert_eq!(found.endpoint.as_deref(), Some("https://storage.googleapis.com"));
        }
        for (text, words) in [
            ("s3://", "3 to 255"),
            ("http://user:HUSH@mirror.example/org/name", "***@mirror.example"),
            ("https://HUSH@mirror.example/org/name", "***@mirror.example"),
            ("hf://user:HUSH@org/name", "***@org/name"),
            ("https://user:HU@HUSH@mirror.example/org/name", "***@mirror.example"),
            ("s3://AKIAID:HUSH/HUSH@bucket/x", "***@bucket/x"),
            ("s3://AKIAID:HUSH@bucket/x", "a login is not supported"),
            ("s3://minio.example:9000/models/x", "a host and port are not supported"),
            ("s3://models/x?X-Amz-Signature=HUSH", "a query with a signature is not supported"),
            ("s3://models?region=eu-west-1", "a query (?NAME=VALUE) is not supported"),
            ("oss://models*", "a wildcard is not supported"),
            ("hf://org/name?revision=v1", "a query (?NAME=VALUE) is not supported"),
            ("hf://org/name/a.gguf?download=true", "a query (?NAME=VALUE) is not supported"),
            ("https://modelscope.cn/models/org/name?Revision=v1", "a query (?NAME=VALUE) is not supported"),
            ("hf://org/name#v1", "a fragment (#TEXT) is not supported"),
            ("oci://host.example/name:v1?platform=arm64", "a query (?NAME=VALUE) is not supported"),
            ("s3://fast--use1-az4--x-s3/x", "S3 Express"),
            ("arn:aws:s3:eu-west-1:123:accesspoint/models", "alias"),
            ("https://minio.example:9000/models/x", "--endpoint"),
            ("bucket/x", "s3://"),
            ("https://m-1.s3.amazonaws.com/x?versionId=OLD", "only the latest version"),
            (
                "https://m-1.oss-cn-beijing.aliyuncs.com/x?versionId=OLD&Signature=HUSH",
                "only the latest version",
            ),
            ("https://storage.googleapis.com/m-1/x/?generation=7", "not to a folder"),
            ("az://Models/x?sv=1&sig=HUSH", "container name"),
            ("https://one.blob.core.windows.net/models/x?snapshot=1&sig=HUSH", "only the latest version"),
            ("abfss://models@one.example.com/x?sig=HUSH", "--endpoint"),
            ("https://minio.example/models/x?X-Amz-Signature=HUSH", "--endpoint"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(words) && !error.contains("HUSH"), "{text}: {error}");
        }
    }
}
