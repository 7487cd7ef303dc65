//! Validates the settings for sharing blocks with other nodes, and builds a `peer::PeerConfig`.
//!
//! Sharing lets [peers](ossc_peer) fetch a model's blocks from each other instead of from the store. A node first
//! contacts the seeds in its settings.
//!
//! Sharing is off unless `--peers-listen` sets an address, or a shared key is given ([`has_key`]).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU32;
use std::time::Duration;

use super::peer_flags::PeerFlags;
use super::{Environment, Error, Flags};
use ossc_base::{Nic, env_vars};
use ossc_origin::Secret;
use ossc_peer::{DEFAULT_PORT, ManifestFiles, Name, PeerConfig, Security, TestHooks, TlsFiles};

/// The default number of blocks that are sent to peers at a time. It allows eight peers to receive two blocks each.
///
/// More uploads at a time would share the same bandwidth, so each block would only arrive later.
const DEFAULT_SERVE_SLOTS: u32 = 16;

/// Whether a shared key is given in a way that turns sharing on.
///
/// - The variable `OSSC_PEERS_KEY` turns sharing on for every command.
/// - A key file does so only for `run`, and only if a flag or a variable names the file. A key file in the node's
///   configuration file may be meant for other downloads.
/// - For a Kubernetes (CSI) volume, a key never turns sharing on.
pub(super) fn has_key(flags: &Flags, env: &Environment) -> bool {
    let has_file = flags.peers.peers_psk_file.is_some() || env.get(env_vars::OSSC_PEERS_PSK_FILE).is_some();
    let is_volume = env.get(env_vars::internal::OSSC_VOLUME_VERSION).is_some();
    let has_key_variable = env.get(env_vars::OSSC_PEERS_KEY).is_some();
    let is_run_with_file = flags.subcommand.is_run() && has_file;

    !is_volume && (has_key_variable || is_run_with_file)
}

/// Whether sharing is on. `flags` holds the command line alone.
pub(super) fn is_on(settings: &PeerFlags, flags: &Flags, env: &Environment) -> bool {
    settings.peers_listen.is_some() || has_key(flags, env)
}

/// Resolves the settings of a node that shares.
///
/// `sources` are the local network interfaces to use. If the inference engine runs on several nodes, `first_node` is
/// the host of its first node. That host becomes the seed if the settings name none.
pub(super) fn resolve(
    settings: &PeerFlags,
    env: &Environment,
    sources: &[Nic],
    first_node: Option<&str>,
) -> Result<PeerConfig, Error> {
    let default_port = settings.peers_listen.map_or(DEFAULT_PORT, |listen| listen.port());
    let mut seeds = seeds(&settings.seeds, default_port)?;
    // Without `--peers-listen`, this node listens on the first seed's port, because all nodes are expected to have the
    // same settings.
    let first_seed_port = seeds.first().and_then(|seed| {
        let (_, port) = seed.rsplit_once(':')?;
        port.parse().ok()
    });
    let port = first_seed_port.unwrap_or(DEFAULT_PORT);
    let listen = settings.peers_listen.unwrap_or((Ipv4Addr::UNSPECIFIED, port).into());
    if seeds.is_empty()
        && let Some(host) = first_node
    {
        seeds.push(with_port(host, listen.port()));
    }

    // The weight is the node's network speed in Gbit/s. A faster node reads a larger share of the model from the store.
    let weight = settings.peers_gbps.unwrap_or(1.0);
    if !weight.is_finite() || weight <= 0.0 {
        return Err(Error::invalid_value("peers gbps", weight.to_string(), "write a number above 0"));
    }

    let cluster =
        parse_name(env_vars::OSSC_PEERS_CLUSTER, settings.peers_cluster.as_deref().unwrap_or("ossc"))?;
    let optional_name = |setting, text: Option<&str>| text.map(|text| parse_name(setting, text)).transpose();
    let key = env.get(env_vars::OSSC_PEERS_KEY).map(|key| Security::Key(Secret::new(key)));

    Ok(PeerConfig {
        listen,
        // Without `--peers-listen`, the node detects its own address.
        is_automatic: settings.peers_listen.is_none(),
        seeds,
        advertise: settings.peers_advertise.as_deref().map(advertise).transpose()?,
        cluster,
        node: optional_name(env_vars::OSSC_PEERS_NODE, settings.peers_node.as_deref())?,
        zone: optional_name(env_vars::OSSC_PEERS_ZONE, settings.peers_zone.as_deref())?,
        weight,
        serve_rate: settings.peers_serve_rate.map(|rate| rate.0),
        serve_slots: settings.peers_serve_slots.unwrap_or_else(default_serve_slots),
        manifest: manifest(settings)?,
        // How long to keep serving peers after the load. The default of 10 minutes covers the usual delay between the
        // first and the last node of a deployment.
        linger: Duration::from_secs(settings.peers_linger_sec.unwrap_or(600).into()),
        sources: sources.to_vec(),
        security: security(settings)?.or(key).ok_or(Error::InsecurePeers { listen })?,
        test_hooks: test_hooks(env),
    })
}

/// Returns `DEFAULT_SERVE_SLOTS`, scaled up on a machine with many CPUs.
fn default_serve_slots() -> NonZeroU32 {
    let slots = ossc_sys::processors::scaled(DEFAULT_SERVE_SLOTS);
    NonZeroU32::new(slots).unwrap_or(NonZeroU32::MIN)
}

/// Parses the addresses of the seeds. `port` is the default port.
///
/// The addresses may be separated by commas, semicolons, blanks or line breaks. Shells, templates and host files also
/// add quotes, brackets, YAML's dashes, comments or URL schemes, all of which are accepted.
fn seeds(texts: &[String], port: u16) -> Result<Vec<String>, Error> {
    let lines = texts.iter().flat_map(|text| text.lines()).filter_map(|line| line.split('#').next());
    let words = lines.flat_map(|line| line.split(|c: char| c.is_whitespace() || ",;\"'".contains(c)));
    words
        // Skip the words that are only punctuation of a list.
        .filter(|word| !word.trim_matches(['[', ']', '-']).is_empty())
        .map(|word| parse_seed(word, port))
        .collect()
}

/// Normalizes one address to `HOST:PORT`.
fn parse_seed(word: &str, default_port: u16) -> Result<String, Error> {
    // The text before an `@` may be a password, so it is not quoted.
    if let Some((_, host)) = word.rsplit_once('@') {
        return Err(Error::invalid_value(
            "peers",
            host,
            "write HOST or HOST:PORT, without a user or password",
        ));
    }

    let seed = word.split_once("://").map_or(word, |(_, rest)| rest).trim_end_matches([']', '/']);
    let seed = seed.trim_start_matches('[');
    // The lines above strip the scheme, and the brackets of a list such as `[a, b]`. But they also strip the `[` of an
    // IPv6 address such as `[::1]:80`. A remaining `]` reveals that case, so put the `[` back.
    let seed = if seed.contains(']') { format!("[{seed}") } else { seed.to_owned() };

    if seed.parse::<IpAddr>().is_ok() {
        return Ok(with_port(&seed, default_port));
    }
    match seed.rsplit_once(':') {
        None => Ok(with_port(&seed, default_port)),
        Some((_, port)) if port.parse::<u16>().is_ok() => Ok(seed),
        Some(_) => Err(Error::invalid_value("peers", word, "write HOST or HOST:PORT")),
    }
}

/// Turns a host name such as `cn-hangzhou.10.0.0.1` or `Node7.example.com` into one DNS label.
fn parse_name(setting: &'static str, text: &str) -> Result<Name, Error> {
    let label = text.to_ascii_lowercase().replace('.', "-");
    label.parse::<Name>().map_err(|error| Error::invalid_value(setting, text, error.to_string()))
}

/// Parses the advertised address. An IP address alone, as from a pod's `status.podIP`, is paired with port 0, which
/// stands for the port on which the node listens.
fn advertise(text: &str) -> Result<SocketAddr, Error> {
    let address = text.parse().or_else(|_| with_port(text, 0).parse());
    address.map_err(|_| Error::invalid_value(env_vars::OSSC_PEERS_ADVERTISE, text, "write IP or IP:PORT"))
}

fn with_port(host: &str, port: u16) -> String {
    match host.parse() {
        Ok(address) => SocketAddr::new(address, port).to_string(),
        Err(_) => format!("{host}:{port}"),
    }
}

/// The paths of the signed manifest and of the public key that verifies it, if they are set.
fn manifest(settings: &PeerFlags) -> Result<Option<ManifestFiles>, Error> {
    match (&settings.peers_manifest, &settings.peers_manifest_key) {
        (Some(manifest), Some(public_key)) => {
            Ok(Some(ManifestFiles { manifest: manifest.clone(), public_key: public_key.clone() }))
        }
        (None, None) => Ok(None),
        _ => Err(Error::invalid_value(
            "peers",
            "manifest",
            "--peers-manifest and --peers-manifest-key must be used together; hint: set both",
        )),
    }
}

/// Reads the environment variables with which tests change the behaviour of peers.
#[cfg(debug_assertions)]
fn test_hooks(env: &Environment) -> TestHooks {
    let start = env.get(env_vars::internal::OSSC_TEST_PEERS_START).and_then(|text| text.parse().ok());
    let what = env.get(env_vars::internal::OSSC_TEST_PEERS);
    TestHooks {
        start: start.map(|millis| std::time::UNIX_EPOCH + Duration::from_millis(millis)),
        owners_only: what == Some("owners-only"),
        corrupt_checksums: what == Some("lies"),
    }
}

/// A release build has no test hooks.
#[cfg(not(debug_assertions))]
fn test_hooks(_env: &Environment) -> TestHooks {
    TestHooks::default()
}

/// How peers authenticate each other; `None` if no setting specifies it.
fn security(settings: &PeerFlags) -> Result<Option<Security>, Error> {
    let PeerFlags { peers_ca, peers_cert, peers_key, peers_psk_file, insecure, .. } = settings.clone();
    let fail = |value: &str, wanted: &str| Err(Error::invalid_value("peers", value, wanted));

    // There are three methods, of which at most one may be set: the three TLS files, a file with a pre-shared key, or
    // no authentication.
    match ((peers_ca, peers_cert, peers_key), peers_psk_file, insecure) {
        ((Some(authority), Some(certificate), Some(key)), None, false) => {
            Ok(Some(Security::Tls(TlsFiles { authority, certificate, key })))
        }
        ((None, None, None), Some(file), false) => Ok(Some(Security::Psk(file))),
        ((None, None, None), None, true) => Ok(Some(Security::Insecure)),
        ((None, None, None), None, false) => Ok(None),
        (_, None, false) => fail(
            "certificates",
            "--peers-ca, --peers-cert and --peers-key must be used together; hint: set all three",
        ),
        _ => fail(
            "security",
            "certificates, a shared key and --insecure-peers are mutually exclusive; hint: choose one",
        ),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        flags: crate::Flags,
    }

    /// The seeds from a flag, which must be those from the variable.
    fn seeds_of(text: &str) -> Result<Vec<String>, Error> {
        let seeds = |flags: &[&str], variable| {
            let words =
                ["agent", "--insecure-peers", "--peers-listen=[::1]:1", "--from=hf://a/b", "--model-dir=/m"];
            let flags = Command::parse_from([&words, flags].concat()).flags;
            crate::resolve(&flags, &Environment::from([("OSSC_PEERS", variable)]))
                .map(|config| config.load.peers.unwrap().seeds)
        };
        let of_flag = seeds(&[&format!("--peers={text}")], "");
        assert_eq!(seeds(&[], text).ok().as_ref(), of_flag.as_ref().ok(), "{text}");
        of_flag
    }

    #[test]
    fn lists_of_seeds_are_taken_as_people_write_them() {
        for text in [
            "[::1]:1,node-b:2",
            "[::1]:1\nnode-b:2\n",
            "[::1]:1\r\n\r\nnode-b:2\r\n",
            " [::1]:1 \tnode-b:2",
            "[::1]:1, node-b:2,",
            "[::1]:1;node-b:2",
            r#"["[::1]:1", "node-b:2"]"#,
            "['[::1]:1', 'node-b:2']",
            "[[::1]:1 node-b:2]",
            "- '[::1]:1'\n- node-b:2",
            "# rack 1\n[::1]:1 # first\n#old:3\nnode-b:2",
            "# retired: old:3, old:4\n[::1]:1 # first, of two\nnode-b:2",
            "http://[::1]:1/ http://node-b:2",
        ] {
            assert_eq!(seeds_of(text).unwrap(), ["[::1]:1", "node-b:2"], "{text}");
        }
        assert!(seeds_of("[]").unwrap().is_empty());
    }

    #[test]
    fn a_seed_without_a_port_has_that_of_this_node() {
        assert_eq!(
            seeds_of("node-a ::2 [::3] node-b:2").unwrap(),
            ["node-a:1", "[::2]:1", "[::3]:1", "node-b:2"]
        );
        let error = seeds_of("node-a:x\nnode-b:2").unwrap_err().to_string();
        assert!(error.contains("node-a") && !error.contains("node-b"), "{error}");
    }

    #[test]
    fn a_seed_with_a_password_is_refused_without_it() {
        let error = seeds_of("http://user:hush@node-a:1").unwrap_err().to_string();
        assert!(error.contains("node-a") && !error.contains("hush"), "{error}");
    }

    #[test]
    fn a_key_is_the_only_setting() {
        let peers = |variables: &[(&str, &str)]| {
            let flags = Command::parse_from("agent --from=hf://a/b -- engine".split(' ')).flags;
            let env = variables.iter().copied().collect();
            let mut reading = crate::CommandReading::without_program(&env);
            reading.program.nodes.first = Some("n0".to_owned());
            crate::resolve_for(&flags, &env, reading).unwrap().load.peers
        };
        let (home, key) = (("HOME", "/h"), (env_vars::OSSC_PEERS_KEY, "0123456789abcdef"));
        assert!(peers(&[home, ("OSSC_PEERS", "n1")]).is_none());
        let found = peers(&[home, key]).unwrap();
        assert_eq!(
            (found.is_automatic, found.listen.port(), &found.seeds[..]),
            (true, 7600, &["n0:7600".to_owned()][..])
        );
        assert!(!format!("{found:?}").contains(key.1));
        let found = peers(&[home, key, ("OSSC_PEERS", "service:9")]).unwrap();
        assert_eq!((found.listen.port(), &found.seeds[..]), (9, &["service:9".to_owned()][..]));
        for (text, expected) in [
            ("10.0.0.7", "10.0.0.7:9"),
            ("fd00::7", "[fd00::7]:9"),
            ("[fd00::7]", "[fd00::7]:9"),
            ("10.0.0.7:30000", "10.0.0.7:30000"),
        ] {
            let found =
                peers(&[home, key, ("OSSC_PEERS", "service:9"), ("OSSC_PEERS_ADVERTISE", text)]).unwrap();
            assert_eq!(found.advertised(found.listen).to_string(), expected);
        }
    }
}
