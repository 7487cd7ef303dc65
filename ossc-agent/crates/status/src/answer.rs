//! Answers the HTTP requests to the status server of a model's download.
//!
//! The server has these paths:
//!
//! ```text
//! GET  /, /status.json, /metrics   the progress, as a web page, as JSON, and for Prometheus
//! POST /cancel                     ends the download
//! POST /prefetch                   fetches some files next
//! POST /evict                      drops the data of some files, which the next reader fetches again
//! ```
//!
//! The server listens on a Unix socket, and may also listen on a TCP port. The port accepts no POST. It also rejects a
//! request whose `Host` header is not a name of this machine. Otherwise a web page could point its own DNS name at this
//! server, and query the server through the user's browser (DNS rebinding).

use std::net::IpAddr;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs};

use http_body_util::{BodyExt as _, Limited};
use hyper::body::Body;
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderMap, HeaderValue,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Method, Request, Response, StatusCode};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::collect::{Detail, StatusCollector};
use super::complete_model::CompleteModel;
use super::prometheus;
use super::snapshot::Snapshot;
use ossc_base::text::escape_control;
use ossc_base::{FileId, with_palette};
use ossc_fetch::FileState;
use ossc_modeldir::{ControlSocket, EvictOutcome, File};

/// The socket through which root queries and controls the agent.
pub(super) const CONTROL_SOCKET: ControlSocket = ControlSocket::stream("status");
/// Maximum size of a request body in bytes. A body contains only a path. This limit is twice the longest possible path
/// (PATH_MAX, limits.h).
const MAX_BODY: usize = 8 << 10;
/// The status page, which needs no other files.
const PAGE: &str = include_str!("page/page.html");
/// The Content Security Policy of the page. The page may only run its own script and query its own server.
const PAGE_CSP: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Where a request came from, which decides what the client may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listener {
    /// A Unix socket, with a client that may control the load.
    Socket,
    /// A Unix socket, with a client that may only query. To control the load, a client must prove write access to the
    /// model directory (see `ControlSocket`).
    QuerySocket,
    /// The TCP port, which any user may reach.
    Tcp,
}

/// State of the status server.
#[derive(Debug)]
pub struct ServerState {
    /// Collects the status of the load.
    pub view: Arc<StatusCollector>,
    /// The channel that cancels the load.
    ///
    /// It is `None` if the agent runs a user's program, because the load then ends when that program exits. It is also
    /// `None` if the load is a plain download without an agent, because the user cancels such a download with a signal.
    pub cancel: Option<UnboundedSender<()>>,
    /// The channel that asks the agent to evict a file. It is `None` for a download without an agent, which cannot
    /// evict files.
    pub evict: Option<UnboundedSender<EvictRequest>>,
    /// Host names that requests may use instead of an IP address.
    pub hosts: Vec<String>,
}

/// What a server reports on.
#[derive(Debug)]
pub(super) enum Subject {
    Load(ServerState),
    /// `hosts` is as in [`ServerState`].
    Complete {
        model: CompleteModel,
        hosts: Vec<String>,
    },
}

impl Subject {
    fn hosts(&self) -> &[String] {
        match self {
            Self::Load(ServerState { hosts, .. }) | Self::Complete { hosts, .. } => hosts,
        }
    }

    fn snapshot(&self) -> Snapshot {
        match self {
            Self::Load(state) => state.view.snapshot(Detail::Full),
            Self::Complete { model, .. } => model.snapshot(),
        }
    }

    fn metrics(&self) -> Result<String, fmt::Error> {
        match self {
            Self::Load(state) => prometheus::text(&state.view),
            Self::Complete { model, .. } => prometheus::text_of_complete(model),
        }
    }
}

/// An operator's request to evict a file.
#[derive(Debug)]
pub struct EvictRequest {
    /// The file.
    pub file: FileId,
    /// Receives the outcome, or the error.
    pub reply: oneshot::Sender<Result<EvictOutcome, String>>,
}

/// Result of an eviction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvictResult {
    /// Files that were evicted.
    pub files: u64,
    /// Bytes that the eviction freed.
    pub freed_bytes: u64,
}

/// Result of a prefetch request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefetchResult {
    /// Files that were selected.
    pub files: u64,
    /// Total bytes of the selected files that are not downloaded yet.
    pub missing_bytes: u64,
}

/// Answers one request.
pub(super) async fn handle<B>(subject: &Subject, listener: Listener, request: Request<B>) -> Response<String>
where
    B: Body,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    if listener == Listener::Tcp && !is_own_host(request.headers(), subject.hosts()) {
        let text = "Unknown host name in the URL: use an IP address, localhost or the host name of this machine, or allow \
                    the name with --http-host.";
        return text_response(StatusCode::MISDIRECTED_REQUEST, text);
    }

    let (head, body) = request.into_parts();
    let is_query = matches!(head.method, Method::GET | Method::HEAD);
    match (head.uri.path(), is_query) {
        ("/", true) => page_response(),
        ("/status.json", true) => json_response(&subject.snapshot()),
        ("/metrics", true) => match subject.metrics() {
            Ok(text) => response(StatusCode::OK, prometheus::CONTENT_TYPE, text),
            Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        },
        // The three routes that change something need a POST, from a client that may control the load.
        (route @ ("/cancel" | "/evict" | "/prefetch"), false)
            if listener == Listener::Socket && head.method == Method::POST =>
        {
            match subject {
                Subject::Load(state) => control(state, route, body).await,
                Subject::Complete { .. } => text_response(StatusCode::CONFLICT, "The load has ended."),
            }
        }
        ("/cancel" | "/evict" | "/prefetch", false) if listener == Listener::QuerySocket => text_response(
            StatusCode::FORBIDDEN,
            "Only a process that can write to the model directory may control its agent; hint: run the command on \
             the node or in the agent's container, with the agent's version of ossc-agent",
        ),
        // The path exists, but does not accept this method on this listener.
        ("/" | "/status.json" | "/metrics" | "/cancel" | "/evict" | "/prefetch", _) => {
            method_not_allowed(listener)
        }
        _ => text_response(StatusCode::NOT_FOUND, "Not found. This server has /, /status.json and /metrics."),
    }
}

/// Handles an authorized POST to `/cancel`, `/evict` or `/prefetch`. For `/evict` and `/prefetch`, the body is a path.
async fn control<B>(state: &ServerState, route: &str, body: B) -> Response<String>
where
    B: Body,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let body = match Limited::new(body, MAX_BODY).collect().await {
        Ok(body) => body.to_bytes(),
        Err(_) => {
            let text = "The body of the request is too long or incomplete.";
            return text_response(StatusCode::BAD_REQUEST, text);
        }
    };

    if route == "/cancel" {
        return cancel(state);
    }

    // A model from a container image comes in archives (layers). Its files are unknown until these are unpacked.
    if state.view.is_unpacking() {
        return text_response(StatusCode::CONFLICT, "The model has no files until its layers are unpacked.");
    }
    let Ok(path) = std::str::from_utf8(&body) else {
        return text_response(
            StatusCode::BAD_REQUEST,
            "The path is not UTF-8, but the names of all objects are.",
        );
    };

    let files = select_files(state, path);
    if files.is_empty() {
        let text = format!("The model has no file or directory '{}'.", escape_control(path));
        return text_response(StatusCode::NOT_FOUND, &text);
    }

    if route == "/evict" { evict(state, path, &files).await } else { prefetch(state, path, &files) }
}

fn cancel(state: &ServerState) -> Response<String> {
    let sent = state.cancel.as_ref().map(|cancel| cancel.send(()));
    match sent {
        Some(Ok(())) => text_response(StatusCode::ACCEPTED, "The load is ending."),
        Some(Err(_)) => text_response(StatusCode::CONFLICT, "The load is already ending."),
        None => text_response(
            StatusCode::CONFLICT,
            "The agent runs until the command that it started exits; hint: stop that command instead",
        ),
    }
}

fn prefetch(state: &ServerState, path: &str, files: &[&Arc<File>]) -> Response<String> {
    let mut result = PrefetchResult::default();
    // Each call of `plan_first` moves its file to the front of the download queue, so the file that is passed last is
    // fetched first. Iterate in reverse, so that the files are fetched in their original order.
    for file in files.iter().rev() {
        result.files += 1;
        result.missing_bytes += state.view.components().fetcher.plan_first(file.id());
    }

    tracing::info!(
        event = "prefetch_requested",
        path,
        files = result.files,
        "fetching files next, as requested by an operator"
    );
    json_response(&result)
}

async fn evict(state: &ServerState, path: &str, files: &[&Arc<File>]) -> Response<String> {
    let Some(evict) = &state.evict else {
        return text_response(
            StatusCode::CONFLICT,
            "Only an agent evicts files, and this load is a download.",
        );
    };
    tracing::info!(event = "eviction_requested", path, "evicting files, as requested by an operator");

    let states = state.view.components().fetcher.file_states();
    let is_evicted = |file: &Arc<File>| matches!(states.get(file.id().index()), Some(FileState::Evicted));

    let mut result = EvictResult::default();
    let mut not_evicted = Vec::new();
    for file in files.iter().filter(|file| file.size() > 0 && !is_evicted(file)) {
        match evict_file(evict, file.id()).await {
            Ok(freed_bytes) => {
                result.files += 1;
                result.freed_bytes += freed_bytes;
            }
            Err(why) => not_evicted.push(escape_control(&format!("{}: {why}", file.name()))),
        }
    }

    if not_evicted.is_empty() {
        return json_response(&result);
    }
    let text = format!("{} files were evicted. These were not:\n{}", result.files, not_evicted.join("\n"));
    text_response(StatusCode::CONFLICT, &text)
}

/// Asks the agent to evict one file. Returns the freed bytes, or why the file was kept.
async fn evict_file(requests: &UnboundedSender<EvictRequest>, file: FileId) -> Result<u64, String> {
    let (reply, outcome) = oneshot::channel();
    // Ignore a failure to send. It drops `reply`, so that `outcome` fails, which the next statement reports.
    requests.send(EvictRequest { file, reply }).ok();
    let Ok(outcome) = outcome.await else { return Err("the load is ending".to_owned()) };

    match outcome? {
        EvictOutcome::Freed(bytes) => Ok(bytes),
        EvictOutcome::InUse => Err("a program has it open or mapped (`fuser -v` names it)".to_owned()),
        EvictOutcome::NotEvictable => Err("it is not complete, or was unpacked from a layer".to_owned()),
    }
}

/// The files at or below a path.
fn select_files<'a>(state: &'a ServerState, path: &str) -> Vec<&'a Arc<File>> {
    let files = state.view.components().model.files().iter();
    files.filter(|file| is_at_or_below(file.name(), path)).collect()
}

/// Whether a file of this name is at or below `path`. The empty path selects all files.
fn is_at_or_below(name: &str, path: &str) -> bool {
    // Remove `.` components, so that `./weights` selects the same files as `weights`.
    let path: PathBuf = Path::new(path).components().filter(|part| *part != Component::CurDir).collect();
    Path::new(name).starts_with(path)
}

/// Whether the request's `Host` header is safe from DNS rebinding. It is safe if it is an IP address, `localhost`, or
/// one of `own_names`, because no outside DNS server controls those.
fn is_own_host(headers: &HeaderMap, own_names: &[String]) -> bool {
    // Require exactly one `Host` header.
    let mut hosts = headers.get_all(HOST).iter();
    let Some(host) = hosts.next() else { return false };
    if hosts.next().is_some() {
        return false;
    }
    let Ok(host) = host.to_str() else { return false };

    // Remove the port, and the brackets of an IPv6 address.
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => host.rsplit_once(':').map_or(host, |(name, _)| name),
    };
    // A fully qualified name may end with a dot.
    let name = name.trim_suffix('.');

    name.parse::<IpAddr>().is_ok()
        || name.eq_ignore_ascii_case("localhost")
        || own_names.iter().any(|own_name| name.eq_ignore_ascii_case(own_name))
}

fn page_response() -> Response<String> {
    // The page's colours are inserted here, because other pages share them.
    let mut page = response(StatusCode::OK, "text/html; charset=utf-8", with_palette(PAGE));
    page.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(PAGE_CSP));
    page
}

fn method_not_allowed(listener: Listener) -> Response<String> {
    let text = "Method not allowed. To control the agent, use the commands of ossc-agent.";
    let mut refusal = text_response(StatusCode::METHOD_NOT_ALLOWED, text);

    let allowed = if listener == Listener::Socket { "GET, HEAD, POST" } else { "GET, HEAD" };
    refusal.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    refusal
}

fn json_response(value: &impl Serialize) -> Response<String> {
    match serde_json::to_string(value) {
        Ok(text) => response(StatusCode::OK, "application/json", text),
        Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

fn text_response(status: StatusCode, text: &str) -> Response<String> {
    response(status, "text/plain; charset=utf-8", format!("{text}\n"))
}

fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<String> {
    let mut reply = Response::new(body);
    *reply.status_mut() = status;

    for (name, value) in [
        (CONTENT_TYPE, content_type),
        (CACHE_CONTROL, "no-store"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (REFERRER_POLICY, "no-referrer"),
    ] {
        reply.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    reply
}

/// The file that lists the names of this machine (hosts(5)).
const HOSTS: &str = "/etc/hosts";
/// The file that lists the domains in which this machine looks up host names (resolv.conf(5)).
const RESOLVER: &str = "/etc/resolv.conf";

/// The names of this machine, short and fully qualified.
///
/// The names come only from this machine's own configuration. Any other name could belong to a web page. The page's DNS
/// server could point that name at the status server, and the page could then query the server through the user's
/// browser (DNS rebinding).
#[must_use]
pub fn own_host_names() -> Vec<String> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    host_names_from(&ossc_sys::procfs::host_name(), &read(HOSTS), &read(RESOLVER))
}

/// Derives this machine's names. `host` is its host name, `hosts` is the content of /etc/hosts, and `resolver` is the
/// content of /etc/resolv.conf.
fn host_names_from(host: &str, hosts: &str, resolver: &str) -> Vec<String> {
    if host.is_empty() {
        return Vec::new();
    }

    let short = host.split('.').next().unwrap_or(host);
    let mut names = vec![host.to_owned(), short.to_owned()];

    // Add the other names on each line of the hosts file that lists this host. A line is an address followed by names,
    // and `#` starts a comment.
    for line in hosts.lines() {
        let line = line.split('#').next().unwrap_or_default();
        let aliases: Vec<&str> = line.split_whitespace().skip(1).collect();
        if aliases.contains(&host) {
            names.extend(aliases.into_iter().map(str::to_owned));
        }
    }

    // For each DNS search domain, add the short name followed by that domain.
    for mut words in resolver.lines().map(str::split_whitespace) {
        if let Some("search" | "domain") = words.next() {
            names.extend(words.map(|domain| format!("{short}.{}", domain.trim_end_matches('.'))));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_has_its_colours() {
        assert!(with_palette(PAGE).contains("--missing: #"));
    }

    #[test]
    fn foreign_names_are_refused() {
        let ours = |hosts: &[&str]| {
            let mut headers = HeaderMap::new();
            for host in hosts {
                headers.append(HOST, host.parse().unwrap());
            }
            is_own_host(&headers, &["node7", "node7.example.com"].map(str::to_owned))
        };
        for host in [
            "127.0.0.1:9",
            "127.0.0.1",
            "[::1]:9",
            "[::1]",
            "localhost:9",
            "LOCALHOST",
            "node7:9",
            "Node7.example.com:9",
            "node7.example.com.",
            "10.1.2.3:9",
        ] {
            assert!(ours(&[host]), "{host}");
        }
        for host in [
            "evil.example:9",
            "evil.example",
            "127.0.0.1.evil.example",
            "",
            ":9",
            "[evil.example]:9",
            "node7.evil.example",
        ] {
            assert!(!ours(&[host]), "{host}");
        }
        assert!(!ours(&[]));
        assert!(!ours(&["localhost", "evil.example"]));
    }

    #[test]
    fn a_path_selects_a_file_or_a_directory() {
        for (name, path) in
            [("a/b.bin", "a/b.bin"), ("a/b.bin", "a"), ("a/b.bin", "a/"), ("a/b.bin", ""), ("a", "./a")]
        {
            assert!(is_at_or_below(name, path), "{name} {path}");
        }
        for (name, path) in [("a/b.bin", "a/b"), ("a", "a/b"), ("ab", "a"), ("a", "../a"), ("a", "/a")] {
            assert!(!is_at_or_below(name, path), "{name} {path}");
        }
    }

    #[test]
    fn a_machine_has_the_names_of_its_own_configuration() {
        let hosts =
            "127.0.0.1 localhost\n10.0.0.7 node7.example.com node7 # me\n10.0.0.8 node8.example.com node8\n";
        let names =
            host_names_from("node7", hosts, "# node7\nnameserver 10.0.0.2\nsearch a.internal. b.internal\n");
        for name in ["node7", "node7.example.com", "node7.a.internal", "node7.b.internal"] {
            assert!(names.iter().any(|known| known == name), "{name}: {names:?}");
        }
        assert!(!names.iter().any(|name| name.contains("node8") || name.contains("localhost")), "{names:?}");
        assert_eq!(host_names_from("node7.example.com", "", ""), ["node7.example.com", "node7"]);
        assert!(host_names_from("", "10.0.0.7  x", "search a").is_empty());
    }
}
