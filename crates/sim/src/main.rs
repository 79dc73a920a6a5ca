//! Plays what may happen to a cluster, from seeds, and says where a record is lost.
//!
//! Architecture invariants:
//! * What ships is what runs. Only sockets, threads, disks and time are false.
//! * One thread, and one history for each process. The same seed gives the same bytes. A watchdog
//!   thread only reads the time.
//! * No rule of the cluster is decided here.
//!
//! `violation.rs` lists the checks. `checks.rs` and `truth.rs` run theirs after every event,
//! `liveness.rs` those with a time limit, and `audit.rs` reads every replica at the end.

mod audit;
mod bounds;
mod checks;
mod clients;
mod coverage;
mod damage;
mod faults;
mod group;
mod history;
mod lapses;
mod liveness;
mod machine;
mod network;
mod node;
mod producer;
mod records;
mod scenario;
mod seeds;
mod truth;
mod violation;
mod world;

use std::{process::ExitCode, thread};

use clap::Parser;

use crate::{
    history::Detail,
    lapses::Lapse,
    scenario::{Mode, Scenario},
    seeds::History,
    world::World,
};

/// As deep as tasks within tasks need it without optimisation.
const STACK_BYTES: usize = 32 << 20;

/// Plays clusters that lose power, disks and connections, and checks that no acknowledged record is
/// lost.
#[derive(Debug, Parser)]
#[command(name = "tidelog-sim")]
struct Arguments {
    /// Plays this history.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Plays all histories from the first number up to the second: 0..200.
    #[arg(long, value_name = "FROM..TO", value_parser = seeds::range, conflicts_with = "seed")]
    seeds: Option<std::ops::Range<u64>>,
    /// Which faults the histories have.
    #[arg(long, default_value = "safety", conflicts_with = "every_lapse")]
    mode: Mode,
    /// Prints one line for each history that fails, and goes on.
    #[arg(long, requires = "seeds")]
    keep_going: bool,
    /// Tells what an operator would hear.
    #[arg(long)]
    history: bool,
    /// Tells everything.
    #[arg(long)]
    trace: bool,
    /// Looks for the fewest faults that break the same rule.
    #[arg(long)]
    minimize: bool,
    /// Leaves out these faults, by their places in the list.
    #[arg(long, value_delimiter = ',')]
    without: Vec<usize>,
    /// Leaves out a rule, to see whether that is noticed.
    #[arg(long)]
    lapse: Option<Lapse>,
    /// Leaves out each rule in turn, and fails unless the check that is named for it notices.
    #[arg(long)]
    every_lapse: bool,
    /// Rules that are not left out by that.
    #[arg(long, value_delimiter = ',', requires = "every_lapse")]
    but: Vec<Lapse>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let Arguments { seed, mode, lapse, .. } = arguments;
    let history = History { seed, mode, lapse, without: arguments.without.clone() };
    match &arguments.seeds {
        Some(range) => seeds::play_all(history, range.clone(), arguments.keep_going),
        None if arguments.every_lapse => seeds::notice_all(&arguments.but),
        None if arguments.minimize => seeds::minimize(history),
        None => {
            play(&arguments);
            ExitCode::SUCCESS
        }
    }
}

/// Plays one history in this process.
fn play(arguments: &Arguments) {
    let detail = match (arguments.trace, arguments.history) {
        (true, _) => Detail::All,
        (false, true) => Detail::Short,
        (false, false) => Detail::Nothing,
    };
    let seed = arguments.seed;
    history::begin(seed, detail);
    arguments.lapse.into_iter().for_each(lapses::leave_out);
    machine::begin(seed);
    thread::spawn(bounds::watch_for_endless_loop);
    let (mode, without) = (arguments.mode, arguments.without.clone());
    // A thread of its own: what is random in it has not begun yet.
    let playing = thread::Builder::new().stack_size(STACK_BYTES).spawn(move || {
        let scenario = Scenario::new(seed, mode);
        let faults = faults::plan(&scenario).into_iter().enumerate();
        let faults = faults.filter(|(number, _)| !without.contains(number));
        World::new(scenario).run(faults.map(|(_, fault)| fault).collect());
    });
    playing.expect("the system gives a thread").join().expect("a panic ends the process");
    eprintln!("{}", coverage::line());
}
