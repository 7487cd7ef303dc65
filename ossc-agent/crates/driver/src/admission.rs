//! Decides whether a pod may mount a model, and which version it gets.
//!
//! A pod's volume names a model in a *store* (a bucket or a model hub), and brings its own credentials, the *keys*. The
//! node may already have a copy of that model, which another pod's keys have loaded. So the CSI driver asks the store
//! whether this volume's keys may read the model too.
//!
//! Each acceptance is remembered as a *grant* (module `grants`). The driver relies on a grant only if the source is
//! down, empty or half uploaded. The pod may then mount a copy that is already complete on this node.

use std::rc::Rc;
use std::time::{Duration, SystemTime};

use super::Error;
use super::agent_spec::{Connected, Content};
use super::attributes::Inline;
use super::cache::{Cache, Wanted};
use super::grants::{GrantId, Grants};
use super::model_copy::Record;
use super::settings::Settings;
use ossc_base::Object;
use ossc_load::version::{Basis, Failure, Purpose, SourceError as _};

/// How often the keys of mounted volumes are checked again.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);

/// Checks the *inline* volumes, which name their own source. Other volumes name a model that the administrator has
/// configured in the Helm chart.
pub(super) struct Admission {
    settings: &'static Settings,
    cache: &'static Cache,
    grants: Grants,
}

/// The version that a volume may mount.
pub(super) struct Admitted {
    pub(super) wanted: Wanted,
    /// Why this version was chosen. Only the store's current version may be mounted before it is complete.
    pub(super) basis: Basis,
}

impl Admission {
    pub(super) fn new(settings: &'static Settings, cache: &'static Cache) -> Self {
        Self { grants: Grants::open(settings.state_dir().join("grants")), settings, cache }
    }

    /// Checks the volume's keys, and returns the version that the volume may mount.
    ///
    /// `pinned` is the copy that the volume had mounted before a reboot. If there is such a copy, the volume keeps its
    /// version. Otherwise the volume gets the store's current version.
    pub(super) async fn admit(
        &'static self,
        inline: &Inline,
        pinned: Option<Record>,
    ) -> Result<Admitted, Error> {
        let connected = Rc::new(inline.connect(self.settings)?);
        let url = connected.config.urls();
        // A `Content` identifies a source and a version of its files. Nothing is listed yet, so pass no objects, and
        // use only the part that identifies the source.
        let source = connected.content(&[]);
        // The volume's secret may have changed since the reboot, and may now name another server. In that case,
        // ignore the pinned copy, which came from the old server.
        let pinned = pinned.filter(|record| record.content.origin == source.origin);
        let id = GrantId::new(&source, inline.keys().as_deref());

        let ask_store = async {
            // List in a separate task, which keeps running if this call stops waiting. Even a late refusal from the
            // store then revokes the grant for these keys.
            let listing = tokio::task::spawn_local(self.list(Rc::clone(&connected), id.clone()));
            let listed = listing.await.map_err(|error| Error::io("list", &url)(error.into()))?;
            let (content, objects) = listed?;

            // If the store no longer has the pinned version, return an error. That version then comes from `find_copy`.
            match &pinned {
                Some(record) if record.content.version == content.version => Ok(content),
                Some(_) => Err(ossc_load::Error::VolumeChanged { url: url.clone() }.into()),
                None => self.check_files(&connected, &id, &content, objects).await.map(|()| content),
            }
        };
        let find_copy = |basis| match basis {
            Basis::Pinned => pinned.as_ref().map(|record| record.content.clone()),
            Basis::Offline | Basis::Outage | Basis::IncompleteSource => {
                self.cached_version(inline, &source, pinned.as_ref())
            }
            Basis::Current | Basis::Immutable => None,
        };
        let (content, basis) = connected.choose(Purpose::Serve, ask_store, find_copy).await?;

        let wanted =
            Wanted { url, content, source: inline.source.clone(), in_memory: inline.in_memory, model: None };
        Ok(Admitted { wanted, basis })
    }

    /// Checks the keys of a mounted volume again, unless they were checked recently. This keeps their grant fresh.
    /// During an outage, a new pod with the same keys can mount the model only if the store has accepted those keys
    /// recently.
    pub(super) async fn refresh(&'static self, inline: Inline) {
        let Ok(connected) = inline.connect(self.settings).map(Rc::new) else { return };
        let id = GrantId::new(&connected.content(&[]), inline.keys().as_deref());
        let was_checked_recently = self.grants.versions(&id, Some(REFRESH_INTERVAL)).is_some();
        if was_checked_recently || connected.config.offline {
            return;
        }

        // Ignore a failure here, because the next mount of the volume reports it.
        let Ok((content, objects)) = self.list(Rc::clone(&connected), id.clone()).await else {
            return;
        };

        // During an outage, keys give access only to the versions that are recorded for them. None is recorded yet if
        // the keys were put into the secret after the mount, or if an earlier release of the driver mounted the volume.
        // So check the files now, which records the version. If that fails, the next mount reports the error.
        if self.grants.versions(&id, /* max_age */ None).is_some_and(|versions| versions.is_empty()) {
            self.check_files(&connected, &id, &content, objects).await.ok();
        }
    }

    /// Lists the source, and records whether the store accepted or refused the keys.
    async fn list(
        &'static self,
        connected: Rc<Connected>,
        id: GrantId,
    ) -> Result<(Content, Vec<Object>), Error> {
        // If a source is a directory on a shared file system, first check that file system.
        for path in connected.config.sources.iter().filter_map(ossc_origin::SourceConfig::path) {
            for share in &self.settings.shares {
                share.check(&path)?;
            }
        }

        let listed = connected.list().await;
        match &listed {
            // `None`: a listing does not prove that the keys can read the files of any version.
            Ok(_) => self.grants.accept(&id, None),
            Err(error) => self.revoke_if_refused(&id, error),
        }
        listed
    }

    /// Checks that the keys can read each file.
    ///
    /// A successful listing is not enough, because a bucket may grant access to each object separately. The pod may get
    /// the files from this node's copy or from peers, in which case the store never sees a read with these keys.
    async fn check_files(
        &self,
        connected: &Connected,
        id: &GrantId,
        content: &Content,
        objects: Vec<Object>,
    ) -> Result<(), Error> {
        // Skip the requests if the grant says that these keys have already read the files of this version.
        let read_at = self.grants.files_read_at(id, &content.version);
        if read_at.is_none() {
            connected.check_files(objects).await.inspect_err(|error| self.revoke_if_refused(id, error))?;
        }

        let read_at = read_at.unwrap_or_else(SystemTime::now);
        self.grants.accept(id, Some((content.version.clone(), read_at)));
        Ok(())
    }

    fn revoke_if_refused(&self, id: &GrantId, error: &Error) {
        // Hubs and registries answer "not found" to keys that may no longer see a repository.
        let is_hidden = matches!(error, Error::Source(ossc_load::Error::Origin(error))
            if error.service().is_some_and(|response| response.status == 404));
        if error.failure() == Failure::Refusal || is_hidden {
            self.grants.revoke(id);
        }
    }

    /// Returns a complete version on this node that a volume may mount during an outage. The store must have accepted
    /// the volume's keys recently, unless the source is public.
    fn cached_version(&self, inline: &Inline, source: &Content, pinned: Option<&Record>) -> Option<Content> {
        let grace = self.settings.key_grace();
        let grant_of_keys = inline.keys().map(|keys| (GrantId::new(source, Some(&keys)), Some(grace)));
        let find_complete = |version: &String| {
            let fits = |record: &Record| {
                record.content.origin == source.origin
                    && record.content.version == *version
                    && record.in_memory == inline.in_memory
                    && record.percent == 100
            };
            self.cache.records().find(fits).map(|record| record.content)
        };

        let find_in_grant = |id: &GrantId, max_age: Option<Duration>| {
            let versions = self.grants.versions(id, max_age)?;
            // A pinned volume must keep its version. Any other volume may mount the versions in the grant.
            let allowed_versions = match pinned {
                Some(record) => vec![record.content.version.clone()],
                None => versions,
            };
            allowed_versions.iter().find_map(find_complete)
        };

        if let Some((id, max_age)) = grant_of_keys
            && let Some(content) = find_in_grant(&id, max_age)
        {
            return Some(content);
        }

        // A grant without keys shows that the source is public. Such a grant never expires.
        let anonymous_grant = GrantId::new(source, /* keys */ None);
        find_in_grant(&anonymous_grant, /* max_age */ None)
    }
}
