//! What a node is told about its settings: by files, the environment and flags.
//!
//! Every problem is found, not only the first. Only the value that counts is judged: what a later
//! place changes need not have been right.

mod alone;
mod environment;
mod file;
mod kafka_keys;
mod properties;
pub mod report;
pub mod text;
mod toml;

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
use tidelog_journal::env::std::StdFileSystem;
use tidelog_types::property::PropertyError;

use self::{file::Format, kafka_keys::Class};
use crate::{cli::ServeArgs, data_dir::identity::Identity, runtime::claim::refuse_others};

/// Where a value was set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Origin {
    /// Nowhere.
    Default,
    /// In a file.
    File {
        /// As it was named.
        path: PathBuf,
        /// From 1; 0 stands for the whole file.
        line: usize,
    },
    /// In the environment.
    Variable(String),
    /// On the command line.
    Flag(&'static str),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => write!(f, "default"),
            Origin::File { path, line: 0 } => write!(f, "{}", path.display()),
            Origin::File { path, line } => write!(f, "{}:{line}", path.display()),
            Origin::Variable(name) => write!(f, "{name}"),
            Origin::Flag(flag) => write!(f, "{flag}"),
        }
    }
}

/// A value that somebody set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Given {
    /// The setting, or what somebody takes for one.
    pub key: String,
    /// As text.
    pub value: String,
    /// By whom.
    pub origin: Origin,
}

/// Something about a setting that somebody should know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remark {
    /// Where it was set.
    pub origin: Origin,
    /// What there is to know.
    pub text: String,
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.origin, self.text)
    }
}

/// A key that changes nothing here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Idle {
    /// As written.
    pub key: String,
    /// Where.
    pub origin: Origin,
    /// Why.
    pub reason: &'static str,
}

/// A node's settings, and all that there is to say about them.
#[derive(Debug, Default)]
pub struct Loaded {
    /// Complete where there are no problems.
    pub settings: NodeSettings,
    /// Where settings were set, by key.
    origins: BTreeMap<String, Origin>,
    /// Why a node cannot start with them.
    pub problems: Vec<Remark>,
    /// What may not be as whoever set them thinks.
    pub warnings: Vec<Remark>,
    /// Keys of Kafka's without effect.
    pub idle: Vec<Idle>,
    /// Keys and variables that set nothing.
    ignored: Vec<Given>,
    /// Ignored settings that name other nodes. They stop the start on a new directory.
    cluster_signs: Vec<Remark>,
}

/// Everything that one place says, and whose rules it follows.
struct Layer {
    given: Vec<Given>,
    /// Kafka passes over keys that it does not know.
    is_kafkas: bool,
}

/// The value of a key that no later one changes.
struct Counting {
    /// In the order in which values were found.
    place: usize,
    is_kafkas: bool,
    given: Given,
}

impl Loaded {
    /// Reads the file, the environment of this process and the flags.
    pub fn read(args: &ServeArgs) -> Loaded {
        Loaded::read_with(args, env::vars_os())
    }

    fn read_with(
        args: &ServeArgs,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Loaded {
        let mut loaded = Loaded::default();
        let environment = environment::read(variables);
        let path = args.config.clone().or(environment.config);
        let file = path.and_then(|path| loaded.read_file(&path));
        let flags = args.given(&mut loaded.problems);
        loaded.problems.extend(environment.problems);
        loaded.warnings.extend(environment.warnings);
        loaded.ignored = environment.ignored;
        let ours = |given| Layer { given, is_kafkas: false };
        let mut layers = vec![ours(environment.fallbacks)];
        layers.extend(file);
        layers.push(Layer { given: environment.kafkas, is_kafkas: true });
        layers.extend([ours(environment.ours), ours(flags)]);
        loaded.settle(layers);
        loaded.check_places();
        loaded.note_risks();
        loaded.note_cluster_signs();
        loaded.problems.sort_by(|one, other| one.origin.cmp(&other.origin));
        loaded
    }

    /// Where a setting's value was set.
    pub fn origin(&self, key: &str) -> &Origin {
        self.origins.get(key).unwrap_or(&Origin::Default)
    }

    /// Refuses a directory that holds what is not a node's, and a new one if the node would run
    /// alone by mistake. A directory in use starts with a warning: its clients depend on it.
    pub fn check_directory(&mut self) {
        let Ok(dir) = self.settings.broker.data_dir() else { return };
        match Identity::exists(&StdFileSystem, &dir) {
            true => self.warnings.append(&mut self.cluster_signs),
            false => self.problems.append(&mut self.cluster_signs),
        }
        if let Err(error) = refuse_others(&StdFileSystem, &dir) {
            let origin = self.origin("log.dirs").clone();
            self.problems.push(Remark { origin, text: error.to_string() });
        }
    }

    fn read_file(&mut self, path: &Path) -> Option<Layer> {
        let origin = |line| Origin::File { path: path.to_owned(), line };
        let file = match file::read(path) {
            Ok(file) => file,
            Err(text) => {
                self.problems.push(Remark { origin: origin(0), text });
                return None;
            }
        };
        let mistakes = file.mistakes.into_iter();
        self.problems.extend(mistakes.map(|m| Remark { origin: origin(m.line), text: m.what }));
        if file.is_empty {
            self.warnings.push(Remark { origin: origin(0), text: "empty".to_owned() });
        }
        let given = file.entries.into_iter();
        let given = given.map(|e| Given { key: e.key, value: e.value, origin: origin(e.line) });
        Some(Layer { given: given.collect(), is_kafkas: file.format == Format::Properties })
    }

    /// Values that a node starts with and that few people want.
    fn note_risks(&mut self) {
        let broker = &self.settings.broker;
        let everywhere = broker.open_to_all().map(|ListenerConfig { name, address, .. }| {
            let port = address.port;
            format!(
                "{name} listens on every address: whoever reaches port {port} can speak to this \
                 node as other nodes do; name one address, as in {name}://10.0.0.1:{port}"
            )
        });
        let factor = broker.default_replication_factor;
        let factor = (factor > 1 && broker.is_alone()).then(|| {
            format!(
                "default.replication.factor = {factor}: there is one node, so a topic whose \
                 creator names no replication factor cannot be created; set it to 1, or list all \
                 nodes in cluster.seeds"
            )
        });
        let durability = (self.settings.broker.wal_durability == "page-cache").then(|| {
            "wal.durability = page-cache: a power loss takes acknowledged records".to_owned()
        });
        for (key, text) in [
            ("default.replication.factor", factor),
            ("wal.durability", durability),
            ("listeners", everywhere),
        ] {
            let remark = |text| Remark { origin: self.origin(key).clone(), text };
            self.warnings.extend(text.map(remark));
        }
    }

    /// Finds the value of each key that counts, and judges it.
    fn settle(&mut self, layers: Vec<Layer>) {
        let mut counting: BTreeMap<String, Counting> = BTreeMap::new();
        let mut place = 0;
        for Layer { given, is_kafkas } in layers {
            let mut of_layer: BTreeSet<String> = BTreeSet::new();
            // A new name beside the old one counts more, as in Kafka.
            let given = given.into_iter().filter(|g| !kafka_keys::says_nothing(&g.key, &g.value));
            let (old, new): (Vec<_>, Vec<_>) = given.partition(|given| new_name(given).is_some());
            for given in old.into_iter().chain(new) {
                let key = new_name(&given).unwrap_or(&given.key).to_owned();
                place += 1;
                let is_again = !of_layer.insert(key.clone());
                let found = Counting { place, is_kafkas, given: given.clone() };
                match counting.insert(key.clone(), found) {
                    Some(earlier) if is_again && key == kafka_keys::SEEDS => {
                        self.refuse_other_seeds(&earlier.given, &given);
                    }
                    Some(earlier) if is_again => self.note_repetition(&earlier.given, &given),
                    Some(earlier) if key == "log.dirs" => {
                        self.note_other_directory(&earlier.given, &given);
                    }
                    Some(_) | None => {}
                }
            }
        }
        let mut counting: Vec<(String, Counting)> = counting.into_iter().collect();
        counting.sort_by_key(|(_, found)| found.place);
        for (key, Counting { is_kafkas, given, .. }) in counting {
            self.judge(key, given, is_kafkas);
        }
    }

    /// Flags may be repeated; in a file nobody sees the second value.
    fn note_repetition(&mut self, earlier: &Given, given: &Given) {
        let Origin::File { line, .. } = &earlier.origin else { return };
        if earlier.value == given.value {
            return;
        }
        let (key, origin) = (&given.key, given.origin.clone());
        let text = format!("{key} counts here, not {} in line {line}", earlier.key);
        self.warnings.push(Remark { origin, text });
    }

    /// A node that looks for the wrong cluster waits for ever, or joins it.
    fn refuse_other_seeds(&mut self, earlier: &Given, given: &Given) {
        if matches!(given.origin, Origin::Flag(_))
            || kafka_keys::names_same_nodes(&earlier.value, &given.value)
        {
            return;
        }
        let text = format!(
            "{} = {:?} and {} = {:?} ({}) name different nodes: remove one of them",
            given.key, given.value, earlier.key, earlier.value, earlier.origin
        );
        self.problems.push(Remark { origin: given.origin.clone(), text });
    }

    /// A variable that was left over would open another directory, and all topics would seem gone.
    fn note_other_directory(&mut self, earlier: &Given, given: &Given) {
        let (Origin::File { .. }, Origin::Variable(_)) = (&earlier.origin, &given.origin) else {
            return;
        };
        if earlier.value != given.value {
            let (dir, unused, origin) = (&given.value, &earlier.value, given.origin.clone());
            let text = format!("data is in {dir}, not in {unused} as {} says", earlier.origin);
            self.warnings.push(Remark { origin, text });
        }
    }

    fn judge(&mut self, key: String, given: Given, is_kafkas: bool) {
        let Given { key: written, value, origin } = &given;
        let text = if NodeSettings::property(&key).is_some() && is_quoted(value) {
            format!("{written} = {value}: the quotes are part of the value; remove them")
        } else {
            match self.settings.set(&key, &kafka_keys::translate(&key, value)) {
                Ok(()) => {
                    self.origins.insert(key, given.origin);
                    return;
                }
                Err(PropertyError::Unknown { nearest, .. }) => {
                    return self.judge_unknown(given, nearest, is_kafkas);
                }
                Err(error) => error.to_string(),
            }
        };
        self.problems.push(Remark { origin: origin.clone(), text });
    }

    /// Judges a key that is no setting of a node.
    fn judge_unknown(&mut self, given: Given, nearest: Option<&'static str>, is_kafkas: bool) {
        self.ignored.push(given.clone());
        let Given { key, value, origin } = given;
        // Many programs read variables such as KAFKA_PORT, and know no node.
        let is_variable = matches!(origin, Origin::Variable(_));
        let (is_problem, text) = match kafka_keys::class(&key) {
            Some(Class::Met | Class::Renamed(_)) => return,
            Some(Class::NoEffect(reason)) => return self.idle.push(Idle { key, origin, reason }),
            Some(Class::Missing(asks, _)) if !asks(&value) => return,
            Some(Class::Missing(_, what)) => (true, format!("{key} = {value:?}: {what}")),
            Some(Class::Replaced(instead)) => {
                (!is_variable, format!("{key}: Kafka has given it up; set {instead} instead"))
            }
            None => match (kafka_keys::explain_topic_setting(&key), nearest) {
                (Some(what), _) => (true, format!("{key:?} is {what}")),
                (None, None) if is_kafkas => {
                    (false, format!("{key:?} is no setting of Kafka's or Tidelog's"))
                }
                (None, None) => {
                    let every = "`tidelog settings` prints all that there are";
                    (true, format!("unknown setting {key:?}: {every}"))
                }
                (None, nearest) => (true, PropertyError::Unknown { key, nearest }.to_string()),
            },
        };
        let remarks = if is_problem { &mut self.problems } else { &mut self.warnings };
        remarks.push(Remark { origin, text });
    }

    /// Where data lies and where clients connect: more than a table of settings can check.
    fn check_places(&mut self) {
        let broker = &self.settings.broker;
        let mut found: Vec<(&str, String)> = Vec::new();
        let places = [broker.data_dir().err(), broker.admin().err()];
        let explain = |error: &ConfigError| error.to_string();
        found.extend(places.iter().flatten().map(|error| (error.key(), explain(error))));
        if let Err(problems) = Listeners::read(broker) {
            found.extend(problems.into_iter().map(|problem| (problem.key, problem.to_string())));
        }
        let problems = broker.cluster_problems().into_iter();
        found.extend(problems.map(|problem| (problem.key, problem.to_string())));
        let remark = |(key, text)| Remark { origin: self.origin(key).clone(), text };
        let found: Vec<Remark> = found.into_iter().map(remark).collect();
        self.problems.extend(found);
    }
}

/// Only TOML takes quotes for its own; in other places they are there by mistake.
fn is_quoted(value: &str) -> bool {
    let is_within =
        |quote: char| value.len() > 1 && value.starts_with(quote) && value.ends_with(quote);
    is_within('"') || is_within('\'')
}

/// What a key that Kafka has renamed is called now.
fn new_name(given: &Given) -> Option<&'static str> {
    match kafka_keys::class(&given.key) {
        Some(Class::Renamed(name)) => Some(name),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
