//! Fuzz target for configuration files and environments. A panic means that a `Config` was built that other parts must
//! not get, or that a message shows a secret.

use std::path::Path;

use super::{CommandReading, Environment, Flags, config_file, merge, resolve, secret_variables};

type Target = fn(&[u8]);

/// The targets of this crate.
pub const TARGETS: &[(&str, Target)] = &[("config", configuration)];

/// Separates the JSON from the lines of the environment.
const SEPARATOR: &str = "\n---\n";
/// Value of the secret variables in the corpus.
const SECRET: &str = "wJalrXUtnFEMIK7MDENGbPxRfiCY";

/// The JSON of a configuration file, a line `---`, and environment variables `NAME=VALUE`, one a line.
fn configuration(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (json, lines) = text.split_once(SEPARATOR).unwrap_or((&text, ""));
    let env: Environment = lines.split('\n').filter_map(|line| line.split_once('=')).collect();
    let Ok(file) = config_file::parse(json) else { return };
    let secrets = secret_variables()
        .into_iter()
        .filter_map(|name| name.to_str().ok())
        .filter(|name| env.get(name) == Some(SECRET))
        .count();
    let shows = |shown: String| shown.contains(SECRET) && secrets == text.matches(SECRET).count();
    let flags = Flags::default();
    let reading = CommandReading::without_program(&env);
    let Ok(merged) = merge::merge(&flags, &env, reading, file, Path::new("config.json")) else { return };
    match resolve::check(&flags, &merged, &env) {
        Ok(config) => {
            for source in config.sources.iter() {
                let is_name = source.is_hub() || (3..=255).contains(&source.bucket.len());
                assert!(is_name && !source.prefix.starts_with('/'));
            }
            assert!(!shows(format!("{config:?}")), "a secret is shown");
        }
        Err(error) => assert!(!shows(error.to_string()), "a secret is shown: {error}"),
    }
}

#[cfg(test)]
#[path = "../corpus.rs"]
mod corpus;
