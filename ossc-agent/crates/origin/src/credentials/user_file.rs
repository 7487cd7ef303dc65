//! A file of a cloud's command line, and the user who wrote it.
//!
//! Such a file may name a program, which must not run with more rights than the file's author.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, geteuid};
use zeroize::Zeroizing;

use ossc_sys::{small_file, user_path};

/// Maximum file size in bytes. Generated files take some 200 bytes for each of thousands of roles.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// Write permission of group and others (inode(7)).
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// Text and owner come from one descriptor, because the user of a home directory can replace the file at any moment.
pub(crate) struct UserFile {
    path: PathBuf,
    pub(crate) text: Zeroizing<String>,
    /// The one user who controls the text, if there is only one.
    author: Option<Uid>,
}

impl UserFile {
    pub(crate) fn read(path: &Path) -> io::Result<Self> {
        let file = user_path::open(path)?;
        let metadata = file.metadata()?;

        // A user's link may lead to a file of root with text of that user in it, such as a log.
        let is_direct = user_path::redirecting_user(path, &file)
            .is_ok_and(|user| user.is_none_or(|user| user == metadata.uid()));
        let author = (is_direct && metadata.mode() & WRITABLE_BY_OTHERS == 0).then(|| metadata.uid().into());

        Ok(Self { path: path.to_owned(), text: small_file::read_text(&file, MAX_FILE_BYTES)?, author })
    }

    /// Returns the user as whom a program that this file names must run.
    pub(crate) fn user(&self) -> Result<Uid, String> {
        self.user_after(geteuid())
    }

    /// Like [`Self::user`], if other files already determined the user `chosen`.
    pub(crate) fn user_after(&self, chosen: Uid) -> Result<Uid, String> {
        match self.author {
            Some(author) if author.is_root() || author == chosen => Ok(chosen),
            Some(author) if chosen.is_root() => Ok(author),
            _ => Err(format!("other users can change {}", self.path.display())),
        }
    }
}
