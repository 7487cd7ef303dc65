//! Tests random sequences of uploads, loads, kills and power losses, while an engine reads.
//!
//! The oracle knows which versions were uploaded, and no rule of the agent. An unfinished upload must replace nothing. A finished one must
//! never be refused, and is what the program of `run` reads. `OSSC_TEST_CASES` is the number of sequences, and `OSSC_TEST_SEED`
//! the seed of the first.

mod engine;

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use e2e::agent::{Agent, AgentCommand, AgentOutput, TIMEOUT, exit};
use e2e::origin::PREFIX;
use e2e::process::wait_for_run_helpers;
use e2e::scratch::{FileSystem, run, unmount};
use e2e::user;
use nix::sys::signal::Signal;
use oss_server::{Dialect, Fault, Operation, Rule};

use self::engine::{Engine, Layout, MAX_PARTS, SIDE_FOLDERS, TEMPLATE, describe, is_in_side_folder};
use super::directories::{give_to_team, member};
use super::failures::denial;
use super::{Files, Site, without};
use crate::download::MISSING;
use crate::recovery::keeper::wait_keeper_exit_of;

const STEPS: usize = 6;
const PREFIXES: [&str; STEPS] = ["v/0/", "v/1/", "v/2/", "v/3/", "v/4/", "v/5/"];
/// Each place, and the first three once more from a share.
const CASES: u64 = 8;
/// Large enough for a renamed shard to be copied.
const SHARD_BYTES: usize = 270_000;
/// A stop comes up to this long after the listing. Any moment is right.
const MAX_DELAY_MS: usize = 60;
const README: &str = "README.md";
const LISTED: &str = "objects_listed";
/// The program of `run`. It has no client that could fetch a file. It reads all files of the folder, or of the snapshot of `main`, and
/// prints the first [`PRINTED_BYTES`] of each.
const PROGRAM: &str = r#"exec 2>/dev/null; cd "$0" || exit 0
    if [ -d snapshots ]; then cd "snapshots/$(cat refs/main || echo master)" || exit 0; fi
    each() { find . -name '*ossc*' -prune -o ! -type d -exec "$@" {} +; }
    each cat >/dev/null; each head -v -c 15; true"#;
const PRINTED_BYTES: usize = 15;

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

/// Where the source has its versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Naming {
    OnePrefix,
    OwnPrefixes,
    /// Each has its own folder of a share, and loads name a link to the newest.
    Link,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Download,
    Run,
    /// `run` with the preloaded library.
    Preload,
    RunAsRoot,
    Agent,
}

impl Way {
    fn is_run(self) -> bool {
        matches!(self, Self::Run | Self::Preload | Self::RunAsRoot)
    }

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
    /// The source lacks the last file with weights, which an index or the name of another one tells.
    HalfUpload,
    /// The source was empty, and has got some files of the next version, but no weights.
    BegunUpload,
    /// The files of the source are overwritten in any order: some before the load, and the others during it.
    Overwrite,
    /// The link changes between the last two versions until the source is listed.
    MovingLink,
    /// The source refuses the bytes of the last file with weights.
    Denial,
    PowerLossDuring,
    PowerLossAfter,
}

impl Event {
    /// Whether the source has a whole version for as long as the load runs.
    fn has_finished_upload(self) -> bool {
        !matches!(self, Self::HalfUpload | Self::BegunUpload | Self::Overwrite)
    }
}

/// A linear congruential generator, with the constants of Knuth's MMIX.
struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) as usize % end
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

struct Sequence<'a> {
    site: Site,
    place: Place,
    naming: Naming,
    /// The model is on an image of ext4, which can lose power, and not on a tmpfs, which can be filled.
    is_on_disk: bool,
    random: Random,
    layout: Layout,
    /// The weights are this many times smaller than they can be.
    shrinkage: usize,
    side_folder: Option<&'static str>,
    /// Numbers that stand for the bytes of each shard.
    weights: Vec<usize>,
    engine: &'a Engine,
    /// The source of the last version that was loaded completely.
    loaded_url: String,
    /// A load has added files of the current prefix, which had no part of a model yet.
    has_additions: bool,
    history: Vec<String>,
}

/// Lets a link lead to this folder, in one step.
fn move_link(folder: &Path) -> std::io::Result<()> {
    let new = folder.with_file_name("new");
    symlink(folder, &new)?;
    fs::rename(new, folder.with_file_name("latest"))
}

impl Sequence<'_> {
    /// A version with equal, changed, reordered, more or fewer shards, or one with another format, size or side folder.
    fn next_version(&mut self, step: usize, event: Event) -> Files {
        if event.has_finished_upload() && self.random.below(3) == 0 {
            if self.layout != Layout::Kernels && self.random.below(2) == 0 {
                let layout = self.random.pick(&Layout::MODELS);
                // Under another URL, a layout that shares no name with the last one is another model, which stays.
                if self.naming != Naming::OwnPrefixes {
                    self.layout = layout;
                }
            }
            self.shrinkage = self.random.pick(&[1, 1, 5]);
            self.side_folder = SIDE_FOLDERS.get(self.random.below(SIDE_FOLDERS.len() + 2)).copied();
            self.weights = vec![100 + 10 * step, 101 + 10 * step];
        }
        let (layout, count) = (self.layout, self.weights.len());
        let (at, new) = (self.random.below(count), 10 * (step + 1));
        match self.random.below(6) {
            _ if matches!(event, Event::Overwrite | Event::MovingLink) => {
                self.weights = (new..).take(count).collect();
            }
            0 if layout.counts_parts() => self.weights = (new..).take(1 + self.random.below(3)).collect(),
            1 => self.weights[at] = new,
            2 => self.weights.rotate_left(1),
            3 if layout.counts_parts() && count > 1 => drop(self.weights.remove(at)),
            4 if layout.counts_parts() && count < MAX_PARTS => self.weights.insert(at, new),
            _ => {}
        }
        if self.naming == Naming::OwnPrefixes {
            // So the files tell from which prefix they are.
            self.weights[0] = new + 9;
        }
        let repeats = if self.is_on_disk { 100 } else { SHARD_BYTES / 4 };
        let text = |weights: &usize| format!("{weights:03} ").repeat(repeats / self.shrinkage);
        let configuration = format!("config {}", self.random.below(2));
        let mut files = layout.files(self.weights.iter().map(text).collect(), configuration);
        files.extend(self.side_folder.map(|folder| (format!("{folder}model.pth"), "side".repeat(repeats))));
        if layout == Layout::Kernels {
            // One entry goes, and another comes.
            files.insert(format!("step-{step}/kernel.bin"), text(&step));
        }
        files
            .extend(self.random.pick(&[None, Some(TEMPLATE)]).map(|name| (name.into(), format!("t {step}"))));
        self.engine.versions().push(files.clone());
        files
    }

    /// Leaves the source with exactly these files.
    fn publish(&mut self, step: usize, files: &Files) -> anyhow::Result<()> {
        if self.naming != Naming::OnePrefix && !self.has_additions {
            self.site.prefix = PREFIXES[step];
            self.site.uploaded.clear();
            self.site.share.iter_mut().for_each(|share| share.set_file_name(format!("v{step}")));
        }
        self.site.publish(files)?;
        Ok(self.site.share.as_deref().filter(|_| self.naming == Naming::Link).map_or(Ok(()), move_link)?)
    }

    fn url(&self) -> String {
        match &self.site.share {
            Some(share) if self.naming == Naming::Link => {
                share.with_file_name("latest").display().to_string()
            }
            _ => self.site.url().replace(PREFIX, self.site.prefix),
        }
    }

    fn command(&mut self, way: Way, url: &str) -> AgentCommand {
        let (dir, agent) = (self.site.node.model_dir(), self.site.node.agent());
        let agent = match self.place.cache() {
            Some((variable, _)) => agent.env_remove("MODEL_DIR").env(variable, &dir),
            None => agent,
        };
        let folder = self.place.cache().map_or(dir.clone(), |(_, model)| dir.join(model));
        let program =
            ["env", "HF_HUB_OFFLINE=1", "sh", "-c", PROGRAM, &folder.to_string_lossy()].map(str::to_owned);
        let user = if self.place == Place::OfTeam { self.random.pick(&[1, 2]) } else { 0 };
        let start = match way {
            Way::Download if self.place.cache().is_some() => agent.subcommand("download").arg(url),
            Way::Download => self.site.download_from(url),
            Way::Run | Way::Preload | Way::RunAsRoot => {
                // Each user has a folder for the library.
                let cache = self.site.node.scratch_dir().join(user.to_string());
                let agent = if way == Way::Preload {
                    agent.arg("--ld-preload=on").env("XDG_CACHE_HOME", cache)
                } else {
                    agent
                };
                let agent = if way == Way::RunAsRoot { agent.arg("--sudo") } else { agent };
                agent.subcommand("run").option("--from", url).arg("--no-warm").command(program)
            }
            Way::Agent => agent.option("--from", url).arg("--exit-when-complete"),
        };
        match self.place {
            _ if way.has_gate() => start.option("--restart-deadline", "0").option("--takeover-deadline", "1"),
            Place::OfTeam => start.wrapped_by(member(user)),
            Place::OfRoot => start.wrapped_by([""; 0]),
            _ => start.wrapped_by(user::SETPRIV),
        }
    }

    /// `is_current`: the source has the files that programs find.
    fn next_event(&mut self, way: Way, was_whole: bool, is_current: bool) -> Event {
        let (is_share, is_cache) = (self.site.share.is_some(), self.place.cache().is_some());
        let has_shards = match self.layout {
            Layout::Transformers => self.weights.len() > 2,
            // A first load takes these as they are.
            Layout::Gguf | Layout::Diffusers => was_whole && self.weights.len() > 1,
            Layout::Distcp | Layout::Onnx | Layout::Kernels => false,
        };
        let is_model = self.layout != Layout::Kernels;
        let is_overwritable = !is_share && !is_cache && self.naming == Naming::OnePrefix;
        // A first load has nothing to lose: it takes what is there, and does not wait for the disk.
        let may_lose_power = self.is_on_disk && was_whole;
        let events = [
            (Event::Nothing, true),
            (Event::Stop(Signal::SIGTERM), true),
            (Event::Stop(Signal::SIGKILL), true),
            (Event::Stop(Signal::SIGKILL), !may_lose_power),
            // An agent does not wait for another load.
            (Event::SecondLoad, !way.has_gate()),
            (Event::FullDisk, !self.is_on_disk),
            (Event::HalfUpload, has_shards),
            (Event::BegunUpload, was_whole && is_model),
            (Event::Overwrite, is_model && is_current && is_overwritable && self.weights.len() > 1),
            (Event::MovingLink, is_current && self.naming == Naming::Link),
            (Event::Denial, !is_share),
            // Behind a gate, the files of a cache may be damaged until the next load.
            (Event::PowerLossDuring, may_lose_power && !(is_cache && way.has_gate())),
            (Event::PowerLossAfter, may_lose_power),
        ];
        let possible: Vec<_> = events.into_iter().filter_map(|(event, is)| is.then_some(event)).collect();
        self.random.pick(&possible)
    }

    /// The files that the source has when the load of a version begins.
    fn first_files(&mut self, version: &Files, event: Event) -> Files {
        let (parts, random) = (self.layout.parts(self.weights.len()), &mut self.random);
        let mut files = version.clone();
        match event {
            Event::HalfUpload if parts.len() > 1 => files = without(version, &[&parts[parts.len() - 1]]),
            Event::BegunUpload => {
                files.retain(|name, _| {
                    !parts.contains(name) && !is_in_side_folder(name) && random.below(4) > 0
                });
                files.insert(README.to_owned(), "comes first".to_owned());
            }
            Event::Overwrite => {
                let old = &self.site.uploaded;
                let is_later = |name: &&String| {
                    **name != parts[0] && *name != TEMPLATE && old.get(*name) != version.get(*name)
                };
                let later: Vec<_> = version.keys().filter(is_later).collect();
                let last = random.pick(&later);
                for name in later.into_iter().filter(|name| *name == last || random.below(2) == 0) {
                    files.insert(name.clone(), old[name].clone());
                }
            }
            _ => {}
        }
        files
    }

    fn step(&mut self, step: usize) -> anyhow::Result<()> {
        let (engine, is_cache) = (self.engine, self.place.cache().is_some());
        let before = engine.files();
        let was_whole = engine.versions().contains(&before);
        let way = self.random.pick(match self.place {
            Place::OfUser | Place::OfTeam => &[Way::Download, Way::Preload, Way::Run][..],
            Place::OfRoot => &[Way::Download, Way::RunAsRoot, Way::Agent],
            _ => &[Way::Download, Way::Run, Way::RunAsRoot, Way::Agent],
        });
        let event = match self.next_event(way, was_whole, was_whole && before == self.site.uploaded) {
            _ if step + 1 == STEPS || step == 0 && self.random.below(2) == 0 => Event::Nothing,
            event => event,
        };
        let version = self.next_version(step, event);
        let (first, last_share) = (self.first_files(&version, event), self.site.share.clone());
        let event = if event == Event::HalfUpload && first == version { Event::Nothing } else { event };
        self.history.push(format!("{way:?}, {event:?}: {}", describe(&first)));
        self.publish(step, &first)?;
        let loses_power = matches!(event, Event::PowerLossDuring | Event::PowerLossAfter);
        let paused = (loses_power || !self.is_forced(event)).then(|| engine.pause());
        if loses_power {
            nix::unistd::syncfs(File::open(self.site.node.disk().path())?)?;
        }
        let ended = self.load(way, event, &version, last_share)?;
        ended.iter().try_for_each(|ended| expect_finished_upload_taken(ended, way, event, &version))?;
        let statuses: Vec<_> = ended.iter().map(|ended| (ended.status.code(), ended.log_text())).collect();
        let has_failed = matches!(event, Event::Denial | Event::Overwrite);
        if loses_power {
            self.site.lose_power()?;
        }
        if event == Event::PowerLossDuring && way.has_gate() && engine.files() != version
            || statuses.iter().any(|(_, log)| log.contains("earlier_version_hidden"))
                && self.random.pick(&[true, has_failed])
        {
            // The way back that the log and the reference name.
            self.history.push("Agent with --offline".to_owned());
            let ended = self.command(Way::Agent, &self.loaded_url.clone()).arg("--offline").run()?;
            if loses_power && ended.log_text().contains("is damaged, so the model cannot be started offline")
            {
                ended.expect_status(exit::LOCAL)?;
                self.history.push("Agent".to_owned());
                self.command(Way::Agent, &self.url()).run()?.expect_status(exit::OK)?;
            } else {
                ended.expect_status(exit::OK).with_context(|| format!("after {statuses:?}"))?;
            }
        }
        drop(paused);
        let mut after = engine.files();
        if (event == Event::PowerLossDuring || loses_power && is_cache)
            && !before.contains_key(TEMPLATE)
            && after.contains_key(TEMPLATE)
        {
            // This was its first load.
            after.extend(version.get_key_value(TEMPLATE).map(|(name, text)| (name.clone(), text.clone())));
        }
        let is_whole = engine.versions().contains(&after);
        let (is_run, is_kept) = (way.is_run(), !was_whole || after == before);
        // A gate shows an update of ModelScope at once, and has no rollback.
        let is_switched = self.place == Place::ModelScope && way.has_gate();
        // Such a prefix could be that of an adapter, and its upload goes on in the next step.
        let is_addition = event == Event::BegunUpload
            && self.naming == Naming::OwnPrefixes
            && !way.has_gate()
            && first.keys().all(|name| name == README || name == TEMPLATE || !before.contains_key(name))
            && after == before.clone().into_iter().chain(first).collect();
        self.has_additions = is_addition || self.has_additions && after != version;
        for (status, log) in statuses {
            let is_right = match (event, status) {
                // Root was killed before it had a keeper that could return the cache to its user.
                (_, Some(exit::OK | exit::LOCAL))
                    if log.contains("this user cannot access its state") || log.contains("root loaded") =>
                {
                    let is_kill = |line: &String| {
                        line.contains("SIGKILL") && (line.contains("Agent") || line.contains("Root"))
                    };
                    self.history.iter().any(is_kill) && is_kept
                }
                (_, Some(exit::OK)) if is_addition => true,
                (Event::BegunUpload, Some(status)) => {
                    (status == MISSING || status == exit::OK && is_run) && is_kept
                }
                (Event::Overwrite, Some(status)) => {
                    status == if is_run && !way.has_gate() { exit::OK } else { MISSING } && is_kept
                }
                (Event::MovingLink, Some(exit::OK)) => after == version || after == before,
                // The offline program of `run` reads what a hub's cache has, as it does without ossc.
                (_, Some(exit::OK)) if log.contains("cached_version_kept") => {
                    is_run && is_cache && after == before && !before.is_empty()
                }
                (Event::HalfUpload, Some(status)) => {
                    (status == MISSING || status == exit::OK && (is_run || !was_whole && is_cache)) && is_kept
                }
                // The client of a hub may succeed where a load cannot.
                (_, Some(exit::OK)) if log.contains("starting the program without ossc") => {
                    event != Event::Nothing && is_cache && is_kept
                }
                // The program ignores the error of its read.
                (Event::Denial, Some(exit::OK)) if is_run && way != Way::Run && after != version => {
                    is_switched || is_kept
                }
                (_, Some(exit::OK)) => after == version,
                (Event::Denial, Some(MISSING)) => is_switched || is_kept,
                (Event::FullDisk, Some(exit::LOCAL)) => is_kept,
                (Event::Stop(Signal::SIGTERM), None | Some(143)) => {
                    !was_whole || is_whole || is_switched || log.contains("earlier_version_hidden")
                }
                (Event::PowerLossDuring, None) => {
                    let is_part_of =
                        |whole: &Files| after.iter().all(|(name, it)| whole.get(name) == Some(it));
                    is_whole || !way.has_gate() && (is_part_of(&before) || is_part_of(&version))
                }
                (Event::Stop(Signal::SIGKILL), None) => true,
                _ => false,
            };
            ensure!(
                is_right,
                "{way:?}, {event:?}: status {status:?}\nbefore: {}\nafter: {}\n{log}",
                describe(&before),
                describe(&after)
            );
        }
        if after == version {
            self.loaded_url = self.url();
        }
        engine.check()
    }

    /// Whether the engine reads during this step's load, which must then be forced: it would replace no file that is
    /// open. In the other steps, the engine rests and the load makes its checks.
    fn is_forced(&self, event: Event) -> bool {
        let needs_checks =
            matches!(event, Event::BegunUpload | Event::HalfUpload | Event::Overwrite | Event::MovingLink);
        !needs_checks && self.history.len().is_multiple_of(2)
    }

    /// Returns how each process has ended.
    fn load(
        &mut self,
        way: Way,
        event: Event,
        version: &Files,
        last_share: Option<PathBuf>,
    ) -> anyhow::Result<Vec<AgentOutput>> {
        let ballast = self.site.node.model_dir().join("ballast");
        if event == Event::FullDisk {
            let file = File::create(&ballast)?;
            let space = nix::sys::statvfs::statvfs(&ballast)?;
            let left = self.random.pick(&[200_000, 1_100_000, 1_400_000]);
            let bytes = (space.blocks_available() * space.fragment_size()).saturating_sub(left);
            nix::fcntl::posix_fallocate(&file, 0, bytes.try_into()?)?;
        }
        let (url, delay) = (self.url(), self.random.below(MAX_DELAY_MS) as u64);
        let starts = [self.command(way, &url), self.command(way, &url)];
        let starts =
            starts.map(|start| if self.is_forced(event) { start.arg(super::UNCHECKED) } else { start });
        let parts = self.layout.parts(self.weights.len());
        let stall = Rule::new(Fault::Stall { after: None, time: None }).operation(Operation::Get);
        let faults = self.site.node.origin().server().faults();
        let fault = match event {
            Event::Denial => Some(faults.add(denial(&parts[parts.len() - 1]))),
            Event::Overwrite => Some(faults.add(stall.key(&format!("*{}", parts[0])))),
            _ => None,
        };
        let starts = starts.iter().take(if event == Event::SecondLoad { 2 } else { 1 });
        let mut running = starts.map(AgentCommand::spawn).collect::<Result<Vec<_>, _>>()?;
        match event {
            // A `run` that leaves the load to its program lists nothing.
            Event::Stop(_) | Event::PowerLossDuring if running[0].wait_for(LISTED).is_ok() => {
                thread::sleep(Duration::from_millis(delay));
                running[0].process().signal(if let Event::Stop(it) = event {
                    it
                } else {
                    Signal::SIGKILL
                })?;
            }
            Event::Overwrite => {
                ensure!(fault.iter().all(|held| held.wait_held(1, TIMEOUT)), "no request");
                self.site.upload_to("test", &without(version, &[&parts[0], TEMPLATE]));
                faults.clear();
            }
            Event::MovingLink => {
                let folders = [last_share, self.site.share.clone()];
                thread::scope(|scope| {
                    let log = running[0].log();
                    let listed = scope.spawn(|| log.wait_for(LISTED, TIMEOUT, |line| line.name() == LISTED));
                    while !listed.is_finished() {
                        folders.iter().flatten().try_for_each(|folder| move_link(folder))?;
                    }
                    anyhow::Ok(())
                })?;
            }
            _ => {}
        }
        let ended: Vec<_> = running.into_iter().map(Agent::wait).collect::<Result<_, _>>()?;
        if way == Way::Preload {
            // The downloader outlives its program.
            wait_for_run_helpers(self.site.node.state_dir())?;
        }
        faults.clear();
        drop(fault);
        if way.has_gate() {
            let (dir, cache) = (self.site.node.model_dir(), self.place.cache());
            wait_keeper_exit_of(&cache.map_or(dir.clone(), |(_, model)| dir.join(model).join("ossc")))?;
        }
        match event {
            Event::FullDisk => fs::remove_file(ballast)?,
            Event::Overwrite => self.site.upload(version),
            _ => {}
        }
        Ok(ended)
    }
}

/// A finished upload is not refused, and a program that nothing has disturbed has read it.
fn expect_finished_upload_taken(
    ended: &AgentOutput,
    way: Way,
    event: Event,
    version: &Files,
) -> anyhow::Result<()> {
    let log = ended.log_text();
    ensure!(
        !event.has_finished_upload() || !log.contains("a whole model"),
        "a finished upload is refused:\n{log}"
    );
    let is_undisturbed = matches!(event, Event::Nothing | Event::SecondLoad | Event::PowerLossAfter);
    // The offline program of `run` reads what a hub's cache has, as it does without ossc.
    let is_left_to_program =
        log.contains("cached_version_kept") || log.contains("starting the program without ossc");
    if way.is_run() && is_undisturbed && ended.status.success() && !is_left_to_program {
        let printed = ended.output.split("==> ./").filter_map(|file| file.split_once(" <=="));
        let read: Files = printed.map(|(name, text)| (name.to_owned(), text.trim().to_owned())).collect();
        let beginning = |text: &str| text.get(..PRINTED_BYTES).unwrap_or(text).trim().to_owned();
        let expected: Files = version.iter().map(|(name, text)| (name.clone(), beginning(text))).collect();
        ensure!(read == expected, "the program has read {read:?} instead of {expected:?}\n{log}");
    }
    Ok(())
}

/// Returns its steps.
fn run_sequence(seed: u64) -> anyhow::Result<Vec<String>> {
    let (place, mut random) = (PLACES[usize::try_from(seed)? % PLACES.len()], Random(seed));
    let is_share = place.cache().is_none() && seed / PLACES.len() as u64 % 2 == 1;
    let layouts = [&Layout::MODELS[..], &[Layout::Transformers, Layout::Kernels]].concat();
    let (layout, is_on_disk) = (random.pick(&layouts), random.pick(&[false, true]));
    let (store, naming) = match place {
        Place::HuggingFace => (Dialect::HuggingFace, Naming::OnePrefix),
        Place::ModelScope => (Dialect::ModelScope, Naming::OnePrefix),
        _ if is_share => (Dialect::Oss, random.pick(&[Naming::OnePrefix, Naming::OwnPrefixes, Naming::Link])),
        _ => (Dialect::Oss, random.pick(&[Naming::OnePrefix, Naming::OwnPrefixes])),
    };
    let mut site = Site::on(if is_on_disk { FileSystem::Ext4 } else { FileSystem::Tmpfs }, store)?;
    site.share = is_share.then(|| site.node.disk().path().join("share/qwen"));
    let (dir, options) = (site.node.model_dir(), format!("size=12m,mode=755,uid={}", user::ID));
    if !is_on_disk {
        run(Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(&dir))?;
    }
    if place == Place::OfTeam {
        give_to_team(&dir)?;
    }
    let engine = &Engine::new(place.cache().map_or(dir.clone(), |(_, model)| dir.join(model)));
    let (weights, loaded_url, history) = (vec![1, 2], String::new(), Vec::new());
    let mut sequence = Sequence {
        site,
        place,
        naming,
        is_on_disk,
        random,
        layout,
        shrinkage: 1,
        side_folder: None,
        weights,
        engine,
        loaded_url,
        has_additions: false,
        history,
    };
    let is_over = AtomicBool::new(false);
    let result = thread::scope(|scope| {
        let observer = scope.spawn(|| engine.observe(&is_over));
        let loaded = (0..STEPS).try_for_each(|step| sequence.step(step));
        is_over.store(true, Ordering::Relaxed);
        let Ok(observed) = observer.join() else { bail!("the engine has panicked") };
        loaded.and(observed)
    });
    let kind = format!("{place:?}, {layout:?}, {naming:?}, share: {is_share}, disk: {is_on_disk}");
    let result = result.and(if is_on_disk { Ok(()) } else { unmount(&dir) });
    result.with_context(|| format!("OSSC_TEST_SEED={seed}, {kind}: {:#?}", sequence.history))?;
    Ok(sequence.history)
}

#[test]
fn an_engine_finds_a_whole_version_or_an_error_slow() -> anyhow::Result<()> {
    let number = |name, default| std::env::var(name).map_or(Ok(default), |text| text.parse::<u64>());
    let (first, cases) = (number("OSSC_TEST_SEED", 0)?, number("OSSC_TEST_CASES", CASES)?);
    let (mut failures, mut loads) = (0, 0);
    for seed in first..first + cases {
        match run_sequence(seed) {
            Ok(steps) => loads += steps.len(),
            Err(error) => {
                eprintln!("{error:?}");
                failures += 1;
            }
        }
    }
    println!("{failures} of {cases} sequences failed; the others had {loads} loads");
    ensure!(failures == 0, "{failures} sequences failed");
    Ok(())
}
