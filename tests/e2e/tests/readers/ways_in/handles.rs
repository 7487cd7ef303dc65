//! Tests of access to a file without its name. They use file handles, as NFS servers do, and `O_PATH` descriptors.

use std::fs::File;
use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::process::Command;

use anyhow::ensure;
use e2e::origin::shards;
use e2e::scratch::FileSystem;
use e2e::{python, user};

use super::{FILE, STALLED_RATE, StalledLoad};
use crate::recovery::keeper::wait_keeper_exit;

/// Python code that opens `argv[1]` by its file handle.
const BY_HANDLE: &str = "
class Handle(ctypes.Structure):
    _fields_ = [('bytes', ctypes.c_uint), ('type', ctypes.c_int), ('data', ctypes.c_ubyte * 128)]
libc = ctypes.CDLL(None, use_errno=True)
handle, mount = Handle(128), ctypes.c_int()
def checked(result):
    if result < 0:
        raise OSError(ctypes.get_errno(), 'file handle')
    return result
checked(libc.name_to_handle_at(-100, sys.argv[1].encode(), ctypes.byref(handle), ctypes.byref(mount), 0))
directory = os.open(os.path.dirname(sys.argv[1]), os.O_RDONLY)
source = checked(libc.open_by_handle_at(directory, ctypes.byref(handle), os.O_RDONLY))
";

/// Python code that opens it through an `O_PATH` descriptor.
const BY_PATH_DESCRIPTOR: &str = "source = f'/proc/self/fd/{os.open(sys.argv[1], os.O_PATH)}'";

fn check_copy_opened_by(python: fn() -> anyhow::Result<Command>, open: &str) -> anyhow::Result<()> {
    let copy =
        "with open(source, 'rb') as source, open(sys.argv[2], 'wb') as out: shutil.copyfileobj(source, out)";
    let script = format!("import ctypes, os, shutil, sys\n{open}\n{copy}");
    for file_system in [FileSystem::Ext4, FileSystem::Tmpfs] {
        let scene = StalledLoad::on(file_system)?;
        let mut program = python()?;
        program.args(["-c", &script]).arg(scene.file()?.path()).arg(scene.site.scratch_dir().join("out"));
        scene.run(&mut program)?;
        scene.check_copy("out")?;
        scene.complete()?;
    }
    Ok(())
}

#[test]
fn file_handles_read_correct_bytes() -> anyhow::Result<()> {
    // open_by_handle_at(2) needs root.
    check_copy_opened_by(|| Ok(Command::new(python::interpreter()?)), BY_HANDLE)
}

#[test]
fn o_path_descriptors_read_correct_bytes() -> anyhow::Result<()> {
    check_copy_opened_by(python::reader, BY_PATH_DESCRIPTOR)
}

/// A limit that docs/reference/readers.md documents: the keeper cannot detect such descriptors, and exits while they exist.
/// Only the mode of the file protects its readers then.
#[test]
fn o_path_descriptors_that_outlive_the_keeper_show_zeros_to_root_alone() -> anyhow::Result<()> {
    // No other test uses these names. If a file with the same name is mounted somewhere, the keeper truncates its file.
    let StalledLoad { site, agent } = StalledLoad::of(FileSystem::Ext4, shards(5, FILE), STALLED_RATE)?;
    let path = site.targets()[0].path().to_owned();
    let kept = File::options().read(true).custom_flags(libc::O_PATH).open(&path)?;
    agent.interrupt()?;
    wait_keeper_exit(&site)?;
    let read = user::command("cat").arg("/proc/self/fd/0").stdin(kept.try_clone()?).output()?;
    ensure!(!read.status.success() && read.stdout.is_empty(), "a user has read {} bytes", read.stdout.len());
    let mut opened = File::open(format!("/proc/self/fd/{}", kept.as_raw_fd()))?;
    let (found, expected) = (opened.metadata()?, kept.metadata()?);
    ensure!((found.ino(), found.len()) == (expected.ino(), FILE), "opened {found:?} instead of {expected:?}");
    let mut bytes = Vec::new();
    opened.read_to_end(&mut bytes)?;
    let is_hole = |page: &[u8]| page.iter().all(|byte| *byte == 0);
    ensure!(
        bytes.chunks(4096).any(is_hole),
        "{} bytes without a page of zeros: update docs/reference/readers.md",
        bytes.len()
    );
    Ok(())
}
