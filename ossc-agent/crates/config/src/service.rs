//! Lends the service's variables and keys to an agent that is given none.
//!
//! sudo removes the user's variables, so `sudo ossc-agent --pid N` often has no settings but those of the default
//! configuration file. The rest of the service's settings are in two files that systemd reads for it
//! (`packaging/ossc-agent.service`). This module reads them in systemd's place.

use std::path::Path;

use zeroize::Zeroizing;

use super::flags::VARIABLES;
use super::layer::Layer as _;
use super::merge::STORE_KEYS;
use super::{Environment, Error, Flags, config_file, keys};
use ossc_base::text::{has_unbalanced_quote, unquote};
use ossc_origin::KINDS;

/// The unit's `EnvironmentFile=`.
pub const SERVICE_ENVIRONMENT: &str = "/etc/ossc/environment";
/// The file that the unit's `LoadCredential=` finds, and its folder.
const KEYS_FILE: &str = "/etc/credstore/ossc";
const KEYS_FOLDER: &str = "/etc/credstore";

/// The name and the value of a variable, which may be secret.
type Variable = (String, Zeroizing<String>);

/// The variables that the service gets, and `env` lacks.
///
/// There are none if flags or variables name a model, a folder, a store or a key. The service's model must not replace
/// another in the user's folder, and its keys must not stand in for the user's.
///
/// # Errors
/// If the service's file exists, and cannot be read or trusted.
pub fn service_variables(flags: &Flags, env: &Environment) -> Result<Vec<Variable>, Error> {
    if has_own_settings(flags, env) {
        return Ok(Vec::new());
    }

    let path = Path::new(SERVICE_ENVIRONMENT);
    let mut variables = Vec::new();
    if path.exists() {
        let text = config_file::read_trusted(path)?;
        variables = parse(&text).map_err(|problem| Error::Invalid { path: path.to_owned(), problem })?;
    }
    if Path::new(KEYS_FILE).is_file() {
        variables.push(("CREDENTIALS_DIRECTORY".to_owned(), KEYS_FOLDER.to_owned().into()));
    }

    variables.retain(|(name, _)| env.get_raw(name).is_none());
    Ok(variables)
}

/// Whether a flag or a variable says what to load, where to, or with which keys.
fn has_own_settings(flags: &Flags, env: &Environment) -> bool {
    let describes_load = |key: &str| ["from", "modelDir"].contains(&key) || STORE_KEYS.contains(&key);
    let has_flag = flags.given("").iter().filter_map(|field| keys::of_field(field)).any(describes_load);

    let is_set = |name: &str| env.get_raw(name).is_some();
    let mut settings = KINDS.iter().flat_map(|kind| kind.variables).chain(VARIABLES);
    let has_variable = settings.any(|(name, key)| describes_load(key) && is_set(name));
    let has_key = KINDS.iter().flat_map(|kind| kind.key_variables).any(|name| is_set(name));

    flags.config.is_some() || has_flag || has_variable || has_key
}

/// Parses lines of the form `NAME=VALUE`.
///
/// systemd also knows escapes, and values of several lines (systemd.exec(5)). These are refused instead of misread.
fn parse(text: &str) -> Result<Vec<Variable>, String> {
    let mut variables = Vec::new();

    for (line, number) in text.lines().map(str::trim).zip(1..) {
        let Some((name, value)) = line.split_once('=') else { continue };
        let name = name.trim_end();
        // This also skips comments.
        let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if !is_name {
            continue;
        }

        let value = unquote(value);
        let without_comment = value.split(" #").next().unwrap_or(value);
        if value.contains(['\\', '\0']) || has_unbalanced_quote(unquote(without_comment)) {
            return Err(format!(
                "only systemd can read the value in line {number}; hint: write it on one line, without a backslash"
            ));
        }
        variables.push((name.to_owned(), value.to_owned().into()));
    }
    Ok(variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_are_those_of_the_unit() {
        let unit = include_str!("../../../../packaging/ossc-agent.service");
        assert!(unit.contains(&format!("\nEnvironmentFile=-{SERVICE_ENVIRONMENT}\n")));
        assert!(unit.contains(&KEYS_FILE.replace(&format!("{KEYS_FOLDER}/"), "\nLoadCredential=")));
    }

    #[test]
    fn plain_lines_are_read_and_others_refused() {
        let variables =
            parse("# A=1\n;A=2\n\nexport A=3\n B = \"a b\"\r\nC=x=y\nD=\nE='e' # note\n").unwrap();
        let lines =
            Vec::from_iter(variables.iter().map(|(name, value)| format!("{name}:{}", value.as_str())));
        assert_eq!(lines, ["B:a b", "C:x=y", "D:", "E:'e' # note"]);

        for text in ["A=1\nB=secret\\\nmore", "A=1\nB=\"secret\nmore\""] {
            let problem = parse(text).unwrap_err();
            assert!(problem.contains("line 2") && !problem.contains("secret"), "{problem}");
        }
    }

    #[test]
    fn a_model_a_folder_a_store_and_a_key_are_own_settings() {
        let has_own = |name| has_own_settings(&Flags::default(), &Environment::from([(name, "x")]));
        for name in ["OSS_PATH", "MODEL_DIR", "OSS_ENDPOINT", "OSS_ACCESS_KEY_ID", "AWS_PROFILE", "HF_TOKEN"]
        {
            assert!(has_own(name), "{name}");
        }
        assert!(!has_own("HTTP_SOURCE_IP") && !has_own("HOME"));

        let path = || Some("x".into());
        let has_own = |flags| has_own_settings(&flags, &Environment::default());
        assert!(has_own(Flags { from: vec!["x".to_owned()], ..Flags::default() }));
        assert!(has_own(Flags { model_dir: path(), ..Flags::default() }));
        assert!(has_own(Flags { config: path(), ..Flags::default() }));
        assert!(has_own(Flags { credentials_file: path(), ..Flags::default() }));
        assert!(!has_own(Flags { pids: vec![1], exit_when_complete: true, ..Flags::default() }));
    }
}
