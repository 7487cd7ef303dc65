//! Defines what the download needs from a connection and from the body of a response.
//!
//! The module `worker` downloads blocks through these two traits, so tests can run it against a scripted source.
//! [`Connection`] is implemented for connections to an origin. [`Body`] is implemented for the responses of origins and
//! of peers.
//!
//! The implementations at the end of this file only forward. There, `Self::name` is the type's own method of that name,
//! and not a recursive call.

use std::sync::Arc;

use super::error::RequestError;
use ossc_base::{ByteRange, Digest, Object, Priority, TcpSample};
use ossc_origin::{Archive, DialStats, OtherDials, Sink, Xet};

/// One connection, owned by one task.
pub(super) trait Connection {
    /// Body of a response, which borrows the connection.
    type Body<'a>: Body
    where
        Self: 'a;

    /// Sets the priority of the next GETs, and the number of the try, counted from 1. Both are used only for logs.
    fn set_purpose(&mut self, _priority: Priority, _attempt: u32) {}

    /// Lets the next GET succeed even if the server ignores the range and sends the whole object.
    ///
    /// The bytes before the range are then discarded. The range must reach the end of the object.
    fn accept_whole_object(&mut self) {}

    /// The client for Hugging Face's Xet storage, if the object can be fetched from there. See
    /// [`ossc_origin::Connection::xet`].
    fn xet(&self, _object: &Object) -> Option<Arc<Xet>> {
        None
    }

    /// Lets the next GET fetch a term of Xet. See [`ossc_origin::Connection::accept_term`].
    fn accept_term(&mut self) {}

    /// Opens the connection in advance, for a later request for this object. Returns whether the connection is open.
    async fn open(&mut self, _object: &Object) -> bool {
        false
    }

    /// Gives the idle socket to other requests if new connections are hard to open. Returns whether it did so.
    ///
    /// See [`ossc_origin::Connection::release_if_scarce`].
    fn release_if_scarce(&mut self, _others: OtherDials) -> bool {
        false
    }

    /// Statistics of all attempts to connect to the origin of an object.
    fn dial_stats(&self, _object: &Object) -> Option<DialStats> {
        None
    }

    /// Sends a ranged GET once. Returns when the head of the response has arrived and matches the request.
    async fn get<'a>(&'a mut self, object: &Object, range: ByteRange)
    -> Result<Self::Body<'a>, RequestError>;

    /// Asks for the checksum of the whole object. Returns `None` if the origin has none. By default, the checksum is
    /// taken from the response for the object's first byte.
    async fn object_digest(&mut self, object: &Object) -> Result<Option<Digest>, RequestError> {
        Ok(self.get(object, ByteRange::new(0, 1)).await?.object_digest().cloned())
    }

    /// Asks for the checksum like [`Self::object_digest`], and also for the sizes of the object's upload parts.
    ///
    /// The checksum of a multipart upload depends on these sizes. Asking for them may take one request for each part.
    async fn exact_digest(&mut self, object: &Object) -> Result<Option<Digest>, RequestError> {
        self.object_digest(object).await
    }

    /// The tar archive that contains this object, if the object can be verified only through the archive's digest.
    fn archive_of(&self, _object: &Object) -> Option<Arc<Archive>> {
        None
    }

    /// Whether the response for a range of this object lacks the checksum, so that [`Self::object_digest`] must ask
    /// for it separately.
    fn needs_digest_request(&self, _object: &Object) -> bool {
        false
    }
}

/// Body of a response while it is received.
///
/// The bytes can be taken in two ways. `fill` collects them in a buffer, and `next` returns them from there. For an
/// unencrypted body, `receive_into` writes them straight to their destination.
pub(super) trait Body {
    /// Checksum of the whole object, if the response contains it.
    fn object_digest(&self) -> Option<&Digest> {
        None
    }

    /// Whether the origin includes the object's checksum in this kind of response. If it does and `object_digest` is
    /// `None`, a separate request would find no checksum either.
    fn has_checksums(&self) -> bool {
        false
    }

    /// Whether the body has ended without an error. If the response is a term, the body may end before the end of the
    /// range.
    fn is_finished(&self) -> bool {
        false
    }

    /// The kernel's statistics about what TCP has received on the connection since the previous call.
    fn tcp_sample(&mut self) -> Option<TcpSample> {
        None
    }

    /// Limits the receive window of the connection to `bytes`, or removes the limit.
    fn limit_window(&mut self, _bytes: Option<u32>) {}

    /// Promises that no later call asks for more than `bytes` at once, so that the body may use a smaller buffer.
    fn limit_pieces(&mut self, _bytes: usize) {}

    /// Like `fill`, but may return as soon as at least one byte has arrived.
    async fn fill_some(&mut self, max: usize) -> Result<(), RequestError> {
        self.fill(max).await
    }

    /// Waits until `next` can return `max` bytes at once. The future may be dropped, and the method called again.
    async fn fill(&mut self, max: usize) -> Result<(), RequestError>;

    /// Number of bytes that have arrived for the current call of `fill`.
    fn buffered(&self) -> usize;

    /// Bytes that `fill` has received and `next` has not returned yet.
    fn received(&self) -> &[u8];

    /// Whether the body is not encrypted, so that the kernel can write it into a file.
    fn is_plain(&self) -> bool;

    /// Puts the next bytes of an unencrypted body into `sink`, and returns their number. The number is from 1 to
    /// `max`, or 0 after the end of the range. The future may be dropped, and the method called again.
    async fn receive_into(&mut self, sink: &mut impl Sink, max: usize) -> Result<usize, RequestError>;

    /// The next bytes, at least one and at most `max`; `None` after the end of the range.
    async fn next(&mut self, max: usize) -> Result<Option<&[u8]>, RequestError>;
}

impl Connection for ossc_origin::Connection {
    type Body<'a> = ossc_origin::Body<'a>;

    fn set_purpose(&mut self, priority: Priority, attempt: u32) {
        Self::set_audit_context(self, priority, attempt);
    }

    fn accept_whole_object(&mut self) {
        Self::accept_whole_object(self);
    }

    fn xet(&self, object: &Object) -> Option<Arc<Xet>> {
        Self::xet(self, object)
    }

    fn accept_term(&mut self) {
        Self::accept_term(self);
    }

    async fn open(&mut self, object: &Object) -> bool {
        Self::open(self, object).await
    }

    fn release_if_scarce(&mut self, others: OtherDials) -> bool {
        Self::release_if_scarce(self, others)
    }

    fn dial_stats(&self, object: &Object) -> Option<DialStats> {
        Self::dial_stats(self, object)
    }

    async fn get<'a>(
        &'a mut self,
        object: &Object,
        range: ByteRange,
    ) -> Result<Self::Body<'a>, RequestError> {
        Ok(Self::get(self, object, range).await?)
    }

    async fn object_digest(&mut self, object: &Object) -> Result<Option<Digest>, RequestError> {
        Ok(Self::object_digest(self, object).await?)
    }

    async fn exact_digest(&mut self, object: &Object) -> Result<Option<Digest>, RequestError> {
        Ok(Self::exact_digest(self, object).await?)
    }

    fn archive_of(&self, object: &Object) -> Option<Arc<Archive>> {
        Self::archive_of(self, object)
    }

    fn needs_digest_request(&self, object: &Object) -> bool {
        Self::needs_digest_request(self, object)
    }
}

impl Body for ossc_origin::Body<'_> {
    fn object_digest(&self) -> Option<&Digest> {
        Self::object_digest(self)
    }

    fn has_checksums(&self) -> bool {
        Self::has_checksums(self)
    }

    fn is_finished(&self) -> bool {
        Self::is_finished(self)
    }

    fn tcp_sample(&mut self) -> Option<TcpSample> {
        Self::tcp_sample(self)
    }

    fn limit_window(&mut self, bytes: Option<u32>) {
        Self::limit_window(self, bytes);
    }

    fn limit_pieces(&mut self, bytes: usize) {
        Self::limit_pieces(self, bytes);
    }

    async fn fill_some(&mut self, max: usize) -> Result<(), RequestError> {
        Ok(Self::fill_some(self, max).await?)
    }

    async fn fill(&mut self, max: usize) -> Result<(), RequestError> {
        Ok(Self::fill(self, max).await?)
    }

    fn buffered(&self) -> usize {
        Self::buffered(self)
    }

    fn received(&self) -> &[u8] {
        Self::received(self)
    }

    fn is_plain(&self) -> bool {
        Self::is_plain(self)
    }

    async fn receive_into(&mut self, sink: &mut impl Sink, max: usize) -> Result<usize, RequestError> {
        Ok(Self::receive_into(self, sink, max).await?)
    }

    async fn next(&mut self, max: usize) -> Result<Option<&[u8]>, RequestError> {
        Ok(Self::next(self, max).await?)
    }
}

impl Body for ossc_peer::BlockBody {
    async fn fill(&mut self, max: usize) -> Result<(), RequestError> {
        Ok(Self::fill(self, max).await?)
    }

    fn buffered(&self) -> usize {
        Self::received(self).len()
    }

    fn received(&self) -> &[u8] {
        Self::received(self)
    }

    fn is_plain(&self) -> bool {
        Self::is_plain(self)
    }

    async fn receive_into(&mut self, sink: &mut impl Sink, max: usize) -> Result<usize, RequestError> {
        Ok(Self::receive_into(self, sink, max).await?)
    }

    async fn next(&mut self, max: usize) -> Result<Option<&[u8]>, RequestError> {
        Ok(Self::next(self, max).await?)
    }
}
