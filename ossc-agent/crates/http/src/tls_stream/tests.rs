//! Tests of the TLS stream against rustls, and against irregular records.
//!
//! The other end is always rustls's own record layer, because two of our streams would agree on a mistake.

use std::io::{Read as _, Write as _};
use std::net::TcpStream as BlockingSocket;
use std::ops::DerefMut;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::cipher_suite::{
    TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, TLS13_AES_256_GCM_SHA384,
};
use rustls::crypto::aws_lc_rs::{ALL_CIPHER_SUITES, default_provider};
use rustls::crypto::cipher::{MessageEncrypter, OutboundChunks, OutboundPlainMessage};
use rustls::pki_types::PrivateKeyDer;
use rustls::{
    AlertDescription, ClientConnection, ConnectionCommon, ConnectionTrafficSecrets, ContentType, Error,
    HandshakeKind, InvalidMessage, PeerMisbehaved, ProtocolVersion, RootCertStore, ServerConnection,
    SideData, SignatureAlgorithm, StreamOwned, SupportedCipherSuite,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, spawn_blocking};

use super::record::{HEADER_BYTES, MAX_PLAINTEXT_BYTES};
use super::*;

/// A handshake message that announces new keys (RFC 8446, section 4.6.3).
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
/// A handshake message that asks for a new handshake (RFC 5246, section 7.4.1.1).
const HELLO_REQUEST: [u8; 4] = [0; 4];

// Alerts, each with its level.
const CLOSE_NOTIFY: [u8; 2] = [1, 0];
const USER_CANCELED: [u8; 2] = [1, 90];
const UNRECOGNIZED_NAME_WARNING: [u8; 2] = [1, 112];
const INTERNAL_ERROR: [u8; 2] = [2, 80];

/// The other end of a connection, which runs in a thread of its own.
type Rustls<Connection> = StreamOwned<Connection, BlockingSocket>;

/// The configurations of a client and of a server that it trusts.
struct Configs {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl Configs {
    /// Both ends support only `suite`. With `max_record_bytes`, rustls sends no longer records.
    fn new(suite: SupportedCipherSuite, max_record_bytes: Option<usize>) -> Self {
        let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        let certificate = certified.cert.der().clone();
        let key = PrivateKeyDer::try_from(certified.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(CryptoProvider { cipher_suites: vec![suite], ..default_provider() });

        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[suite.version()])
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate.clone()], key)
            .unwrap();
        server.max_fragment_size = max_record_bytes;
        server.enable_secret_extraction = true;

        let mut roots = RootCertStore::empty();
        roots.add(certificate).unwrap();
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[suite.version()])
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        client.max_fragment_size = max_record_bytes;
        client.enable_secret_extraction = true;

        Self { client: Arc::new(client), server: Arc::new(server) }
    }

    /// Connects our client to a server of rustls, which runs `serve` after the handshake.
    async fn connect<T: Send + 'static>(
        &self,
        serve: impl FnOnce(Rustls<ServerConnection>) -> T + Send + 'static,
    ) -> (TlsStream, JoinHandle<T>) {
        let (ours, theirs) = socket_pair().await;
        let server = spawn_rustls(ServerConnection::new(Arc::clone(&self.server)).unwrap(), theirs, serve);
        let client = TlsStream::connect(Arc::clone(&self.client), localhost(), ours).await.unwrap();
        (client, server)
    }
}

fn localhost() -> ServerName<'static> {
    ServerName::try_from("localhost").unwrap()
}

/// All suites that the client offers, except those that only differ in the type of the certificate.
fn suites() -> Vec<SupportedCipherSuite> {
    let mut suites = ALL_CIPHER_SUITES.to_vec();
    suites.retain(|suite| suite.usable_for_signature_algorithm(SignatureAlgorithm::ECDSA));
    assert_eq!(suites.len(), 6, "three ciphers in two versions of TLS");
    suites
}

async fn socket_pair() -> (TcpStream, BlockingSocket) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let theirs = BlockingSocket::connect(listener.local_addr().unwrap()).unwrap();
    theirs.set_nodelay(true).unwrap();
    let (ours, _) = listener.accept().await.unwrap();
    ours.set_nodelay(true).unwrap();
    (ours, theirs)
}

fn spawn_rustls<Connection, Side: SideData, T: Send + 'static>(
    mut connection: Connection,
    mut socket: BlockingSocket,
    act: impl FnOnce(Rustls<Connection>) -> T + Send + 'static,
) -> JoinHandle<T>
where
    Connection: DerefMut<Target = ConnectionCommon<Side>> + Send + 'static,
{
    spawn_blocking(move || {
        while connection.is_handshaking() || connection.wants_write() {
            connection.complete_io(&mut socket).unwrap();
        }
        act(StreamOwned::new(connection, socket))
    })
}

/// Bytes whose pattern does not repeat with the length of a record.
fn test_bytes(count: usize) -> Vec<u8> {
    (0..=250).cycle().take(count).collect()
}

async fn read(stream: &mut TlsStream, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    stream.read_exact(&mut bytes).await.unwrap();
    bytes
}

/// Reads until the stream ends or fails. Returns the data, and the error if there is one.
async fn read_all(stream: &mut TlsStream, room_sizes: &[usize]) -> (Vec<u8>, Option<io::Error>) {
    let mut received = Vec::new();
    let mut room_sizes = room_sizes.iter().cycle();
    loop {
        let mut room = vec![0; *room_sizes.next().unwrap()];
        match stream.read(&mut room).await {
            Ok(0) => return (received, None),
            Ok(count) => received.extend_from_slice(&room[..count]),
            Err(error) => return (received, Some(error)),
        }
    }
}

fn tls_error(error: &io::Error) -> Option<Error> {
    error.get_ref()?.downcast_ref().cloned()
}

/// A server that has completed its handshake, and can send any record.
struct RawServer {
    socket: BlockingSocket,
    encrypter: Box<dyn MessageEncrypter>,
    sequence: u64,
}

impl RawServer {
    /// Returns our client, and the server to which it is connected.
    async fn connect(suite: SupportedCipherSuite) -> (TlsStream, Self) {
        let (client, server) = Configs::new(suite, None).connect(|server| server).await;
        let (connection, socket) = server.await.unwrap().into_parts();

        let (sequence, secrets) = connection.dangerous_extract_secrets().unwrap().tx;
        let (key, iv, fixed_iv_bytes) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv }
            | ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (key, iv, 4),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (key, iv, 12),
            _ => panic!("an unknown cipher"),
        };
        let encrypter = match suite {
            SupportedCipherSuite::Tls13(suite) => suite.aead_alg.encrypter(key, iv),
            SupportedCipherSuite::Tls12(suite) => {
                // The server chooses other explicit nonces than the client would expect, as OpenSSL does.
                let explicit = &[7; 8][..12 - fixed_iv_bytes];
                suite.aead_alg.encrypter(key, &iv.as_ref()[..fixed_iv_bytes], explicit)
            }
        };
        (client, Self { socket, encrypter, sequence })
    }

    fn encrypt(&mut self, typ: ContentType, content: &[u8]) -> Vec<u8> {
        let payload = OutboundChunks::Single(content);
        let message = OutboundPlainMessage { typ, version: ProtocolVersion::TLSv1_2, payload };
        let record = self.encrypter.encrypt(message, self.sequence).unwrap().encode();
        self.sequence += 1;
        record
    }

    fn send(&mut self, typ: ContentType, content: &[u8]) {
        let record = self.encrypt(typ, content);
        self.socket.write_all(&record).unwrap();
    }
}

#[tokio::test]
async fn records_of_any_size_fill_rooms_of_any_size() {
    let room_sizes =
        [1, 99, MAX_PLAINTEXT_BYTES, MIN_BUFFER_BYTES - 1, MIN_BUFFER_BYTES, 200_000, MAX_RECEIVED_BYTES];
    for suite in suites() {
        for max_record_bytes in [None, Some(1000)] {
            let (mut client, server) = Configs::new(suite, max_record_bytes)
                .connect(|mut server| {
                    server.write_all(&test_bytes(1_500_000)).unwrap();
                    server.conn.send_close_notify();
                    server.flush().unwrap();
                })
                .await;

            let (received, error) = read_all(&mut client, &room_sizes).await;
            assert!(error.is_none(), "{suite:?} {max_record_bytes:?}: {error:?}");
            assert!(received == test_bytes(1_500_000), "{suite:?} {max_record_bytes:?}");
            assert_eq!(client.read(&mut [0]).await.unwrap(), 0, "the end stays");
            server.await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_record_may_be_split_at_any_byte() {
    for suite in suites() {
        let (mut client, mut server) = RawServer::connect(suite).await;
        server.send(ContentType::ApplicationData, b"after the session tickets");
        read(&mut client, 25).await;

        for room_bytes in [4, MIN_BUFFER_BYTES] {
            let mut room = vec![0; room_bytes];
            let record = server.encrypt(ContentType::ApplicationData, b"data");
            let (last, others) = record.split_last().unwrap();

            for (index, byte) in others.iter().enumerate() {
                server.socket.write_all(&[*byte]).unwrap();
                while client.buffered() <= index {
                    let error = client.try_receive(&mut room).unwrap_err();
                    assert_eq!(error.kind(), io::ErrorKind::WouldBlock, "{suite:?}: {error}");
                }
            }

            server.socket.write_all(&[*last]).unwrap();
            let count = client.read(&mut room).await.unwrap();
            assert_eq!(&room[..count], b"data", "{suite:?}");
        }
    }
}

#[tokio::test]
async fn rustls_reads_what_our_client_and_our_server_send() {
    fn read_to_end(mut stream: impl io::Read) -> Vec<u8> {
        // rustls fails here unless `close_notify` arrives.
        let mut received = Vec::new();
        stream.read_to_end(&mut received).unwrap();
        received
    }

    let sent = test_bytes(200_000);
    for suite in suites() {
        let configs = Configs::new(suite, None);
        let (client, their_server) = configs.connect(read_to_end).await;

        let (ours, theirs) = socket_pair().await;
        let connection = ClientConnection::new(configs.client, localhost()).unwrap();
        let their_client = spawn_rustls(connection, theirs, read_to_end);
        let server = TlsStream::accept(configs.server, ours).await.unwrap();

        for (mut ours, theirs) in [(client, their_server), (server, their_client)] {
            ours.write_all(&sent).await.unwrap();
            ours.shutdown().await.unwrap();
            assert!(theirs.await.unwrap() == sent, "{suite:?}");
            assert!(ours.write_all(b"late").await.is_err(), "{suite:?}");
        }
    }
}

#[tokio::test]
async fn data_that_arrives_with_the_end_of_the_handshake_is_kept() {
    let configs = Configs::new(TLS13_AES_256_GCM_SHA384, None);
    let (ours, mut theirs) = socket_pair().await;
    let mut connection = ClientConnection::new(configs.client, localhost()).unwrap();

    // rustls holds this data back, and sends it with one system call together with its last handshake message.
    connection.writer().write_all(&test_bytes(30_000)).unwrap();
    let client = spawn_blocking(move || {
        connection.complete_io(&mut theirs).unwrap();
        theirs
    });

    let mut server = TlsStream::accept(configs.server, ours).await.unwrap();
    assert!(server.buffered() > 0, "nothing has arrived with the handshake");
    assert!(read(&mut server, 30_000).await == test_bytes(30_000));
    client.await.unwrap();
}

#[tokio::test]
async fn a_second_connection_resumes_the_session() {
    for suite in [TLS13_AES_256_GCM_SHA384, TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384] {
        // The short records split the handshake messages and the session tickets.
        let configs = Configs::new(suite, Some(40));
        for expected in [HandshakeKind::Full, HandshakeKind::Resumed] {
            let (mut client, server) = configs
                .connect(|mut server| {
                    server.write_all(b"hello").unwrap();
                    server.conn.handshake_kind()
                })
                .await;

            assert_eq!(read(&mut client, 5).await, b"hello");
            assert_eq!(server.await.unwrap(), Some(expected), "{suite:?}");
            assert_eq!(client.peer_certificates().len(), 1, "{suite:?} {expected:?}");
        }
    }
}

#[tokio::test]
async fn requested_key_update_is_answered() {
    let (mut client, server) = Configs::new(TLS13_AES_256_GCM_SHA384, Some(1000))
        .connect(|mut server| {
            for round in 0..3 {
                server.conn.refresh_traffic_keys().unwrap();
                server.write_all(&[round; 40_000]).unwrap();

                let mut request = [0; 10];
                server.read_exact(&mut request).unwrap();
                assert_eq!(request, [round; 10]);
            }
            server.conn.dangerous_extract_secrets().unwrap().rx.0
        })
        .await;

    for round in 0..3 {
        assert_eq!(read(&mut client, 40_000).await, [round; 40_000]);
        client.write_all(&[round; 10]).await.unwrap();
    }
    assert_eq!(server.await.unwrap(), 1, "the last key has encrypted only the last request");
}

#[tokio::test]
async fn a_key_is_replaced_before_it_encrypts_too_many_records() {
    let (mut client, server) = Configs::new(TLS13_AES_256_GCM_SHA384, None)
        .connect(|mut server| {
            let mut received = vec![0; 10 * MAX_PLAINTEXT_BYTES];
            server.read_exact(&mut received).unwrap();
            assert!(received == test_bytes(10 * MAX_PLAINTEXT_BYTES));
            server.conn.dangerous_extract_secrets().unwrap().rx.0
        })
        .await;
    assert!(client.records.session.max_records_per_key <= 1 << 24, "RFC 8446, section 5.5");

    // Three keys each encrypt three records of data and a key update. The fourth key encrypts the tenth record.
    client.records.session.max_records_per_key = 4;
    client.write_all(&test_bytes(10 * MAX_PLAINTEXT_BYTES)).await.unwrap();
    client.flush().await.unwrap();
    assert_eq!(server.await.unwrap(), 1);

    // TLS 1.2 cannot replace a key.
    let (mut client, _server) = RawServer::connect(TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384).await;
    client.records.session.max_records_per_key = 4;
    let error = client.write_all(&test_bytes(10 * MAX_PLAINTEXT_BYTES)).await.unwrap_err();
    assert_eq!(tls_error(&error), Some(Error::EncryptError));
}

#[tokio::test]
async fn harmless_records_and_padding_are_no_data() {
    let (mut client, mut server) = RawServer::connect(TLS13_AES_256_GCM_SHA384).await;
    server.send(ContentType::ApplicationData, b"one\0");
    server.send(ContentType::ApplicationData, b"");
    server.send(ContentType::Alert, &USER_CANCELED);
    // The encrypter appends the content type. With a type of 0, that byte is padding, and the real type precedes it.
    server.send(ContentType::Unknown(0), b"two\x17\0\0\0");
    server.send(ContentType::Alert, &CLOSE_NOTIFY);
    server.send(ContentType::ApplicationData, b"after the end");
    let (received, error) = read_all(&mut client, &[MIN_BUFFER_BYTES]).await;
    assert_eq!(received, b"one\0two");
    assert!(error.is_none(), "{error:?}");

    let (mut client, mut server) = RawServer::connect(TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384).await;
    server.send(ContentType::Alert, &UNRECOGNIZED_NAME_WARNING);
    // Half of a message, which the client keeps while it sends.
    server.send(ContentType::Handshake, &HELLO_REQUEST[..2]);
    let waited = tokio::time::timeout(Duration::from_millis(1), client.read_u8()).await;
    assert!(waited.is_err(), "{waited:?}");
    client.write_all(b"request").await.unwrap();
    server.send(ContentType::Handshake, &HELLO_REQUEST[2..]);
    server.send(ContentType::ApplicationData, b"data");
    assert_eq!(read(&mut client, 4).await, b"data");
}

#[tokio::test]
async fn a_change_of_any_byte_is_an_error() {
    for suite in suites() {
        for position in 0.. {
            let (mut client, mut server) = RawServer::connect(suite).await;
            let mut record = server.encrypt(ContentType::ApplicationData, b"data");
            let Some(byte) = record.get_mut(position) else {
                assert!(position > HEADER_BYTES + 16, "{suite:?}");
                break;
            };
            *byte ^= 1;
            server.socket.write_all(&record).unwrap();
            server.send(ContentType::Alert, &CLOSE_NOTIFY);
            server.socket.shutdown(std::net::Shutdown::Write).unwrap();

            let (received, error) = read_all(&mut client, &[MIN_BUFFER_BYTES]).await;
            assert!(received.is_empty() && error.is_some(), "{suite:?}, byte {position}: {received:?}");
        }
    }
}

#[tokio::test]
async fn a_missing_or_repeated_record_is_an_error_that_stays() {
    for suite in suites() {
        for sent_indices in [[0, 2], [0, 0]] {
            let (mut client, mut server) = RawServer::connect(suite).await;
            let records = [b"0", b"1", b"2"].map(|data| server.encrypt(ContentType::ApplicationData, data));
            for index in sent_indices {
                server.socket.write_all(&records[index]).unwrap();
            }

            let (received, error) = read_all(&mut client, &[100]).await;
            assert!(b"0".starts_with(&received), "{suite:?}: {received:?}");
            assert_eq!(tls_error(&error.unwrap()), Some(Error::DecryptError), "{suite:?}");
            assert_eq!(tls_error(&client.read_u8().await.unwrap_err()), Some(Error::DecryptError));
            assert_eq!(tls_error(&client.write_u8(0).await.unwrap_err()), Some(Error::DecryptError));
        }
    }
}

#[tokio::test]
async fn the_other_end_is_told_about_a_bad_record() {
    let (mut client, server) = Configs::new(TLS13_AES_256_GCM_SHA384, None)
        .connect(|mut server| {
            // A `close_notify` without encryption, as anybody on the path could send it.
            server.sock.write_all(&[21, 3, 3, 0, 2, 1, 0]).unwrap();
            server.read(&mut [0]).unwrap_err()
        })
        .await;

    assert_eq!(tls_error(&client.read_u8().await.unwrap_err()), Some(Error::DecryptError));
    let alert = tls_error(&server.await.unwrap());
    assert_eq!(alert, Some(Error::AlertReceived(AlertDescription::BadRecordMac)));
}

#[tokio::test]
async fn records_that_break_the_protocol_are_errors() {
    use ContentType::{Alert, ApplicationData, ChangeCipherSpec, Handshake};

    let too_long = [1; MAX_PLAINTEXT_BYTES + 1];
    let two_key_updates = [KEY_UPDATE, KEY_UPDATE].concat();
    let unexpected_message = |message_type: u8| Error::InappropriateHandshakeMessage {
        expect_types: Vec::new(),
        got_type: message_type.into(),
    };

    type Case<'a> = (Vec<(ContentType, &'a [u8])>, Error);
    let in_both_versions: Vec<Case<'_>> = vec![
        (vec![(Alert, &INTERNAL_ERROR)], Error::AlertReceived(AlertDescription::InternalError)),
        (vec![(Alert, &[1, 0, 0])], InvalidMessage::TrailingData("alert").into()),
        (vec![(Handshake, &[])], InvalidMessage::InvalidEmptyPayload.into()),
        (vec![(Handshake, &[4, 1, 0, 0])], InvalidMessage::HandshakePayloadTooLarge.into()),
        (vec![(ApplicationData, &too_long)], Error::PeerSentOversizedRecord),
        (vec![(ApplicationData, &[]); 257], PeerMisbehaved::TooManyEmptyFragments.into()),
        (
            vec![(Handshake, &KEY_UPDATE[..2]), (ApplicationData, b"data")],
            PeerMisbehaved::MessageInterleavedWithHandshakeMessage.into(),
        ),
        (
            vec![(ChangeCipherSpec, &[1])],
            Error::InappropriateMessage { expect_types: vec![ApplicationData], got_type: ChangeCipherSpec },
        ),
    ];
    let in_tls13: Vec<Case<'_>> = vec![
        (vec![(Alert, &UNRECOGNIZED_NAME_WARNING)], Error::AlertReceived(AlertDescription::UnrecognisedName)),
        (vec![(Handshake, &two_key_updates)], PeerMisbehaved::KeyEpochWithPendingFragment.into()),
        (vec![(Handshake, &[24, 0, 0, 1, 2])], InvalidMessage::InvalidKeyUpdate.into()),
        (vec![(Handshake, &KEY_UPDATE), (ApplicationData, b"with the old key")], Error::DecryptError),
        (vec![(Handshake, &HELLO_REQUEST)], unexpected_message(HELLO_REQUEST[0])),
        (vec![(ContentType::Unknown(0), &[0; 3])], PeerMisbehaved::IllegalTlsInnerPlaintext.into()),
    ];
    let in_tls12: Vec<Case<'_>> = vec![(vec![(Handshake, &KEY_UPDATE)], unexpected_message(KEY_UPDATE[0]))];

    for (suite, own_cases) in
        [(TLS13_AES_256_GCM_SHA384, in_tls13), (TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, in_tls12)]
    {
        for (records, expected) in in_both_versions.iter().chain(&own_cases) {
            let (mut client, mut server) = RawServer::connect(suite).await;
            let encrypted: Vec<u8> =
                records.iter().flat_map(|(typ, content)| server.encrypt(*typ, content)).collect();
            server.socket.write_all(&encrypted).unwrap();
            server.socket.shutdown(std::net::Shutdown::Write).unwrap();

            let (received, error) = read_all(&mut client, &[MIN_BUFFER_BYTES]).await;
            assert_eq!(error.as_ref().and_then(tls_error).as_ref(), Some(expected), "{suite:?}: {error:?}");
            assert!(received.is_empty(), "{suite:?} {expected:?}");
        }
    }
}

#[tokio::test]
async fn a_cut_connection_is_an_error_after_its_whole_records() {
    for cut_record_bytes in [0, 3, 10] {
        let (mut client, mut server) = RawServer::connect(TLS13_AES_256_GCM_SHA384).await;
        server.send(ContentType::ApplicationData, b"whole");
        let record = server.encrypt(ContentType::ApplicationData, b"cut");
        server.socket.write_all(&record[..cut_record_bytes]).unwrap();
        drop(server);

        let (received, error) = read_all(&mut client, &[100]).await;
        let error = error.unwrap();
        assert_eq!(received, b"whole");
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        assert!(error.to_string().contains("close_notify"), "{error}");
    }
}

#[tokio::test]
async fn a_response_is_delivered_although_a_reset_follows_it() {
    let (mut client, mut server) = RawServer::connect(TLS13_AES_256_GCM_SHA384).await;
    server.send(ContentType::ApplicationData, b"403 Forbidden");

    // Closing a socket with unread bytes resets the connection.
    client.write_all(b"request").await.unwrap();
    server.socket.peek(&mut [0]).unwrap();
    drop(server);
    client.socket().ready(Interest::ERROR).await.unwrap();

    let (received, error) = read_all(&mut client, &[100]).await;
    assert_eq!(received, b"403 Forbidden");
    assert!(error.is_some(), "a reset is no clean end");
}

/// A record that is application data in most cases. Otherwise it consists of bytes that mean something in an alert or
/// in a handshake message.
fn any_record() -> impl Strategy<Value = (ContentType, Vec<u8>)> {
    let data =
        (0..=MAX_PLAINTEXT_BYTES).prop_map(|length| (ContentType::ApplicationData, test_bytes(length)));
    let other_type = select(vec![ContentType::Alert, ContentType::Handshake, ContentType::Heartbeat]);
    let other_content = vec(select(vec![0, 0, 0, 1, 2, 4, 24, 90]), 0..12);
    prop_oneof![4 => data, 1 => (other_type, other_content)]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn any_records_give_a_prefix_of_their_data(
        suite in select(suites()),
        records in vec(any_record(), 0..12),
        room_sizes in vec(1..3 * MIN_BUFFER_BYTES, 1..4),
    ) {
        let is_data = |(content_type, _): &&(ContentType, Vec<u8>)| *content_type == ContentType::ApplicationData;
        let sent: Vec<u8> = records.iter().filter(is_data).flat_map(|(_, data)| data.clone()).collect();
        let has_only_data = records.iter().all(|record| is_data(&record));

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (received, error) = runtime.block_on(async {
            let (mut client, mut server) = RawServer::connect(suite).await;
            spawn_blocking(move || {
                let mut encrypted: Vec<u8> =
                    records.iter().flat_map(|(typ, content)| server.encrypt(*typ, content)).collect();
                encrypted.extend(server.encrypt(ContentType::Alert, &CLOSE_NOTIFY));
                // The client may have failed and closed the connection already.
                server.socket.write_all(&encrypted).ok();
            });
            read_all(&mut client, &room_sizes).await
        });

        prop_assert!(sent.starts_with(&received));
        if has_only_data {
            prop_assert!(received.len() == sent.len() && error.is_none(), "{error:?}");
        }
    }
}
