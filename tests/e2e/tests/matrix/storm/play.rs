//! The steps of a case: the earlier version, the interrupted starts, and a complete one.

use anyhow::{Context, anyhow, bail};

use super::case::{Case, Load, Medium, Plot};
use super::machine::Machine;
use super::model::MODEL_BYTES;
use super::moment::{Interrupted, Moment, release};
use super::promises::Promises;
use super::stop::Stop;
use crate::matrix::model::Version;

/// The most starts that are stopped at random in one case.
const RANDOM_STOPS: usize = 3;
/// A health check ends each start after half of the model. An engine alone, which fetches one file after the other and
/// keeps only whole shards, needs three starts for that. ossc gets twice as many.
const STARTS_WITH_HEALTH_CHECK: usize = 6;

/// A case on its machine.
struct Play<'a> {
    case: Case,
    machine: &'a Machine,
    promises: Promises<'a>,
    random: fastrand::Rng,
    /// The version that the source has.
    version: Version,
    stops: Vec<(Stop, Moment)>,
}

/// Runs a case. The calling thread stays in the namespaces of its machine.
pub(super) fn play(case: Case) -> anyhow::Result<()> {
    let machine = &Machine::new(case)?;
    let mut play = Play {
        case,
        machine,
        promises: Promises { case, machine },
        random: fastrand::Rng::with_seed(case.seed as u64),
        version: Version::One,
        stops: Vec::new(),
    };

    play.run().map_err(|error| {
        let stops: Vec<_> = play.stops.iter().map(|(stop, moment)| format!("- {stop} {moment}")).collect();
        anyhow!("{error:#}\nthe stops:\n{}\n{}", stops.join("\n"), machine.node.transcript())
    })
}

impl Play<'_> {
    fn run(&mut self) -> anyhow::Result<()> {
        if self.case.load == Load::Update {
            self.complete_start().context("the earlier version")?;
            self.version = Version::Two;
            self.machine.publish(self.version)?;
        }
        self.machine.prepare_medium()?;

        match self.case.plot {
            Plot::RandomStops => self.random_stops(),
            Plot::HealthCheck => self.health_check(),
        }
    }

    fn random_stops(&mut self) -> anyhow::Result<()> {
        for _ in 0..self.random.usize(1..=RANDOM_STOPS) {
            let moment = Moment::random(&mut self.random, self.machine);
            let stop = Stop::random(&mut self.random);
            if stop == Stop::PowerCut {
                // Earlier starts are long ago.
                self.machine.node.sync()?;
            }
            self.stop(moment.start_until(self.machine)?, stop)?;
        }

        // Some users go on without ossc, and come back later.
        if self.case.entrance.uses_hub() && self.case.medium != Medium::OnlyMemory && self.random.u8(..4) == 0
        {
            self.machine.run_to_end(&mut self.machine.engine())?;
        }

        self.complete_start().context("the next start")
    }

    fn health_check(&mut self) -> anyhow::Result<()> {
        let stop = Stop::random_of_supervisor(&mut self.random);

        for _ in 0..STARTS_WITH_HEALTH_CHECK {
            let start = Moment::Sent(MODEL_BYTES as u64 / 2).start_until(self.machine)?;
            if start.moment == Moment::Serving {
                let outcome = self.machine.finish(start.running)?;
                return self.promises.check_complete_start(&outcome, self.version).context("the last start");
            }
            self.stop(start, stop)?;
        }
        bail!("{STARTS_WITH_HEALTH_CHECK} starts each fetched half of the model, and none completed")
    }

    /// Stops a start, and checks what it leaves.
    fn stop(&mut self, start: Interrupted, stop: Stop) -> anyhow::Result<()> {
        let Interrupted { mut running, moment } = start;
        let node = &self.machine.node;
        self.stops.push((stop, moment));

        stop.begin(node, &mut running)?;
        // The survivors of a kill do what they can, and need the source for that.
        if matches!(stop, Stop::KillOne(_)) {
            release(self.machine)?;
        }
        stop.complete(node, &mut running)?;
        let outcome = self.machine.finish(running).context("the stopped start")?;
        release(self.machine)?;

        self.promises.check_stopped_start(&outcome, self.version)?;
        self.promises.check_engine_alone(&self.stops, self.version)
    }

    fn complete_start(&self) -> anyhow::Result<()> {
        let outcome = self.machine.finish(self.machine.start()?)?;
        self.promises.check_complete_start(&outcome, self.version)
    }
}
