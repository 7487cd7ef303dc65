//! Turns the paths that a user typed into paths that can be opened.
//!
//! A path may come from a configuration file or an environment variable, where no shell expands it. It may then still
//! contain `~`, `file://` or quotes. This module collects every path of a configuration, and `Environment::path` cleans
//! each one.

use super::{Config, Environment, Error};
use ossc_origin::{CredentialSource, Variables as _};
use ossc_peer::Security;

/// Normalizes all paths of a configuration.
pub(super) fn normalize_all(config: &mut Config, env: &Environment) -> Result<(), Error> {
    // Each path is paired with the name by which an error message refers to it.
    let mut paths = vec![
        ("MODEL_DIR", &mut config.load.files.model_dir),
        ("state directory", &mut config.load.state_dir),
    ];
    if let Some(path) = &mut config.load.copy_dir {
        paths.push(("copy directory", path));
    }
    if let Some(path) = &mut config.log.path {
        paths.push(("log path", path));
    }
    if let Some(path) = &mut config.audit_path {
        paths.push(("audit path", path));
    }
    paths.extend(config.agent.targets.cgroups.iter_mut().map(|path| ("--cgroup", path)));

    for source in &mut config.load.sources {
        if let Some(path) = &mut source.ca_file {
            paths.push(("CA file", path));
        }
        if let CredentialSource::Oidc(role) = &mut source.credentials {
            paths.push(("OIDC token file", &mut role.token_file));
        }
    }

    if let Some(peers) = &mut config.load.peers {
        if let Some(files) = &mut peers.manifest {
            paths.push(("peers manifest", &mut files.manifest));
            paths.push(("peers manifest key", &mut files.public_key));
        }
        match &mut peers.security {
            Security::Tls(files) => {
                paths.push(("peers ca", &mut files.authority));
                paths.push(("peers cert", &mut files.certificate));
                paths.push(("peers key", &mut files.key));
            }
            Security::Psk(path) => paths.push(("peers psk file", path)),
            Security::Insecure | Security::Key(_) => {}
        }
    }

    for (name, path) in paths {
        *path = env.path(name, path)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    use super::*;
    use ossc_base::text::escape_control;

    fn normalize(name: &'static str, given: &Path, env: &Environment) -> Result<PathBuf, Error> {
        Ok(env.path(name, given)?)
    }

    #[test]
    fn path_expands_tilde_quotes_and_file_urls() {
        let env = Environment::from([("HOME", "/home/u")]);
        for (typed, path) in [
            ("\"/models/x\"", "/models/x"),
            ("~/qwen", "/home/u/qwen"),
            ("'~//qwen'", "/home/u/qwen"),
            ("~", "/home/u"),
            ("file:///models/x", "/models/x"),
            ("models/a b", "models/a b"),
            ("/models/it's $5", "/models/it's $5"),
        ] {
            assert_eq!(normalize("MODEL_DIR", Path::new(typed), &env).unwrap(), Path::new(path), "{typed}");
        }
        assert!(normalize("MODEL_DIR", Path::new("~/x"), &Environment::default()).unwrap().is_absolute());
    }

    #[test]
    fn invalid_path_error_names_setting_and_value() {
        for typed in [
            "",
            "\"\"",
            "\"/models/x",
            "/models/x'",
            "/a\tb",
            "“/models/x”",
            "/caf\u{fffd}",
            "$HOME/x",
            "${X}",
            "oss://b/x",
            "~u/x",
        ] {
            let error =
                normalize("MODEL_DIR", Path::new(typed), &Environment::default()).unwrap_err().to_string();
            let shown = format!("MODEL_DIR = '{}'", escape_control(typed));
            assert!(error.starts_with(&shown) && error.ends_with("/models/qwen"), "{error}");
        }
    }

    #[test]
    fn a_secret_in_place_of_a_path_is_not_shown() {
        for typed in [
            "-----BEGIN PRIVATE KEY----- HUSH",
            r#"{"AccessKeySecret": "HUSH"}"#,
            "[default]\naws_secret_access_key = HUSH\n",
            "https://u:HUSH@host/key",
            "az://container/model?sig=HUSH",
        ] {
            let error = normalize("key", Path::new(typed), &Environment::default()).unwrap_err().to_string();
            assert!(!error.contains("HUSH"), "{error}");
        }
    }
}
