//! Rule 1: each visible file equals its object, also after a power cut.

use std::fs::{self, File};
use std::path::Path;

use anyhow::{Context, ensure};

use super::planted::Planted;
use super::{expect_finding, visible_names_below};
use crate::matrix::cell::SourceKind;
use crate::matrix::model::{LAST_SHARD, Version};
use crate::matrix::node::{Node, TIME_LIMIT, retry};

/// Fails if a name of the model leads to other bytes than those of a version, or of the user's edit.
pub(super) fn check(node: &Node, planted: &Planted) -> anyhow::Result<()> {
    for path in visible_names_below(node.disk())? {
        // A placeholder leads to no file.
        let objects = objects_of(&path);
        if objects.is_empty() || !path.is_file() {
            continue;
        }

        let bytes = fs::read(&path).with_context(|| format!("read {}", path.display()))?;
        ensure!(
            objects.contains(&bytes.as_slice()) || planted.contains(&bytes),
            "{} has {} bytes that are not its object",
            path.display(),
            bytes.len()
        );
    }
    Ok(())
}

/// The same after the node has lost its memory, and all that was not synced. Its names survive, so a file that a
/// command has called complete must have its bytes.
pub(super) fn check_after_power_cut(node: &Node, planted: &Planted) -> anyhow::Result<()> {
    node.empty_memory()?;
    node.lose_unwritten_data()?;
    check(node, planted)
}

/// The objects of both versions whose names end this path.
fn objects_of(path: &Path) -> Vec<&'static [u8]> {
    let is_gguf = path.extension().is_some_and(|extension| extension == "gguf");
    let path = if is_gguf { path.with_extension("safetensors") } else { path.to_owned() };

    let files = Version::One.files().iter().chain(Version::Two.files());
    files.filter(|file| path.ends_with(file.name)).map(|file| file.bytes.as_slice()).collect()
}

#[test]
fn control_finds_zeros_and_a_file_that_was_not_synced() -> anyhow::Result<()> {
    let node = Node::new(SourceKind::Bucket)?;
    let planted = Planted::default();
    let path = node.models().join(LAST_SHARD);
    let object = objects_of(&path)[0];

    File::create(&path)?.set_len(object.len() as u64)?;
    expect_finding(check(&node, &planted), "not its object")?;

    // Another test may sync all disks before the power fails.
    retry(TIME_LIMIT, || {
        fs::remove_file(&path)?;
        fs::write(&path, object)?;
        check(&node, &planted)?;
        expect_finding(check_after_power_cut(&node, &planted), "not its object")
    })
}
