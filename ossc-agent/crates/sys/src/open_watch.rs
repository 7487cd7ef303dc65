//! Reports which files were opened or closed, so that unused files can be found.
//!
//! The agent evicts model files that no program has used for a while. It learns about each use through inotify(7). Its
//! own fanotify events also carry descriptors of these files, but those descriptors raise no inotify events, and so do
//! not count as uses.
//!
//! A file that stays open for hours raises no event in that time. So the caller must also check whether the file is
//! open now, with the module `lease`.

use std::collections::HashMap;
use std::io;
use std::os::fd::BorrowedFd;

use nix::errno::Errno;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify, WatchDescriptor};

/// Watches on files, each with a number that the caller chose.
#[derive(Debug)]
pub struct OpenWatch {
    inotify: Inotify,
    /// The caller's number for each watched file.
    files: HashMap<WatchDescriptor, usize>,
}

impl OpenWatch {
    /// Starts with no files.
    pub fn new() -> io::Result<Self> {
        let inotify = Inotify::init(InitFlags::IN_CLOEXEC | InitFlags::IN_NONBLOCK)?;
        Ok(Self { inotify, files: HashMap::new() })
    }

    /// Watches the file behind a descriptor. Fails with `ENOSPC` if fs.inotify.max_user_watches is exhausted.
    pub fn add(&mut self, file: BorrowedFd<'_>, number: usize) -> io::Result<()> {
        let link = crate::procfs::fd_path(file);
        let events = AddWatchFlags::IN_OPEN | AddWatchFlags::IN_CLOSE;
        let watch = self.inotify.add_watch(&link, events)?;
        self.files.insert(watch, number);
        Ok(())
    }

    /// Returns the numbers of the files that were opened or closed since the last call. If the kernel's queue
    /// overflowed, returns the numbers of all files.
    pub fn drain(&self) -> Vec<usize> {
        let mut used = Vec::new();
        loop {
            match self.inotify.read_events() {
                Ok(events) => {
                    for event in events {
                        if event.mask.contains(AddWatchFlags::IN_Q_OVERFLOW) {
                            used.extend(self.files.values());
                        }
                        if let Some(number) = self.files.get(&event.wd) {
                            used.push(*number);
                        }
                    }
                }
                Err(Errno::EINTR) => {}
                // Normally `EAGAIN`, which means that the queue is empty.
                Err(_) => return used,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn reports_opened_and_closed_files() {
        let dir = tempfile::tempdir().unwrap();
        let mut uses = OpenWatch::new().unwrap();
        for number in 0..2 {
            let file = File::create(dir.path().join(number.to_string())).unwrap();
            uses.add(file.as_fd(), number).unwrap();
        }
        assert_eq!(uses.drain(), [0, 1], "the descriptors above were closed");
        let reader = File::open(dir.path().join("1")).unwrap();
        assert_eq!(uses.drain(), [1]);
        assert_eq!(uses.drain(), [] as [usize; 0]);
        drop(reader);
        assert_eq!(uses.drain(), [1]);
    }
}
