//! Tests of downloads, updates and rollbacks from a directory, which need no privileges.

use std::collections::BTreeMap;
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use crate::download::{Download, DownloadObserver, Target, download};
use crate::version::Basis;
use crate::{
    Agent, Destination, End, Error, Load, LoadEvent, LoadSpec, Place, Plan, Purpose, Readers, plan, start,
};
use ossc_base::Object;
use ossc_modeldir::StartOptions;
use ossc_origin::{CredentialSource, Observers};

/// Names of files with their contents.
type Files<'a> = &'a [(&'a str, &'a str)];

/// The files of each version differ in size from those of the other, so their ETags do not depend on the clock.
const OLD: Files<'_> =
    &[("config.json", "old"), ("a.bin", "old weights"), ("gone.txt", "only in the old version")];
const NEW: Files<'_> =
    &[("config.json", "the new"), ("a.bin", "the new weights"), ("b.bin", "further weights")];

/// A source and a model directory in a scratch directory.
#[derive(Debug)]
struct Site {
    scratch: TempDir,
    spec: LoadSpec,
}

impl Site {
    fn new(files: Files<'_>) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let source = ossc_origin::SourceConfig {
            kind: &ossc_origin::DIRECTORY,
            bucket: scratch.path().to_str().unwrap().to_owned(),
            prefix: "source".to_owned(),
            credentials: CredentialSource::Anonymous,
            request_timeout: ossc_origin::DEFAULT_REQUEST_TIMEOUT,
            revision: None,
            endpoint: String::new(),
            region: None,
            metadata_service: None,
            uses_xet: false,
            signature_v1: false,
            addressing: None,
            request_payer: false,
            series: None,
            query: Vec::new(),
            include: Vec::new(),
            exclude: Vec::new(),
            proxy: None,
            proxy_variables: Default::default(),
            ca_file: None,
            access: Default::default(),
            nics: Vec::new(),
        };
        let mut spec = LoadSpec { sources: vec![source], ..LoadSpec::default() };
        spec.files.model_dir = scratch.path().join("model");
        let site = Self { scratch, spec };
        site.upload(files);
        site
    }

    /// A site that has loaded [`OLD`], and whose source has these files now.
    async fn before_update(files: Files<'_>) -> Self {
        let site = Self::new(OLD);
        site.download(&mut Recorder::default()).await.unwrap();
        site.upload(files);
        site
    }

    /// Replaces all files of the source.
    fn upload(&self, files: Files<'_>) {
        let source = self.scratch.path().join("source");
        fs::remove_dir_all(&source).ok();
        fs::create_dir(&source).unwrap();
        for (name, text) in files {
            fs::write(source.join(name), text).unwrap();
        }
    }

    async fn download(&self, recorder: &mut Recorder) -> Result<Download, Error> {
        download(&self.spec, Target::Path, recorder, &mut ()).await
    }

    /// Starts a load as an agent does, but without a gate. It fetches only what it is asked for.
    async fn start(&self) -> Load {
        let destination = Destination::of(&self.spec);
        let place = Place::Agent(Agent { destination: &destination, is_takeover: false });
        let plan = plan(&self.spec, Purpose::Fetch, place, Observers::default()).await.unwrap();
        let ControlFlow::Continue(load) = start(plan, &NoReaders, &mut ()).await.unwrap();
        load.model.publish_all().unwrap();
        load
    }

    #[track_caller]
    fn assert_shows(&self, files: Files<'_>) {
        let expected = files.iter().map(|&(name, text)| (name.to_owned(), text.to_owned())).collect();
        assert_eq!(visible_files(&self.spec.files.model_dir), expected);
    }
}

struct NoReaders;

impl Readers for NoReaders {
    type Complete = !;

    async fn prepare(&self, _: &mut Plan<'_>) -> Result<ControlFlow<!, StartOptions>, Error> {
        Ok(ControlFlow::Continue(StartOptions::default()))
    }
}

fn visible_files(dir: &Path) -> BTreeMap<String, String> {
    let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let visible = names.filter(|name| !name.starts_with('.'));
    visible.map(|name| (name.clone(), fs::read_to_string(dir.join(name)).unwrap())).collect()
}

/// Records what a download tells its observer.
#[derive(Debug, Default)]
struct Recorder {
    /// Cancel the load when it has started.
    cancels: bool,
    /// None if no load has started.
    is_update: Option<bool>,
    completed: Vec<String>,
}

impl DownloadObserver for Recorder {
    fn started(&mut self, load: &Load, is_update: bool) {
        self.is_update = Some(is_update);
        if self.cancels {
            load.cancel();
        }
    }

    fn completed(&mut self, object: &Object) {
        self.completed.push(object.name.clone());
    }

    async fn next_demand(&mut self) -> Option<Vec<String>> {
        std::future::pending().await
    }
}

/// Fetches one file of a load.
async fn fetch(load: &mut Load, name: &str) {
    load.prioritize(&[name.to_owned()]);
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        assert!(Instant::now() < deadline, "{name} has not arrived");
        if let LoadEvent::Fetch(event) = load.next_event().await {
            return assert_eq!(load.pending.on_event(event).unwrap().name(), name);
        }
    }
}

/// Ends an incomplete load as an agent does.
fn stop(load: Load, readers: &[u32]) {
    load.model.hide_incomplete().unwrap();
    load.fetcher.drain(Duration::from_secs(10));
    load.finish(End::Stopped, readers).unwrap();
}

#[tokio::test]
async fn a_download_fetches_each_file_once() {
    let site = Site::new(OLD);
    let bytes = OLD.iter().map(|(_, text)| text.len() as u64).sum();
    for fetched in [bytes, 0] {
        let mut recorder = Recorder::default();
        let Download { is_complete, progress, .. } = site.download(&mut recorder).await.unwrap();
        assert!(is_complete);
        assert_eq!((progress.ready, progress.total, progress.fetched), (bytes, bytes, fetched));
        recorder.completed.sort();
        assert_eq!(recorder.completed, ["a.bin", "config.json", "gone.txt"]);
        site.assert_shows(OLD);
    }
}

#[tokio::test]
async fn an_update_mirrors_its_source() {
    let site = Site::before_update(NEW).await;
    let mut recorder = Recorder::default();
    assert!(site.download(&mut recorder).await.unwrap().is_complete);
    assert_eq!(recorder.is_update, Some(true));
    site.assert_shows(NEW);
}

#[tokio::test]
async fn a_cancelled_update_keeps_the_old_version() {
    let site = Site::before_update(NEW).await;
    let cancelled = site.download(&mut Recorder { cancels: true, ..Recorder::default() }).await.unwrap();
    assert!(!cancelled.is_complete);
    site.assert_shows(OLD);
    site.download(&mut Recorder::default()).await.unwrap();
    site.assert_shows(NEW);
}

#[tokio::test]
async fn a_source_without_weights_replaces_a_model_only_by_force() {
    let half_uploaded = &NEW[..1];
    let mut site = Site::before_update(half_uploaded).await;
    let refused = site.download(&mut Recorder::default()).await;
    std::assert_matches!(refused, Err(Error::IncompleteUpdate { .. }), "{refused:?}");
    site.assert_shows(OLD);
    site.spec.force_update = true;
    site.download(&mut Recorder::default()).await.unwrap();
    site.assert_shows(half_uploaded);
}

#[tokio::test]
async fn a_shown_update_that_stays_incomplete_is_rolled_back() {
    let site = Site::before_update(NEW).await;
    let mut load = site.start().await;
    fetch(&mut load, "config.json").await;
    assert_eq!(visible_files(&site.spec.files.model_dir)["config.json"], "the new");
    assert_eq!(load.progress().files.complete, 1);
    stop(load, &[]);
    site.assert_shows(OLD);
    site.download(&mut Recorder::default()).await.unwrap();
    site.assert_shows(NEW);
}

#[tokio::test]
async fn a_living_reader_of_an_update_gets_no_file_of_the_old_version() {
    let site = Site::before_update(NEW).await;
    let mut load = site.start().await;
    fetch(&mut load, "config.json").await;
    stop(load, &[std::process::id()]);
    site.assert_shows(&NEW[..1]);
}

#[tokio::test]
async fn the_plan_for_an_abandoned_update_leaves_its_rollback_to_the_start() {
    let site = Site::before_update(NEW).await;
    let mut load = site.start().await;
    fetch(&mut load, "config.json").await;
    // This is what a keeper leaves after a kill.
    load.model.hide_incomplete().unwrap();
    load.fetcher.drain(Duration::from_secs(10));
    load.model.flush_records().unwrap();
    drop(load);
    // The fetch threads have the lock until they have ended.
    ossc_modeldir::check_unlocked(&site.spec.files.model_dir, Duration::from_secs(60)).unwrap();
    site.upload(&[]);
    let place = Place::Download(Target::ModelDir);
    let plan = plan(&site.spec, Purpose::Serve, place, Observers::default()).await.unwrap();
    assert_eq!((plan.basis, plan.listing.objects.len()), (Basis::Outage, OLD.len()));
    site.assert_shows(&NEW[..1]);
    let served = download(&site.spec, Target::ModelDir, &mut Recorder::default(), &mut ()).await;
    assert!(served.unwrap().is_complete);
    site.assert_shows(OLD);
}
