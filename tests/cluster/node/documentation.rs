//! Tests that the examples in the README and the docs work as written.
//!
//! Commands of `tidelog` and of stock clients run against a node, block by block. For scripts,
//! builds and slow commands, only the path and the flags are checked.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use tidelog_tests::{
    external_programs::{finish, on_path, root, run, tidelog},
    node::{Node, Options},
    registry::Registry,
};

/// Programs whose examples are executed. For other programs only the path and flags are checked.
const RUN: &[&str] = &["tidelog", "kcat", "printf", "echo", "seq", "curl"];
/// Commands that aren't executed: they are slow, run until stopped, have varying results, or need a
/// stopped node, an unclean election, an open transaction, a hold, a new cluster, a secure node or
/// a password.
const LONG: &[&str] = &[
    "bench sweep",
    "bench verify",
    "bench compare",
    "tidelog serve",
    "wal accept-loss",
    "wal export",
    "wal truncated",
    "raft lead-alone",
    "transaction describe",
    "transaction abort",
    "backup release",
    "backup restore",
    "tidelog dev",
    "tidelog acl",
    "tidelog cert",
    "tidelog user",
    "--command-config",
    "--cacert",
    // `tests/clients/moving_from_kafka.rs` runs these.
    "$OLD",
    "$NEW",
    // `tests/smoke/teams.rs` runs these.
    "topic policy",
    "$team",
    // `commands_move_replicas/page.rs` runs these against a cluster.
    "--replicas 3",
    "cluster remove",
    "cluster can-stop",
    "cluster recover",
    "authorizer.mode",
];
/// A `tidelog bench` example is executed only if it has this short duration.
const SHORT_LOAD: &str = "--duration 3s";

/// User-supplied files that the examples refer to, with their contents.
const FILES: &[(&str, &str)] =
    &[("node.toml", "\"num.partitions\" = 3\n"), ("server.properties", "num.partitions=3\n")];

/// One `sh` block of a page.
struct Example {
    page: PathBuf,
    line: usize,
    commands: Vec<String>,
}

#[test]
fn every_example_of_the_docs_works_as_it_stands() {
    let examples = examples();
    assert!(examples.len() > 5, "found only {} examples", examples.len());
    let (node, registry) = Registry::start(Options::default());
    let programs = tempfile::tempdir().expect("a folder");
    symlink(tidelog(), programs.path().join("tidelog")).expect("a link");
    let mut failures = Vec::new();
    let mut commands_run = 0;
    for example in &examples {
        let at = format!("{}:{}", example.page.display(), example.line);
        let (run, read): (Vec<_>, Vec<_>) = example.commands.iter().partition(|c| is_run(c));
        commands_run += run.len();
        if !run.is_empty() {
            failures.extend(
                run_block((&node, registry), programs.path(), &run)
                    .map(|logged| format!("{at}: {logged}")),
            );
        }
        let unknown = read.into_iter().flat_map(|command| missing_paths_and_flags(command));
        failures.extend(unknown.map(|missing| format!("{at}: {missing}")));
    }
    assert!(commands_run > 10, "ran only {commands_run} commands");
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Runs a block of commands in one shell, next to the node's data directory. Returns the output if
/// the block failed.
fn run_block(
    (node, registry): (&Node, Registry),
    programs: &Path,
    commands: &[&String],
) -> Option<String> {
    let here = tempfile::tempdir().expect("a folder");
    symlink(node.dir(), here.path().join("tidelog-data")).expect("a link");
    for (file, text) in FILES {
        fs::write(here.path().join(file), text).expect("a file");
    }
    let script = commands.iter().map(|command| command.as_str()).collect::<Vec<_>>().join("\n");
    let script = script
        .replace("localhost:9092", &node.bootstrap())
        .replace("http://127.0.0.1:8081", &registry.url())
        .replace("127.0.0.1:9644", &format!("127.0.0.1:{}", node.admin_port()));
    let path = std::env::var("PATH").unwrap_or_default();
    let mut shell = Command::new("bash");
    shell.args(["-euo", "pipefail", "-c", &script]).current_dir(here.path());
    shell.env("PATH", format!("{}:{path}", programs.display()));
    shell.env("TIDELOG_BOOTSTRAP_SERVERS", node.bootstrap());
    shell.env("XDG_CONFIG_HOME", here.path());
    let output = finish(shell, "");
    (!output.status.success()).then(|| {
        let logged = [&output.stdout, &output.stderr].map(|logged| String::from_utf8_lossy(logged));
        format!("{}\n{script}\n{}{}", output.status, logged[0], logged[1])
    })
}

/// Returns the script path or flags of an unexecuted command that do not exist.
fn missing_paths_and_flags(command: &str) -> Vec<String> {
    let words: Vec<&str> = command.split_whitespace().collect();
    let Some((program, arguments)) = words.split_first() else { return Vec::new() };
    let flags = arguments.iter().filter(|word| word.starts_with("--") && word.len() > 2);
    let flags = flags.map(|flag| flag.split('=').next().expect("a first part"));
    let help = match *program {
        "tidelog" => help_of(arguments),
        "target/release/tidelog" | "target/quickstart/tidelog" => help_of(arguments),
        script if script.starts_with("scripts/") => match fs::read_to_string(root().join(script)) {
            Ok(text) => text + &python_sources_of(script),
            Err(_) => return vec![format!("{script} does not exist")],
        },
        // Build tools, container tools and shell builtins aren't part of this project, so skip
        // them.
        _ => return Vec::new(),
    };
    let missing = flags.filter(|flag| !help.contains(flag));
    missing.map(|flag| format!("{flag} is no flag of `{command}`")).collect()
}

/// The help of a command's innermost subcommand.
fn help_of(arguments: &[&str]) -> String {
    let is_command = |word: &&&str| {
        !word.starts_with('-') && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
    };
    let commands = arguments.iter().take_while(is_command);
    let mut help = Command::new(tidelog());
    help.args(commands).arg("--help");
    run(help, "")
}

/// Returns the source of the Python package to which `script` passes its flags, if it has one.
fn python_sources_of(script: &str) -> String {
    let name = Path::new(script).file_stem().expect("a name");
    let packages = ["scripts/python", "tests/clients/python"].map(|it| root().join(it).join(name));
    let entries = packages.into_iter().flat_map(fs::read_dir).flatten().flatten();
    let files = entries.map(|entry| entry.path());
    let modules = files.filter(|path| path.is_file());
    modules.map(|path| fs::read_to_string(path).expect("a module")).collect()
}

fn is_run(command: &str) -> bool {
    let first = command.split_whitespace().next().unwrap_or_default();
    let starts_a_node =
        command.split('#').next().is_some_and(|command| command.trim() == "tidelog");
    let is_load = command.contains("tidelog bench") && !command.contains("bench report");
    let is_long = is_load && !command.contains(SHORT_LOAD)
        || LONG.iter().any(|words| command.contains(words));
    RUN.contains(&first) && !starts_a_node && !is_long
}

fn examples() -> Vec<Example> {
    let pages = pages(root());
    pages.iter().flat_map(|page| read(page)).collect()
}

fn pages(root: &Path) -> BTreeSet<PathBuf> {
    let mut pages = BTreeSet::from(["README.md", "CONTRIBUTING.md"].map(|page| root.join(page)));
    let mut folders = vec![root.join("docs")];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).expect("a folder of docs").flatten() {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                pages.insert(path);
            }
        }
    }
    pages
}

fn read(page: &Path) -> Vec<Example> {
    let text = fs::read_to_string(page).expect("a page");
    let mut examples = Vec::new();
    let mut open: Option<Example> = None;
    for (line, text) in (1..).zip(text.lines()) {
        match &mut open {
            Some(example) if text.trim_start().starts_with("```") => {
                example.commands.retain(|command| !command.trim().is_empty());
                examples.extend(open.take());
            }
            Some(example) => match example.commands.last_mut() {
                Some(last) if last.ends_with('\\') => {
                    last.pop();
                    last.push_str(text);
                }
                _ => example.commands.push(text.to_owned()),
            },
            None if text.trim_start() == "```sh" => {
                open = Some(Example { page: page.to_owned(), line, commands: Vec::new() });
            }
            None => {}
        }
    }
    examples
}

#[test]
fn every_file_that_architecture_md_names_exists() {
    let map = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("the map");
    let named = map.split('`').skip(1).step_by(2);
    let files: Vec<&str> =
        named.filter(|name| name.starts_with("crates/") || name.starts_with("tests/")).collect();
    assert!(files.len() > 15, "the map names only {files:?}");
    let missing: Vec<_> = files.into_iter().filter(|file| !root().join(file).exists()).collect();
    assert!(missing.is_empty(), "ARCHITECTURE.md names what is not there: {missing:?}");
}

#[test]
fn an_example_that_does_not_work_is_found() {
    let (node, registry) = Registry::start(Options::default());
    let programs = tempfile::tempdir().expect("a folder");
    symlink(tidelog(), programs.path().join("tidelog")).expect("a link");
    let play =
        |command: &str| run_block((&node, registry), programs.path(), &[&command.to_owned()]);
    assert_eq!(play("tidelog topic list"), None);
    assert!(play("tidelog topic describe no-such-topic").is_some());
    assert!(play("tidelog topic list --no-such-flag | cat").is_some());
    let missing = |command: &str| missing_paths_and_flags(command).len();
    assert_eq!(missing("scripts/compare --rounds 3"), 0);
    assert_eq!(missing("scripts/compare --no-such-flag"), 1);
    assert_eq!(missing("scripts/no-such-script"), 1);
    assert_eq!(missing("tidelog bench verify --duration 10m"), 0);
    assert_eq!(missing("tidelog bench verify --no-such-flag"), 1);
    assert_eq!(missing("tidelog wal accept-loss --data-dir d --no-such-flag"), 1);
    assert!(on_path("kcat").output().is_ok(), "examples use kcat");
}
