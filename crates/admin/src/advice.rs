//! Advice for the user: text, and suggested commands that get the connection flags of the cluster.

use std::fmt::{self, Display};

use serde::{Serialize, Serializer};
use tidelog_protocol::extensions::mirror::AT_SOURCE;

use crate::text::{printable, shell_flag, shell_word};

/// The commands in a node's text that connect to no broker.
const WITHOUT_FLAGS: [&str; 2] = ["wal ", "raft lead-alone"];
/// The manual's name for an administrator's login file.
const ADMINISTRATOR_FILE: &str = "admin.properties";

/// The flags with which a command reaches a cluster. It omits what the environment supplies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ConnectionFlags {
    pub servers: Vec<String>,
    pub command_config: Option<String>,
}

/// A `tidelog` command that the user may run. It is displayed as a shell's command line.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct SuggestedCommand {
    arguments: Vec<Argument>,
    target: Target,
    flags: ConnectionFlags,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Argument {
    /// Text that needs no further quoting.
    Words(String),
    Operand(String),
}

/// What a suggested command connects to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Target {
    ThisCluster,
    /// One node of this cluster, which the arguments name.
    Node,
    /// This cluster, with an administrator's login in place of the user's.
    Administrator,
    /// Nothing, or what the arguments name.
    Elsewhere,
}

/// Sentences with suggested commands in them. It is displayed with each command in backticks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Advice(Vec<Part>);

/// A piece of [`Advice`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Part {
    Text(String),
    Command(SuggestedCommand),
}

/// Joins texts, suggested commands and other advice:
/// `advice!["see ", suggest("group describe").operand(name), " for the lag"]`.
#[macro_export]
macro_rules! advice {
    ($($part:expr),+ $(,)?) => { $crate::advice::Advice::default()$(.and($part))+ };
}

/// Suggests a command for this cluster. `words` follow `tidelog`, and are not quoted.
#[must_use]
pub fn suggest(words: &str) -> SuggestedCommand {
    SuggestedCommand {
        arguments: vec![Argument::Words(words.to_owned())],
        target: Target::ThisCluster,
        flags: ConnectionFlags::default(),
    }
}

impl SuggestedCommand {
    /// Adds words that need no quoting, such as `--force`, a number or a placeholder.
    #[must_use]
    pub fn words(mut self, words: impl Display) -> SuggestedCommand {
        self.arguments.push(Argument::Words(words.to_string()));
        self
    }

    /// Adds `--name value`, with the value quoted.
    #[must_use]
    pub fn flag(self, name: &str, value: impl Display) -> SuggestedCommand {
        self.words(shell_flag(name, &value.to_string()))
    }

    /// Adds a name, which is quoted and never taken for a flag.
    #[must_use]
    pub fn operand(mut self, name: &str) -> SuggestedCommand {
        self.arguments.push(Argument::Operand(name.to_owned()));
        self
    }

    /// Directs the command to one node. It still gets this cluster's login.
    #[must_use]
    pub fn at_node(mut self, address: &str) -> SuggestedCommand {
        self.target = Target::Node;
        self.words(format!("-b {}", shell_word(address)))
    }

    /// Marks a command that an administrator runs for the user.
    #[must_use]
    pub fn for_administrator(mut self) -> SuggestedCommand {
        self.target = Target::Administrator;
        self
    }

    /// Marks a command that works offline, or on another cluster.
    #[must_use]
    pub fn without_flags(mut self) -> SuggestedCommand {
        self.target = Target::Elsewhere;
        self
    }

    /// Gives the command those of the flags that it needs.
    #[must_use]
    pub fn with_flags(mut self, flags: &ConnectionFlags) -> SuggestedCommand {
        self.flags = match self.target {
            Target::ThisCluster => flags.clone(),
            Target::Node => ConnectionFlags { servers: Vec::new(), ..flags.clone() },
            Target::Administrator => ConnectionFlags {
                servers: flags.servers.clone(),
                command_config: flags.command_config.as_ref().map(|_| ADMINISTRATOR_FILE.into()),
            },
            Target::Elsewhere => ConnectionFlags::default(),
        };
        self
    }

    /// Reads a command that a node has written, without its `tidelog`.
    #[must_use]
    pub fn of_node(line: &str) -> SuggestedCommand {
        let mut command = suggest(line);
        if line.ends_with(" --help") || WITHOUT_FLAGS.iter().any(|start| line.starts_with(start)) {
            command.target = Target::Elsewhere;
        } else if line == "acl why" {
            command.target = Target::Administrator;
        } else if line.contains(" -b ") {
            command.target = Target::Node;
        }
        command
    }
}

impl Display for SuggestedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let needs_separator = self.arguments.iter().any(|argument| match argument {
            Argument::Operand(name) => name.starts_with('-'),
            Argument::Words(_) => false,
        });
        let mut after_separator = String::new();
        f.write_str("tidelog")?;
        for argument in &self.arguments {
            match argument {
                Argument::Words(words) => write!(f, " {}", printable(words))?,
                Argument::Operand(name) if needs_separator => {
                    after_separator.extend([" ", &shell_word(name)]);
                }
                Argument::Operand(name) => write!(f, " {}", shell_word(name))?,
            }
        }
        if !self.flags.servers.is_empty() {
            let servers = Vec::from_iter(self.flags.servers.iter().map(|it| shell_word(it)));
            write!(f, " -b {}", servers.join(","))?;
        }
        if let Some(path) = &self.flags.command_config {
            write!(f, " {}", shell_flag("command-config", path))?;
        }
        if needs_separator { write!(f, " --{after_separator}") } else { Ok(()) }
    }
}

impl Advice {
    /// Reads text that a node has written. The protocol carries only text, with commands in
    /// backticks; the tools build their own advice from [`suggest`].
    #[must_use]
    pub fn of_node(mut text: &str) -> Advice {
        let mut advice = Advice::default();
        while let Some((before, rest)) = text.split_once("`tidelog ")
            && let Some((line, after)) = rest.split_once('`')
        {
            let mut command = SuggestedCommand::of_node(line);
            if before.ends_with(AT_SOURCE.trim_end_matches('`')) {
                command = command.without_flags();
            }
            advice = advice.and(before).and(command);
            text = after;
        }
        advice.and(text)
    }

    /// Appends text, a command or more advice.
    #[must_use]
    pub fn and(mut self, more: impl Into<Advice>) -> Advice {
        for part in more.into().0 {
            match (self.0.last_mut(), part) {
                (Some(Part::Text(text)), Part::Text(more)) => *text += &more,
                (_, part) => self.0.push(part),
            }
        }
        self
    }

    /// Gives each command those of the flags that it needs.
    #[must_use]
    pub fn with_flags(self, flags: &ConnectionFlags) -> Advice {
        let parts = self.0.into_iter().map(|part| match part {
            Part::Command(command) => Part::Command(command.with_flags(flags)),
            text @ Part::Text(_) => text,
        });
        Advice(parts.collect())
    }

    /// Escapes the control characters of the text. A command never has any.
    #[must_use]
    pub fn printable(self) -> Advice {
        let parts = self.0.into_iter().map(|part| match part {
            Part::Text(text) => Part::Text(printable(&text)),
            command @ Part::Command(_) => command,
        });
        Advice(parts.collect())
    }

    #[must_use]
    pub fn parts(&self) -> &[Part] {
        &self.0
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|part| match part {
            Part::Text(text) => f.write_str(text),
            Part::Command(command) => write!(f, "`{command}`"),
        })
    }
}

impl From<String> for Advice {
    fn from(text: String) -> Advice {
        if text.is_empty() { Advice::default() } else { Advice(vec![Part::Text(text)]) }
    }
}

impl From<&str> for Advice {
    fn from(text: &str) -> Advice {
        text.to_owned().into()
    }
}

impl From<&String> for Advice {
    fn from(text: &String) -> Advice {
        text.clone().into()
    }
}

impl From<SuggestedCommand> for Advice {
    fn from(command: SuggestedCommand) -> Advice {
        Advice(vec![Part::Command(command)])
    }
}

impl Serialize for Advice {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for SuggestedCommand {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags() -> ConnectionFlags {
        let servers = vec!["a:1".to_owned(), "[::1]:2".to_owned()];
        ConnectionFlags { servers, command_config: Some("my file".to_owned()) }
    }

    const FLAGS: &str = " -b a:1,'[::1]:2' --command-config 'my file'";

    #[test]
    fn a_command_gets_the_flags_that_it_needs_before_its_separator() {
        let reset = |group| suggest("group reset").operand(group).flag("to", "-1h");
        for (command, expected) in [
            (reset("a`b"), "tidelog group reset 'a`b' --to=-1hFLAGS"),
            (reset("-x"), "tidelog group reset --to=-1hFLAGS -- -x"),
            (suggest("wal verify").without_flags(), "tidelog wal verify"),
            (
                SuggestedCommand::of_node("acl why"),
                "tidelog acl why -b a:1,'[::1]:2' --command-config admin.properties",
            ),
            (suggest("status").at_node("b:2"), "tidelog status -b b:2 --command-config 'my file'"),
        ] {
            assert_eq!(command.with_flags(&flags()).to_string(), expected.replace("FLAGS", FLAGS));
        }
    }

    #[test]
    fn a_name_that_looks_like_a_command_stays_text() {
        let advice = advice!["the group `tidelog status`", " is unknown; see ", suggest("top")];
        let expected = format!("the group `tidelog status` is unknown; see `tidelog top{FLAGS}`");
        assert_eq!(advice.with_flags(&flags()).to_string(), expected);
    }

    #[test]
    fn the_commands_of_a_node_get_flags_if_they_reach_this_cluster() {
        for expected in [
            "run `tidelog topic alter t --replicas 2FLAGS`, or `tidelog statusFLAGS`.",
            "`tidelog wal verify`, `tidelog cluster --help`, `tidelog`",
            "`tidelog status",
            "delete them at the source with `tidelog topic trim`",
        ] {
            let advice = Advice::of_node(&expected.replace("FLAGS", "")).with_flags(&flags());
            assert_eq!(advice.to_string(), expected.replace("FLAGS", FLAGS));
        }
    }
}
