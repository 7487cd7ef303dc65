//! A share with the model: a FUSE file system that counts, holds and refuses reads.
//!
//! Messages and their fields are those of include/uapi/linux/fuse.h, version 7.31. The kernel caches nothing of it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::model::{self, LAST_SHARD, Version};

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FLUSH: u32 = 25;
const INIT: u32 = 26;
const OPENDIR: u32 = 27;
const READDIR: u32 = 28;
const RELEASEDIR: u32 = 29;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
const FOPEN_DIRECT_IO: u32 = 1;
/// Sizes of `fuse_in_header`, `fuse_out_header` and `fuse_statfs_out`.
const REQUEST_HEADER_BYTES: usize = 40;
const REPLY_HEADER_BYTES: usize = 16;
const STATFS_BYTES: usize = 80;
/// The folders, which are the first nodes. The files follow, and the id of a node is its index plus 1.
const FOLDERS: [&str; 3] = ["", "1_Pooling", "checkpoint-500"];

/// The mounted share.
pub(super) struct Share {
    path: PathBuf,
    state: Arc<Mutex<State>>,
}

/// The content of the share, its faults and its counters.
pub(super) struct State {
    device: Arc<File>,
    pub(super) version: Version,
    /// The answer to each request for a file or folder.
    pub(super) error: Option<Errno>,
    /// The last shard lacks its last byte.
    pub(super) is_truncated: bool,
    /// The reads of the last byte of the last shard that wait; `None` if they are answered.
    held: Option<Vec<Request>>,
    /// Bytes that were read of each file.
    pub(super) sent: BTreeMap<&'static str, u64>,
}

struct Request {
    opcode: u32,
    id: u64,
    node: usize,
    body: Vec<u8>,
}

impl Share {
    /// Mounts the first version at a new directory.
    pub(super) fn mount(path: &Path) -> anyhow::Result<Self> {
        std::fs::create_dir_all(path)?;
        let device = Arc::new(File::options().read(true).write(true).open("/dev/fuse")?);
        let options = format!("fd={},rootmode=40000,user_id=0,group_id=0,allow_other", device.as_raw_fd());
        mount(Some("share"), path, Some("fuse.share"), MsFlags::MS_RDONLY, Some(options.as_str()))?;

        let state = State {
            device: Arc::clone(&device),
            version: Version::One,
            error: None,
            is_truncated: false,
            held: None,
            sent: BTreeMap::new(),
        };
        let share = Self { path: path.to_owned(), state: Arc::new(Mutex::new(state)) };

        let state = Arc::clone(&share.state);
        std::thread::spawn(move || {
            let mut buffer = vec![0; 64 << 10];
            loop {
                match (&*device).read(&mut buffer) {
                    Ok(length) => lock(&state).take(Request::parse(&buffer[..length])),
                    Err(error) if matches!(error.raw_os_error(), Some(libc::EINTR | libc::ENOENT)) => {}
                    Err(_) => break,
                }
            }
        });

        Ok(share)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        // `MNT_FORCE` aborts the connection, which ends the thread.
        umount2(&self.path, MntFlags::MNT_FORCE | MntFlags::MNT_DETACH).ok();
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Reads a little-endian integer of `length` bytes at `offset`.
fn number(bytes: &[u8], offset: usize, length: usize) -> u64 {
    bytes[offset..offset + length].iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn narrow<T: TryFrom<u64> + Default>(number: u64) -> T {
    T::try_from(number).unwrap_or_default()
}

/// A structure whose fields of 64 bits precede those of 32.
fn pack(wide: &[u64], narrow: &[u32]) -> Vec<u8> {
    wide.iter()
        .flat_map(|field| field.to_le_bytes())
        .chain(narrow.iter().flat_map(|field| field.to_le_bytes()))
        .collect()
}

impl Request {
    fn parse(bytes: &[u8]) -> Self {
        Self {
            opcode: narrow(number(bytes, 4, 4)),
            id: number(bytes, 8, 8),
            node: narrow(number(bytes, 16, 8).saturating_sub(1)),
            body: bytes[REQUEST_HEADER_BYTES..].to_vec(),
        }
    }

    /// The offset and the size of `fuse_read_in`.
    fn range(&self) -> (usize, usize) {
        (narrow(number(&self.body, 8, 8)), narrow(number(&self.body, 16, 4)))
    }
}

impl State {
    pub(super) fn hold(&mut self) {
        self.held = Some(Vec::new());
    }

    pub(super) fn is_holding(&self) -> bool {
        self.held.as_ref().is_some_and(|held| !held.is_empty())
    }

    pub(super) fn release(&mut self) {
        for request in self.held.take().unwrap_or_default() {
            self.take(request);
        }
    }

    fn take(&mut self, request: Request) {
        let is_last_byte = |file: &model::File| {
            let (offset, size) = request.range();
            file.name == LAST_SHARD && (offset..offset + size).contains(&(file.bytes.len() - 1))
        };
        let is_held = request.opcode == READ && self.file(request.node).is_some_and(is_last_byte);

        match (request.opcode, &mut self.held) {
            (FORGET | BATCH_FORGET, _) | (INTERRUPT, None) => {}
            // Not even SIGKILL ends a process before its read has an answer.
            (INTERRUPT, Some(held)) => {
                let id = number(&request.body, 0, 8);
                if held.extract_if(.., |held| held.id == id).count() > 0 {
                    self.reply(id, Err(Errno::EINTR));
                }
            }
            (_, Some(held)) if is_held => held.push(request),
            _ => {
                let answer = self.answer(&request);
                self.reply(request.id, answer);
            }
        }
    }

    fn reply(&self, id: u64, answer: Result<Vec<u8>, Errno>) {
        let (error, body) = match answer {
            Ok(body) => (0, body),
            Err(errno) => (-(errno as i32), Vec::new()),
        };
        let length = narrow((REPLY_HEADER_BYTES + body.len()) as u64);
        let message = [pack(&[], &[length, error.cast_unsigned()]), pack(&[id], &[]), body].concat();

        // The caller may have been killed.
        (&*self.device).write_all(&message).ok();
    }

    fn answer(&mut self, request: &Request) -> Result<Vec<u8>, Errno> {
        match (request.opcode, self.error) {
            // The version, no read-ahead and no flags; the limits of background requests and of writes are the least
            // ones.
            (INIT, _) => Ok([pack(&[], &[7, 31, 0, 0, 0, 4096]), vec![0; 40]].concat()),
            (FLUSH | RELEASE | RELEASEDIR, _) => Ok(Vec::new()),
            (_, Some(errno)) => Err(errno),
            (STATFS, _) => Ok(vec![0; STATFS_BYTES]),
            (GETATTR, _) => Ok([pack(&[0], &[0, 0]), self.attributes(request.node)].concat()),
            (OPEN, _) => Ok(pack(&[0], &[FOPEN_DIRECT_IO, 0])),
            (OPENDIR, _) => Ok(pack(&[0], &[0, 0])),
            (LOOKUP, _) => {
                let is_named =
                    |(_, name): &(usize, &str)| Some(name.as_bytes()) == request.body.strip_suffix(&[0]);
                let (node, _) = self.entries(request.node).find(is_named).ok_or(Errno::ENOENT)?;
                Ok([pack(&[node as u64 + 1, 0, 0, 0], &[0, 0]), self.attributes(node)].concat())
            }
            (READDIR, _) => {
                let entry = |(node, name): (usize, &str)| {
                    let kind = if node < FOLDERS.len() { libc::DT_DIR } else { libc::DT_REG };
                    let mut entry =
                        pack(&[node as u64 + 1, node as u64], &[narrow(name.len() as u64), kind.into()]);
                    entry.extend(name.as_bytes());
                    entry.resize(entry.len().next_multiple_of(8), 0);
                    entry
                };
                Ok(self
                    .entries(request.node)
                    .filter(|(node, _)| *node > request.range().0)
                    .flat_map(entry)
                    .collect())
            }
            (READ, _) => {
                let file = self.file(request.node).ok_or(Errno::EISDIR)?;
                let (offset, size) = request.range();
                let end = self.size(file).min(offset + size);
                let bytes = file.bytes.get(offset..end).unwrap_or_default();
                *self.sent.entry(file.name).or_default() += bytes.len() as u64;
                Ok(bytes.to_vec())
            }
            _ => Err(Errno::ENOSYS),
        }
    }

    fn file(&self, node: usize) -> Option<&'static model::File> {
        self.version.files().get(node.checked_sub(FOLDERS.len())?)
    }

    fn size(&self, file: &model::File) -> usize {
        file.bytes.len() - usize::from(self.is_truncated && file.name == LAST_SHARD)
    }

    /// The nodes in a folder, with their names.
    fn entries(&self, folder: usize) -> impl Iterator<Item = (usize, &'static str)> {
        let paths = FOLDERS.into_iter().chain(self.version.files().iter().map(|file| file.name));
        paths.enumerate().skip(1).filter_map(move |(node, path)| {
            let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
            (FOLDERS.get(folder) == Some(&above)).then_some((node, name))
        })
    }

    /// `fuse_attr`. The times have a fraction of a second, as those of files that were written on the share.
    fn attributes(&self, node: usize) -> Vec<u8> {
        let (size, time, mode) = match self.file(node) {
            Some(file) => (self.size(file) as u64, file.modified, libc::S_IFREG | 0o644),
            None => (0, 0, libc::S_IFDIR | 0o755),
        };
        pack(
            &[node as u64 + 1, size, size.div_ceil(512), time, time, time],
            &[1, 1, 1, mode, 1, 0, 0, 0, 4096, 0],
        )
    }
}
