//! Fake origin whose replies are scripted by the test. The contents of its objects are computed from their offsets.
//! Requests are recorded, and can be held until the test releases them. Nothing here depends on time.

use std::sync::{Arc, Condvar, LazyLock, Mutex};
use std::time::SystemTime;

use crc_fast::{CrcAlgorithm, Digest};
use tokio::sync::watch;

use crate::connection::{Body, Connection};
use crate::error::{RequestError, RetryAction};
use ossc_base::{ByteRange, ETag, Object};

/// Length of the pattern that objects repeat. It is a prime, so that no two slices of an object are equal.
const PERIOD: usize = 65_521;
/// Copying it is far faster than computing each byte in a debug build.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut rng = fastrand::Rng::with_seed(1);
    (0..PERIOD).map(|_| rng.u8(1..)).collect()
});

/// The bytes of an object at `offset`.
pub(super) fn content(key: &str, offset: u64, buf: &mut [u8]) {
    let seed = key.bytes().fold(7u64, |seed, byte| seed.wrapping_mul(31).wrapping_add(u64::from(byte)));
    let start = usize::try_from((seed % PERIOD as u64 + offset) % PERIOD as u64).unwrap();
    let (first, rest) = buf.split_at_mut(buf.len().min(PERIOD - start));
    first.copy_from_slice(&PATTERN[start..][..first.len()]);
    rest.chunks_mut(PERIOD).for_each(|chunk| chunk.copy_from_slice(&PATTERN[..chunk.len()]));
}

/// An object as a listing would show it.
pub(super) fn object(name: &str, size: u64) -> Object {
    Object {
        key: name.to_owned(),
        name: name.to_owned(),
        size,
        etag: ETag::new("v1"),
        modified: SystemTime::UNIX_EPOCH,
        digest: None,
        polynomial: ossc_base::Polynomial::Xz,
        source: ossc_base::SourceId::default(),
    }
}

/// CRC-64/XZ of an object's bytes.
fn crc64(object: &Object) -> u64 {
    let mut digest = Digest::new(CrcAlgorithm::Crc64Xz);
    let mut buf = vec![0; usize::try_from(object.size).unwrap()];
    content(&object.key, 0, &mut buf);
    digest.update(&buf);
    digest.finalize()
}

/// A request, as passed to the script.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Request {
    /// Counted from 0 over all connections.
    pub(super) number: usize,
    pub(super) key: String,
    pub(super) range: ByteRange,
    /// Number of the connection, from 0 in the order of their creation.
    pub(super) connection: usize,
}

/// Response that the script chooses for a request.
#[derive(Debug, Clone, Default)]
pub(super) struct Reply {
    pub(super) fault: Option<RetryAction>,
    /// The body breaks after this number of bytes.
    pub(super) break_after: Option<u64>,
    /// The server would send the whole object.
    pub(super) ignores_range: bool,
    /// The first byte is wrong.
    pub(super) corrupt: bool,
    /// The response is held until the test sends `true`.
    pub(super) hold: Option<watch::Receiver<bool>>,
}

type Script = Box<dyn Fn(&Request) -> Reply + Send + Sync>;

/// Origin that all connections of a test share.
pub(super) struct Origin {
    script: Script,
    /// Maximum of bytes that one `next` returns.
    chunk_size: usize,
    log: Mutex<Log>,
    request_arrived: Condvar,
}

#[derive(Default)]
struct Log {
    requests: Vec<Request>,
    connections: usize,
}

impl Origin {
    /// `chunk_size` is odd in most tests, so that chunks cross block boundaries.
    pub(super) fn new(
        chunk_size: usize,
        script: impl Fn(&Request) -> Reply + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            script: Box::new(script),
            chunk_size,
            log: Mutex::default(),
            request_arrived: Condvar::new(),
        })
    }

    pub(super) fn connect(self: &Arc<Self>) -> FakeConnection {
        let mut log = self.log.lock().unwrap();
        let number = log.connections;
        log.connections += 1;
        FakeConnection { origin: Arc::clone(self), number }
    }

    /// All requests so far.
    pub(super) fn requests(&self) -> Vec<Request> {
        self.log.lock().unwrap().requests.clone()
    }

    /// Waits until this number of requests has arrived.
    pub(super) fn await_requests(&self, count: usize) -> Vec<Request> {
        let log = self.log.lock().unwrap();
        self.request_arrived.wait_while(log, |log| log.requests.len() < count).unwrap().requests.clone()
    }
}

pub(super) struct FakeConnection {
    origin: Arc<Origin>,
    number: usize,
}

impl Connection for FakeConnection {
    type Body<'a> = FakeBody;

    async fn get(&mut self, object: &Object, range: ByteRange) -> Result<FakeBody, RequestError> {
        let request = {
            let mut log = self.origin.log.lock().unwrap();
            let request = Request {
                number: log.requests.len(),
                key: object.key.clone(),
                range,
                connection: self.number,
            };
            log.requests.push(request.clone());
            self.origin.request_arrived.notify_all();
            request
        };
        let reply = (self.origin.script)(&request);
        if let Some(mut hold) = reply.hold {
            hold.wait_for(|is_released| *is_released).await.unwrap();
        }
        if let Some(action) = reply.fault {
            return Err(RequestError::Scripted(action));
        }
        if reply.ignores_range {
            return Err(ossc_origin::Error::NoRanges { target: request.key }.into());
        }
        Ok(FakeBody {
            digest: object.digest_of(crc64(object)),
            key: request.key,
            at: range.start(),
            end: range.end(),
            break_at: reply.break_after.map(|bytes| range.start() + bytes),
            corrupt: reply.corrupt,
            buf: vec![0; self.origin.chunk_size],
        })
    }
}

pub(super) struct FakeBody {
    key: String,
    digest: ossc_base::Digest,
    at: u64,
    end: u64,
    break_at: Option<u64>,
    corrupt: bool,
    buf: Vec<u8>,
}

impl Body for FakeBody {
    fn object_digest(&self) -> Option<&ossc_base::Digest> {
        Some(&self.digest)
    }

    async fn fill(&mut self, _: usize) -> Result<(), RequestError> {
        Ok(())
    }

    fn buffered(&self) -> usize {
        0
    }

    fn received(&self) -> &[u8] {
        &[]
    }

    fn is_plain(&self) -> bool {
        false
    }

    async fn receive_into(
        &mut self,
        _: &mut impl ossc_origin::Sink,
        _: usize,
    ) -> Result<usize, RequestError> {
        unreachable!("the body is not plain")
    }

    async fn next(&mut self, max: usize) -> Result<Option<&[u8]>, RequestError> {
        // Lets other connections of the thread run, as a socket would.
        tokio::task::yield_now().await;
        if self.break_at.is_some_and(|at| self.at >= at) {
            return Err(RequestError::Scripted(RetryAction::TryAgain));
        }
        let end = self.break_at.unwrap_or(self.end).min(self.end);
        let len = usize::try_from(end - self.at).unwrap().min(max).min(self.buf.len());
        let bytes = &mut self.buf[..len];
        content(&self.key, self.at, bytes);
        if self.corrupt && len > 0 {
            bytes[0] ^= 1;
            self.corrupt = false;
        }
        self.at += len as u64;
        Ok((len > 0).then_some(bytes))
    }
}
