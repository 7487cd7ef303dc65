//! Asks the sources of a model which objects they have.
//!
//! This *listing* is the first step of a *load*, which downloads the model. A source is a bucket, a repository on a
//! model hub such as Hugging Face, or a container image. The module `plan` then decides whether to load the objects.
//!
//! Connecting takes several round trips, so the connections for the download are opened while the listing runs. A store
//! with a long response time is called *distant*, and gets more connections.

mod checksums;

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use nix::sys::resource::{Resource, getrlimit};

pub(crate) use self::checksums::add_checksums;
pub use self::checksums::{MAX_PARALLEL_REQUESTS, head_objects};
use crate::answer::SavedListing;
use crate::destination::Destination;
use crate::error::Result;
use crate::other_users::has_earlier_weights;
use ossc_base::{ByteSize, Object, millis, total_size};
use ossc_hub_cache::HubFiles;
use ossc_modeldir::Location;
use ossc_origin::{Client, LayerEntry, LayerIndexes, Observers};
use ossc_spec::{LoadSpec, WaitMode};

/// The number of connections to the store that a node opens in advance, if it shares the download with peers.
///
/// The number is small, because the nodes split the download: together they need only as many connections as a single
/// node would. Also, the connections of all nodes may have to pass through one NAT gateway.
const CONNECTIONS_AMONG_PEERS: u32 = 2;

/// The objects of a model.
#[derive(Debug, Default)]
pub struct Listing {
    /// Objects to load.
    pub objects: Vec<Object>,
    /// Objects that are not loaded, for example because of `--include` or `--exclude`.
    pub excluded: Vec<Object>,
    /// Whether the source was not asked, and the objects come from the records of an earlier load. The source may hold
    /// other objects by now.
    pub is_recorded: bool,
    /// Which objects are already in the hub's cache, the local directory where the hub's client library keeps its
    /// files.
    ///
    /// `None` if the load does not go into such a cache, or if it leaves the cache unchanged.
    pub hub: Option<HubFiles>,
    /// The bytes of OCI image layers that this load fetched in order to find the objects.
    pub layer_bytes: u64,
    /// The version that a container image had while the listing still named its layers (archives) instead of their
    /// files.
    pub(crate) layered_version: Option<String>,
}

impl Listing {
    /// A listing of objects that an earlier load recorded.
    pub(crate) fn recorded(objects: Vec<Object>) -> Self {
        Self { objects, is_recorded: true, ..Self::default() }
    }

    /// Logs the totals of the listing, and the time since `started`.
    pub(crate) fn log(&self, destination: &Destination, started: Instant) {
        let (objects, bytes) = self.totals();
        tracing::info!(
            event = "objects_listed",
            objects,
            bytes = %ByteSize(bytes),
            model_dir = %destination.model_dir().display(),
            ms = millis(started.elapsed()),
            "objects listed"
        );
    }

    /// Whether some objects are layers of an OCI image that must still be unpacked into the model's files (see
    /// `unpack`).
    pub fn has_layers(&self) -> bool {
        self.objects.iter().any(Object::is_layer)
    }

    /// The identifier of the listed version. It covers all objects, including those that a hub cache already holds.
    #[must_use]
    pub fn version(&self) -> String {
        ossc_base::version_of(&Vec::from_iter(self.all_objects().cloned()))
    }

    /// The number and total size of all objects of the model, including the objects that are already cached.
    pub fn totals(&self) -> (usize, u64) {
        (self.all_objects().count(), total_size(self.all_objects()))
    }

    /// All objects of the model: those to load, and those that the hub's cache already has.
    pub(super) fn all_objects(&self) -> impl Iterator<Item = &Object> {
        let cached = self.hub.iter().flat_map(|hub| hub.downloaded.iter().chain(&hub.duplicates));
        self.objects.iter().chain(cached)
    }
}

/// Whether to open the connections for the download while the listing is still in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preconnect {
    /// No connections are opened, because no load follows.
    None,
    /// A load follows, so its first connections are opened in advance.
    ForLoad,
}

impl Preconnect {
    /// The number of connections to open: the minimum for a store that responds quickly, the maximum for a distant one.
    fn connections(self, spec: &LoadSpec) -> RangeInclusive<u32> {
        match (self, &spec.peers) {
            (Self::None, _) => 0..=0,
            (_, Some(_)) => CONNECTIONS_AMONG_PEERS..=CONNECTIONS_AMONG_PEERS,
            // The sizes of the objects are not known before the listing, so assume the largest size.
            (_, None) => spec.fetch.initial_connections()..=distant_connections(spec, u64::MAX),
        }
    }
}

/// The number of connections to open in advance to a distant store, for objects of `object_bytes` each.
///
/// The number is capped, so that most descriptors remain for the files.
fn distant_connections(spec: &LoadSpec, object_bytes: u64) -> u32 {
    // If the limit is unknown, the 0 leaves only the usual initial connections.
    let descriptors = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);
    let max_connections = u32::try_from(descriptors / ossc_fetch::DESCRIPTOR_RATIO).unwrap_or(u32::MAX);
    spec.fetch.distant_connections(object_bytes).min(max_connections).max(spec.fetch.initial_connections())
}

/// Lists the objects in the buckets, or in the repository of a hub.
pub async fn list_source(spec: &LoadSpec, client: &Client, preconnect: Preconnect) -> Result<Listing> {
    // Boxed, because the futures of the Kubernetes volume driver would otherwise nest deeper than the compiler allows.
    let listed = Box::pin(ask_source(spec, client, preconnect)).await?;
    select_missing(spec, client, listed).await
}

/// Asks the source for the objects that the program reads.
pub(crate) async fn ask_source(
    spec: &LoadSpec,
    client: &Client,
    preconnect: Preconnect,
) -> Result<SavedListing> {
    let connections = preconnect.connections(spec);
    // Only a distant store gets the maximum, but `connect_if_distant` ignores the number for any other store.
    let planned = *connections.end();
    let began = Instant::now();
    let mut listing = client.list_and_connect(connections).await?;
    if !listing.objects.iter().any(Object::is_layer) {
        // Leave out the files that the program will not read.
        HubFiles::exclude_unread(spec, client, &mut listing).await?;
    }

    let ossc_origin::Listing { objects, excluded, .. } = listing;
    let listed = SavedListing { objects, excluded, client: client.save(), took: began.elapsed() };
    if preconnect == Preconnect::ForLoad {
        connect_if_distant(spec, client, &listed, planned);
    }
    Ok(listed)
}

/// Reuses a listing that another client made, by restoring that client's saved state into `client`.
///
/// A container registry is listed again, because its files depend on which layers have been unpacked.
pub(crate) async fn resume(
    spec: &LoadSpec,
    client: &Client,
    listed: SavedListing,
    preconnect: Preconnect,
) -> Result<SavedListing> {
    client.restore(listed.client.clone());
    if listed.client.needs_listing() {
        return ask_source(spec, client, preconnect).await;
    }

    // If the folder already has weights, the load usually fetches nothing. Do not connect ahead then, because the start
    // of the user's program would wait for the DNS lookups of needless connections.
    let may_be_complete =
        matches!(spec.wait_mode, WaitMode::Launcher(_)) && has_earlier_weights(spec.folder());
    if preconnect == Preconnect::ForLoad && !may_be_complete {
        let connections = preconnect.connections(spec);
        // Open only the initial connections, even to a distant store. They fetch the headers and the first blocks,
        // which the program reads first. If all connections became ready together, those blocks would share the link
        // with all the others.
        client.connect_ahead(*connections.start());
        connect_if_distant(spec, client, &listed, *connections.end());
    }
    Ok(listed)
}

/// Opens more connections if the store is distant and the `planned` connections are too few for the listed objects.
///
/// Their number was planned before the sizes were known, on the assumption that the objects are large. A model with
/// small objects needs more connections. They are established while the files are being created.
fn connect_if_distant(spec: &LoadSpec, client: &Client, listed: &SavedListing, planned: u32) {
    if spec.peers.is_some() || listed.took <= ossc_origin::DISTANT_FROM {
        return;
    }

    let bytes = total_size(&listed.objects);
    let count = listed.objects.len();
    let average_size = bytes / count.max(1) as u64;
    let one_per_object = u32::try_from(count).unwrap_or(u32::MAX);
    let wanted = distant_connections(spec, average_size).min(one_per_object);
    if wanted > planned {
        // This opens the additional connections.
        client.on_late_listing(wanted - planned);
    }
}

/// Leaves out the objects that a hub's cache already contains, and names the remaining objects as they will appear in
/// the model directory.
pub(crate) async fn select_missing(
    spec: &LoadSpec,
    client: &Client,
    listed: SavedListing,
) -> Result<Listing> {
    let SavedListing { objects, excluded, .. } = listed;
    let mut listing = ossc_origin::Listing { objects, excluded, archived: Vec::new() };
    let hub = HubFiles::select_missing(spec, client, &mut listing).await?;

    // A Kubernetes volume may want the model in a subfolder.
    if let Some(folder) = spec.volume.as_ref().and_then(|volume| volume.folder.as_ref()) {
        for object in listing.objects.iter_mut().chain(&mut listing.excluded) {
            object.name = format!("{folder}/{}", object.name);
        }
    }
    Ok(Listing { objects: listing.objects, excluded: listing.excluded, hub, ..Listing::default() })
}

/// Creates the client for all sources of the model.
pub(crate) fn connect(spec: &LoadSpec, observers: Observers) -> Result<Client> {
    let client = Client::for_sources(spec.sources.iter(), observers)?;
    // An *index* names the files in an unpacked layer of a container image. With the indexes, the client lists these
    // files in place of the layer. That changes the listing's version, though. A pinned version (`spec.version`) was
    // computed from the layers, so use the indexes only if no version is pinned.
    if spec.version.is_none() {
        use_layer_indexes(&client, &spec.files.model_dir);
    }
    Ok(client)
}

/// The layer indexes stored in a model directory.
#[derive(Debug)]
struct StoredIndexes(PathBuf);

impl LayerIndexes for StoredIndexes {
    fn entries(&self, id: &str) -> Option<Vec<LayerEntry>> {
        serde_json::from_slice(&ossc_modeldir::layer_index(&self.0, id)?).ok()
    }
}

/// Makes this client list the files of the layers that were unpacked into `model_dir`.
pub(crate) fn use_layer_indexes(client: &Client, model_dir: &Path) {
    let indexes: Arc<dyn LayerIndexes> = Arc::new(StoredIndexes(model_dir.to_owned()));
    client.set_layer_indexes(&indexes);
}

/// The endpoint of a source in one spelling, and without a query, which may hold a secret.
fn endpoint_of(source: &ossc_origin::SourceConfig) -> String {
    let address = source.endpoint.split('?').next().unwrap_or_default().trim().to_ascii_lowercase();
    address.trim_start_matches("https://").trim_end_matches('/').to_owned()
}

/// The locations of all sources of the model.
#[must_use]
pub fn locations(spec: &LoadSpec) -> Vec<Location> {
    let location_of = |source: &ossc_origin::SourceConfig| Location {
        bucket: source.bucket_id(),
        prefix: source.prefix.clone(),
        url: source.url().trim_end_matches('/').to_owned(),
        endpoint: endpoint_of(source),
        // If the source names a revision, only the recorded URL shows that loaded files belong to that revision.
        // `--offline` waives this, so that it also accepts a model from an older release of ossc, which recorded no
        // URL.
        needs_url: source.revision.is_some() && !spec.offline,
    };
    spec.sources.iter().map(location_of).collect()
}
