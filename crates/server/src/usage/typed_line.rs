//! Sorts the words of an invalid command line into the order that the parser expects.

use std::ffi::OsString;

use clap::Command;
use tidelog_admin::text::shell_word;
use tidelog_types::secret::redact;

/// The flags without a value that users put before a command.
const SWITCHES: [&str; 4] = ["-y", "--yes", "--dry-run", "--secure"];

/// A command line, split into the names of its subcommands and the other words.
pub(super) struct TypedLine<'a> {
    /// The subcommands, such as `topic` and `list`.
    pub path: Vec<&'a str>,
    /// The other words, in their order.
    pub rest: Vec<String>,
    /// The innermost subcommand.
    command: &'a Command,
    /// Whether a subcommand follows a flag, or is written as one.
    has_misplaced_command: bool,
}

impl<'a> TypedLine<'a> {
    pub fn read(root: &'a Command, arguments: &[OsString]) -> TypedLine<'a> {
        let mut line = TypedLine {
            path: Vec::new(),
            rest: Vec::new(),
            command: root,
            has_misplaced_command: false,
        };
        let mut follows_flag = false;
        let mut follows_operand = false;
        for word in arguments.iter().skip(1).map(|it| it.to_string_lossy()) {
            // Kafka's tools write a subcommand as a flag, such as `--list`.
            let name = match word.strip_prefix("--") {
                Some(name) => line.lacks_subcommand().then_some(name),
                None => (!follows_flag).then_some(&*word),
            };
            let name = name.filter(|name| *name != "help" && !follows_operand);
            if let Some(inner) = name.and_then(|name| line.command.find_subcommand(name)) {
                line.has_misplaced_command |= word.starts_with('-') || !line.rest.is_empty();
                line.path.push(inner.get_name());
                line.command = inner;
                follows_flag = false;
                continue;
            }
            let is_flag = word.starts_with('-');
            follows_operand |= !is_flag && !follows_flag;
            follows_flag = is_flag && !word.contains('=') && !SWITCHES.contains(&&*word);
            line.rest.push(word.into_owned());
        }
        line
    }

    pub fn lacks_subcommand(&self) -> bool {
        self.command.is_subcommand_required_set()
    }

    pub fn has_flag(&self, long: &str) -> bool {
        self.command.get_arguments().any(|flag| flag.get_long() == Some(long))
    }

    /// Returns the line with its subcommands first and no flag before an operand, if that differs.
    /// It keeps all other words, because they may select the cluster or ask for a dry run.
    pub fn corrected(&self) -> Option<String> {
        let operand_flag = self.operand_flag();
        let mut operands = Vec::new();
        let mut others = Vec::new();
        let mut words = self.rest.iter().map(String::as_str);
        while let Some(word) = words.next() {
            let (flag, attached) = word.split_once('=').unzip();
            if operand_flag.as_deref() == Some(flag.unwrap_or(word)) {
                operands.push(attached.or_else(|| words.next()).filter(|it| !it.starts_with('-'))?);
            } else {
                others.push(word);
            }
        }
        let words = self.path.iter().chain(&operands).chain(&others);
        let words = Vec::from_iter(words.map(|word| shell_word(&redact(word))));
        let is_changed = self.has_misplaced_command || !operands.is_empty();
        is_changed.then(|| format!("tidelog {}", words.join(" ")))
    }

    /// Returns the flag that other tools have for the first operand, such as `--topic` for TOPIC.
    fn operand_flag(&self) -> Option<String> {
        let operand = self.command.get_positionals().next()?;
        let long = operand.get_value_names()?.first()?.to_lowercase();
        (!self.has_flag(&long)).then(|| format!("--{long}"))
    }
}
