//! The choice among the credentials of Google, and the advice after a refusal. No test sends a request to Google.

use std::fs;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::*;
use crate::error::ErrorResponse;
use crate::sources::s3::google::key::Key;

const GOOGLE: &str = "https://storage.googleapis.com";
const LOGIN: &str =
    r#"{"type": "authorized_user", "quota_project_id": "of-login", "token_uri": "http://inner/"}"#;

/// The settings for `gs://` at an endpoint, unless they are refused. The home directory has a login of `gcloud`.
fn configured(endpoint: &str, choice: &str, env: &[(&str, &str)]) -> Option<SourceConfig> {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir_all(home.path().join(".config/gcloud")).unwrap();
    fs::write(home.path().join(".config/gcloud/application_default_credentials.json"), LOGIN).unwrap();
    let (location, env) = (parse_url("gs://models/").unwrap().1.unwrap(), env.to_vec());
    let mut config = SourceConfig { kind: &S3, request_payer: true, ..config(endpoint, "") };
    let home = Some(home.path().to_owned());
    let mut settings =
        Settings { has_endpoint_in_url: true, location, home, credentials: choice, ..Settings::new(&env) };
    (S3.configure)(&mut config, &mut settings).ok().map(|()| config)
}

#[test]
fn credentials_are_taken_in_their_order() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, LOGIN).unwrap();
    let path = file.path().to_str().unwrap();
    let (named, text) = (("GOOGLE_APPLICATION_CREDENTIALS", path), ("GOOGLE_SERVICE_ACCOUNT_KEY", LOGIN));
    let (machine, secret) = (("GCE_METADATA_HOST", "127.0.0.1:9"), ("AWS_SECRET_ACCESS_KEY", "s"));
    for (endpoint, choice, env, source) in [
        (GOOGLE, "auto", &[("AWS_ACCESS_KEY_ID", "GOOG1"), secret, named][..], "AWS_SECRET_ACCESS_KEY"),
        (GOOGLE, "auto", &[("AWS_ACCESS_KEY_ID", "AKIA1"), secret, named], path),
        (GOOGLE, "auto", &[("AWS_ACCESS_KEY_ID", ""), named], "anonymous"),
        (GOOGLE, "auto", &[text, named], text.0),
        (GOOGLE, "auto", &[machine], "application_default_credentials.json"),
        (GOOGLE, "auto", &[machine, ("CLOUDSDK_CONFIG", "/none")], "of this machine"),
        (GOOGLE, "instance", &[machine], "of this machine"),
        (GOOGLE, "anonymous", &[named], "anonymous"),
        (GOOGLE, "env", &[text], text.0),
        ("http://emulator", "auto", &[machine], "anonymous"),
        ("http://emulator", "auto", &[named], path),
    ] {
        let name = configured(endpoint, choice, env).unwrap().credentials.name();
        assert!(name.ends_with(source), "{endpoint} {choice} {env:?}: {name}");
    }
    assert!(configured("http://emulator", "instance", &[machine]).is_none());
}

#[test]
fn the_project_that_pays_is_that_of_a_variable_or_of_the_key() {
    for (env, project) in [(&[][..], "of-login"), (&[("GOOGLE_CLOUD_QUOTA_PROJECT", "named")], "named")] {
        assert_eq!(configured(GOOGLE, "auto", env).unwrap().query, [("userProject", project.to_owned())]);
    }
}

#[test]
fn the_key_of_a_pod_names_no_url_path_or_program() {
    let key = r#"{"type": "service_account", "client_email": "a", "token_uri": "x", "token_url": "x", "source_credentials": "x",
        "service_account_impersonation_url": "x", "credential_source": "x"}"#;
    let key = Key::from_text(key).unwrap();
    assert_eq!(key.field("client_email").as_deref(), Some("a"));
    for name in [
        "token_uri",
        "token_url",
        "source_credentials",
        "service_account_impersonation_url",
        "credential_source",
    ] {
        assert_eq!(key.field(name), None, "{name}");
    }
    for kind in ["external_account", "external_account_authorized_user", "impersonated_service_account"] {
        assert!(Key::from_text(&format!(r#"{{"type": "{kind}"}}"#)).is_err(), "{kind}");
    }
}

#[test]
fn a_long_number_after_a_hash_is_a_generation() {
    for (url, prefix, generation) in [
        ("gs://models/a#1767323045000000", "a", Some("1767323045000000")),
        ("https://storage.googleapis.com/models/a?generation=7", "a", Some("7")),
        ("gs://models/run#1", "run#1", None),
    ] {
        let location = parse_url(url).unwrap().1.unwrap();
        assert_eq!((&*location.prefix, location.revision.as_deref()), (prefix, generation), "{url}");
    }
}

#[test]
fn the_advice_after_a_refusal_is_that_of_google() {
    let config = configured(GOOGLE, "anonymous", &[]).unwrap();
    let client = Client::new(config.clone()).unwrap();
    let session = client.sources[0].session().unwrap();
    let refusal = |status, code| {
        let body = format!("<Error><Code>{code}</Code></Error>");
        let response =
            ErrorResponse { body: body.as_bytes(), ..ErrorResponse::new(session.endpoint.provider, status) };
        Error::Service(Box::new(session.service_error("GET", "gs://models/", &response, false)))
    };
    let denied = refusal(403, "AccessDenied");
    for text in [denied.to_string(), (S3.advice)(&denied, &config, true).unwrap()] {
        assert!(
            text.contains("GOOGLE_APPLICATION_CREDENTIALS") && !text.contains("AWS") && !text.contains("s3:"),
            "{text}"
        );
    }
    assert!(refusal(400, "UserProjectMissing").to_string().contains("--request-payer"));
}

#[test]
fn a_machine_of_google_is_known_by_its_vendor_or_its_product() {
    unshare(CloneFlags::CLONE_NEWNS).expect("a mount namespace needs root");
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
    mount(Some("none"), "/sys/class", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
    fs::create_dir_all("/sys/class/dmi/id").unwrap();
    for (entry, value, source) in [
        ("sys_vendor", "Google\n", "of this machine"),
        ("product_name", "Google Compute Engine\n", "of this machine"),
        ("product_name", "Google\n", "of this machine"),
        ("product_name", "Standard PC\n", "anonymous"),
    ] {
        let path = Path::new("/sys/class/dmi/id").join(entry);
        fs::write(&path, value).unwrap();
        let name = configured(GOOGLE, "auto", &[("CLOUDSDK_CONFIG", "/none")]).unwrap().credentials.name();
        assert!(name.ends_with(source), "{entry} {value}: {name}");
        fs::remove_file(path).unwrap();
    }
}
