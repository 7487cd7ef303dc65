//! Starts and follows the downloads of a catalog's models.
//!
//! Each download runs in a child process (`download`), and all programs that want files of its version share it.

use std::cell::RefCell;
use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Child;
use std::rc::Rc;

use tokio::sync::watch;

use super::download::{self, Event};
use super::version::{Failure, Version};
use crate::run::loader::{Context, Loader, Phase};
use ossc_config::ModelSettings;

/// The downloads whose processes have not exited.
pub(super) struct Loads {
    context: Context,
    running: Rc<RefCell<Vec<Rc<Load>>>>,
}

struct Load {
    version: Version,
    socket: UnixStream,
    /// Each receiver is a request that waits for a file. The download keeps its reservation until none is left.
    progress: watch::Sender<Progress>,
    has_exited: watch::Sender<bool>,
}

#[derive(Default)]
struct Progress {
    model_dir: Option<PathBuf>,
    completed: HashSet<String>,
    end: Option<Result<(), Failure>>,
}

impl Loads {
    pub(super) fn new(context: Context) -> Self {
        Self { context, running: Rc::default() }
    }

    /// Loads a version with these `settings`, and opens its file `name` as soon as that is complete.
    pub(super) async fn open(
        &self,
        settings: &ModelSettings,
        version: &Version,
        name: &str,
    ) -> Result<File, Failure> {
        match self.join(settings, version)?.open(name).await {
            // The models of the other downloads cannot be evicted, although their programs may be done with them.
            Err(failure) if failure.lacks_space => {
                let others = self.running.borrow().clone();
                for other in others {
                    other.has_exited.subscribe().wait_for(|has_exited| *has_exited).await.ok();
                }
                self.join(settings, version)?.open(name).await
            }
            result => result,
        }
    }

    /// Whether a download of this version is running, and has found room.
    pub(super) fn is_placed(&self, version: &Version) -> bool {
        self.find(version).is_some_and(|load| load.progress.borrow().model_dir.is_some())
    }

    /// The download of a version that has not ended.
    fn find(&self, version: &Version) -> Option<Rc<Load>> {
        let can_join = |load: &&Rc<Load>| {
            load.version.model == version.model
                && load.version.consists_of(&version.objects)
                && load.progress.borrow().end.is_none()
        };
        self.running.borrow().iter().find(can_join).cloned()
    }

    /// Finds or starts the download of a version.
    fn join(&self, settings: &ModelSettings, version: &Version) -> Result<Rc<Load>, ossc_sys::Error> {
        if let Some(load) = self.find(version) {
            return Ok(load);
        }

        let phase = Phase::CatalogModel { settings: Box::new(settings.clone()), version: version.clone() };
        let started = Loader::new(self.context.clone()).spawn_child(phase);
        let (child, socket) = started.map_err(ossc_sys::Error::context("start a download"))?;
        let load = Rc::new(Load {
            version: version.clone(),
            socket,
            progress: watch::Sender::default(),
            has_exited: watch::Sender::default(),
        });

        self.running.borrow_mut().push(Rc::clone(&load));
        let running = Rc::clone(&self.running);
        let followed = Rc::clone(&load);
        tokio::task::spawn_local(async move {
            followed.follow(child).await;
            running.borrow_mut().retain(|other| !Rc::ptr_eq(other, &followed));
        });
        Ok(load)
    }
}

impl Load {
    /// Waits for a file, whose `name` is relative to the catalog.
    async fn open(&self, name: &str) -> Result<File, Failure> {
        let name = self.version.model.name_within(name);
        let mut updates = self.progress.subscribe();

        // The download takes demands only once it has a directory. Waiting cannot fail, because `self` is the sender.
        updates.wait_for(|progress| progress.model_dir.is_some() || progress.end.is_some()).await.ok();
        download::send(self.socket.as_fd(), &name);
        updates.wait_for(|progress| progress.completed.contains(name) || progress.end.is_some()).await.ok();

        let progress = updates.borrow();
        if !progress.completed.contains(name)
            && let Some(Err(failure)) = &progress.end
        {
            return Err(failure.clone());
        }
        let opened = progress.model_dir.as_ref().map(|model_dir| File::open(model_dir.join(name)));
        let opened = opened.unwrap_or(Err(io::ErrorKind::NotFound.into()));
        Ok(opened.map_err(ossc_sys::Error::context("open its copy in the cache"))?)
    }

    /// Passes on the events of the download, and lets it exit once all waiting requests have their files.
    async fn follow(&self, mut child: Child) {
        let killed =
            || Err(Failure::because("its download was killed; hint: open the file again to continue"));
        let end = self.receive_events().await.unwrap_or_else(killed);
        self.progress.send_modify(|progress| progress.end = Some(end));
        self.progress.closed().await;

        // Both calls fail only if the process is gone already.
        self.socket.shutdown(std::net::Shutdown::Both).ok();
        tokio::task::spawn_blocking(move || child.wait()).await.ok();
        self.has_exited.send_replace(true);
    }

    /// Returns the result of the download, or `None` if it has ended without one.
    async fn receive_events(&self) -> Option<Result<(), Failure>> {
        let mut events = download::lines_of(&self.socket).ok()?;
        loop {
            match serde_json::from_str(&events.next_line().await.ok()??).ok()? {
                Event::Placed(path) => {
                    self.progress.send_modify(|progress| progress.model_dir = Some(path.into()))
                }
                Event::Completed(name) => {
                    self.progress.send_modify(|progress| progress.completed.extend([name]))
                }
                Event::Ended(result) => return Some(result),
            }
        }
    }
}
