//! Tests of profiles: their settings, their roles, their programs and their logins.

use super::*;
use crate::clock::ServerClock;
use ossc_http::dial::Dialer;

fn profile(name: &str, credentials: &str, config: &str) -> (tempfile::TempDir, AwsProfile) {
    let folder = tempfile::tempdir().unwrap();
    let (credentials_file, config_file) = (folder.path().join("credentials"), folder.path().join("config"));
    std::fs::write(&credentials_file, credentials).unwrap();
    std::fs::write(&config_file, config).unwrap();
    (folder, AwsProfile { name: name.to_owned(), credentials_file, config_file, ..AwsProfile::default() })
}

fn id(profile: &AwsProfile) -> Result<String, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let dialer = Dialer::new(
        None,
        Vec::new(),
        ossc_http::request_observer::RequestObserver::new(Default::default(), &[]),
    );
    let keys = runtime.block_on(
        CredentialSource::provider(profile.clone()).fetch(TokenClient::new(&dialer, &ServerClock::default())),
    );
    Ok(keys.map_err(|error| error.to_string())?.unwrap().access_key_id)
}

fn with_section<T>(profile: &AwsProfile, read: impl FnOnce(Section<'_>) -> T) -> T {
    read(Section { name: &profile.name, files: &profile.files() })
}

#[test]
fn keys_and_settings_of_a_profile_are_found_in_both_files() {
    let credentials = "[default]\naws_access_key_id = AK1\naws_secret_access_key=SK\n\n[ml]\n\
                           aws_access_key_id = AK2 # of ML\naws_secret_access_key = SK\n";
    let config = "[default]\nregion = eu-west-1\n[profile ml]\nregion=us-west-2\nservices = on-site\ns3 =\n  \
                      addressing_style = path\n[services on-site]\ns3 =\n  endpoint_url = http://ceph:7480\n";
    let (_folder, first) = profile("default", credentials, config);
    assert_eq!(
        (
            id(&first).unwrap().as_str(),
            with_section(&first, |section| section.get("region")).unwrap().as_str()
        ),
        ("AK1", "eu-west-1")
    );
    assert_eq!(with_section(&first, |section| section.endpoint_of("s3")), None);
    let (_folder, second) = profile("ml", credentials, config);
    assert_eq!(
        (
            id(&second).unwrap().as_str(),
            with_section(&second, |section| section.get("region")).unwrap().as_str()
        ),
        ("AK2", "us-west-2")
    );
    assert_eq!(
        with_section(&second, |section| section.endpoint_of("s3")).as_deref(),
        Some("http://ceph:7480")
    );
    assert_eq!(with_section(&second, |section| section.get("s3.addressing_style")).unwrap().as_str(), "path");
    let (_folder, absent) = profile("other", credentials, config);
    assert!(
        !with_section(&absent, |section| section.has_keys())
            && id(&absent).unwrap_err().contains("no such profile")
    );
}

#[test]
fn roles_are_assumed_with_the_keys_of_their_source_profile() {
    let credentials = "[base]\naws_access_key_id = AK\naws_secret_access_key = SK\n";
    let config = "[profile base]\nrole_arn = own\nsource_profile = base\n[profile ml]\nrole_arn = outer\n\
                      source_profile = middle\nexternal_id = 7\nregion = eu-west-1\n[profile middle]\n\
                      role_arn = inner\nsource_profile = base\nservices = here\n[services here]\nsts =\n  \
                      endpoint_url = http://sts:1\n[profile loop]\nrole_arn = x\nsource_profile = pool\n\
                      [profile pool]\nrole_arn = y\nsource_profile = loop\n[profile lost]\nrole_arn = z\n\
                      source_profile = gone\n[profile half]\nrole_arn = h\naws_access_key_id = AK\n\
                      aws_secret_access_key = SK\n";
    let (_folder, mut ml) = profile("ml", credentials, config);
    let (keys, roles) = ml.read().unwrap();
    assert!(matches!(keys, ProfileKeys::Keys(keys) if keys.access_key_id == "AK"));
    let shown: Vec<_> = roles.iter().map(|role| (role.role_arn.as_str(), role.sts_url.as_str())).collect();
    assert_eq!(
        shown,
        [
            ("own", "https://sts.amazonaws.com"),
            ("inner", "http://sts:1"),
            ("outer", "https://sts.eu-west-1.amazonaws.com")
        ]
    );
    assert_eq!(roles.last().unwrap().external_id.as_deref(), Some("7"));
    // AWS_REGION counts before the profile's own.
    ml.region = Some("cn-north-1".to_owned());
    let role = ml.read().unwrap().1.pop().unwrap();
    assert_eq!(role.sts_url, "https://sts.cn-north-1.amazonaws.com.cn");
    for (name, words) in
        [("loop", "too many"), ("lost", "source_profile gone: there is no such"), ("half", "role_arn has no")]
    {
        let (_folder, profile) = profile(name, credentials, config);
        let error = profile.read().err().unwrap();
        assert!(error.contains(words), "{error}");
    }
}

#[test]
fn another_user_cannot_choose_the_program() {
    let (folder, mut profile) = profile("default", "", "");
    let [home, ran, of_root, swapped] =
        ["home", "ran", "log", "swapped"].map(|name| folder.path().join(name));
    let text = format!("[default]\ncredential_process = test $(id -u) = 0 && touch {}\n", ran.display());
    std::fs::create_dir(&home).unwrap();
    profile.config_file = home.join("config");
    for file in [&of_root, &swapped] {
        std::fs::write(file, &text).unwrap();
    }
    for path in [&home, &swapped] {
        std::os::unix::fs::chown(path, Some(65534), None).unwrap();
    }
    // The user's file is there in one moment, and gone in the next.
    std::thread::scope(|scope| {
        let reads = scope.spawn(|| {
            (0..2000).for_each(|_| {
                assert!(!matches!(profile.read(), Ok((ProfileKeys::Process(_, user), _)) if user.is_root()))
            })
        });
        while !reads.is_finished() {
            std::fs::hard_link(&swapped, &profile.config_file).unwrap();
            std::fs::remove_file(&profile.config_file).unwrap();
        }
    });
    std::os::unix::fs::symlink(&of_root, &profile.config_file).unwrap();
    assert!(id(&profile).unwrap_err().contains("other users"));
    assert!(!ran.exists());
}

#[test]
fn a_program_of_the_profile_prints_the_keys() {
    let config = r#"[default]
credential_process = echo '{"Version": 1, "AccessKeyId": "AK", "SecretAccessKey": "HUSH", "SessionToken": "T"}'
[profile bad]
credential_process = echo HUSH; exit 3
"#;
    let (_folder, mut profile) = profile("default", "", config);
    assert_eq!(id(&profile).unwrap(), "AK");
    profile.name = "bad".to_owned();
    let error = id(&profile).unwrap_err();
    assert!(error.contains("exit status: 3") && !error.contains("HUSH"), "{error}");
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o666);
    std::fs::set_permissions(&profile.config_file, mode).unwrap();
    assert!(id(&profile).unwrap_err().contains("other users"));
}

#[test]
fn root_runs_the_program_as_the_owner_of_the_file_also_without_capabilities() {
    let config = r#"[default]
credential_process = "/bin/echo" "{\"AccessKeyId\": \"of-$(id -u)\", \"SecretAccessKey\": \"s\"}"
"#;
    let (_folder, profile) = profile("default", "", config);
    std::os::unix::fs::chown(&profile.config_file, Some(65534), None).unwrap();
    assert_eq!(id(&profile).unwrap(), "of-65534");
    let renewal = ossc_sys::privileges::spawn("renewal", ossc_sys::privileges::FETCH, move || id(&profile));
    assert_eq!(renewal.unwrap().join().unwrap().unwrap(), "of-65534");
}

#[test]
fn a_login_or_a_named_source_gives_keys() {
    use crate::tests::server::{MockResponse, MockServer};
    let server = MockServer::start(|seen| {
        let is_login = seen.head.starts_with("GET /federation/credentials?account_id=1&role_name=reader ")
            && seen.head.contains("x-amz-sso_bearer_token: TOK\r\n");
        let body = if is_login {
            r#"{"roleCredentials": {"accessKeyId": "SSO", "secretAccessKey": "s", "sessionToken": "t", "expiration": 1}}"#
        } else if seen.head.contains("Credential=ENV/") && seen.body.contains("&RoleArn=r&") {
            r#"{"Credentials": {"AccessKeyId": "ROLE", "SecretAccessKey": "s"}}"#
        } else {
            ""
        };
        MockResponse::Send(
            format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len()).into_bytes(),
        )
    });
    let config = "[default]\nsso_session = work\nsso_account_id = 1\nsso_role_name = reader\n[sso-session work]\n\
                      sso_region = eu-west-1\n[profile role]\nrole_arn = r\ncredential_source = Environment\n";
    let (folder, mut profile) = profile("default", "", config);
    // No program renews the login for a file that everybody can change.
    std::fs::set_permissions(&profile.config_file, std::os::unix::fs::PermissionsExt::from_mode(0o666))
        .unwrap();
    (profile.home, profile.sso_url, profile.sts_url) =
        (folder.path().into(), Some(server.url.clone()), Some(server.url.clone()));
    let cache = folder.path().join(".aws/sso/cache");
    std::fs::create_dir_all(&cache).unwrap();
    // printf work | sha1sum
    let login = |end: &str| {
        let token = format!(r#"{{"accessToken": "TOK", "expiresAt": "{end}"}}"#);
        std::fs::write(cache.join("e274eeff768c6396088ec6eb091f4bf4d47ab1e0.json"), token).unwrap();
    };
    login("2999-01-01T00:00:00UTC");
    assert_eq!(id(&profile).unwrap(), "SSO");
    login("2020-01-01T00:00:00Z");
    assert!(id(&profile).unwrap_err().contains("aws sso login"));
    profile.name = "role".to_owned();
    assert!(id(&profile).unwrap_err().contains("credential_source Environment"));
    let keys = Credentials::new("ENV", "s");
    profile.named_sources.push(("Environment", CredentialSource::Static(keys, ["ID", "SECRET"])));
    assert_eq!(id(&profile).unwrap(), "ROLE");
}
