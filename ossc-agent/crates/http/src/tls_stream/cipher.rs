//! Encryption and decryption of single TLS records.
//!
//! rustls derives the keys, and ring implements the ciphers. This module only lays out the records, as RFC 8446
//! (section 5.2), RFC 5288 (section 3) and RFC 7905 (section 2) prescribe:
//!
//! ```text
//! TLS 1.3             | header | data, content type, padding of zeros | tag |
//! TLS 1.2, AES-GCM    | header | last 8 bytes of the nonce | data     | tag |
//! TLS 1.2, ChaCha20   | header | data                                 | tag |
//! ```
//!
//! The tag authenticates the header, the data, and the record's position in the stream, its *sequence number*.

use aws_lc_rs::aead::{
    AES_128_GCM, AES_256_GCM, Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey,
};
use bytes::{BufMut as _, BytesMut};
use rustls::crypto::cipher::{self, Iv, make_tls12_aad};
use rustls::{ConnectionTrafficSecrets, ContentType, Error, InvalidMessage, PeerMisbehaved, ProtocolVersion};

use super::record::{HEADER_BYTES, Header, MAX_PLAINTEXT_BYTES};

/// Length of the authentication tag, for all three ciphers.
const TAG_BYTES: usize = 16;
/// Length of the part of the nonce that TLS 1.2 sends in each record of AES-GCM.
const EXPLICIT_NONCE_BYTES: usize = 8;

/// The key and the sequence number for one direction of a connection.
pub(super) struct Cipher {
    key: LessSafeKey,
    iv: Iv,
    layout: Layout,
    /// Sequence number of the next record.
    sequence: u64,
}

/// The layouts of an encrypted record, which the module's documentation shows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    Tls13,
    Tls12Gcm,
    Tls12ChaCha,
}

/// A record that was decrypted and authenticated.
pub(super) struct Plaintext {
    pub(super) content_type: ContentType,
    pub(super) length: usize,
}

impl Cipher {
    /// Creates the cipher from a sequence number and secrets, as rustls returns them.
    pub(super) fn new(
        version: ProtocolVersion,
        (sequence, secrets): (u64, ConnectionTrafficSecrets),
    ) -> Result<Self, Error> {
        let unsupported = || Error::General("the negotiated cipher is not supported".to_owned());
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&CHACHA20_POLY1305, key, iv),
            _ => return Err(unsupported()),
        };

        let layout = match version {
            ProtocolVersion::TLSv1_3 => Layout::Tls13,
            ProtocolVersion::TLSv1_2 if algorithm == &CHACHA20_POLY1305 => Layout::Tls12ChaCha,
            ProtocolVersion::TLSv1_2 => Layout::Tls12Gcm,
            _ => return Err(unsupported()),
        };

        let key = UnboundKey::new(algorithm, key.as_ref()).map_err(|_| unsupported())?;
        Ok(Self { key: LessSafeKey::new(key), iv, layout, sequence })
    }

    /// Number of records that this key has protected.
    pub(super) fn record_count(&self) -> u64 {
        self.sequence
    }

    /// Appends one encrypted record to `outgoing`. `data` must not be longer than [`MAX_PLAINTEXT_BYTES`].
    pub(super) fn encrypt(
        &mut self,
        content_type: ContentType,
        data: &[u8],
        outgoing: &mut BytesMut,
    ) -> Result<(), Error> {
        let sequence = self.next_sequence().ok_or(Error::EncryptError)?;
        let nonce = self.nonce(sequence);

        // TLS 1.3 hides the content type: it encrypts the type with the data, and calls every record application data.
        let header = match self.layout {
            Layout::Tls13 => Header::new(ContentType::ApplicationData, data.len() + 1 + TAG_BYTES)?,
            Layout::Tls12Gcm => Header::new(content_type, EXPLICIT_NONCE_BYTES + data.len() + TAG_BYTES)?,
            Layout::Tls12ChaCha => Header::new(content_type, data.len() + TAG_BYTES)?,
        };
        let record_start = outgoing.len();
        outgoing.reserve(header.record_bytes());
        outgoing.put_slice(&header.to_bytes());
        if self.layout == Layout::Tls12Gcm {
            outgoing.put_slice(&nonce[NONCE_LEN - EXPLICIT_NONCE_BYTES..]);
        }

        let data_start = outgoing.len();
        outgoing.put_slice(data);
        if self.layout == Layout::Tls13 {
            outgoing.put_u8(content_type.into());
        }

        let nonce = Nonce::assume_unique_for_key(nonce);
        let associated = self.associated_data(header, sequence, data.len());
        let Ok(tag) = self.key.seal_in_place_separate_tag(nonce, associated, &mut outgoing[data_start..])
        else {
            // The data was not encrypted, so it must not be sent.
            outgoing.truncate(record_start);
            return Err(Error::EncryptError);
        };
        outgoing.put_slice(tag.as_ref());
        Ok(())
    }

    /// Decrypts the record with which `buffer` ends, and writes the plaintext to the start of `buffer`.
    ///
    /// The cipher reads and writes each byte once in any case, so moving the plaintext costs nothing. In this way the
    /// data of several records becomes contiguous without a copy.
    pub(super) fn decrypt(&mut self, header: Header, buffer: &mut [u8]) -> Result<Plaintext, Error> {
        let sequence = self.next_sequence().ok_or(Error::DecryptError)?;
        let mut nonce = self.nonce(sequence);

        let record_start = buffer.len().checked_sub(header.record_bytes()).ok_or(Error::DecryptError)?;
        let mut ciphertext_start = record_start + HEADER_BYTES;
        if self.layout == Layout::Tls12Gcm {
            // The sender is free to choose this part of the nonce.
            let explicit = buffer[ciphertext_start..].first_chunk::<EXPLICIT_NONCE_BYTES>();
            nonce[NONCE_LEN - EXPLICIT_NONCE_BYTES..].copy_from_slice(explicit.ok_or(Error::DecryptError)?);
            ciphertext_start += EXPLICIT_NONCE_BYTES;
        }

        let length = buffer.len().checked_sub(ciphertext_start + TAG_BYTES).ok_or(Error::DecryptError)?;
        let nonce = Nonce::assume_unique_for_key(nonce);
        let associated = self.associated_data(header, sequence, length);
        let decrypted = self
            .key
            .open_within(nonce, associated, buffer, ciphertext_start..)
            .map_err(|_| Error::DecryptError)?;

        if self.layout == Layout::Tls13 {
            return parse_inner_plaintext(header, decrypted);
        }
        if length > MAX_PLAINTEXT_BYTES {
            return Err(Error::PeerSentOversizedRecord);
        }
        Ok(Plaintext { content_type: header.content_type, length })
    }

    /// Takes the next sequence number. Returns `None` instead of wrapping around, which would repeat a nonce.
    fn next_sequence(&mut self) -> Option<u64> {
        let sequence = self.sequence;
        self.sequence = sequence.checked_add(1)?;
        Some(sequence)
    }

    fn nonce(&self, sequence: u64) -> [u8; NONCE_LEN] {
        cipher::Nonce::new(&self.iv, sequence).0
    }

    /// Returns what the tag authenticates besides the encrypted bytes.
    fn associated_data(&self, header: Header, sequence: u64, data_bytes: usize) -> Aad<AssociatedData> {
        Aad::from(match self.layout {
            Layout::Tls13 => AssociatedData::Tls13(header.to_bytes()),
            Layout::Tls12Gcm | Layout::Tls12ChaCha => AssociatedData::Tls12(make_tls12_aad(
                sequence,
                header.content_type,
                header.version,
                data_bytes,
            )),
        })
    }
}

/// The bytes that are authenticated but not encrypted.
enum AssociatedData {
    /// The header.
    Tls13([u8; HEADER_BYTES]),
    /// The sequence number, and the header that the record would have without encryption.
    Tls12([u8; 8 + HEADER_BYTES]),
}

impl AsRef<[u8]> for AssociatedData {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Tls13(bytes) => bytes,
            Self::Tls12(bytes) => bytes,
        }
    }
}

/// Finds the content type and the end of the data in a decrypted record of TLS 1.3 (RFC 8446, section 5.4).
fn parse_inner_plaintext(header: Header, decrypted: &[u8]) -> Result<Plaintext, Error> {
    if header.content_type != ContentType::ApplicationData {
        return Err(InvalidMessage::InvalidContentType.into());
    }
    if decrypted.len() > MAX_PLAINTEXT_BYTES + 1 {
        return Err(Error::PeerSentOversizedRecord);
    }

    // The content type is the last byte that is not zero. The zeros after it are padding.
    let length =
        decrypted.iter().rposition(|byte| *byte != 0).ok_or(PeerMisbehaved::IllegalTlsInnerPlaintext)?;
    Ok(Plaintext { content_type: ContentType::from(decrypted[length]), length })
}
