//! Finds a model's files in the manifest of a container registry (OCI).
//!
//! A *manifest* is a JSON document that lists the layers of an image or artifact. A layer is identified by its digest,
//! a SHA-256. Each tool that publishes models uses the layers differently:
//! - A *modelcar* is a container image for KServe, with the model in `/models`. The tool *olot* builds such images by
//!   adding each file as a separate layer, on top of a *base image* with the operating system.
//! - KitOps publishes a *ModelKit*, which is described by a document called its *Kitfile*.
//! - *ModelPack*, the CNCF's format for models, names each layer's file in an annotation.
//! - Ollama and Docker store each file as a layer without a name, so the name is derived from the layer's media type.
//!
//! Sources: the OCI Image Specification 1.1, the ModelPack specification, Docker Model Runner's
//! `pkg/distribution/types`, and Ollama's `server/images.go`.

use std::time::SystemTime;

use serde::Deserialize;
use serde_json::Value;

use super::reference::sha256;
use crate::clock::parse_time;
use ossc_base::{ByteSize, Digest, Object};
use ossc_formats::shard_name;

/// The `Accept` header of a request for a manifest. It lists all supported manifest types, because a registry responds
/// with 404 if the manifest's type is missing from the header.
pub(super) const MEDIA_TYPES: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.v2+json, application/vnd.docker.distribution.manifest.list.v2+json";
/// Maximum number of layers. Registries must accept manifests of up to 4 MiB, and a manifest of that size lists about
/// this many layers.
const MAX_LAYERS: usize = 20_000;
/// Maximum size in bytes of a compressed layer that counts as part of the base image. For comparison, the layer of Red
/// Hat's base image ubi9 has 80 MB.
const MAX_BASE_BYTES: u64 = 256 << 20;
/// The annotations that may contain the name of a layer's file, in order of precedence.
const NAME_KEYS: [&str; 3] =
    ["org.cncf.model.filepath", "org.cnai.model.filepath", "org.opencontainers.image.title"];
/// The annotation in which KitOps keeps the Kitfile of a ModelPack (`pkg/lib/constants` of
/// github.com/kitops-ml/kitops).
const KITFILE_KEY: &str = "ml.kitops.modelkit.kitfile";
/// File names for the unnamed layers of Ollama and Docker. Each row is `(end of the media type, stem, extension)`.
const ROLES: [(&str, &str, &str); 12] = [
    ("ollama.image.model", "model", ".gguf"),
    ("ollama.image.projector", "mmproj", ".gguf"),
    ("ollama.image.adapter", "adapter", ".gguf"),
    ("ollama.image.draft", "draft", ".gguf"),
    ("ollama.image.template", "template", ""),
    ("ollama.image.system", "system", ""),
    ("ollama.image.params", "params", ".json"),
    ("ollama.image.messages", "messages", ".json"),
    ("docker.ai.gguf.v3", "model", ".gguf"),
    ("docker.ai.mmproj", "mmproj", ".gguf"),
    ("docker.ai.safetensors", "model", ".safetensors"),
    ("docker.ai.chat.template.jinja", "chat_template", ".jinja"),
];

/// A manifest, or an index that lists the manifests for several platforms.
#[derive(Debug, Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Manifest {
    /// The manifests that an index lists. This is empty in an ordinary manifest.
    manifests: Vec<Descriptor>,
    artifact_type: Option<String>,
    config: Descriptor,
    layers: Vec<Descriptor>,
    annotations: Value,
}

/// A manifest's reference to a layer, to its configuration, or to another manifest.
#[derive(Debug, Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct Descriptor {
    media_type: String,
    digest: String,
    size: u64,
    annotations: Value,
    platform: Value,
}

/// A layer with files of the model.
#[derive(Debug)]
pub(crate) struct Layer {
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    pub(crate) packing: Packing,
    pub(crate) is_compressed: bool,
    /// Whether the layer belongs to the base image, to which olot added the model's layers.
    pub(crate) is_base: bool,
}

/// How a layer stores its files.
#[derive(Debug, PartialEq)]
pub(crate) enum Packing {
    /// The layer is a single file with this name.
    Raw(String),
    /// The layer is a tar archive, and the model's files are in `folder` within the archive. `single_file_digest` is
    /// set if olot created the layer, and is the digest of the archive's only file.
    Tar { folder: &'static str, single_file_digest: Option<Digest> },
}

impl Descriptor {
    fn is_compressed(&self) -> bool {
        [".tar+", ".tar.gzip", ".tar.zstd"].iter().any(|mark| self.media_type.contains(mark))
    }

    /// Returns the name of the file or folder that was packed into the layer.
    fn name(&self) -> Option<&str> {
        NAME_KEYS.iter().find_map(|key| self.annotations[key].as_str())
    }

    /// Whether the layer is a modelcar's model card, which is documentation that is not downloaded.
    fn is_model_card(&self) -> bool {
        self.annotations["io.opendatahub.modelcar.layer.type"] == "modelcard"
    }
}

impl Manifest {
    pub(crate) fn parse(body: &[u8]) -> Result<Self, String> {
        serde_json::from_slice(body).map_err(|error| format!("the response is not a manifest: {error}"))
    }

    /// Chooses a manifest from an index, and returns its digest. Returns `None` if `self` is not an index.
    ///
    /// The manifest for this machine's architecture is preferred. If there is none, the first manifest is chosen.
    pub(crate) fn in_index(&self) -> Option<Digest> {
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let for_this_machine =
            self.manifests.iter().find(|entry| entry.platform["architecture"] == architecture);
        sha256(&for_this_machine.or(self.manifests.first())?.digest)
    }

    /// Returns the creation time of the manifest. It is used for all files, because layers have no timestamps.
    pub(crate) fn created(&self) -> SystemTime {
        let time = self.annotations["org.opencontainers.image.created"].as_str();
        time.and_then(parse_time).unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// If this is a ModelKit without a model layer, returns the digest of its configuration blob, which is the Kitfile.
    pub(super) fn kitfile_without_model(&self) -> Option<Digest> {
        let has_model = self.layers.iter().any(|layer| layer.media_type.contains(".modelkit.model."));
        let is_kitfile = self.config.media_type.contains(".modelkit.config.");
        if is_kitfile && !has_model { sha256(&self.config.digest) } else { None }
    }

    /// Returns the registry address of the ModelKit from which this ModelKit takes its model, if there is one.
    ///
    /// `kitfile` is the content of the blob that [`Self::kitfile_without_model`] identifies. If it is `None`, the
    /// Kitfile is taken from the manifest's annotations.
    ///
    /// A Kitfile's model path usually names a packed file. If the path contains `:` or `@`, KitOps treats it as the
    /// address of another ModelKit (`IsModelKitReference`), and packs no layer for it.
    pub(crate) fn base_kit(&self, kitfile: Option<&[u8]>) -> Option<String> {
        let kitfile = kitfile.or(self.annotations[KITFILE_KEY].as_str().map(str::as_bytes))?;
        let kitfile: Value = serde_json::from_slice(kitfile).ok()?;
        let path = kitfile["model"]["path"].as_str()?;
        let is_packed = self.layers.iter().any(|layer| layer.name() == Some(path));
        let is_reference = path.contains([':', '@']) && !is_packed;
        is_reference.then(|| path.to_owned())
    }

    /// Whether this manifest describes a container image, rather than an artifact that has only a model.
    ///
    /// The media type of the configuration blob is not enough to decide this, because Ollama uses the same type.
    pub(super) fn is_image(&self) -> bool {
        self.artifact_type.is_none()
            && self.config.media_type.contains(".image.")
            && self.layers.iter().all(|layer| layer.media_type.contains(".tar"))
    }

    /// Returns how many of the lowest layers are compressed layers of the base image.
    ///
    /// olot gives a name to each layer that it adds, so the unnamed layers at the bottom are the base image. If no
    /// layer has a name, the base image cannot be told from the model, and the result is 0.
    fn base_layers(&self) -> usize {
        let has_names = self.layers.iter().any(|layer| layer.name().is_some() && !layer.is_model_card());
        let is_base = |layer: &&Descriptor| {
            layer.is_compressed() && layer.name().is_none() && layer.size <= MAX_BASE_BYTES
        };
        if has_names && self.is_image() { self.layers.iter().take_while(is_base).count() } else { 0 }
    }

    /// Returns the layers of the model. In a container image, the model must be in `/models`, as in KServe's modelcars.
    pub(crate) fn layers(&self) -> Result<Vec<Layer>, String> {
        if !(1..=MAX_LAYERS).contains(&self.layers.len()) {
            return Err(format!(
                "the manifest has {} layers; a model has 1 to {MAX_LAYERS}",
                self.layers.len()
            ));
        }

        let is_image = self.is_image();
        let base_layers = self.base_layers();
        let parse_layer = |(index, layer): (usize, &Descriptor)| {
            let fail = |reason: &str| {
                format!("layer {} ({}, {}) {reason}", index + 1, layer.media_type, ByteSize(layer.size))
            };
            let digest = match sha256(&layer.digest) {
                Some(digest) if layer.size <= Object::MAX_SIZE => digest,
                _ => return Err(fail("has no SHA-256 or no usable size")),
            };
            Ok(Layer {
                digest,
                size: layer.size,
                is_compressed: layer.is_compressed(),
                is_base: index < base_layers,
                packing: self.packing(index, layer, is_image).map_err(|reason| fail(&reason))?,
            })
        };
        self.layers.iter().enumerate().filter(|(_, layer)| !layer.is_model_card()).map(parse_layer).collect()
    }

    /// Determines how the layer at position `index` of the manifest stores its files.
    fn packing(&self, index: usize, layer: &Descriptor, is_image: bool) -> Result<Packing, String> {
        let kind = &layer.media_type;
        let name = layer.name();
        // The tool oras uploads plain files with the media type of a tar archive. Such a layer has a name, and is not
        // part of a container image.
        let is_oras_file =
            !is_image && name.is_some() && kind.starts_with("application/vnd.oci.image.layer.");

        let is_plain_tar = kind.ends_with(".tar") && !is_oras_file;
        if layer.is_compressed() || is_plain_tar {
            let single_file_digest = layer.annotations["olot.layer.content.digest"].as_str().and_then(sha256);
            // Container images and olot keep the model in `/models`. In other archives, all files belong to the model.
            let folder = if is_image || single_file_digest.is_some() { "models/" } else { "" };
            Ok(Packing::Tar { folder, single_file_digest })
        } else if let Some(name) = name {
            Ok(Packing::Raw(name.to_owned()))
        } else {
            self.name_by_role(index, kind).map(Packing::Raw)
        }
    }

    /// Derives a file name from the media type of an unnamed layer. Layers of the same type are numbered, as in
    /// `model-00001-of-00002.gguf`.
    fn name_by_role(&self, index: usize, kind: &str) -> Result<String, String> {
        // A license is not in `ROLES`, so make up a row for it with the stem `LICENSE` and no extension.
        let license = kind.ends_with(".license").then_some(("", "LICENSE", ""));
        let role = ROLES.into_iter().find(|(end, ..)| kind.ends_with(end)).or(license);
        let (_, stem, extension) =
            role.ok_or("has no file name; Ollama's models load only if they are GGUF files")?;

        // Counts the layers of this media type among the first `layers` layers of the manifest.
        let count_in_first =
            |layers: usize| self.layers.iter().take(layers).filter(|layer| layer.media_type == kind).count();
        let number = count_in_first(index + 1);
        let all = count_in_first(self.layers.len());
        Ok(if all > 1 { shard_name(stem, number, all, extension) } else { format!("{stem}{extension}") })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TAR: &str = "oci.image.layer.v1.tar";
    const GZIP: &str = "oci.image.layer.v1.tar+gzip";
    const IMAGE: &str = "oci.image.config.v1+json";

    /// Each layer has a media type, and perhaps an annotation with the value `a.bin`.
    fn packings(config: &str, layers: &[(&str, &str)]) -> String {
        let layer = |(kind, key): &(&str, &str)| {
            let value = if key.contains("modelcar") { "modelcard" } else { "a.bin" };
            let (size, digest) =
                (if *key == "large" { 1 << 30 } else { 9 }, format!("sha256:{}", "0".repeat(64)));
            json!({"mediaType": format!("application/vnd.{kind}"), "digest": digest, "size": size, "annotations": {*key: value}})
        };
        let layers: Vec<_> = layers.iter().map(layer).collect();
        let manifest =
            json!({"config": {"mediaType": format!("application/vnd.{config}")}, "layers": layers});
        let name = |layer: Layer| match layer.packing {
            Packing::Raw(name) => name,
            Packing::Tar { .. } if layer.is_base => "base".to_owned(),
            Packing::Tar { folder, .. } if layer.is_compressed => format!("gzip:{folder}"),
            Packing::Tar { folder, .. } => format!("tar:{folder}"),
        };
        let layers = Manifest::parse(manifest.to_string().as_bytes()).unwrap().layers();
        layers.map_or_else(|reason| reason, |layers| Vec::from_iter(layers.into_iter().map(name)).join(" "))
    }

    #[test]
    fn each_packer_has_its_layers() {
        let [path, _, title] = NAME_KEYS;
        let (model, license) = (("docker.ai.gguf.v3", ""), ("ollama.image.license", ""));
        for (config, layers, wanted) in [
            ("oci.empty.v1+json", &[(TAR, title)][..], "a.bin"),
            (
                "cncf.model.config.v1+json",
                &[("cncf.model.weight.v1.raw", path), ("cncf.model.doc.v1.tar", path)],
                "a.bin tar:",
            ),
            ("kitops.modelkit.config.v1+json", &[("kitops.modelkit.model.v1.tar", "")], "tar:"),
            (
                IMAGE,
                &[(GZIP, ""), (TAR, title), (GZIP, "io.opendatahub.modelcar.layer.type")],
                "base tar:models/",
            ),
            ("docker.container.image.v1+json", &[("ollama.image.model", ""), license], "model.gguf LICENSE"),
            (
                "docker.ai.model.config.v0.1+json",
                &[model, model],
                "model-00001-of-00002.gguf model-00002-of-00002.gguf",
            ),
        ] {
            assert_eq!(packings(config, layers), wanted);
        }
    }

    #[test]
    fn a_layer_that_may_have_weights_is_never_left_out() {
        for (config, layers, words) in [
            (IMAGE, &[(GZIP, ""), (GZIP, "")][..], "gzip:models/ gzip:models/"),
            (IMAGE, &[(GZIP, "large"), (TAR, NAME_KEYS[2])], "gzip:models/ tar:"),
            (IMAGE, &[(GZIP, ""), (TAR, "")], "gzip:models/ tar:"),
            (IMAGE, &[(GZIP, ""), (GZIP, NAME_KEYS[2]), (TAR, NAME_KEYS[2])], "base gzip:models/ tar:"),
            (IMAGE, &[(TAR, ""), ("docker.image.rootfs.diff.tar.gzip", "")], "tar:models/ gzip:"),
            ("oci.empty.v1+json", &[(GZIP, NAME_KEYS[2]), (TAR, NAME_KEYS[2])], "gzip: a.bin"),
            ("docker.container.image.v1+json", &[("ollama.image.tensor", "")], "has no file name"),
            (IMAGE, &[], "has 0 layers"),
        ] {
            let reason = packings(config, layers);
            assert!(reason.contains(words), "{reason}");
        }
    }
}
