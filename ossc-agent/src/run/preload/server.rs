//! Answers the preloaded library, and records the order in which programs ask.
//!
//! The server runs on its own thread, because the download's thread may block on the disk. `ossc_preload::protocol`
//! defines the messages.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};

use crate::agent::learn::AccessLearner;
use crate::run::ready::wait_mark::Wait;
use ossc_base::{Access, AccessKind, ByteRange, FileId, Object, lock};
use ossc_config::Config;
use ossc_fetch::{FetchError, Fetcher};
use ossc_gate::{GateMetrics, WaitingReader};
use ossc_load::Load;
use ossc_modeldir::{ConnectOutcome, ControlSocket, File, ModelFiles};
use ossc_preload::protocol::{FAILED, NO_BYTES, PART_IN_MEMORY, READY, REQUEST_END, WHOLE_IN_MEMORY};
use ossc_sys::unix_socket;

/// Bytes at the start and at the end of a file that a program may read before the whole file is verified.
/// GGUF headers take up to about 15 MB, and llama.cpp seeks to the end, which reads a buffer.
const HEAD_BYTES: u64 = 32 << 20;
const TAIL_BYTES: u64 = 1 << 20;
/// How many files are watched for their first open(2): an eighth of a user's 8,192 inotify watches on Linux 5.10.
const MAX_WATCHES: usize = 1024;
/// How long one side waits for the other's message, which is due at once.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Server {
    pub(super) model: Arc<ModelFiles>,
    pub(super) fetcher: Fetcher,
    pub(super) learner: Arc<AccessLearner>,
    /// The files that the library may ask for, by their names in its requests.
    by_name: HashMap<Vec<u8>, Arc<File>>,
    /// The request by which another `run` joins.
    identity: Identity,
    /// Connections that wait for whole files.
    waiting: Mutex<Vec<(FileId, Arc<HeldReader>)>>,
    readers: GateMetrics,
    /// Reports the opens of files that arrived early, for which the library sends no request.
    inotify: Option<Inotify>,
    watched: Mutex<HashMap<WatchDescriptor, Arc<File>>>,
}

/// Equal for loads of the same files.
pub(super) type Identity = [u8; 32];

/// Identifies a load by its sources, and the `version` of its listed objects.
pub(super) fn identity(config: &Config, version: &str) -> Identity {
    let sources: Vec<_> =
        config.sources.iter().map(|it| (it.bucket_id(), it.endpoint.trim_end_matches('/'))).collect();
    blake3::hash(format!("{sources:?} {version}").as_bytes()).into()
}

/// Whether a server answers for these files.
pub(super) fn serves(model_dir: &Path, identity: &Identity) -> bool {
    let Ok(ConnectOutcome::Connected(socket)) = ControlSocket::READERS.connect_to_query(model_dir) else {
        return false;
    };
    let socket = socket.as_fd();
    unix_socket::set_timeout(socket, TIMEOUT).and(unix_socket::send(socket, identity, &[], true)).is_ok()
        && matches!(unix_socket::receive(socket, &mut [0]), Ok((1, _)))
}

fn reply(socket: &OwnedFd, answer: u8) {
    // The program may have exited.
    unix_socket::send(socket.as_fd(), &[answer], &[], false).ok();
}

/// Answers that this range has arrived, or the whole file if there is no range.
///
/// Returns false, and sends nothing, if the bytes were evicted meanwhile.
fn reply_with_bytes(socket: &OwnedFd, file: &File, range: Option<ByteRange>) -> bool {
    if !file.is_anonymous() {
        // For a whole file, the end of the connection is the answer.
        range.inspect(|_| reply(socket, READY));
        return true;
    }

    let Ok(opened) = file.open_for_program() else {
        reply(socket, FAILED);
        return true;
    };
    let answer = match range {
        _ if file.is_visible() && file.is_complete() => WHOLE_IN_MEMORY,
        Some(range) if file.ready().covers(range) => PART_IN_MEMORY,
        _ => return false,
    };

    // The program may have exited.
    unix_socket::send(socket.as_fd(), &[answer], &[opened.as_fd()], false).ok();
    true
}

/// The connection of a program that waits. The status lists it until it is dropped.
struct HeldReader {
    socket: OwnedFd,
    readers: GateMetrics,
    id: u64,
    since: Instant,
    _mark: Option<std::fs::File>,
}

impl HeldReader {
    fn new(socket: OwnedFd, file: &File, range: ByteRange, readers: &GateMetrics) -> Self {
        let (pid, since) = (unix_socket::peer_pid(socket.as_fd()).unwrap_or(0), Instant::now());
        let id = readers.on_held(WaitingReader { pid, file: file.id(), range, since });
        Self { socket, readers: readers.clone(), id, since, _mark: Wait::Model.mark(pid) }
    }

    /// After a stop of the download, the library gets no answer, and asks the downloader that takes over.
    fn on_fetched(&self, fetched: Result<(), FetchError>) {
        if fetched.is_err_and(|error| !error.is_shutdown()) {
            self.readers.on_denied();
            reply(&self.socket, FAILED);
        }
    }
}

impl Drop for HeldReader {
    fn drop(&mut self) {
        self.readers.on_released(self.id, self.since.elapsed());
    }
}

impl Server {
    /// Shows the placeholders, and answers until the result is dropped.
    pub(super) fn start(
        identity: Identity,
        Load { model, fetcher, placement, .. }: &Load,
        program: u32,
        learner: Arc<AccessLearner>,
        readers: GateMetrics,
    ) -> io::Result<Arc<Self>> {
        let listener = ControlSocket::READERS.listen(model.model_dir())?;
        let server = Arc::new(Self {
            by_name: placement.show_placeholders(model, program)?,
            model: Arc::clone(model),
            fetcher: fetcher.clone(),
            learner,
            identity,
            readers,
            waiting: Mutex::default(),
            inotify: Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC).ok(),
            watched: Mutex::default(),
        });
        let shared = Arc::downgrade(&server);
        std::thread::Builder::new().name("ossc-readers".into()).spawn(move || {
            loop {
                match (unix_socket::accept(listener.as_fd()), shared.upgrade()) {
                    (_, None) => return,
                    (Ok(socket), Some(server)) => drop(server.answer(socket)),
                    // Descriptors become free when a file is complete.
                    (Err(_), _) => std::thread::sleep(crate::run::downloader::POLL_INTERVAL),
                }
            }
        })?;
        Ok(server)
    }

    fn answer(&self, socket: OwnedFd) -> Option<()> {
        let mut bytes = [0; 256];
        unix_socket::set_timeout(socket.as_fd(), TIMEOUT).ok()?;
        let (length, _) = unix_socket::receive(socket.as_fd(), &mut bytes).ok()?;
        let request = bytes.get(..length)?;
        if self.identity == request {
            reply(&socket, READY);
        }
        let (offset, rest) = request.strip_suffix(&[REQUEST_END])?.split_first_chunk()?;
        let (length, name) = rest.split_first_chunk()?;
        let Some(file) = self.by_name.get(name) else {
            reply(&socket, FAILED);
            return None;
        };
        if [*offset, *length] == NO_BYTES.map(isize::to_ne_bytes) {
            return reply_with_bytes(&socket, file, Some(ByteRange::new(0, 0))).then_some(());
        }
        let (offset, size) = (u64::from_ne_bytes(*offset), file.size());
        let range = ByteRange::new(offset, offset.saturating_add(u64::from_ne_bytes(*length))).clip(size);
        if size > HEAD_BYTES + TAIL_BYTES && (range.end() <= HEAD_BYTES || offset >= size - TAIL_BYTES) {
            let reader = HeldReader::new(socket, file, range, &self.readers);
            let stored = Arc::clone(file);
            let answer = move |fetched: Result<(), _>| {
                reader
                    .on_fetched(fetched.map(|()| _ = reply_with_bytes(&reader.socket, &stored, Some(range))));
            };
            self.fetcher.demand(file.id(), range, Box::new(answer));
            return Some(());
        }
        let mut waiting = lock(&self.waiting);
        if !file.is_visible() || !reply_with_bytes(&socket, file, None) {
            let reader = Arc::new(HeldReader::new(socket, file, file.range(), &self.readers));
            tracing::debug!(event = "reader_held", file = %file.name(), "reader waits for the whole file");
            waiting.push((file.id(), Arc::clone(&reader)));
            self.fetcher.demand(file.id(), file.range(), Box::new(move |fetched| reader.on_fetched(fetched)));
        }

        self.record_opens();
        self.record(file);
        Some(())
    }

    /// Releases the readers of a file that was published, or is complete in memory.
    pub(super) fn release(&self, object: &Object) {
        let Some(file) = self.model.find(&object.name) else { return };
        lock(&self.waiting)
            .retain(|(id, reader)| *id != file.id() || !reply_with_bytes(&reader.socket, file, None));
        let mut watched = lock(&self.watched);
        if let Some(inotify) =
            self.inotify.as_ref().filter(|_| watched.len() < MAX_WATCHES && !file.is_anonymous())
        {
            let watch = inotify.add_watch(file.path(), AddWatchFlags::IN_OPEN | AddWatchFlags::IN_ONESHOT);
            watched.extend(watch.map(|watch| (watch, Arc::clone(file))));
        }
    }

    /// Records the complete files that programs have opened since the last call.
    pub(super) fn record_opens(&self) {
        let mut watched = lock(&self.watched);
        for event in self.inotify.iter().flat_map(Inotify::read_events).flatten() {
            watched.remove(&event.wd).inspect(|file| self.record(file));
        }
    }

    fn record(&self, file: &File) {
        let (range, at_ns) = (file.range(), ossc_sys::process::monotonic_ns());
        self.learner.on_probe_access(Access {
            file: file.id(),
            range,
            kind: AccessKind::Map,
            pid: 0,
            tid: 0,
            at_ns,
        });
    }
}
