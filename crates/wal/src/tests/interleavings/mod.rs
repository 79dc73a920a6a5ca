//! Runs the WAL's real threads under `shuttle`, which may switch between them at every lock, atomic
//! and file operation.
//!
//! A seed determines a whole schedule. In each, every request must be served without an idle
//! timeout, reads must return what was appended at their offsets, no file may be left over, and
//! recovery from two power cuts must find every acknowledged record.
//!
//! All atomics are sequentially consistent here, and the pool of WAL files changes in single steps.

mod clients;
mod file_system;
mod history;
mod machine;
pub(crate) mod primitives;
mod scenarios;
mod scheduler;

use std::{
    cell::Cell,
    sync::{Arc, Mutex},
};

use tidelog_base::lock;
use tidelog_testkit::{SeedGuard, by_size, seeds};

use self::{
    machine::{Machine, PowerCut},
    scheduler::{now, random_below, run_schedule},
};

/// The most schedules in which a planted race must show.
const SEARCH_MAX: u64 = 5000;

/// A race that a test can plant in the WAL's code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Race {
    /// A thread that is about to sleep misses a signal.
    LostWakeup,
    /// A removed log's directory is deleted while the cleaner or a repair writes into it.
    DeletionUnderCleaner,
    /// A disk read doesn't notice that its log was truncated after the read was planned.
    StaleRead,
}

thread_local! {
    /// All threads of a schedule share this.
    static PLANTED: Cell<Option<Race>> = const { Cell::new(None) };
}

impl Race {
    pub(crate) fn is_planted(self) -> bool {
        PLANTED.get() == Some(self)
    }
}

#[test]
fn appends_survive_races_with_truncations_and_a_close() {
    explore(scenarios::truncation);
}

#[test]
fn a_removal_survives_races_with_the_cleaner_a_repair_and_a_new_log() {
    explore(scenarios::removal);
}

#[test]
fn a_trim_survives_races_with_retention_and_a_removal() {
    explore(scenarios::trim);
}

#[test]
fn appends_resume_after_a_full_disk_in_any_order_of_the_threads() {
    explore(scenarios::full_disk);
}

#[test]
fn a_closed_wal_rejects_appends_whatever_a_thread_reports_about_the_disk() {
    for seed in 0..100 {
        let failure = run(seed, scenarios::close_during_full_disk_report, None).err();
        assert_eq!(failure, None, "seed {seed}");
    }
}

#[test]
fn a_planted_lost_wakeup_is_found() {
    assert_found(Race::LostWakeup, scenarios::trim, "no progress");
}

#[test]
fn a_planted_deletion_under_the_cleaner_is_found() {
    assert_found(Race::DeletionUnderCleaner, scenarios::removal, "/topics/");
}

#[test]
fn a_planted_stale_read_is_found() {
    assert_found(Race::StaleRead, scenarios::truncation, "a stale read");
}

#[test]
fn a_seed_repeats_its_schedule() {
    let fingerprint = |seed| {
        let result = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&result);
        let failure = run_schedule(seed, move || {
            let started = now();
            Machine::run(scenarios::removal);
            *lock(&slot) = Some((now() - started, random_below(u64::MAX)));
        });
        assert_eq!(failure, None);
        lock(&result).expect("the scenario has ended")
    };
    for seed in 0..5 {
        assert_eq!(fingerprint(seed), fingerprint(seed));
        assert_ne!(fingerprint(seed), fingerprint(seed + 1));
    }
}

fn explore(scenario: fn(&Machine)) {
    for seed in seeds(0, by_size(200, 2000, 25_000)) {
        let _guard = SeedGuard(seed);
        match run(seed, scenario, None) {
            Ok(power_cuts) => power_cuts.into_iter().for_each(PowerCut::check_recovery),
            Err(failure) => panic!("{failure}"),
        }
    }
}

fn assert_found(race: Race, scenario: fn(&Machine), symptom: &str) {
    for seed in 0..SEARCH_MAX {
        if let Err(failure) = run(seed, scenario, Some(race)) {
            eprintln!("seed {seed} shows {race:?}");
            assert!(failure.contains(symptom), "{failure}");
            assert_eq!(run(seed, scenario, None).err(), None, "it fails without the race too");
            return;
        }
    }
    panic!("none of {SEARCH_MAX} schedules shows {race:?}");
}

/// Runs one schedule, and returns its power cuts or the message of its failure.
fn run(seed: u64, scenario: fn(&Machine), race: Option<Race>) -> Result<Vec<PowerCut>, String> {
    let power_cuts = Arc::new(Mutex::new(Vec::new()));
    let slot = Arc::clone(&power_cuts);
    let failure = run_schedule(seed, move || {
        PLANTED.set(race);
        let found = Machine::run(scenario);
        *lock(&slot) = found;
    });
    match failure {
        Some(failure) => Err(failure),
        None => Ok(std::mem::take(&mut lock(&power_cuts))),
    }
}
