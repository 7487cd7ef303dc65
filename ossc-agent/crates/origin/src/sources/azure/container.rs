//! A container of Azure Blob Storage: its listing, and the properties of its blobs.

use std::sync::Arc;

use hyper::Method;

use super::signer::AzureSigner;
use super::{PROVIDER, page};
use crate::config::Config;
use crate::endpoint::{AddressingStyle, Endpoint};
use crate::error::Error;
use crate::http_source::HttpSource;
use crate::list::choose::Selection;
use crate::list::listed::ListedObject;
use crate::list::patterns::ObjectFilter;
use crate::session::Session;
use crate::source::Source;
use crate::sources::bucket::head;
use crate::sources::bucket::listing::{self, Bucket};
use crate::sources::bucket::page::{Cursor, Page, Paging};
use ossc_base::Object;
use ossc_http::authority::Authority;
use ossc_http::request_observer::RequestObserver;
use ossc_http::{BoxFuture, uri};

#[derive(Debug, Clone)]
struct Container(Arc<Session>);

pub(super) fn open(config: &Config, observer: Arc<RequestObserver>) -> Result<Source, Error> {
    let (server, base) = uri::split_address(&config.endpoint);
    let server = Authority::parse(server).map_err(|reason| Error::setting("endpoint", server, reason))?;
    let name = config.bucket.split('@').next().unwrap_or_default();
    let mut endpoint = Endpoint::new(&PROVIDER, server, &config.bucket, AddressingStyle::Cname, None);
    endpoint.base = format!("{}/{name}", uri::path(base));
    let session = config.session(endpoint, AzureSigner(name.to_owned()), observer)?;
    Ok(Source::Http(Box::new(Container(session.into()))))
}

impl HttpSource for Container {
    fn session(&self) -> &Session {
        &self.0
    }

    fn list<'a>(&'a self, filter: &'a ObjectFilter) -> BoxFuture<'a, Result<Selection, Error>> {
        Box::pin(listing::list(self, filter))
    }

    fn head<'a>(&'a self, object: &'a Object) -> BoxFuture<'a, Result<Object, Error>> {
        Box::pin(async { Ok(self.stat(&object.key).await?.object) })
    }
}

impl Bucket for Container {
    const PAGING: Paging = Paging::Encoded;

    async fn stat(&self, key: &str) -> Result<ListedObject, Error> {
        let response = self.0.request(Method::HEAD, key, &[], &[]).await?;
        let header = |name| response.header(name).unwrap_or_default();
        let mut found = head::parse(&self.0, key, &response)?;
        found.object.digest = page::md5(header("x-ms-blob-type"), header("content-md5"));
        Ok(found)
    }

    async fn page(&self, prefix: &str, cursor: Option<&Cursor>) -> Result<Page, Error> {
        let mut query = vec![("restype", "container"), ("comp", "list"), ("include", "metadata")];
        query.extend((!prefix.is_empty()).then_some(("prefix", prefix)));
        if let Some(Cursor::Token(marker)) = cursor {
            query.push(("marker", marker));
        }
        let response = self.0.request(Method::GET, "", &query, &[]).await?;
        page::parse(&response.body, prefix).map_err(|reason| self.0.bad_listing(prefix, &reason))
    }
}
