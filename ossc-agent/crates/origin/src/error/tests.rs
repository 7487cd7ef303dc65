//! Tests of parsing and classifying error responses. The table repeats the one of the error codes in the official
//! documentation (help.aliyun.com "HTTP status code 403", "503") and the retry policy of the SDKs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::*;
use crate::sources::oss::codes::PROVIDER;

const NO_SUCH_KEY: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error xmlns=\"http://doc.oss\">\
    <Code>NoSuchKey</Code><Message>The specified key does not exist.</Message>\
    <RequestId>57ABD896CCB80C366955AAAA</RequestId><HostId>b.oss-cn-hangzhou.aliyuncs.com</HostId>\
    <Key>a.gguf</Key><EC>0026-00000001</EC></Error>";

fn parse(facts: &ErrorResponse<'_>) -> ServiceError {
    ServiceError::new("GET", "oss://b/a.gguf", facts)
}

fn service_error(status: u16, code: &str) -> Error {
    let body = format!("<Error><Code>{code}</Code></Error>");
    Error::Service(Box::new(parse(&ErrorResponse {
        status,
        body: body.as_bytes(),
        ..ErrorResponse::new(&PROVIDER, 0)
    })))
}

#[test]
fn error_document_is_read_from_body_or_header() {
    let header = STANDARD.encode(NO_SUCH_KEY);
    for facts in [
        ErrorResponse { status: 404, body: NO_SUCH_KEY.as_bytes(), ..ErrorResponse::new(&PROVIDER, 0) },
        ErrorResponse { status: 404, err: Some(&header), ..ErrorResponse::new(&PROVIDER, 0) },
    ] {
        assert_eq!(
            parse(&facts).to_string().split_once("; hint: "),
            Some((
                "GET oss://b/a.gguf: OSS answered 404 NoSuchKey: The specified key does not exist. \
                 (request id 57ABD896CCB80C366955AAAA, EC 0026-00000001)",
                "the object does not exist, or was deleted"
            ))
        );
    }
}

#[test]
fn unreadable_error_body_keeps_status_headers_and_excerpt() {
    let body = format!("<html>\r\n{}", "é".repeat(300));
    let error = parse(&ErrorResponse {
        status: 502,
        request_id: Some("RID"),
        ec: Some("0001"),
        body: body.as_bytes(),
        ..ErrorResponse::new(&PROVIDER, 0)
    });
    assert_eq!(
        (error.code.as_str(), error.request_id.as_str(), error.ec.as_str()),
        ("BadErrorResponse", "RID", "0001")
    );
    assert!(error.message.starts_with("<html>") && error.message.len() <= 256, "{}", error.message);
}

#[test]
fn error_codes_map_to_retry_and_throttle() {
    // status, code, retry, slow down, expired, changed
    let cases = [
        (400, "InvalidArgument", false, false, false, false),
        (400, "BadRequest", true, false, false, false),
        (400, "RequestTimeout", true, false, false, false),
        (403, "AccessDenied", false, false, false, false),
        (403, "SignatureDoesNotMatch", false, false, false, false),
        (403, "RequestTimeTooSkewed", true, false, false, false),
        (403, "InvalidAccessKeyId", false, false, true, false),
        (403, "SecurityTokenExpired", false, false, true, false),
        (403, "InvalidSecurityToken", false, false, true, false),
        (403, "AccessKeyIdAndSecurityTokenNotMatch", false, false, true, false),
        (403, "InvalidObjectState", false, false, false, false),
        (404, "NoSuchKey", false, false, false, true),
        (404, "NoSuchBucket", false, false, false, false),
        (412, "PreconditionFailed", false, false, false, true),
        (416, "InvalidRange", false, false, false, false),
        (429, "TooManyRequests", true, true, false, false),
        (500, "InternalError", true, false, false, false),
        (503, "ServiceUnavailable", true, false, false, false),
        (503, "TotalQpsLimitExceeded", true, true, false, false),
        (503, "MetaOperationQpsLimitExceeded", true, true, false, false),
        (503, "DownloadTrafficRateLimitExceeded", true, true, false, false),
        (503, "ActiveRequestLimitExceeded", true, true, false, false),
    ];
    for (status, code, retry, slow, expired, changed) in cases {
        let error = service_error(status, code);
        assert_eq!(error.is_retryable(), retry, "{code} retry");
        assert_eq!(error.is_throttled(), slow, "{code} slow down");
        assert_eq!(error.is_expired_credentials(), expired, "{code} expired");
        assert_eq!(error.is_changed(), changed, "{code} changed");
    }
}

#[test]
fn string_to_sign_is_kept_with_the_token_masked() {
    let body = "<Error><Code>SignatureDoesNotMatch</Code>\
        <StringToSign>GET\n\nx-oss-security-token:secret\n/b/k</StringToSign></Error>";
    let error =
        parse(&ErrorResponse { status: 403, body: body.as_bytes(), ..ErrorResponse::new(&PROVIDER, 0) });
    assert_eq!(error.string_to_sign().as_deref(), Some("GET\n\nx-oss-security-token:***\n/b/k"));
}

#[test]
fn wrong_endpoint_error_names_the_bucket_endpoint() {
    let body = "<Error><Code>AccessDenied</Code><Message>must be addressed using the specified endpoint\
        </Message><Endpoint>oss-cn-beijing.aliyuncs.com</Endpoint></Error>";
    let error =
        parse(&ErrorResponse { status: 403, body: body.as_bytes(), ..ErrorResponse::new(&PROVIDER, 0) });
    assert!(error.message.ends_with("(endpoint of the bucket: oss-cn-beijing.aliyuncs.com)"), "{error}");
}

#[test]
fn error_advice_names_the_setting_to_change() {
    for (code, ec, message, words) in [
        ("AccessDenied", "0003-00000703", "", "--request-payer"),
        ("AccessDenied", "0003-00000101", "", "VPC"),
        ("AccessDenied", "", "no right to use KMS key x", "kms:Decrypt"),
        ("PublicEndpointForbidden", "", "", "--cname"),
        ("AccessDenied", "", "", "oss:GetObject"),
    ] {
        let body = format!("<Error><Code>{code}</Code><Message>{message}</Message><EC>{ec}</EC></Error>");
        let error =
            parse(&ErrorResponse { status: 403, body: body.as_bytes(), ..ErrorResponse::new(&PROVIDER, 0) });
        assert!(error.to_string().contains(words), "{error}");
        assert!(!error.to_string().contains("OSS_REGION"), "{error}");
    }
    let error = Error::NoObject { target: "oss://b/a%20b/".to_owned(), key: "a%20b/".to_owned() };
    assert!(error.to_string().contains("percent-encoding such as %20"), "{error}");
}

#[test]
fn error_response_cannot_inject_log_lines() {
    let body = "<Error><Code>A&#10;B</Code><Message>m&#13;&#10;n</Message><EC>&#27;[0m</EC></Error>";
    let error =
        parse(&ErrorResponse { status: 400, body: body.as_bytes(), ..ErrorResponse::new(&PROVIDER, 0) });
    assert!(!error.to_string().contains(char::is_control), "{error:?}");
}
