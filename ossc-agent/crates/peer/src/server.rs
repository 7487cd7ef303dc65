//! Serves the blocks of a model to other nodes that download the same model.
//!
//! If many nodes start together, these *peers* pass blocks to each other, so that the object store sends each block
//! fewer times. Peers speak HTTP. Each connection has a task, which answers one request after the other.
//! `PeerScheduler::decide` chooses the answer to a request for a block:
//!
//! ```text
//! 200  here is the block
//! 307  ask the node that the reply names
//! 404  this node does not have the block
//! 425  the block is on its way to this node, so ask again soon
//! 503  this node is busy
//! ```
//!
//! The module `upload_slots` limits the number and the speed of the uploads. Without TLS, the kernel sends blocks
//! straight from the page cache, so this process does not copy them.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use nix::sys::sendfile::sendfile64;
use tokio::io::{AsyncWriteExt as _, Interest};
use tokio::net::{TcpListener, TcpStream};

use super::PeerContext;
use super::context::ReadyBlock;
use super::id::Name;
use super::protocol::{self, HEAD_ROOM, Headers, RequestKind};
use super::refusal::Refusal;
use super::request::BlockRequest;
use super::request_policy::Decision;
use super::store::StoredFile;
use super::upload_slots::UploadPermit;
use ossc_base::{BlockIndex, ByteRange, FileId, lock};
use ossc_http::buffer_pool::PooledBuffer;
use ossc_http::{MaybeTlsStream as Stream, with_timeout};

/// Time without a request after which a connection is closed. A peer that is still loading sends requests far more
/// often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for sending each chunk of a reply.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Size of the chunks in which a block is sent, in bytes.
const CHUNK_BYTES: usize = 256 << 10;
/// How long this node tells a peer to wait before it asks again, if this node is busy or does not have the block yet.
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// Delay after a failed accept, for example if the process is out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of connections from peers. On a machine with more than 48 CPUs, the limit grows with the CPUs.
///
/// This value allows 4 connections from each node of a cluster of 500 nodes.
const MAX_CONNECTIONS: u32 = 2048;

/// Accepts connections until the runtime shuts down.
pub(super) async fn serve(inner: Arc<PeerContext>, listener: TcpListener) {
    let slots = Arc::new(tokio::sync::Semaphore::new(ossc_sys::processors::scaled(MAX_CONNECTIONS) as usize));
    loop {
        let Ok(slot) = Arc::clone(&slots).acquire_owned().await else { return };
        match listener.accept().await {
            Ok((stream, from)) => {
                let inner = Arc::clone(&inner);
                tokio::spawn(async move {
                    if let Err(error) = serve_connection(&inner, stream, from).await {
                        tracing::debug!(
                            event = "peer_connection_failed",
                            %error,
                            %from,
                            "connection from a peer failed"
                        );
                    }
                    // Naming `slot` here moves it into the task, so the slot stays taken until the connection ends.
                    drop(slot);
                });
            }
            Err(error) => {
                tracing::warn!(
                    event = "peer_accept_failed",
                    %error,
                    "cannot accept a connection from a peer; retrying; hint: check the limit on open files"
                );
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve_connection(inner: &Arc<PeerContext>, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let accepted = with_timeout(HANDSHAKE_TIMEOUT, inner.auth.accept(stream)).await;
    if let Some(refusal) = accepted.as_ref().err().and_then(Refusal::from_io_error) {
        inner.refusals.on_refused(from, None, &refusal);
    }
    let mut stream = accepted?;

    let mut received = BytesMut::new();
    loop {
        let request = stream.receive_head(&mut received, HEAD_ROOM, protocol::parse_request);
        let request = match with_timeout(IDLE_TIMEOUT, request).await {
            Ok(Some(request)) => request,
            Ok(None) => return Ok(()),
            Err(error) => {
                if error.kind() == io::ErrorKind::InvalidData {
                    refuse(&mut stream, 400, &[]).await?;
                }
                return Err(error);
            }
        };

        if let Err(refusal) = inner.auth.check(&stream, &request, &inner.cluster) {
            return refuse_node(inner, &mut stream, from, &request.from, &refusal).await;
        }

        let mut responder = Responder { inner, stream: &mut stream };
        match request.kind {
            RequestKind::OtherVersion => {
                return refuse_node(inner, &mut stream, from, &request.from, &Refusal::Version).await;
            }
            RequestKind::Block(block_request, wait) => responder.block(block_request, wait).await?,
            RequestKind::Have(address) => {
                // The peer asks which blocks this node has. If the peer sent its address, remember the peer as a member
                // of the cluster.
                lock(&inner.members).add(address);
                inner.warn_if_own_address(&request.from, address);
                let (headers, body) = inner.availability_reply(&request.from);
                responder.send_small(200, headers, &body).await?;
            }
            RequestKind::Digests(object) => responder.send_if_found(inner.checksums_reply(object)).await?,
            // The peer asks in which order programs read the model.
            RequestKind::Order => responder.send_if_found(inner.order().await).await?,
        }
    }
}

/// Logs why a node is refused, and tells it the reason.
async fn refuse_node(
    inner: &PeerContext,
    stream: &mut Stream,
    from: SocketAddr,
    node: &Name,
    refusal: &Refusal,
) -> io::Result<()> {
    inner.refusals.on_refused(from, Some(node), refusal);
    refuse(stream, 403, &[("x-ossc-refused", refusal.header().to_owned())]).await
}

/// Sends an error reply without a body, and announces that the connection will be closed. `reason` holds additional
/// headers.
async fn refuse(stream: &mut Stream, status: u16, reason: &[(&'static str, String)]) -> io::Result<()> {
    let mut headers = vec![("content-length", "0".to_owned()), ("connection", "close".to_owned())];
    headers.extend_from_slice(reason);
    send_all(stream, protocol::response_head(status, &headers).as_bytes()).await
}

/// Answers one request.
struct Responder<'a> {
    inner: &'a Arc<PeerContext>,
    stream: &'a mut Stream,
}

impl Responder<'_> {
    /// Answers a request for a block. `wait` is how long the peer lets this node delay the answer, if the block has yet
    /// to arrive here.
    async fn block(&mut self, request: BlockRequest, wait: Duration) -> io::Result<()> {
        let inner = self.inner;
        let deadline = Instant::now() + wait;

        let mut decision = inner.decide(&request);
        if let Decision::WaitForOrigin(file) | Decision::StartOrigin(file) = decision {
            // This node is fetching the block from the store, or now starts to. Wait for the block, but at most until
            // the peer's deadline. Blocks that processes on this node wait for are fetched before this block.
            let ready = inner.await_block(file, request.block);
            // `true` means that the block has arrived, and `false` that the fetch failed. The error means that the
            // deadline has passed.
            decision = match tokio::time::timeout_at(deadline.into(), ready).await {
                Ok(true) => inner.decide(&request),
                Ok(false) => Decision::NotHere,
                Err(_) => Decision::WaitForOrigin(file),
            };
        }

        // Tell the peer how long this node's upload queue is, and when to ask again.
        let queue = ("x-ossc-queue", inner.upload_slots.queue().to_string());
        let retry = ("x-ossc-retry-ms", RETRY_AFTER.as_millis().to_string());
        match decision {
            Decision::Send(file)
                if let Some(permit) = inner.upload_slots.try_acquire(&request.from, request.urgent) =>
            {
                self.send_block(&request.from, file, request.block, permit).await
            }
            // `Send` gets here if the upload queue was full, so that the arm above obtained no permit.
            Decision::Send(_) | Decision::Busy => self.send_small(503, vec![queue, retry], &[]).await,
            Decision::Redirect(holder) => {
                self.send_small(307, vec![queue, ("x-ossc-holder", holder.to_string())], &[]).await
            }
            Decision::WaitForOrigin(_) | Decision::StartOrigin(_) | Decision::RetryLater => {
                // 425 is "Too Early": the block is on its way to this node.
                self.send_small(425, vec![queue, retry], &[]).await
            }
            Decision::NotHere => self.send_small(404, vec![queue], &[]).await,
        }
    }

    /// Waits for a free upload slot, and then sends a block to the peer `to`. If the block is no longer available after
    /// that wait, sends status 404 instead.
    async fn send_block(
        &mut self,
        to: &Name,
        id: FileId,
        block: BlockIndex,
        mut permit: UploadPermit,
    ) -> io::Result<()> {
        permit.wait_for_slot().await;
        let inner = self.inner;
        // Make sure that the block's checksum is known. If the file was complete from the start, computing the checksum
        // may read the disk.
        inner.prepare((id, block)).await?;
        let Some(ReadyBlock { file, crc64, fetched_by }) = inner.block(id, block) else {
            return self.send_small(404, vec![], &[]).await;
        };

        let range = file.layout().range_of(block);
        let headers = vec![
            ("x-ossc-crc64", format!("{crc64:016x}")),
            ("x-ossc-by", fetched_by.to_string()),
            ("x-ossc-queue", inner.upload_slots.queue().to_string()),
        ];

        let head = reply_head(200, range.len(), headers);
        with_timeout(PROGRESS_TIMEOUT, self.stream.write_all(head.as_bytes())).await?;
        send_range(inner, self.stream, file, range).await?;

        inner.upload_slots.record_sent(range.len());
        inner.scheduler().on_block_sent(to, (id, block));
        Ok(())
    }

    /// Sends a small body, or status 404 if there is none.
    async fn send_if_found(&mut self, body: Option<Vec<u8>>) -> io::Result<()> {
        match body {
            Some(body) => self.send_small(200, vec![], &body).await,
            None => self.send_small(404, vec![], &[]).await,
        }
    }

    /// Sends a reply with a small body or none.
    async fn send_small(&mut self, status: u16, headers: Headers, body: &[u8]) -> io::Result<()> {
        let mut message = reply_head(status, body.len() as u64, headers).into_bytes();
        message.extend_from_slice(body);
        send_all(self.stream, &message).await
    }
}

/// Builds the head of a reply with a body of `length` bytes.
fn reply_head(status: u16, length: u64, mut headers: Headers) -> String {
    headers.insert(0, ("content-length", length.to_string()));
    protocol::response_head(status, &headers)
}

/// Sends bytes of a file in chunks, within the rate limit for uploads.
async fn send_range(
    inner: &Arc<PeerContext>,
    stream: &mut Stream,
    file: &StoredFile,
    range: ByteRange,
) -> io::Result<()> {
    let mut at = range.start();
    while at < range.end() {
        let length = usize::try_from(range.end() - at).unwrap_or(CHUNK_BYTES).min(CHUNK_BYTES);
        inner.upload_slots.throttle(length).await;

        let sent = match stream {
            Stream::Plain(stream) => {
                with_timeout(PROGRESS_TIMEOUT, send_from_cache(stream, file, at, length)).await?
            }
            Stream::Tls(_) => {
                // TLS encrypts the bytes in this process, so they are read into a buffer.
                let mut buffer = PooledBuffer::acquire(CHUNK_BYTES);
                let chunk_buffer = buffer.get_mut(..length).unwrap_or_default();
                let read = file.read_at(at, chunk_buffer)?;
                let bytes = buffer.get(..read).unwrap_or_default();
                with_timeout(PROGRESS_TIMEOUT, stream.write_all(bytes)).await?;
                read
            }
        };

        if sent == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        at += sent as u64;
    }

    with_timeout(PROGRESS_TIMEOUT, stream.flush()).await
}

/// Sends from the page cache into the socket with sendfile(2), without a copy in this process.
async fn send_from_cache(stream: &TcpStream, file: &StoredFile, at: u64, bytes: usize) -> io::Result<usize> {
    let mut offset = i64::try_from(at).map_err(io::Error::other)?;
    let send = || Ok(sendfile64(stream.as_fd(), file.fd(), Some(&mut offset), bytes)?);
    stream.async_io(Interest::WRITABLE, send).await
}

async fn send_all(stream: &mut Stream, message: &[u8]) -> io::Result<()> {
    with_timeout(PROGRESS_TIMEOUT, async {
        stream.write_all(message).await?;
        stream.flush().await
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::SystemTime;

    use tokio::io::AsyncReadExt as _;

    use super::*;
    use crate::id::ObjectId;
    use crate::request::Role;
    use crate::tests::{announcement, config};
    use crate::{PeerConfig, Peers};
    use ossc_base::{ETag, Object, Polynomial, SourceId};
    use ossc_modeldir::ModelFiles;

    const BUCKET: &str = "bucket";
    const CONTENTS: &[u8] = b"data";

    /// A model of one file, whose only block is ready.
    fn model_with_ready_block(dir: &Path) -> ModelFiles {
        let object = Object {
            key: "a".to_owned(),
            name: "a".to_owned(),
            size: CONTENTS.len() as u64,
            etag: ETag::new("one"),
            modified: SystemTime::UNIX_EPOCH,
            digest: None,
            polynomial: Polynomial::Xz,
            source: SourceId::default(),
        };
        let config = ossc_modeldir::DirConfig { model_dir: dir.join("model"), block_size: None };
        let model = ModelFiles::open(&config, vec![object]).unwrap();

        model.files()[0].write_at(0, CONTENTS).unwrap();
        model.files()[0].commit(BlockIndex(0), 0);
        model
    }

    fn start_with_one_upload_slot(model: &ModelFiles) -> Peers {
        Peers::start(
            &PeerConfig { serve_slots: std::num::NonZeroU32::MIN, ..config() },
            &[BUCKET.to_owned()],
            model,
            1,
            None,
        )
        .unwrap()
    }

    #[tokio::test]
    async fn a_block_that_is_invalidated_while_its_upload_waits_does_not_count_as_served() {
        let dir = tempfile::tempdir().unwrap();
        let model = model_with_ready_block(dir.path());
        let file = &model.files()[0];
        let peers = start_with_one_upload_slot(&model);
        let inner = &peers.inner;
        inner.scheduler().on_announcement(announcement("asker", Vec::new()), Instant::now());

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut stream = Stream::Plain(listener.accept().await.unwrap().0);
        let mut responder = Responder { inner, stream: &mut stream };
        let request = BlockRequest {
            from: "asker".parse().unwrap(),
            object: ObjectId::of(BUCKET, file.object(), file.layout()),
            block: BlockIndex(0),
            role: Role::Holder,
            hop: 0,
            urgent: false,
        };
        responder.block(request.clone(), Duration::ZERO).await.unwrap();

        let mut other_upload = inner.upload_slots.try_acquire(&request.from, false).unwrap();
        other_upload.wait_for_slot().await;
        let invalidate = async {
            assert_eq!(inner.upload_slots.queue(), 2, "the request waits for the slot");
            file.invalidate();
            drop(other_upload);
        };
        let (result, ()) = tokio::join!(responder.block(request, Duration::ZERO), invalidate);
        result.unwrap();

        drop(stream);
        let mut replies = String::new();
        client.read_to_string(&mut replies).await.unwrap();
        assert!(replies.starts_with("HTTP/1.1 200") && replies.contains("dataHTTP/1.1 404"), "{replies}");

        let served: Vec<u64> = peers.peer_summaries().iter().map(|peer| peer.served_bytes).collect();
        assert_eq!(served, [CONTENTS.len() as u64]);
        peers.shutdown();
    }
}
