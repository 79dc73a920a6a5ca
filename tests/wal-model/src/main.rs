//! An executable model of one data directory: see README.md.

mod checkpoint;
mod choices;
mod damage;
mod disk;
mod early;
mod harm;
mod history;
mod kept;
mod long;
mod node;
mod partition;
mod promises;
mod records;
mod recovery;
mod rules;
mod search;
mod segments;
mod spill;
mod steps;
#[cfg(test)]
mod tests;
mod world;
mod writer;

use std::{collections::BTreeMap, ops::Range, process::ExitCode};

use rules::{Rule, Rules};

const USAGE: &str = "usage:
  wal-model run COUNT [RULE]      play histories, with all rules or without one; FIRST..END
                                  instead of COUNT plays a part of them; exits with 1 if a
                                  promise is broken
  wal-model show SEED [RULE]      tell one of them
  wal-model short COUNT [RULE]    tell the shortest that breaks a promise
  wal-model keep COUNT [RULE]...  search the shortest history that needs each rule, in histories/;
                                  0 only tells anew what is kept";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match command(&words) {
        Ok(()) => ExitCode::SUCCESS,
        Err(problem) => {
            eprintln!("{problem}");
            ExitCode::FAILURE
        }
    }
}

fn command(words: &[&str]) -> Result<(), String> {
    let [command, number, rules @ ..] = words else { return Err(USAGE.to_owned()) };
    let (first, number) = number.split_once("..").unwrap_or(("0", number));
    let parse = |word: &str| word.parse().map_err(|_| format!("{word:?} is no number\n{USAGE}"));
    let (first, number): (u64, u64) = (parse(first)?, parse(number)?);
    let chosen: Vec<Rule> = rules.iter().map(|name| rule(name)).collect::<Result<_, _>>()?;
    match (*command, &chosen[..]) {
        ("run", []) => run(first..number, Rules::ALL_ON)?,
        ("run", [rule]) => run(first..number, Rules::without(*rule))?,
        ("show", []) => show(number, Rules::ALL_ON),
        ("show", [rule]) => show(number, Rules::without(*rule)),
        ("short", []) => short(number, Rules::ALL_ON),
        ("short", [rule]) => short(number, Rules::without(*rule)),
        ("keep", []) => keep(number, Rule::ALL)?,
        ("keep", rules) => keep(number, rules)?,
        _ => return Err(USAGE.to_owned()),
    }
    Ok(())
}

fn rule(name: &str) -> Result<Rule, String> {
    let found = Rule::ALL.iter().find(|rule| format!("{rule:?}") == name);
    found.copied().ok_or_else(|| format!("there is no rule {name}: src/rules.rs has them all"))
}

fn run(seeds: Range<u64>, rules: Rules) -> Result<(), String> {
    let mut failures: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    let mut starts = 0;
    let (known, histories) = (kept::all(), seeds.clone().count());
    for seed in seeds {
        let told = history::play(search::choices(seed, &known), rules, false);
        starts += u64::from(told.starts);
        if let Some(broken) = told.broken {
            failures.entry(search::kind(&broken)).or_insert((0, seed)).0 += 1;
        }
    }
    for (kind, (times, seed)) in &failures {
        println!("{times:8} times, first with seed {seed}: {kind}");
    }
    let broken: u64 = failures.values().map(|(times, _)| times).sum();
    println!("{histories} histories, {starts} starts, {broken} broken promises");
    match broken {
        0 => Ok(()),
        _ => Err("`wal-model show SEED [RULE]` tells a history".to_owned()),
    }
}

fn show(seed: u64, rules: Rules) {
    tell(&history::play(search::choices(seed, &kept::all()), rules, true));
}

fn short(histories: u64, rules: Rules) {
    match search::shortest(rules, histories, &kept::all()) {
        Some(told) => tell(&told),
        None => println!("every promise was kept"),
    }
}

fn tell(told: &history::Told) {
    told.story.iter().for_each(|line| println!("{line}"));
    match &told.broken {
        Some(broken) => println!("BROKEN: {broken}"),
        None => println!("every promise was kept"),
    }
}

fn keep(histories: u64, rules: &[Rule]) -> Result<(), String> {
    for rule in rules {
        let kept = kept::keep(*rule, histories);
        match kept.map_err(|error| format!("cannot keep a history: {error}"))? {
            Some(lines) => println!("{rule:?}: {lines} lines"),
            None => println!("{rule:?}: no history needs it"),
        }
    }
    Ok(())
}
