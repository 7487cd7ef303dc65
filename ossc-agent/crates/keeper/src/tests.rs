//! Tests of keepers on threads, with real groups and held readers. They need root, and a disk file system at /var/tmp
//! that accepts pre-content marks.

use std::fs::{DirBuilder, File};
use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tempfile::TempDir;

use super::connection::Connection;
use super::protocol::{self, Message, SOCKET};
use super::server::{ServerOptions, serve};
use super::{
    Error, GateFds, Inherited, InheritedEvent, Keeper, PendingEvents, PendingRead, RestoredFds, Settings,
    Takeover,
};
use ossc_base::ByteRange;
use ossc_modeldir::{ConnectOutcome, Inode, STATE_DIR};
use ossc_sys::fanotify::{EventBuffer, Group, Mark};
use ossc_sys::unix_socket::{self, WhenFull};

/// A deadline that no test reaches.
const LONG: Duration = Duration::from_secs(1000);

/// One gated file, a keeper that holds its readers, and a first agent.
struct KeeperFixture {
    dir: TempDir,
    /// Opened before the mark.
    file: File,
    inode: Inode,
    group: Group,
    record: PendingEvents,
    keeper: JoinHandle<()>,
    agent: Keeper,
}

impl KeeperFixture {
    fn new(deadline: Duration) -> Self {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        DirBuilder::new().mode(0o700).create(dir.path().join(STATE_DIR)).unwrap();
        let path = dir.path().join("model");
        let file = File::options().read(true).write(true).create_new(true).open(path).unwrap();
        file.set_len(8192).unwrap();
        let stat = nix::sys::stat::fstat(&file).unwrap();
        let inode = Inode { dev: stat.st_dev, ino: stat.st_ino };
        let (group, record) = (Group::new().unwrap(), PendingEvents::create().unwrap());
        let (ours, theirs) = unix_socket::pair().unwrap();
        let config = ServerOptions {
            model_dir: Some(dir.path().to_owned()),
            awaits_service: false,
            clean_up: |_, _| (),
        };
        let keeper = thread::spawn(move || serve(&config, theirs, None).unwrap());
        let gate_fds = GateFds::new(&group, &record).unwrap();
        let files = [file.as_fd()];
        let agent = Keeper::connect(
            settings(&dir, deadline),
            Connection::new(ours).unwrap(),
            gate_fds,
            &files,
            Vec::new(),
        )
        .unwrap();
        group.mark(Mark::PreAccess, file.as_fd()).unwrap();
        Self { dir, file, inode, group, record, keeper, agent }
    }

    /// A thread that blocks in a read of the file. No gate answers its event, although it belongs to this process.
    fn reader(&self) -> JoinHandle<std::io::Result<[u8; 4]>> {
        let path = self.dir.path().join("model");
        thread::spawn(move || {
            let mut bytes = [1; 4];
            File::open(path)?.read_exact(&mut bytes)?;
            Ok(bytes)
        })
    }
}

/// The readers of an agent that has ended.
fn take_over(model_dir: &Path, mut restored: Option<RestoredFds>) -> Result<Option<Inherited>, Error> {
    Ok(match super::take_over(model_dir, &mut restored)? {
        Takeover::Inherited(inherited) => Some(inherited),
        Takeover::NoKeeper | Takeover::Refused => None,
    })
}

fn settings(dir: &TempDir, deadline: Duration) -> Settings {
    Settings { model_dir: dir.path().to_owned(), deadline, arguments: Vec::new() }
}

/// The agent dies: all its descriptors close.
fn kill_agent(fixture: KeeperFixture) -> (TempDir, JoinHandle<()>) {
    let KeeperFixture { dir, keeper, .. } = fixture;
    (dir, keeper)
}

#[test]
fn a_keeper_that_ends_before_it_accepts_the_connection_has_nothing_to_take_over() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    DirBuilder::new().mode(0o700).create(dir.path().join(STATE_DIR)).unwrap();
    let keeper = SOCKET.listen(dir.path()).unwrap();
    let path = dir.path().to_owned();
    let agent = thread::spawn(move || take_over(&path, None));
    poll(&mut [PollFd::new(keeper.as_fd(), PollFlags::POLLIN)], PollTimeout::NONE).unwrap();
    drop(keeper);
    assert!(agent.join().unwrap().unwrap().is_none());
}

#[test]
fn takeover_passes_all_descriptors_and_keeper_continues() {
    let fixture = KeeperFixture::new(LONG);
    let inode = fixture.inode;
    assert!(take_over(fixture.dir.path(), None).unwrap().is_none(), "its agent lives");
    let wanted = PendingRead::File(inode, ByteRange::new(0, 4));
    fixture.record.insert(7000, 11, wanted);
    fixture.record.insert(7001, 12, wanted);
    fixture.record.remove(7001);
    let (dir, keeper) = kill_agent(fixture);
    drop(take_over(dir.path(), None).unwrap().expect("an agent that fails before it adopts the keeper"));

    let Inherited { socket, group, record, files, pending } =
        take_over(dir.path(), None).unwrap().expect("a keeper");
    let [InheritedEvent { number: 7000, pid: 11, wanted: found, reserved_fd: Some(_) }] = &pending[..] else {
        panic!("{pending:?}");
    };
    assert_eq!(*found, wanted);
    let [(held, file)] = &files[..] else { panic!("{files:?}") };
    assert_eq!(*held, inode);
    let gate_fds = GateFds::new(&group, &record).unwrap();
    let file = file.as_fd();
    let next =
        Keeper::adopt_or_start(settings(&dir, LONG), Some(socket.unwrap()), gate_fds, &[file], Vec::new())
            .unwrap();
    assert!(take_over(dir.path(), None).unwrap().is_none(), "its agent lives again");
    next.release(inode);
    next.shutdown(&[]);
    keeper.join().unwrap();
    assert!(take_over(dir.path(), None).unwrap().is_none());
}

#[test]
fn readers_are_held_until_the_deadline_and_fail_then() {
    let fixture = KeeperFixture::new(Duration::ZERO);
    // The agent has read the event of the first reader, and not that of the second one.
    let first = fixture.reader();
    let mut buffer = EventBuffer::new();
    let mut taken = Vec::new();
    while taken.is_empty() {
        let batch = fixture.group.read(Mark::PreAccess, 1, &mut buffer);
        taken = batch.map(|batch| batch.map(Result::unwrap).collect()).unwrap_or_default();
    }
    let second = fixture.reader();
    let (_dir, keeper) = kill_agent(fixture);
    for reader in [first, second] {
        let error = reader.join().unwrap().unwrap_err();
        assert_eq!(error.raw_os_error(), Some(Errno::EIO as i32));
    }
    drop(taken);
    keeper.join().unwrap();
}

#[test]
fn readers_with_open_files_get_eio_after_shutdown() {
    let fixture = KeeperFixture::new(LONG);
    let mut open = File::open(fixture.dir.path().join("model")).unwrap();
    let KeeperFixture { dir: _dir, file, keeper, agent, .. } = fixture;
    agent.shutdown(&[file.as_fd()]);
    let mut bytes = [1; 4];
    let error = open.read_exact(&mut bytes).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(Errno::EIO as i32));
    assert!(!keeper.is_finished());
    drop(open);
    keeper.join().unwrap();
}

#[test]
fn a_file_that_stays_open_is_truncated_at_the_last_stop() {
    let fixture = KeeperFixture::new(LONG);
    let mut open = File::open(fixture.dir.path().join("model")).unwrap();
    let KeeperFixture { dir: _dir, file, group, keeper, agent, .. } = fixture;
    protocol::send(agent.socket(), Message::Goodbye { last: true }, &[]).unwrap();
    keeper.join().unwrap();
    assert_eq!(file.metadata().unwrap().len(), 0);
    // Nothing holds readers any more.
    drop((group, agent));
    assert_eq!(open.read(&mut [1; 4]).unwrap(), 0);
}

#[test]
fn keeper_exits_with_agent_when_all_files_are_complete() {
    let fixture = KeeperFixture::new(LONG);
    fixture.agent.release(fixture.inode);
    fixture.group.unmark(Mark::PreAccess, fixture.file.as_fd()).unwrap();
    let (_dir, keeper) = kill_agent(fixture);
    keeper.join().unwrap();
}

/// A message of this version and kind.
fn message(version: u64, kind: u64) -> Vec<u8> {
    [0x6f73_7363_6b65_6570 + version, kind, 0, 0].map(u64::to_ne_bytes).concat()
}
/// The version before the current one, and the one after.
const OTHER_VERSIONS: [u64; 2] = [1, 3];

#[test]
fn agent_reports_version_mismatch_of_keeper() {
    for other in OTHER_VERSIONS {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        DirBuilder::new().mode(0o700).create(dir.path().join(STATE_DIR)).unwrap();
        let listener = SOCKET.listen(dir.path()).unwrap();
        let keeper = thread::spawn(move || {
            let agent = unix_socket::accept(listener.as_fd()).unwrap();
            unix_socket::send(agent.as_fd(), &message(other, 8), &[], WhenFull::Wait).unwrap();
            // The agent closes the connection without a message, and so changes nothing.
            assert_eq!(unix_socket::receive(agent.as_fd(), &mut [0; 64]).unwrap().0, 0);
        });
        let error = take_over(dir.path(), None).unwrap_err();
        let Error::VersionMismatch { theirs, ours: 2, .. } = error else { panic!("{error:?}") };
        assert_eq!(theirs, other);
        assert!(error.to_string().contains("start that version again"), "{error}");
        keeper.join().unwrap();
    }
}

#[test]
fn keeper_survives_agents_of_other_versions() {
    let fixture = KeeperFixture::new(LONG);
    fixture.record.insert(7000, 11, PendingRead::File(fixture.inode, ByteRange::new(0, 4)));
    // The keeper ignores a kind of message that only later agents have.
    unix_socket::send(fixture.agent.socket(), &message(3, 1), &[], WhenFull::Wait).unwrap();
    let (dir, keeper) = kill_agent(fixture);
    for other in OTHER_VERSIONS {
        let successor = loop {
            // Refused while another agent is connected.
            let ConnectOutcome::Connected(successor) = SOCKET.connect(dir.path()).unwrap() else {
                panic!("no keeper listens");
            };
            if unix_socket::receive(successor.as_fd(), &mut [0; 64]).unwrap().0 > 0 {
                break successor;
            }
        };
        unix_socket::send(successor.as_fd(), &message(other, 6), &[], WhenFull::Wait).unwrap();
    }
    let Inherited { socket, group, record, files, pending, .. } = loop {
        // Refused while another agent is connected.
        if let Some(inherited) = take_over(dir.path(), None).unwrap() {
            break inherited;
        }
    };
    assert_eq!(pending.len(), 1);
    let gate_fds = GateFds::new(&group, &record).unwrap();
    let file = files[0].1.as_fd();
    let next =
        Keeper::adopt_or_start(settings(&dir, LONG), Some(socket.unwrap()), gate_fds, &[file], Vec::new())
            .unwrap();
    next.release(files[0].0);
    next.shutdown(&[]);
    keeper.join().unwrap();
}

#[test]
fn detach_sets_the_takeover_deadline() {
    let fixture = KeeperFixture::new(LONG);
    let reader = fixture.reader();
    let KeeperFixture { dir: _dir, file, group, record, keeper, agent, .. } = fixture;
    agent.announce_exit(Duration::ZERO);
    drop(agent);
    drop((group, record, file));
    let error = reader.join().unwrap().unwrap_err();
    assert_eq!(error.raw_os_error(), Some(Errno::EIO as i32));
    keeper.join().unwrap();
}

#[test]
fn restored_fds_replace_a_missing_keeper() {
    let fixture = KeeperFixture::new(LONG);
    let wanted = PendingRead::File(fixture.inode, ByteRange::new(0, 4));
    fixture.record.insert(7000, 11, wanted);
    let own = |fd: std::os::fd::BorrowedFd<'_>| fd.try_clone_to_owned().unwrap();
    let restored = || {
        let files = vec![own(fixture.file.as_fd())];
        let (group, record) = (own(fixture.group.as_fd()), own(fixture.record.as_fd()));
        RestoredFds { group, record, files }
    };
    let with_keeper = restored().relocate_fds().unwrap();
    let alone = restored().relocate_fds().unwrap();
    let number = |fd: &std::os::fd::OwnedFd| std::os::fd::AsRawFd::as_raw_fd(fd);
    assert!(number(&alone.group) > 7000, "above the numbers of held readers");
    assert!(number(&alone.files[0]) < 7000, "files stay where no reader was held");
    // A keeper that runs has precedence over restored descriptors.
    assert!(take_over(fixture.dir.path(), Some(with_keeper)).unwrap().is_none(), "its agent lives");
    SOCKET.unlink(fixture.dir.path()).unwrap();
    let inherited = take_over(fixture.dir.path(), Some(alone)).unwrap().expect("the restored descriptors");
    assert!(inherited.socket.is_none());
    let [InheritedEvent { number: 7000, pid: 11, wanted: found, reserved_fd: Some(_) }] =
        &inherited.pending[..]
    else {
        panic!("{:?}", inherited.pending);
    };
    assert_eq!(*found, wanted);
    assert_eq!(inherited.files[0].0, fixture.inode);
    drop(inherited);
    fixture.agent.release(fixture.inode);
    fixture.agent.shutdown(&[]);
    fixture.keeper.join().unwrap();
}

#[test]
fn an_agent_without_a_keeper_truncates_files_that_stay_open() {
    let KeeperFixture { dir, file, inode, group, record, keeper, agent } = KeeperFixture::new(LONG);
    let mut open = File::open(dir.path().join("model")).unwrap();
    // The keeper exits, as it has no files.
    agent.release(inode);
    protocol::send(agent.socket(), Message::Goodbye { last: false }, &[]).unwrap();
    keeper.join().unwrap();
    agent.shutdown(&[file.as_fd()]);
    drop((group, record));
    assert_eq!(open.read(&mut [1; 4]).unwrap(), 0);
}

#[test]
fn no_release_is_lost_when_the_keeper_falls_behind() {
    let KeeperFixture { dir, file, inode, group, record, keeper, agent } = KeeperFixture::new(LONG);
    let mut open = File::open(dir.path().join("model")).unwrap();
    // Many times what a socket buffers.
    (0..20_000).for_each(|ino| agent.release(Inode { dev: 0, ino }));
    agent.release(inode);
    agent.announce_exit(Duration::ZERO);
    drop(agent);
    drop((group, record, file));
    keeper.join().unwrap();
    assert_eq!(open.read(&mut [1; 4]).unwrap(), 4);
}

#[test]
fn the_next_agent_is_not_refused_for_unread_messages_of_a_dead_one() {
    let fixture = KeeperFixture::new(LONG);
    (0..200).for_each(|ino| fixture.agent.release(Inode { dev: 0, ino }));
    let (dir, keeper) = kill_agent(fixture);
    let Inherited { socket, group, record, files, .. } =
        take_over(dir.path(), None).unwrap().expect("a keeper");
    let gate_fds = GateFds::new(&group, &record).unwrap();
    let next = Keeper::adopt_or_start(settings(&dir, LONG), Some(socket.unwrap()), gate_fds, &[], Vec::new())
        .unwrap();
    next.release(files[0].0);
    next.shutdown(&[]);
    keeper.join().unwrap();
}
