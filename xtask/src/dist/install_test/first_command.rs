//! Runs the README's first command for vLLM in the container, as an ordinary user.
//!
//! A script stands for vLLM: it waits for the blob of the weights in the cache of the hub's client, and prints its hash.
//! `run` leaves the links of the snapshot to that client.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::container::Container;
use crate::cmd;
use crate::dist::report_step;
use crate::server::{Dialect, Server, Settings};

/// The root certificates of Debian's package ca-certificates.
const ROOTS: &str = "/etc/ssl/certs/ca-certificates.crt";
const WEIGHTS: &str = "model.safetensors";

pub(super) fn test_first_command(container: &Container, weights: &Path) -> Result<()> {
    let readme = fs::read_to_string(cmd::root().join("README.md")).context("cannot read README.md")?;
    let line = readme.lines().map(str::trim).find(|line| line.starts_with("ossc-agent run vllm "));
    let line = line.context("README.md has no command for vLLM")?;
    let repository = line.rsplit(' ').next().unwrap_or_default();
    let files = tempfile::tempdir().context("cannot create a directory for the repository")?;
    fs::copy(weights, files.path().join(WEIGHTS)).context("cannot copy the weights")?;
    fs::write(files.path().join("config.json"), "{}")?;
    container.run("install --directory --owner=nobody /srv/home")?;
    // The package only recommends them, and a hub may redirect to https.
    fs::copy(ROOTS, container.root().join("srv/home/ca.pem"))
        .with_context(|| format!("cannot copy {ROOTS}"))?;
    let hub = Server::start(&Settings {
        directory: Some(files.path().to_owned()),
        dialect: Dialect::HuggingFace,
        repository: Some(repository.to_owned()),
        public: true,
        build: Some("debug"),
        ..Settings::default()
    })?;
    let sum = cmd::output(Command::new("sha256sum").arg(weights))?;
    let blob = sum.split_whitespace().next().context("sha256sum printed nothing")?;
    let engine = format!(
        "#!/bin/sh\ntimeout 60 sh -c 'until cd ~/.cache/huggingface/hub/models--*/blobs && test -e {blob}; \
         do cd; sleep 0.1; done 2>/dev/null; sha256sum {blob}'\n"
    );
    fs::write(container.root().join("srv/home/vllm"), engine)?;
    let found = container.output(&format!(
        "chmod 755 /srv/home/vllm /srv/home/ca.pem
         runuser -u nobody -- env HOME=/srv/home PATH=/srv/home:/usr/bin SSL_CERT_FILE=/srv/home/ca.pem \
         HF_ENDPOINT={} {line}",
        hub.endpoint()
    ))?;
    ensure!(found.split_whitespace().eq([blob, blob]), "`{line}` printed {found:?}");
    report_step(&format!("`{line}` works as an ordinary user, beside the unedited configuration"));
    Ok(())
}
