//! Requests a range of a Hugging Face file, either uncompressed or from Xet.
//!
//! The hub offers two ways to download a file. Plain HTTP serves any range uncompressed, and [Xet](crate::xet) serves
//! the file as a series of terms.
//!
//! A compressed term saves bytes on the network, but can only be read from its start. So plain HTTP is the default, and
//! Xet is used in two cases: the caller accepts a term, or the hub refuses plain HTTP for the file.

use std::sync::Arc;

use super::signed_head::{Form, SignedHead};
use super::{Connection, Received, Socket};
use crate::body::TermReader;
use crate::error::{Error, ErrorResponse, Result, ServiceError};
use crate::http_source::HttpSource;
use crate::located::source_of;
use crate::session::Session;
use crate::xet::decoder::Decoder;
use crate::xet::{Term, Xet};
use ossc_base::{ByteRange, Object};

/// Maximum number of attempts for a range before Xet is treated as failed.
///
/// If a request stalls, the caller abandons the request and tries again, and this module never sees an error. A growing
/// number of attempts is therefore the only sign that Xet's server does not respond.
const MAX_ATTEMPTS: u32 = 2;

impl Connection {
    /// Returns the Xet storage that may hold this object. The result is `None` until the hub has reported that at least
    /// one file of the repository is in Xet.
    #[must_use]
    pub fn xet(&self, object: &Object) -> Option<Arc<Xet>> {
        source_of(&self.sources, object).ok()?.source.http()?.xet(object)
    }

    /// Allows the next request to use Xet, if a compressed term begins within the requested range.
    ///
    /// The response may then cover only the first part of the range:
    ///
    /// - If the range starts before the term, the response ends where the term begins.
    /// - If the range starts with the term, the response ends at the latest where the term ends.
    pub fn accept_term(&mut self) {
        self.accepts_term = true;
    }

    /// Requests `range`, with plain HTTP or from Xet. If a Xet term begins or ends inside the range, the response may
    /// cover only the range's first part.
    pub(super) async fn request(
        &mut self,
        source: &dyn HttpSource,
        target: &str,
        object: &Object,
        mut range: ByteRange,
    ) -> Result<Received> {
        let session = source.session();
        let accepts_term = std::mem::take(&mut self.accepts_term);
        let xet = source.xet(object);

        if let Some(xet) = &xet
            && xet.is_required(object)
        {
            return self.request_required(session, xet, object, range).await;
        }

        // Use Xet only if the caller allows it, and if a term that is worth a request begins within the range.
        if accepts_term
            && let Some(xet) = xet
            && let Some((term, term_range)) = xet.compressed_term(object, range)
        {
            // The caller reports the number of each attempt for the audit log. Reuse that number to notice stalls.
            let (_priority, attempt) = self.audit_context;
            if attempt > MAX_ATTEMPTS {
                // This makes all requests use plain HTTP for a while.
                xet.on_failure(&object.key, &xet.invalid(object, "requests for a term keep failing"));
            } else if term_range.start() > range.start() {
                // Request only the bytes before the term, with plain HTTP.
                range = range.clip(term_range.start());
            } else {
                // The range begins with the term. If the request to Xet fails, continue with plain HTTP below.
                match Box::pin(self.request_term(session, &xet, object, range, &term)).await {
                    Ok(received) => return Ok(received),
                    Err(error) => xet.on_failure(&object.key, &error),
                }
            }
        }

        self.select_socket(Socket::Plain);
        let result = self.request_plain(source, target, object, range).await;

        // The hub may have said only now that the file is in Xet.
        let Some(xet) = source.xet(object) else { return result };
        match result {
            Ok(received) => {
                xet.on_plain_served(object);
                Ok(received)
            }
            // With status 400, the hub refuses a file that is too large for plain HTTP.
            Err(Error::Service(mut refusal)) if refusal.status == 400 => {
                if xet.on_plain_refused(object) {
                    return self.request_required(session, &xet, object, range).await;
                }
                refusal.is_outage = true;
                Err(Error::Service(refusal))
            }
            Err(error) => Err(error),
        }
    }

    /// Requests the part of `range` that lies in the range's first term. This is for a file that can be read only from
    /// Xet, so there is no fallback to plain HTTP.
    async fn request_required(
        &mut self,
        session: &Session,
        xet: &Arc<Xet>,
        object: &Object,
        range: ByteRange,
    ) -> Result<Received> {
        let request = async {
            xet.rate_limit.wait().await;
            let term = xet.term_at(object, range.start()).await?;
            self.request_term(session, xet, object, range, &term).await
        };
        Box::pin(request).await.inspect_err(|error| xet.on_failure(&object.key, error))
    }

    /// Requests a whole term, even if `range` needs only a part of it. The term's address is presigned for one exact
    /// byte range, and the protocol requires a request for exactly that range.
    ///
    /// If `range` ends before the term does, the connection is closed once the end of `range` has arrived.
    async fn request_term(
        &mut self,
        session: &Session,
        xet: &Arc<Xet>,
        object: &Object,
        range: ByteRange,
        term: &Term,
    ) -> Result<Received> {
        self.select_socket(Socket::Terms);
        let target = session.object_url(&object.key);
        let range = range.clip(term.in_file.end());
        let form = Form { is_whole: false, headers: &[] };
        let route = Some(Arc::clone(&term.address));
        // The term's address is presigned, so the request needs no credentials.
        let credentials = None;
        let head = SignedHead::new(session, &target, object, credentials, route, form)?;
        let request = self.signed_head.insert(head).request(term.in_xorb);

        let mut response =
            self.exchange(session, &target, &request, self.request_info(object, range)).await?;
        let status = response.head.status;
        response.observed.on_response(status, response.head.request_id());

        let error = if matches!(status, 429 | 500..) {
            let header = |name: &str| response.head.header(name);
            let refusal = ErrorResponse::from_headers(session.endpoint.provider, status, header, None, &[]);
            Error::Service(Box::new(ServiceError::new("GET", &target, &refusal)))
        } else if !response.head.is_xorb_range(term.in_xorb) {
            let host = &term.address.server.host;
            xet.invalid(object, &format!("status {status} from {host}, without the requested chunks"))
        } else {
            let decoder = Decoder::new(term, range.start());
            let term = Some(Box::new(TermReader { decoder, xet: Arc::clone(xet), key: object.key.clone() }));
            // Tell the caller that another request would reveal no further checksum of the file.
            return Ok(Received { response, length: range.len(), digest: None, has_checksums: true, term });
        };
        Err(response.observed.fail(error))
    }

    /// Makes `idle` and `server` refer to the socket for this kind of request: Xet terms or plain HTTP.
    ///
    /// The two kinds of request alternate and go to different servers, so each kind keeps its own socket.
    fn select_socket(&mut self, socket: Socket) {
        if self.socket != socket {
            self.socket = socket;
            std::mem::swap(&mut self.idle, &mut self.other_idle);
            std::mem::swap(&mut self.server, &mut self.other_server);
        }
    }
}
