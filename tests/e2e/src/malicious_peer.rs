//! Malicious peer for tests of block sharing. It claims to have every block, and sends zeros or nothing.
//!
//! It implements the protocol from its description in docs/developers/peer-protocol.md, without the agent's code. It
//! runs on its own thread, which exits when the handle is dropped. It requests the list of objects from its victim.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, ensure};
use crc_fast::{CrcAlgorithm, checksum};

/// Size of every block. The tests use files whose size is a multiple of it.
const BLOCK: usize = 2 << 20;

/// Time between two bytes in [`Attack::SlowTrickle`].
const TRICKLE_INTERVAL: Duration = Duration::from_millis(100);

/// How the peer attacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attack {
    /// Sends zeros with their checksum.
    MatchingChecksum,
    /// Sends zeros with a wrong checksum.
    WrongChecksum,
    /// Never answers requests for blocks.
    NoReply,
    /// Sends the response head and then single bytes, so slowly that the block would never arrive, but never silent.
    SlowTrickle,
}

/// The running peer.
#[derive(Debug)]
pub struct MaliciousPeer {
    address: SocketAddr,
    is_stopping: Arc<AtomicBool>,
    sent: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl MaliciousPeer {
    /// Starts to listen on `address`. `victim` is the node that it attacks.
    pub fn start(address: SocketAddr, victim: SocketAddr, attack: Attack) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(address).context("listen as a peer")?;
        let is_stopping = Arc::new(AtomicBool::new(false));
        let sent = Arc::new(AtomicU64::new(0));

        let thread_is_stopping = Arc::clone(&is_stopping);
        let thread_sent = Arc::clone(&sent);
        let thread = std::thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                if thread_is_stopping.load(Ordering::Acquire) {
                    return;
                }
                let sent = Arc::clone(&thread_sent);
                // The thread ends when the victim closes the connection, at the latest when the victim exits.
                std::thread::spawn(move || drop(serve_connection(stream, victim, attack, &sent)));
            }
        });

        Ok(Self { address, is_stopping, sent, thread: Some(thread) })
    }

    /// Number of requests for blocks so far that it has answered, or ignored with [`Attack::NoReply`].
    #[must_use]
    pub fn blocks_sent(&self) -> u64 {
        self.sent.load(Ordering::Acquire)
    }
}

impl Drop for MaliciousPeer {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Release);
        // Wakes the thread. If the connection fails, the thread has already ended.
        drop(TcpStream::connect(self.address));
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

fn serve_connection(
    stream: TcpStream,
    victim: SocketAddr,
    attack: Attack,
    sent: &AtomicU64,
) -> anyhow::Result<()> {
    let mut writer = stream.try_clone()?;
    let mut reader = BufReader::new(stream);
    let zeros = vec![0; BLOCK];
    let crc64 = match attack {
        Attack::MatchingChecksum => checksum(CrcAlgorithm::Crc64Xz, &zeros),
        Attack::WrongChecksum | Attack::NoReply | Attack::SlowTrickle => 7,
    };

    while let Some(line) = read_head(&mut reader)?.first() {
        if line.starts_with("GET /v2/have") {
            let body = forged_availability(victim)?;
            let head = format!(
                "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nx-ossc-node: evil\r\nx-ossc-weight: 1\r\nx-ossc-age-ms: 1\r\n\
                 x-ossc-draining: 0\r\nx-ossc-queue: 0\r\nx-ossc-origin: 0 0\r\n\r\n",
                body.len()
            );
            writer.write_all(head.as_bytes())?;
            writer.write_all(&body)?;
        } else if line.contains("/b/") && attack == Attack::NoReply {
            sent.fetch_add(1, Ordering::AcqRel);
            // Returns when the victim closes the connection.
            reader.read_line(&mut String::new())?;
            return Ok(());
        } else if line.contains("/b/") {
            let head =
                format!("HTTP/1.1 200 OK\r\ncontent-length: {BLOCK}\r\nx-ossc-crc64: {crc64:016x}\r\n\r\n");
            writer.write_all(head.as_bytes())?;
            sent.fetch_add(1, Ordering::AcqRel);
            if attack == Attack::SlowTrickle {
                // Fails when the victim closes the connection.
                loop {
                    writer.write_all(&[0])?;
                    std::thread::sleep(TRICKLE_INTERVAL);
                }
            }
            writer.write_all(&zeros)?;
        } else {
            writer.write_all(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n")?;
        }
    }
    Ok(())
}

/// The lines of a request or response head. Empty at the end of the connection.
fn read_head(reader: &mut impl BufRead) -> anyhow::Result<Vec<String>> {
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line)? == 0 || line.trim().is_empty() {
            return Ok(lines);
        }
        lines.push(line.trim().to_owned());
    }
}

/// The victim's own availability list, with all bits set.
fn forged_availability(victim: SocketAddr) -> anyhow::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(victim)?;
    stream.write_all(b"GET /v2/have HTTP/1.1\r\nx-ossc-cluster: ossc\r\nx-ossc-node: evil\r\n\r\n")?;
    let mut reader = BufReader::new(stream);
    let lines = read_head(&mut reader)?;
    let length = lines.iter().find_map(|line| line.strip_prefix("content-length: "));
    let length = length.context("the response has no content-length")?;
    let mut body = vec![0; length.parse()?];
    reader.read_exact(&mut body)?;

    let mut at = 0;
    while at < body.len() {
        let blocks = body.get(at + 16..at + 20).context("the list is truncated")?;
        let blocks = u32::from_le_bytes(blocks.try_into()?);
        at += 20;
        let words = blocks.div_ceil(64) as usize * 8;
        body.get_mut(at..at + words).context("a bitmap is truncated")?.fill(0xff);
        at += words;
    }

    ensure!(!body.is_empty(), "the victim has no objects");
    Ok(body)
}
