//! Runs many seeds, each in its own process, and minimizes the faults of a failing run.

use std::{
    collections::{BTreeMap, VecDeque},
    env, iter,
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
    situation_coverage::{self, Situation},
    tiering::{TieringPlan, is_tiered_seed},
    violation::{Check, name},
};

/// The number of log lines that are shown for a failed run.
const LINES_SHOWN: usize = 60;

/// The number of seeds within which a planted bug must be detected.
const SEEDS_PER_PLANTED_BUG: usize = 500;
/// The output of an earlier `--every-planted-bug`: each line has a bug and a seed that shows it.
/// The search tries that seed first. A missing or outdated line only costs time.
const PLANTED_BUG_SEEDS: &str = include_str!("../planted_bug_seeds.txt");

/// The arguments that fully determine a simulation run.
#[derive(Debug, Clone)]
pub struct RunSpec {
    pub seed: u64,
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

/// Runs simulations on all processors, and yields their results in seed order.
struct Runs<Seeds> {
    template: RunSpec,
    seeds: Seeds,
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

/// Runs all seeds, and counts the situations that they reach. Stops at the first failure unless
/// `keeps_going` is set.
pub fn run_all(template: RunSpec, seeds: impl Iterator<Item = u64>, keeps_going: bool) -> ExitCode {
    let (mut count, mut failures) = (0, 0);
    let mut reached: BTreeMap<String, u64> = BTreeMap::new();
    for (history, output) in Runs::new(template, seeds) {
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
            eprintln!("{}", first_line(&output));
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

/// Enables each planted bug in turn, and prints a seed with which its expected check detects it.
/// Fails if there is none.
#[expect(clippy::print_stdout, reason = "the seeds are the output of this command")]
pub fn detect_all_planted_bugs(but: &[PlantedBug]) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for planted_bug in
        PlantedBug::value_variants().iter().filter(|planted_bug| !but.contains(planted_bug))
    {
        match detect_planted_bug(*planted_bug) {
            Ok((seed, line)) => {
                println!("{} {seed}", name(planted_bug));
                eprintln!("{}: {line}", name(planted_bug));
            }
            Err(why) => {
                eprintln!(
                    "{}: FAILED: expected [{}], {why}",
                    name(planted_bug),
                    planted_bug.expected().check
                );
                code = ExitCode::FAILURE;
            }
        }
    }
    code
}

/// Runs seeds with a planted bug, and returns the first that violates the bug's expected check,
/// with that violation.
fn detect_planted_bug(planted_bug: PlantedBug) -> Result<(u64, String), String> {
    let expected = planted_bug.expected();
    let spec = move |seed| RunSpec {
        seed,
        mode: expected.mode,
        tiering: false,
        backups: false,
        mirror: expected.has_mirror,
        planted_bug: Some(planted_bug),
        without: Vec::new(),
    };
    let fits = move |seed: &u64| {
        let scenario = spec(*seed).scenario();
        if scenario.loses_records || expected.loses_records {
            return scenario.loses_records == expected.loses_records;
        }
        scenario.transactions.is_some() == expected.has_transactions
            && scenario.has_automatic_moves() == (expected.check == Check::Balance)
            && scenario.has_modern_groups
                == matches!(expected.check, Check::OneOwner | Check::FinalAcknowledgement)
    };
    let prefix = format!("{} ", name(&planted_bug));
    let known = PLANTED_BUG_SEEDS.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok());
    let runs =
        Runs::new(spec(0), known.into_iter().chain(0..).filter(fits).take(SEEDS_PER_PLANTED_BUG));
    for (history, output) in runs.filter(|(_, output)| !output.status.success()) {
        let line = first_line(&output);
        match Check::named_in(&line) {
            check if check == expected.check => return Ok((history.seed, line)),
            check if expected.side_effects.contains(&check) => {}
            check => return Err(format!("but [{check}] failed: {line}")),
        }
    }
    Err(format!("but it passed in {SEEDS_PER_PLANTED_BUG} histories"))
}

/// Removes faults one at a time, as long as the run still fails at the same source line.
pub fn minimize(mut history: RunSpec) -> ExitCode {
    let play = |history: &RunSpec| {
        let output =
            history.start().wait_with_output().expect("the simulation process must be waitable");
        (!output.status.success()).then_some(output)
    };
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
fn first_line(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    stderr
        .lines()
        .next()
        .map_or_else(|| format!("the process ended: {}", output.status), Into::into)
}

impl RunSpec {
    /// Returns the run's scenario. A planted bug decides by itself whether it needs a store.
    pub fn scenario(&self) -> Scenario {
        if self.mirror || self.planted_bug.is_some_and(|bug| bug.expected().has_mirror) {
            return Scenario::new(self.seed, self.mode).with_mirror();
        }
        let (has_tiering, has_backups) = match self.planted_bug.map(PlantedBug::expected) {
            Some(expected) => (expected.has_tiering, expected.has_backups),
            None => (is_tiered_seed(self.seed), is_backup_seed(self.seed)),
        };
        let (has_tiering, scenario) =
            (has_tiering || self.tiering, Scenario::new(self.seed, self.mode));
        if has_backups || self.backups {
            return scenario.with_backups(has_tiering);
        }
        Scenario { tiering: has_tiering.then(|| TieringPlan::new(&scenario)), ..scenario }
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
        eprintln!("To find the fewest faults: {} --minimize", self.command());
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
    fn command(&self) -> String {
        format!("cargo run --profile ci -p tidelog-sim -- {}", self.arguments().join(" "))
    }

    fn arguments(&self) -> Vec<String> {
        let without: Vec<String> = self.without.iter().map(ToString::to_string).collect();
        let options = [
            ("--seed", Some(self.seed.to_string())),
            ("--mode", Some(name(&self.mode))),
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

impl<Seeds> Runs<Seeds> {
    fn new(template: RunSpec, seeds: Seeds) -> Runs<Seeds> {
        Runs { template, seeds, running: VecDeque::new() }
    }
}

impl<Seeds: Iterator<Item = u64>> Iterator for Runs<Seeds> {
    type Item = (RunSpec, Output);

    fn next(&mut self) -> Option<(RunSpec, Output)> {
        let at_once = thread::available_parallelism().map_or(1, |count| count.get());
        let free = at_once.saturating_sub(self.running.len());
        for seed in iter::from_fn(|| self.seeds.next()).take(free) {
            let history = RunSpec { seed, ..self.template.clone() };
            let child = history.start();
            self.running.push_back((history, child));
        }
        let (history, child) = self.running.pop_front()?;
        Some((history, child.wait_with_output().expect("the simulation process must be waitable")))
    }
}

impl<Seeds> Drop for Runs<Seeds> {
    fn drop(&mut self) {
        for (_, child) in &mut self.running {
            let _ = child.kill(); // the child may have exited
            let _ = child.wait();
        }
    }
}
