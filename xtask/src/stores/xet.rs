//! Loads files that hf_xet has uploaded to Xet's own server.
//!
//! The hub refuses plain HTTP, so every byte has to come from Xet.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Result, ensure};

use super::downloads::Downloads;
use crate::server::{REPOSITORY, Server, Settings};
use crate::xet::{Files, Storage};
use crate::{build, cmd};

/// Length of the bytes by which the proxy finds its place.
const MARK_BYTES: usize = 8;

pub(super) fn test(dir: &Path) -> Result<()> {
    println!("\n== Xet");
    build::debug(&["oss-server"])?;
    fs::create_dir(dir)?;
    let storage = Storage::of(Files::Mixed)?;
    let (_server, url) = storage.start([127, 0, 0, 1].into())?;
    // Random bytes are not compressed, so only the file's hash shows that one of them has changed.
    let mark = fs::read(storage.files().join("noise"))?[1000..][..MARK_BYTES].try_into()?;
    let flips = Arc::new(AtomicBool::new(false));
    let proxy = proxy(url.replace("http://", ""), mark, Arc::clone(&flips))?;
    let faults = vec!["error=400:BadRequest,target=/storage/*".to_owned()];
    let hub = Server::start(&Settings { faults, build: Some("debug"), ..storage.hub(&proxy) })?;
    let agent = || {
        let mut agent = cmd::die_with_parent(cmd::root().join("target/debug/ossc-agent"));
        agent.current_dir(dir).env_clear().env("HOME", dir).env("HF_ENDPOINT", hub.endpoint());
        agent
    };
    let downloads = Downloads { dir, url: format!("hf://{REPOSITORY}"), agent: &agent };
    let load = |name: &str, option: &str| {
        println!("{name}: {}", cmd::output(downloads.download(name).arg(option))?.trim());
        storage.compare(&dir.join(name))
    };
    load("small-blocks", "--block-size=128K")?;
    let mut download = downloads.start("killed")?;
    download.child().kill()?;
    ensure!(download.child().wait()?.code().is_none(), "the download had ended");
    load("killed", "--block-size=1M")?;
    flips.store(true, Ordering::Relaxed);
    // With one connection, the changed byte is not among those that a request drops.
    let flipped =
        downloads.download("flipped").args(["--include=noise", "--threads=1", "--connections=1"]).output()?;
    ensure!(
        String::from_utf8_lossy(&flipped.stderr).contains("is wrong"),
        "no change was noticed: {flipped:?}"
    );
    ensure!(flipped.status.success(), "{flipped:?}");
    load("flipped", "--threads=2")
}

/// Forwards connections to `server`, and changes one bit of `mark` once after `flips` is set. Returns its URL.
fn proxy(server: String, mark: [u8; MARK_BYTES], flips: Arc<AtomicBool>) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("http://{}", listener.local_addr()?);
    let forward = move |mut from: TcpStream, mut to: TcpStream| -> io::Result<()> {
        let mut buffer = vec![0; 1 << 18];
        while let count @ 1.. = from.read(&mut buffer).unwrap_or(0) {
            if flips.load(Ordering::Relaxed)
                && let Some(at) = buffer[..count].windows(MARK_BYTES).position(|bytes| bytes == mark)
            {
                buffer[at] ^= u8::from(flips.swap(false, Ordering::Relaxed));
            }
            to.write_all(&buffer[..count])?;
        }
        to.shutdown(Shutdown::Both)
    };
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (client, server) = (listener.accept()?.0, TcpStream::connect(&server)?);
            for (from, to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
                let forward = forward.clone();
                thread::spawn(move || forward(from, to));
            }
        }
    });
    Ok(url)
}
