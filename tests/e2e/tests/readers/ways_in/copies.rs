//! Tests of programs that copy or archive a file, and search it for holes.

use anyhow::ensure;
use e2e::agent::PROBES_ATTACHED;
use e2e::scratch::FileSystem;

use super::StalledLoad;
use crate::readers::engine::Engine;

/// Runs a shell command that copies `$1` to `$2/out` during the load, and verifies the copy.
fn check_copy_program(file_system: FileSystem, line: &str) -> anyhow::Result<()> {
    let scene = StalledLoad::on(file_system)?;
    scene.shell(line)?;
    scene.check_copy("out")?;
    scene.complete()
}

fn check_on_disk_and_tmpfs(line: &str) -> anyhow::Result<()> {
    check_copy_program(FileSystem::Ext4, line)?;
    check_copy_program(FileSystem::Tmpfs, line)
}

const UNPACK: &str = r#"tar -xOf "$2/packed" > "$2/out""#;

#[test]
fn bsdtar_archives_correct_bytes() -> anyhow::Result<()> {
    check_on_disk_and_tmpfs(&format!(r#"bsdtar -cf "$2/packed" -C "${{1%/*}}" "${{1##*/}}"; {UNPACK}"#))
}

#[test]
fn sparse_tar_archives_correct_bytes() -> anyhow::Result<()> {
    check_on_disk_and_tmpfs(&format!(r#"tar -S -cf "$2/packed" -C "${{1%/*}}" "${{1##*/}}"; {UNPACK}"#))
}

#[test]
fn sparse_cp_copies_correct_bytes() -> anyhow::Result<()> {
    check_on_disk_and_tmpfs(r#"cp --sparse=always --reflink=never "$1" "$2/out""#)
}

#[test]
fn sparse_rsync_copies_correct_bytes() -> anyhow::Result<()> {
    check_on_disk_and_tmpfs(r#"rsync -S "$1" "$2/out""#)
}

#[test]
fn qemu_img_converts_correct_bytes() -> anyhow::Result<()> {
    check_on_disk_and_tmpfs(r#"qemu-img convert -f raw -O raw "$1" "$2/out""#)
}

#[test]
fn reflink_copies_have_correct_bytes() -> anyhow::Result<()> {
    for file_system in [FileSystem::Xfs, FileSystem::Btrfs] {
        check_copy_program(file_system, r#"cp --reflink=always "$1" "$2/out""#)?;
    }
    Ok(())
}

/// A program that the agent does not know is killed, and the log says why.
#[test]
fn a_search_for_holes_is_fatal_and_logged() -> anyhow::Result<()> {
    let scene = StalledLoad::on(FileSystem::Ext4)?;
    scene.agent.wait_for(PROBES_ATTACHED)?;
    let path = scene.file()?.path().to_owned();
    let mut program = Engine::start(&path)?;

    program.send("os.lseek(os.open(path, 0), 0, os.SEEK_DATA)")?;

    let event = scene.agent.wait_for("hole_search_detected")?;
    ensure!(event.str_field("program") == "python3", "{}", event.line());
    ensure!(Some(event.str_field("file")) == path.to_str(), "{}", event.line());
    program.expect_killed()?;
    scene.complete()
}
