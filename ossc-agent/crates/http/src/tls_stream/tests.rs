//! Tests of the TLS stream against servers that send every kind of record.

use rustls::crypto::cipher::{MessageEncrypter, OutboundChunks, OutboundPlainMessage};
use rustls::kernel::KernelConnection;
use rustls::pki_types::PrivateKeyDer;
use rustls::server::ServerConnectionData;
use rustls::version::{TLS12, TLS13};
use rustls::{
    AlertDescription, ConnectionTrafficSecrets, ContentType, ProtocolVersion, RootCertStore,
    SupportedCipherSuite, SupportedProtocolVersion,
};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

use super::*;

/// A handshake message that asks for new keys (RFC 8446, section 4.6.3).
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const FATAL: u8 = 2;
const INTERNAL_ERROR: u8 = 80;

/// Both ends of a new connection. The server sends records of at most `record` bytes.
async fn connect(
    version: &'static SupportedProtocolVersion,
    record: Option<usize>,
) -> (TlsStream, TlsStream) {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let key = PrivateKeyDer::try_from(made.signing_key.serialize_der()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&[version])
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![made.cert.der().clone()], key)
        .unwrap();
    server.max_fragment_size = record;
    server.enable_secret_extraction = true;
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let client = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    let accepted = listener.accept().await.unwrap().0;
    let connect = TlsStream::connect(Arc::new(client), name, socket);
    tokio::try_join!(connect, TlsStream::accept(Arc::new(server), accepted)).unwrap()
}

async fn read(stream: &mut TlsStream, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    stream.read_exact(&mut bytes).await.unwrap();
    bytes
}

/// The server's end of a connection with TLS 1.3, which can send any record.
struct RawServer {
    socket: TcpStream,
    kernel: KernelConnection<ServerConnectionData>,
    encrypter: Box<dyn MessageEncrypter>,
    sequence: u64,
}

impl RawServer {
    fn new(stream: TlsStream) -> Self {
        let Session::Server(session) = stream.records.session else { panic!("a client") };
        let (secrets, kernel) = session.dangerous_into_kernel_connection().unwrap();
        let encrypter = encrypter(&kernel, secrets.tx.1);
        Self { socket: stream.socket, kernel, encrypter, sequence: secrets.tx.0 }
    }

    async fn send(&mut self, typ: ContentType, content: &[u8]) {
        let payload = OutboundChunks::Single(content);
        let message = OutboundPlainMessage { typ, version: ProtocolVersion::TLSv1_2, payload };
        let record = self.encrypter.encrypt(message, self.sequence).unwrap().encode();
        self.sequence += 1;
        self.socket.write_all(&record).await.unwrap();
    }

    fn update_key(&mut self) {
        let (sequence, secrets) = self.kernel.update_tx_secret().unwrap();
        (self.encrypter, self.sequence) = (encrypter(&self.kernel, secrets), sequence);
    }
}

fn encrypter(
    kernel: &KernelConnection<ServerConnectionData>,
    secrets: ConnectionTrafficSecrets,
) -> Box<dyn MessageEncrypter> {
    let (SupportedCipherSuite::Tls13(suite), ConnectionTrafficSecrets::Aes256Gcm { key, iv }) =
        (kernel.negotiated_cipher_suite(), secrets)
    else {
        panic!("another cipher suite")
    };
    suite.aead_alg.encrypter(key, iv)
}

#[tokio::test]
async fn records_of_any_size_fill_rooms_of_any_size() {
    let sent: Vec<u8> = (0..=250).cycle().take(700_000).collect();
    for (version, record) in [(&TLS12, None), (&TLS13, None), (&TLS12, Some(1000)), (&TLS13, Some(1000))] {
        let (mut client, mut server) = connect(version, record).await;
        let send = async {
            server.write_all(&sent).await.unwrap();
            server.shutdown().await.unwrap();
        };
        let receive = async {
            let mut received = Vec::new();
            for room in [1, 99, 16_384, 200_000].into_iter().cycle() {
                let mut bytes = vec![0; room];
                let count = client.read(&mut bytes).await.unwrap();
                if count == 0 {
                    return received;
                }
                received.extend_from_slice(&bytes[..count]);
            }
            received
        };
        let ((), received) = tokio::join!(send, receive);
        assert!(received == sent, "{version:?} {record:?}");
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0, "the end stays");
    }
}

#[tokio::test]
async fn empty_records_and_key_updates_are_no_data() {
    let (mut client, server) = connect(&TLS13, None).await;
    let mut server = RawServer::new(server);
    server.send(ContentType::ApplicationData, b"one").await;
    server.send(ContentType::ApplicationData, b"").await;
    // Half of a message, which the client keeps while it sends.
    server.send(ContentType::Handshake, &KEY_UPDATE[..2]).await;
    assert_eq!(read(&mut client, 3).await, b"one");
    let waits = tokio::time::timeout(std::time::Duration::from_millis(1), client.read_u8()).await;
    assert!(waits.is_err(), "{waits:?}");
    client.write_all(b"request").await.unwrap();
    server.send(ContentType::Handshake, &KEY_UPDATE[2..]).await;
    server.update_key();
    server.send(ContentType::ApplicationData, b"two").await;
    assert_eq!(read(&mut client, 3).await, b"two");
}

#[tokio::test]
async fn requested_key_update_is_answered() {
    let (mut client, mut server) = connect(&TLS13, None).await;
    for round in 0..3 {
        let Session::Server(session) = &mut server.records.session else { panic!("a client") };
        let Ok(ConnectionState::WriteTraffic(traffic)) = session.process_tls_records(&mut []).state else {
            panic!("not ready")
        };
        traffic.refresh_traffic_keys().unwrap();
        server.write_all(&[round; 40_000]).await.unwrap();
        assert_eq!(read(&mut client, 40_000).await, [round; 40_000]);
        client.write_all(&[round; 10]).await.unwrap();
        assert_eq!(read(&mut server, 10).await, [round; 10]);
    }
}

#[tokio::test]
async fn alerts_bad_records_and_truncation_are_errors() {
    let cause = |error: &io::Error| error.get_ref().and_then(|error| error.downcast_ref().cloned());
    let (mut client, server) = connect(&TLS13, None).await;
    let mut server = RawServer::new(server);
    server.send(ContentType::ApplicationData, b"part").await;
    server.send(ContentType::Alert, &[FATAL, INTERNAL_ERROR]).await;
    let error = client.read_exact(&mut [0; 10]).await.unwrap_err();
    assert_eq!(cause(&error), Some(rustls::Error::AlertReceived(AlertDescription::InternalError)), "{error}");

    let (mut client, server) = connect(&TLS13, None).await;
    let mut server = RawServer::new(server);
    server.sequence += 1;
    server.send(ContentType::ApplicationData, b"replayed or reordered").await;
    assert_eq!(cause(&client.read_u8().await.unwrap_err()), Some(rustls::Error::DecryptError));
    // The server is told why.
    let mut alert = Vec::new();
    drop(client);
    server.socket.read_to_end(&mut alert).await.unwrap();
    assert_eq!(alert.first(), Some(&u8::from(ContentType::ApplicationData)), "no encrypted alert");

    let (mut client, server) = connect(&TLS13, None).await;
    drop(server);
    let error = client.read_u8().await.unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    assert!(error.to_string().contains("close_notify"), "{error}");
}
