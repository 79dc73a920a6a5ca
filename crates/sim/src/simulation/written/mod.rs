//! Written scenarios: fixed clusters and faults, in which the seed decides only the delays and what
//! the clients send.
//!
//! A scenario runs between the start of the clients and the final checks of any other history. It
//! must pass, and it must fail with each of its planted bugs.

mod availability;
mod disks;
mod handovers;
mod metadata;
mod mirrors;
mod named_groups;
mod remote_store;
mod replication;
mod retention;
mod slow_disks;
mod steps;
mod transactions;

use super::Simulation;
use crate::{planted_bugs::PlantedBug, scenario_config::Scenario};

/// A cluster, and what happens to it.
#[derive(Debug)]
pub struct WrittenScenario {
    pub name: &'static str,
    /// The bugs that make it fail.
    pub planted_bugs: &'static [PlantedBug],
    /// Changes the cluster of [`Scenario::plain`].
    cluster: fn(Scenario) -> Scenario,
    steps: fn(&mut Simulation),
}

impl WrittenScenario {
    pub fn all() -> impl Iterator<Item = &'static WrittenScenario> {
        let lists = [
            disks::SCENARIOS,
            replication::SCENARIOS,
            availability::SCENARIOS,
            retention::SCENARIOS,
            named_groups::SCENARIOS,
            handovers::SCENARIOS,
            slow_disks::SCENARIOS,
            metadata::SCENARIOS,
            transactions::SCENARIOS,
            remote_store::SCENARIOS,
            mirrors::SCENARIOS,
        ];
        lists.into_iter().flatten()
    }

    /// Reads a name from the command line.
    pub fn named(name: &str) -> Result<&'static WrittenScenario, String> {
        Self::all().find(|scenario| scenario.name == name).ok_or_else(|| {
            let names = Vec::from_iter(Self::all().map(|scenario| scenario.name));
            format!("expected one of: {}", names.join(", "))
        })
    }

    /// Returns the scenario that must detect a planted bug, if one was written.
    pub fn detecting(bug: PlantedBug) -> Option<&'static WrittenScenario> {
        Self::all().find(|scenario| scenario.planted_bugs.contains(&bug))
    }

    pub fn cluster(&self, seed: u64) -> Scenario {
        (self.cluster)(Scenario::plain(seed))
    }

    /// Runs the whole simulation. Panics if a check fails.
    pub fn run(&self, seed: u64) {
        Simulation::new(self.cluster(seed)).run_with(|world| {
            world.wait_until_in_sync();
            (self.steps)(world);
        });
    }
}
