//! The servers of a case, and the command `store` that controls them.
//!
//! Two buckets and two hubs have the same model, and registries have ModelKits or an image. Each case has its own network
//! namespace, so the ports can be fixed. They must be, because stored records name their endpoints.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use oss_server::{
    ACCESS_KEY_ID, ACCESS_KEY_SECRET, Config, Dialect, Entry, Fault, HubConfig, Object, Operation, Rule,
    Server, synthetic,
};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::machine::{STATE, TIME_LIMIT};
use super::model::{self, LAST_SHARD};
use crate::MIB;
use crate::kubelet::Volume;

const BUCKET_PORT: u16 = 9000;
const HUB_PORT: u16 = 9001;
const BASE_KIT_PORT: u16 = 9002;
const ADAPTER_KIT_PORT: u16 = 9003;
const IMAGE_PORT: u16 = 9004;
const S3_PORT: u16 = 9005;
const MODELSCOPE_PORT: u16 = 9006;
pub(super) const PORTS: RangeInclusive<u16> = BUCKET_PORT..=MODELSCOPE_PORT;
/// The folder of the model in the bucket.
const PREFIX: &str = "qwen/";
/// The repository at the hub and in the registries.
const REPOSITORY: &str = "org/qwen";

pub(super) struct Store {
    buckets: [Server; 2],
    hubs: [Server; 2],
    /// Empty until `upload-kits` or `upload-image`.
    registries: Vec<Server>,
    /// The size of the last shard of the uploaded version.
    last_shard_bytes: u64,
    /// Whether the last shard is held until an engine has read the first one.
    is_holding: bool,
}

impl Store {
    /// Starts the servers with the version `v1`.
    pub(super) fn start() -> anyhow::Result<Self> {
        let mut store = Self {
            buckets: [
                Server::start(config(BUCKET_PORT, Dialect::Oss, "models"))?,
                Server::start(config(S3_PORT, Dialect::S3, "models"))?,
            ],
            hubs: [
                Server::start(config(HUB_PORT, Dialect::HuggingFace, REPOSITORY))?,
                Server::start(config(MODELSCOPE_PORT, Dialect::ModelScope, REPOSITORY))?,
            ],
            registries: Vec::new(),
            last_shard_bytes: 0,
            is_holding: false,
        };

        store.upload("v1")?;
        Ok(store)
    }

    /// The environment variables with the addresses and the keys.
    pub(super) fn variables() -> Vec<(&'static str, String)> {
        vec![
            ("URL", format!("oss://models/{PREFIX}")),
            ("BASE_KIT", format!("oci://{}", reference(BASE_KIT_PORT))),
            ("ADAPTER_KIT", format!("oci://{}", reference(ADAPTER_KIT_PORT))),
            ("IMAGE", format!("oci://{}", reference(IMAGE_PORT))),
            ("OSS_ENDPOINT", format!("http://127.0.0.1:{BUCKET_PORT}")),
            ("OSS_REGION", Config::default().region),
            ("OSS_ACCESS_KEY_ID", ACCESS_KEY_ID.to_owned()),
            ("OSS_ACCESS_KEY_SECRET", ACCESS_KEY_SECRET.to_owned()),
            ("HF_ENDPOINT", format!("http://127.0.0.1:{HUB_PORT}")),
            ("HF_TOKEN", ACCESS_KEY_SECRET.to_owned()),
            ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{S3_PORT}")),
            ("AWS_REGION", Config::default().region),
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", ACCESS_KEY_SECRET.to_owned()),
            ("MODELSCOPE_ENDPOINT", format!("http://127.0.0.1:{MODELSCOPE_PORT}")),
            ("MODELSCOPE_API_TOKEN", ACCESS_KEY_SECRET.to_owned()),
        ]
    }

    /// A pod's volume with the model of the first bucket, and the keys of that bucket.
    pub(super) fn volume() -> Volume {
        let entry = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        Volume {
            secrets: BTreeMap::from([
                entry("OSS_ACCESS_KEY_ID", ACCESS_KEY_ID),
                entry("OSS_ACCESS_KEY_SECRET", ACCESS_KEY_SECRET),
            ]),
            attributes: BTreeMap::from([
                entry("csi.storage.k8s.io/ephemeral", "true"),
                entry("from", &format!("oss://models/{PREFIX}")),
            ]),
        }
    }

    /// Runs `store ARGUMENTS`, and returns its output.
    pub(super) fn command(&mut self, arguments: &[&str]) -> anyhow::Result<String> {
        match *arguments {
            ["upload", version] => self.upload(version)?,
            ["upload-kits"] => self.upload_kits()?,
            ["upload-image", version] => self.upload_image(version)?,
            ["put", name, mebibytes] => {
                let object = Object::synthetic(synthetic::seed_of(name), mebibytes.parse::<u64>()? * MIB);
                self.put(name, &object);
            }
            ["write", name, text] => self.put(name, &Object::bytes(text)),
            ["remove", name] => self.remove(name),

            ["down"] => self.set_refusing(true)?,
            ["up"] => self.set_refusing(false)?,
            ["answer", status, code, pattern] => {
                let error = Fault::Error { status: status.parse()?, code: code.to_owned() };
                self.add_fault(&Rule::new(error).key(pattern));
            }
            ["fail-weights"] => {
                let error = Fault::Error { status: 503, code: "ServiceUnavailable".to_owned() };
                // Requests for a checksum still succeed, because they ask for one byte at most.
                self.add_fault(&Rule::new(error).range(4096..8192).key("*.safetensors"));
            }
            ["delay-listings", seconds] => {
                let stall = Fault::Stall { after: None, time: Some(Duration::from_secs(seconds.parse()?)) };
                self.add_fault(&Rule::new(stall).operation(Operation::List));
            }
            ["hold-last-shard"] => {
                let last_byte = self.last_shard_bytes - 1;
                let stall = Fault::Stall { after: Some(last_byte), time: None };
                self.add_fault(&Rule::new(stall).at(last_byte).key(&format!("*{LAST_SHARD}")));
                self.is_holding = true;
            }
            ["await-error"] => {
                let has_error = |entries: &[Entry]| entries.iter().any(|entry| entry.status >= 500);
                ensure!(self.buckets[0].log().wait(TIME_LIMIT, has_error), "no request has got an error");
            }
            ["recover"] => self.recover(),

            ["sent"] => {
                let (_, bytes) = self.take_requests()?;
                return Ok(format!("{} MiB\n", bytes / MIB));
            }
            ["sent", "--max-listings", limit] => {
                let (listings, bytes) = self.take_requests()?;
                ensure!(listings <= limit.parse()?, "the store has answered {listings} listings");
                return Ok(format!("{} MiB\n", bytes / MIB));
            }
            _ => bail!("unknown command"),
        }
        Ok(String::new())
    }

    /// Ends `hold-last-shard`. Returns whether the shard was held.
    pub(super) fn release_last_shard(&mut self) -> bool {
        let was_holding = self.is_holding;
        if was_holding {
            self.recover();
        }
        was_holding
    }

    fn recover(&mut self) {
        for server in self.buckets.iter().chain(&self.hubs) {
            server.faults().clear();
        }
        self.is_holding = false;
    }

    fn add_fault(&self, rule: &Rule) {
        for server in self.buckets.iter().chain(&self.hubs) {
            server.faults().add(rule.clone());
        }
    }

    fn put(&self, name: &str, object: &Object) {
        for (server, key) in self.keys_of(name) {
            server.put(&key, object.clone());
        }
    }

    fn remove(&self, name: &str) {
        for (server, key) in self.keys_of(name) {
            server.delete(&key);
        }
    }

    /// Each bucket and hub, with its key for a file of the model.
    fn keys_of(&self, name: &str) -> impl Iterator<Item = (&Server, String)> {
        let buckets = self.buckets.iter().map(move |bucket| (bucket, format!("{PREFIX}{name}")));
        buckets.chain(self.hubs.iter().map(move |hub| (hub, name.to_owned())))
    }

    fn servers(&self) -> impl Iterator<Item = &Server> {
        self.buckets.iter().chain(&self.hubs).chain(&self.registries)
    }

    fn set_refusing(&self, is_refusing: bool) -> anyhow::Result<()> {
        self.servers().try_for_each(|server| server.set_refusing(is_refusing))
    }

    /// Replaces the model, and leaves the checksums by which the engine knows that version.
    fn upload(&mut self, version: &str) -> anyhow::Result<()> {
        let mut checksums = serde_json::Map::new();
        for (name, bytes) in model::files(version)? {
            let crc32 = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, &bytes);
            checksums.insert(name.to_owned(), crc32.into());

            if name == LAST_SHARD {
                self.last_shard_bytes = bytes.len() as u64;
            }
            self.put(name, &Object::bytes(bytes));
        }

        let folder = Path::new(STATE).join("versions");
        fs::create_dir_all(&folder)?;
        fs::write(folder.join(version), json!(checksums).to_string()).context("write the checksums")
    }

    /// Uploads a base model, and an adapter that refers to it. Both are ModelKits of KitOps.
    fn upload_kits(&mut self) -> anyhow::Result<()> {
        let base = json!({"path": "model.gguf"});
        let adapter = json!({"path": reference(BASE_KIT_PORT), "parts": [{"path": "adapter_model.bin"}]});

        self.registries = vec![
            serve_kit(BASE_KIT_PORT, &base, "model", "model.gguf")?,
            serve_kit(ADAPTER_KIT_PORT, &adapter, "modelpart", "adapter_model.bin")?,
        ];
        Ok(())
    }

    /// Uploads a modelcar: an image with a compressed layer for each file.
    fn upload_image(&mut self, version: &str) -> anyhow::Result<()> {
        let registry = start_registry(IMAGE_PORT)?;

        let mut layers = Vec::new();
        for (name, bytes) in model::files(version)? {
            let layer = gzip(&archive(&format!("models/{name}"), &bytes)?)?;
            layers.push(put_blob(&registry, "application/vnd.oci.image.layer.v1.tar+gzip", layer));
        }
        let config = put_blob(&registry, "application/vnd.oci.image.config.v1+json", b"{}".to_vec());
        put_manifest(&registry, &config, &layers);

        self.registries.push(registry);
        Ok(())
    }

    /// The number of listings and the bytes of objects that were sent since the last call.
    fn take_requests(&self) -> anyhow::Result<(usize, u64)> {
        let mut listings = 0;
        let mut bytes = 0;

        for log in self.servers().map(Server::log) {
            ensure!(log.wait_idle(TIME_LIMIT), "a request is still running");
            listings += log.count(|entry| entry.operation == Operation::List);
            bytes += log.bytes_sent(|entry| entry.range.is_some());
            log.clear();
        }
        Ok((listings, bytes))
    }
}

fn config(port: u16, dialect: Dialect, bucket: &str) -> Config {
    Config {
        listen: (Ipv4Addr::UNSPECIFIED, port).into(),
        dialect,
        bucket: bucket.to_owned(),
        ..Config::default()
    }
}

fn reference(port: u16) -> String {
    format!("127.0.0.1:{port}/{REPOSITORY}:latest")
}

/// Starts a registry with a ModelKit. Its Kitfile has this `model`, and its only layer has one small file.
fn serve_kit(port: u16, model: &Value, layer_kind: &str, file: &str) -> anyhow::Result<Server> {
    let registry = start_registry(port)?;
    let media_type = |kind| format!("application/vnd.kitops.modelkit.{kind}");

    let layer = archive(file, file.as_bytes())?;
    let layer = put_blob(&registry, &media_type(format!("{layer_kind}.v1.tar")), layer);

    let kitfile = json!({"manifestVersion": "1.0", "model": model}).to_string();
    let kitfile = put_blob(&registry, &media_type("config.v1+json".to_owned()), kitfile.into_bytes());

    put_manifest(&registry, &kitfile, &[layer]);
    Ok(registry)
}

fn start_registry(port: u16) -> anyhow::Result<Server> {
    // The manifest is a fixed answer, which cannot ask for a token.
    Server::start(Config {
        public: true,
        hub: HubConfig { mirror: true, ..HubConfig::default() },
        ..config(port, Dialect::Registry, REPOSITORY)
    })
}

fn put_manifest(registry: &Server, config: &Value, layers: &[Value]) {
    let text = json!({"schemaVersion": 2, "config": config, "layers": layers}).to_string();
    registry.faults().add(Rule::new(Fault::Document { status: 200, text }).target("*/manifests/*"));
}

/// Adds a blob to a registry, and returns its descriptor.
fn put_blob(registry: &Server, media_type: &str, bytes: Vec<u8>) -> Value {
    let digits: Vec<_> = Sha256::digest(&bytes).iter().map(|byte| format!("{byte:02x}")).collect();
    let digest = digits.concat();
    let descriptor =
        json!({"mediaType": media_type, "digest": format!("sha256:{digest}"), "size": bytes.len()});

    registry.put(&digest, Object::bytes(bytes));
    descriptor
}

/// A tar archive with one file.
fn archive(name: &str, bytes: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut header = tar::Header::new_gnu();
    header.set_size(bytes.len() as u64);
    header.set_mode(0o644);

    let mut archive = tar::Builder::new(Vec::new());
    archive.append_data(&mut header, name, bytes)?;
    Ok(archive.into_inner()?)
}

/// The format of gzip (RFC 1952) with stored blocks (RFC 1951, 3.2.4). Stored records have the digest of a layer, which
/// must not change with the version of a compressor.
fn gzip(bytes: &[u8]) -> anyhow::Result<Vec<u8>> {
    const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];
    const EMPTY_LAST_BLOCK: [u8; 5] = [1, 0, 0, 0xff, 0xff];

    let mut output = HEADER.to_vec();
    for block in bytes.chunks(u16::MAX.into()) {
        let length = u16::try_from(block.len())?;
        output.push(0);
        output.extend(length.to_le_bytes());
        output.extend((!length).to_le_bytes());
        output.extend_from_slice(block);
    }
    output.extend(EMPTY_LAST_BLOCK);

    let mut crc = flate2::Crc::new();
    crc.update(bytes);
    output.extend(crc.sum().to_le_bytes());
    output.extend(crc.amount().to_le_bytes());
    Ok(output)
}
