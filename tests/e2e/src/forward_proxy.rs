//! Runs a third-party forward proxy, `proxy.py`, which requires a user and a password.
//!
//! The tests of `--origin-proxy` use it. When it is dropped, the proxy and its helper processes end.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use anyhow::Context;

use crate::process::Process;
use crate::python;

/// The user.
pub const USER: &str = "model";
/// The password. It needs no percent-encoding in a URL.
pub const PASSWORD: &str = "open-sesame-7";

/// Python program that prints the port when the proxy listens.
const PROGRAM: &str = "import proxy, sys, time
with proxy.Proxy(sys.argv[1:]) as started:
    print(started.flags.port, flush=True)
    while True: time.sleep(3600)
";

/// A running proxy.
#[derive(Debug)]
pub struct ForwardProxy {
    _process: Process,
    address: SocketAddr,
}

impl ForwardProxy {
    /// Starts a proxy on a free port, and waits until it listens.
    pub fn start() -> anyhow::Result<Self> {
        let mut process = Process::spawn(
            Command::new(python::interpreter()?)
                .args(["-c", PROGRAM, "--hostname", "127.0.0.1", "--port", "0"])
                .args(["--num-workers", "1", "--num-acceptors", "1", "--log-level", "ERROR"])
                .args(["--basic-auth", &format!("{USER}:{PASSWORD}")])
                .stdin(Stdio::null())
                .stdout(Stdio::piped()),
        )?;

        let output = process.child().stdout.take().context("its output")?;
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line).context("read the proxy's port")?;
        let port: u16 = line.trim().parse().with_context(|| {
            format!("the proxy printed {line:?} instead of its port: install it with `cargo xtask setup`")
        })?;

        Ok(Self { _process: process, address: SocketAddr::from(([127, 0, 0, 1], port)) })
    }

    /// The address on which it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The URL of the proxy, with user and password.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{USER}:{PASSWORD}@{}", self.address)
    }
}
