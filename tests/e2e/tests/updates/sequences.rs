//! A model-based test: random sequences of uploads, loads and kills, while an engine reads.
//!
//! `OSSC_TEST_CASES` is the number of sequences, and `OSSC_TEST_SEED` the seed of the first.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use e2e::agent::{AgentCommand, exit};
use e2e::scratch::{run, unmount};
use e2e::user;
use nix::sys::signal::Signal;
use oss_server::Dialect;

use super::directories::{give_to_team, member};
use super::failures::denial;
use super::{CONFIG, Files, INDEX, SINGLE, Site, files_in, shard, without};
use crate::download::MISSING;
use crate::recovery::keeper::wait_keeper_exit_of;

const STEPS: usize = 6;
/// Each place, and the first three once more from a share.
const CASES: u64 = 8;
/// Large enough for a renamed shard to be copied.
const SHARD_BYTES: usize = 270_000;
/// A stop comes up to this long after the listing. Any moment is right.
const MAX_DELAY_MS: usize = 60;

/// Where the model goes, and who loads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    OfUser,
    OfTeam,
    OfRoot,
    HuggingFace,
    ModelScope,
}

const PLACES: [Place; 5] =
    [Place::OfUser, Place::OfTeam, Place::OfRoot, Place::HuggingFace, Place::ModelScope];

impl Place {
    /// The variable that names the cache, and the folder of the model in it.
    fn cache(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::HuggingFace => Some(("HF_HUB_CACHE", "models--org--name")),
            Self::ModelScope => Some(("MODELSCOPE_CACHE", "models/org--name")),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Download,
    Run,
    RunAsRoot,
    Agent,
}

impl Way {
    fn has_gate(self) -> bool {
        matches!(self, Self::RunAsRoot | Self::Agent)
    }
}

/// What happens to a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    Nothing,
    Stop(Signal),
    SecondLoad,
    FullDisk,
    HalfUpload,
    /// The source was emptied, and has got some files of the next version, in any order.
    BegunUpload,
    /// The source refuses the bytes of the last file with weights.
    Denial,
}

struct Sequence<'a> {
    site: Site,
    place: Place,
    random: u64,
    /// Numbers that stand for the bytes of each shard.
    weights: Vec<usize>,
    /// Every version so far, whole.
    versions: &'a Mutex<Vec<Files>>,
}

/// The folder in which an engine looks for the model.
fn folder(dir: &Path, place: Place) -> io::Result<PathBuf> {
    let Some((_, model)) = place.cache() else { return Ok(dir.to_owned()) };
    let model = dir.join(model);
    let snapshot = match place {
        Place::ModelScope => "master".to_owned(),
        _ => fs::read_to_string(model.join("refs/main"))?,
    };
    Ok(model.join("snapshots").join(snapshot))
}

/// Reads a model as transformers does, which prefers the single file to the index. Fails if a name changes meanwhile, because no
/// directory lets a program open several files in one step.
fn read_as_engine(dir: &Path, place: Place) -> anyhow::Result<Files> {
    let folder = folder(dir, place)?;
    let (mut files, mut opened) = (Files::new(), Vec::new());
    let mut read = |name: &str| {
        let (mut file, mut text) = (File::open(folder.join(name))?, String::new());
        file.read_to_string(&mut text)?;
        opened.push((folder.join(name), file));
        files.insert(name.to_owned(), text.clone());
        io::Result::Ok(text)
    };
    read(CONFIG)?;
    if read(SINGLE).is_err() {
        let index: serde_json::Value = serde_json::from_str(&read(INDEX)?).unwrap_or_default();
        for name in index["weight_map"].as_object().into_iter().flat_map(|map| map.keys()) {
            read(name)?;
        }
    }
    for (path, file) in opened {
        ensure!(fs::metadata(path)?.ino() == file.metadata()?.ino(), "a switch");
    }
    Ok(files)
}

/// Reads the model again and again. Each time it gets an error or a whole version.
fn observe(
    dir: &Path,
    place: Place,
    versions: &Mutex<Vec<Files>>,
    is_over: &AtomicBool,
) -> anyhow::Result<()> {
    while !is_over.load(Ordering::Relaxed) {
        if let Ok(found) = read_as_engine(dir, place) {
            ensure!(
                versions.lock().unwrap_or_else(PoisonError::into_inner).contains(&found),
                "an engine has read {}",
                describe(&found)
            );
        }
        thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

fn describe(files: &Files) -> String {
    files.iter().map(|(name, text)| format!("{name} = {text:.12}")).collect::<Vec<_>>().join(", ")
}

impl Sequence<'_> {
    /// A number below `end`, from the linear congruential generator of Knuth's MMIX.
    fn below(&mut self, end: usize) -> usize {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % end
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// A version with equal, changed, reordered, more or fewer shards.
    fn next_version(&mut self, step: usize) -> Files {
        let (at, new) = (self.below(self.weights.len()), 10 * (step + 1));
        match self.below(6) {
            0 => self.weights = (new..).take(1 + self.below(3)).collect(),
            1 => self.weights[at] = new,
            2 => self.weights.rotate_left(1),
            3 if self.weights.len() > 1 => drop(self.weights.remove(at)),
            4 if self.weights.len() < 4 => self.weights.insert(at, new),
            _ => {}
        }
        let count = self.weights.len();
        let name = |number| if count == 1 { SINGLE.to_owned() } else { shard(number, count) };
        let bytes = |weights: &usize| format!("{weights:03} ").repeat(SHARD_BYTES / 4);
        let mut files: Files = (1..).map(name).zip(self.weights.iter().map(bytes)).collect();
        if count > 1 {
            let map: BTreeMap<_, _> = files.keys().map(|name| (name, name)).collect();
            files.insert(INDEX.to_owned(), serde_json::json!({"weight_map": map}).to_string());
        }
        files.insert(CONFIG.to_owned(), format!("config {}", self.below(2)));
        self.versions.lock().unwrap_or_else(PoisonError::into_inner).push(files.clone());
        files
    }

    fn command(&mut self, way: Way) -> AgentCommand {
        let (dir, url) = (self.site.node.model_dir(), self.site.node.origin().path());
        let agent = match self.place.cache() {
            Some((variable, _)) => self.site.node.agent().env_remove("MODEL_DIR").env(variable, &dir),
            None => self.site.agent(),
        };
        // It has no client that could fetch a file, and reads all that it finds.
        let read_all = r#"find "$0" -name '*ossc*' -prune -o -name '*.*' ! -type d -exec cat {} + >/dev/null 2>&1; true"#;
        let program =
            ["env", "HF_HUB_OFFLINE=1", "sh", "-c", read_all, &dir.to_string_lossy()].map(str::to_owned);
        let start = match way {
            Way::Download if self.place.cache().is_some() => agent.subcommand("download").arg(url),
            Way::Download => self.site.download(),
            Way::Run | Way::RunAsRoot => agent.subcommand("run").command(program),
            Way::Agent => agent.arg("--exit-when-complete"),
        };
        match self.place {
            _ if way.has_gate() => start.option("--restart-deadline", "0").option("--takeover-deadline", "1"),
            Place::OfTeam => start.wrapped_by(member(self.pick(&[1, 2]))),
            Place::OfRoot => start.wrapped_by([""; 0]),
            _ => start.wrapped_by(user::SETPRIV),
        }
    }

    /// The files that the folder of the model has.
    fn files(&self) -> Files {
        let folder = folder(&self.site.node.model_dir(), self.place).ok();
        folder.and_then(|folder| files_in(&folder).ok()).unwrap_or_default()
    }

    fn step(&mut self, step: usize, history: &mut Vec<String>) -> anyhow::Result<()> {
        let (before, mut version) = (self.files(), self.next_version(step));
        let was_whole = self.versions.lock().unwrap_or_else(PoisonError::into_inner).contains(&before);
        let way = match self.place {
            Place::OfUser | Place::OfTeam => self.pick(&[Way::Download, Way::Download, Way::Run]),
            Place::OfRoot => self.pick(&[Way::Download, Way::RunAsRoot, Way::Agent]),
            _ => self.pick(&[Way::Download, Way::Run, Way::RunAsRoot, Way::Agent]),
        };
        let stops = [Signal::SIGTERM, Signal::SIGKILL].map(Event::Stop);
        let event = match self.pick(&[
            stops[0],
            stops[1],
            stops[1],
            Event::SecondLoad,
            Event::FullDisk,
            Event::HalfUpload,
            Event::BegunUpload,
            Event::Denial,
            Event::Nothing,
        ]) {
            _ if step + 1 == STEPS => Event::Nothing,
            Event::HalfUpload if self.weights.len() == 1 => Event::Nothing,
            // A first load has nothing to lose, and takes what is there.
            Event::BegunUpload if !was_whole => Event::Nothing,
            Event::Denial if self.site.share.is_some() => Event::Nothing,
            // An agent does not wait for another load.
            Event::SecondLoad if way.has_gate() => Event::Nothing,
            event => event,
        };
        history.push(format!("{way:?} of {:?}: {event:?}", self.weights));
        if event == Event::HalfUpload {
            version = without(&version, &[&shard(self.weights.len(), self.weights.len())]);
        }
        if event == Event::BegunUpload {
            let weights: Vec<_> = version.keys().filter(|name| *name != CONFIG).cloned().collect();
            let absent = &weights[self.below(weights.len())];
            version.retain(|name, _| name != absent && self.below(3) > 0);
            version.insert("README.md".to_owned(), "comes first".to_owned());
            history.push(format!("the source has {:?}", version.keys()));
        }
        self.site.publish(&version)?;
        let statuses = self.load(way, event)?;
        // A gate shows an update of ModelScope at once, and has no rollback.
        let is_switched = self.place == Place::ModelScope && way.has_gate();
        if statuses.iter().any(|(_, log)| log.contains("earlier_version_hidden"))
            && self.pick(&[true, event == Event::Denial])
        {
            // The engine of this test has read a part of the new version, so the way back is the one that the log names.
            history.push("Agent with --offline".to_owned());
            self.command(Way::Agent).arg("--offline").run()?.expect_status(exit::OK)?;
        }
        let after = self.files();
        let is_whole = self.versions.lock().unwrap_or_else(PoisonError::into_inner).contains(&after);
        let is_run = matches!(way, Way::Run | Way::RunAsRoot);
        for (status, log) in statuses {
            let is_right = match (event, status) {
                // Root was killed before it had a keeper that could return the cache to its user.
                (_, Some(exit::OK | exit::LOCAL))
                    if log.contains("by another user was killed") || log.contains("root has loaded") =>
                {
                    let is_kill = |line: &String| {
                        line.contains("SIGKILL") && (line.contains("Agent") || line.contains("Root"))
                    };
                    history.iter().any(is_kill) && (!was_whole || after == before)
                }
                (Event::BegunUpload, Some(status)) => {
                    (status == MISSING || status == exit::OK && is_run) && after == before
                }
                // The offline program of `run` keeps the whole version that a hub's cache has.
                (_, Some(exit::OK)) if log.contains("cached_version_kept") => {
                    is_run && self.place.cache().is_some() && after == before && was_whole
                }
                (Event::HalfUpload, Some(status)) => {
                    (status == MISSING
                        || status == exit::OK && (is_run || !was_whole && self.place.cache().is_some()))
                        && (!was_whole || after == before)
                }
                // The client of a hub may succeed where a load cannot.
                (_, Some(exit::OK)) if log.contains("starting the program without ossc") => {
                    let has_cause = event != Event::Nothing;
                    has_cause && self.place.cache().is_some() && (!was_whole || after == before)
                }
                // The program ignores the error of its read.
                (Event::Denial, Some(exit::OK)) if way == Way::RunAsRoot && after != version => {
                    !was_whole || is_switched || after == before
                }
                (_, Some(exit::OK)) => after == version,
                (Event::Denial, Some(MISSING)) => !was_whole || is_switched || after == before,
                (Event::FullDisk, Some(exit::LOCAL)) => !was_whole || after == before,
                (Event::Stop(Signal::SIGTERM), None | Some(143)) => {
                    !was_whole || is_whole || is_switched || log.contains("earlier_version_hidden")
                }
                (Event::Stop(Signal::SIGKILL), None) => true,
                _ => false,
            };
            ensure!(
                is_right,
                "status {status:?}\nbefore: {}\nafter: {}\n{log}",
                describe(&before),
                describe(&after)
            );
        }
        Ok(())
    }

    /// Returns the status and the log of each process.
    fn load(&mut self, way: Way, event: Event) -> anyhow::Result<Vec<(Option<i32>, String)>> {
        let ballast = self.site.node.model_dir().join("ballast");
        if event == Event::FullDisk {
            fs::create_dir(&ballast)?;
            let space = nix::sys::statvfs::statvfs(&ballast)?;
            let left = self.pick(&[200_000, 1_100_000, 1_400_000]);
            let bytes =
                usize::try_from(space.blocks_available() * space.fragment_size())?.saturating_sub(left);
            fs::write(ballast.join("zeros"), vec![0; bytes])?;
        }
        let (starts, delay) = ([self.command(way), self.command(way)], self.below(MAX_DELAY_MS) as u64);
        let last = self.site.uploaded.keys().rfind(|name| name.ends_with(".safetensors"));
        let faults = self.site.node.origin().server().faults();
        let denied = last.filter(|_| event == Event::Denial).map(|name| faults.add(denial(name)));
        let starts = starts.iter().take(if event == Event::SecondLoad { 2 } else { 1 });
        let mut running = starts.map(AgentCommand::spawn).collect::<Result<Vec<_>, _>>()?;
        // A `run` that leaves the load to its program lists nothing.
        if let Event::Stop(signal) = event
            && running[0].wait_for("objects_listed").is_ok()
        {
            thread::sleep(Duration::from_millis(delay));
            running[0].process().signal(signal)?;
        }
        let ended: Vec<_> = running.into_iter().map(e2e::agent::Agent::wait).collect::<Result<_, _>>()?;
        if let Some(denied) = denied {
            denied.remove();
        }
        if way.has_gate() {
            let (dir, cache) = (self.site.node.model_dir(), self.place.cache());
            wait_keeper_exit_of(&cache.map_or(dir.clone(), |(_, model)| dir.join(model).join("ossc")))?;
        }
        if event == Event::FullDisk {
            fs::remove_dir_all(ballast)?;
        }
        Ok(ended.iter().map(|ended| (ended.status.code(), ended.log_text())).collect())
    }
}

fn run_sequence(seed: u64) -> anyhow::Result<()> {
    let place = PLACES[usize::try_from(seed)? % PLACES.len()];
    let site = match place {
        Place::HuggingFace => Site::new(Dialect::HuggingFace),
        Place::ModelScope => Site::new(Dialect::ModelScope),
        _ if seed / PLACES.len() as u64 % 2 == 1 => Site::with_share(),
        _ => Site::new(Dialect::Oss),
    }?;
    let (dir, options) = (site.node.model_dir(), format!("size=12m,mode=755,uid={}", user::ID));
    run(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(&dir))?;
    if place == Place::OfTeam {
        give_to_team(&dir)?;
    }
    let (versions, is_over, mut history) = (Mutex::default(), AtomicBool::new(false), Vec::new());
    let mut sequence = Sequence { site, place, random: seed, weights: vec![1, 2], versions: &versions };
    let result = thread::scope(|scope| {
        let engine = scope.spawn(|| observe(&dir, place, &versions, &is_over));
        let loaded = (0..STEPS).try_for_each(|step| sequence.step(step, &mut history));
        is_over.store(true, Ordering::Relaxed);
        let Ok(observed) = engine.join() else { bail!("the engine has panicked") };
        loaded.and(observed)
    });
    result.and(unmount(&dir)).with_context(|| format!("OSSC_TEST_SEED={seed}, {place:?}: {history:#?}"))
}

#[test]
fn an_engine_finds_a_whole_version_or_an_error_slow() -> anyhow::Result<()> {
    let number = |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
    let (first, cases) = (number("OSSC_TEST_SEED", 0)?, number("OSSC_TEST_CASES", CASES)?);
    (first..).take(usize::try_from(cases)?).try_for_each(run_sequence)
}
