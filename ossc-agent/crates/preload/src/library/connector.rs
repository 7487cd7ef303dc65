//! Starts a load for a program that has the OSS Connector's variables.
//!
//! A program whose arguments name `MODEL_DIR` starts it before its `main`, and its children share that load. Any other starts it at its
//! first call in that directory. `ossc-agent connector attach` does the work, and returns when the directory has all names.

use core::ffi::c_char;
use core::ptr::null;
use core::sync::atomic::{AtomicI32, Ordering::SeqCst};

use crate::placeholder::{AF_UNIX, SOCK_SEQPACKET};
use crate::protocol::{AGENTS, LAZY_OPEN_VARIABLE, PROGRAM_VARIABLE, attached};
use crate::sys::{self, AT_FDCWD, CPath, Fd, O_CLOEXEC, errno, variable};

/// Programs that see the directory as it is. The last ones start an engine as another user, whose load it must be.
const EXCLUDED_PROGRAMS: [&[u8]; 14] = [
    b"ossc-agent",
    b"rm",
    b"rmdir",
    b"mkdir",
    b"chmod",
    b"chown",
    b"mount",
    b"umount",
    b"df",
    b"du",
    b"setpriv",
    b"gosu",
    b"su-exec",
    b"runuser",
];

/// One of the values below, or the id of the process in which a thread waits for the agent.
static STATE: AtomicI32 = AtomicI32::new(NOTHING_TO_DO);
const NOTHING_TO_DO: i32 = 0;
const NOT_STARTED: i32 = -1;
const STARTED_FOR_LAZY_OPEN: i32 = -2;
const FAILED: i32 = -3;
const EXCLUDED: i32 = -4;

/// A `posix_spawn_file_actions_t`, which has 80 bytes.
type FileActions = [usize; 16];

// SAFETY: as in `sys`.
unsafe extern "C" {
    safe static environ: usize;
    safe fn getpid() -> i32;
    safe fn usleep(microseconds: u32) -> i32;
    safe fn _exit(status: i32) -> !;
    safe fn setenv(name: &CPath, value: &CPath, overwrite: i32) -> i32;
    safe fn socketpair(domain: i32, kind: i32, protocol: i32, ends: &mut [i32; 2]) -> i32;
    safe fn waitpid(pid: i32, status: &mut i32, options: i32) -> i32;
    safe fn posix_spawn_file_actions_init(actions: &mut FileActions) -> i32;
    fn posix_spawn_file_actions_adddup2(actions: &mut FileActions, from: i32, to: i32) -> i32;
    fn posix_spawn_file_actions_destroy(actions: &mut FileActions) -> i32;
    fn posix_spawnp(
        pid: &mut i32,
        program: *const c_char,
        actions: &FileActions,
        attributes: usize,
        arguments: &[*const c_char; 5],
        variables: usize,
    ) -> i32;
    fn write(fd: i32, bytes: *const u8, length: usize) -> isize;
}

#[used]
#[unsafe(link_section = ".init_array")]
static CONSTRUCTOR: extern "C" fn() = begin;

extern "C" fn begin() {
    let is_enabled = variable("ENABLE_CONNECTOR") == Some(b"1") && variable("OSS_PATH").is_some();
    let Some(model_dir) = model_dir().filter(|_| is_enabled && variable(PROGRAM_VARIABLE).is_none()) else {
        return;
    };
    let (cause, arguments) = (errno().get(), CPath::read(b"/proc/self/cmdline"));
    let mut words = arguments.iter().flat_map(|text| text.bytes().split(|byte| matches!(byte, 0 | b'=')));
    let program = words.next().and_then(|path| path.rsplit(|byte| *byte == b'/').next());
    if program.is_some_and(|name| EXCLUDED_PROGRAMS.contains(&name)) {
        STATE.store(EXCLUDED, SeqCst);
    } else if words.any(|word| is_within(word, model_dir)) {
        STATE.store(attach().unwrap_or_else(|status| _exit(status)), SeqCst);
        // Later, another thread could be reading the environment.
        export(PROGRAM_VARIABLE, getpid());
        allows_lazy_open().then(|| export(LAZY_OPEN_VARIABLE, 1));
    } else {
        STATE.store(NOT_STARTED, SeqCst);
    }
    errno().set(cause);
}

fn export(name: &str, value: i32) -> Option<i32> {
    Some(setenv(&CPath::join(&[name.as_bytes()])?, &CPath::format(format_args!("{value}"))?, 1))
}

fn model_dir<'a>() -> Option<&'a [u8]> {
    let path = variable("MODEL_DIR")?;
    Some(path.strip_suffix(b"/").unwrap_or(path)).filter(|path| !path.is_empty())
}

fn is_within(path: &[u8], folder: &[u8]) -> bool {
    path.strip_prefix(folder).is_some_and(|rest| rest.is_empty() || rest.starts_with(b"/"))
}

pub(crate) fn is_excluded() -> bool {
    STATE.load(SeqCst) == EXCLUDED
}

pub(crate) fn allows_lazy_open() -> bool {
    STATE.load(SeqCst) == STARTED_FOR_LAZY_OPEN
}

/// To be called before each call with a path. False if that is in the model directory, and the load cannot start.
pub(crate) fn provide(at: i32, path: &[u8]) -> bool {
    matches!(STATE.load(SeqCst), NOTHING_TO_DO | STARTED_FOR_LAZY_OPEN)
        || is_in_model_dir(at, path) != Some(true)
        || start_once()
}

#[inline(never)]
fn is_in_model_dir(at: i32, path: &[u8]) -> Option<bool> {
    let absolute = |at, path: &[u8]| {
        if path.starts_with(b"/") {
            return CPath::join(&[path]);
        }
        let folder = if at == AT_FDCWD { CPath::join(&[b"/proc/self/cwd"]) } else { CPath::of_fd(at) };
        CPath::join(&[folder?.read_link(AT_FDCWD)?.bytes(), b"/", path.strip_prefix(b"./").unwrap_or(path)])
    };
    Some(is_within(absolute(at, path)?.bytes(), absolute(AT_FDCWD, model_dir()?)?.bytes()))
}

fn start_once() -> bool {
    loop {
        match STATE.load(SeqCst) {
            state if state == getpid() => _ = usleep(10_000),
            // After fork(2), the waiting thread is in another process.
            state @ (NOT_STARTED | 1..) => {
                if STATE.compare_exchange(state, getpid(), SeqCst, SeqCst).is_ok() {
                    STATE.store(attach().unwrap_or(FAILED), SeqCst);
                }
            }
            state => return state != FAILED,
        }
    }
}

/// Runs the agent. Returns the next state, or an exit status.
#[inline(never)]
fn attach() -> Result<i32, i32> {
    const F_DUPFD: i32 = 0;
    // Scripts name the descriptors up to 9.
    const FIRST_DESCRIPTOR: i32 = 10;
    let mut ends = [-1; 2];
    socketpair(AF_UNIX.into(), SOCK_SEQPACKET | O_CLOEXEC, 0, &mut ends);
    let [own, other] = ends.map(Fd);
    let Some(agent) = spawn(other) else {
        let message = b"libossc_preload.so: cannot start ossc-agent; put its folder into PATH\n";
        // SAFETY: the length is that of the message.
        unsafe { write(2, message.as_ptr(), message.len()) };
        return Err(127);
    };
    let answer = loop {
        let Some((answer, kept)) = sys::receive(&own) else { break None };
        kept.map(|kept| sys::fcntl(kept.0, F_DUPFD, FIRST_DESCRIPTOR));
        if answer != attached::NOT_YET {
            break Some(answer);
        }
    };
    // A handler of the program may take the status first.
    let mut status = 0;
    waitpid(agent, &mut status, 0);
    match answer {
        Some(attached::READY_FOR_LAZY_OPEN) => Ok(STARTED_FOR_LAZY_OPEN),
        Some(_) => Ok(NOTHING_TO_DO),
        // WEXITSTATUS.
        None => Err((status >> 8 & 0xff).max(1)),
    }
}

/// Returns the process id of the agent, which gets the socket as its standard output.
#[expect(clippy::multiple_unsafe_ops_per_block, reason = "all calls have the one condition")]
fn spawn(socket: Fd) -> Option<i32> {
    let (own, mut actions, mut pid) = (CPath::format(format_args!("{}", getpid()))?, [0; 16], 0);
    let arguments =
        [AGENTS[0].as_ptr(), c"connector".as_ptr(), c"attach".as_ptr(), own.bytes().as_ptr().cast(), null()];
    posix_spawn_file_actions_init(&mut actions);
    // SAFETY: the actions are initialized, each text ends with a zero, and the arguments with a null pointer.
    unsafe {
        let has_started = posix_spawn_file_actions_adddup2(&mut actions, socket.0, 1) == 0
            && AGENTS
                .iter()
                .any(|agent| posix_spawnp(&mut pid, agent.as_ptr(), &actions, 0, &arguments, environ) == 0);
        posix_spawn_file_actions_destroy(&mut actions);
        drop(socket);
        has_started.then_some(pid)
    }
}
