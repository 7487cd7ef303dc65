//! Tests of overlays over the model directory, and of a file system image in it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use e2e::origin::ModelFile;
use e2e::python;
use e2e::reader::SAFETENSORS;
use e2e::safetensors::write_safetensors;
use e2e::scratch::{FileSystem, Scratch, run, unmount};

use super::{STALLED_RATE, StalledLoad, TIMEOUT, Target};

/// Rate limit of the server in bytes per second. llama.cpp maps and uses its model of 98 MB long before it is loaded.
const SLOW: u64 = 2_000_000;

/// Mounts a writable overlay over the model directory, like a container. It disappears with the mount namespace of the
/// test.
fn mount_overlay(scene: &StalledLoad) -> anyhow::Result<PathBuf> {
    // On some kernels, the upper layer cannot be on a tmpfs.
    let (upper, work) = (scene.directory("upper")?, scene.directory("work")?);
    let merged = scene.directory("merged")?;
    let [lower, upper, work] =
        [&scene.site.model_dir(), &upper, &work].map(|path| path.display().to_string());
    let options = format!("lowerdir={lower},upperdir={upper},workdir={work}");
    run(Command::new("mount").args(["-t", "overlay", "overlay", "-o", &options]).arg(&merged))?;
    Ok(merged)
}

fn below(directory: &Path, file: &Target) -> anyhow::Result<PathBuf> {
    Ok(directory.join(file.path().file_name().context("a file without a name")?))
}

fn check_read_through_overlay(kind: &str) -> anyhow::Result<()> {
    for file_system in [FileSystem::Ext4, FileSystem::Tmpfs] {
        let scene = StalledLoad::on(file_system)?;
        let merged = mount_overlay(&scene)?;
        scene.check_read(&below(&merged, &scene.file()?)?, kind)?;
        unmount(&merged)?;
        scene.complete()?;
    }
    Ok(())
}

#[test]
fn read_through_overlayfs_sees_correct_bytes() -> anyhow::Result<()> {
    check_read_through_overlay("read")
}

#[test]
fn mmap_through_overlayfs_sees_correct_bytes() -> anyhow::Result<()> {
    check_read_through_overlay("mmap-private")
}

/// A reader that does not use the overlay only waits for its range, not for the whole file.
#[test]
fn readers_beside_an_overlayfs_get_their_range_at_once_slow() -> anyhow::Result<()> {
    let scene = StalledLoad::of(FileSystem::Ext4, e2e::origin::shards(1, 256 * crate::MIB), 40_000_000)?;
    let merged = mount_overlay(&scene)?;
    scene.reading("pread").tail(4096).ops(1).spawn([&scene.file()?])?.expect_correct(TIMEOUT)?;
    let sent = scene.site.origin().bytes_sent();
    ensure!(sent < scene.site.origin().size(), "the reader waited for the whole file");
    unmount(&merged)?;
    scene.complete()
}

#[test]
fn safetensors_reads_correct_bytes_through_overlayfs_slow() -> anyhow::Result<()> {
    let references = Scratch::directory()?;
    let reference = references.path().join("reference");
    write_safetensors(&reference, 3, 12, 1 << 20)?;
    let files = vec![ModelFile::from_file("model.safetensors", reference)?];
    let scene = StalledLoad::of(FileSystem::Ext4, files, STALLED_RATE)?;
    let merged = mount_overlay(&scene)?;
    let target = Target::new(below(&merged, &scene.file()?)?, scene.content()?);
    let mut reader = scene.reading(SAFETENSORS).ops(3).spawn([&target])?;
    scene.resume_when_held(reader.process())?;
    reader.expect_correct(TIMEOUT)?;
    unmount(&merged)?;
    scene.complete()
}

#[test]
fn llama_cpp_answers_from_a_model_on_overlayfs_slow() -> anyhow::Result<()> {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../xtask/demo").canonicalize()?;
    let python = python::interpreter()?;
    let references = Scratch::directory()?;
    let split = Command::new(&python)
        .arg(xtask.join("split_gguf.py"))
        .args([python::model()?.as_os_str(), references.path().join("model").as_os_str(), "1".as_ref()])
        .output()?;
    ensure!(split.status.success(), "{split:?}");
    let model = PathBuf::from(String::from_utf8(split.stdout)?.trim());
    let scene = StalledLoad::of(
        FileSystem::Ext4,
        vec![ModelFile::from_file("model-00001-of-00001.gguf", model)?],
        SLOW,
    )?;
    let merged = mount_overlay(&scene)?;
    let mut llama = python::reader()?;
    llama.arg(xtask.join("run_llama.py")).arg(below(&merged, &scene.file()?)?).arg("4");
    // llama.cpp reads the header first, and may be held for that range. The test waits for its mapping.
    let whole = format!("0..{}", scene.site.origin().size());
    let text =
        scene.run_until(&mut llama, |held| held.field("range").is_some_and(|range| range == &whole))?;
    ensure!(text.contains("The capital of France is Paris"), "{text}");
    unmount(&merged)?;
    scene.complete()
}

/// Mounts an image in the model directory before it is loaded.
#[test]
fn loop_mounted_image_has_correct_bytes_slow() -> anyhow::Result<()> {
    for file_system in [FileSystem::Ext4, FileSystem::Tmpfs] {
        let references = Scratch::directory()?;
        let (content, image) = (references.path().join("content"), references.path().join("image"));
        std::fs::create_dir(&content)?;
        std::fs::write(content.join("words"), "right".repeat(1 << 20))?;
        run(Command::new("mkfs.ext4").args(["-q", "-d"]).args([&content, &image]).arg("16M"))?;
        let scene =
            StalledLoad::of(file_system, vec![ModelFile::from_file("disk.img", image)?], STALLED_RATE)?;
        scene.run_in_shell(
            Command::new("sh"),
            r#"mkdir "$2/mnt"; mount -o loop,ro "$1" "$2/mnt"; cp "$2/mnt/words" "$2/out"; umount "$2/mnt""#,
        )?;
        let same =
            std::fs::read(scene.site.scratch_dir().join("out"))? == std::fs::read(content.join("words"))?;
        ensure!(same, "the file system in the image has other bytes");
        scene.complete()?;
    }
    Ok(())
}
