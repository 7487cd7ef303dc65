//! Lists the files of a repository in a container registry, and locates their bytes.
//!
//! In a container image, the first layers may belong to a base image, to which the model's layers were added.
//!
//! The rest of ossc identifies a file's version by an ETag, so this module makes one up. For a layer that is a single
//! file, the ETag is the layer's digest. For a file in a tar archive, the ETag is `DIGEST-OFFSET-SIZE`, with the file's
//! offset and the layer's size. The ETag thus says where the bytes are, so a saved listing is enough to fetch the file.
//!
//! Files are normally read with range requests. In two cases, a layer is streamed instead: the caller downloads and
//! unpacks the whole layer (see the module `layer`).
//!
//! - Range requests would be useless, as with a compressed layer.
//! - The registry redirects to an address without TLS. Bytes from there must not be used before their digest is
//!   checked.
//!
//! In a container image, all layers are streamed as soon as one layer must be. All layers are also streamed if a later
//! layer replaces a file of an earlier layer. Range requests would skip the replaced file. But the digest of a tar
//! archive covers all of its files, so the other files of that archive could not be verified.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use hyper::Method;
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;

use super::login::Login;
use super::manifest::{Layer, MEDIA_TYPES, Manifest, Packing};
use super::overlay::{Change, Overlay};
use super::reference::sha256;
use super::tar::TarIndex;
use crate::config::SourceConfig;
use crate::credentials::cache::CredentialCache;
use crate::credentials::source::CredentialSource;
use crate::error::{Error, Result, sanitize_for_log};
use crate::http_source::{Archive, DigestAnswer, HeaderLookup, HttpSource};
use crate::layer::{LayerEntry, LayerIndexes, PackedLayer};
use crate::list::choose::Selection;
use crate::list::listed::ListedObject;
use crate::list::patterns::ObjectFilter;
use crate::route::Route;
use crate::saved::SavedVersion;
use crate::session::{RetryState, Session};
use crate::source::Source;
use crate::sources::hub::repository::{HubHeaders, Repository, file};
use crate::sparse::SparseFile;
use ossc_base::{Digest, Object, Polynomial, lock, validate_object_name};
use ossc_formats::may_be_weights;
use ossc_http::proxy_variables::ProxyVariables;
use ossc_http::request_observer::RequestObserver;

/// Maximum number of layers whose headers are read concurrently.
const MAX_PARALLEL_LAYERS: usize = 32;

/// One tagged or pinned image in a container registry, as a source of files.
#[derive(Debug)]
struct Registry {
    repository: Repository,
    /// The path of the repository in the registry's API: `/v2/NAME`.
    path: String,
    /// The configured tag or digest.
    reference: String,
    /// The image that `reference` names. It is read only once, so the download is not affected if somebody moves the
    /// tag to another image.
    image: OnceCell<Image>,
    /// The verified bytes of the manifests, by their references.
    manifests: Mutex<BTreeMap<String, Vec<u8>>>,
    /// Whether the registry uses TLS, but redirects to storage that does not.
    redirects_to_http: OnceCell<bool>,
    /// Gives access to the entries of the layers that were already unpacked. The caller sets it.
    indexes: Mutex<Option<Arc<dyn LayerIndexes>>>,
    /// For the key of each file, the tar archive that contains the file. The file is verified through the archive's
    /// digest.
    archives: Mutex<HashMap<String, Arc<Archive>>>,
}

/// A manifest and its layers.
#[derive(Debug)]
struct Image {
    /// Digest of the manifest.
    version: String,
    manifest: Manifest,
    layers: Vec<ImageLayer>,
    /// The reference of the ModelKit that contains the base model, if this image merely adds files to that model.
    ///
    /// A ModelKit is a package in the format of KitOps.
    base_kit: Option<String>,
}

#[derive(Debug)]
struct ImageLayer {
    layer: Layer,
    /// The same layer, as the caller needs it for downloading and unpacking it whole.
    packed: PackedLayer,
    /// The layer's files, if they can be read by ranges. The cell contains `None` if the layer must be streamed.
    ranged: OnceCell<Option<Vec<Object>>>,
}

/// How the layers of an image are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reading {
    /// The layers of the base image are skipped, and each other layer is read by ranges if possible.
    Ranges,
    /// All layers are used and streamed.
    Streams,
}

/// How one layer is read, and how the layer changes the file tree of the layers below it.
struct LayerChanges {
    /// Whether the layer is streamed rather than read by ranges.
    is_stream: bool,
    /// The changes that the layer makes to the file tree. `None` if the layer must be unpacked first.
    changes: Option<Vec<Change>>,
}

/// The file tree that results from applying layers on top of each other.
#[derive(Debug, Default)]
struct Contents {
    /// The files of the layers that were applied.
    overlay: Overlay,
    /// The layers that have yet to be unpacked.
    packed: Vec<Object>,
    /// Whether any of the layers is streamed, including layers that are unpacked already.
    has_streams: bool,
}

/// Creates the source for an `oci://` URL.
pub(super) fn open(config: &SourceConfig, observer: Arc<RequestObserver>) -> Result<Source> {
    let mut repository = Repository::open(config, HubHeaders::default(), observer)?;
    let session = &mut repository.session;
    if session.proxy.is_some() {
        // Use the configured proxy for the registry's token service too.
        session.dialer.proxies = ProxyVariables {
            http: session.proxy.clone().map(Ok),
            https: session.proxy.clone().map(Ok),
            no_proxy: String::new(),
        };
    }

    // `bucket` has the form `HOST/NAME`.
    let name = config.bucket.split_once('/').unwrap_or_default().1.to_owned();
    let path = format!("{}/v2/{name}", session.endpoint.base);
    let reference = config.revision.clone().unwrap_or_default();
    // `Login` obtains tokens from the registry's token service. It replaces the session's usual credentials.
    let login = Login {
        keys: config.credentials.clone(),
        server: session.endpoint.authority().clone(),
        name,
        manifest: format!("{}{path}/manifests/{reference}", session.endpoint.server.origin()),
        shell: Default::default(),
    };
    session.credentials = CredentialCache::new(CredentialSource::provider(login), session.clock.clone());

    Ok(Source::Http(Box::new(Registry {
        repository,
        path,
        reference,
        image: OnceCell::new(),
        manifests: Mutex::default(),
        redirects_to_http: OnceCell::new(),
        indexes: Mutex::default(),
        archives: Mutex::default(),
    })))
}

impl Registry {
    /// Returns a manifest with its digest. Sends a request only if the manifest was not fetched or restored before.
    async fn manifest(&self, reference: &str) -> Result<(Manifest, String)> {
        let known = lock(&self.manifests).get(reference).cloned();
        let bytes = match known {
            Some(bytes) => bytes,
            None => self.fetch_manifest(reference).await?,
        };

        let manifest = Manifest::parse(&bytes).map_err(|reason| self.repository.bad_listing(&reason))?;
        let digest = format!("sha256:{}", hex::encode(Sha256::digest(&bytes)));
        lock(&self.manifests).insert(reference.to_owned(), bytes);
        Ok((manifest, digest))
    }

    /// Fetches the bytes of a manifest, and compares them with their digest.
    async fn fetch_manifest(&self, reference: &str) -> Result<Vec<u8>> {
        let target = format!("{}/manifests/{reference}", self.path);
        let response = self.repository.get(&target, &[("accept", MEDIA_TYPES)]).await?;

        // The expected digest is the reference itself if the reference is a digest. For a tag, the registry may state
        // the digest in a header.
        let expected = sha256(reference).or_else(|| sha256(response.header("docker-content-digest")?));
        let found = Sha256::digest(&*response.body);
        if expected.is_some_and(|expected| *expected.value() != *found) {
            return Err(Error::protocol(
                &self.session().object_url(""),
                "the manifest does not match its digest",
            ));
        }

        Ok(response.body.to_vec())
    }

    /// Builds the object for a file of the model. `id` becomes the object's ETag.
    fn object(
        &self,
        image: &Image,
        name: &str,
        size: u64,
        id: &str,
        digest: Option<Digest>,
    ) -> Result<Object> {
        let name = name.trim_prefix("./");
        let checked =
            validate_object_name(name).map_err(|reason| format!("{name} cannot be a file: {reason}"));
        checked
            .and(file(name.to_owned(), size, Some(id), digest, image.manifest.created()))
            .map_err(|reason| self.repository.bad_listing(&reason))
    }

    /// Lists the files of an uncompressed layer, or returns `None` if the layer must be streamed.
    ///
    /// A file that has no digest of its own is verified through the digest of its tar archive. This function records
    /// that archive in `self.archives`.
    async fn ranged_files(&self, image: &Image, layer: &Layer) -> Result<Option<Vec<Object>>> {
        let Layer { digest, size, packing, .. } = layer;
        let (folder, single_file_digest) = match packing {
            Packing::Raw(name) => {
                let object = self.object(image, name, *size, &digest.to_string(), Some(digest.clone()))?;
                return Ok(Some(vec![object]));
            }
            Packing::Tar { folder, single_file_digest } => (folder, single_file_digest),
        };

        let TarIndex { members, unread, tail, needs_stream, .. } = self.index(digest, *size, folder).await?;
        if needs_stream {
            return Ok(None);
        }

        // The manifest may state the digest of a single file. That digest applies only if the archive has just one
        // file.
        let single_file_digest = if members.len() == 1 { single_file_digest.clone() } else { None };
        let mut files = Vec::new();
        for member in members {
            let id = format!("{digest}-{}-{size}", member.range.start());
            let file_digest = member.digest.or(single_file_digest.clone());
            files.push(self.object(image, &member.name, member.range.len(), &id, file_digest)?);
        }

        // Record the archive, so that its digest can be verified once the files are downloaded. `unread` lists the
        // files that were skipped while the tar headers were read, each with the bytes that precede it.
        //
        // Nothing is recorded in two cases:
        // - A skipped file is outside the model's folder, and so has no name here, which makes `parts` `None`. Such a
        //   file is never downloaded, so the archive's digest cannot be computed.
        // - The archive's only file has a digest of its own.
        let parts: Option<_> = unread.into_iter().map(|(before, name)| Some((before, name?))).collect();
        if let (Some(parts), None) = (parts, single_file_digest) {
            let archive = Arc::new(Archive { digest: digest.clone(), size: *size, parts, tail });
            lock(&self.archives)
                .extend(archive.parts.iter().map(|(_, key)| (key.clone(), Arc::clone(&archive))));
        }
        Ok(Some(files))
    }

    /// Returns how a layer changes the file tree, or `None` if the layer has not been unpacked yet.
    fn unpacked_changes(&self, image: &Image, layer: &ImageLayer) -> Option<Result<Vec<Change>>> {
        let entries = lock(&self.indexes).clone()?.entries(&layer.packed.id)?;
        // A tar archive lists a sparse file under a substitute name. Release 0.5 stored the file under that name,
        // without expanding the file. Treat a layer with such a file as not unpacked, so that it is unpacked again.
        let is_stand_in = |entry: &LayerEntry| match entry {
            LayerEntry::File { name, .. } => SparseFile::is_stand_in(name),
            _ => false,
        };
        if entries.iter().any(is_stand_in) {
            return None;
        }

        let to_change = |(index, entry)| {
            Ok(match entry {
                LayerEntry::File { name, size, crc64 } => {
                    let name = if let Packing::Raw(name) = &layer.layer.packing { name } else { &name };
                    let etag = layer.packed.etag_of(index);
                    let digest = Digest::from_crc64(Polynomial::Xz, crc64);
                    Change::File(self.object(image, name, size, etag.as_str(), Some(digest))?)
                }
                LayerEntry::HardLink { name, target } => Change::HardLink { name, target },
                LayerEntry::Symlink { name, target } => Change::Symlink { name, target },
                LayerEntry::Whiteout { name } => Change::Whiteout(name),
                LayerEntry::Opaque { name } => Change::Opaque(name),
            })
        };
        Some(entries.into_iter().enumerate().map(to_change).collect())
    }

    /// Decides whether a layer is streamed or read by ranges. Also returns the layer's changes to the file tree, unless
    /// the layer must be unpacked first.
    async fn changes(&self, image: &Image, layer: &ImageLayer, reading: Reading) -> Result<LayerChanges> {
        if let Some(changes) = self.unpacked_changes(image, layer) {
            return Ok(LayerChanges { is_stream: true, changes: Some(changes?) });
        }
        if reading == Reading::Streams || layer.layer.is_compressed || self.redirects_to_http(image).await {
            return Ok(LayerChanges { is_stream: true, changes: None });
        }

        let files = layer.ranged.get_or_try_init(|| self.ranged_files(image, &layer.layer)).await?;
        let changes = files.clone().map(|files| files.into_iter().map(Change::File).collect());
        Ok(LayerChanges { is_stream: files.is_none(), changes })
    }

    /// Whether a registry with TLS redirects the request for its largest layer to plain HTTP. An error is ignored here,
    /// because the download will fail in the same way and report the error.
    async fn redirects_to_http(&self, image: &Image) -> bool {
        let largest_redirects_to_http = async || {
            let largest = image.layers.iter().map(|entry| &entry.layer).max_by_key(|layer| layer.size)?;
            let route = self.repository.at_hub(&format!("{}/blobs/sha256:{}", self.path, largest.digest));
            // Ask for one byte, only to see the redirect. The empty string is the file name for error messages.
            let response =
                self.repository.ask(Method::GET, "", &route, &[("range", "bytes=0-0")]).await.ok()?;
            Some(response.header("location")?.starts_with("http://"))
        };
        self.session().endpoint.authority().tls
            && *self
                .redirects_to_http
                .get_or_init(async || largest_redirects_to_http().await == Some(true))
                .await
    }

    /// Reads the tar headers of a layer with range requests.
    ///
    /// Invalid headers cause a retryable error, because they may have been corrupted in transit. An archive that
    /// exceeds the limits of `TarIndex` causes a permanent error.
    async fn index(&self, digest: &Digest, size: u64, folder: &str) -> Result<TarIndex> {
        let target = self.session().object_url("");
        let blob = format!("{}/blobs/sha256:{digest}", self.path);
        let invalid = |reason: &str| {
            Error::protocol(&target, format!("layer sha256:{digest}: {}", sanitize_for_log(reason)))
        };

        let mut index = TarIndex::default();
        while let Some(range) = index.next_range(size) {
            let header = format!("bytes={}-{}", range.start(), range.end() - 1);
            let headers = [("range", header.as_str())];
            // Fetch the range twice and compare the responses, to detect corruption now. These bytes are kept, and are
            // later hashed together with the files to verify the layer's digest. A failed verification downloads only
            // the files again, so corrupt header bytes would make it fail every time.
            let get = || self.repository.get(&blob, &headers);
            let (response, second_response) = match tokio::try_join!(get(), get()) {
                // The range is far smaller than the limit for responses, so the server must have sent the whole layer.
                Err(Error::ResponseTooLarge { .. }) => return Err(Error::NoRanges { target }),
                responses => responses?,
            };

            if response.body != second_response.body {
                return Err(invalid("two responses for one range differ"));
            }
            if response.body.len() as u64 != range.len() {
                return Err(Error::NoRanges { target });
            }

            match index.add(&response.body, size, folder) {
                Ok(()) => {}
                Err(reason) if index.exceeds_limits() => {
                    let reason = sanitize_for_log(&format!("layer sha256:{digest}: {reason}"));
                    return Err(Error::LayerTooLarge { target, reason });
                }
                Err(reason) => return Err(invalid(&reason)),
            }
        }

        // If the requests for the headers have also read every file, `tail` holds the whole layer. The layer can then
        // be verified right away.
        if !index.needs_stream && index.unread.is_empty() && *Sha256::digest(&index.tail) != *digest.value() {
            return Err(invalid("it does not match its digest"));
        }
        Ok(index)
    }

    /// Returns the reference of the ModelKit that contains the base model (see [`Manifest::base_kit`]). This function
    /// sends a request only for a ModelKit without a model layer, to fetch the kit's description (the Kitfile).
    async fn base_kit(&self, manifest: &Manifest) -> Result<Option<String>> {
        let Some(digest) = manifest.kitfile_without_model() else { return Ok(manifest.base_kit(None)) };
        let response = self.repository.get(&format!("{}/blobs/sha256:{digest}", self.path), &[]).await?;
        if *Sha256::digest(&*response.body) != *digest.value() {
            return Err(Error::protocol(
                &self.session().object_url(""),
                "the Kitfile does not match its digest",
            ));
        }
        Ok(manifest.base_kit(Some(&response.body)))
    }

    async fn read_image(&self) -> Result<Image> {
        let (mut manifest, version) = self.manifest(&self.reference).await?;
        // If the manifest is an index of other manifests, continue with the manifest that was chosen from the index.
        if let Some(digest) = manifest.in_index() {
            manifest = self.manifest(&format!("sha256:{digest}")).await?.0;
        }

        let to_image_layer = |layer: Layer| {
            let (folder, way) = match layer.packing {
                Packing::Raw(_) => (None, "file"),
                Packing::Tar { folder, .. } => {
                    (Some(folder), if folder.is_empty() { "tar" } else { "image" })
                }
            };
            // The same blob yields different files depending on how it is unpacked: as a single file, as a whole tar
            // archive, or as one folder of an image. The id therefore includes the way of unpacking.
            let id = format!("{}_{way}", layer.digest);
            let name = format!("layer sha256:{:.12}", layer.digest.to_string());
            let etag = format!("{id}{}", Object::LAYER_MARK);
            let object = file(name, layer.size, Some(&etag), Some(layer.digest.clone()), manifest.created())?;
            Ok(ImageLayer { layer, packed: PackedLayer { id, object, folder }, ranged: OnceCell::new() })
        };
        let layers = manifest.layers().and_then(|layers| layers.into_iter().map(to_image_layer).collect());

        Ok(Image {
            version,
            base_kit: self.base_kit(&manifest).await?,
            layers: layers.map_err(|reason| self.repository.bad_listing(&reason))?,
            manifest,
        })
    }

    /// Applies the layers on top of each other, and returns the resulting file tree.
    async fn contents(&self, image: &Image, reading: Reading) -> Result<Contents> {
        let layers: Vec<_> =
            image.layers.iter().filter(|entry| reading == Reading::Streams || !entry.layer.is_base).collect();
        let changes: Vec<_> = layers.iter().map(|layer| self.changes(image, layer, reading)).collect();
        let changes: Vec<_> = stream::iter(changes).buffered(MAX_PARALLEL_LAYERS).try_collect().await?;

        let mut contents = Contents::default();
        for (layer, LayerChanges { is_stream, changes }) in layers.into_iter().zip(changes) {
            contents.has_streams |= is_stream;
            match changes {
                None => contents.packed.push(layer.packed.object.clone()),
                // This layer may contain a link to a file of an earlier layer that is not unpacked yet. Skip this layer
                // for now.
                Some(_) if is_stream && !contents.packed.is_empty() => {}
                Some(changes) => {
                    contents.overlay.apply(changes).map_err(|reason| self.repository.bad_listing(&reason))?
                }
            }
        }
        Ok(contents)
    }

    /// Lists all files of the model. While layers remain to be unpacked, lists those layers and the files that can be
    /// read by ranges.
    async fn read_files(&self) -> Result<Vec<Object>> {
        let image = self.image.get_or_try_init(|| self.read_image()).await?;
        let refuse = |reason: String| self.repository.bad_listing(&reason);

        let has_compressed =
            image.layers.iter().any(|entry| entry.layer.is_compressed && !entry.layer.is_base);
        let is_image = image.manifest.is_image();
        let reading = if is_image && has_compressed { Reading::Streams } else { Reading::Ranges };
        let mut contents = self.contents(image, reading).await?;

        // The call of `contents` above skipped the base image, and read the layers by ranges where possible. Start over
        // and stream all layers in three cases: a layer had to be streamed, a file was replaced, or no weights were
        // found outside the base image.
        if is_image && !has_compressed {
            let has_weights = || {
                contents
                    .overlay
                    .files()
                    .is_ok_and(|files| files.iter().any(|file| may_be_weights(&file.key, file.size)))
            };
            let needs_base = image.layers.iter().any(|entry| entry.layer.is_base) && !has_weights();
            if contents.has_streams || contents.overlay.replaced.is_some() || needs_base {
                contents = self.contents(image, Reading::Streams).await?;
            }
        }

        let Contents { overlay, mut packed, .. } = contents;
        if !packed.is_empty() {
            // A dangling link is no error yet, because its target may be in a layer that is still packed.
            packed.extend(overlay.files().unwrap_or_default());
            return Ok(packed);
        }
        // Only in a container image may a later layer replace a file.
        if !is_image && let Some(name) = &overlay.replaced {
            return Err(refuse(format!("it has two files named {name}")));
        }

        let files = overlay.files().map_err(refuse)?;
        if files.is_empty() && is_image {
            return Err(refuse(
                "the image has no files in /models, where a modelcar has its model".to_owned(),
            ));
        }
        Ok(files)
    }

    /// Calls [`Self::read_files`], and retries after a protocol error.
    async fn files(&self) -> Result<Vec<Object>> {
        let mut retry = RetryState::default();
        loop {
            match self.read_files().await {
                // Retry only protocol errors here, because the session already retries the other kinds of failure.
                Err(error @ Error::Protocol { .. }) => {
                    let delay = retry.next_delay(&error, fastrand::f64()).ok_or(error)?;
                    tokio::time::sleep(delay).await;
                }
                result => return result,
            }
        }
    }
}

#[async_trait]
impl HttpSource for Registry {
    fn session(&self) -> &Session {
        &self.repository.session
    }

    async fn list(&self, filter: &ObjectFilter) -> Result<Selection> {
        let files = self.files().await?;
        if !files.iter().any(Object::is_layer) {
            return self.repository.select(files, filter);
        }
        // Do not filter yet, because any layer that is still packed may contain files that match the prefix and the
        // patterns.
        let to_listed = |object| ListedObject { object, is_symlink: false, is_archived: false };
        Ok((files.into_iter().map(to_listed).collect(), Vec::new()))
    }

    fn save_version(&self) -> SavedVersion {
        SavedVersion::Manifests(lock(&self.manifests).clone())
    }

    fn restore_version(&self, version: SavedVersion) {
        if let SavedVersion::Manifests(manifests) = version {
            *lock(&self.manifests) = manifests;
        }
    }

    fn check_has_model(&self, filter: &ObjectFilter) -> Result<()> {
        let Some(base) = self.image.get().and_then(|image| image.base_kit.as_deref()) else {
            return Ok(());
        };
        // A path or an `--include` shows that the user wants only some of the files, so the missing base model is no
        // error.
        if !self.session().prefix.is_empty() || filter.is_allowlist {
            return Ok(());
        }

        Err(self.repository.bad_listing(&format!(
            "this ModelKit lacks its model; hint: load oci://{} into the same folder first, or name it \
             with another --from; --include '*' loads only the files of this kit",
            sanitize_for_log(base)
        )))
    }

    fn set_layer_indexes(&self, indexes: &Arc<dyn LayerIndexes>) {
        *lock(&self.indexes) = Some(Arc::clone(indexes));
    }

    fn layer_of(&self, object: &Object) -> Option<PackedLayer> {
        let etag = object.etag.as_str().trim_matches('"');
        let mut layers = self.image.get()?.layers.iter();
        layers.find(|layer| etag.starts_with(&layer.packed.id)).map(|layer| layer.packed.clone())
    }

    /// Ignores the checksum in the response, because it describes the whole layer rather than the file.
    fn digest_in(&self, _: HeaderLookup<'_>, _: bool) -> DigestAnswer {
        DigestAnswer::Final(None)
    }

    /// Returns the file's offset in its layer, and the size of that layer. `None` if the file is not in a tar archive.
    fn in_blob(&self, object: &Object) -> Option<(u64, u64)> {
        let etag = object.etag.as_str().trim_matches('"');
        // The ETag of a file in a tar archive is `DIGEST-OFFSET-SIZE`, where `SIZE` is the size of the layer.
        let (_digest, position) = etag.split_once('-')?;
        let (offset, size) = position.split_once('-')?;
        offset.parse().ok().zip(size.parse().ok())
    }

    fn archive_of(&self, object: &Object) -> Option<Arc<Archive>> {
        if object.is_unpacked() {
            return None;
        }
        lock(&self.archives).get(&object.key).cloned()
    }

    /// Returns the blob's address at the registry.
    ///
    /// The registry may redirect to another address, and the GET for the data then follows that redirect. This function
    /// does not resolve the redirect in advance with a HEAD, because Amazon's public registry (ECR) rejects HEAD
    /// requests for blobs (github.com/distribution/distribution/issues/4383).
    async fn route(&self, object: &Object) -> Result<Option<Arc<Route>>> {
        if object.is_unpacked() {
            let reason = format!(
                "{} exists only inside a layer; hint: load the model again to unpack that layer",
                object.key
            );
            return Err(self.repository.bad_listing(&reason));
        }

        // The first 64 characters of the ETag are the layer's SHA-256.
        let blob = format!("{}/blobs/sha256:{:.64}", self.path, object.etag.as_str().trim_matches('"'));
        let file_route = self.session().routes.for_file(&object.key);
        Ok(Some(file_route.get().unwrap_or_else(|| file_route.set(self.repository.at_hub(&blob)))))
    }

    async fn commit(&self) -> Result<Option<String>> {
        Ok(Some(self.image.get_or_try_init(|| self.read_image()).await?.version.clone()))
    }
}
