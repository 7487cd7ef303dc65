//! The servers of a case, and the command `store` that controls them.
//!
//! A bucket and a hub have the same model, and two registries have a ModelKit each. Their ports are fixed, because each case has its
//! own network namespace.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use oss_server::{
    ACCESS_KEY_ID, ACCESS_KEY_SECRET, Config, Dialect, Entry, Fault, HubConfig, Object, Operation, Rule,
    Server, synthetic,
};
use serde_json::json;
use sha2::{Digest as _, Sha256};

use super::machine::{STATE, TIME_LIMIT};
use super::model::{self, LAST_SHARD};
use crate::MIB;

const BUCKET_PORT: u16 = 9000;
const HUB_PORT: u16 = 9001;
const BASE_KIT_PORT: u16 = 9002;
const ADAPTER_KIT_PORT: u16 = 9003;
pub(super) const PORTS: [u16; 4] = [BUCKET_PORT, HUB_PORT, BASE_KIT_PORT, ADAPTER_KIT_PORT];
/// The folder of the model in the bucket.
const PREFIX: &str = "qwen/";
/// The repository at the hub and in the registries.
const REPOSITORY: &str = "org/qwen";

pub(super) struct Store {
    bucket: Server,
    hub: Server,
    /// Empty until `upload-kits`.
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
            bucket: Server::start(config(BUCKET_PORT, Dialect::Oss, "models"))?,
            hub: Server::start(config(HUB_PORT, Dialect::HuggingFace, REPOSITORY))?,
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
            ("BASE_KIT", format!("oci://{}", kit_reference(BASE_KIT_PORT))),
            ("ADAPTER_KIT", format!("oci://{}", kit_reference(ADAPTER_KIT_PORT))),
            ("OSS_ENDPOINT", format!("http://127.0.0.1:{BUCKET_PORT}")),
            ("OSS_REGION", Config::default().region),
            ("OSS_ACCESS_KEY_ID", ACCESS_KEY_ID.to_owned()),
            ("OSS_ACCESS_KEY_SECRET", ACCESS_KEY_SECRET.to_owned()),
            ("HF_ENDPOINT", format!("http://127.0.0.1:{HUB_PORT}")),
            ("HF_TOKEN", ACCESS_KEY_SECRET.to_owned()),
        ]
    }

    /// Runs `store ARGUMENTS`, and returns its output.
    pub(super) fn command(&mut self, arguments: &[&str]) -> anyhow::Result<String> {
        match *arguments {
            ["upload", version] => self.upload(version)?,
            ["upload-kits"] => self.upload_kits()?,
            ["put", name, mebibytes] => {
                let object = Object::synthetic(synthetic::seed_of(name), mebibytes.parse::<u64>()? * MIB);
                self.put(name, object);
            }
            ["write", name, text] => self.put(name, Object::bytes(text)),

            ["down"] => {
                self.bucket.set_refusing(true)?;
                self.hub.set_refusing(true)?;
            }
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
                ensure!(self.bucket.log().wait(TIME_LIMIT, has_error), "no request has got an error");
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
        self.bucket.faults().clear();
        self.hub.faults().clear();
        self.is_holding = false;
    }

    fn add_fault(&self, rule: &Rule) {
        self.bucket.faults().add(rule.clone());
        self.hub.faults().add(rule.clone());
    }

    fn put(&self, name: &str, object: Object) {
        self.bucket.put(&format!("{PREFIX}{name}"), object.clone());
        self.hub.put(name, object);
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
            self.put(name, Object::bytes(bytes));
        }

        let folder = Path::new(STATE).join("versions");
        fs::create_dir_all(&folder)?;
        fs::write(folder.join(version), json!(checksums).to_string()).context("write the checksums")
    }

    /// Uploads a base model, and an adapter that refers to it. Both are ModelKits of KitOps.
    fn upload_kits(&mut self) -> anyhow::Result<()> {
        let base = json!({"path": "model.gguf"});
        let adapter = json!({"path": kit_reference(BASE_KIT_PORT), "parts": [{"path": "adapter_model.bin"}]});

        self.registries = vec![
            serve_kit(BASE_KIT_PORT, &base, "model", "model.gguf")?,
            serve_kit(ADAPTER_KIT_PORT, &adapter, "modelpart", "adapter_model.bin")?,
        ];
        Ok(())
    }

    /// The number of listings and the bytes of objects that were sent since the last call.
    fn take_requests(&self) -> anyhow::Result<(usize, u64)> {
        let mut listings = 0;
        let mut bytes = 0;

        for log in [self.bucket.log(), self.hub.log()] {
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

fn kit_reference(port: u16) -> String {
    format!("127.0.0.1:{port}/{REPOSITORY}:latest")
}

/// Starts a registry with a ModelKit. Its Kitfile has this `model`, and its only layer has one small file.
fn serve_kit(port: u16, model: &serde_json::Value, layer_kind: &str, file: &str) -> anyhow::Result<Server> {
    // The manifest is a fixed answer, which cannot ask for a token.
    let registry = Server::start(Config {
        public: true,
        hub: HubConfig { mirror: true, ..HubConfig::default() },
        ..config(port, Dialect::Registry, REPOSITORY)
    })?;

    let mut header = tar::Header::new_gnu();
    header.set_size(file.len() as u64);
    header.set_mode(0o644);
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_data(&mut header, file, file.as_bytes())?;
    let layer = put_kit_blob(&registry, &format!("{layer_kind}.v1.tar"), archive.into_inner()?);

    let kitfile = json!({"manifestVersion": "1.0", "model": model}).to_string();
    let kitfile = put_kit_blob(&registry, "config.v1+json", kitfile.into_bytes());

    let text = json!({"schemaVersion": 2, "config": kitfile, "layers": [layer]}).to_string();
    registry.faults().add(Rule::new(Fault::Document { status: 200, text }).target("*/manifests/*"));
    Ok(registry)
}

/// Adds a blob to a registry, and returns its descriptor.
fn put_kit_blob(registry: &Server, kind: &str, bytes: Vec<u8>) -> serde_json::Value {
    let digits: Vec<_> = Sha256::digest(&bytes).iter().map(|byte| format!("{byte:02x}")).collect();
    let digest = digits.concat();
    let descriptor = json!({
        "mediaType": format!("application/vnd.kitops.modelkit.{kind}"),
        "digest": format!("sha256:{digest}"),
        "size": bytes.len(),
    });

    registry.put(&digest, Object::bytes(bytes));
    descriptor
}
