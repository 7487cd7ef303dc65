//! The layouts of checkpoints, and an engine that reads them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::ensure;

use crate::updates::{CONFIG, Files, INDEX, SINGLE, files_in, shard};

/// A file that only some versions have. The engine works without it.
pub(super) const TEMPLATE: &str = "chat_template.jinja";
/// Folders with weights that trainers and publishers leave beside a model. The engine does not read them.
pub(super) const SIDE_FOLDERS: [&str; 3] = ["checkpoint-500/", "checkpoint-1000/", "original/"];
/// The engine reads so many bytes of a file: all of an index, and enough to tell the version of any other.
const READ_BYTES: usize = 1000;
pub(super) const MAX_PARTS: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    Transformers,
    Gguf,
    Diffusers,
    /// That of `torch.distributed.checkpoint`.
    Distcp,
    Onnx,
    /// Compiled kernels, which are no model. No engine reads them.
    Kernels,
}

impl Layout {
    /// Those of models. An update may change from one to another.
    pub(super) const MODELS: [Self; 5] =
        [Self::Transformers, Self::Gguf, Self::Diffusers, Self::Distcp, Self::Onnx];

    /// Whether a version says how many files with weights it has.
    pub(super) fn counts_parts(self) -> bool {
        matches!(self, Self::Transformers | Self::Gguf)
    }

    fn configuration(self) -> Option<&'static str> {
        match self {
            Self::Transformers | Self::Onnx => Some(CONFIG),
            Self::Gguf | Self::Kernels => None,
            Self::Diffusers => Some("model_index.json"),
            Self::Distcp => Some(".metadata"),
        }
    }

    /// The names of the files with weights.
    pub(super) fn parts(self, count: usize) -> Vec<String> {
        let name = |at: usize| match self {
            Self::Transformers if count == 1 => SINGLE.to_owned(),
            Self::Transformers => shard(at + 1, count),
            Self::Gguf if count == 1 => "model.gguf".to_owned(),
            Self::Gguf => shard(at + 1, count).replace("safetensors", "gguf"),
            Self::Diffusers => format!("{}/{SINGLE}", ["unet", "vae"][at]),
            Self::Distcp => format!("__{at}_0.distcp"),
            Self::Onnx => format!("{}.onnx", ["encoder", "decoder"][at]),
            Self::Kernels => format!("{at}/kernel.bin"),
        };
        (0..count).map(name).collect()
    }

    /// The files that an engine needs.
    pub(super) fn files(self, weights: Vec<String>, configuration: String) -> Files {
        let mut files: Files = self.parts(weights.len()).into_iter().zip(weights).collect();
        if self == Self::Transformers && files.len() > 1 {
            let map: BTreeMap<_, _> = files.keys().map(|name| (name, name)).collect();
            files.insert(INDEX.to_owned(), serde_json::json!({"weight_map": map}).to_string());
        }
        let configuration = match self {
            Self::Diffusers => {
                format!(r#"{{"_": "{configuration}", "unet": ["a", "B"], "vae": ["a", "C"]}}"#)
            }
            _ => configuration,
        };
        files.extend(self.configuration().map(|name| (name.to_owned(), configuration)));
        files
    }
}

/// A program that knows all versions that were uploaded.
pub(super) struct Engine {
    /// The model directory, or the folder of the model in a cache.
    dir: PathBuf,
    versions: Mutex<Vec<Files>>,
    running: Mutex<()>,
}

impl Engine {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, versions: Mutex::default(), running: Mutex::default() }
    }

    pub(super) fn versions(&self) -> MutexGuard<'_, Vec<Files>> {
        self.versions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps [`Self::observe`] from reading.
    pub(super) fn pause(&self) -> MutexGuard<'_, ()> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn folder(&self) -> io::Result<PathBuf> {
        if self.dir.ends_with("models--org--name") {
            return Ok(self.dir.join("snapshots").join(fs::read_to_string(self.dir.join("refs/main"))?));
        }
        Ok(if self.dir.ends_with("org--name") { self.dir.join("snapshots/master") } else { self.dir.clone() })
    }

    /// All files that programs find.
    pub(super) fn files(&self) -> Files {
        self.folder().ok().and_then(|folder| files_in(&folder).ok()).unwrap_or_default()
    }

    /// Fails if a name changes meanwhile, because no directory lets a program open several files in one step.
    fn read(&self, layout: Layout) -> anyhow::Result<Files> {
        let folder = self.folder()?;
        let (mut files, mut opened) = (Files::new(), Vec::new());
        let mut read = |name: &str| {
            let (file, mut text) = (File::open(folder.join(name))?, String::new());
            (&file).take(READ_BYTES as u64).read_to_string(&mut text)?;
            opened.push((folder.join(name), file));
            files.insert(name.to_owned(), text.clone());
            io::Result::Ok(text)
        };
        layout.configuration().map(&mut read).transpose()?;
        let parts = match layout {
            // transformers prefers the single file to the index.
            Layout::Transformers if read(SINGLE).is_ok() => Vec::new(),
            Layout::Transformers => {
                let index: serde_json::Value = serde_json::from_str(&read(INDEX)?).unwrap_or_default();
                index["weight_map"].as_object().into_iter().flat_map(|map| map.keys().cloned()).collect()
            }
            Layout::Gguf => {
                let has_first = |count: &usize| folder.join(&Layout::Gguf.parts(*count)[0]).exists();
                Layout::Gguf.parts((1..=MAX_PARTS).find(has_first).unwrap_or(1))
            }
            Layout::Diffusers | Layout::Distcp | Layout::Onnx | Layout::Kernels => layout.parts(2),
        };
        for name in parts {
            read(&name)?;
        }
        for (path, file) in opened {
            ensure!(fs::metadata(path)?.ino() == file.metadata()?.ino(), "a switch");
        }
        Ok(files)
    }

    /// Reads the model once in each layout, and gets an error or a whole version.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        for found in Layout::MODELS.into_iter().filter_map(|layout| self.read(layout).ok()) {
            let is_found = |version: &Files| {
                let needed = version.iter().filter(|(name, _)| *name != TEMPLATE && !is_in_side_folder(name));
                let beginnings = needed.map(|(name, text)| (name, text.get(..READ_BYTES).unwrap_or(text)));
                beginnings.eq(found.iter().map(|(name, text)| (name, text.as_str())))
            };
            ensure!(self.versions().iter().any(is_found), "an engine has read {}", describe(&found));
        }
        Ok(())
    }

    pub(super) fn observe(&self, is_over: &AtomicBool) -> anyhow::Result<()> {
        while !is_over.load(Ordering::Relaxed) {
            let running = self.pause();
            self.check()?;
            drop(running);
            thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    }
}

pub(super) fn is_in_side_folder(name: &str) -> bool {
    SIDE_FOLDERS.iter().any(|folder| name.starts_with(folder))
}

pub(super) fn describe(files: &Files) -> String {
    let describe =
        |(name, text): (&String, &String)| format!("{name} = {:?}", text.get(..12).unwrap_or(text));
    files.iter().map(describe).collect::<Vec<_>>().join(", ")
}
