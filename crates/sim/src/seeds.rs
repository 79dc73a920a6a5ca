//! Plays many histories, each in a process of its own, and makes one that fails short.

use std::{
    collections::{BTreeMap, VecDeque},
    env, iter,
    ops::Range,
    process::{Child, Command, ExitCode, Output, Stdio},
    thread,
};

use clap::ValueEnum as _;

use crate::{
    coverage::{self, Situation},
    faults,
    lapses::Lapse,
    scenario::{Mode, Scenario},
    violation::{Check, name},
};

/// Lines of a history that are shown where it fails.
const LINES_SHOWN: usize = 60;

/// Histories in which a rule that is left out has to be noticed.
const SEEDS_A_LAPSE: u64 = 500;

/// The arguments that decide a history.
#[derive(Debug, Clone)]
pub struct History {
    pub seed: u64,
    pub mode: Mode,
    pub lapse: Option<Lapse>,
    /// Faults that are left out, by their places in the plan.
    pub without: Vec<usize>,
}

/// Plays histories on all processors, and yields their results in the order of their seeds.
struct Runs {
    template: History,
    seeds: Range<u64>,
    running: VecDeque<(History, Child)>,
}

/// Reads `FROM..TO`.
pub fn range(text: &str) -> Result<Range<u64>, String> {
    let why = || format!("expected two numbers as in 0..200, not {text}");
    let (from, to) = text.split_once("..").ok_or_else(why)?;
    let number = |text: &str| text.parse().map_err(|_| why());
    let range: Range<u64> = number(from)?..number(to)?;
    if range.is_empty() { Err(format!("there is no seed in {text}")) } else { Ok(range) }
}

/// Plays all seeds, and counts the situations that they reach. Stops at the first failure unless
/// `keeps_going`.
pub fn play_all(template: History, seeds: Range<u64>, keeps_going: bool) -> ExitCode {
    let (count, mut failures) = (seeds.end - seeds.start, 0);
    let mut reached: BTreeMap<String, u64> = BTreeMap::new();
    for (history, played) in Runs::new(template, seeds) {
        if played.status.success() {
            let line = first_line(&played);
            let names = line.strip_prefix(coverage::PREFIX).unwrap_or_default().split_whitespace();
            names.for_each(|name| *reached.entry(name.to_owned()).or_default() += 1);
        } else if keeps_going {
            failures += 1;
            eprintln!("{}", first_line(&played));
        } else {
            history.report(&played);
            return ExitCode::FAILURE;
        }
    }
    for situation in Situation::value_variants().iter().map(name) {
        eprintln!("{:6} {situation}", reached.get(&situation).unwrap_or(&0));
    }
    eprintln!("{count} histories, {failures} failed");
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Leaves out each rule in turn. Fails unless the check that the lapse names notices it.
pub fn notice_all(but: &[Lapse]) -> ExitCode {
    let mut code = ExitCode::SUCCESS;
    for lapse in Lapse::value_variants().iter().filter(|lapse| !but.contains(lapse)) {
        match notice(*lapse) {
            Ok(line) => eprintln!("{}: {line}", name(lapse)),
            Err(why) => {
                eprintln!("{}: FAILED: expected [{}], {why}", name(lapse), lapse.expected().check);
                code = ExitCode::FAILURE;
            }
        }
    }
    code
}

/// The first violation of the lapse's own check.
fn notice(lapse: Lapse) -> Result<String, String> {
    let expected = lapse.expected();
    let template = History { seed: 0, mode: expected.mode, lapse: Some(lapse), without: vec![] };
    let runs = Runs::new(template, 0..SEEDS_A_LAPSE);
    for (_, played) in runs.filter(|(_, played)| !played.status.success()) {
        let line = first_line(&played);
        match Check::named_in(&line) {
            check if check == expected.check => return Ok(line),
            check if expected.side_effects.contains(&check) => {}
            check => return Err(format!("but [{check}] failed: {line}")),
        }
    }
    Err(format!("but it passed in {SEEDS_A_LAPSE} histories"))
}

/// Leaves out fault after fault for as long as the history still fails in the same place.
pub fn minimize(mut history: History) -> ExitCode {
    let play = |history: &History| {
        let played = history.start().wait_with_output().expect("a child that ends");
        (!played.status.success()).then_some(played)
    };
    let Some(mut shortest) = play(&history) else {
        eprintln!("seed {}: nothing is wrong with this history", history.seed);
        return ExitCode::FAILURE;
    };
    let broken_at = place(&shortest);
    let faults = faults::plan(&Scenario::new(history.seed, history.mode));
    for number in (0..faults.len()).rev() {
        history.without.push(number);
        match play(&history).filter(|played| place(played) == broken_at) {
            Some(played) => shortest = played,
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

/// The line of code that found something wrong.
fn place(played: &Output) -> String {
    let said = String::from_utf8_lossy(&played.stderr);
    said.lines().last().unwrap_or_default().to_owned()
}

/// A history's violation, or the situations that it reached.
fn first_line(played: &Output) -> String {
    let said = String::from_utf8_lossy(&played.stderr);
    said.lines().next().map_or_else(|| format!("the process ended: {}", played.status), Into::into)
}

impl History {
    /// Prints what broke, and the last lines before it.
    fn report(&self, played: &Output) {
        let told = self.program().arg("--history").output().map(|output| output.stdout);
        let told = String::from_utf8_lossy(&told.unwrap_or_default()).into_owned();
        let lines: Vec<&str> = told.lines().collect();
        for line in &lines[lines.len().saturating_sub(LINES_SHOWN)..] {
            eprintln!("{line}");
        }
        eprint!("{}", String::from_utf8_lossy(&played.stderr));
        if played.status.code() != Some(crate::history::BROKEN) {
            eprintln!("seed {}: the process ended: {}", self.seed, played.status);
        }
        eprintln!("All of it: {} --trace", self.command());
        eprintln!("Made short: {} --minimize", self.command());
    }

    fn start(&self) -> Child {
        let started = self.program().stdout(Stdio::null()).stderr(Stdio::piped()).spawn();
        started.expect("this program can be started again")
    }

    fn program(&self) -> Command {
        let mut program = Command::new(env::current_exe().expect("this program has a path"));
        program.args(self.arguments());
        program
    }

    /// What a person types.
    fn command(&self) -> String {
        format!("cargo run -p tidelog-sim -- {}", self.arguments().join(" "))
    }

    fn arguments(&self) -> Vec<String> {
        let without: Vec<String> = self.without.iter().map(ToString::to_string).collect();
        let options = [
            ("--seed", Some(self.seed.to_string())),
            ("--mode", Some(name(&self.mode))),
            ("--lapse", self.lapse.as_ref().map(name)),
            ("--without", (!without.is_empty()).then(|| without.join(","))),
        ];
        options
            .into_iter()
            .filter_map(|(flag, value)| Some([flag.into(), value?]))
            .flatten()
            .collect()
    }
}

impl Runs {
    fn new(template: History, seeds: Range<u64>) -> Runs {
        Runs { template, seeds, running: VecDeque::new() }
    }
}

impl Iterator for Runs {
    type Item = (History, Output);

    fn next(&mut self) -> Option<(History, Output)> {
        let at_once = thread::available_parallelism().map_or(1, |count| count.get());
        let free = at_once.saturating_sub(self.running.len());
        for seed in iter::from_fn(|| self.seeds.next()).take(free) {
            let history = History { seed, ..self.template.clone() };
            let child = history.start();
            self.running.push_back((history, child));
        }
        let (history, child) = self.running.pop_front()?;
        Some((history, child.wait_with_output().expect("a child that ends")))
    }
}

impl Drop for Runs {
    fn drop(&mut self) {
        for (_, child) in &mut self.running {
            let _ = child.kill(); // it may have ended
            let _ = child.wait();
        }
    }
}
