//! Finds the inputs of a valid command line that would be silently ignored.

use std::{env, path::Path};

use clap::{ArgMatches, Command, parser::ValueSource};
use tidelog_admin::command_error::Failure;

use crate::{client_file, output::note};

/// Flags that have no effect while another flag has a certain value.
struct Dependency {
    command: &'static str,
    flags: &'static [&'static str],
    other: &'static str,
    value: &'static str,
}

const DEPENDENCIES: [Dependency; 5] = [
    Dependency {
        command: "consume",
        flags: &["key-separator", "null"],
        other: "output",
        value: "json",
    },
    Dependency { command: "produce", flags: &["null"], other: "input", value: "json" },
    Dependency {
        command: "bench",
        flags: &["key-range"],
        other: "key-distribution",
        value: "none",
    },
    Dependency {
        command: "bench",
        flags: &["repeat", "check-crcs", "fetch-bytes"],
        other: "mode",
        value: "produce",
    },
    Dependency {
        command: "bench",
        flags: &["acks", "compression", "idempotent"],
        other: "mode",
        value: "metadata",
    },
];

/// A parsed command line.
#[derive(Debug)]
pub struct Invocation<'a> {
    /// The outermost subcommand, such as `topic`.
    pub name: &'a str,
    /// The innermost subcommand.
    pub command: &'a Command,
    /// Its arguments, as the user has typed them.
    pub typed: &'a ArgMatches,
    /// Its arguments with those of the profile.
    pub effective: &'a ArgMatches,
}

impl Invocation<'_> {
    /// Warns of each input that has no effect.
    ///
    /// # Errors
    /// If `--command-config` names another cluster or registry than the command would use.
    pub fn check(&self) -> Result<(), Failure> {
        for Dependency { command, flags, other, value } in DEPENDENCIES {
            if command == self.name && self.value(other).as_deref() == Some(value) {
                for flag in flags.iter().filter(|flag| self.is_typed(flag)) {
                    note(&format!("warning: --{flag} has no effect with --{other} {value}"));
                }
            }
        }
        let registry = self.value("schema-registry");
        if self.name == "schema" && registry.as_ref().is_some_and(|url| !url.is_empty()) {
            if self.is_typed("bootstrap-servers") && self.is_exported("schema-registry") {
                note("warning: TIDELOG_SCHEMA_REGISTRY selects the registry, and -b doesn't");
            }
            return Ok(());
        }
        let Some(file) = self.value("command-config") else { return Ok(()) };
        let file = Path::new(&file);
        let servers = self.implied_servers();
        // `acl add` has `--yes` too, but deletes nothing.
        let is_destructive =
            self.id("yes").is_some() && (self.name, self.command.get_name()) != ("acl", "add");
        // `schema` takes an empty URL, as from an unset variable, for the brokers' registry.
        if self.id("schema-registry").is_some()
            && (registry.is_none() || self.name == "schema")
            && let Some(urls) = client_file::value_of(file, "schema.registry.url")
        {
            match &servers {
                Some(servers) if is_destructive => {
                    client_file::check_registry(file, &urls, servers)?
                }
                _ => note(
                    "warning: the file's schema.registry.url has no effect; pass --schema-registry",
                ),
            }
        }
        servers.map_or(Ok(()), |servers| client_file::check_cluster(file, &servers, is_destructive))
    }

    /// Returns the brokers, unless the user has typed them or has set them together with the file.
    fn implied_servers(&self) -> Option<String> {
        if ["bootstrap-servers", "profile", "data-dir"].iter().any(|flag| self.is_typed(flag)) {
            return None;
        }
        let source = self.effective.value_source(self.id("bootstrap-servers")?);
        if !self.is_typed("command-config") && source != Some(ValueSource::DefaultValue) {
            return None;
        }
        // `raft status` reads the variable itself.
        self.value("bootstrap-servers").or_else(|| env::var("TIDELOG_BOOTSTRAP_SERVERS").ok())
    }

    fn is_typed(&self, long: &str) -> bool {
        self.id(long).and_then(|id| self.typed.value_source(id)) == Some(ValueSource::CommandLine)
    }

    fn is_exported(&self, long: &str) -> bool {
        self.id(long).and_then(|id| self.effective.value_source(id))
            == Some(ValueSource::EnvVariable)
    }

    fn value(&self, long: &str) -> Option<String> {
        let values = self.effective.get_raw(self.id(long)?)?;
        Some(Vec::from_iter(values.map(|value| value.to_string_lossy())).join(","))
    }

    fn id(&self, long: &str) -> Option<&str> {
        let flag = self.command.get_arguments().find(|it| it.get_long() == Some(long))?;
        Some(flag.get_id().as_str())
    }
}
