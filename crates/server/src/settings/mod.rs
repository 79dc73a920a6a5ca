//! Loads a node's settings from a file, the environment and flags.
//!
//! All problems are reported, not only the first. Only a key's effective value is validated: an
//! overridden value may be invalid.

mod accidental_standalone;
mod addresses;
mod bitnami;
mod container_volumes;
pub mod default_config;
mod environment;
mod file;
mod listener_keys;
pub mod memory_detection;
mod process_roles;
mod remote_store;
pub mod report;
pub mod running_broker;
pub mod schema_registry;
mod secret_values;
mod secure_mode;
mod security;
mod slow_failover;
mod toml;
mod unchecked_access;
mod unimplemented_kafka_keys;

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    ffi::OsString,
    fmt,
    path::{Path, PathBuf},
};

use tidelog_broker::config::{
    ConfigError, NodeSettings,
    listeners::{ListenerConfig, Listeners},
};
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_types::{
    BrokerId,
    secret::redact,
    setting_definition::{Kind, PropertyError, nearest},
};

use self::{
    container_volumes::Volumes, file::Format, memory_detection::DetectedMemory,
    secret_values::Reference, unimplemented_kafka_keys::KeyClass,
};
use crate::{
    cli::ServeArgs,
    data_dir::{
        identity::{Identity, IdentityError},
        security_files::SecurityFiles,
        wal_dir,
    },
    remote_store::location::StoreLocation,
    runtime::acquire_dir_and_ports::{is_in_use, reject_foreign_dir},
};

const UNQUOTED_KEY: &str = "unknown setting, which is not shown because it may be part of a \
                            secret; a value of several lines needs a backslash at the end of each";

/// The source of a setting's value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// The value was not set.
    Default,
    /// A configuration file.
    File {
        /// The path as the user gave it.
        path: PathBuf,
        /// The 1-based line number; 0 means the whole file.
        line: usize,
    },
    /// An environment variable.
    Variable(String),
    /// A command-line flag.
    Flag(&'static str),
    /// A container's volume, by its mount point.
    Volume(PathBuf),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => write!(f, "default"),
            Origin::File { path, line: 0 } => write!(f, "{}", path.display()),
            Origin::File { path, line } => write!(f, "{}:{line}", path.display()),
            Origin::Variable(name) => write!(f, "{name}"),
            Origin::Flag(flag) => write!(f, "{flag}"),
            Origin::Volume(path) => write!(f, "the volume at {}", path.display()),
        }
    }
}

/// A key and value as the user supplied them, not yet validated.
#[derive(Clone, PartialEq, Eq)]
pub struct RawSetting {
    /// The key, which may be unknown.
    pub key: String,
    /// The unparsed value.
    pub value: String,
    /// The source of the value.
    pub origin: Origin,
}

/// Shows only the source, because the value, and even an unknown key, may be a secret.
impl fmt::Debug for RawSetting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.origin)
    }
}

/// An error or warning about a setting.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct Diagnostic {
    /// The source of the setting.
    #[serde(flatten)]
    pub origin: Origin,
    /// The message for the operator.
    pub text: String,
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.origin, self.text)
    }
}

/// A Kafka setting that is accepted but has no effect in Tidelog.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct NoEffectKey {
    /// The key as the user wrote it.
    pub key: String,
    /// The source of the setting.
    #[serde(flatten)]
    pub origin: Origin,
    /// The reason why the setting has no effect.
    pub reason: &'static str,
}

/// A node's settings, with the errors and warnings from loading them.
#[derive(Debug, Default)]
pub struct LoadedSettings {
    /// The parsed settings. Complete only if `problems` is empty.
    pub settings: NodeSettings,
    /// The node's certificates and credentials, if `--secure` or its directory makes it secure.
    pub security_files: Option<SecurityFiles>,
    /// The store that `remote.storage.url` names, if it is set.
    pub remote_store: Option<StoreLocation>,
    /// The memory of the machine or the container; `None` if the budgets were not fitted to it.
    detected_memory: Option<DetectedMemory>,
    /// The source of each explicit setting, by key.
    origins: BTreeMap<String, Origin>,
    /// Errors that prevent the node from starting.
    pub problems: Vec<Diagnostic>,
    /// Warnings about settings that may not do what the operator intends.
    pub warnings: Vec<Diagnostic>,
    /// Kafka settings that have no effect here.
    pub no_effect: Vec<NoEffectKey>,
    /// Keys and variables that set nothing.
    ignored: Vec<RawSetting>,
    /// Whether there are variables of Bitnami's, and none of them applies.
    ignores_bitnami: bool,
    /// Mistakes in security settings. They are only warnings if the node has no security, because
    /// it then uses none of those settings.
    security_problems: Vec<Diagnostic>,
    /// Whether the listeners and their security are valid, so that their files can be checked.
    has_valid_listeners: bool,
    /// The settings that refer to config providers.
    references: Vec<Reference>,
    /// Public settings whose values hold a secret.
    with_secrets: Vec<RawSetting>,
}

/// The settings from one source, such as the file or the flags.
struct Layer {
    given: Vec<RawSetting>,
    /// Whether Kafka's rule applies, under which an unknown key is not an error.
    is_kafka_source: bool,
}

/// A key's effective value, which no later source overrides.
struct EffectiveValue {
    /// The value's position in the order of reading.
    order: usize,
    is_kafka_source: bool,
    given: RawSetting,
}

impl LoadedSettings {
    /// Reads the file, the environment of this process and the flags. Fits the memory budgets that
    /// they leave unset to the machine.
    pub fn read(args: &ServeArgs) -> LoadedSettings {
        let mut loaded = LoadedSettings::read_with(args, env::vars_os());
        let memory = memory_detection::detect();
        loaded.settings.fit_to_memory(memory.bytes);
        LoadedSettings { detected_memory: Some(memory), ..loaded }
    }

    fn load(args: &ServeArgs, variables: Vec<(OsString, OsString)>) -> LoadedSettings {
        let mut loaded = LoadedSettings::default();
        let mut environment = environment::read(variables.clone());
        let volumes = environment.kafka_dirs.as_deref().and_then(Volumes::read);
        if let Some(volumes) = &volumes {
            volumes.redirect(&mut environment.fallbacks);
        }
        let path = args.config.clone().or(environment.config);
        let file = path.and_then(|path| loaded.read_file(&path));
        let flags = args.to_settings(&mut loaded.problems);
        loaded.problems.extend(environment.problems);
        loaded.warnings.extend(environment.warnings);
        loaded.security_problems = environment.security_problems;
        loaded.ignored = environment.ignored;
        let ours = |given| Layer { given, is_kafka_source: false };
        let mut layers = Vec::from_iter(file);
        layers.push(Layer { given: environment.kafka_vars, is_kafka_source: true });
        layers.extend([ours(environment.tidelog_vars), ours(flags)]);
        let bitnami = bitnami::layer(environment.bitnami_vars, &layers);
        layers.splice(0..0, [ours(environment.fallbacks), bitnami]);
        loaded.resolve_references(&mut layers, variables.clone());
        let default_dir = &loaded.settings.broker.log_dirs;
        let files = SecurityFiles::of(last_value(&layers, "log.dirs").unwrap_or(default_dir));
        let files = (args.secure || files.is_secure()).then_some(files);
        if let Some(files) = &files {
            // An address without a listener's name now means SASL_SSL.
            let flags = ServeArgs { secure: true, ..args.clone() }.to_settings(&mut Vec::new());
            layers.pop();
            layers.push(ours(flags));
            layers.insert(0, secure_mode::layer(files));
        }
        listener_keys::normalize(&mut layers);
        loaded.merge_layers(layers);
        loaded.widen_default_listener(environment.listens_everywhere);
        loaded.advertise_controller_host();
        loaded.check_schema_registry();
        loaded.check_dir_and_addresses();
        loaded.check_remote_store(&variables);
        let other_problems = loaded.problems.len();
        loaded.check_security(environment.jaas_file.as_deref());
        loaded.refuse_strimzi_overrides(environment.strimzi_overrides);
        loaded.has_valid_listeners = loaded.problems.len() == other_problems
            && Listeners::read(&loaded.settings.broker).is_ok()
            && loaded.settings.broker.cluster_problems().is_empty();
        if let Some(truststore) = environment.truststore {
            loaded.apply_java_truststore(truststore);
        }
        if let Some(files) = files {
            loaded.check_secure_mode(&files);
            loaded.security_files = Some(files);
        }
        loaded.warn_about_risks();
        if let Some(volumes) = &volumes {
            loaded.warn_about_volumes(volumes);
        }
        loaded.problems.sort_by(|one, other| one.origin.cmp(&other.origin));
        loaded.redact_messages();
        loaded
    }

    /// Returns the source of a setting's value.
    pub fn origin(&self, key: &str) -> &Origin {
        self.origins.get(key).unwrap_or(&Origin::Default)
    }

    /// Rejects a setup that defeats its own settings, and a data directory with foreign files. It
    /// writes nothing.
    ///
    /// Loading doesn't run these checks: a node may ignore Bitnami's variables if they fail to
    /// load, and would then start without its security settings.
    pub fn check_setup(&mut self) {
        self.check_cluster_signs();
        self.check_controller_listener();
        self.check_token_claims();
        self.redact_messages();
        let Ok(dir) = self.settings.broker.data_dir() else { return };
        if let Err(error) = reject_foreign_dir(&StdFileSystem, &dir) {
            let origin = self.origin("log.dirs").clone();
            self.problems.push(Diagnostic { origin, text: error.to_string() });
        }
    }

    /// Runs the checks of a start that need no port, lock or other node, for `config check`.
    pub fn check_without_starting(&mut self) {
        self.check_setup();
        let broker = &self.settings.broker;
        if let Some(dir) = broker.data_dir().ok().filter(|it| Identity::exists(&StdFileSystem, it))
            && let Err(error) = Identity::find(&StdFileSystem, &dir, BrokerId(broker.node_id))
            // The node's user may have permissions that this one lacks.
            && !matches!(error, IdentityError::Io { .. })
        {
            let origin = self.origin("log.dirs").clone();
            self.problems.push(Diagnostic { origin, text: error.to_string() });
        }
        let broker = &self.settings.broker;
        if let Some(dir) = broker.data_dir().ok().filter(|it| !is_in_use(&StdFileSystem, it))
            && let Err(error) = wal_dir::check(&StdFileSystem, broker, &dir)
        {
            let origin = self.origin("wal.dir").clone();
            self.problems.push(Diagnostic { origin, text: format!("{error:#}") });
        }
        self.check_stored_acls();
        self.warn_about_ipv4_wildcards();
        self.warn_about_broker_file();
        self.warn_about_missing_store_directory();
        self.warn_about_shared_names();
        if !self.settings.broker.is_standalone() {
            self.warnings.extend(self.slow_failover_warnings());
        }
        self.check_token_key_files();
        self.load_tls();
    }

    fn read_file(&mut self, path: &Path) -> Option<Layer> {
        let origin = |line| Origin::File { path: path.to_owned(), line };
        let file = match file::read(path) {
            Ok(file) => file,
            Err(text) => {
                self.problems.push(Diagnostic { origin: origin(0), text });
                return None;
            }
        };
        let mistakes = file.errors.into_iter();
        self.problems.extend(mistakes.map(|m| Diagnostic { origin: origin(m.line), text: m.what }));
        if file.is_empty {
            self.warnings.push(Diagnostic { origin: origin(0), text: "empty".to_owned() });
        }
        let given = file.entries.into_iter();
        let given =
            given.map(|e| RawSetting { key: e.key, value: e.value, origin: origin(e.line) });
        Some(Layer { given: given.collect(), is_kafka_source: file.format == Format::Properties })
    }

    /// Warns about values that are valid but rarely intended.
    fn warn_about_risks(&mut self) {
        let broker = &self.settings.broker;
        // A node that restricts its clients starts only if the operator has accepted this.
        let exposed =
            broker.exposed_controller_listener().filter(|_| !self.settings.restricts_clients());
        let everywhere = exposed.map(|ListenerConfig { name, address, .. }| {
            let port = address.port;
            format!(
                "{name} listens on every address: anyone who reaches port {port} can act as a \
                 node; name one address, as in {name}://10.0.0.1:{port}"
            )
        });
        let factor = broker.default_replication_factor;
        let factor = (factor > 1 && broker.is_standalone()).then(|| {
            format!(
                "default.replication.factor = {factor}: there is one node, so topics with the \
                 default replication factor cannot be created; remove the setting, or list all \
                 nodes in cluster.seeds"
            )
        });
        let durability = (self.settings.broker.wal_durability == "page-cache").then(|| {
            "wal.durability = page-cache: a power failure can lose acknowledged records".to_owned()
        });
        for (key, text) in [
            ("default.replication.factor", factor),
            ("wal.durability", durability),
            ("listeners", everywhere),
        ] {
            let remark = |text| Diagnostic { origin: self.origin(key).clone(), text };
            self.warnings.extend(text.map(remark));
        }
    }

    /// Determines each key's effective value, then validates and applies it.
    fn merge_layers(&mut self, layers: Vec<Layer>) {
        let mut effective: BTreeMap<String, EffectiveValue> = BTreeMap::new();
        let mut order = 0;
        for Layer { given, is_kafka_source } in layers {
            let mut of_layer: BTreeSet<String> = BTreeSet::new();
            // If a source has both a key's old and new name, the new one wins, as in Kafka.
            let given = given
                .into_iter()
                .filter(|g| !unimplemented_kafka_keys::means_unset(&g.key, &g.value));
            let (old, new): (Vec<_>, Vec<_>) = given.partition(|given| new_name(given).is_some());
            for given in old.into_iter().chain(new) {
                let key = new_name(&given).unwrap_or(&given.key).to_owned();
                order += 1;
                let is_duplicate = !of_layer.insert(key.clone());
                let found = EffectiveValue { order, is_kafka_source, given: given.clone() };
                match effective.insert(key.clone(), found) {
                    Some(earlier) if is_duplicate && key == unimplemented_kafka_keys::SEEDS => {
                        self.reject_conflicting_seeds(&earlier.given, &given);
                    }
                    Some(earlier) if is_duplicate => {
                        self.warn_about_duplicate(&earlier.given, &given)
                    }
                    Some(earlier) if key == "log.dirs" => {
                        self.warn_about_dir_override(&earlier.given, &given);
                    }
                    Some(_) | None => {}
                }
            }
        }
        let mut effective: Vec<(String, EffectiveValue)> = effective.into_iter().collect();
        effective.sort_by_key(|(_, found)| found.order);
        for (key, EffectiveValue { is_kafka_source, given, .. }) in effective {
            self.apply_value(key, given, is_kafka_source);
        }
    }

    /// Warns if a file sets a key twice with different values, which is easy to overlook. Flags may
    /// be repeated.
    fn warn_about_duplicate(&mut self, earlier: &RawSetting, given: &RawSetting) {
        let Origin::File { line, .. } = &earlier.origin else { return };
        if earlier.value == given.value {
            return;
        }
        let (key, origin) = (&given.key, given.origin.clone());
        let text = format!("{key} overrides {} in line {line}", earlier.key);
        self.warnings.push(Diagnostic { origin, text });
    }

    /// Rejects conflicting seed lists: with the wrong seeds, a node waits forever or joins the
    /// wrong cluster.
    fn reject_conflicting_seeds(&mut self, earlier: &RawSetting, given: &RawSetting) {
        if matches!(given.origin, Origin::Flag(_))
            || unimplemented_kafka_keys::names_same_nodes(&earlier.value, &given.value)
        {
            return;
        }
        let text = format!(
            "{} = {:?} and {} = {:?} ({}) name different nodes: remove one of them",
            given.key, given.value, earlier.key, earlier.value, earlier.origin
        );
        self.problems.push(Diagnostic { origin: given.origin.clone(), text });
    }

    /// Warns if a variable overrides the file's `log.dirs`. A leftover variable would open another
    /// directory, and all topics would seem lost.
    fn warn_about_dir_override(&mut self, earlier: &RawSetting, given: &RawSetting) {
        let (Origin::File { .. }, Origin::Variable(_)) = (&earlier.origin, &given.origin) else {
            return;
        };
        if earlier.value != given.value {
            let (dir, unused, origin) = (&given.value, &earlier.value, given.origin.clone());
            let text = format!(
                "this variable overrides the configuration file, so data is in {dir}, not in \
                 {unused} as {} says",
                earlier.origin
            );
            self.warnings.push(Diagnostic { origin, text });
        }
    }

    fn apply_value(&mut self, key: String, given: RawSetting, is_kafka_source: bool) {
        let kind = NodeSettings::property(&key).map(|property| property.kind);
        let Some(kind) = kind else {
            let nearest = nearest(&key, &Vec::from_iter(NodeSettings::properties().copied()));
            return self.handle_unknown_key(given, nearest, is_kafka_source);
        };
        if kind != Kind::Secret && redact(&given.value) != given.value {
            self.with_secrets.push(given.clone());
        }
        let Err(text) = self.set_value(&key, kind, &given) else {
            let is_property = is_kafka_source && matches!(given.origin, Origin::File { .. });
            let has_comment = given.value.contains(" #") || given.value.contains("\t#");
            if is_property && has_comment && kind != Kind::Secret {
                let text =
                    format!("{key}: the # is part of the value; a comment needs its own line");
                self.warnings.push(Diagnostic { origin: given.origin.clone(), text });
            }
            self.origins.insert(key, given.origin);
            return;
        };
        let is_security = security::is_security_key(&key);
        let problems = if is_security { &mut self.security_problems } else { &mut self.problems };
        problems.push(Diagnostic { origin: given.origin, text });
    }

    fn set_value(&mut self, key: &str, kind: Kind, given: &RawSetting) -> Result<(), String> {
        self.check_reference(given)?;
        let RawSetting { key: written, value, .. } = given;
        // An invalid value from a provider or among the security settings may well be a password.
        let is_hidden = security::is_security_key(key) || self.reference(given).is_some();
        // A password may begin and end with a quote.
        if kind != Kind::Secret && is_quoted(value) {
            let shown = if is_hidden { written } else { &format!("{written} = {value}") };
            return Err(format!("{shown}: the quotes are part of the value; remove them"));
        }
        let value = if matches!(kind, Kind::Text | Kind::Secret) { value } else { value.trim() };
        let value = match key {
            "advertised.listeners" => addresses::with_host_name(value),
            "max.connections.per.ip.overrides" => self.valid_overrides(given),
            _ => unimplemented_kafka_keys::translate(key, value),
        };
        self.settings.set(key, &value).map_err(|error| match error {
            PropertyError::Invalid { expected, .. } if is_hidden => {
                format!("{written}: expected {expected}")
            }
            error => error.to_string(),
        })
    }

    /// Classifies a key that is not a node setting: accepted silently, without effect, a warning or
    /// an error.
    fn handle_unknown_key(
        &mut self,
        given: RawSetting,
        nearest: Option<&'static str>,
        is_kafka_source: bool,
    ) {
        self.ignored.push(given.clone());
        let RawSetting { key, value, origin } = given;
        // Many other programs use variables such as KAFKA_PORT, so a removed key in a variable is
        // only a warning.
        let is_variable = matches!(origin, Origin::Variable(_));
        // Without its backslash, the rest of a long secret looks like a line with a key.
        let is_suspect = key_prefix(&key) != key
            || is_kafka_source && !is_variable && (value.is_empty() || !key.contains('.'));
        let (list, text) = match unimplemented_kafka_keys::class(&key) {
            Some(KeyClass::Satisfied | KeyClass::Renamed(_)) => return,
            Some(KeyClass::NoEffect(reason)) => {
                let key = key_prefix(&key).to_owned();
                return self.no_effect.push(NoEffectKey { key, origin, reason });
            }
            Some(
                KeyClass::Unsupported(is_requested, _)
                | KeyClass::UnsupportedSecurity(is_requested, _),
            ) if !is_requested(&value) => return,
            Some(KeyClass::Unsupported(_, what)) => {
                (&mut self.problems, format!("{key} = {:?}: {what}", redact(&value)))
            }
            Some(KeyClass::UnsupportedSecurity(_, what)) => {
                (&mut self.security_problems, format!("{key}: {what}"))
            }
            Some(KeyClass::Replaced(instead)) => {
                let list = if is_variable { &mut self.warnings } else { &mut self.problems };
                (list, format!("{key}: Kafka has removed this setting; set {instead} instead"))
            }
            None => {
                let topic_setting = unimplemented_kafka_keys::explain_topic_setting(&key);
                let nearest = nearest.map(str::to_owned).or_else(|| listener_keys::nearest(&key));
                let is_security = security::is_security_key(&key)
                    || is_kafka_source && nearest.as_deref().is_some_and(security::is_security_key);
                let list = match (&topic_setting, &nearest) {
                    _ if is_security => &mut self.security_problems,
                    (None, None) if is_kafka_source => &mut self.warnings,
                    _ => &mut self.problems,
                };
                let text = match (topic_setting, nearest) {
                    (Some(what), _) => format!("{key:?} is {what}"),
                    (None, Some(nearest)) => {
                        format!("unknown setting {:?}; did you mean {nearest:?}?", key_prefix(&key))
                    }
                    (None, None) if is_suspect => UNQUOTED_KEY.to_owned(),
                    (None, None) if is_kafka_source => {
                        format!("{key:?} is not a Kafka or Tidelog setting")
                    }
                    (None, None) => {
                        format!("unknown setting {key:?}: `tidelog settings` lists all settings")
                    }
                };
                (list, text)
            }
        };
        list.push(Diagnostic { origin, text });
    }

    /// Validates the data directory, listeners and seeds, which the per-setting checks don't cover.
    fn check_dir_and_addresses(&mut self) {
        let broker = &self.settings.broker;
        let mut found: Vec<(&str, String)> = Vec::new();
        let errors = [broker.data_dir().err(), broker.admin().err(), broker.registry().err()];
        let explain = |error: &ConfigError| error.to_string();
        found.extend(errors.iter().flatten().map(|error| (error.key(), explain(error))));
        let absolute = |dir: Option<PathBuf>| std::path::absolute(dir?).ok();
        if let Some((wal, data)) = absolute(broker.wal_dir()).zip(absolute(broker.data_dir().ok()))
            && (wal.starts_with(&data) || data.starts_with(&wal))
        {
            found.push(("wal.dir", "wal.dir and log.dirs must not contain each other".to_owned()));
        }
        if let Err(problems) = Listeners::read(broker) {
            found.extend(problems.into_iter().map(|problem| (problem.key, problem.to_string())));
        }
        let problems = broker.cluster_problems().into_iter();
        found.extend(problems.map(|problem| (problem.key, problem.to_string())));
        found.extend(self.settings.authorizer_problem());
        found.extend(self.settings.memory_problem());
        found.extend(broker.placement_problems());
        let remark = |(key, text)| Diagnostic { origin: self.origin(key).clone(), text };
        let found: Vec<Diagnostic> = found.into_iter().map(remark).collect();
        self.problems.extend(found);
    }
}

/// Returns the start of `text` that can be a key. After a wrong separator, a secret may follow.
pub fn key_prefix(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c));
    &text[..end.unwrap_or(text.len())]
}

/// Returns whether the value of a key, which may be unknown, must not be shown.
pub fn may_be_secret(key: &str) -> bool {
    let property = NodeSettings::property(key);
    property.map_or_else(|| security::is_security_key(key), |it| it.kind == Kind::Secret)
}

/// Returns the value that the last source gives a key, before the sources are merged.
fn last_value<'a>(layers: &'a [Layer], key: &str) -> Option<&'a str> {
    layers.iter().rev().find_map(|layer| {
        let current = layer.given.iter().rfind(|given| given.key == key);
        let renamed = || layer.given.iter().rfind(|given| new_name(given) == Some(key));
        Some(current.or_else(renamed)?.value.as_str())
    })
}

/// Returns whether a value is enclosed in quotes. Only TOML strips quotes; elsewhere they are a
/// mistake.
fn is_quoted(value: &str) -> bool {
    let is_within =
        |quote: char| value.len() > 1 && value.starts_with(quote) && value.ends_with(quote);
    is_within('"') || is_within('\'')
}

/// Returns the current name of a key that Kafka has renamed.
fn new_name(given: &RawSetting) -> Option<&'static str> {
    match unimplemented_kafka_keys::class(&given.key) {
        Some(KeyClass::Renamed(name)) => Some(name),
        _ => None,
    }
}

#[cfg(test)]
mod deployment_tests;
#[cfg(test)]
mod tests;
