//! Test bucket that contains a model. It runs the test server and knows the content that each object must have on disk.
//!
//! The tests use it. Objects have computed content unless they are given as files. Its methods summarize the server's
//! request log: sent bytes of objects, ranges of each object, number of listings.
//!
//! The bucket is in OSS. [`from_store`] runs a test with a bucket in another store.

use std::cell::Cell;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use oss_server::{
    ACCESS_KEY_ID, ACCESS_KEY_SECRET, Config, Dialect, Entry, Object, Operation, Server, synthetic,
};

use crate::content::{Content, Target};

/// Directory of the model in the bucket.
pub const PREFIX: &str = "models/test/";
/// Repository of the model on a hub.
pub const REPOSITORY: &str = "org/name";

thread_local! {
    /// Store of the buckets that this thread creates.
    static STORE: Cell<Dialect> = const { Cell::new(Dialect::Oss) };
}

/// Runs a test whose buckets are in this store. Threads that the test starts must call this function, too.
pub fn from_store<T>(store: Dialect, test: impl FnOnce() -> T) -> T {
    let before = STORE.replace(store);
    let result = test();
    STORE.set(before);
    result
}

/// The store of the current test.
#[must_use]
pub fn store() -> Dialect {
    STORE.get()
}

/// A test server and the model it serves.
#[derive(Debug)]
pub struct Origin {
    server: Server,
    bucket: String,
    store: Dialect,
    files: Vec<ModelFile>,
}

/// One object of the model.
#[derive(Debug, Clone)]
pub struct ModelFile {
    /// The key without [`PREFIX`], which is the path below the model directory.
    pub name: String,
    /// Size in bytes.
    pub size: u64,
    /// The expected bytes.
    pub content: Content,
}

impl ModelFile {
    /// A file with computed content.
    #[must_use]
    pub fn synthetic(name: &str, size: u64) -> Self {
        let content = Content::Synthetic(synthetic::seed_of(name));
        Self { name: name.to_owned(), size, content }
    }

    /// A file with the content of a reference file.
    pub fn from_file(name: &str, reference: PathBuf) -> anyhow::Result<Self> {
        let size = std::fs::metadata(&reference).context("the reference file")?.len();
        Ok(Self { name: name.to_owned(), size, content: Content::File(reference) })
    }

    /// The key of the object in the bucket. The repository of a hub has nothing else.
    #[must_use]
    pub fn key(&self) -> String {
        if store().is_hub() { self.name.clone() } else { format!("{PREFIX}{}", self.name) }
    }

    /// The file that the agent creates for the object.
    #[must_use]
    pub fn target(&self, model_dir: &Path) -> Target {
        Target::new(model_dir.join(&self.name), self.content.clone())
    }

    fn object(&self) -> anyhow::Result<Object> {
        match &self.content {
            Content::Synthetic(seed) => Ok(Object::synthetic(*seed, self.size)),
            Content::File(reference) => Object::file(reference),
        }
    }
}

/// `count` files with computed content and the names of a split checkpoint.
#[must_use]
pub fn shards(count: usize, size: u64) -> Vec<ModelFile> {
    (1..=count)
        .map(|shard| ModelFile::synthetic(&format!("model-{shard:05}-of-{count:05}.bin"), size))
        .collect()
}

impl Origin {
    /// Starts a server with these files under [`PREFIX`].
    pub fn start(config: Config, files: Vec<ModelFile>) -> anyhow::Result<Self> {
        let store = store();
        let bucket = if store.is_hub() { REPOSITORY.to_owned() } else { config.bucket.clone() };
        let config = Config { dialect: store, bucket: bucket.clone(), ..config };
        let server = Server::start(config).context("start the test server")?;

        for file in &files {
            let object = file.object()?;
            // Compute the checksum in advance. Otherwise each of the first requests computes it, and none is answered
            // for up to a second.
            object.crc64(store)?;
            server.put(&file.key(), object);
        }

        Ok(Self { server, bucket, store, files })
    }

    /// The server, to set its faults and keys.
    #[must_use]
    pub fn server(&self) -> &Server {
        &self.server
    }

    /// URL of the model, as a value for `--from`.
    #[must_use]
    pub fn path(&self) -> String {
        match self.store {
            Dialect::HuggingFace => format!("hf://{}", self.bucket),
            Dialect::ModelScope => format!("ms://{}", self.bucket),
            Dialect::Azure => format!("az://{}/{PREFIX}", self.bucket),
            Dialect::Registry => format!("oci://{}/{}:latest", self.server.address(), self.bucket),
            Dialect::Oss => format!("oss://{}/{PREFIX}", self.bucket),
            _ => format!("s3://{}/{PREFIX}", self.bucket),
        }
    }

    /// The environment variables with which ossc-agent finds this model and may read all of it.
    #[must_use]
    pub fn environment(&self) -> [(&'static str, String); 5] {
        let names = match self.store {
            Dialect::Azure => {
                let account = ("AZURE_STORAGE_ACCOUNT", oss_server::AZURE_ACCOUNT.to_owned());
                let endpoint = ("OSSC_ENDPOINT", self.server.endpoint());
                let from = ("OSSC_FROM", self.path());
                return [
                    endpoint,
                    account.clone(),
                    account,
                    ("AZURE_STORAGE_KEY", oss_server::azure_key()),
                    from,
                ];
            }
            Dialect::Registry => {
                let keys = serde_json::json!({"username": ACCESS_KEY_ID, "password": ACCESS_KEY_SECRET});
                let config = serde_json::json!({"auths": {self.server.endpoint(): keys}}).to_string();
                let pair = [("DOCKER_AUTH_CONFIG", config), ("OSSC_FROM", self.path())];
                return std::array::from_fn(|index| pair[index % 2].clone());
            }
            Dialect::HuggingFace => ["HF_ENDPOINT", "OSSC_INCLUDE", "OSSC_INCLUDE", "HF_TOKEN", "OSSC_FROM"],
            Dialect::ModelScope => {
                ["MODELSCOPE_ENDPOINT", "OSSC_INCLUDE", "OSSC_INCLUDE", "MODELSCOPE_API_TOKEN", "OSSC_FROM"]
            }
            Dialect::Oss => {
                ["OSS_ENDPOINT", "OSS_REGION", "OSS_ACCESS_KEY_ID", "OSS_ACCESS_KEY_SECRET", "OSS_PATH"]
            }
            _ => {
                ["AWS_ENDPOINT_URL", "AWS_REGION", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "OSSC_FROM"]
            }
        };

        // Without a pattern, one format of the weights is loaded from a hub.
        let [region, id] = if self.store.is_hub() { ["*"; 2] } else { ["cn-hangzhou", ACCESS_KEY_ID] };
        let values = [
            self.server.endpoint(),
            region.to_owned(),
            id.to_owned(),
            ACCESS_KEY_SECRET.to_owned(),
            self.path(),
        ];
        std::array::from_fn(|index| (names[index], values[index].clone()))
    }

    /// The objects.
    #[must_use]
    pub fn files(&self) -> &[ModelFile] {
        &self.files
    }

    /// Size of the whole model in bytes.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.files.iter().map(|file| file.size).sum()
    }

    /// The files that the agent creates for the model.
    #[must_use]
    pub fn targets(&self, model_dir: &Path) -> Vec<Target> {
        self.files.iter().map(|file| file.target(model_dir)).collect()
    }

    /// Bytes of objects that the server has sent so far.
    #[must_use]
    pub fn bytes_sent(&self) -> u64 {
        self.server.log().bytes_sent(is_get)
    }

    /// Waits until the server has sent `bytes` of objects. Returns an error after `limit`.
    pub fn wait_sent(&self, bytes: u64, limit: Duration) -> anyhow::Result<()> {
        let reached = self.server.log().wait(limit, |entries| {
            let sent: u64 = entries.iter().filter(|entry| is_get(entry)).map(|entry| entry.sent).sum();
            sent >= bytes
        });
        ensure!(reached, "the server sent {} bytes within {limit:?}, not {bytes}", self.bytes_sent());
        Ok(())
    }

    /// Number of requests of this operation so far.
    #[must_use]
    pub fn request_count(&self, operation: Operation) -> usize {
        self.server.log().count(|entry| entry.operation == operation)
    }

    /// The ranges of one object that the server has sent, one for each request, in the order of their offsets.
    #[must_use]
    pub fn sent_ranges(&self, file: &ModelFile) -> Vec<Range<u64>> {
        let key = file.key();
        let entries = self.server.log().select(|entry| is_get(entry) && entry.key == key && entry.sent > 0);
        let mut ranges: Vec<_> = entries
            .into_iter()
            .filter_map(|entry| entry.range.map(|range| range.start..range.start + entry.sent))
            .collect();
        ranges.sort_by_key(|range| (range.start, range.end));
        ranges
    }
}

fn is_get(entry: &Entry) -> bool {
    entry.operation == Operation::Get
}
