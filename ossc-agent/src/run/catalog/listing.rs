//! Lists a catalog, keeps its view current, and finds the version of each model.
//!
//! The whole catalog is listed at the start, and again when a program misses a name or lists a folder. A model alone is
//! listed whenever a process begins to read it, as for any start. If the source fails, `ossc_load::version::choose`
//! decides whether the cache stands in for it.

use std::cell::{Cell, Ref, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::version::Version;
use super::view::View;
use crate::error::{Error, LoadError};
use crate::url_cache;
use ossc_base::Object;
use ossc_config::{Config, ModelSettings};
use ossc_formats::{ModelPath, is_weights};
use ossc_load::Purpose;
use ossc_load::version::{self, Basis};
use ossc_origin::Client;
use ossc_url_cache::{CompleteCopy, IfIncomplete, entries};

/// The pause that a listing causes, as a multiple of the time that it took.
const PAUSE_RATIO: u32 = 10;
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// Missing names may cause listings until their pauses add up to this. So one that was just uploaded is found at once,
/// even if the program has also looked for a few optional files.
const MAX_PAUSES_AHEAD: Duration = Duration::from_secs(5);
/// How old the last listing must be before a folder that is listed causes a new one.
const MIN_AGE: Duration = Duration::from_secs(5);
/// How long after a failure of the source the cached models are served without asking it.
const OUTAGE_PAUSE: Duration = Duration::from_secs(30);

pub(super) struct Catalog {
    pub(super) settings: ModelSettings,
    pub(super) config: Config,
    pub(super) client: Client,
    view: RefCell<View>,
    /// Held during a listing that a program has caused, so that the next one can wait for its result.
    pace: tokio::sync::Mutex<Pace>,
    /// The cached files of the models whose updates are half uploaded. They stay in the view.
    kept: RefCell<HashMap<ModelPath, Vec<Object>>>,
    /// When the cache last had to stand in for the source.
    failed_at: Cell<Option<Instant>>,
}

/// Limits the rate of listings.
struct Pace {
    /// When the pauses of all listings so far end.
    paused_until: Instant,
    listed_all_at: Instant,
}

impl Pace {
    fn record(&mut self, began: Instant, is_whole: bool) {
        self.paused_until = self.paused_until.max(began) + MIN_PAUSE.max(began.elapsed() * PAUSE_RATIO);
        if is_whole {
            self.listed_all_at = Instant::now();
        }
    }
}

impl Catalog {
    /// Lists the catalog, and fills the view. If the source fails, the view gets the models that the cache has.
    pub(super) async fn open(
        settings: ModelSettings,
        config: Config,
        client: Client,
        view: View,
    ) -> Result<Self, Error> {
        let began = Instant::now();
        let pace = Pace { paused_until: began, listed_all_at: began }.into();
        let catalog = Self {
            settings,
            config,
            client,
            view: view.into(),
            pace,
            kept: RefCell::default(),
            failed_at: Cell::default(),
        };

        let cached = || Some(catalog.cached_objects()).filter(|objects| !objects.is_empty());
        let objects = catalog.ask(catalog.list(""), cached).await?;
        catalog.pace.lock().await.record(began, true);
        catalog.show("", &objects)?;
        Ok(catalog)
    }

    pub(super) fn view(&self) -> Ref<'_, View> {
        self.view.borrow()
    }

    /// Lists the source again, because a program has missed `name` or is about to list that folder. Does nothing if
    /// there have been too many listings.
    pub(super) async fn refresh(&self, name: &str) -> Result<(), Error> {
        let mut pace = self.pace.lock().await;
        let began = Instant::now();

        let is_due = if self.view().folder().join(name).is_dir() {
            pace.paused_until <= began && pace.listed_all_at.elapsed() >= MIN_AGE
        } else {
            pace.paused_until <= began + MAX_PAUSES_AHEAD
        };
        if !is_due || self.is_down() {
            return Ok(());
        }

        // Programs look for many optional files in the folder of a model, and that needs no listing of all others.
        let start = match self.view().model_of(name) {
            ModelPath::Folder(folder) => folder,
            ModelPath::Series(_) | ModelPath::File(_) => String::new(),
        };
        // If the source fails, the view stays as it is.
        let listed = self.ask(async { self.list(&start).await.map(Some) }, || Some(None)).await;
        pace.record(began, start.is_empty());
        listed?.map_or(Ok(()), |objects| self.show(&start, &objects))
    }

    /// The version that a process gets if it begins to read a model now.
    pub(super) async fn current_version(&self, model: &ModelPath) -> Result<Version, Error> {
        let config = self.config_of(model)?;
        let copies = copies_of(&config);
        let newest_copy = || copies.first().map(|copy| self.version_of(model, &copy.objects));
        if self.is_down()
            && let Some(version) = newest_copy()
        {
            return Ok(version);
        }

        let list_model = async {
            let objects = self.list(model.start()).await;
            // A model that the source has dropped leaves the view, unless the cache has it.
            let objects = match objects {
                Err(LoadError::Origin(ossc_origin::Error::NoObject { .. })) if copies.is_empty() => {
                    Vec::new()
                }
                objects => objects?,
            };
            Ok((self.version_of(model, &objects), Some(objects)))
        };
        let (listed, objects) = self.ask(list_model, || Some((newest_copy()?, None))).await?;
        let Some(objects) = objects else { return Ok(listed) };

        // After an update, the cached version stays if the new one is only half uploaded.
        let is_update = !copies.is_empty() && !copies.iter().any(|copy| listed.consists_of(&copy.objects));
        let served = if is_update {
            self.version_of(model, &objects_to_serve(&config).await?)
        } else {
            listed.clone()
        };
        if served.consists_of(&listed.objects) {
            self.kept.borrow_mut().remove(model);
        } else {
            self.kept.borrow_mut().insert(model.clone(), served.objects.clone());
        }

        self.show(model.start(), &objects)?;
        Ok(served)
    }

    /// The copy of this version in the cache, if that is complete.
    pub(super) fn cached(&self, version: &Version) -> Result<Option<CompleteCopy>, Error> {
        let copies = copies_of(&self.config_of(&version.model)?);
        Ok(copies.into_iter().find(|copy| version.consists_of(&copy.objects)))
    }

    fn config_of(&self, model: &ModelPath) -> Result<Config, ossc_config::Error> {
        self.settings.clone().with_model(model.clone()).for_launcher()
    }

    /// Selects the files of a model among these objects.
    fn version_of(&self, model: &ModelPath, objects: &[Object]) -> Version {
        let mut objects = self.with_own_names(objects);
        objects.retain(|object| model.contains(&object.name));
        Version { model: model.clone(), objects }
    }

    /// The text with which the keys of all objects begin.
    fn prefix(&self) -> &str {
        self.config.sources.first().map_or("", |source| &source.prefix)
    }

    /// Makes the names of objects relative to the catalog.
    fn with_own_names(&self, objects: &[Object]) -> Vec<Object> {
        let prefix = self.prefix();
        let rename = |object: &Object| {
            Some(Object { name: object.key.strip_prefix(prefix)?.to_owned(), ..object.clone() })
        };
        objects.iter().filter(|object| !object.name.ends_with('/')).filter_map(rename).collect()
    }

    /// The files of all models that are complete in the cache.
    fn cached_objects(&self) -> Vec<Object> {
        let url = self.config.url();
        let mut objects = Vec::new();

        let entries = entries::list_if(cache_roots(&self.config), |cached| cached.starts_with(&url));
        for cached_url in BTreeSet::from_iter(entries.into_iter().map(|entry| entry.url)) {
            // The cache does not tell a folder's URL from a file's.
            let Some(path) = cached_url.strip_prefix(&url) else { continue };
            let Ok(config) = self.config_of(&ModelPath::of(path, |_| false)) else { continue };
            let Some(copy) = copies_of(&config).into_iter().next() else { continue };

            // A small file that was loaded alone is no model.
            if copy.objects.iter().any(|object| is_weights(&object.name, object.size)) {
                objects.extend(self.with_own_names(&copy.objects));
            }
        }
        objects
    }

    /// The objects whose names begin with `start`. It is an error if there are none.
    async fn list(&self, start: &str) -> Result<Vec<Object>, LoadError> {
        let objects = self.client.list_starting_with(start).await?;
        if objects.is_empty() {
            let target = format!("{}{start}", self.config.url());
            let key = format!("{}{start}", self.prefix());
            return Err(ossc_origin::Error::NoObject { target, key }.into());
        }
        Ok(objects)
    }

    /// Returns the source's answer, or else what `copy` offers in its place.
    async fn ask<T>(
        &self,
        request: impl Future<Output = Result<T, LoadError>>,
        copy: impl Fn() -> Option<T>,
    ) -> Result<T, LoadError> {
        let find_copy = |basis| Ok(if basis == Basis::Immutable { None } else { copy() });
        let silence = version::silence(&self.config, &self.client);
        let choice = version::choose(&self.config, Purpose::Serve, request, silence, find_copy).await?;

        if let Some(cause) = &choice.cause {
            version::warn_about_copy(cause);
            if version::SourceError::failure(cause) == version::Failure::Outage {
                self.failed_at.set(Some(Instant::now()));
            }
        }
        Ok(choice.version)
    }

    fn is_down(&self) -> bool {
        self.failed_at.get().is_some_and(|at| at.elapsed() < OUTAGE_PAUSE)
    }

    fn show(&self, start: &str, objects: &[Object]) -> Result<(), Error> {
        let kept = self.kept.borrow();
        let kept = kept.values().flatten().filter(|object| object.name.starts_with(start));

        let mut view = self.view.borrow_mut();
        view.replace(start, objects.iter().chain(kept))
            .map_err(|source| Error::View { path: view.folder().to_owned(), source })
    }
}

/// The directories of the user's cache. New models go into the first.
pub(super) fn cache_roots(config: &Config) -> &[PathBuf] {
    config.run.url_cache.as_ref().map_or(&[], |cache| &cache.user.roots)
}

/// The complete copies of a model, the newest first.
fn copies_of(config: &Config) -> Vec<CompleteCopy> {
    config.run.url_cache.iter().flat_map(CompleteCopy::all).collect()
}

/// The objects that a start of this model would get now.
async fn objects_to_serve(config: &Config) -> Result<Vec<Object>, Error> {
    let Some(cache) = &config.run.url_cache else { return Ok(Vec::new()) };
    Ok(url_cache::plan(config, config, cache, IfIncomplete::UseCopy).await?.objects)
}
