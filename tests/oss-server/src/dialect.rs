//! Differences between the stores that the server can stand for.
//!
//! The other modules are written for OSS. The tables here say which header, error code and behaviour another store has
//! in its place. All stores except OSS and the hubs speak S3.

use crc_fast::CrcAlgorithm;

use crate::error::OssError;

/// Store that the server stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Dialect {
    /// Alibaba Cloud OSS with its own protocol.
    #[default]
    Oss,
    /// Amazon S3.
    S3,
    /// Ceph object gateway.
    Ceph,
    /// Google Cloud Storage with HMAC keys or access tokens.
    Google,
    /// Cloudflare R2.
    R2,
    /// Tencent Cloud COS.
    Cos,
    /// Volcano Engine TOS.
    Tos,
    /// Huawei Cloud OBS.
    Obs,
    /// Backblaze B2.
    B2,
    /// Azure Blob Storage, whose own requests `azure` answers. Its ranges and conditions are those of S3.
    Azure,
    /// Hugging Face, whose storage is one of S3 without checksums.
    HuggingFace,
    /// ModelScope, whose storage is OSS.
    ModelScope,
    /// An OCI registry, which has repositories and a storage as Hugging Face does.
    Registry,
}

/// Checksum of a whole object in the headers of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checksum {
    /// CRC-64/XZ as a decimal number in this header of every response.
    Xz(&'static str),
    /// CRC-64/NVME in Base64, in responses to HEAD with `x-amz-checksum-mode`.
    Nvme,
    /// None.
    Missing,
    /// None, and requests with `x-amz-checksum-mode` fail.
    Refused,
}

impl Checksum {
    /// Algorithm for the checksum. Stores without one get that of S3, which is then not sent.
    pub(crate) fn algorithm(self) -> CrcAlgorithm {
        if matches!(self, Self::Xz(_)) { CrcAlgorithm::Crc64Xz } else { CrcAlgorithm::Crc64Nvme }
    }
}

/// Continuation tokens of ListObjectsV2.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Token {
    /// Text in Base64 that only the server understands.
    Opaque,
    /// The last key, not encoded.
    Key,
    /// Ignored, so that each page is the first one. Only ListObjects with `marker` reaches the others.
    Ignored,
}

/// Behaviour of a store.
#[derive(Debug)]
pub(crate) struct Behaviour {
    /// Value of the `Server` header.
    pub(crate) server: &'static str,
    /// Header with the id of the request.
    pub(crate) request_id: &'static str,
    /// Checksum of objects.
    pub(crate) checksum: Checksum,
    /// Continuation tokens.
    pub(crate) token: Token,
    /// Whether a signature may name any region.
    pub(crate) any_region: bool,
    /// Whether the bucket must be in the host name.
    pub(crate) host_style_only: bool,
    /// Whether objects with `Content-Encoding: gzip` are sent whole and unpacked to clients that do not accept gzip.
    pub(crate) unpacks: bool,
}

const OSS: Behaviour = Behaviour {
    server: "AliyunOSS",
    request_id: "x-oss-request-id",
    checksum: Checksum::Xz("x-oss-hash-crc64ecma"),
    token: Token::Opaque,
    any_region: false,
    host_style_only: true,
    unpacks: false,
};

const S3: Behaviour = Behaviour {
    server: "AmazonS3",
    request_id: "x-amz-request-id",
    checksum: Checksum::Nvme,
    token: Token::Opaque,
    any_region: false,
    host_style_only: false,
    unpacks: false,
};

/// Ceph 16.2, which has no checksums.
const CEPH: Behaviour =
    Behaviour { server: "Ceph", checksum: Checksum::Missing, token: Token::Key, any_region: true, ..S3 };
/// <https://cloud.google.com/storage/docs/transcoding>; headers as in <https://github.com/boto/boto/issues/3666>.
const GOOGLE: Behaviour = Behaviour {
    server: "UploadServer",
    request_id: "x-guploader-uploadid",
    checksum: Checksum::Missing,
    any_region: true,
    unpacks: true,
    ..S3
};
const R2: Behaviour = Behaviour { server: "cloudflare", any_region: true, ..S3 };
/// <https://www.tencentcloud.com/document/product/436/34078>
const COS: Behaviour = Behaviour {
    server: "tencent-cos",
    request_id: "x-cos-request-id",
    checksum: Checksum::Xz("x-cos-hash-crc64ecma"),
    ..S3
};
const TOS: Behaviour =
    Behaviour { server: "TosServer", checksum: Checksum::Missing, host_style_only: true, ..S3 };
/// <https://github.com/minio/minio-go/issues/1703>
const OBS: Behaviour = Behaviour { server: "OBS", checksum: Checksum::Missing, token: Token::Ignored, ..S3 };
/// <https://github.com/ClickHouse/ClickHouse/pull/107318>
const B2: Behaviour = Behaviour { server: "nginx", checksum: Checksum::Refused, ..S3 };

const AZURE: Behaviour = Behaviour {
    server: "Windows-Azure-Blob/1.0",
    request_id: "x-ms-request-id",
    checksum: Checksum::Missing,
    ..S3
};
const HUGGING_FACE: Behaviour =
    Behaviour { server: "CloudFront", request_id: "x-request-id", checksum: Checksum::Missing, ..S3 };

/// Headers of OSS, and those of S3 with the same meaning.
const HEADERS: [(&str, &str); 3] = [
    ("x-oss-request-payer", "x-amz-request-payer"),
    ("x-oss-restore", "x-amz-restore"),
    ("x-oss-storage-class", "x-amz-storage-class"),
];

/// Error codes of OSS, and code and status for the same reason in S3 ("Error responses" in the S3 API reference).
const CODES: [(&str, &str, u16); 11] = [
    ("AccessKeyIdAndSecurityTokenNotMatch", "InvalidToken", 400),
    ("ActiveRequestLimitExceeded", "SlowDown", 503),
    ("BucketDisable", "AllAccessDisabled", 403),
    ("DownloadTrafficRateLimitExceeded", "SlowDown", 503),
    ("InDebt", "AccountProblem", 403),
    ("InvalidSecurityToken", "InvalidToken", 400),
    ("MetaOperationQpsLimitExceeded", "SlowDown", 503),
    ("QpsLimitExceeded", "SlowDown", 503),
    ("SecurityTokenExpired", "ExpiredToken", 400),
    ("TotalQpsLimitExceeded", "SlowDown", 503),
    ("UserDisable", "AccountProblem", 403),
];

/// The same for Azure ("Azure Blob Storage error codes").
const AZURE_CODES: [(&str, &str, u16); 5] = [
    ("InvalidObjectState", "BlobArchived", 409),
    ("NoSuchBucket", "ContainerNotFound", 404),
    ("NoSuchKey", "BlobNotFound", 404),
    ("PreconditionFailed", "ConditionNotMet", 412),
    ("QpsLimitExceeded", "ServerBusy", 503),
];

/// Storage classes of OSS and S3.
const CLASSES: [(&str, &str); 5] = [
    ("Standard", "STANDARD"),
    ("IA", "STANDARD_IA"),
    ("Archive", "GLACIER"),
    ("ColdArchive", "DEEP_ARCHIVE"),
    ("DeepColdArchive", "DEEP_ARCHIVE"),
];

impl Dialect {
    /// Whether the store, or the storage of a hub, speaks S3.
    #[must_use]
    pub fn is_s3(self) -> bool {
        !matches!(self, Self::Oss | Self::ModelScope)
    }

    /// Whether the store is a hub.
    #[must_use]
    pub fn is_hub(self) -> bool {
        matches!(self, Self::HuggingFace | Self::ModelScope | Self::Registry)
    }

    /// Behaviour of the store.
    pub(crate) fn behaviour(self) -> &'static Behaviour {
        match self {
            Self::Oss | Self::ModelScope => &OSS,
            Self::S3 => &S3,
            Self::Ceph => &CEPH,
            Self::Google => &GOOGLE,
            Self::R2 => &R2,
            Self::Cos => &COS,
            Self::Tos => &TOS,
            Self::Obs => &OBS,
            Self::B2 => &B2,
            Self::Azure => &AZURE,
            Self::HuggingFace | Self::Registry => &HUGGING_FACE,
        }
    }

    /// Name of a header of OSS in this store. `None` if the store has no such header.
    pub(crate) fn header(self, name: &str) -> Option<&str> {
        if !self.is_s3() || !name.starts_with("x-oss-") {
            return Some(name);
        }
        HEADERS.iter().find(|(oss, _)| *oss == name && self != Self::Azure).map(|(_, s3)| *s3)
    }

    /// Name of a storage class of OSS in this store.
    pub(crate) fn storage_class(self, class: &'static str) -> &'static str {
        let known = CLASSES.iter().find(|(oss, _)| self.is_s3() && *oss == class);
        known.map_or(class, |(_, s3)| s3)
    }

    /// The error that this store returns in place of one of OSS.
    pub(crate) fn error(self, mut error: OssError) -> OssError {
        if !self.is_s3() {
            return error;
        }
        let codes = if self == Self::Azure { &AZURE_CODES[..] } else { &CODES };
        if let Some((_, code, status)) = codes.iter().find(|(oss, ..)| *oss == error.code) {
            (error.code, error.status) = ((*code).into(), *status);
        }
        for (name, _) in &mut error.details {
            *name = if *name == "OSSAccessKeyId" { "AWSAccessKeyId" } else { name };
        }
        OssError { ec: "", ..error }
    }
}
