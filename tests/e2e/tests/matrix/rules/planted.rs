//! Rule 4: the user's own files and edits outlast a cell.
//!
//! Each has a text of its own. ossc may rename an edit or its folder, so the check looks for the text and not for the name.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use e2e::user;

use super::{expect_finding, visible_names_below};
use crate::matrix::cell::{Cell, Entrance, History, Place, SourceKind, User};
use crate::matrix::model::EDITED_FILE;
use crate::matrix::node::{Node, TIME_LIMIT, retry};

/// No planted text is longer.
const MAX_BYTES: u64 = 100;

/// What the user has written so far.
#[derive(Default)]
pub(in crate::matrix) struct Planted {
    files: RefCell<Vec<UsersFile>>,
}

struct UsersFile {
    path: PathBuf,
    text: String,
}

impl Planted {
    /// Puts a file where the cell is going to store its model. The folder is open to all, so that it hides no mistake
    /// from the check of rule 5.
    pub(in crate::matrix) fn before_cell(&self, node: &Node, cell: Cell) -> anyhow::Result<()> {
        let folder = match cell.entrance {
            Entrance::Volume => node.models(),
            _ if cell.has_copy_dir() => node.copy_dir(),
            // An agent mounts its tmpfs only on an empty folder.
            _ if cell.has_tmpfs() => node.models(),
            _ if cell.has_model_dir() => node.model_dir(),
            _ if cell.is_in_url_cache() => node.url_cache(),
            _ => node.hub_cache(),
        };
        fs::create_dir_all(&folder)?;
        if cell.user == User::Root {
            // Root follows no link to its private files through a folder of another user.
            chown(node.models(), Some(0), Some(0))?;
        }

        let follows_users_download =
            cell.entrance == Entrance::Service && cell.history == History::OtherEntrance;
        if cell.user == User::Ordinary || follows_users_download {
            chown(&folder, Some(user::ID), Some(user::ID))?;
        }
        self.add_file(&folder)
    }

    /// Adds a file to the folder in which a program has found its model, and edits a file that the next version replaces.
    pub(in crate::matrix) fn in_model(&self, cell: Cell, folder: &Path) -> anyhow::Result<()> {
        // A volume is read-only, and a tmpfs keeps nothing.
        if cell.entrance == Entrance::Volume || cell.has_tmpfs() {
            return Ok(());
        }

        // Only the preloaded library finds the files of a snapshot that has no copy on the disk.
        let is_only_in_memory = cell.entrance == Entrance::RunHub && cell.place == Place::MemoryWithoutRoom;
        if !cell.program.reads_gguf() && !is_only_in_memory {
            let path = folder.join(EDITED_FILE);
            // The program has not waited for this file.
            let file = retry(TIME_LIMIT, || Ok(File::options().write(true).truncate(true).open(&path)?));
            self.write(file.with_context(|| format!("edit {}", path.display()))?, path)?;
        }
        self.add_file(folder)
    }

    fn add_file(&self, folder: &Path) -> anyhow::Result<()> {
        let path = folder.join(format!("notes-{}.txt", self.files.borrow().len()));
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;

        let owner = folder.metadata()?;
        chown(&path, Some(owner.uid()), Some(owner.gid()))?;
        self.write(file, path)
    }

    fn write(&self, mut file: File, path: PathBuf) -> anyhow::Result<()> {
        let text = format!("the user's text number {}\n", self.files.borrow().len());
        file.write_all(text.as_bytes())?;
        file.sync_all()?;

        self.files.borrow_mut().push(UsersFile { path, text });
        Ok(())
    }

    pub(super) fn contains(&self, bytes: &[u8]) -> bool {
        self.files.borrow().iter().any(|file| file.text.as_bytes() == bytes)
    }

    /// Fails unless each text is in a visible file.
    pub(super) fn check(&self, node: &Node) -> anyhow::Result<()> {
        let mut texts = Vec::new();
        for path in visible_names_below(&node.models())? {
            if path.metadata().is_ok_and(|file| file.is_file() && file.len() <= MAX_BYTES) {
                texts.push(fs::read(&path)?);
            }
        }

        for file in &*self.files.borrow() {
            if !texts.iter().any(|text| text == file.text.as_bytes()) {
                bail!("what the user wrote into {} is gone", file.path.display());
            }
        }
        Ok(())
    }
}

#[test]
fn control_finds_a_file_that_was_replaced() -> anyhow::Result<()> {
    let node = Node::new(SourceKind::Bucket)?;
    let planted = Planted::default();
    planted.add_file(&node.models())?;

    let renamed = node.models().join("renamed");
    fs::rename(node.models().join("notes-0.txt"), &renamed)?;
    planted.check(&node)?;

    fs::write(renamed, "an object")?;
    expect_finding(planted.check(&node), "notes-0.txt is gone")
}
