//! Downloads from real S3 servers while one bit of each file changes on the way.
//!
//! The `aws` command and boto3 fill each server, with the checksums that they choose by themselves. A download ends right if
//! its files are right. Where a server has no checksum, the last line must say so.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};

use super::servers::{Kind, client};
use super::{PREFIX, shared_order};
use crate::{cmd, toolchain};

/// Names and sizes. Both clients upload files above 8 MiB in parts.
pub(super) const FILES: [(&str, usize); 3] =
    [("config 1+1.json", 700), ("small.bin", 3 << 20), ("large.bin", (20 << 20) + 3)];
/// File number N has so many bytes of the value `MARK + N` in its middle, by which the proxy knows it.
const MARK_BYTES: usize = 256;
const MARK: u8 = 0xa0;

/// Loads from each of these servers. `programs` is the folder of their programs.
pub(super) fn test(kinds: &[Kind], programs: &Path, scratch: &Path) -> Result<()> {
    let files = scratch.join("files");
    write_files(&files)?;
    for kind in kinds {
        println!("\n== {kind:?}");
        let dir = scratch.join(format!("{kind:?}"));
        let (_server, port) = kind.start(programs, &dir)?;
        let aws = |arguments: &[&str], folder: &Path, to: Option<&str>| {
            let mut aws = client(&programs.join("aws"), port, &dir);
            cmd::run_quietly(aws.args(["s3", "--only-show-errors"]).args(arguments).arg(folder).args(to))
        };
        let mut boto3 = client(&toolchain::venv_python()?, port, &dir);
        boto3.arg(cmd::root().join("xtask/stores/upload.py")).arg(format!("http://127.0.0.1:{port}"));
        cmd::run_quietly(boto3.args(["models", &format!("boto3/{PREFIX}")]).arg(&files))?;
        aws(&["sync"], &files, Some(&format!("s3://models/aws/{PREFIX}")))?;
        for uploader in ["aws", "boto3"] {
            let (url, loaded) = (format!("s3://models/{uploader}/{PREFIX}"), dir.join(uploader));
            let proxy = Proxy::start(port)?;
            let line = download(&url, proxy.port, &loaded)?;
            ensure!(
                proxy.flipped.load(Ordering::Relaxed).count_ones() as usize == FILES.len(),
                "a file was not changed"
            );
            let is_wrong = |name: &&str| fs::read(files.join(name)).ok() != fs::read(loaded.join(name)).ok();
            let wrong: Vec<_> = FILES.iter().map(|(name, _)| *name).filter(is_wrong).collect();
            println!("filled by {uploader}: {line}; wrong files: {wrong:?}");
            ensure!(wrong.is_empty(), "a changed bit was not found");
            ensure!(!line.contains("not compared"), "the last line is untrue");
            let copy = dir.join(format!("{uploader}-sync"));
            aws(&["sync", &url], &copy, None)?;
            let line = download(&url, port, &copy)?;
            ensure!(line.contains("fetched 0 B"), "the files of `aws s3 sync` were not taken over: {line}");
        }
        shared_order::test(programs, port, &files, &dir)?;
    }
    Ok(())
}

/// Writes new random files with their marks.
pub(super) fn write_files(files: &Path) -> Result<()> {
    fs::create_dir_all(files)?;
    for ((name, size), mark) in FILES.into_iter().zip(MARK..) {
        let mut bytes = vec![0; size];
        File::open("/dev/urandom")?.read_exact(&mut bytes)?;
        bytes[size / 2..][..MARK_BYTES].fill(mark);
        fs::write(files.join(name), bytes)?;
    }
    Ok(())
}

/// Returns the last line of the download, without the directory.
fn download(url: &str, port: u16, dir: &Path) -> Result<String> {
    let mut agent = client(&cmd::root().join("target/debug/ossc-agent"), port, dir);
    let line =
        cmd::output(agent.args(["download", "--log-level=warn", "--reader-timeout=20", url]).arg(dir))?;
    Ok(line.trim().split_once(": ").context("the download has no last line")?.1.to_owned())
}

/// Passes connections on to a server until this program ends, and changes one bit the first time that it sees each mark.
pub(super) struct Proxy {
    pub(super) port: u16,
    /// One bit for each file.
    pub(super) flipped: Arc<AtomicU8>,
    /// Has it change one bit of the next large piece, because compression hides the marks.
    pub(super) flips_next: Arc<AtomicBool>,
}

impl Proxy {
    pub(super) fn start(server: u16) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0))?;
        let proxy =
            Self { port: listener.local_addr()?.port(), flipped: Arc::default(), flips_next: Arc::default() };
        let (flipped, flips_next) = (Arc::clone(&proxy.flipped), Arc::clone(&proxy.flips_next));
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (flipped, flips_next) = (Arc::clone(&flipped), Arc::clone(&flips_next));
                thread::spawn(move || relay(&client, server, &flipped, &flips_next));
            }
        });
        Ok(proxy)
    }
}

fn relay(mut client: &TcpStream, port: u16, flipped: &AtomicU8, flips_next: &AtomicBool) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port))?;
    let (mut requests, mut to_server) = (client.try_clone()?, server.try_clone()?);
    thread::spawn(move || (io::copy(&mut requests, &mut to_server), to_server.shutdown(Shutdown::Both)));
    let mut buffer = vec![0; 64 << 10];
    while let Ok(count @ 1..) = server.read(&mut buffer) {
        // A mark that two reads divide has one such piece in either.
        for piece in buffer[..count].as_chunks_mut::<{ MARK_BYTES / 8 }>().0 {
            let file = piece[0].wrapping_sub(MARK);
            let is_mark = usize::from(file) < FILES.len() && piece.iter().all(|byte| *byte == piece[0]);
            if is_mark && flipped.fetch_or(1 << file, Ordering::Relaxed) & 1 << file == 0 {
                piece[0] ^= 1;
            }
        }
        if count > 16 << 10 && flips_next.swap(false, Ordering::Relaxed) {
            buffer[count / 2] ^= 1;
        }
        client.write_all(&buffer[..count])?;
    }
    client.shutdown(Shutdown::Both)
}
