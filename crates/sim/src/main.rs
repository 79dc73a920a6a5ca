//! A deterministic cluster simulator that injects faults from a seed and reports lost records.
//!
//! Architecture invariants:
//! * The production code runs unchanged. Only sockets, threads, disks and time are simulated.
//! * Each process runs one history (one simulation run) on one thread. The same seed gives the same
//!   output. A watchdog thread only reads the time.
//! * The simulator contains no cluster logic of its own.
//!
//! `violation.rs` lists the checks. `invariants.rs` and `committed_log.rs` run theirs after every
//! event, `liveness.rs` runs the checks with a time limit, and `final_checks.rs` reads every
//! replica at the end. `balancing.rs` checks the controller's own moves, and `transactions/` has
//! the clients and checks of transactions. `unclean_elections.rs` checks the runs that lose
//! records, `tiering/` has the store and the checks of tiered storage, `backups/` checks restore
//! points and restores, and `mirror/` has the source and the checks of a mirror.
//! `simulation/written/` has the scenarios whose faults are written down instead of random.

mod backups;
mod balancing;
mod committed_log;
mod consumer;
mod consumer_group;
mod damage_signs;
mod disk_damage;
mod distant_nodes;
mod fault_plan;
mod final_checks;
mod invariants;
mod libc_overrides;
mod liveness;
mod logging;
mod mirror;
mod modern_groups;
mod network;
mod node;
mod planted_bug_detection;
mod planted_bugs;
mod producer;
mod records;
mod resource_limits;
mod scenario_config;
mod seed_runner;
mod simulation;
mod situation_coverage;
mod slow_links;
mod tiering;
mod transactions;
mod unclean_elections;
mod violation;

use std::{process::ExitCode, thread};

use clap::{ArgGroup, Parser};

use crate::{
    logging::Detail,
    planted_bugs::PlantedBug,
    scenario_config::{Mode, Scenario},
    seed_runner::RunSpec,
    simulation::{Simulation, written::WrittenScenario},
};

/// The stack size of the simulation thread. Nested futures need this much in unoptimised builds.
const STACK_BYTES: usize = 32 << 20;

/// Simulates clusters that lose power, disks and connections, and checks that no acknowledged
/// record is lost.
#[derive(Debug, Parser)]
#[command(name = "tidelog-sim")]
#[command(group = ArgGroup::new("written").conflicts_with_all([
    "mode", "tiering", "backups", "mirror", "minimize", "without", "every_planted_bug", "idle",
]))]
struct Arguments {
    /// Runs the simulation with this seed.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Runs all seeds from the first number up to the second: 0..200.
    #[arg(long, value_name = "FROM..TO", conflicts_with = "seed")]
    #[arg(value_parser = seed_runner::range)]
    seeds: Option<std::ops::Range<u64>>,
    /// Runs a written scenario, in which the seed decides only delays and what clients send.
    #[arg(long, value_name = "NAME", value_parser = WrittenScenario::named, group = "written")]
    scenario: Option<&'static WrittenScenario>,
    /// Runs all written scenarios with each of the seeds.
    #[arg(long, requires = "seeds", group = "written")]
    every_scenario: bool,
    /// Selects the kinds of faults to inject.
    #[arg(long, default_value = "safety", conflicts_with = "every_planted_bug")]
    mode: Mode,
    /// Adds tiered storage to every seed.
    #[arg(long, conflicts_with_all = ["every_planted_bug", "idle"])]
    tiering: bool,
    /// Adds backups and restores to every seed.
    #[arg(long, conflicts_with_all = ["every_planted_bug", "idle"])]
    backups: bool,
    /// Replaces most clients by a mirror of a modelled source, and its promotion.
    #[arg(long, conflicts_with_all = ["every_planted_bug", "idle", "tiering", "backups"])]
    mirror: bool,
    /// Skips the seeds whose scenario has no transactions.
    #[arg(long, requires = "seeds")]
    only_transactions: bool,
    /// Skips the seeds in which the controller moves no replicas by itself.
    #[arg(long, requires = "seeds")]
    only_balancing: bool,
    /// Skips the seeds without a consumer group and a share group.
    #[arg(long, requires = "seeds")]
    only_groups: bool,
    /// Skips the seeds without unclean elections.
    #[arg(long, requires = "seeds")]
    only_unclean: bool,
    /// Skips the seeds without a producer that uses `acks=1`.
    #[arg(long, requires = "seeds")]
    only_leader_acks: bool,
    /// Prints one line for each seed that fails, and continues.
    #[arg(long, requires = "seeds")]
    keep_going: bool,
    /// Prints the injected faults and the nodes' logs at info level.
    #[arg(long)]
    history: bool,
    /// Prints the injected faults and the nodes' logs at debug level.
    #[arg(long)]
    trace: bool,
    /// Searches for the fewest faults that fail the same check.
    #[arg(long)]
    minimize: bool,
    /// Omits these faults, given by their indexes in the fault list.
    #[arg(long, value_delimiter = ',')]
    without: Vec<usize>,
    /// Plants a bug, to see whether a check detects it.
    #[arg(long)]
    planted_bug: Option<PlantedBug>,
    /// Plants each bug in turn, and fails unless the expected check detects it.
    #[arg(long)]
    every_planted_bug: bool,
    /// Injects no faults, and counts the messages and wakeups of this many idle nodes.
    #[arg(long, value_name = "NODES", value_parser = clap::value_parser!(u8).range(4..=100))]
    #[arg(conflicts_with_all = ["seeds", "every_planted_bug", "minimize"])]
    idle: Option<u8>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let Arguments { seed, mode, tiering, backups, mirror, planted_bug, .. } = arguments;
    let (written, without) = (arguments.scenario, arguments.without.clone());
    let history = RunSpec { seed, written, mode, tiering, backups, mirror, planted_bug, without };
    match &arguments.seeds {
        Some(range) => {
            let is_wanted = |history: &RunSpec| {
                let scenario = history.scenario();
                (!arguments.only_transactions || scenario.transactions.is_some())
                    && (!arguments.only_balancing || scenario.has_automatic_moves())
                    && (!arguments.only_groups || scenario.has_modern_groups)
                    && (!arguments.only_leader_acks || scenario.has_leader_acks)
                    && (!arguments.only_unclean || scenario.loses_records)
            };
            let scenarios = match arguments.every_scenario {
                true => WrittenScenario::all().map(Some).collect(),
                false => vec![written],
            };
            let runs = range.clone().flat_map(|seed| scenarios.iter().map(move |it| (seed, *it)));
            let runs = runs.map(|(seed, written)| RunSpec { seed, written, ..history.clone() });
            seed_runner::run_all(runs.filter(is_wanted), arguments.keep_going)
        }
        None if arguments.every_planted_bug => planted_bug_detection::detect_all(),
        None if arguments.minimize => seed_runner::minimize(history),
        None => {
            run_one(&arguments, history);
            ExitCode::SUCCESS
        }
    }
}

/// Runs one simulation in this process.
fn run_one(arguments: &Arguments, history: RunSpec) {
    let detail = match (arguments.trace, arguments.history) {
        (true, _) => Detail::All,
        (false, true) => Detail::Short,
        (false, false) => Detail::Nothing,
    };
    let seed = arguments.seed;
    logging::init(seed, detail);
    arguments.planted_bug.into_iter().for_each(planted_bugs::enable);
    libc_overrides::begin(seed);
    thread::spawn(resource_limits::watch_for_endless_loop);
    let idle = arguments.idle;
    // Use a new thread, whose thread-local random state has not been seeded yet.
    let playing = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
        if let Some(nodes) = idle {
            let simulation = Simulation::new(Scenario::idle(seed, nodes.into()));
            return eprint!("{}", simulation.count_idle_cost());
        }
        if let Some(written) = history.written {
            return written.run(seed);
        }
        let scenario = history.scenario();
        let faults = fault_plan::plan(&scenario).into_iter().enumerate();
        let faults = faults.filter(|(number, _)| !history.without.contains(number));
        Simulation::new(scenario).run(faults.map(|(_, fault)| fault).collect());
    });
    playing
        .expect("the simulation thread must start")
        .join()
        .expect("the simulation thread must not panic");
    if idle.is_none() {
        eprintln!("{}", situation_coverage::line());
    }
}
