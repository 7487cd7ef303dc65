//! What `ModelFiles::open` found and did, for the agent to log.

use super::recover::FilePlan;
use ossc_base::Object;

/// Counts and names of the files at a start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OpenReport {
    /// Files that have no bytes yet.
    pub new: FileCount,
    /// Incomplete files of an earlier run that are resumed; `bytes` counts their ready blocks.
    pub resumed: FileCount,
    /// Complete files of an earlier run, used as they are.
    pub complete: FileCount,
    /// Files that are visible and still have to be compared with their objects.
    pub unproven: FileCount,
    /// Names of complete files whose object has changed: replaced when the new version is published.
    pub replaced: Vec<String>,
    /// Names of complete files whose object is not listed: hidden when the model becomes visible.
    pub unlisted: Vec<String>,
    /// Names of files that earlier loads have made and that patterns leave out of this one; they stay as they are.
    pub excluded: Vec<String>,
    /// Names of visible files that were loaded from another URL, or from an unknown one; a download leaves them as they are.
    pub of_other_urls: Vec<String>,
    /// Names of edited files that stay as they are.
    pub edited: Vec<String>,
}

/// A number of files and of bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileCount {
    /// Files.
    pub files: u32,
    /// Bytes.
    pub bytes: u64,
}

impl FileCount {
    fn add(&mut self, bytes: u64) {
        self.files = self.files.saturating_add(1);
        self.bytes = self.bytes.saturating_add(bytes);
    }
}

impl OpenReport {
    pub(super) fn count(&mut self, object: &Object, plan: &FilePlan) {
        match plan {
            FilePlan::Keep { .. } => self.complete.add(object.size),
            FilePlan::Resume { record, .. } => self.resumed.add(record.ready_bytes()),
            FilePlan::Compare(_) => self.unproven.add(object.size),
            FilePlan::New { .. } => self.new.add(object.size),
            FilePlan::KeepEdited => self.edited.push(object.name.clone()),
        }
        if plan.former().is_some_and(|former| !former.is_edited) {
            self.replaced.push(object.name.clone());
        }
    }
}
