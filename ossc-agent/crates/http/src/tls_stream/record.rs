//! The header of a TLS record.
//!
//! TLS sends everything in *records*. Each begins with a header of five bytes: the content type, a protocol version,
//! and the length of the payload that follows (RFC 8446, section 5.1).

use rustls::{ContentType, Error, InvalidMessage, ProtocolVersion};

/// Length of a header.
pub(super) const HEADER_BYTES: usize = 5;
/// Most plaintext that one record may carry (RFC 8446, section 5.1).
pub(super) const MAX_PLAINTEXT_BYTES: usize = 16 << 10;
/// Longest payload: the plaintext, and up to 2048 bytes that encryption adds (RFC 5246, section 6.2.3).
const MAX_PAYLOAD_BYTES: usize = MAX_PLAINTEXT_BYTES + 2048;
/// Length of the longest record.
pub(super) const MAX_RECORD_BYTES: usize = HEADER_BYTES + MAX_PAYLOAD_BYTES;

/// The header of a record.
#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    pub(super) content_type: ContentType,
    pub(super) version: ProtocolVersion,
    payload_bytes: u16,
}

impl Header {
    /// Returns the header for a record that we send. TLS 1.3 also writes the version number of TLS 1.2 there.
    pub(super) fn new(content_type: ContentType, payload_bytes: usize) -> Result<Self, Error> {
        let payload_bytes = u16::try_from(payload_bytes).map_err(|_| Error::EncryptError)?;
        Ok(Self { content_type, version: ProtocolVersion::TLSv1_2, payload_bytes })
    }

    /// Parses the header at the start of `bytes`. Returns `None` if the header has not arrived completely.
    pub(super) fn parse(bytes: &[u8]) -> Result<Option<Self>, Error> {
        let Some(&[content_type, major, minor, high, low]) = bytes.first_chunk() else { return Ok(None) };

        // This is also how a response in plain HTTP is recognized.
        let content_type = ContentType::from(content_type);
        if matches!(content_type, ContentType::Unknown(_)) {
            return Err(InvalidMessage::InvalidContentType.into());
        }

        let payload_bytes = u16::from_be_bytes([high, low]);
        if usize::from(payload_bytes) > MAX_PAYLOAD_BYTES {
            return Err(Error::PeerSentOversizedRecord);
        }

        let version = ProtocolVersion::from(u16::from_be_bytes([major, minor]));
        Ok(Some(Self { content_type, version, payload_bytes }))
    }

    /// Parses the header at the start of `bytes`. Returns `None` unless the whole record has arrived.
    pub(super) fn of_whole_record(bytes: &[u8]) -> Result<Option<Self>, Error> {
        Ok(Self::parse(bytes)?.filter(|header| header.record_bytes() <= bytes.len()))
    }

    /// Length of the payload.
    pub(super) fn payload_bytes(self) -> usize {
        usize::from(self.payload_bytes)
    }

    /// Length of the record, with its header.
    pub(super) fn record_bytes(self) -> usize {
        HEADER_BYTES + self.payload_bytes()
    }

    pub(super) fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let [major, minor] = u16::from(self.version).to_be_bytes();
        let [high, low] = self.payload_bytes.to_be_bytes();
        [u8::from(self.content_type), major, minor, high, low]
    }
}
