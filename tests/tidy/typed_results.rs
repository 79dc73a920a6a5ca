//! Checks that the tools' results are Rust types, and that their suggested commands are data.

use crate::sources::Source;

/// The code that prints results, and may connect to a cluster.
const CLIENTS: &[&str] = &[
    "crates/admin/src",
    "crates/bench/src",
    "crates/cli/src",
    "crates/console/src",
    "crates/server/src/mirror_check",
    "crates/way-back/src",
];
/// The server's other commands. They have no connection flags to add to a suggested command.
const OFFLINE_COMMANDS: &[&str] = &[
    "crates/server/src/dev",
    "crates/server/src/runtime/ready_json.rs",
    "crates/server/src/settings/report.rs",
    "crates/server/src/tools",
    "crates/server/src/usage",
];

/// The files that may handle untyped JSON, each with the reason.
pub const UNTYPED: &[(&str, &str)] = &[
    ("crates/bench/src/run.rs", "lists the values of all flags, and names none"),
    ("crates/cli/src/schema/api.rs", "reads the errors of any vendor's registry"),
    ("crates/cli/src/schema/changes.rs", "builds a request to a registry"),
    ("crates/cli/src/schema/compare.rs", "compares all that two registries return"),
    ("crates/cli/src/schema/views.rs", "passes on the keys that a registry adds"),
];
/// This file finds the commands in the text that a node has written.
const COMMAND_PARSER: &str = "crates/admin/src/advice.rs";

/// Maps that are no JSON: a request's fields, settings, and a node's metrics.
const OTHER_MAPS: &[&str] = &["fields", "form", "query", "self", "settings", "metrics"];

/// Returns one message for each line that breaks a rule.
pub fn check(files: &[Source]) -> Vec<String> {
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| file.is_rust()) {
        let is_below = |paths: &[&str]| paths.iter().any(|path| file.path.starts_with(path));
        let is_exempt = UNTYPED.iter().any(|(path, _)| file.path.starts_with(path));
        let path = file.path.display();
        if (is_below(CLIENTS) || is_below(OFFLINE_COMMANDS)) && !is_exempt {
            for number in untyped_lines(file) {
                problems.push(format!("{path}:{number}: untyped JSON: derive it from a struct"));
            }
        }
        if is_below(CLIENTS) && !is_below(&[COMMAND_PARSER]) {
            for number in lines_with_commands(file) {
                problems.push(format!("{path}:{number}: a command as text: use advice::suggest"));
            }
        }
    }
    problems
}

/// Returns the numbers of the lines that build JSON by hand, or look a key up by its name.
pub fn untyped_lines(file: &Source) -> Vec<usize> {
    let is_untyped = |line: &str| {
        let is_index =
            |before: &str| before.ends_with(|last| is_in_name(last) || ")]?".contains(last));
        let names_value = line.contains("serde_json")
            && line.split(|it| !is_in_name(it)).any(|word| ["Value", "to_value"].contains(&word));
        names_value
            || ["json!", ".pointer("].iter().any(|call| line.contains(call))
            || line.match_indices("[\"").any(|(position, _)| is_index(&line[..position]))
            || line.match_indices(".get(\"").any(|(position, call)| {
                is_lookup_of_field(&line[..position], &line[position + call.len()..])
            })
    };
    code_lines(file).filter(|(_, line)| is_untyped(line)).map(|(number, _)| number).collect()
}

/// The names of Kafka's settings, features and internal topics don't look like a field's.
fn is_lookup_of_field(receiver: &str, rest: &str) -> bool {
    let key = rest.split('"').next().unwrap_or_default();
    let is_field = key.starts_with(char::is_alphabetic) && key.chars().all(is_in_name);
    is_field && !OTHER_MAPS.iter().any(|map| receiver.ends_with(map))
}

/// Returns the numbers of the lines that have a command in backticks, outside clap's help.
fn lines_with_commands(file: &Source) -> Vec<usize> {
    let is_help = |name: &str| {
        name.contains("HELP")
            || name.contains("EXAMPLES")
            || file.text.contains(&format!("_help = {name}"))
    };
    let mut numbers = Vec::new();
    let mut end_of_help = None;
    for (number, line) in code_lines(file) {
        let constant = line.split_once("const ").and_then(|(_, rest)| rest.split_once(':'));
        if constant.is_some_and(|(name, _)| is_help(name)) {
            end_of_help = Some("\";");
        } else if line.starts_with("#[command(") || line.starts_with("#[arg(") {
            end_of_help = Some(")]");
        }
        match end_of_help {
            Some(end) if line.ends_with(end) => end_of_help = None,
            None if line.contains("`tidelog ") => numbers.push(number),
            Some(_) | None => {}
        }
    }
    numbers
}

fn code_lines(file: &Source) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(file.product_lines().into_iter().map(str::trim));
    lines.filter(|(_, line)| !line.starts_with("//"))
}

fn is_in_name(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}
