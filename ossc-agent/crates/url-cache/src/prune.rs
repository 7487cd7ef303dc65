//! Chooses what `ossc-agent cache prune` removes.
//!
//! That is everything but pinned versions and the newest complete one of each URL. With a limit on age or size, whole models go too, the
//! least recently used first. The user has asked for that, so a pin only puts a model last. But a copy that its
//! [source](crate::source) does not confirm stays.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use crate::entries::Entry;
use crate::folder::{UrlFolder, newest_first};
use crate::retention::{Group, Keep, Surplus, surplus};
use crate::source::{self, Copy};
use crate::usage::{Removal, bytes_of, links_in};
use ossc_config::UserCache;
use ossc_origin::{DEFAULT_REQUEST_TIMEOUT, Observers};

/// Beyond which limits whole models go.
#[derive(Debug, Clone, Copy, Default)]
pub struct Limits {
    /// The time since a model's last use.
    pub age: Option<Duration>,
    /// The bytes of all entries together.
    pub size: Option<u64>,
}

/// What a prune does.
#[derive(Debug, Default)]
pub struct Pruning {
    /// The entries to remove.
    pub removed: Vec<Entry>,
    /// The entries that are beyond a limit, and stay because their source has not confirmed them.
    pub unconfirmed: Vec<Entry>,
}

/// Chooses among the entries that `is_wanted` accepts, and removes nothing.
pub async fn plan(cache: &UserCache, limits: Limits, is_wanted: impl Fn(&Entry) -> bool) -> Pruning {
    let (mut needless, mut newest) = sort_out(&UrlFolder::all_in(&cache.roots));
    needless.retain(&is_wanted);
    newest.retain(&is_wanted);

    let links: Vec<_> =
        needless.iter().chain(&newest).flat_map(|entry| links_in(&entry.model_dir, |_| true)).collect();
    let mut size = bytes_of(&links);
    let mut removal = Removal::default();
    let mut size_without =
        |entry: &Entry, size: u64| size.saturating_sub(removal.add(&entry.found.dir.removable_links()));

    let mut pruning = Pruning::default();
    for entry in needless.into_iter().filter(|entry| !entry.is_in_use) {
        size = size_without(&entry, size);
        pruning.removed.push(entry);
    }

    let now = SystemTime::now();
    let is_old = |entry: &Entry| {
        limits.age.is_some_and(|age| now.duration_since(entry.last_used).is_ok_and(|idle| idle >= age))
    };
    let is_large = |size| limits.size.is_some_and(|limit| size > limit);
    newest.retain(|entry| !entry.is_in_use && (is_old(entry) || is_large(size)));
    newest.sort_by_key(|entry| (!is_old(entry), entry.is_pinned, entry.last_used));

    let copies: Vec<_> = newest.iter().map(|entry| Copy { url: &entry.url, dir: &entry.found.dir }).collect();
    let confirmed = source::confirm(cache, &copies, &Observers::default(), DEFAULT_REQUEST_TIMEOUT).await;

    for (entry, is_confirmed) in newest.into_iter().zip(confirmed) {
        if !is_old(&entry) && !is_large(size) {
            break;
        }
        if is_confirmed {
            size = size_without(&entry, size);
            pruning.removed.push(entry);
        } else {
            pruning.unconfirmed.push(entry);
        }
    }
    pruning
}

/// Returns the entries that need not stay, and those of each URL's newest complete version.
fn sort_out(folders: &[UrlFolder]) -> (Vec<Entry>, Vec<Entry>) {
    // The folders of one URL and endpoint have the same name in all roots.
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for folder in folders {
        by_name.entry(folder.path.file_name()).or_default().push(folder);
    }

    let mut needless = Vec::new();
    let mut newest = Vec::new();
    for folders in by_name.values() {
        let dirs = newest_first(folders.iter().flat_map(|folder| folder.dirs.clone()));
        let groups = Group::all(&dirs);
        let surplus = surplus(&groups, Keep::Newest);

        for found in groups.into_iter().flat_map(|group| group.0).map(|facts| facts.found) {
            let Some(folder) = folders.iter().find(|folder| folder.dirs.contains(&found.dir)) else {
                continue;
            };
            match surplus.iter().find(|surplus| surplus.found.dir == found.dir) {
                Some(Surplus { heir, .. }) => {
                    needless.push(Entry { heir: heir.clone(), ..Entry::of(folder, found) })
                }
                None => newest.push(Entry::of(folder, found)),
            }
        }
    }
    (needless, newest)
}
