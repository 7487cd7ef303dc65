//! Builds the settings of the log, the audit log, the traces and the status page.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use hyper::Uri;

use crate::{Error, Flags, Log, LogFormat, LogLevel, source};
use ossc_base::env_vars;
use ossc_telemetry::spans;

/// Extracts the log settings.
#[must_use]
pub fn log(settings: &Flags) -> Log {
    // Do not open standard error by its path. That fails if standard error is a socket, as it is under journald.
    let is_stderr = |path: &&PathBuf| ["-", "/dev/stderr"].map(Path::new).contains(&path.as_path());
    Log {
        level: settings.log_level.unwrap_or(LogLevel::Info),
        format: settings.log_format.unwrap_or(LogFormat::Human),
        path: settings.log_path.as_ref().filter(|path| !is_stderr(path)).cloned(),
    }
}

/// File of the audit log. `-` is standard output, as for the access logs of web servers.
pub(super) fn audit_path(path: &Path) -> PathBuf {
    if path == Path::new("-") { "/dev/stdout".into() } else { path.to_owned() }
}

pub(super) fn otlp_endpoint(text: &str) -> Result<Uri, Error> {
    text.parse().ok().filter(spans::is_collector_uri).ok_or_else(|| {
        Error::invalid_value(
            "otlp",
            text,
            "write the address of a collector without TLS or a login, such as http://127.0.0.1:4318",
        )
    })
}

/// Address of the status page. It must be a loopback address unless `--http-remote` is set.
pub(super) fn status_address(settings: &Flags) -> Result<Option<SocketAddr>, Error> {
    let fail = |value: &str, wanted: &str| Error::invalid_value("http", value, wanted);
    let Some(text) = settings.http.as_deref() else { return Ok(None) };

    let is_remote = settings.http_remote;
    let address = listen_address(text, is_remote)
        .ok_or_else(|| fail(text, "write a port, or an IP address and a port, such as 127.0.0.1:9464"))?;
    if !address.ip().is_loopback() && !is_remote {
        let wanted = "other machines can reach it; hint: use a loopback address such as 127.0.0.1, or set --http-remote";
        return Err(fail(&address.to_string(), wanted));
    }
    Ok(Some(address))
}

/// Returns the host names under which programs may request the status page.
///
/// If a name is written with a port, the port is dropped, because the name is accepted with any port.
pub(super) fn status_hosts(settings: &Flags) -> Result<Vec<String>, Error> {
    let hosts = source::patterns(env_vars::OSSC_HTTP_HOST, &settings.http_host)?;

    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let host_name = |host: &String| match host.split_once(':').map_or(&**host, |(name, _)| name) {
        name if !name.is_empty() && name.chars().all(is_plain) => Ok(name.trim_end_matches('.').to_owned()),
        _ => Err(Error::invalid_value(
            "http host",
            host,
            "write a host name such as node7.example.com, without https:// and without *",
        )),
    };
    hosts.iter().map(host_name).collect()
}

/// Parses an address to listen on.
///
/// A port without a host means the loopback address. If `is_remote` is set, such a port means all addresses of this
/// machine instead.
fn listen_address(text: &str, is_remote: bool) -> Option<SocketAddr> {
    let text = text.trim_start_matches("http://").trim_end_matches('/');
    let (host, port) = text.rsplit_once(':').unwrap_or(("", text));
    match host {
        "" | "*" if is_remote => Some((Ipv4Addr::UNSPECIFIED, port.parse().ok()?).into()),
        "" | "localhost" => Some((Ipv4Addr::LOCALHOST, port.parse().ok()?).into()),
        _ => text.parse().ok(),
    }
}
