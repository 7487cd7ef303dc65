//! A cache of the keys that stores have accepted, for outages and repeated mounts.
//!
//! `admission` fills it. Its file, `STATE_DIR/csi/DRIVER/grants`, has hashes of keys and never a key.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::agent_spec::Content;
use super::model_copy::write_json;

/// Age at which keys have to read each file of a version again.
const FILES_MAX_AGE: Duration = Duration::from_secs(24 * 3600);
/// Most grants, and most versions in each. The oldest go first.
const MAX_GRANTS: usize = 1000;
const MAX_VERSIONS: usize = 8;

/// The hash of a source with its revision and patterns, and of the keys that read it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct GrantId(String);

impl GrantId {
    /// `keys` is None for anonymous requests.
    pub(super) fn new(content: &Content, keys: Option<&str>) -> Self {
        let text = serde_json::json!([content.origin, content.selection, keys]).to_string();
        Self(blake3::hash(text.as_bytes()).to_hex().to_string())
    }
}

#[derive(Serialize, Deserialize)]
struct Grant {
    /// When the store has last accepted the keys.
    accepted: SystemTime,
    /// The versions of which they have read each file, and when. The one that the source had last comes first.
    versions: Vec<(String, SystemTime)>,
}

/// The grants of this node.
pub(super) struct Grants {
    file: PathBuf,
    by_id: RefCell<BTreeMap<GrantId, Grant>>,
}

/// A time in the future counts as old, because the clock was wrong then or is wrong now.
fn is_recent(time: SystemTime, max_age: Duration) -> bool {
    time.elapsed().is_ok_and(|age| age < max_age)
}

impl Grants {
    /// A damaged file counts as empty.
    pub(super) fn open(file: PathBuf) -> Self {
        let stored = fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { file, by_id: RefCell::new(stored.unwrap_or_default()) }
    }

    /// The versions that these keys have read, if the store has accepted them within `max_age`. None means no limit.
    pub(super) fn versions(&self, id: &GrantId, max_age: Option<Duration>) -> Option<Vec<String>> {
        let grants = self.by_id.borrow();
        let grant =
            grants.get(id).filter(|grant| max_age.is_none_or(|age| is_recent(grant.accepted, age)))?;
        Some(grant.versions.iter().map(|(version, _)| version.clone()).collect())
    }

    /// When these keys have read each file of a version, unless they have to do so again.
    pub(super) fn files_read_at(&self, id: &GrantId, version: &str) -> Option<SystemTime> {
        let grants = self.by_id.borrow();
        let (_, time) = grants.get(id)?.versions.iter().find(|(known, _)| known == version)?;
        Some(*time).filter(|time| is_recent(*time, FILES_MAX_AGE))
    }

    /// Records that the store accepts these keys, and any current version of which they have read each file at that time.
    pub(super) fn accept(&self, id: &GrantId, read: Option<(String, SystemTime)>) {
        let (mut grants, accepted) = (self.by_id.borrow_mut(), SystemTime::now());
        let mut versions = grants.remove(id).map_or_else(Vec::new, |grant| grant.versions);
        if let Some(read) = read {
            versions.retain(|(version, _)| *version != read.0);
            versions.insert(0, read);
            versions.truncate(MAX_VERSIONS);
        }
        let oldest = grants.iter().min_by_key(|(_, grant)| grant.accepted).map(|(id, _)| id.clone());
        if let Some(oldest) = oldest.filter(|_| grants.len() >= MAX_GRANTS) {
            grants.remove(&oldest);
        }
        grants.insert(id.clone(), Grant { accepted, versions });
        // A full disk must not keep pods from a model that is there.
        write_json(&self.file, &*grants).ok();
    }

    /// Forgets keys that the store has refused.
    pub(super) fn revoke(&self, id: &GrantId) {
        let mut grants = self.by_id.borrow_mut();
        if grants.remove(id).is_some() && write_json(&self.file, &*grants).is_err() {
            fs::remove_file(&self.file).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grant_outlasts_the_driver_but_not_its_time_or_a_refusal() {
        let folder = tempfile::tempdir().unwrap();
        let open = || Grants::open(folder.path().join("grants"));
        let [id, other] = [Some("secret"), None].map(|keys| GrantId::new(&Content::default(), keys));
        let now = SystemTime::now();
        for (version, time) in [("one", now), ("two", now - FILES_MAX_AGE), ("one", now)] {
            open().accept(&id, Some((version.to_owned(), time)));
        }
        open().accept(&id, None);
        assert_eq!(open().versions(&id, Some(FILES_MAX_AGE)).unwrap(), ["one", "two"]);
        assert_eq!(["one", "two"].map(|version| open().files_read_at(&id, version)), [Some(now), None]);
        assert_eq!((open().versions(&id, Some(Duration::ZERO)), open().versions(&other, None)), (None, None));
        assert!(!fs::read_to_string(folder.path().join("grants")).unwrap().contains("secret"));
        open().revoke(&id);
        assert_eq!(open().versions(&id, None), None);
    }
}
