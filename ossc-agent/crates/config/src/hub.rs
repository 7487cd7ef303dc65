//! Directs the download of a hub's model into the cache where programs look for it.
//!
//! A *hub* is Hugging Face or ModelScope. Programs get a hub's models through a *client* library such as
//! `huggingface_hub`, which keeps them in a cache below the user's home directory. If ossc downloads into the same
//! cache, the client finds the files there.
//!
//! Clients differ in what they do about a missing file: some fetch it, and others fail. So this module also finds out
//! how the program's client behaves, and chooses the files to load accordingly. It writes no files.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};

use super::{Environment, HubCache, HubClient, LoadSpec, Program, Weights};
use ossc_base::text::parse_bool;
use ossc_origin::{Hub, Variables as _};

/// Returns the model directory in a hub's cache, if the user passed the model's URL in place of a `path`.
pub(super) fn model_dir_of_url(path: &Path, env: &Environment) -> Option<PathBuf> {
    let (kind, location) = ossc_origin::parse_url(path.to_str()?)?;
    let clients = kind.hub?;
    let repository = location.ok()?.bucket;
    let model_dir = |starts_engine| {
        let home = home_dir(env, starts_engine);
        Some((clients.folder)(&repository, env, home.as_deref())?.join(HubCache::MODEL_DIR))
    };

    // Under sudo, the model may be in either of two caches (see `home_dir`). Prefer root's cache if it has the model.
    let dir_of_root = model_dir(/* starts_engine */ true);
    match dir_of_root {
        Some(dir) if dir.is_dir() => Some(dir),
        _ => model_dir(/* starts_engine */ false),
    }
}

/// Returns the cache in which the hub's clients would store the model. Returns `None` if the source is not a hub.
pub(super) fn find_cache(spec: &LoadSpec, command: &[OsString], env: &Environment) -> Option<HubCache> {
    let source = spec.sources.first()?;
    let clients = source.kind.hub?;
    let starts_engine = !command.is_empty();
    let home = home_dir(env, starts_engine);
    let folder = (clients.folder)(&source.bucket, env, home.as_deref())?;
    let revision = source.revision.clone().unwrap_or_else(|| clients.default_revision.to_owned());
    Some(HubCache::new(clients.hub, folder, revision))
}

/// Changes `spec` so that the model is loaded into the cache of its hub's clients.
///
/// Returns how the program's client behaves, and the rule for choosing among the model's weights. Without a rule, ossc
/// loads the same files as `ossc-agent download`.
///
/// `own_env` is ossc's environment, which may differ from the program's.
pub(super) fn use_cache(
    spec: &mut LoadSpec,
    command: &[OsString],
    program: &Program,
    own_env: &Environment,
) -> (HubClient, Option<Weights>) {
    let env = &program.env;
    let (Some(found), Some(source)) = (find_cache(spec, command, env), spec.sources.first_mut()) else {
        return (HubClient::None, None);
    };

    let offline_variables = source.kind.hub.map_or(&[][..], |clients| clients.offline_variables);
    // True for a program that downloads with its own code instead of `huggingface_hub`.
    let has_own_client = program.has_own_client;
    let weights = Some(program.weights.clone());
    let (client, weights) = if offline_variables.iter().any(|name| sets_to_true(command, name)) {
        // An offline program cannot fetch a missing file, so drop the rule that would narrow the download. Keep the
        // rule only if the command names one GGUF model.
        (HubClient::Offline, weights.filter(|weights| matches!(weights, Weights::Gguf { .. })))
    } else if found.hub == Hub::HuggingFace && !has_own_client {
        // The program uses huggingface_hub, which waits for the lock files in the cache.
        (HubClient::Locking, weights)
    } else {
        // The client ignores lock files, and fetches by itself whatever the cache lacks.
        (HubClient::Online, weights)
    };

    let has_no_symlinks = found.hub == Hub::HuggingFace
        && !has_own_client
        && env.get_bool("HF_HUB_DISABLE_SYMLINKS") == Some(true);
    let cache = HubCache { has_own_client, has_no_symlinks, caller: own_env.sudo_caller(), ..found };
    spec.files.model_dir = cache.model_dir();
    spec.hub_cache = Some(cache);

    prefix_to_patterns(source);
    (client, weights)
}

/// Whether the command line gives the variable `name` a true value, as `env NAME=1` and `srun --export=NAME=1` do.
fn sets_to_true(command: &[OsString], name: &str) -> bool {
    let assignment = format!("{name}=");
    let is_true = |rest: &str| {
        let value =
            rest.trim_start_matches(['"', '\'']).split(|letter: char| !letter.is_alphanumeric()).next();
        value.and_then(parse_bool) == Some(true)
    };
    command.iter().any(|word| word.to_string_lossy().split(&assignment).skip(1).any(is_true))
}

/// Whether `env` forbids requests to the hub of this source, with a variable such as `HF_HUB_OFFLINE`.
pub(super) fn is_offline(source: &ossc_origin::SourceConfig, env: &Environment) -> bool {
    let mut variables = source.kind.hub.iter().flat_map(|clients| clients.offline_variables);
    variables.any(|name| env.get_bool(name) == Some(true))
}

/// Replaces a URL's path inside a repository with patterns that select the same files.
///
/// For example, the path `onnx` with the pattern `*.json` becomes the pattern `onnx/*.json`. If the path stayed the
/// source's prefix, the load would strip it from the file names. In the cache, the files must keep their full paths.
fn prefix_to_patterns(source: &mut ossc_origin::SourceConfig) {
    let subpath = std::mem::take(&mut source.prefix);
    let subpath = subpath.trim_end_matches('/');
    if subpath.is_empty() {
        return;
    }

    for pattern in source.include.iter_mut().chain(&mut source.exclude) {
        *pattern = format!("{subpath}/{pattern}");
    }
    if source.include.is_empty() {
        source.include.push(subpath.to_owned());
    }
}

/// Returns the home directory of the user who runs the inference engine, the program that reads the model.
///
/// Under sudo, an engine that ossc starts runs as root. If ossc only downloads, the model is meant for the user who
/// called sudo.
pub(super) fn home_dir(env: &Environment, starts_engine: bool) -> Option<PathBuf> {
    if !starts_engine
        && let Some(uid) = env.get("SUDO_UID").and_then(|uid| uid.parse().ok())
        && let Ok(Some(caller)) = User::from_uid(Uid::from_raw(uid))
    {
        return Some(caller.dir);
    }
    env.home_dir()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Flags, model_dir, resolve};
    use ossc_origin::{CredentialSource, HUGGING_FACE, Kind, MODELSCOPE, Secret};

    fn resolved(flags: Flags, pairs: &[(&str, &str)]) -> Config {
        let base = [("HOME", "/home/u"), ("HF_TOKEN", "t"), ("HF_ENDPOINT", "http://127.0.0.1:9/hf/")];
        resolve(&flags, &base.iter().chain(pairs).copied().collect()).unwrap()
    }

    #[test]
    fn a_hub_needs_no_other_setting() {
        let config =
            resolved(Flags::default(), &[("OSSC_FROM", "hf://a/b@v1/x"), ("OSS_ENDPOINT", "http://oss")]);
        assert_eq!(config.sources[0].endpoint, "http://127.0.0.1:9/hf");
        assert_eq!((config.sources[0].bucket.as_str(), config.sources[0].prefix.as_str()), ("a/b", ""));
        assert_eq!(
            (config.sources[0].revision.as_deref(), &config.sources[0].include[..]),
            (Some("v1"), &["x".to_owned()][..])
        );
        std::assert_matches!(&config.sources[0].credentials, CredentialSource::Token(token, _) if *token == Secret::new("t"));
        let folder = Path::new("/home/u/.cache/huggingface/hub/models--a--b");
        assert_eq!(config.load.hub_cache.unwrap().folder, folder);
        assert_eq!(config.load.files.model_dir, folder.join("ossc"));
        let own = resolved(Flags::default(), &[("OSSC_FROM", "hf://a/b/x"), ("MODEL_DIR", "/m")]);
        assert_eq!(
            (own.load.hub_cache, own.load.files.model_dir, own.load.sources[0].prefix.as_str()),
            (None, "/m".into(), "x")
        );
        let env = [("HOME", "/home/u")].into();
        let flags = Flags { model_dir: Some("hf://a/b".into()), ..Flags::default() };
        assert_eq!(model_dir(&flags, &env).unwrap(), folder.join("ossc"));
    }

    #[test]
    fn modelscope_sends_files_from_the_region_of_its_clients_settings() {
        let region = |pairs: &[(&str, &str)]| resolved(Flags::default(), pairs).load.sources.remove(0).region;
        let (from, near) = (("OSSC_FROM", "ms://a/b"), ("INTRA_CLOUD_ACCELERATION_REGION", "cn-beijing"));
        assert_eq!(region(&[from, near]).as_deref(), Some("cn-beijing"));
        assert_eq!(region(&[from, near, ("OSSC_REGION", "cn-hangzhou")]).as_deref(), Some("cn-hangzhou"));
        assert_eq!(region(&[("OSSC_FROM", "hf://a/b"), near]), None);
    }

    #[test]
    fn folders_are_those_of_the_clients() {
        let folder = |hub: &Kind, pairs: &[(&str, &str)]| {
            let home = Some(Path::new("/home/u"));
            (hub.hub.unwrap().folder)("a/b.c", &pairs.iter().copied().collect::<Environment>(), home)
                .unwrap()
                .display()
                .to_string()
        };
        let hf = &HUGGING_FACE;
        assert_eq!(folder(hf, &[]), "/home/u/.cache/huggingface/hub/models--a--b.c");
        assert_eq!(folder(hf, &[("XDG_CACHE_HOME", "/x")]), "/x/huggingface/hub/models--a--b.c");
        assert_eq!(
            folder(hf, &[("XDG_CACHE_HOME", "/x"), ("HF_HOME", "~/h")]),
            "/home/u/h/hub/models--a--b.c"
        );
        assert_eq!(folder(hf, &[("HF_HOME", "/h"), ("HF_HUB_CACHE", "/c")]), "/c/models--a--b.c");
        for unexpanded in ["$DISK/hf", "${DISK}/hf", "/$DISK/hf"] {
            let found = folder(hf, &[("HF_HUB_CACHE", unexpanded), ("DISK", "/d")]);
            assert_eq!(found.replace("//", "/"), "/d/hf/models--a--b.c");
        }
        assert_eq!(folder(hf, &[("HF_HUB_CACHE", "/a$b c$")]), "/a$b c$/models--a--b.c");
        assert_eq!(folder(&MODELSCOPE, &[]), "/home/u/.cache/modelscope/models/a--b.c");
        assert_eq!(folder(&MODELSCOPE, &[("MODELSCOPE_CACHE", "/m")]), "/m/models/a--b.c");
    }

    #[test]
    fn tokens_are_found_as_the_clients_find_them() {
        let found = |hub: &Kind, pairs: &[(&str, &str)]| {
            let flags = Flags { from: vec![format!("{}://a/b", hub.scheme)], ..Flags::default() };
            resolve(&flags, &pairs.iter().copied().chain([("HOME", "/home/u")]).collect())
                .unwrap()
                .load
                .sources
                .remove(0)
                .credentials
        };
        let value = |hub, pairs: &[(&str, &str)], wanted| match found(hub, pairs) {
            CredentialSource::Token(token, _) => token == Secret::new(wanted),
            _ => false,
        };
        let (hf, ms) = (&HUGGING_FACE, &MODELSCOPE);
        let all = [("HF_TOKEN", "hf_a # mine"), ("HUGGING_FACE_HUB_TOKEN", "hf_b"), ("HF_TOKEN_PATH", "/t")];
        assert!(value(hf, &all, "hf_a") && value(hf, &all[1..], "hf_b"));
        assert!(value(ms, &[("MODELSCOPE_API_TOKEN", "m")], "m"));
        for (pairs, path) in
            [(&all[2..], "/t"), (&[("HF_HOME", "/h")], "/h/token"), (&[], "/home/u/.cache/huggingface/token")]
        {
            std::assert_matches!(found(hf, pairs), CredentialSource::TokenFile(file) if file == Path::new(path));
        }
        std::assert_matches!(
            found(hf, &[("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")]),
            CredentialSource::Anonymous
        );
        std::assert_matches!(found(ms, &all), CredentialSource::Anonymous);
    }

    #[test]
    fn a_command_is_offline_if_it_sets_the_variable_to_true() {
        for (word, expected) in [
            ("OFF=1", true),
            ("--env=OFF=true", true),
            ("--export=ALL,OFF=1,A=0", true),
            ("export OFF='YES'; python x.py", true),
            ("OFF=0", false),
            ("OFF=", false),
            ("OFF=10", false),
        ] {
            assert_eq!(sets_to_true(&["env".into(), word.into()], "OFF"), expected, "{word}");
        }
    }
}
