//! Tests of the configurations that result from the commands of engines.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;

use crate::{read, resolve};
use ossc_config::{
    Config, Environment, Error, Flags, HubClient, ModelSettings, OnChange, Subcommand, WaitMode,
};

const GENERATION: &str = "1767323045000000";

fn flags(command: &str) -> Flags {
    let command = command.split(' ').map(Into::into).collect();
    Flags { command, subcommand: Subcommand::Run, ..Flags::default() }
}

fn resolve_at_home(flags: &Flags) -> Result<Config, Error> {
    resolve(flags, &Environment::from([("HOME", "/home/u")]))
}

fn resolved(flags: Flags, pairs: &[(&str, &str)]) -> Config {
    let base = [("HOME", "/home/u"), ("HF_TOKEN", "t"), ("HF_ENDPOINT", "http://127.0.0.1:9/hf/")];
    resolve(&flags, &base.iter().chain(pairs).copied().collect()).unwrap()
}

/// The settings that load this URL as the model, as a projector, and as an adapter.
fn in_each_role(url: &str) -> [Flags; 3] {
    let companion = |option| Flags {
        model_index: 1,
        ..flags(&format!("llama-server -m gs://abc/base.gguf {option} {url}"))
    };
    [flags(&format!("llama-server -m {url}")), companion("--mmproj"), companion("--lora")]
}

#[test]
fn a_single_file_keeps_its_generation() {
    let url = format!("gs://abc/m.gguf#{GENERATION}");
    for flags in in_each_role(&url) {
        assert_eq!(resolve_at_home(&flags).unwrap().load.sources[0].url(), url, "{:?}", flags.command);
    }
}

#[test]
fn a_part_with_a_generation_is_refused() {
    for url in [
        format!("gs://abc/m-00001-of-00003.gguf#{GENERATION}"),
        format!("https://storage.googleapis.com/abc/m-00001-of-00003.gguf?generation={GENERATION}"),
    ] {
        for flags in in_each_role(&url) {
            std::assert_matches!(
                resolve_at_home(&flags),
                Err(Error::PinnedPart { .. }),
                "{:?}",
                flags.command
            );
        }
    }
}

#[test]
fn the_current_folder_does_not_stand_in_for_a_generation() {
    let word_for = |url: &str| {
        let flags = Flags {
            from: vec!["gs://abc/x/".to_owned()],
            model_dir: Some("/models/x".into()),
            ..flags(&format!("llama-server -m {url}"))
        };
        resolve_at_home(&flags).map(|config| config.command_to_start().unwrap()[2].clone())
    };
    assert_eq!(word_for("gs://abc/x/m.gguf").unwrap(), "/models/x/m.gguf");

    let pinned = format!("gs://abc/x/m.gguf#{GENERATION}");
    std::assert_matches!(word_for(&pinned), Err(Error::Unreadable(_)));
}

#[test]
fn the_command_names_a_model_if_nothing_else_does() {
    let flags = Flags { command: ["vllm", "serve", "a/b"].map(Into::into).to_vec(), ..Flags::default() };
    let named = resolved(flags.clone(), &[("HF_HUB_OFFLINE", "1")]);
    assert_eq!((named.sources[0].url(), named.offline), ("hf://a/b/".to_owned(), true));
    assert!(!ossc_config::secret_variables_of(&named).contains(&c"HF_TOKEN"));
    let chosen = resolved(flags.clone(), &[("OSSC_INCLUDE", "*.bin")]);
    assert_eq!(chosen.sources[0].include, ["*.bin"]);
    let other = resolved(flags, &[("OSSC_FROM", "hf://c/d")]);
    assert_eq!((other.load.sources[0].bucket.as_str(), other.run.named_by), ("c/d", None));
    let alone = resolved(Flags::default(), &[("OSSC_FROM", "hf://c/d")]);
    assert!(ossc_config::secret_variables_of(&alone).contains(&c"HF_TOKEN"));
}

#[test]
fn only_run_goes_offline_with_its_program() {
    let command: Vec<_> = ["env", "HF_HUB_OFFLINE=1", "vllm", "serve", "a/b"].map(Into::into).into();
    for (subcommand, mode) in
        [(Subcommand::Service, WaitMode::Service), (Subcommand::Run, WaitMode::Launcher(HubClient::Offline))]
    {
        let config = resolved(Flags { command: command.clone(), subcommand, ..Flags::default() }, &[]);
        assert_eq!(
            (config.offline, config.wait_mode, config.load.weights),
            (subcommand.is_run(), mode, None)
        );
    }
}

#[test]
fn a_program_behind_gosu_has_the_cache_of_its_user() {
    for line in ["gosu root ./serve", "nice su-exec 0:0 vllm serve a/b", "runuser -u root -- ./serve"] {
        let flags = Flags {
            command: line.split(' ').map(Into::into).collect(),
            subcommand: Subcommand::Run,
            ..Flags::default()
        };
        let folder = resolved(flags, &[("OSSC_FROM", "hf://a/b")]).load.hub_cache.unwrap().folder;
        assert_eq!(folder, Path::new("/root/.cache/huggingface/hub/models--a--b"), "{line}");
    }
}

#[test]
fn a_token_in_the_command_is_not_implicit() {
    let env =
        Environment::from([("HOME", "/home/u"), ("HF_TOKEN", "t"), ("HF_HUB_DISABLE_IMPLICIT_TOKEN", "1")]);
    for (command, source) in [("hf download a/b", "anonymous"), ("hf download a/b --token u", "HF_TOKEN")] {
        let flags = Flags { command: command.split(' ').map(OsString::from).collect(), ..Flags::default() };
        let config = resolve(&flags, &env).unwrap();
        assert_eq!(config.load.sources[0].credentials.name(), source, "{command}");
    }
}

#[test]
fn a_profile_applies_unless_the_program_uses_another_token() {
    let env = Environment::from([("HOME", "/home/u"), ("HF_TOKEN", "t"), ("HF_PROFILE", "p")]);
    for (command, source) in [
        ("vllm serve a/b", "profile p in /home/u/.cache/huggingface/stored_tokens"),
        ("hf download a/b --token u", "HF_TOKEN"),
        ("llama-server -hf a/b", "HF_TOKEN"),
    ] {
        let flags = Flags { command: command.split(' ').map(OsString::from).collect(), ..Flags::default() };
        let config = resolve(&flags, &env).unwrap();
        assert_eq!(config.load.sources[0].credentials.name(), source, "{command}");
    }
}

#[test]
fn a_helper_derives_the_same_configuration_as_its_launcher() {
    let flags = Flags {
        pids: vec![7],
        no_warm: true,
        on_disk: true,
        on_change: Some(OnChange::Restart),
        block_size: Some(ossc_base::ByteSize(1 << 20)),
        state_dir: Some(OsString::from_vec(b"/state/\xff".to_vec()).into()),
        ..Flags::default()
    };
    // Only the launcher starts the program.
    let describe = |settings: &ModelSettings| {
        let Config { load, agent, command, log, .. } = settings.for_library().unwrap();
        format!("{load:?} {agent:?} {command:?} {log:?}")
    };

    for command in ["numactl -i 0 llama-server -hf a/b:Q8_0", "vllm serve s3://bucket/model"] {
        let command_words = command.split(' ').map(Into::into).collect();
        let flags = Flags { command: command_words, subcommand: Subcommand::Run, ..flags.clone() };
        let env = Environment::from([("HOME", "/home/u"), ("HF_TOKEN", "t")]);
        let sent = ModelSettings::read(&flags, &env, read(&flags, &env)).unwrap();
        let received = serde_json::from_slice(&serde_json::to_vec(&sent).unwrap()).unwrap();
        assert_eq!(describe(&received), describe(&sent), "{command}");
    }
}
