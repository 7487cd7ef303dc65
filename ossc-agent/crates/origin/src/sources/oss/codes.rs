//! Lists the error codes of OSS, Alibaba Cloud's object store.
//!
//! For each code, a row says how the client reacts, and which advice the user gets. With `Reaction::ByStatus`, the HTTP
//! status decides whether the request is retried. An empty advice means that the message has no hint.

use crate::provider::{Provider, Reaction, Row};
use ossc_base::Polynomial;

/// Describes OSS as accessed through its own protocol, rather than through its S3-compatible one.
pub(crate) static PROVIDER: Provider = Provider {
    name: "OSS",
    scheme: "oss",
    id_prefix: "",
    polynomial: Polynomial::Xz,
    codes: CODES,
    finer_codes: FINER_CODES,
    status_codes: &[],
    keys: None,
    is_web_api: false,
};

const MISMATCHED_TOKEN: &str = "access key and security token must come from the same STS response";
const DISABLED: &str =
    "OSS has disabled the account or bucket, often because of an unpaid bill: check the account";
const PUBLIC_ENDPOINT: &str = "at its public endpoint, OSS serves this bucket's data only to older accounts: within \
                                          Alibaba Cloud, use oss-REGION-internal.aliyuncs.com; elsewhere, use a domain name \
                                          bound to the bucket, and --cname";

/// Codes of OSS (help.aliyun.com "error responses", and the SDKs' `retry/error_retryable`).
const CODES: &[Row] = &[
    (
        "AccessDenied",
        Reaction::ByStatus,
        "the credentials need oss:GetObject and oss:ListObjects on this path; without credentials the bucket must be \
         public; the endpoint must be that of the bucket's region",
    ),
    (
        "NoSuchBucket",
        Reaction::Refuse,
        "check the bucket in OSS_PATH, and that the endpoint is that of the bucket's region",
    ),
    // OSS also returns this code for a temporary key from the Security Token Service (STS) that was withdrawn.
    (
        "InvalidAccessKeyId",
        Reaction::RenewKeys,
        "the access key id is unknown or disabled, or its security token is missing",
    ),
    (
        "SignatureDoesNotMatch",
        Reaction::ByStatus,
        "check the access key secret and the region; --log-level debug shows the text that OSS signed",
    ),
    ("SecurityTokenExpired", Reaction::RenewKeys, "renew the temporary credentials"),
    ("InvalidSecurityToken", Reaction::RenewKeys, MISMATCHED_TOKEN),
    ("AccessKeyIdAndSecurityTokenNotMatch", Reaction::RenewKeys, MISMATCHED_TOKEN),
    ("PublicEndpointForbidden", Reaction::ByStatus, PUBLIC_ENDPOINT),
    (
        "SecondLevelDomainForbidden",
        Reaction::ByStatus,
        "OSS needs the bucket in the host name: set the endpoint by name, not by IP address",
    ),
    ("SymlinkTargetNotExist", Reaction::ByStatus, "correct the symbolic link, or skip it with --exclude"),
    ("UserDisable", Reaction::ByStatus, DISABLED),
    ("InDebt", Reaction::ByStatus, DISABLED),
    ("BucketDisable", Reaction::ByStatus, DISABLED),
    ("QpsLimitExceeded", Reaction::SlowDown, ""),
    ("DownloadTrafficRateLimitExceeded", Reaction::SlowDown, ""),
    ("ActiveRequestLimitExceeded", Reaction::SlowDown, ""),
    ("BadRequest", Reaction::Retry, ""),
];

const REQUESTER_PAYS: &str = "the requester pays for requests to this bucket: set --request-payer, with credentials of the \
                              account that pays";
/// Advice for particular values of `EC`, OSS's detailed error code. help.aliyun.com has a page for each value.
const FINER_CODES: &[(&str, &str)] = &[
    (
        "0003-00000101",
        "a policy of the bucket denies the request; often it admits only certain VPCs or addresses: use the internal \
         endpoint from such a VPC, or change the policy",
    ),
    (
        "0003-00000401",
        "the policy of this machine's VPC does not allow the bucket: add the bucket to the policy",
    ),
    ("0003-00000701", REQUESTER_PAYS),
    ("0003-00000702", REQUESTER_PAYS),
    ("0003-00000703", REQUESTER_PAYS),
    ("0048-00000401", PUBLIC_ENDPOINT),
];
