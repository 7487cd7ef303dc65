//! Tests of the TLS stream. They use the client's real configuration, and a server on a thread.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream as BlockingSocket};
use std::process::Stdio;
use std::thread::JoinHandle;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConnection, StreamOwned, SupportedProtocolVersion};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, Interest};
use tokio::process::Command;

use super::*;
use crate::{MaybeTlsStream, Stream, tls};

type Server = StreamOwned<ServerConnection, BlockingSocket>;

/// A server for `localhost`, and a client that trusts the server's authority.
struct Ends {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl Ends {
    /// `change` edits the server's certificate.
    fn new(version: &'static SupportedProtocolVersion, change: fn(&mut CertificateParams)) -> Self {
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.distinguished_name.push(rcgen::DnType::CommonName, "authority");
        let authority_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512).unwrap();
        let ca_file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&ca_file, authority.self_signed(&authority_key).unwrap().pem()).unwrap();

        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        let certificate = params.signed_by(&key, &Issuer::new(authority, authority_key)).unwrap();

        let server = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_protocol_versions(&[version])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key.serialize_der().try_into().unwrap())
            .unwrap();
        Self { client: tls::client_config(Some(ca_file.path())).unwrap(), server: Arc::new(server) }
    }

    /// Connects to a server that runs `serve` after the handshake.
    async fn connect(&self, serve: fn(Server)) -> io::Result<(TlsStream, JoinHandle<()>)> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let socket = TcpStream::connect(listener.local_addr()?).await?;
        let connection = ServerConnection::new(Arc::clone(&self.server)).unwrap();
        let mut server = StreamOwned::new(connection, listener.accept()?.0);
        server.sock.set_nodelay(true)?;
        let thread = std::thread::spawn(move || {
            if server.conn.complete_io(&mut server.sock).is_ok() {
                serve(server);
            }
        });

        let name = ServerName::try_from("localhost").unwrap();
        Ok((TlsStream::connect(Arc::clone(&self.client), name, socket).await?, thread))
    }
}

/// Bytes whose pattern does not repeat with the size of any buffer.
fn body() -> Vec<u8> {
    (0..=250).cycle().take(3_000_000).collect()
}

/// Receives as a download does, until the stream ends or fails. Returns the data, and how it ended.
async fn receive_all(stream: TlsStream) -> (Vec<u8>, io::Result<()>) {
    let mut stream = Stream::new(MaybeTlsStream::Tls(Box::new(stream)));
    let mut received = Vec::new();
    let mut room_sizes = [1, 99, MAX_HELD_BYTES + 1, 50_000, 256 << 10, 1 << 20].into_iter().cycle();
    loop {
        let mut room = vec![0; room_sizes.next().unwrap()];
        stream.wait_readable(room.len()).await.unwrap();
        match stream.receive(&mut room).await {
            Ok(0) => return (received, Ok(())),
            Ok(count) => received.extend_from_slice(&room[..count]),
            Err(error) => return (received, Err(error)),
        }

        let MaybeTlsStream::Tls(tls) = &mut stream.io else { panic!("not encrypted") };
        assert_eq!(tls.socket_mut().buffered(), 0, "the connection keeps a buffer of its thread");
    }
}

#[tokio::test]
async fn a_body_fills_rooms_of_any_size() {
    for version in [&TLS12, &TLS13] {
        let serve = |mut server: Server| {
            server.write_all(&body()).unwrap();
            server.conn.send_close_notify();
            server.flush().unwrap();
        };
        let (client, server) = Ends::new(version, |_| ()).connect(serve).await.unwrap();

        let (received, end) = receive_all(client.reattach().unwrap()).await;
        end.unwrap();
        assert!(received == body(), "{version:?}");
        server.join().unwrap();
    }
}

#[tokio::test]
async fn a_cut_connection_is_an_error_after_its_data() {
    let serve = |mut server: Server| {
        server.write_all(b"whole").unwrap();
        server.conn.writer().write_all(b"cut").unwrap();
        let mut encrypted = Vec::new();
        server.conn.write_tls(&mut encrypted).unwrap();
        server.sock.write_all(&encrypted[..encrypted.len() - 1]).unwrap();
    };
    let (client, server) = Ends::new(&TLS13, |_| ()).connect(serve).await.unwrap();
    server.join().unwrap();

    let (received, end) = receive_all(client).await;
    assert_eq!(received, b"whole");
    assert_eq!(end.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
}

#[tokio::test]
async fn a_response_is_delivered_although_a_reset_follows_it() {
    let serve = |mut server: Server| {
        server.write_all(b"403 Forbidden").unwrap();
        // Closing a socket with unread bytes resets the connection.
        server.sock.peek(&mut [0]).unwrap();
    };
    let (mut client, server) = Ends::new(&TLS12, |_| ()).connect(serve).await.unwrap();
    client.write_all(b"request").await.unwrap();
    client.socket().ready(Interest::ERROR).await.unwrap();
    server.join().unwrap();

    let mut received = Vec::new();
    let end = client.read_to_end(&mut received).await;
    assert_eq!(received, b"403 Forbidden");
    assert!(end.is_err(), "a reset is no clean end");
}

#[tokio::test]
async fn an_idle_connection_stays_usable_after_its_session_tickets() {
    let serve = |mut server: Server| {
        server.read_exact(&mut [0]).unwrap();
        server.write_all(b"y").unwrap();
    };
    let (mut client, server) = Ends::new(&TLS13, |_| ()).connect(serve).await.unwrap();
    client.socket().peek(&mut [0]).await.unwrap();
    assert_eq!(client.try_receive(&mut [0]).unwrap_err().kind(), io::ErrorKind::WouldBlock);

    client.write_all(b"x").await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), b'y');
    server.join().unwrap();
}

#[tokio::test]
async fn each_refused_certificate_has_its_cause_and_advice() {
    type Change = fn(&mut CertificateParams);
    let cases: [(Change, &str, &str); 6] = [
        (|it| it.subject_alt_names.clear(), "has no subjectAltName", "subjectAltName=DNS:localhost"),
        (
            |it| it.subject_alt_names = vec![rcgen::SanType::IpAddress([10, 0, 0, 7].into())],
            "not valid for name localhost, only for 10.0.0.7",
            "write one of these names",
        ),
        (|it| it.not_after = rcgen::date_time_ymd(2020, 1, 2), "expired at 2020-01-02T00:00:00Z", "renew it"),
        (|it| it.not_before = rcgen::date_time_ymd(2999, 1, 2), "not valid before 2999-01-02", "clock"),
        (
            |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            "not meant for server authentication",
            "serverAuth",
        ),
        (|it| it.is_ca = IsCa::Ca(BasicConstraints::Unconstrained), "that of a CA", "--ca-file"),
    ];

    for (change, cause, advice) in cases {
        let message = Ends::new(&TLS13, change).connect(drop).await.unwrap_err().to_string();
        let (problem, hint) = message.split_once("; hint: ").unwrap();
        assert!(problem.contains(cause) && hint.contains(advice), "{message}");
    }
}

/// The server is OpenSSL's, because rustls never asks to renegotiate.
#[tokio::test]
async fn a_server_that_asks_to_renegotiate_is_refused_at_once() {
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let pem = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&pem, own.cert.pem() + &own.signing_key.serialize_pem()).unwrap();
    let mut server = Command::new("openssl")
        .args(["s_server", "-tls1_2", "-accept", "127.0.0.1:0", "-cert"])
        .arg(pem.path())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(server.stdout.take().unwrap()).lines();
    let socket = loop {
        if let Some(address) = lines.next_line().await.unwrap().unwrap().strip_prefix("ACCEPT ") {
            break TcpStream::connect(address).await.unwrap();
        }
    };
    let config = tls::client_config(Some(pem.path())).unwrap();
    let mut client = TlsStream::connect(config, "localhost".try_into().unwrap(), socket).await.unwrap();

    // The line `r` makes the server ask, and wait for the answer.
    server.stdin.as_mut().unwrap().write_all(b"r\n").await.unwrap();
    let error = crate::with_timeout(Duration::from_secs(60), client.read_u8()).await.unwrap_err();
    assert!(error.to_string().contains("no renegotiation"), "{error}");
}
