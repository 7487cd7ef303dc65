//! Tests of the connection pool against servers that accept a single connection.

use std::os::fd::{AsRawFd as _, BorrowedFd};

use bytes::BytesMut;
use nix::sys::socket::{MsgFlags, recv};
use ossc_http::MaybeTlsStream;
use ossc_http::secret::Secret;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;

use super::*;
use crate::{Security, TlsFiles, ca};

#[tokio::test]
async fn bodies_arrive_whole_on_one_connection() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = listener.local_addr().unwrap();
    let lengths = [10, 3 * SMALL_PIECE + 1, 5000, 10];
    let content = |length| (0..=250).cycle().take(length).collect::<Vec<u8>>();
    // Accepts one connection only, and sends each body twice, in one write with the head of the reply.
    let server = async {
        let mut stream = MaybeTlsStream::Plain(listener.accept().await.unwrap().0);
        let mut received = BytesMut::new();
        for length in lengths.into_iter().flat_map(|length| [length, length]) {
            stream.receive_head(&mut received, HEAD_ROOM, protocol::parse_request).await.unwrap().unwrap();
            let headers = [("content-length", length.to_string())];
            let mut reply = protocol::response_head(200, &headers).into_bytes();
            reply.extend(content(length));
            stream.write_all(&reply).await.unwrap();
        }
    };
    let client = async {
        let name: Name = "n".parse().unwrap();
        let pool = Arc::new(ConnectionPool::new(Arc::new(Auth::Insecure), name.clone(), name, Vec::new()));
        for length in lengths {
            let sent = content(length);
            let request = OutgoingRequest::get(to, "GET /v2/order", Duration::ZERO);
            let (_, mut body) = pool.send(request).await.unwrap();
            let mut file = Collected::default();
            // Some of the bytes arrive with the head.
            while body.remaining > 0 {
                assert!(body.is_plain());
                body.receive_into(&mut file, SMALL_PIECE).await.unwrap();
            }
            assert!(file.0 == sent, "{length} bytes into a file");
            let (_, body) = pool.exchange(request).await.unwrap();
            assert!(body == sent, "{length} bytes");
        }
        pool.close();
    };
    tokio::join!(server, client);
}

#[test]
fn an_idle_connection_serves_another_runtime() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let to = listener.local_addr().unwrap();
    // Accepts one connection only.
    let server = std::thread::spawn(move || {
        let mut stream = listener.accept().unwrap().0;
        let reply = protocol::response_head(200, &[("content-length", "0".to_owned())]);
        for _ in 0..2 {
            let mut received = Vec::new();
            while !received.ends_with(b"\r\n\r\n") {
                let mut byte = [0];
                io::Read::read_exact(&mut stream, &mut byte).unwrap();
                received.extend(byte);
            }
            io::Write::write_all(&mut stream, reply.as_bytes()).unwrap();
        }
    });
    let name: Name = "n".parse().unwrap();
    let pool = Arc::new(ConnectionPool::new(Arc::new(Auth::Insecure), name.clone(), name, Vec::new()));
    // The first one is idle while the second one runs.
    for runtime in &[runtime(), runtime()] {
        let request = OutgoingRequest::get(to, "GET /v2/have", Duration::ZERO);
        assert_eq!(runtime.block_on(pool.exchange(request)).unwrap().0.status, 200);
    }
    server.join().unwrap();
}

/// Why a client's request fails at a server that never gets as far as an answer.
async fn refusal_between(client: &Security, server: &Security) -> Option<Refusal> {
    let name: Name = "n".parse().unwrap();
    let auth = |security| Arc::new(Auth::new(security, &name, &name).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let request =
        OutgoingRequest::get(listener.local_addr().unwrap(), "GET /v2/have", Duration::from_secs(60));

    let server = auth(server);
    let serving = tokio::spawn(async move {
        loop {
            if let Ok(mut stream) = server.accept(listener.accept().await.unwrap().0).await {
                stream
                    .receive_head(&mut BytesMut::new(), HEAD_ROOM, protocol::parse_request)
                    .await
                    .unwrap_err();
                stream.write_all(protocol::response_head(400, &[]).as_bytes()).await.unwrap();
            }
        }
    });

    let pool = Arc::new(ConnectionPool::new(auth(client), name.clone(), name.clone(), Vec::new()));
    let error = pool.exchange(request).await.unwrap_err();
    serving.abort();
    Refusal::from_io_error(&error)
}

#[tokio::test]
async fn nodes_with_different_security_learn_the_difference() {
    let dir = tempfile::tempdir().unwrap();
    let name: Name = "n".parse().unwrap();
    ca::init(dir.path(), &name).unwrap();
    ca::issue(dir.path(), &name, 1, dir.path()).unwrap();
    let certificates = Security::Tls(TlsFiles {
        authority: dir.path().join("ca.pem"),
        certificate: dir.path().join("n.pem"),
        key: dir.path().join("n-key.pem"),
    });
    let key = Security::Key(Secret::new("0123456789abcdef"));

    for (other, refusal) in [
        (Security::Key(Secret::new("fedcba9876543210")), Refusal::Key),
        (Security::Insecure, Refusal::Encryption),
        (certificates, Refusal::Method),
    ] {
        assert_eq!(refusal_between(&key, &other).await.as_ref(), Some(&refusal));
        assert_eq!(refusal_between(&other, &key).await.as_ref(), Some(&refusal));
    }
}

/// Stands for a file in memory.
#[derive(Default)]
struct Collected(Vec<u8>);

impl Sink for Collected {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn receive(&mut self, socket: BorrowedFd<'_>, max: usize) -> io::Result<usize> {
        let mut buffer = vec![0; max];
        let count = recv(socket.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT)?;
        self.0.extend_from_slice(&buffer[..count]);
        Ok(count)
    }
}

/// Waits for a reply from a peer that sends other data every 500 ms, `count` times. Returns the time until the
/// timeout.
async fn wait(count: u32) -> Duration {
    let last_heard = Arc::new(LastHeard::default());
    let began = Instant::now();
    let other_data = async {
        for _ in 0..count {
            tokio::time::sleep(Duration::from_millis(500)).await;
            last_heard.touch();
        }
        std::future::pending::<()>().await
    };
    tokio::select! {
        result = last_heard.with_idle_timeout(IDLE_TIMEOUT, std::future::pending::<io::Result<()>>()) => {
            assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
        () = other_data => {}
    }
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn idle_timeout_is_extended_while_the_peer_is_alive_up_to_a_maximum() {
    let near = |found: Duration, expected: Duration| found.abs_diff(expected) < Duration::from_millis(50);
    assert!(near(wait(0).await, IDLE_TIMEOUT));
    assert!(near(wait(2).await, Duration::from_secs(1) + IDLE_TIMEOUT));
    assert!(near(wait(100).await, MAX_IDLE_TIMEOUT));
}
