//! Tests of the credential sources and of their cache. The sources talk to a small server that imitates the metadata
//! service or STS. The tests of the cache check when it renews keys, which caller asks the source, and what a failure
//! means. Time passes by moving the client's clock, as the `Date` of a response would, so no test sleeps.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use super::cache::CredentialCache;
use super::{file, instance_role};
use crate::clock::ServerClock;
use crate::credentials::token_client::TokenClient;
use crate::sources::s3::container::ContainerRole;
use crate::sources::s3::profile::AwsProfile;
use crate::tests::server::{MockResponse, MockServer, ReceivedRequest};
use crate::{CredentialSource, Credentials, CredentialsError, InstanceRole, Oidc, Secret};
use ossc_http::authority::Authority;
use ossc_http::dial::Dialer;

fn ok(body: &str) -> MockResponse {
    status(200, body)
}

fn status(status: u16, body: &str) -> MockResponse {
    MockResponse::Send(
        format!("HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}", body.len()).into_bytes(),
    )
}

fn document(id: &str, expiration: &str) -> String {
    format!(
        "{{\"AccessKeyId\":\"{id}\",\"AccessKeySecret\":\"sec\",\"SecurityToken\":\"tok\",\
         \"Expiration\":\"{expiration}\",\"LastUpdated\":\"2026-01-02T03:04:05Z\",\"Code\":\"Success\"}}"
    )
}

/// An RFC 3339 time this far ahead.
fn timestamp_after(duration: Duration) -> String {
    jiff::Timestamp::try_from(SystemTime::now() + duration)
        .unwrap()
        .strftime("%Y-%m-%dT%H:%M:%SZ")
        .to_string()
}

fn ecs(server: &MockServer) -> InstanceRole {
    InstanceRole { base_url: server.url.clone(), ..InstanceRole::new(&instance_role::ALIBABA_CLOUD) }
}

async fn fetch(source: CredentialSource) -> Result<Credentials, CredentialsError> {
    let dialer = Dialer::new(None, Vec::new(), Arc::default());
    source.fetch(TokenClient::new(&dialer, &ServerClock::default())).await.map(Option::unwrap)
}

fn request_line(seen: &ReceivedRequest) -> &str {
    seen.head.lines().next().and_then(|line| line.strip_suffix(" HTTP/1.1")).unwrap()
}

#[tokio::test]
async fn ecs_role_uses_metadata_service_v2() {
    let server = MockServer::start(|seen| match request_line(seen) {
        "PUT /latest/api/token" if seen.head.contains("x-aliyun-ecs-metadata-token-ttl-seconds: 21600") => {
            ok("TOK\n")
        }
        _ if !seen.head.contains("x-aliyun-ecs-metadata-token: TOK\r\n") => status(403, ""),
        "GET /latest/meta-data/ram/security-credentials/" => ok("my-role\n"),
        "GET /latest/meta-data/ram/security-credentials/my-role" => {
            ok(&document("STS.1", "2026-01-02T09:04:05Z"))
        }
        _ => status(404, ""),
    });
    let keys = fetch(CredentialSource::InstanceRole(ecs(&server))).await.unwrap();
    assert_eq!(keys.access_key_id, "STS.1");
    assert_eq!(keys.access_key_secret.expose(), "sec");
    assert_eq!(keys.security_token.as_ref().map(Secret::expose), Some("tok"));
    assert_eq!(
        keys.expiration.map(httpdate::fmt_http_date).as_deref(),
        Some("Fri, 02 Jan 2026 09:04:05 GMT")
    );
}

#[tokio::test]
async fn ecs_role_falls_back_to_metadata_service_v1() {
    let server = MockServer::start(|seen| match request_line(seen) {
        "GET /latest/meta-data/ram/security-credentials/named" => ok(&document("STS.1", "")),
        _ => status(404, ""),
    });
    let role = InstanceRole { role: Some("named".to_owned()), ..ecs(&server) };
    let keys = fetch(CredentialSource::InstanceRole(role.clone())).await.unwrap();
    assert_eq!((keys.access_key_id.as_str(), keys.expiration), ("STS.1", None));
    let strict = InstanceRole { allow_v1: false, ..role };
    fetch(CredentialSource::InstanceRole(strict)).await.unwrap_err();
}

#[tokio::test]
async fn ecs_role_errors_name_the_cause() {
    let cases = [
        (status(404, ""), "no credentials from ECS RAM role: the metadata service knows no such role", false),
        (ok(" \n"), "no credentials from ECS RAM role: the instance has no role", false),
        (status(500, ""), "no credentials from ECS RAM role: metadata service answered 500", true),
    ];
    for (answer, message, retryable) in cases {
        let answer = std::sync::Mutex::new(Some(answer));
        let server = MockServer::start(move |seen| match seen.head.starts_with("PUT") {
            true => status(404, ""),
            false => answer.lock().unwrap().take().unwrap(),
        });
        let error = fetch(CredentialSource::InstanceRole(ecs(&server))).await.unwrap_err();
        assert!(error.to_string().starts_with(message), "{error}");
        assert_eq!(error.is_retryable(), retryable, "{error}");
    }
    for body in ["{\"Code\":\"Failed\"}", "<html>", "{\"Code\":\"Success\"}"] {
        let server = MockServer::start(move |_| ok(body));
        let role = InstanceRole { role: Some("r".to_owned()), ..ecs(&server) };
        fetch(CredentialSource::InstanceRole(role)).await.unwrap_err();
    }
}

#[tokio::test]
async fn oidc_rereads_the_token_file_at_each_refresh() {
    let folder = tempfile::tempdir().unwrap();
    let token_file = folder.path().join("token");
    std::fs::write(&token_file, "ey/+=\n").unwrap();
    let server = MockServer::start(|seen| {
        let right = "DurationSeconds=3600&OIDCProviderArn=acs%3Aram%3A%3A1%3Aoidc-provider%2Fp&OIDCToken=ey%2F%2B%3D&\
                     RoleArn=acs%3Aram%3A%3A1%3Arole%2Fr&RoleSessionName=ossc-agent";
        let target =
            request_line(seen).starts_with("POST /?Action=AssumeRoleWithOIDC&Format=JSON&Timestamp=20");
        match target && seen.body == right {
            true => ok(&format!(
                "{{\"RequestId\":\"1\",\"Credentials\":{}}}",
                document("STS.2", "2026-01-02T09:04:05Z")
            )),
            false => {
                status(400, "{\"Code\":\"AuthenticationFail.OIDCToken.Expired\",\"Message\":\"expired\"}")
            }
        }
    });
    let oidc = Oidc {
        role_arn: "acs:ram::1:role/r".to_owned(),
        provider_arn: "acs:ram::1:oidc-provider/p".to_owned(),
        token_file: token_file.clone(),
        sts_url: server.url.clone(),
        ..Oidc::default()
    };
    let source = CredentialSource::Oidc(oidc);
    assert_eq!(fetch(source.clone()).await.unwrap().access_key_id, "STS.2");
    std::fs::write(&token_file, "old").unwrap();
    assert_eq!(
        fetch(source.clone()).await.unwrap_err().to_string(),
        "no credentials from OIDC role acs:ram::1:role/r: \
         STS answered 400 AuthenticationFail.OIDCToken.Expired: expired"
    );
    std::fs::remove_file(&token_file).unwrap();
    assert!(fetch(source).await.unwrap_err().to_string().contains("token file"));
}

#[tokio::test]
async fn a_role_is_assumed_with_the_keys_of_another_profile() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name);
    let server = MockServer::start(|seen| {
        let role = |arn: &str| {
            request_line(seen) == "POST /"
                && seen.body.contains(&format!("&RoleArn={arn}&RoleSessionName=me&"))
        };
        let is_signed_by = |id: &str| seen.head.contains(&format!(" Credential={id}/"));
        let keys = |id: &str| {
            ok(&format!(
                "<AssumeRoleResponse><AssumeRoleResult><Credentials><AccessKeyId>{id}</AccessKeyId>\
                 <SecretAccessKey>sec</SecretAccessKey><SessionToken>tok</SessionToken>\
                 <Expiration>2026-01-02T09:04:05Z</Expiration></Credentials></AssumeRoleResult></AssumeRoleResponse>"
            ))
        };
        if role("inner") && is_signed_by("AK") {
            keys("ASIA1")
        } else if role("outer")
            && is_signed_by("ASIA1")
            && seen.head.contains("x-amz-security-token: tok\r\n")
        {
            keys("ASIA2")
        } else {
            let error = "<Code>AccessDenied</Code><Message>no</Message>";
            status(403, &format!("<ErrorResponse><Error>{error}</Error></ErrorResponse>"))
        }
    });
    std::fs::write(file("credentials"), "[default]\naws_access_key_id=AK\naws_secret_access_key=SK\n")
        .unwrap();
    let role = |name, source| {
        format!("[profile {name}]\nrole_arn={name}\nsource_profile={source}\nrole_session_name=me\n")
    };
    let config = [role("outer", "inner"), role("inner", "default"), role("other", "default")].concat();
    std::fs::write(file("config"), config).unwrap();
    let profile = |name: &str| {
        CredentialSource::provider(AwsProfile {
            name: name.to_owned(),
            credentials_file: file("credentials"),
            config_file: file("config"),

            sts_url: Some(server.url.clone()),
            ..AwsProfile::default()
        })
    };
    let keys = fetch(profile("outer")).await.unwrap();
    assert_eq!((keys.access_key_id.as_str(), keys.expiration.is_some()), ("ASIA2", true));
    let error = fetch(profile("other")).await.unwrap_err();
    assert_eq!(error.to_string(), "no credentials from role other: STS answered 403 AccessDenied: no");
}

#[tokio::test]
async fn sts_gets_the_time_of_its_own_clock() {
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name);
    std::fs::write(file("token"), "t").unwrap();
    std::fs::write(file("credentials"), "[base]\naws_access_key_id=AK\naws_secret_access_key=SK\n").unwrap();
    std::fs::write(file("config"), "[default]\nrole_arn=r\nsource_profile=base\n").unwrap();
    // Two hours ahead of this machine. Accepts requests of the last and the next five minutes.
    let server = MockServer::start(|seen| {
        let after = |minutes: u64| SystemTime::now() + Duration::from_secs(minutes * 60);
        let digits = |text: &str| text.chars().filter(char::is_ascii_digit).collect::<String>();
        let number =
            |time| digits(&jiff::Timestamp::try_from(time).unwrap().strftime("%Y%m%d%H%M%S").to_string());
        let head = seen.head.replace("%3A", "");
        let time = ["&Timestamp=", "x-amz-date: "].iter().find_map(|mark| head.split_once(mark)).unwrap().1;
        let time = digits(time.split(['&', ' ', '\r']).next().unwrap());
        if (number(after(115))..number(after(125))).contains(&time) {
            return ok(&format!(
                "{{\"Credentials\":{}}}",
                document("STS.1", &timestamp_after(Duration::ZERO))
            ));
        }
        let date = httpdate::fmt_http_date(after(120));
        let head = format!("HTTP/1.1 400 X\r\nDate: {date}\r\nContent-Length: 2\r\n\r\n{{}}");
        MockResponse::Send(head.into_bytes())
    });
    let oidc = Oidc { token_file: file("token"), sts_url: server.url.clone(), ..Oidc::default() };
    let profile = AwsProfile {
        name: "default".to_owned(),
        credentials_file: file("credentials"),
        config_file: file("config"),

        sts_url: Some(server.url.clone()),
        ..AwsProfile::default()
    };
    for source in [CredentialSource::Oidc(oidc), CredentialSource::provider(profile)] {
        assert_eq!(fetch(source).await.unwrap().access_key_id, "STS.1");
    }
    assert_eq!(server.requests().len(), 4);
}

#[tokio::test]
async fn aws_sources_return_keys() {
    let folder = tempfile::tempdir().unwrap();
    let token_file = folder.path().join("token");
    std::fs::write(&token_file, "TOK\n").unwrap();
    let keys = "{\"AccessKeyId\":\"ASIA1\",\"SecretAccessKey\":\"sec\",\"Token\":\"tok\",\"Code\":\"Success\",\
                \"Expiration\":\"2026-01-02T09:04:05Z\"}";
    let sts = "<AssumeRoleWithWebIdentityResponse xmlns=\"https://sts.amazonaws.com/doc/2011-06-15/\">\
               <AssumeRoleWithWebIdentityResult><Audience>a</Audience><Credentials><AccessKeyId>ASIA1</AccessKeyId>\
               <SecretAccessKey>sec</SecretAccessKey><SessionToken>tok</SessionToken>\
               <Expiration>2026-01-02T09:04:05Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult>\
               </AssumeRoleWithWebIdentityResponse>";
    let server = MockServer::start(move |seen| match request_line(seen) {
        "PUT /latest/api/token" if seen.head.contains("x-aws-ec2-metadata-token-ttl-seconds: 21600") => {
            ok("TOK")
        }
        "GET /latest/meta-data/iam/security-credentials/"
            if seen.head.contains("x-aws-ec2-metadata-token: TOK") =>
        {
            ok("my-role")
        }
        "GET /latest/meta-data/iam/security-credentials/my-role" => ok(keys),
        "GET /v1/credentials" if seen.head.contains("authorization: TOK\r\n") => ok(keys),
        "POST /"
            if seen.body.starts_with("Action=AssumeRoleWithWebIdentity&")
                && seen.body.contains("Token=TOK") =>
        {
            ok(sts)
        }
        _ => status(
            403,
            "<ErrorResponse><Error><Code>AccessDenied</Code><Message>no</Message></Error></ErrorResponse>",
        ),
    });
    let oidc = |role: &str| Oidc {
        is_aws: true,
        role_arn: role.to_owned(),
        token_file: token_file.clone(),
        sts_url: server.url.clone(),
        ..Oidc::default()
    };
    let instance = InstanceRole { base_url: server.url.clone(), ..InstanceRole::new(&instance_role::AWS) };
    let container =
        |url: &str| ContainerRole { url: url.to_owned(), token: None, token_file: Some(token_file.clone()) };
    for source in [
        CredentialSource::InstanceRole(instance),
        CredentialSource::provider(container(&format!("{}/v1/credentials", server.url))),
        CredentialSource::Oidc(oidc("arn:aws:iam::1:role/r")),
    ] {
        let keys = fetch(source).await.unwrap();
        assert_eq!((keys.access_key_id.as_str(), keys.access_key_secret.expose()), ("ASIA1", "sec"));
        assert_eq!(keys.security_token.as_ref().map(Secret::expose), Some("tok"));
        assert!(keys.expiration.is_some());
    }
    std::fs::write(&token_file, "old").unwrap();
    let error = fetch(CredentialSource::Oidc(oidc("r"))).await.unwrap_err().to_string();
    assert!(error.ends_with("STS answered 403 AccessDenied: no"), "{error}");
    // The token is not sent in clear to a server that may be anywhere.
    let error = fetch(CredentialSource::provider(container("http://metadata.example/x"))).await.unwrap_err();
    assert!(error.to_string().contains("https"), "{error}");
}

#[tokio::test]
async fn sts_throttling_is_retryable() {
    let folder = tempfile::tempdir().unwrap();
    let token_file = folder.path().join("token");
    std::fs::write(&token_file, "t").unwrap();
    let server =
        MockServer::start(|_| status(400, "{\"Code\":\"Throttling.User\",\"Message\":\"flow control\"}"));
    let oidc = Oidc { token_file, sts_url: server.url.clone(), ..Oidc::default() };
    let error = crate::Error::from(fetch(CredentialSource::Oidc(oidc)).await.unwrap_err());
    assert!(error.is_retryable() && error.is_throttled(), "{error}");
}

#[test]
fn credentials_file_parses_json_and_ini() {
    let good = [
        ("{\"AccessKeyId\":\"A\",\"AccessKeySecret\":\"S\"}", None),
        (
            "\n {\"AccessKeyId\":\"A\",\"AccessKeySecret\":\"S\",\"SecurityToken\":\"T\",\"Expiration\":\"2026-01-02T03:04:05Z\"}",
            Some("T"),
        ),
        ("[default]\naccess_key_id = A\naccess_key_secret=S\n", None),
        (
            "# x\n[other]\naccess_key_id=B\n[default]\ntype = access_key\naccess_key_id = A\naccess_key_secret = S\n[z]\naccess_key_id=C",
            None,
        ),
    ];
    for (text, token) in good {
        let keys = file::parse(text).unwrap();
        assert_eq!((keys.access_key_id.as_str(), keys.access_key_secret.expose()), ("A", "S"), "{text}");
        assert_eq!(keys.security_token.as_ref().map(Secret::expose), token);
    }
    for text in [
        "",
        "{\"AccessKeyId\":\"A\"}",
        "{\"AccessKeyId\":\"A\",\"AccessKeySecret\":\"SECRET\",\"Expiration\":\"soon\"}",
        "{\"AccessKeyId\":\"A\",\"AccessKeySecret\":\"SECRET\"",
        "{\"AccessKeySecret\":[\"SECRET\"]}",
        "[default]\naccess_key_id = A",
        "[default]\ntype = ram_role_arn\naccess_key_id = A\naccess_key_secret = SECRET",
    ] {
        let reason = file::parse(text).unwrap_err();
        assert!(!reason.contains("SECRET"), "{reason}");
    }
}

#[tokio::test]
async fn credentials_invalid_in_a_header_are_rejected() {
    for (id, secret, token) in
        [("", "s", None), ("a", "", None), ("a\r\nb", "s", None), ("a", "s", Some("t\nu"))]
    {
        let keys = Credentials {
            access_key_id: id.to_owned(),
            access_key_secret: Secret::new(secret),
            security_token: token.map(Secret::new),
            expiration: None,
        };
        let error = fetch(CredentialSource::Static(keys, ["ID", "KEY"])).await.unwrap_err();
        assert!(!error.is_retryable(), "{error}");
    }
}

/// A metadata service that numbers the keys it returns, each valid for an hour, until `fails` is set.
fn metadata_server(fails: &Arc<AtomicBool>) -> MockServer {
    let fails = Arc::clone(fails);
    let count = std::sync::atomic::AtomicU32::new(0);
    MockServer::start(move |seen| match seen.head.starts_with("PUT") || fails.load(Ordering::SeqCst) {
        true => status(500, ""),
        false => {
            let number = count.fetch_add(1, Ordering::SeqCst);
            ok(&document(&format!("STS.{number}"), &timestamp_after(Duration::from_secs(3600))))
        }
    })
}

fn cache(server: &MockServer) -> (CredentialCache, ServerClock) {
    let clock = ServerClock::default();
    let role = InstanceRole { role: Some("r".to_owned()), ..ecs(server) };
    (CredentialCache::new(CredentialSource::InstanceRole(role), clock.clone()), clock)
}

/// Moves the clock forward by this time.
fn advance_clock(clock: &ServerClock, seconds: u64) {
    assert!(
        clock.sync_to_date_header(&httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(seconds)))
    );
}

async fn current_key_id(cache: &CredentialCache) -> Result<String, CredentialsError> {
    cache
        .get(&Dialer::new(None, Vec::new(), Arc::default()))
        .await
        .map(|key| key.unwrap().access_key_id.clone())
}

#[tokio::test]
async fn credential_cache_renews_before_expiry() {
    let fails = Arc::default();
    let server = metadata_server(&fails);
    let (cache, clock) = cache(&server);
    for (seconds, expected) in [(0, "STS.0"), (2800, "STS.0"), (2900, "STS.1"), (2905, "STS.1")] {
        advance_clock(&clock, seconds);
        assert_eq!(current_key_id(&cache).await.unwrap(), expected, "after {seconds} s");
    }
}

#[tokio::test]
async fn credential_cache_survives_failed_renewal_until_expiry() {
    let fails = Arc::new(AtomicBool::new(false));
    let server = metadata_server(&fails);
    let (cache, clock) = cache(&server);
    assert_eq!(current_key_id(&cache).await.unwrap(), "STS.0");
    fails.store(true, Ordering::SeqCst);
    advance_clock(&clock, 3000);
    assert_eq!(current_key_id(&cache).await.unwrap(), "STS.0");
    let asked = server.requests().len();
    assert_eq!(current_key_id(&cache).await.unwrap(), "STS.0");
    assert_eq!(server.requests().len(), asked, "not asked again at once");
    advance_clock(&clock, 3700);
    assert!(current_key_id(&cache).await.unwrap_err().is_retryable());
    fails.store(false, Ordering::SeqCst);
    assert_eq!(current_key_id(&cache).await.unwrap(), "STS.1");
}

#[tokio::test]
async fn credential_cache_coalesces_concurrent_fetches() {
    let fails = Arc::default();
    let server = metadata_server(&fails);
    let (cache, clock) = cache(&server);
    let cache = Arc::new(cache);
    for (seconds, expected) in [(0, "STS.0"), (7200, "STS.1")] {
        advance_clock(&clock, seconds);
        let callers: Vec<_> = (0..20)
            .map(|_| {
                let cache = Arc::clone(&cache);
                tokio::spawn(async move { current_key_id(&cache).await })
            })
            .collect();
        for caller in callers {
            assert_eq!(caller.await.unwrap().unwrap(), expected);
        }
    }
}

#[tokio::test]
async fn credential_cache_shares_a_failure_with_all_waiters() {
    let fails = Arc::new(AtomicBool::new(true));
    let server = metadata_server(&fails);
    let (cache, _) = cache(&server);
    let cache = Arc::new(cache);
    let callers: Vec<_> = (0..20)
        .map(|_| {
            let cache = Arc::clone(&cache);
            tokio::spawn(async move { current_key_id(&cache).await })
        })
        .collect();
    for caller in callers {
        caller.await.unwrap().unwrap_err();
    }
    assert_eq!(server.requests().len(), 2, "one PUT and one GET");
}

#[tokio::test]
async fn credential_cache_renews_rejected_keys_once() {
    let fails = Arc::default();
    let server = metadata_server(&fails);
    let (cache, _) = cache(&server);
    let dialer = Dialer::new(None, Vec::new(), Arc::default());
    let old = cache.get(&dialer).await.unwrap().unwrap();
    let (first, second) =
        tokio::join!(cache.renew_rejected(&old, &dialer), cache.renew_rejected(&old, &dialer));
    assert!(first && second);
    assert_eq!(current_key_id(&cache).await.unwrap(), "STS.1");
}

/// The address of the distant registry is only compared: nothing is sent to it.
#[tokio::test]
async fn only_a_registry_on_this_machine_may_name_a_server_on_it() {
    let server =
        MockServer::start(|_| MockResponse::Send(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n".to_vec()));
    let (dialer, clock) = (Dialer::default(), ServerClock::default());
    for (registry, requests) in [("192.0.2.1", 0), ("127.0.0.1", 1)] {
        let registry = Authority::parse(registry).unwrap();
        let client = TokenClient { named_by: Some(&registry), ..TokenClient::new(&dialer, &clock) };
        let is_sent = client.get(&server.url, &[]).await.is_ok();
        assert_eq!((is_sent, server.requests().len()), (requests > 0, requests));
    }
}
