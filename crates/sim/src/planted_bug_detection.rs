//! Plants each bug in turn, and runs histories until the expected check detects it.

use std::{process::ExitCode, sync::Mutex, thread};

use clap::ValueEnum as _;
use tidelog_base::lock;

use crate::{
    planted_bugs::PlantedBug,
    seed_runner::{RunSpec, first_line},
    simulation::written::WrittenScenario,
    violation::{Check, name},
};

/// The number of seeds within which a bug must be detected. If random faults need more, the bug
/// needs a written scenario.
const SEEDS_MAX: usize = 20;
/// The number of passing seeds at which a written scenario counts as too weak. It may miss its bug
/// now and then, because the seed decides the delays and which unsynced writes survive.
const WRITTEN_PASSES_MAX: usize = 5;

/// Prints how each bug was detected, on all processors. Fails if one was not, or if a check has no
/// planted bug.
pub fn detect_all() -> ExitCode {
    if let Some(check) = check_without_bug() {
        eprintln!("no planted bug expects [{check}]: add one to planted_bugs.rs");
        return ExitCode::FAILURE;
    }
    let bugs = Mutex::new(PlantedBug::value_variants().iter());
    let next = || lock(&bugs).next();
    let work = || {
        let mut failures = 0;
        while let Some(bug) = next() {
            match detect(*bug) {
                Ok(line) => eprintln!("{}: {line}", name(bug)),
                Err(why) => {
                    eprintln!("{}: FAILED: expected [{}], {why}", name(bug), bug.expected().check);
                    failures += 1;
                }
            }
        }
        failures
    };
    let failures: usize = thread::scope(|scope| {
        let count = thread::available_parallelism().map_or(1, |count| count.get());
        let workers = Vec::from_iter((0..count).map(|_| scope.spawn(work)));
        workers.into_iter().map(|it| it.join().expect("a worker must not panic")).sum()
    });
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn check_without_bug() -> Option<Check> {
    // These two name a kind of failure, and no rule of the broker.
    let mut covered = vec![Check::Assertion, Check::ScenarioSteps];
    covered.extend(PlantedBug::value_variants().iter().map(|bug| bug.expected().check));
    Check::value_variants().iter().copied().find(|check| !covered.contains(check))
}

/// Returns the first violation of the bug's expected check.
fn detect(bug: PlantedBug) -> Result<String, String> {
    let (expected, written) = (bug.expected(), WrittenScenario::detecting(bug));
    let template = RunSpec { written, planted_bug: Some(bug), ..RunSpec::default() };
    let fits = |history: &RunSpec| {
        let scenario = history.scenario();
        written.is_some()
            || !scenario.loses_records
                && !scenario.has_automatic_moves()
                && !scenario.has_modern_groups
                && scenario.transactions.is_none()
    };
    let seeds = (0..).map(|seed| RunSpec { seed, ..template.clone() }).filter(fits);
    let mut passes = 0;
    for history in seeds.take(SEEDS_MAX) {
        let output = history.run();
        if output.status.success() {
            passes += 1;
            if written.is_some() && passes == WRITTEN_PASSES_MAX {
                return Err(format!("but {passes} seeds have passed: {}", history.command()));
            }
            continue;
        }
        let line = first_line(&output);
        match Check::named_in(&line) {
            check if check == expected.check => return Ok(line),
            check if expected.side_effects.contains(&check) => {}
            check => return Err(format!("but [{check}] failed: {line}\n  {}", history.command())),
        }
    }
    Err(format!("but it didn't fail with {SEEDS_MAX} seeds: write a scenario in which it does"))
}
