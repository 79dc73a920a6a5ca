//! Checks source file conventions: module comments, size limits and banned calls.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Banned names, each with the Kafka term to use instead.
const SYNONYMS: &[(&str, &str)] = &[
    ("high_water_mark", "high_watermark"),
    ("last_offset_plus_one", "log_end_offset"),
    ("in_sync_replicas", "isr"),
    ("leader_term", "leader_epoch"),
    ("start_offset_of_log", "log_start_offset"),
];

/// Calls that are banned outside tests, each with the reason.
const BANNED: &[(&str, &str)] = &[
    (".unwrap()", "unwrap() outside tests: give an error, or `expect` with the reason"),
    ("unbounded_channel(", "unbounded: everything that waits is bounded"),
    ("unbounded()", "unbounded: everything that waits is bounded"),
    ("std::sync::mpsc::channel(", "mpsc::channel is not bounded: use sync_channel"),
    ("block_in_place(", "block_in_place: a task never blocks"),
    ("humantime::parse_duration", "it can panic: use tidelog_base::parse_duration"),
    ("thread::sleep(", "thread::sleep: wait for a condition or a deadline"),
    ("log.truncate_at_boundary(", "a truncation must save its records: use truncate_log"),
    ("log.reset(", "a discard must save its records: use truncate_log"),
];

/// Exceptions to `BANNED`: a path prefix and the call that is allowed there.
const ALLOWED: &[(&str, &str)] = &[
    // The cache evicts at its own bound, which avoids preallocating for it.
    ("crates/wal/src/files/scan_resistant_cache.rs", "LruCache::unbounded()"),
    // These caches have a bound in bytes, not in entries.
    ("crates/broker/src/remote_store/", "LruCache::unbounded()"),
    ("crates/base/src/duration.rs", "humantime::parse_duration"),
    // This function demands a permit, which shows that the records were saved.
    ("crates/broker/src/partition/truncation.rs", "self.log."),
    // The load tool sleeps to pace its requests.
    ("crates/bench/", "thread::sleep("),
    // The watchdog needs real time, and every deadline in the simulator reads the simulated clock.
    ("crates/sim/src/resource_limits.rs", "thread::sleep("),
    // No event reports that the process is quiet, so this thread samples its usage.
    ("crates/server/src/runtime/idle_heap_trim.rs", "thread::sleep("),
];

/// Crates that serve many users inside a node, and so own neither the terminal nor the process.
const IN_A_NODE: &[&str] = &["admin", "console"];
const TERMINAL_AND_PROCESS: &[&str] =
    &["print!(", "println!(", "stdin()", "stdout()", "stderr()", "process::exit("];
/// What makes a static mutable.
const MUTABLE: &[&str] = &["mut ", "Atomic", "Cell", "Mutex", "OnceLock", "RwLock"];

/// Crates without clocks, threads, files or sockets, whose iteration order must be deterministic.
const PURE: &[&str] =
    &["types", "protocol", "balancer", "metadata", "replica", "remote", "mirror", "coordinator"];

const LINES_BEFORE_TESTS_MAX: usize = 800;
const COLUMNS_MAX: usize = 100;

/// Prefixes of home directories. A path below them is specific to one machine.
const MACHINE_PATHS: &[&str] = &["/home/", "/root/", "/Users/"];

/// A file of the project: its path below the root, and its text.
pub struct Source {
    pub path: PathBuf,
    pub text: String,
}

/// Whether the directory walk enters a folder.
#[derive(Debug, PartialEq, Eq)]
pub enum Visit {
    Enter,
    Skip,
}

impl Source {
    pub fn new(path: &str, text: &str) -> Source {
        Source { path: PathBuf::from(path), text: text.to_owned() }
    }

    pub fn is_rust(&self) -> bool {
        self.path.extension().is_some_and(|extension| extension == "rs")
    }

    /// Returns the crate's short name for a file in `crates/<name>/`.
    fn crate_name(&self) -> Option<&str> {
        self.path.strip_prefix("crates").ok()?.iter().next()?.to_str()
    }

    fn is_test(&self) -> bool {
        let folders = self.path.parent().into_iter().flatten();
        let stem = self.path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
        folders.clone().any(|folder| folder == "tests" || folder == "benches")
            || stem == "tests"
            || stem.ends_with("_tests")
            || stem.ends_with("_test")
    }

    /// Returns the non-test lines: none for a test file, otherwise all lines before the inline test
    /// module.
    pub fn product_lines(&self) -> Vec<&str> {
        let lines: Vec<&str> = self.text.lines().collect();
        if self.is_test() {
            return Vec::new();
        }
        let tests = lines.windows(2).position(|pair| {
            pair[0].trim_start().starts_with("#[cfg(test)]")
                && pair[1].trim_start().starts_with("mod ")
                && pair[1].trim_end().ends_with('{')
        });
        lines[..tests.unwrap_or(lines.len())].to_vec()
    }
}

/// Reads every text file below `root`, except in generated folders.
pub fn read(root: &Path) -> Vec<Source> {
    let mut files = Vec::new();
    walk(root, root, &mut files);
    files
}

fn walk(root: &Path, dir: &Path, files: &mut Vec<Source>) {
    for entry in fs::read_dir(dir).expect("a folder of the project") {
        let path = entry.expect("an entry").path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if path.is_dir() {
            if visit(name) == Visit::Enter {
                walk(root, &path, files);
            }
        } else if name == ".git" {
            // In a linked Git worktree, `.git` is a file that holds the repository's path.
        } else if let Ok(text) = fs::read_to_string(&path) {
            let path = path.strip_prefix(root).expect("a file below the root").to_owned();
            files.push(Source { path, text });
        }
    }
}

/// Decides whether to enter a folder. Folders that tools generate are skipped.
pub fn visit(folder: &str) -> Visit {
    match folder {
        "target" | ".git" | ".work" | "tidelog-data" | "__pycache__" => Visit::Skip,
        _ => Visit::Enter,
    }
}

/// Returns one message for each rule violation.
pub fn check(files: &[Source]) -> Vec<String> {
    let mut problems = Vec::new();
    for file in files {
        check_text(file, &mut problems);
        if file.is_rust() {
            check_rust(file, &mut problems);
        }
    }
    problems
}

fn check_text(file: &Source, problems: &mut Vec<String>) {
    // Skip the checker and its tests, which contain the forbidden paths.
    if file.path.ends_with("tidy/sources.rs") || file.path.ends_with("tests/tidy.rs") {
        return;
    }
    for (number, line) in numbered(&file.text) {
        // Ignore lines with a URL, whose path may look like a home directory.
        let named = MACHINE_PATHS.iter().find(|path| line.contains(*path));
        if let Some(path) = named.filter(|_| !line.contains("://")) {
            let file_path = file.path.display();
            problems.push(format!("{file_path}:{number}: {path} is a path of one machine"));
        }
    }
}

fn check_rust(file: &Source, problems: &mut Vec<String>) {
    let file_path = file.path.display();
    if !file.text.starts_with("//! ") {
        problems.push(format!("{file_path}: no module sentence"));
    }
    let lines = file.product_lines();
    if lines.len() > LINES_BEFORE_TESTS_MAX {
        problems.push(format!(
            "{file_path}: {} lines, over {LINES_BEFORE_TESTS_MAX} lines",
            lines.len()
        ));
    }
    for (number, line) in numbered(&file.text) {
        check_line(line, &mut |problem| problems.push(format!("{file_path}:{number}: {problem}")));
    }
    let pure = file.crate_name().is_some_and(|name| PURE.contains(&name));
    let in_a_node = file.crate_name().is_some_and(|name| IN_A_NODE.contains(&name));
    for (number, line) in (1..).zip(lines).filter(|(_, line)| !is_comment(line)) {
        let allowed =
            ALLOWED.iter().any(|(below, word)| file.path.starts_with(below) && line.contains(word));
        for (_, why) in BANNED.iter().filter(|(banned, _)| !allowed && line.contains(banned)) {
            problems.push(format!("{file_path}:{number}: {why}"));
        }
        if in_a_node && uses_process_state(line) {
            problems.push(format!(
                "{file_path}:{number}: no terminal, exit or mutable static inside a node"
            ));
        }
        if pure && (line.contains("HashMap") || line.contains("HashSet")) {
            problems.push(format!(
                "{file_path}:{number}: HashMap in a pure crate: its order is random"
            ));
        }
    }
}

fn uses_process_state(line: &str) -> bool {
    let has_any = |words: &[&str]| words.iter().any(|word| line.contains(word));
    let is_static = line.split_whitespace().any(|word| word == "static");
    has_any(TERMINAL_AND_PROCESS) || is_static && has_any(MUTABLE)
}

fn check_line(line: &str, problem: &mut dyn FnMut(String)) {
    if line.chars().count() > COLUMNS_MAX && !line.contains("https://") {
        problem(format!("over {COLUMNS_MAX} columns"));
    }
    for (synonym, word) in SYNONYMS.iter().filter(|(synonym, _)| line.contains(synonym)) {
        // Skip the entries of `SYNONYMS` itself, which must spell out the banned names.
        if !line.trim_start().starts_with("(\"") {
            problem(format!("{synonym} is {word} here"));
        }
    }
    let task = line.split("issue ").skip(1).any(|rest| rest.starts_with(char::is_numeric));
    if is_comment(line) && task {
        problem("names a task: say why, not when".to_owned());
    }
}

fn is_comment(line: &str) -> bool {
    line.trim_start().starts_with("//")
}

fn numbered(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines())
}
