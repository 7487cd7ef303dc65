//! The TLS protocol after the handshake: data, alerts, key updates and session tickets.
//!
//! A [`Session`] turns received records into data, and data into records to send. It does no I/O. It takes over from
//! rustls, because rustls copies the data of each record into a buffer of its own. rustls still derives all keys and
//! stores the session tickets, through the interface that it offers for kernel TLS (`rustls::kernel`).

use bytes::BytesMut;
use rustls::client::ClientConnectionData;
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{
    AlertDescription, ContentType, Error, ExtractedSecrets, HandshakeType, InvalidMessage, PeerMisbehaved,
    ProtocolVersion, SupportedCipherSuite,
};

use super::cipher::Cipher;
use super::record::{Header, MAX_PLAINTEXT_BYTES};

/// Length of the header of a handshake message: one byte for its type, and three for its length (RFC 8446, section 4).
const MESSAGE_HEADER_BYTES: usize = 4;
/// Longest handshake message that is accepted, without its header. rustls has the same limit.
const MAX_MESSAGE_BYTES: usize = 0xffff;
/// Most records without data that may arrive in a row. A server sends a few, such as session tickets. An endless series
/// would keep the receiving thread busy, so that no timeout could end the request.
const MAX_RECORDS_WITHOUT_DATA: u32 = 256;

/// The levels of an alert (RFC 8446, section 6).
const WARNING: u8 = 1;
const FATAL: u8 = 2;

/// The values of a key update, which tell whether the other end must update its key too (RFC 8446, section 4.6.3).
const UPDATE_NOT_REQUESTED: u8 = 0;
const UPDATE_REQUESTED: u8 = 1;

/// The part of rustls that outlives the handshake. It derives the next keys, and stores session tickets.
pub(super) enum KeySchedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

/// The state of an established TLS connection.
pub(super) struct Session {
    schedule: KeySchedule,
    version: ProtocolVersion,
    receiver: Cipher,
    sender: Cipher,
    /// Most records that may be encrypted with one key, before the cipher becomes weak.
    pub(super) max_records_per_key: u64,
    /// Encrypted records that the caller has yet to send.
    pub(super) outgoing: BytesMut,
    /// The start of a handshake message that continues in the next record.
    partial_message: Vec<u8>,
    /// Number of records that have arrived since the last data.
    records_without_data: u32,
    /// The other end has requested a key update, which must precede our next data.
    owes_key_update: bool,
    has_received_close: bool,
    has_sent_close: bool,
    /// The error that has ended the session. Every later call returns it again.
    failure: Option<Error>,
}

/// The result of [`Session::decrypt`].
pub(super) struct Decrypted {
    /// Length of the data, which is at the start of the buffer.
    pub(super) data_bytes: usize,
    /// Position of the first byte that was not used. An incomplete record begins there.
    pub(super) unused_start: usize,
}

impl Session {
    pub(super) fn new(secrets: ExtractedSecrets, schedule: KeySchedule) -> Result<Self, Error> {
        let suite = match &schedule {
            KeySchedule::Client(connection) => connection.negotiated_cipher_suite(),
            KeySchedule::Server(connection) => connection.negotiated_cipher_suite(),
        };
        let max_records_per_key = match suite {
            SupportedCipherSuite::Tls12(suite) => suite.common.confidentiality_limit,
            SupportedCipherSuite::Tls13(suite) => suite.common.confidentiality_limit,
        };

        let version = suite.version().version;
        Ok(Self {
            schedule,
            version,
            receiver: Cipher::new(version, secrets.rx)?,
            sender: Cipher::new(version, secrets.tx)?,
            max_records_per_key,
            outgoing: BytesMut::new(),
            partial_message: Vec::new(),
            records_without_data: 0,
            owes_key_update: false,
            has_received_close: false,
            has_sent_close: false,
            failure: None,
        })
    }

    /// Whether the other end has announced the end of its data, with the alert `close_notify`.
    pub(super) fn has_received_close(&self) -> bool {
        self.has_received_close
    }

    /// Returns the error that has ended the session, if there was one.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Decrypts the whole records in `buffer[records_start..]`, and moves their data to the start of `buffer`.
    ///
    /// After an error, `outgoing` may contain an alert that tells the other end what went wrong.
    pub(super) fn decrypt(&mut self, buffer: &mut [u8], records_start: usize) -> Result<Decrypted, Error> {
        self.check()?;
        self.decrypt_records(buffer, records_start).inspect_err(|error| self.fail(error))
    }

    /// Encrypts `data` into `outgoing`.
    pub(super) fn encrypt(&mut self, data: &[u8]) -> Result<(), Error> {
        self.check()?;
        if self.has_sent_close {
            return Err(Error::General("the connection was shut down".to_owned()));
        }
        self.encrypt_records(data).inspect_err(|error| self.fail(error))
    }

    /// Adds the alert `close_notify` to `outgoing`, unless the session has ended already.
    pub(super) fn close(&mut self) {
        self.send_last_alert(WARNING, AlertDescription::CloseNotify);
    }

    fn decrypt_records(&mut self, buffer: &mut [u8], records_start: usize) -> Result<Decrypted, Error> {
        let mut data_end = 0;
        let mut record_start = records_start;

        // Records after `close_notify` must be ignored (RFC 8446, section 6.1).
        while !self.has_received_close
            && let Some(header) = Header::of_whole_record(&buffer[record_start..])?
        {
            let record_end = record_start + header.record_bytes();
            let plaintext = self.receiver.decrypt(header, &mut buffer[data_end..record_end])?;
            record_start = record_end;

            // No other record may come between the parts of a handshake message (RFC 8446, section 5.1).
            if plaintext.content_type != ContentType::Handshake && !self.partial_message.is_empty() {
                return Err(PeerMisbehaved::MessageInterleavedWithHandshakeMessage.into());
            }

            if plaintext.content_type == ContentType::ApplicationData && plaintext.length > 0 {
                data_end += plaintext.length;
                self.records_without_data = 0;
            } else {
                // `data_end` does not move, so the next record overwrites this content.
                let content = &buffer[data_end..data_end + plaintext.length];
                self.handle_record_without_data(plaintext.content_type, content)?;
            }
        }

        Ok(Decrypted { data_bytes: data_end, unused_start: record_start })
    }

    fn handle_record_without_data(&mut self, content_type: ContentType, content: &[u8]) -> Result<(), Error> {
        self.records_without_data += 1;
        if self.records_without_data > MAX_RECORDS_WITHOUT_DATA {
            return Err(PeerMisbehaved::TooManyEmptyFragments.into());
        }

        match content_type {
            ContentType::ApplicationData => Ok(()),
            _ if content.is_empty() => Err(InvalidMessage::InvalidEmptyPayload.into()),
            ContentType::Alert => self.handle_alert(content),
            ContentType::Handshake => self.handle_handshake_record(content),
            got_type => Err(Error::InappropriateMessage {
                expect_types: vec![ContentType::ApplicationData],
                got_type,
            }),
        }
    }

    fn handle_alert(&mut self, alert: &[u8]) -> Result<(), Error> {
        let &[level, description] = alert else {
            return Err(InvalidMessage::TrailingData("alert").into());
        };

        // TLS 1.2 continues after a warning. TLS 1.3 does so only after `user_canceled` (RFC 8446, section 6).
        match AlertDescription::from(description) {
            AlertDescription::CloseNotify => self.has_received_close = true,
            AlertDescription::UserCanceled if level == WARNING => {}
            _ if level == WARNING && !self.is_tls13() => {}
            description => return Err(Error::AlertReceived(description)),
        }
        Ok(())
    }

    /// Handles the messages that this record completes. A record may hold several messages, or a part of one.
    fn handle_handshake_record(&mut self, content: &[u8]) -> Result<(), Error> {
        let mut received = std::mem::take(&mut self.partial_message);
        received.extend_from_slice(content);

        let mut rest = received.as_slice();
        while let Some((header, after_header)) = rest.split_first_chunk::<MESSAGE_HEADER_BYTES>() {
            let [message_type, high, middle, low] = *header;
            let length = u32::from_be_bytes([0, high, middle, low]) as usize;
            if length > MAX_MESSAGE_BYTES {
                return Err(InvalidMessage::HandshakePayloadTooLarge.into());
            }
            let Some((body, after_message)) = after_header.split_at_checked(length) else { break };
            rest = after_message;

            // Whatever follows a key update must be encrypted with the new key (RFC 8446, section 5.1).
            let message_type = HandshakeType::from(message_type);
            if message_type == HandshakeType::KeyUpdate && !rest.is_empty() {
                return Err(PeerMisbehaved::KeyEpochWithPendingFragment.into());
            }
            self.handle_message(message_type, body)?;
        }

        self.partial_message = rest.to_vec();
        Ok(())
    }

    fn handle_message(&mut self, message_type: HandshakeType, body: &[u8]) -> Result<(), Error> {
        let is_tls13 = self.is_tls13();
        match (message_type, &mut self.schedule) {
            (HandshakeType::KeyUpdate, _) if is_tls13 => self.update_receiving_key(body),
            (HandshakeType::NewSessionTicket, KeySchedule::Client(connection)) if is_tls13 => {
                connection.handle_new_session_ticket(body)
            }
            // The server asks for a new handshake, which a client may ignore (RFC 5246, section 7.4.1.1).
            (HandshakeType::HelloRequest, KeySchedule::Client(_)) if !is_tls13 => Ok(()),
            (got_type, _) => Err(Error::InappropriateHandshakeMessage { expect_types: Vec::new(), got_type }),
        }
    }

    fn update_receiving_key(&mut self, key_update: &[u8]) -> Result<(), Error> {
        match key_update {
            [UPDATE_NOT_REQUESTED] => {}
            [UPDATE_REQUESTED] => self.owes_key_update = true,
            _ => return Err(InvalidMessage::InvalidKeyUpdate.into()),
        }

        let secrets = match &mut self.schedule {
            KeySchedule::Client(connection) => connection.update_rx_secret()?,
            KeySchedule::Server(connection) => connection.update_rx_secret()?,
        };
        self.receiver = Cipher::new(self.version, secrets)?;
        Ok(())
    }

    fn encrypt_records(&mut self, data: &[u8]) -> Result<(), Error> {
        for part in data.chunks(MAX_PLAINTEXT_BYTES) {
            // The last record that a key may encrypt is kept for the key update.
            let is_key_used_up = self.sender.record_count() + 1 >= self.max_records_per_key;
            if is_key_used_up || self.owes_key_update {
                self.update_sending_key()?;
            }
            self.sender.encrypt(ContentType::ApplicationData, part, &mut self.outgoing)?;
        }
        Ok(())
    }

    fn update_sending_key(&mut self) -> Result<(), Error> {
        // TLS 1.2 has no key updates, so its connections end here. Only clients use it, and they send only requests.
        if !self.is_tls13() {
            return Err(Error::EncryptError);
        }

        let key_update = [u8::from(HandshakeType::KeyUpdate), 0, 0, 1, UPDATE_NOT_REQUESTED];
        self.sender.encrypt(ContentType::Handshake, &key_update, &mut self.outgoing)?;

        let secrets = match &mut self.schedule {
            KeySchedule::Client(connection) => connection.update_tx_secret()?,
            KeySchedule::Server(connection) => connection.update_tx_secret()?,
        };
        self.sender = Cipher::new(self.version, secrets)?;
        self.owes_key_update = false;
        Ok(())
    }

    /// Ends the session, and adds the alert that explains `error` to `outgoing`.
    fn fail(&mut self, error: &Error) {
        if let Some(description) = alert_for(error) {
            self.send_last_alert(FATAL, description);
        }
        self.failure = Some(error.clone());
    }

    fn send_last_alert(&mut self, level: u8, description: AlertDescription) {
        if self.has_sent_close || self.failure.is_some() {
            return;
        }
        self.has_sent_close = true;

        // A failure is ignored: without the alert, the other end still sees that the connection closes.
        self.sender.encrypt(ContentType::Alert, &[level, description.into()], &mut self.outgoing).ok();
    }

    fn is_tls13(&self) -> bool {
        self.version == ProtocolVersion::TLSv1_3
    }
}

/// Returns the alert that reports `error` (RFC 8446, section 6.2). An alert is never answered with another alert.
fn alert_for(error: &Error) -> Option<AlertDescription> {
    Some(match error {
        Error::AlertReceived(_) => return None,
        Error::DecryptError => AlertDescription::BadRecordMac,
        Error::PeerSentOversizedRecord => AlertDescription::RecordOverflow,
        Error::InvalidMessage(InvalidMessage::InvalidKeyUpdate) => AlertDescription::IllegalParameter,
        Error::InvalidMessage(_) => AlertDescription::DecodeError,
        Error::InappropriateMessage { .. }
        | Error::InappropriateHandshakeMessage { .. }
        | Error::PeerMisbehaved(_) => AlertDescription::UnexpectedMessage,
        _ => AlertDescription::InternalError,
    })
}
