//! Runs many seeds, each in its own process, and minimizes the faults of a failing run.

use std::{
    collections::{BTreeMap, VecDeque},
    env,
    ops::Range,
    process::{Child, Command, ExitCode, Output, Stdio},
    thread,
};

use clap::ValueEnum as _;

use crate::{
    backups::is_backup_seed,
    fault_plan,
    planted_bugs::PlantedBug,
    scenario_config::{Mode, Scenario},
    simulation::written::WrittenScenario,
    situation_coverage::{self, Situation},
    tiering::{TieringPlan, is_tiered_seed},
    violation::name,
};

/// The number of log lines that are shown for a failed run.
const LINES_SHOWN: usize = 60;

/// The arguments that fully determine a simulation run.
#[derive(Debug, Clone, Default)]
pub struct RunSpec {
    pub seed: u64,
    /// Replaces the cluster and the faults that the seed would choose.
    pub written: Option<&'static WrittenScenario>,
    pub mode: Mode,
    /// Whether the run has tiered storage even if its seed has none.
    pub tiering: bool,
    /// The same for backups.
    pub backups: bool,
    /// Whether the run has a mirror, and then neither of these.
    pub mirror: bool,
    pub planted_bug: Option<PlantedBug>,
    /// The omitted faults, by their indexes in the fault plan.
    pub without: Vec<usize>,
}

/// Runs simulations on all processors, and yields their results in order.
struct Runs<Specs> {
    specs: Specs,
    running: VecDeque<(RunSpec, Child)>,
}

/// Reads `FROM..TO`.
pub fn range(text: &str) -> Result<Range<u64>, String> {
    let why = || format!("expected two numbers as in 0..200, not {text}");
    let (from, to) = text.split_once("..").ok_or_else(why)?;
    let number = |text: &str| text.parse().map_err(|_| why());
    let range: Range<u64> = number(from)?..number(to)?;
    if range.is_empty() { Err(format!("there is no seed in {text}")) } else { Ok(range) }
}

/// Runs these histories, and counts the situations that they reach. Stops at the first failure
/// unless `keeps_going` is set.
pub fn run_all(specs: impl Iterator<Item = RunSpec>, keeps_going: bool) -> ExitCode {
    let (mut count, mut failures) = (0, 0);
    let mut reached: BTreeMap<String, u64> = BTreeMap::new();
    for (history, output) in (Runs { specs, running: VecDeque::new() }) {
        count += 1;
        if output.status.success() {
            let line = first_line(&output);
            let names = line
                .strip_prefix(situation_coverage::PREFIX)
                .unwrap_or_default()
                .split_whitespace();
            names.for_each(|name| *reached.entry(name.to_owned()).or_default() += 1);
        } else if keeps_going {
            failures += 1;
            let scenario = history.written.map(|it| format!("{}, ", it.name));
            eprintln!("{}{}", scenario.unwrap_or_default(), first_line(&output));
        } else {
            history.report(&output);
            return ExitCode::FAILURE;
        }
    }
    for situation in Situation::value_variants().iter().map(name) {
        eprintln!("{:6} {situation}", reached.get(&situation).unwrap_or(&0));
    }
    eprintln!("{count} histories, {failures} failed");
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Removes faults one at a time, as long as the run still fails at the same source line.
pub fn minimize(mut history: RunSpec) -> ExitCode {
    let play = |history: &RunSpec| Some(history.run()).filter(|output| !output.status.success());
    let Some(mut shortest) = play(&history) else {
        eprintln!("seed {}: nothing is wrong with this history", history.seed);
        return ExitCode::FAILURE;
    };
    let broken_at = failure_location(&shortest);
    let faults = fault_plan::plan(&history.scenario());
    for number in (0..faults.len()).rev() {
        history.without.push(number);
        match play(&history).filter(|output| failure_location(output) == broken_at) {
            Some(output) => shortest = output,
            None => {
                history.without.pop();
            }
        }
    }
    eprint!("{}", String::from_utf8_lossy(&shortest.stderr));
    eprintln!("These faults are enough:");
    for (number, fault) in faults.iter().enumerate() {
        if !history.without.contains(&number) {
            eprintln!("{number:4} {fault}");
        }
    }
    eprintln!("To see the history: {} --history", history.command());
    ExitCode::SUCCESS
}

/// Returns the source location of a failed run's violation.
fn failure_location(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    stderr.lines().last().unwrap_or_default().to_owned()
}

/// Returns the first line of a run's stderr: its violation, or the situations that it reached.
pub fn first_line(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    stderr
        .lines()
        .next()
        .map_or_else(|| format!("the process ended: {}", output.status), Into::into)
}

impl RunSpec {
    /// Returns the run's cluster and clients.
    pub fn scenario(&self) -> Scenario {
        if let Some(written) = self.written {
            return written.cluster(self.seed);
        }
        let scenario = Scenario::new(self.seed, self.mode);
        if self.mirror {
            return scenario.with_mirror();
        }
        let has_tiering = self.tiering || is_tiered_seed(self.seed);
        if self.backups || is_backup_seed(self.seed) {
            return scenario.with_backups(has_tiering);
        }
        Scenario { tiering: has_tiering.then(|| TieringPlan::new(&scenario)), ..scenario }
    }

    /// Runs the simulation in a process of its own, and waits for it.
    pub fn run(&self) -> Output {
        self.start().wait_with_output().expect("the simulation process must be waitable")
    }

    /// Prints the violation and the last log lines before it.
    fn report(&self, failed_run: &Output) {
        let log = self.program().arg("--history").output().map(|output| output.stdout);
        let log = String::from_utf8_lossy(&log.unwrap_or_default()).into_owned();
        let lines: Vec<&str> = log.lines().collect();
        for line in &lines[lines.len().saturating_sub(LINES_SHOWN)..] {
            eprintln!("{line}");
        }
        eprint!("{}", String::from_utf8_lossy(&failed_run.stderr));
        if failed_run.status.code() != Some(crate::logging::VIOLATION_EXIT_CODE) {
            eprintln!("seed {}: the process ended: {}", self.seed, failed_run.status);
        }
        eprintln!("For the full log: {} --trace", self.command());
        if self.written.is_none() {
            eprintln!("To find the fewest faults: {} --minimize", self.command());
        }
    }

    fn start(&self) -> Child {
        let started = self.program().stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        started.expect("the simulation process must start")
    }

    fn program(&self) -> Command {
        let mut program =
            Command::new(env::current_exe().expect("the simulator's executable must have a path"));
        program.args(self.arguments());
        program
    }

    /// Returns the shell command that reproduces this run.
    pub fn command(&self) -> String {
        format!("cargo sim {}", self.arguments().join(" "))
    }

    fn arguments(&self) -> Vec<String> {
        let without: Vec<String> = self.without.iter().map(ToString::to_string).collect();
        let options = [
            ("--seed", Some(self.seed.to_string())),
            ("--mode", self.written.is_none().then(|| name(&self.mode))),
            ("--scenario", self.written.map(|written| written.name.to_owned())),
            ("--planted-bug", self.planted_bug.as_ref().map(name)),
            ("--without", (!without.is_empty()).then(|| without.join(","))),
        ];
        options
            .into_iter()
            .filter_map(|(flag, value)| Some([flag.into(), value?]))
            .flatten()
            .chain(self.tiering.then(|| "--tiering".to_owned()))
            .chain(self.backups.then(|| "--backups".to_owned()))
            .chain(self.mirror.then(|| "--mirror".to_owned()))
            .collect()
    }
}

impl<Specs: Iterator<Item = RunSpec>> Iterator for Runs<Specs> {
    type Item = (RunSpec, Output);

    fn next(&mut self) -> Option<(RunSpec, Output)> {
        let at_once = thread::available_parallelism().map_or(1, |count| count.get());
        let free = at_once.saturating_sub(self.running.len());
        for history in self.specs.by_ref().take(free) {
            let child = history.start();
            self.running.push_back((history, child));
        }
        let (history, child) = self.running.pop_front()?;
        Some((history, child.wait_with_output().expect("the simulation process must be waitable")))
    }
}

impl<Specs> Drop for Runs<Specs> {
    fn drop(&mut self) {
        for (_, child) in &mut self.running {
            let _ = child.kill(); // the child may have exited
            let _ = child.wait();
        }
    }
}
