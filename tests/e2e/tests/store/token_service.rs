//! A small download from Google or Azure, whose token services the test server plays.

use std::fs;
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::agent::AgentCommand;
use e2e::scratch::{Scratch, run};
use oss_server::{Config, Dialect, MetadataConfig};

use crate::download::small::SmallDownload;

/// The secret of the client, of each login, and of other providers.
pub(super) const SECRET: &str = "HUSH/+secret";

/// A server that issues tokens for [`SECRET`] and for JWTs that are signed with this public key.
pub(super) fn start(dialect: Dialect, public_key: Vec<u8>, config: Config) -> anyhow::Result<SmallDownload> {
    let metadata = MetadataConfig { oidc_token: SECRET.to_owned(), public_key, ..MetadataConfig::default() };
    SmallDownload::new(dialect, Config { metadata: Some(metadata), ..config })
}

/// A new RSA key with its certificate in PEM format, and its public key.
pub(super) fn rsa_key() -> anyhow::Result<(String, Vec<u8>)> {
    let folder = Scratch::directory()?;
    for line in [
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout key -out certificate",
        "rsa -in key -RSAPublicKey_out -outform DER -out public",
    ] {
        run(Command::new("openssl").args(line.split(' ')).current_dir(folder.path()))?;
    }
    let read = |name| fs::read(folder.path().join(name));
    Ok((String::from_utf8([read("key")?, read("certificate")?].concat())?, read("public")?))
}

/// Runs a download that must need so many new tokens, and show no secret in its log.
pub(super) fn expect_tokens(
    site: &SmallDownload,
    download: &AgentCommand,
    tokens: u64,
) -> anyhow::Result<()> {
    let service = site.server.metadata().context("the token service")?;
    let before = service.issued();
    let text = site.expect_loaded(&download.clone().option("--log-level", "debug"))?.log_text();
    ensure!(service.issued() - before == tokens, "{} tokens:\n{text}", service.issued() - before);
    ensure!(
        !["HUSH", "issued-token", "sig="].iter().any(|secret| text.contains(secret)),
        "a secret is shown:\n{text}"
    );
    Ok(())
}
