//! What a user may expect after a stop, according to the manual.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, bail, ensure};

use super::case::{Case, Entrance, Llama, Load, Medium};
use super::machine::{Machine, Outcome};
use super::moment::Moment;
use super::stop::Stop;
use crate::matrix::model::Version;

/// Checks the promises of one case.
pub(super) struct Promises<'a> {
    pub(super) case: Case,
    pub(super) machine: &'a Machine,
}

impl Promises<'_> {
    /// A start that nothing has disturbed succeeds with this version.
    pub(super) fn check_complete_start(&self, outcome: &Outcome, version: Version) -> anyhow::Result<()> {
        if self.case.entrance.is_download() {
            ensure!(outcome.status.success(), "the download ended with {}", outcome.status);
            let offline = self.machine.run_to_end(self.machine.engine().env("HF_HUB_OFFLINE", "1"))?;
            return self.expect_version(&offline, version).context("after the download");
        }

        self.expect_version(outcome, version)?;
        ensure!(outcome.status.success(), "the engine read the model, but ended with {}", outcome.status);
        Ok(())
    }

    /// The engine of a stopped start reads this version, or nothing.
    pub(super) fn check_stopped_start(&self, outcome: &Outcome, version: Version) -> anyhow::Result<()> {
        let read = self.version_read(outcome)?;
        ensure!(read.is_none_or(|read| read == version), "the stopped engine read the old version");
        Ok(())
    }

    /// The engine works without ossc on what these stops have left. The source has `version`.
    pub(super) fn check_engine_alone(
        &self,
        stops: &[(Stop, Moment)],
        version: Version,
    ) -> anyhow::Result<()> {
        let machine = self.machine;

        match self.case.entrance {
            Entrance::RunHub | Entrance::RunLlama | Entrance::DownloadHub => {
                expect_usable_names(&machine.node.hub_cache())?;
                machine.on_copy(|| self.check_hub_client(version))
            }
            // The engine cannot fill a folder by itself. There, a placeholder must fail it, or it would take some shards
            // for the model.
            Entrance::RunFolder | Entrance::Connector | Entrance::DownloadFolder => {
                let alone = machine.run_to_end(&mut machine.engine())?;
                if self.keeps_old_version(stops) {
                    self.expect_version(&alone, Version::One).context("the engine alone")?;
                } else {
                    self.version_read(&alone).context("the engine alone")?;
                }
                Ok(())
            }
            // Alone, the engine reads the URL, and never sees ossc's cache.
            Entrance::RunUrl => Ok(()),
        }
    }

    fn check_hub_client(&self, version: Version) -> anyhow::Result<()> {
        let (name, mut client) = match self.case.llama {
            Llama::Real => ("llama-server", self.machine.engine()),
            Llama::StandIn => ("huggingface_hub", self.machine.hub_client()),
        };
        let alone = self.machine.run_to_end(&mut client)?;
        self.expect_version(&alone, version).with_context(|| format!("{name} alone"))
    }

    /// Whether a folder must still have the version before the update (docs/reference/versions.md).
    fn keeps_old_version(&self, stops: &[(Stop, Moment)]) -> bool {
        let lacked_a_byte = |(stop, moment): &(Stop, Moment)| {
            matches!(moment, Moment::Byte { .. }) && !matches!(stop, Stop::KillOne(_))
        };
        if self.case.load == Load::First || !stops.iter().all(lacked_a_byte) {
            return false;
        }

        let has_ended_in_order = stops.iter().all(|(stop, _)| *stop == Stop::Terminate);
        match self.case.medium {
            Medium::Disk | Medium::ChosenMemory => true,
            // This shows the new version at once, and puts the old one back as it exits.
            Medium::RequestedMemory => has_ended_in_order,
            // The disk has no room for both versions.
            Medium::OnlyMemory => false,
        }
    }

    fn expect_version(&self, outcome: &Outcome, version: Version) -> anyhow::Result<()> {
        let Some(read) = self.version_read(outcome)? else {
            let error = outcome.report.as_ref().map_or("no report", |report| report.str_field("error"));
            bail!("the engine has no model, and ended with {}: {error}", outcome.status);
        };
        ensure!(read == version, "the engine read version {read:?} instead of {version:?}");
        Ok(())
    }

    /// The version that the engine has read. `None` if it has failed, and an error if it has read anything else.
    fn version_read(&self, outcome: &Outcome) -> anyhow::Result<Option<Version>> {
        match &outcome.report {
            Some(report) if report.str_field("error").is_empty() => {
                let version = self.machine.model.version_in(report);
                ensure!(version.is_some(), "the engine read wrong bytes, or two versions: {}", report.line());
                Ok(version)
            }
            _ => Ok(None),
        }
    }
}

/// Fails if stat(2) of a name below `path` fails with anything but ENOENT, as for a link that loops. llama.cpp asks
/// `std::filesystem` about the names in its cache, which then throws an exception.
fn expect_usable_names(path: &Path) -> anyhow::Result<()> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() && !path.is_symlink() => {
            for entry in fs::read_dir(path)? {
                expect_usable_names(&entry?.path())?;
            }
            Ok(())
        }
        Err(error) if error.kind() != ErrorKind::NotFound => bail!("{} is unusable: {error}", path.display()),
        _ => Ok(()),
    }
}
