//! `tidelog profile`: stores the connection flags of clusters under names, and applies them.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{self, PathBuf},
    process,
    sync::OnceLock,
};

use clap::{ArgMatches, Args, Command, Subcommand, parser::ValueSource};
use serde::{Deserialize, Serialize};
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    name_suggestions,
    text::{NONE, printable},
};
use tidelog_client::ClientSecurity;
use tidelog_records::RegistrySettings;
use tidelog_security::text_file;
use tidelog_types::{Secret, secret::redact};

use crate::{
    common_args::Output,
    output::{self, Align},
};

/// The variable with which the container image names a file. The node writes there how the
/// commands in its container reach it.
pub const NODE_FILE: &str = "TIDELOG_IMAGE_NODE_FILE";

/// The profile that has supplied the brokers. A process runs one command.
static APPLIED: OnceLock<String> = OnceLock::new();

const EXAMPLES: &str = "\
A command uses the first of these profiles that applies:
  1. the profile that --profile names
  2. the profile that TIDELOG_PROFILE names, unless you pass -b
  3. the current profile, unless you pass -b or set TIDELOG_BOOTSTRAP_SERVERS

A flag overrides a profile's value. If the brokers come from a profile, the environment variables
for --command-config and --schema-registry are ignored.

Examples:
  tidelog profile set prod -b kafka-1:9092 --command-config prod.properties
  tidelog topic list --profile prod
  tidelog profile use prod";

/// The subcommands of `tidelog profile`.
#[derive(Debug, Subcommand)]
#[command(after_help = EXAMPLES)]
pub enum ProfileCommand {
    /// Lists the profiles, and marks the current one
    List {
        /// The output format
        #[arg(long, short, value_enum, default_value_t)]
        output: Output,
    },
    /// Creates or replaces a profile
    Set {
        /// The profile's name
        name: String,
        /// Its values.
        #[command(flatten)]
        values: Profile,
    },
    /// Makes a profile the current one
    Use {
        /// The profile's name
        #[arg(required_unless_present = "none")]
        name: Option<String>,
        /// Have no current profile
        #[arg(long, conflicts_with = "name")]
        none: bool,
    },
    /// Deletes a profile
    Delete {
        /// The profile's name
        name: String,
    },
}

/// The flags that a profile stands for.
#[derive(Debug, Clone, Args, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// Bootstrap brokers, separated by commas
    #[arg(long, short, alias = "bootstrap-server", value_name = "HOST:PORT")]
    bootstrap_servers: String,
    /// A client.properties file with the settings for TLS and SASL. Only its path is stored
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// The schema registry with which `consume` decodes and `produce` encodes records
    #[arg(long, value_name = "URL")]
    schema_registry: Option<String>,
}

/// How the selected profile changes a command line.
#[derive(Debug, Default)]
pub struct ProfileFlags {
    /// The flags to add.
    pub added: Vec<String>,
    /// The long names of the flags whose environment variables must be ignored.
    pub without_variable: Vec<&'static str>,
}

/// The content of the user's file.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Profiles {
    current: Option<String>,
    profiles: BTreeMap<String, Profile>,
}

/// A profile in the list.
#[derive(Serialize)]
struct ProfileRow<'a> {
    profile: &'a str,
    current: bool,
    #[serde(flatten)]
    flags: Profile,
}

pub(crate) fn run(command: &ProfileCommand) -> Result<(), Failure> {
    let mut all = Profiles::read()?;
    let done = match command {
        ProfileCommand::List { output } => return list(&all, *output),
        ProfileCommand::Set { name, values } => {
            all.profiles.insert(name.clone(), values.checked(name)?);
            format!("stored profile {name}")
        }
        ProfileCommand::Use { name, .. } => {
            name.iter().try_for_each(|name| all.get(name).map(drop))?;
            all.current.clone_from(name);
            format!("the current profile is {}", name.as_deref().unwrap_or("none"))
        }
        ProfileCommand::Delete { name } => {
            all.get(name)?;
            all.profiles.remove(name);
            all.current.take_if(|current| current == name);
            format!("deleted profile {name}")
        }
    };
    all.write()?;
    output::text(&format!("{}\n", printable(&done)))
}

/// Returns the flags that the selected profile, or else [`NODE_FILE`], adds. `command` is the
/// innermost subcommand, and `named` the value of `--profile`.
///
/// # Errors
/// If the profile doesn't exist, its file is unusable, or the command connects to no cluster.
pub fn profile_flags(
    command: &Command,
    matches: &ArgMatches,
    named: Option<&str>,
) -> Result<ProfileFlags, Failure> {
    // For each flag that the command has, whether the user has typed it.
    let is_typed = |long: &str| {
        let flag = command.get_arguments().find(|it| it.get_long() == Some(long))?;
        Some(matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine))
    };
    // `profile set` has these flags too, but reads no variable.
    let connects =
        command.get_arguments().any(|it| it.get_env() == Some("TIDELOG_COMMAND_CONFIG".as_ref()));
    if !connects || is_typed("data-dir") == Some(true) {
        let unused = "--profile has no effect, because this command connects to no cluster";
        return named
            .map_or(Ok(ProfileFlags::default()), |_| Err(Failure::new(Exit::Usage, unused)));
    }
    let has_typed_brokers = is_typed("bootstrap-servers") == Some(true);
    // The login of an exported or current profile must not go to another cluster.
    let exported = variable("TIDELOG_PROFILE").filter(|_| !has_typed_brokers);
    let named = named.map(str::to_owned).or(exported);
    if named.is_none() && (has_typed_brokers || variable("TIDELOG_BOOTSTRAP_SERVERS").is_some()) {
        return Ok(ProfileFlags::default());
    }
    let all = Profiles::read()?;
    let Some(name) = named.as_ref().or(all.current.as_ref()) else {
        let has_login = is_typed("command-config") == Some(true)
            || variable("TIDELOG_COMMAND_CONFIG").is_some();
        let file = variable(NODE_FILE).filter(|_| !has_login);
        let text = file.and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
        let lines = text.lines().filter(|line| {
            let key = line.split('=').next().unwrap_or_default();
            ["bootstrap-servers", "command-config"].contains(&key) && is_typed(key) == Some(false)
        });
        let added = lines.map(|line| format!("--{line}")).collect();
        return Ok(ProfileFlags { added, ..ProfileFlags::default() });
    };
    let profile = all.get(name)?.clone();
    if !has_typed_brokers {
        APPLIED.get_or_init(|| name.clone());
    }
    let values = [
        ("bootstrap-servers", Some(profile.bootstrap_servers)),
        ("command-config", profile.command_config.map(|path| path.display().to_string())),
        ("schema-registry", profile.schema_registry),
    ];
    let mut flags = ProfileFlags::default();
    for (long, value) in values.into_iter().filter(|(long, _)| is_typed(long) == Some(false)) {
        match value {
            Some(value) => flags.added.push(format!("--{long}={value}")),
            // An exported login or registry belongs to another cluster than the profile's.
            None if !has_typed_brokers => flags.without_variable.push(long),
            None => {}
        }
    }
    Ok(flags)
}

/// Returns the name of the profile that has supplied this command's brokers.
pub(crate) fn applied() -> Option<&'static str> {
    APPLIED.get().map(String::as_str)
}

/// Returns whether a command without flags would take its brokers from a profile.
pub(crate) fn is_implied() -> bool {
    variable("TIDELOG_PROFILE").is_some()
        || variable("TIDELOG_BOOTSTRAP_SERVERS").is_none()
            && Profiles::read().is_ok_and(|all| all.current.is_some())
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn list(all: &Profiles, format: Output) -> Result<(), Failure> {
    if let Some(name) = all.current.as_ref().filter(|name| !all.profiles.contains_key(*name)) {
        output::note(&format!("warning: the current profile {name:?} doesn't exist"));
    }
    let rows = Vec::from_iter(all.profiles.iter().map(|(name, profile)| {
        let schema_registry = profile.schema_registry.as_deref().map(redact);
        ProfileRow {
            profile: name,
            current: all.current.as_ref() == Some(name),
            flags: Profile { schema_registry, ..profile.clone() },
        }
    }));
    if format == Output::Json {
        return output::json(&rows);
    }
    if rows.is_empty() {
        let set = suggest("profile set NAME -b HOST:PORT").without_flags();
        output::note(&advice!["no profile yet; ", set, " creates one"].to_string());
        return Ok(());
    }
    let columns = ["profile", "current", "brokers", "command config", "schema registry"];
    let cells = |ProfileRow { profile, current, flags }| {
        vec![
            String::from(profile),
            if current { "yes" } else { NONE }.to_owned(),
            flags.bootstrap_servers,
            flags.command_config.map_or(NONE.to_owned(), |path| path.display().to_string()),
            flags.schema_registry.unwrap_or(NONE.to_owned()),
        ]
    };
    output::table(&columns.map(|name| (name, Align::Left)), rows.into_iter().map(cells))
}

impl Profile {
    /// Checks the values, and makes the path independent of the working directory.
    fn checked(&self, name: &str) -> Result<Profile, Failure> {
        let invalid = |what: &str, why: String| Failure::new(Exit::Usage, format!("{what}: {why}"));
        for (what, text) in [("NAME", name), ("--bootstrap-servers", &self.bootstrap_servers)] {
            if text.trim().is_empty() {
                return Err(invalid(what, "expected at least one character".to_owned()));
            }
        }
        let file = self.command_config.as_ref().map(|path| {
            ClientSecurity::load(path).map_err(|error| error.to_string())?;
            let path = path::absolute(path).map_err(|error| error.to_string())?;
            path.to_str().map(PathBuf::from).ok_or_else(|| "the path is not UTF-8".to_owned())
        });
        let file = file.transpose().map_err(|why| invalid("--command-config", why))?;
        if let Some(url) = &self.schema_registry {
            let registry =
                RegistrySettings { url: Secret::new(url), file: file.clone(), is_built_in: false };
            registry.check().map_err(|why| invalid("--schema-registry", why))?;
        }
        Ok(Profile { command_config: file, ..self.clone() })
    }
}

impl Profiles {
    fn path() -> Option<PathBuf> {
        let directory = |name| env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
        let base =
            directory("XDG_CONFIG_HOME").or_else(|| Some(directory("HOME")?.join(".config")));
        Some(base?.join("tidelog/profiles.json"))
    }

    fn read() -> Result<Profiles, Failure> {
        // After `sudo -u`, the home directory may be another user's.
        let Some(path) = Profiles::path().filter(|it| it.exists()) else {
            return Ok(Profiles::default());
        };
        let read = text_file::read(&path)
            .and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string()));
        read.map_err(|error| {
            let message = format!("cannot read the profiles in {}: {error}", path.display());
            Failure::new(Exit::Usage, message).tip("correct the file, or delete it")
        })
    }

    /// Replaces the file atomically. Only its owner may read it, because a URL may have a password.
    fn write(&self) -> Result<(), Failure> {
        let no_home =
            || Failure::new(Exit::Failed, "set HOME or XDG_CONFIG_HOME to store profiles");
        let path = Profiles::path().ok_or_else(no_home)?;
        let temporary = path.with_extension(format!("{}.tmp", process::id()));
        let write = || -> io::Result<()> {
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            let mut options = OpenOptions::new();
            let mut file =
                options.write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            writeln!(file, "{}", serde_json::to_string_pretty(self)?)?;
            file.sync_all()?;
            fs::rename(&temporary, &path)
        };
        write().map_err(|error| {
            Failure::new(Exit::Failed, format!("cannot write {}: {error}", path.display()))
        })
    }

    fn get(&self, name: &str) -> Result<&Profile, Failure> {
        let names = self.profiles.keys().map(String::as_str);
        self.profiles.get(name).ok_or_else(|| name_suggestions::unknown("profile", name, names))
    }
}
