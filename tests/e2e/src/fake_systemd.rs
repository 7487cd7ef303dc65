//! Mock service manager. It receives the notifications of a service (sd_notify(3)) and stores the descriptors that the
//! service passes to it.
//!
//! Tests start agents under it. The descriptors are real and arrive over a real socket. They are closed when the
//! manager is dropped, or when the service asks for it.

use std::io::IoSliceMut;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use tempfile::TempDir;

use crate::sys;

/// Maximum size of a message in bytes, as in systemd.
const MAX_MESSAGE: usize = 4096;
/// Maximum number of descriptors in one message.
const MAX_FDS: usize = 253;
/// Message that ends the thread.
const STOP_MESSAGE: &str = "END-OF-TEST";

#[derive(Debug, Default)]
struct State {
    messages: Vec<String>,
    fd_store: Vec<(String, Arc<OwnedFd>)>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A running service manager.
#[derive(Debug)]
pub struct FakeSystemd {
    directory: TempDir,
    shared: Arc<Shared>,
}

impl FakeSystemd {
    /// Starts a service manager.
    pub fn start() -> anyhow::Result<Self> {
        let directory = tempfile::Builder::new().prefix("ossc-manager-").tempdir().context("a directory")?;
        let manager = Self { directory, shared: Arc::default() };
        let socket = UnixDatagram::bind(manager.socket()).context("bind the socket of the manager")?;

        let shared = Arc::clone(&manager.shared);
        std::thread::spawn(move || {
            while let Ok((text, descriptors)) = receive(&socket) {
                if text == STOP_MESSAGE {
                    return;
                }
                apply_notification(&mut shared.lock(), text, descriptors);
                shared.changed.notify_all();
            }
        });

        Ok(manager)
    }

    /// Path of the socket, the value of NOTIFY_SOCKET.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.directory.path().join("notify")
    }

    /// The stored descriptors, by name.
    #[must_use]
    pub fn stored_fds(&self) -> Vec<(String, Arc<OwnedFd>)> {
        self.shared.lock().fd_store.clone()
    }

    /// All messages so far.
    #[must_use]
    pub fn messages(&self) -> Vec<String> {
        self.shared.lock().messages.clone()
    }

    /// Waits until `wanted` accepts the messages and the number of stored descriptors. `what` describes this in the
    /// error.
    pub fn wait_for(
        &self,
        what: &str,
        limit: Duration,
        mut wanted: impl FnMut(&[String], usize) -> bool,
    ) -> anyhow::Result<()> {
        let state = self.shared.lock();
        let (state, timeout) = self
            .shared
            .changed
            .wait_timeout_while(state, limit, |state| !wanted(&state.messages, state.fd_store.len()))
            .unwrap_or_else(PoisonError::into_inner);
        if timeout.timed_out() {
            bail!(
                "the service manager waited for {what}, but received {:#?}; stored descriptors: {:?}",
                state.messages,
                state.fd_store
            );
        }
        Ok(())
    }
}

impl Drop for FakeSystemd {
    fn drop(&mut self) {
        let end = |path: &Path| UnixDatagram::unbound()?.send_to(STOP_MESSAGE.as_bytes(), path);
        if let Err(error) = end(&self.socket()) {
            eprintln!("cannot stop the service manager of a test: {error}");
        }
    }
}

fn apply_notification(state: &mut State, text: String, descriptors: Vec<OwnedFd>) {
    let value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    let name = value("FDNAME").unwrap_or("stored").to_owned();

    if value("FDSTORE") == Some("1") {
        for fd in descriptors {
            // Like systemd, does not store the same open file twice.
            let is_stored = state
                .fd_store
                .iter()
                .any(|(known, kept)| *known == name && sys::is_same_open_file(kept, &fd));
            if !is_stored {
                state.fd_store.push((name.clone(), Arc::new(fd)));
            }
        }
    }
    if value("FDSTOREREMOVE") == Some("1") {
        state.fd_store.retain(|(known, _)| *known != name);
    }

    state.messages.push(text);
}

fn receive(socket: &UnixDatagram) -> anyhow::Result<(String, Vec<OwnedFd>)> {
    let mut bytes = [0; MAX_MESSAGE];
    let mut control = nix::cmsg_space!([i32; MAX_FDS]);
    let mut parts = [IoSliceMut::new(&mut bytes)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), flags)?;

    let mut descriptors = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = control {
            descriptors.extend(numbers.into_iter().map(sys::own_received_fd));
        }
    }

    let length = message.bytes;
    Ok((String::from_utf8_lossy(bytes.get(..length).unwrap_or_default()).into_owned(), descriptors))
}
