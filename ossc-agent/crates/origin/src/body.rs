//! The bytes of a range of an object, lent to the consumer piece by piece.

use super::error::Error;
use super::http_body::HttpBody;
use super::sink::Sink;
use super::sources::directory::FileBody;
use ossc_base::{Digest, TcpSample};

/// A range while it is received. An error is final. If a future is dropped, no byte is lost: the next call continues.
#[derive(Debug)]
pub struct Body<'a>(pub(super) Transport<'a>);

#[derive(Debug)]
pub(super) enum Transport<'a> {
    Http(HttpBody<'a>),
    File(FileBody),
}

/// Evaluates the same call for either transport.
macro_rules! of_either {
    ($transport:expr, $body:ident => $call:expr) => {
        match $transport {
            Transport::Http($body) => $call,
            Transport::File($body) => $call,
        }
    };
}

impl Body<'_> {
    /// Whether another request would tell nothing more about the digest of the object.
    #[must_use]
    pub fn has_checksums(&self) -> bool {
        !matches!(&self.0, Transport::Http(body) if !body.has_checksums())
    }

    /// Digest of the whole object, if the response had it.
    #[must_use]
    pub fn object_digest(&self) -> Option<&Digest> {
        let Transport::Http(body) = &self.0 else { return None };
        body.object_digest()
    }

    /// The next bytes, lent from a buffer: at least one and at most `max`. None at the end of the range.
    pub async fn next(&mut self, max: usize) -> Result<Option<&[u8]>, Error> {
        of_either!(&mut self.0, body => body.next(max).await)
    }

    /// Waits for the bytes that `next` returns for the same `max`; `next` then returns at once.
    pub async fn fill(&mut self, max: usize) -> Result<(), Error> {
        match &mut self.0 {
            Transport::Http(body) => body.fill(max).await,
            Transport::File(body) => body.fill().await,
        }
    }

    /// Waits for the first of these bytes, and receives those at hand. A consumer that takes them at once holds no buffer while it waits.
    pub async fn fill_some(&mut self, max: usize) -> Result<(), Error> {
        match &mut self.0 {
            Transport::Http(body) => body.fill_some(max).await,
            Transport::File(body) => body.fill().await,
        }
    }

    /// Announces that no call will ask for more bytes at once, so that a small buffer may do.
    pub fn limit_pieces(&mut self, bytes: usize) {
        of_either!(&mut self.0, body => body.limit_pieces(bytes));
    }

    /// Whether [`Self::receive_into`] is possible.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        matches!(&self.0, Transport::Http(body) if body.is_plain())
    }

    /// Has `sink` take the next bytes: at least one and at most `max`, as many as arrive soon. 0 at the end of the range. Only for
    /// a body that [`Self::is_plain`], and not while [`Self::received`] returns bytes.
    pub async fn receive_into(&mut self, sink: &mut impl Sink, max: usize) -> Result<usize, Error> {
        match &mut self.0 {
            Transport::Http(body) => body.receive_into(sink, max).await,
            Transport::File(_) => Err(Error::protocol("a file", "it has no socket")),
        }
    }

    /// Number of bytes that have arrived and were not lent yet.
    #[must_use]
    pub fn buffered(&self) -> usize {
        let Transport::Http(body) = &self.0 else { return self.received().len() };
        body.buffered()
    }

    /// Bytes that [`Self::fill`] has received and [`Self::next`] has not lent yet.
    #[must_use]
    pub fn received(&self) -> &[u8] {
        of_either!(&self.0, body => body.received())
    }

    /// What TCP has received since the last sample of the connection. `None` after the end of the body.
    pub fn tcp_sample(&mut self) -> Option<TcpSample> {
        let Transport::Http(body) = &mut self.0 else { return None };
        body.tcp_sample()
    }
}
