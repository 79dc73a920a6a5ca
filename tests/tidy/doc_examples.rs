//! Checks that the examples in the docs need neither `jq` nor Apache Kafka's Java tools.

use super::sources::Source;

/// The pages that are about Kafka's own tools.
const KAFKA_PAGES: [&str; 2] = ["clients.md", "moving-from-kafka.md"];

/// Returns a problem for each line of an `sh` block that uses such a tool.
pub fn check(files: &[Source]) -> Vec<String> {
    let mut problems = Vec::new();
    for Source { path, text } in files {
        let is_page = path.as_os_str() == "README.md" || path.starts_with("docs");
        if !is_page || KAFKA_PAGES.iter().any(|page| path.ends_with(page)) {
            continue;
        }
        let mut is_shell = false;
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if let Some(language) = line.strip_prefix("```") {
                is_shell = language == "sh";
            } else if is_shell && let Some(tool) = programs(line).find(|it| is_foreign(it)) {
                problems
                    .push(format!("{}:{number}: use tidelog instead of {tool}", path.display()));
            }
        }
    }
    problems
}

/// Returns the file name of the program in each command of a line.
fn programs(line: &str) -> impl Iterator<Item = &str> {
    let commands = line.split('#').take(1).flat_map(|code| code.split(['|', ';', '&', '(']));
    commands.filter_map(|command| {
        let is_prefix = |word: &&str| word.contains('=') || ["sudo", "do", "then"].contains(word);
        command.split_whitespace().find(|word| !is_prefix(word))?.rsplit('/').next()
    })
}

/// A host name such as `kafka-1` is no tool.
fn is_foreign(program: &str) -> bool {
    let tool = program.strip_prefix("kafka-");
    program == "jq" || tool.is_some_and(|name| name.starts_with(char::is_alphabetic))
}
