//! The five sources of the model, each with the same faults.

use std::io::Write as _;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, bail};
use e2e::origin::{PREFIX, REPOSITORY};
use nix::errno::Errno;
use oss_server::{
    ACCESS_KEY_ID, ACCESS_KEY_SECRET, Config, Dialect, Fault, HubConfig, Object, Operation, Rule, RuleHandle,
    Server,
};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::cell::SourceKind;
use super::model::{LAST_SHARD, SHARDS, Version};
use super::share::Share;

/// Where a node mounts the share.
pub(super) const SHARE_PATH: &str = "/run/share/name";
/// Offset of the byte that is inverted in a damaged object.
const DAMAGED_BYTE: u64 = 300_000;

/// A source that serves one version at a time.
pub(super) struct Source {
    kind: SourceKind,
    version: std::cell::Cell<Version>,
    /// Whether the keys of the shards end in `.gguf`.
    has_gguf_keys: std::cell::Cell<bool>,
    /// Whether the server refuses connections.
    is_down: std::cell::Cell<bool>,
    backend: Backend,
}

enum Backend {
    Server(Server),
    Share(Share),
}

/// What is wrong with a source.
#[derive(Debug, Clone, Copy)]
pub(super) enum Trouble {
    /// A server refuses connections, and a share has lost its server.
    Down,
    /// A server accepts requests, and never answers.
    Silent,
    /// A server answers each listing after this time.
    Slow(Duration),
    /// A server has no object.
    Empty,
    /// A server lacks the last shard.
    HalfUploaded,
    RefusesKey,
    /// A byte of the last shard is wrong. A share has no checksums, so there the shard is shorter than its header says.
    Damaged,
}

/// Keeps the last byte of the last shard from all clients, until it is dropped.
pub(super) enum Hold<'a> {
    Server(RuleHandle<'a>),
    Share(&'a Share),
}

/// An object of a server.
struct Stored {
    /// The file that the object contains. For a layer, its first file.
    file: &'static str,
    key: String,
    object: Object,
}

impl Source {
    /// Starts a source with the first version.
    pub(super) fn start(kind: SourceKind) -> anyhow::Result<Self> {
        let serve = |config| Server::start(config).map(Backend::Server);
        let backend = match kind {
            SourceKind::Bucket => serve(Config::default())?,
            SourceKind::Hub => serve(repository(Dialect::HuggingFace))?,
            SourceKind::Share => Backend::Share(Share::mount(Path::new(SHARE_PATH))?),
            SourceKind::Artifact => serve(repository(Dialect::Registry))?,
            // The manifest of an image is a fixed answer, which cannot ask for a token.
            SourceKind::Modelcar => {
                let hub = HubConfig { mirror: true, ..HubConfig::default() };
                serve(Config { public: true, hub, ..repository(Dialect::Registry) })?
            }
        };
        Self::with_backend(kind, backend)
    }

    /// Starts a hub that needs no token, with the first version.
    pub(super) fn public_hub() -> anyhow::Result<Self> {
        let config = Config { public: true, ..repository(Dialect::HuggingFace) };
        Self::with_backend(SourceKind::Hub, Backend::Server(Server::start(config)?))
    }

    fn with_backend(kind: SourceKind, backend: Backend) -> anyhow::Result<Self> {
        let source = Self {
            kind,
            version: Version::One.into(),
            has_gguf_keys: false.into(),
            is_down: false.into(),
            backend,
        };
        source.publish(Version::One)?;
        Ok(source)
    }

    pub(super) fn url(&self) -> String {
        match (&self.backend, self.kind) {
            (Backend::Share(_), _) => format!("file://{SHARE_PATH}"),
            (Backend::Server(server), SourceKind::Bucket) => format!("oss://{}/{PREFIX}", server.bucket()),
            (Backend::Server(_), SourceKind::Hub) => format!("hf://{REPOSITORY}"),
            (Backend::Server(server), _) => format!("oci://{}/{REPOSITORY}:latest", server.address()),
        }
    }

    /// `None` for a share.
    pub(super) fn server(&self) -> Option<&Server> {
        if let Backend::Server(server) = &self.backend { Some(server) } else { None }
    }

    pub(super) fn endpoint(&self) -> Option<String> {
        self.server().map(Server::endpoint)
    }

    /// The variables with the address and the keys.
    pub(super) fn variables(&self) -> Vec<(&'static str, String)> {
        let Some(endpoint) = self.endpoint() else { return Vec::new() };
        match self.kind {
            SourceKind::Bucket => vec![
                ("OSS_ENDPOINT", endpoint),
                ("OSS_REGION", Config::default().region),
                ("OSS_ACCESS_KEY_ID", ACCESS_KEY_ID.to_owned()),
                ("OSS_ACCESS_KEY_SECRET", ACCESS_KEY_SECRET.to_owned()),
            ],
            SourceKind::Hub => vec![("HF_ENDPOINT", endpoint), ("HF_TOKEN", ACCESS_KEY_SECRET.to_owned())],
            _ => {
                let keys = json!({"username": ACCESS_KEY_ID, "password": ACCESS_KEY_SECRET});
                vec![("DOCKER_AUTH_CONFIG", json!({"auths": {endpoint: keys}}).to_string())]
            }
        }
    }

    /// Stores the shards again as a split GGUF model. All later changes and faults apply to that model.
    pub(super) fn add_gguf_series(&self) -> anyhow::Result<()> {
        self.has_gguf_keys.set(true);
        self.publish(Version::One)
    }

    /// Replaces the model at once, and ends any trouble.
    pub(super) fn publish(&self, version: Version) -> anyhow::Result<()> {
        self.version.set(version);
        let server = match &self.backend {
            Backend::Server(server) => server,
            Backend::Share(share) => {
                let mut state = share.state();
                state.version = version;
                state.error = None;
                state.is_truncated = false;
                return Ok(());
            }
        };

        if self.is_down.take() {
            server.set_refusing(false)?;
        }
        server.faults().clear();
        let objects = self.objects()?;
        for stored in &objects {
            server.put(&stored.key, stored.object.clone());
        }

        if self.kind == SourceKind::Modelcar {
            let layer = |Stored { key, object, .. }: &Stored| {
                let kind = "application/vnd.oci.image.layer.v1.tar+gzip";
                json!({"mediaType": kind, "digest": format!("sha256:{key}"), "size": object.size()})
            };
            let config = json!({"mediaType": "application/vnd.oci.image.config.v1+json"});
            let text =
                json!({"config": config, "layers": Vec::from_iter(objects.iter().map(layer))}).to_string();
            server.faults().add(Rule::new(Fault::Document { status: 200, text }).operation(Operation::List));
        }
        Ok(())
    }

    pub(super) fn cause(&self, trouble: Trouble) -> anyhow::Result<()> {
        match (&self.backend, trouble) {
            (Backend::Share(share), Trouble::Down) => share.state().error = Some(Errno::ENOTCONN),
            (Backend::Share(share), Trouble::RefusesKey) => share.state().error = Some(Errno::EACCES),
            (Backend::Share(share), Trouble::Damaged) => share.state().is_truncated = true,
            (Backend::Server(server), Trouble::Down) => {
                server.set_refusing(true)?;
                self.is_down.set(true);
            }
            (Backend::Share(_), _) => bail!("a share cannot be {trouble:?}"),
            (Backend::Server(server), Trouble::Silent) => {
                server.faults().add(Rule::new(Fault::Stall { after: None, time: None }));
            }
            (Backend::Server(server), Trouble::Slow(delay)) => {
                let stall = Fault::Stall { after: None, time: Some(delay) };
                server.faults().add(Rule::new(stall).operation(Operation::List));
            }
            (Backend::Server(server), Trouble::Empty) => {
                for stored in self.objects()? {
                    server.delete(&stored.key);
                }
            }
            (Backend::Server(server), Trouble::HalfUploaded) => {
                server.delete(&self.key_of(LAST_SHARD)?);
            }
            (Backend::Server(server), Trouble::RefusesKey) => {
                server.faults().add(Rule::new(Fault::Error { status: 403, code: "AccessDenied".into() }));
            }
            (Backend::Server(server), Trouble::Damaged) => {
                let flip = Rule::new(Fault::Flip { offset: DAMAGED_BYTE }).at(DAMAGED_BYTE);
                server.faults().add(flip.key(&self.object_of(LAST_SHARD)?.key));
            }
        }
        Ok(())
    }

    pub(super) fn hold(&self) -> anyhow::Result<Hold<'_>> {
        Ok(match &self.backend {
            Backend::Share(share) => {
                share.state().hold();
                Hold::Share(share)
            }
            Backend::Server(server) => {
                let Stored { key, object, .. } = self.object_of(LAST_SHARD)?;
                let last = object.size() - 1;
                let stall = Rule::new(Fault::Stall { after: Some(last), time: None }).at(last).key(&key);
                Hold::Server(server.faults().add(stall))
            }
        })
    }

    /// The bytes that were sent of each shard of the present version since the last call.
    pub(super) fn take_sent(&self) -> anyhow::Result<Vec<u64>> {
        let server = match &self.backend {
            Backend::Server(server) => server,
            Backend::Share(share) => {
                let sent = std::mem::take(&mut share.state().sent);
                return Ok(SHARDS.iter().map(|name| sent.get(name).copied().unwrap_or(0)).collect());
            }
        };

        let sent = |name: &&str| {
            let key = self.object_of(name)?.key;
            Ok(server.log().bytes_sent(|entry| entry.key == key && entry.range.is_some()))
        };
        let sent = SHARDS.iter().map(sent).collect();
        server.log().clear();
        sent
    }

    /// The server's key for the object that contains this shard. The key of a layer is its digest.
    pub(super) fn key_of(&self, shard: &str) -> anyhow::Result<String> {
        Ok(self.object_of(shard)?.key)
    }

    fn object_of(&self, shard: &str) -> anyhow::Result<Stored> {
        self.objects()?.into_iter().find(|stored| stored.file == shard).context("no such shard")
    }

    /// The objects of the present version. Their digests are computed once for all cells.
    fn objects(&self) -> anyhow::Result<Vec<Stored>> {
        static FILES: LazyLock<[Vec<Stored>; 2]> = LazyLock::new(|| [Version::One, Version::Two].map(files));
        static LAYERS: LazyLock<[Option<Vec<Stored>>; 2]> =
            LazyLock::new(|| [Version::One, Version::Two].map(|version| layers(version).ok()));

        let version = self.version.get() as usize;
        let (prefix, objects) = match self.kind {
            SourceKind::Modelcar => ("", LAYERS[version].as_ref().context("cannot pack the layers")?),
            SourceKind::Bucket => (PREFIX, &FILES[version]),
            _ => ("", &FILES[version]),
        };

        let copy = |stored: &Stored| {
            let key = match stored.key.strip_suffix(".safetensors") {
                Some(stem) if self.has_gguf_keys.get() => format!("{prefix}{stem}.gguf"),
                _ => format!("{prefix}{}", stored.key),
            };
            Stored { file: stored.file, key, object: stored.object.clone() }
        };
        Ok(objects.iter().map(copy).collect())
    }
}

impl Hold<'_> {
    /// Whether a client waits for the byte.
    pub(super) fn is_reached(&self) -> bool {
        match self {
            Self::Server(rule) => rule.wait_held(1, Duration::ZERO),
            Self::Share(share) => share.state().is_holding(),
        }
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        match self {
            Self::Server(rule) => rule.release(),
            Self::Share(share) => share.state().release(),
        }
    }
}

/// The settings of a hub or registry that has the model.
fn repository(dialect: Dialect) -> Config {
    Config { dialect, bucket: REPOSITORY.to_owned(), ..Config::default() }
}

fn files(version: Version) -> Vec<Stored> {
    let stored = |file: &super::model::File| {
        let object =
            Object::bytes(file.bytes.clone()).last_modified(UNIX_EPOCH + Duration::from_secs(file.modified));
        Stored { file: file.name, key: file.name.to_owned(), object }
    };
    version.files().iter().map(stored).collect()
}

/// The layers of a Containerfile that copies the small files onto a base image, and then each shard.
fn layers(version: Version) -> anyhow::Result<Vec<Stored>> {
    let layer = |folder: &str, files: &[(&'static str, &[u8])]| {
        let mut archive = tar::Builder::new(Vec::new());
        for (name, bytes) in files {
            let mut header = tar::Header::new_gnu();
            header.set_size(bytes.len() as u64);
            header.set_mode(0o644);
            archive.append_data(&mut header, format!("{folder}/{name}"), *bytes)?;
        }

        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(&archive.into_inner()?)?;
        let bytes = encoder.finish()?;
        let key =
            Sha256::digest(&bytes).iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
        Ok(Stored { file: files[0].0, key, object: Object::bytes(bytes) })
    };

    let all = version.files().iter().map(|file| (file.name, &file.bytes[..]));
    let (shards, small): (Vec<_>, Vec<_>) = all.partition(|(name, _)| SHARDS.contains(name));
    let first = [layer("bin", &[("busybox", b"a shell")]), layer("models", &small)];
    first.into_iter().chain(shards.chunks(1).map(|shard| layer("models", shard))).collect()
}
