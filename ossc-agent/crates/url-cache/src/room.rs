//! Makes room for a load, if it would not fit the disk or the budget.
//!
//! Older versions go first, and then the least recently used models. Nothing goes unless the load then fits. These never
//! go: what is in use, what is pinned, and a newest copy that its [source](crate::source) does not confirm.
//!
//! A load takes its space only after it has begun, and one into memory much later. So its label *promises* the space,
//! and other loads count it as taken.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use nix::unistd::syncfs;

use crate::dir::VersionDir;
use crate::error::Error;
use crate::folder::{FolderLock, Found, UrlFolder, remove_unused, were_downloaded};
use crate::retention::Group;
use crate::source::{self, Copy};
use crate::space::{KUBELET_FLOOR, Space, sum};
use crate::usage::{Link, Removal, bytes_of, links_in};
use ossc_base::{ByteSize, Object, error_chain};
use ossc_config::{Budget, LoadSpec, OverBudget, UrlCache};
use ossc_load::medium::space_needed;
use ossc_modeldir::{INCOMING_DIR, STATE_DIR};
use ossc_origin::Observers;
use ossc_sys::file::FreeSpace;

/// A load that needs room.
#[derive(Debug)]
pub(crate) struct Need<'a> {
    pub(crate) cache: &'a UrlCache,
    /// The load's directory, which need not exist.
    pub(crate) dir: &'a VersionDir,
    /// The hash of the listing, as in the label.
    pub(crate) listing: &'a str,
    /// The objects that the directory lacks.
    pub(crate) missing: &'a [Object],
}

/// Why a directory may go. This is the first key of the order of eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    OlderVersion,
    LeastRecentlyUsed,
}

/// An unused directory that may go.
#[derive(Debug)]
struct Candidate {
    found: Found,
    url: String,
    rank: Rank,
    last_used: Option<SystemTime>,
    /// Whether it is the newest complete copy of its URL, which goes only if its source confirms it.
    is_newest_copy: bool,
    links: Vec<Link>,
}

/// The result of a look at the cache.
#[derive(Debug)]
enum Verdict {
    /// The load fits without these directories.
    Fits(Vec<Candidate>),
    /// It does not fit, whatever goes.
    TooLarge(Option<OverBudget>),
}

/// The newest copies that were asked about, and whether they may go.
type Answers = HashMap<PathBuf, bool>;

/// Evicts what the load needs, and promises it the space. Returns by how much it misses the budget, if it does. If the
/// disk is too small, the load finds that out itself. Without `may_evict`, only the budget is checked.
pub(crate) async fn make(
    need: &Need<'_>,
    spec: &LoadSpec,
    observers: &Observers,
    may_evict: bool,
) -> Result<Option<OverBudget>, Error> {
    let root = &need.cache.user.roots[0];
    let cache_error = |source| Error::Folder { path: root.clone(), source };
    let mut answers = Answers::new();
    let mut is_readable = false;

    loop {
        let lock = lock_root(root).map_err(cache_error)?;
        let survey = Survey::take(need);
        let victims = match survey.decide(|| if may_evict { survey.candidates(&answers) } else { Vec::new() })
        {
            Verdict::Fits(victims) => victims,
            Verdict::TooLarge(over_budget) => {
                promise(need.dir, 0);
                return Ok(over_budget);
            }
        };

        let is_open =
            |victim: &&Candidate| victim.is_newest_copy && !answers.contains_key(&victim.found.dir.path);
        if victims.is_empty() || (is_readable && !victims.iter().any(|victim| is_open(&victim))) {
            // A program may have begun to use a victim, and others must then go in its place.
            if !evict(&victims, need, &mut answers) {
                continue;
            }

            // Some file systems, such as XFS and btrfs, free the space of a removed file later.
            if !victims.is_empty() && !FreeSpace::has_room(root, need.bytes()) {
                syncfs(&lock).ok();
            }
            promise(need.dir, allocated(&need.dir.path).saturating_add(need.bytes()));
            return Ok(None);
        }

        // After a refusal, ask about all the rest at once. Each further round would read the whole cache again.
        let asked =
            if answers.values().all(|may_go| *may_go) { victims } else { survey.candidates(&answers) };
        let asked: Vec<_> = asked.iter().filter(is_open).collect();
        drop(lock);

        if !is_readable {
            source::check_new(&spec.sources, need.missing, observers).await?;
            is_readable = true;
        }
        let copies: Vec<_> = asked.iter().map(|copy| Copy { url: &copy.url, dir: &copy.found.dir }).collect();
        let timeout = spec.sources.iter().map(|source| source.request_timeout).max().unwrap_or_default();
        let confirmed = source::confirm(&need.cache.user, &copies, observers, timeout).await;
        answers.extend(copies.iter().map(|copy| copy.dir.path.clone()).zip(confirmed));
    }
}

/// What [`make`] would do if all sources confirmed their models: the bytes that it frees, and its result.
pub(crate) fn foresee(need: &Need<'_>) -> (u64, Option<OverBudget>) {
    let survey = Survey::take(need);
    match survey.decide(|| survey.candidates(&Answers::new())) {
        Verdict::Fits(victims) => (sum(&freed_in_order(&victims)), None),
        Verdict::TooLarge(over_budget) => (0, over_budget),
    }
}

impl Need<'_> {
    /// The space that the load still has to take. The hidden files of an interrupted load have some of it.
    fn bytes(&self) -> u64 {
        let hidden = allocated(&self.dir.path.join(STATE_DIR).join(INCOMING_DIR));
        space_needed(self.missing.iter().map(|object| object.size)).saturating_sub(hidden)
    }
}

fn allocated(path: &Path) -> u64 {
    bytes_of(&links_in(path, |_| true))
}

/// Waits until no other process makes room in this root.
fn lock_root(root: &Path) -> io::Result<File> {
    let folder = File::open(root)?;
    // NFS locks no folder. Two loads may then count on the same room, but each removal still has the lock of its URL.
    folder.lock().ok();
    Ok(folder)
}

fn promise(dir: &VersionDir, bytes: u64) {
    let _lock = FolderLock::of(dir.folder());
    // The load reports a disk that is full.
    dir.edit_label(|label| label.promised_bytes = bytes).ok();
}

/// Removes the victims. Stops and returns false at one that cannot be removed, which is not tried again.
fn evict(victims: &[Candidate], need: &Need<'_>, answers: &mut Answers) -> bool {
    for Candidate { found, url, rank, links, .. } in victims {
        let id = found.dir.id().unwrap_or_default();
        let reason = match rank {
            Rank::OlderVersion => "an older version",
            Rank::LeastRecentlyUsed => "least recently used",
        };

        match remove_unused(found, /* heir */ None) {
            Ok(()) => tracing::warn!(
                event = "cache_evicted",
                "evicted {url} (version {id}, {}, {reason}) to make room for {}",
                ByteSize(bytes_of(links)),
                need.cache.url
            ),
            Err(error) => {
                tracing::info!(
                    event = "cache_eviction_failed",
                    "cannot evict {url}: {}",
                    error_chain(&error)
                );
                answers.insert(found.dir.path.clone(), false);
                return false;
            }
        }
    }
    true
}

/// The bytes that each candidate frees, if those before it are gone.
fn freed_in_order(candidates: &[Candidate]) -> Vec<u64> {
    let mut removal = Removal::default();
    candidates.iter().map(|candidate| removal.add(&candidate.links)).collect()
}

/// The cache at one moment.
struct Survey<'a> {
    need: &'a Need<'a>,
    folders: Vec<UrlFolder>,
    space: Space,
    /// What counts against the budget. It is not measured without one.
    used: u64,
}

impl<'a> Survey<'a> {
    fn take(need: &'a Need<'a>) -> Self {
        let user = &need.cache.user;
        let folders = UrlFolder::own_beside(need.cache);

        // Measure the loads before the disk, so that space which one takes meanwhile counts twice and not never.
        let others = folders.iter().flat_map(|folder| &folder.dirs).filter(|dir| *dir != need.dir);
        let promised = sum(&others.map(still_promised).collect::<Vec<_>>());

        let mut used = promised;
        if user.budget.is_some() {
            let links: Vec<_> = folders.iter().flat_map(|folder| links_in(&folder.path, |_| true)).collect();
            used = used.saturating_add(bytes_of(&links));
        }

        // A file system of unknown size counts as unlimited.
        let disk = user.roots[0].ancestors().find_map(|path| File::open(path).and_then(FreeSpace::of).ok());
        let (total, free) =
            disk.and_then(|disk| Some((disk.total, disk.bytes?))).unwrap_or((u64::MAX, u64::MAX));
        let budget = user.budget.unwrap_or(Budget::Bytes(u64::MAX));

        Self { need, folders, space: Space::new(total, free.saturating_sub(promised), budget), used }
    }

    /// `candidates` is called only if something has to go, because it examines every model.
    fn decide(&self, candidates: impl FnOnce() -> Vec<Candidate>) -> Verdict {
        let needed = self.need.bytes();
        let is_in_pod = self.need.cache.user.is_in_pod;
        let preferred = if is_in_pod { self.space.with_floor(KUBELET_FLOOR) } else { self.space };
        if preferred.shortfall(self.used, needed) == 0 {
            return Verdict::Fits(Vec::new());
        }

        let mut candidates = candidates();
        let unused = freed_in_order(&candidates);
        let kept = self.used.saturating_sub(sum(&unused));

        // If a pod's floor cannot be kept, the load may use it, as it would without a cache.
        let has_room = |space: &Space| space.room(kept, &unused, /* budget_applies */ true) >= needed;
        let Some(space) = [preferred, self.space].into_iter().find(has_room) else {
            let have = self.space.budget.saturating_sub(kept);
            return Verdict::TooLarge((have < needed).then_some(OverBudget { need: needed, have }));
        };

        candidates.truncate(space.evictions(kept, &unused, needed));
        spare_shared(&mut candidates, space.shortfall(self.used, needed));
        Verdict::Fits(candidates)
    }

    /// The directories that may go, in the order of eviction.
    fn candidates(&self, answers: &Answers) -> Vec<Candidate> {
        let mut candidates: Vec<_> =
            self.folders.iter().flat_map(|folder| self.candidates_in(folder)).collect();
        candidates.retain(|candidate| answers.get(&candidate.found.dir.path) != Some(&false));
        candidates.sort_by_key(|candidate| (candidate.rank, candidate.last_used));
        candidates
    }

    fn candidates_in(&self, folder: &UrlFolder) -> Vec<Candidate> {
        let Need { cache, dir: own_dir, listing, .. } = self.need;
        let is_own_url = cache.has_folder(&folder.path);
        let groups = Group::all(&folder.dirs);
        let newest_complete = groups.iter().position(Group::is_complete);

        let mut candidates = Vec::new();
        for (at, group) in groups.iter().enumerate() {
            // The load copies from the directories of its own version, and may fall back to them.
            let is_own =
                |dir: &VersionDir| dir == *own_dir || dir.label().listing.as_deref() == Some(listing);
            if is_own_url && group.0.iter().any(|facts| is_own(&facts.found.dir)) {
                continue;
            }

            let is_newest = !is_own_url && (at == 0 || Some(at) == newest_complete);
            for facts in &group.0 {
                let is_newest_copy = is_newest && facts.is_complete;
                // A pin lets only `download --cache` replace the copy of its URL.
                let has_pin_of_url = Some(at) == newest_complete
                    && facts.is_complete
                    && !(is_own_url && cache.pins)
                    && self.is_pinned(folder);
                if facts.is_pinned || has_pin_of_url || facts.found.dir.is_in_use() {
                    continue;
                }
                candidates.push(Candidate {
                    found: facts.found.clone(),
                    url: folder.url.clone(),
                    rank: if is_newest { Rank::LeastRecentlyUsed } else { Rank::OlderVersion },
                    last_used: if is_newest { Some(folder.last_used) } else { facts.last_used },
                    is_newest_copy,
                    links: facts.found.dir.removable_links(),
                });
            }
        }
        candidates
    }

    fn is_pinned(&self, folder: &UrlFolder) -> bool {
        let is_of_earlier_release = || folder.dirs.iter().any(|dir| dir.label().listing.is_none());
        let was_downloaded = || {
            let located = ossc_config::locate(&self.need.cache.user, &folder.url);
            located.is_some_and(|(_, place)| were_downloaded(&folder.dirs, &place))
        };
        folder.is_pinned() || (is_of_earlier_release() && was_downloaded())
    }
}

/// The space that the running load of this directory has yet to take.
fn still_promised(dir: &VersionDir) -> u64 {
    if !dir.is_reserved() || dir.is_complete() {
        return 0;
    }
    dir.label().promised_bytes.saturating_sub(allocated(&dir.path))
}

/// Drops the victims that share most of their bytes with a model that stays, unless `shortfall` needs the rest.
fn spare_shared(victims: &mut Vec<Candidate>, shortfall: u64) {
    let mut removal = Removal::default();
    let freed: u64 = victims.iter().map(|victim| removal.add(&victim.links)).sum();
    let mut excess = freed.saturating_sub(shortfall);

    victims.reverse();
    victims.retain(|victim| {
        let gain = removal.freed_with(&victim.links);
        let is_spared = gain <= excess && gain < bytes_of(&victim.links) / 2;
        if is_spared {
            removal.spare(&victim.links);
            excess -= gain;
        }
        !is_spared
    });
    victims.reverse();
}
