//! Remembers which credentials a store has accepted, for outages and repeated mounts.
//!
//! The driver shares one [copy](crate::model_copy) of a model among the pods of a node. Before a pod may mount the
//! copy, the module `admission` checks that the pod's [keys](crate::agent_spec) can read the model in the store. A
//! *grant* records such a successful check.
//!
//! During an outage of the store, a grant lets a pod mount a model that is already on the node. At other times, a grant
//! spares the driver from checking each file again.
//!
//! The grants are saved in `STATE_DIR/csi/DRIVER/grants`, which contains only hashes of keys.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::agent_spec::Content;
use super::model_copy::write_json;

/// How long the driver remembers that certain keys could read every file of a version. After that, it checks again.
const FILES_MAX_AGE: Duration = Duration::from_secs(24 * 3600);
/// Maximum number of grants. Beyond it, the grant whose keys were accepted longest ago is removed.
const MAX_GRANTS: usize = 1000;
/// Maximum number of versions in one grant. Beyond it, the oldest version is removed.
const MAX_VERSIONS: usize = 8;

/// Identifies a grant. It is a hash of the source, its revision and patterns, and the keys that read the source.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct GrantId(String);

impl GrantId {
    /// `keys` is None for anonymous requests.
    pub(super) fn new(content: &Content, keys: Option<&str>) -> Self {
        // `selection` is the requested revision with the include and exclude patterns.
        let text = serde_json::json!([content.origin, content.selection, keys]).to_string();
        Self(blake3::hash(text.as_bytes()).to_hex().to_string())
    }
}

#[derive(Serialize, Deserialize)]
struct Grant {
    /// When the store last accepted the keys.
    accepted: SystemTime,
    /// The versions of the model whose files were all readable with the keys, each with the time of that check. The
    /// source's latest version comes first.
    versions: Vec<(String, SystemTime)>,
}

/// The grants of this node.
pub(super) struct Grants {
    file: PathBuf,
    by_id: RefCell<BTreeMap<GrantId, Grant>>,
}

/// Whether `time` is less than `max_age` ago. A time in the future counts as old, because the clock was wrong then or
/// is wrong now.
fn is_recent(time: SystemTime, max_age: Duration) -> bool {
    time.elapsed().is_ok_and(|age| age < max_age)
}

impl Grants {
    /// Loads the grants from `file`. A missing or damaged file counts as empty.
    pub(super) fn open(file: PathBuf) -> Self {
        let stored = fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { file, by_id: RefCell::new(stored.unwrap_or_default()) }
    }

    /// Returns the versions that these keys could read, if the store accepted the keys within `max_age`. A `max_age` of
    /// `None` means no limit.
    pub(super) fn versions(&self, id: &GrantId, max_age: Option<Duration>) -> Option<Vec<String>> {
        let grants = self.by_id.borrow();
        let grant = grants.get(id)?;
        if let Some(max_age) = max_age
            && !is_recent(grant.accepted, max_age)
        {
            return None;
        }
        Some(grant.versions.iter().map(|(version, _)| version.clone()).collect())
    }

    /// Returns the time at which the driver checked that these keys can read every file of `version`. Returns `None`
    /// if there was no such check, or if it is older than `FILES_MAX_AGE`.
    pub(super) fn files_read_at(&self, id: &GrantId, version: &str) -> Option<SystemTime> {
        let grants = self.by_id.borrow();
        let (_, time) = grants.get(id)?.versions.iter().find(|(known, _)| known == version)?;
        is_recent(*time, FILES_MAX_AGE).then_some(*time)
    }

    /// Records that the store accepts these keys. If the caller has also checked that the keys can read every file, it
    /// passes the checked version and the time of the check in `read`.
    pub(super) fn accept(&self, id: &GrantId, read: Option<(String, SystemTime)>) {
        let mut grants = self.by_id.borrow_mut();
        let accepted = SystemTime::now();

        let mut versions = grants.remove(id).map_or_else(Vec::new, |grant| grant.versions);
        if let Some((version, read_at)) = read {
            versions.retain(|(known, _)| *known != version);
            versions.insert(0, (version, read_at));
            versions.truncate(MAX_VERSIONS);
        }

        // Make room for this grant if the table is full.
        let oldest = grants.iter().min_by_key(|(_, grant)| grant.accepted).map(|(id, _)| id.clone());
        if let Some(oldest) = oldest
            && grants.len() >= MAX_GRANTS
        {
            grants.remove(&oldest);
        }

        grants.insert(id.clone(), Grant { accepted, versions });
        // Ignore a failed write, because a full disk must not keep pods from mounting a cached model.
        write_json(&self.file, &*grants).ok();
    }

    /// Forgets keys that the store refused.
    pub(super) fn revoke(&self, id: &GrantId) {
        let mut grants = self.by_id.borrow_mut();
        let removed = grants.remove(id);
        if removed.is_none() {
            return;
        }

        let saved = write_json(&self.file, &*grants);
        if saved.is_err() {
            // As a last resort, delete all saved grants, so that the revoked grant does not return after a restart.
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
