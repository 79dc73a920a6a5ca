//! Settings from the environment: `TIDELOG_*`, and `KAFKA_*` as Kafka's container image takes them.
//!
//! A variable is its key in capitals, with `_` for `.`, `__` for `_` and `___` for `-`.

use std::{
    ffi::{OsStr, OsString},
    path::PathBuf,
};

use tidelog_broker::config::NodeSettings;
use tidelog_types::property::{Property, nearest};

use super::{Given, Origin, Remark, kafka_keys};

const OURS: &str = "TIDELOG_";
const KAFKAS: &str = "KAFKA_";
/// Whoever packs Tidelog changes a default with these: any other place to set it wins.
const FALLBACK: &str = "TIDELOG_FALLBACK_";
/// Names the file of settings, as `--config` does.
const CONFIG: &str = "TIDELOG_CONFIG";
/// What others read: the log's levels, the commands for clients, and Tidelog's own scripts and
/// tests, which start nodes.
const NO_SETTINGS: &[&str] = &[
    "TIDELOG_BIN",
    "TIDELOG_BOOTSTRAP_SERVERS",
    "TIDELOG_HISTORIES",
    "TIDELOG_LOG",
    "TIDELOG_REGENERATE",
    "TIDELOG_RULE",
    "TIDELOG_SEED",
    "TIDELOG_SEEDS",
    "TIDELOG_SKIP_MOUNTS",
    "TIDELOG_STEPS",
    "TIDELOG_TRACE",
];
/// Variables of Tidelog's own tests begin so.
const TEST: &str = "TIDELOG_TEST_";
/// What Kafka's image keeps for its scripts, though the names look like settings.
const OF_KAFKAS_SCRIPTS: &[&str] = &[
    "KAFKA_GC_LOG_OPTS",
    "KAFKA_HEAP_OPTS",
    "KAFKA_JMX_HOSTNAME",
    "KAFKA_JMX_OPTS",
    "KAFKA_JVM_PERFORMANCE_OPTS",
    "KAFKA_LOG4J_LOGGERS",
    "KAFKA_LOG4J_OPTS",
    "KAFKA_LOG4J_ROOT_LOGLEVEL",
    "KAFKA_OPTS",
    "KAFKA_TOOLS_LOG4J_LOGLEVEL",
    "KAFKA_VERSION",
];
/// What people call settings after their flags.
const FLAGS: &[(&str, &str)] = &[
    ("admin", "admin.listener"),
    ("advertise", "advertised.listeners"),
    ("data.dir", "log.dirs"),
    ("listen", "listeners"),
];

/// What the environment says about settings.
#[derive(Debug, Default)]
pub struct Environment {
    /// The file of settings.
    pub config: Option<PathBuf>,
    /// Values that any other place changes.
    pub fallbacks: Vec<Given>,
    /// From `KAFKA_*`.
    pub kafkas: Vec<Given>,
    /// From `TIDELOG_*`.
    pub ours: Vec<Given>,
    /// All variables that set nothing, those of other programs too.
    pub ignored: Vec<Given>,
    /// Variables that cannot be meant as they are.
    pub problems: Vec<Remark>,
    /// Variables that are probably a slip.
    pub warnings: Vec<Remark>,
}

/// Finds what is meant for a node among all variables.
pub fn read(variables: impl IntoIterator<Item = (OsString, OsString)>) -> Environment {
    let mut found = Environment::default();
    let mut variables: Vec<(String, OsString)> = variables
        .into_iter()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
        .collect();
    variables.sort();
    for (name, value) in variables {
        if !name.starts_with(OURS) && !name.starts_with(KAFKAS) {
            let (key, value) = (key(&name), value.to_string_lossy().trim().to_owned());
            found.ignored.push(Given { key, value, origin: Origin::Variable(name) });
            continue;
        }
        if name == CONFIG {
            found.config = Some(value.into()).filter(|path: &PathBuf| !path.as_os_str().is_empty());
            continue;
        }
        let is_other = NO_SETTINGS.contains(&&*name) || OF_KAFKAS_SCRIPTS.contains(&&*name);
        if is_other || name.starts_with(TEST) || is_service_link(&name, &value) {
            continue;
        }
        match value.into_string() {
            Ok(value) => found.add(name, value.trim()),
            Err(_) => {
                let text = "not text in UTF-8".to_owned();
                found.problems.push(Remark { origin: Origin::Variable(name), text });
            }
        }
    }
    found
}

impl Environment {
    fn add(&mut self, name: String, value: &str) {
        let origin = Origin::Variable(name.clone());
        let given = |key: String| Given { key, value: value.to_owned(), origin: origin.clone() };
        if let Some(rest) = name.strip_prefix(KAFKAS) {
            let key = key(rest);
            if NodeSettings::property(&key).is_some() || kafka_keys::class(&key).is_some() {
                // Kafka's image listens wherever clients are told to connect.
                if key == "advertised.listeners" {
                    self.fallbacks
                        .push(Given { value: everywhere(value), ..given("listeners".into()) });
                }
                self.kafkas.push(given(key));
                return;
            }
            if let Some(meant) = slip(&key) {
                let text = format!("no setting; did you mean {KAFKAS}{}?", variable(meant));
                self.warnings.push(Remark { origin: origin.clone(), text });
            }
            self.ignored.push(given(key));
            return;
        }
        let (place, rest) = match name.strip_prefix(FALLBACK) {
            Some(rest) => (&mut self.fallbacks, rest),
            None => (&mut self.ours, &name[OURS.len()..]),
        };
        let key = key(rest);
        if NodeSettings::property(&key).is_some() {
            place.push(given(key));
            return;
        }
        let instead = match meant(&key) {
            Some(meant) => format!("did you mean {OURS}{}?", variable(meant)),
            None => "`tidelog settings` prints all that there are".to_owned(),
        };
        let text = format!("no setting; {instead}");
        self.problems.push(Remark { origin, text });
    }
}

/// The key that a variable's name stands for, without what it begins with.
fn key(name: &str) -> String {
    name.to_ascii_lowercase().replace('_', ".").replace("...", "-").replace("..", "_")
}

/// How a key is written in a variable's name.
fn variable(key: &str) -> String {
    key.replace('_', "__").replace('-', "___").replace('.', "_").to_ascii_uppercase()
}

fn meant(key: &str) -> Option<&'static str> {
    let flag = FLAGS.iter().find(|(flag, _)| *flag == key).map(|(_, meant)| *meant);
    let every: Vec<Property> = NodeSettings::properties().copied().collect();
    flag.or_else(|| nearest(key, &every))
}

/// The setting that a variable of Kafka's image was meant for. One word alone, such as in
/// `KAFKA_NODES`, is what other programs have. Another image's names begin with `KAFKA_CFG_`.
fn slip(key: &str) -> Option<&str> {
    let key = key.strip_prefix("cfg.").unwrap_or(key);
    if kafka_keys::class(key).is_some() {
        return Some(key);
    }
    meant(key).filter(|meant| key.contains('.') || !meant.contains('.'))
}

/// Kubernetes tells containers where services are. One called `kafka` makes it set `KAFKA_PORT`.
fn is_service_link(name: &str, value: &OsStr) -> bool {
    let has_number = |rest: &str| rest.starts_with(|c: char| c.is_ascii_digit());
    let is_address = || value.as_encoded_bytes().windows(3).any(|part| part == b"://");
    name.contains("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.split("_PORT_").skip(1).any(has_number)
        || name.ends_with("_PORT") && is_address()
}

/// Addresses of listeners, each on every host.
fn everywhere(listeners: &str) -> String {
    let everywhere = |listener: &str| match (listener.split_once("://"), listener.rsplit_once(':'))
    {
        (Some((name, _)), Some((_, port))) => format!("{name}://:{port}"),
        _ => listener.to_owned(),
    };
    listeners.split(',').map(everywhere).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    fn read_text(variables: &[(&str, &str)]) -> Environment {
        read(variables.iter().map(|(name, value)| (name.into(), value.into())))
    }

    fn shown(given: &[Given]) -> Vec<String> {
        given.iter().map(|given| format!("{}={}", given.key, given.value)).collect()
    }

    #[test]
    fn every_setting_has_a_variable() {
        for property in NodeSettings::properties() {
            let name = format!("{OURS}{}", variable(property.key));
            let found = read_text(&[(&name, " 1 ")]);
            assert_eq!(shown(&found.ours), [format!("{}=1", property.key)], "{name}");
            assert!(!variable(property.key).starts_with("FALLBACK_"), "{name}");
        }
    }

    #[test]
    fn kafkas_variables_are_settings_as_in_its_image_and_others_are_left_alone() {
        let found = read_text(&[
            ("KAFKA_NODE_ID", "7"),
            ("KAFKA_LOG_DIRS", "/tmp/kraft-combined-logs"),
            ("KAFKA_TRANSACTION_STATE_LOG_MIN_ISR", "1"),
            ("KAFKA_HEAP_OPTS", "-Xmx1g"),
            ("KAFKA_LOG4J_ROOT_LOGLEVEL", "INFO"),
            ("KAFKA_HOME", "/opt/kafka"),
            ("KAFKA_BROKERS", "a:9092"),
            ("KAFKA_NODES", "a:9092"),
            ("KAFKA_BOOTSTRAP_SERVERS", "a:9092"),
            ("CLUSTER_ID", "4L6g3nShT-eMCtK--X86sw"),
        ]);
        let expected =
            ["log.dirs=/tmp/kraft-combined-logs", "node.id=7", "transaction.state.log.min.isr=1"];
        assert_eq!(shown(&found.kafkas), expected);
        assert_eq!((found.ours, found.fallbacks), (vec![], vec![]));
        assert_eq!((found.problems, found.warnings), (vec![], vec![]));
    }

    #[test]
    fn what_kubernetes_says_of_a_service_is_no_setting() {
        for service in ["KAFKA", "KAFKA_LOG", "TIDELOG", "TIDELOG_ADMIN"] {
            let names = [
                ("_SERVICE_HOST", "10.0.0.1"),
                ("_SERVICE_PORT", "9092"),
                ("_SERVICE_PORT_CLIENTS", "9092"),
                ("_PORT", "tcp://10.0.0.1:9092"),
                ("_PORT_9092_TCP", "tcp://10.0.0.1:9092"),
                ("_PORT_9092_TCP_PROTO", "tcp"),
                ("_PORT_9092_TCP_PORT", "9092"),
                ("_PORT_9092_TCP_ADDR", "10.0.0.1"),
            ];
            for (name, value) in names {
                let name = format!("{service}{name}");
                let found = read_text(&[(&name, value)]);
                assert_eq!((found.problems, found.warnings), (vec![], vec![]), "{name}");
                assert_eq!((found.kafkas, found.ours), (vec![], vec![]), "{name}");
            }
        }
    }

    #[test]
    fn what_commands_read_from_the_environment_is_no_slip() {
        let mut all = Cli::command();
        all.build(); // else some commands have no flags yet
        let mut commands = vec![all];
        let mut names = Vec::new();
        while let Some(command) = commands.pop() {
            names.extend(
                command.get_arguments().filter_map(|a| a.get_env()?.to_str().map(str::to_owned)),
            );
            commands.extend(command.get_subcommands().cloned());
        }
        assert!(names.iter().any(|name| name == "TIDELOG_BOOTSTRAP_SERVERS"), "{names:?}");
        for name in names {
            assert_eq!(read_text(&[(&name, "localhost:9092")]).problems, [], "{name}");
        }
    }

    #[test]
    fn a_slip_in_our_variables_is_a_problem_and_in_kafkas_a_warning() {
        let found = read_text(&[
            ("KAFKA_CFG_NODE_ID", "1"),
            ("KAFKA_LISTENER", "PLAINTEXT://:9092"),
            ("KAFKA_NUM_PARTITONS", "3"),
            ("TIDELOG_DATA_DIR", "/data"),
            ("TIDELOG_LOG", "debug"),
            ("TIDELOG_NOBODYS", "1"),
            ("TIDELOG_NUM_PARTITONS", "3"),
            ("TIDELOG_PORT", "9092"),
            ("TIDELOG_TEST_FILE_SYSTEM", "held"),
        ]);
        let said = |remarks: &[Remark]| remarks.iter().map(Remark::to_string).collect::<Vec<_>>();
        let expected = [
            "KAFKA_CFG_NODE_ID: no setting; did you mean KAFKA_NODE_ID?",
            "KAFKA_LISTENER: no setting; did you mean KAFKA_LISTENERS?",
            "KAFKA_NUM_PARTITONS: no setting; did you mean KAFKA_NUM_PARTITIONS?",
        ];
        assert_eq!(said(&found.warnings), expected);
        let expected = [
            "TIDELOG_DATA_DIR: no setting; did you mean TIDELOG_LOG_DIRS?",
            "TIDELOG_NOBODYS: no setting; `tidelog settings` prints all that there are",
            "TIDELOG_NUM_PARTITONS: no setting; did you mean TIDELOG_NUM_PARTITIONS?",
            "TIDELOG_PORT: no setting; `tidelog settings` prints all that there are",
        ];
        assert_eq!(said(&found.problems), expected);
    }

    #[test]
    fn a_node_listens_wherever_kafkas_variable_tells_clients_to_connect() {
        for (advertised, listeners) in [
            ("PLAINTEXT://localhost:29092", "PLAINTEXT://:29092"),
            ("A://broker:19092,B://[::1]:9092", "A://:19092,B://:9092"),
        ] {
            let found = read_text(&[("KAFKA_ADVERTISED_LISTENERS", advertised)]);
            assert_eq!(shown(&found.fallbacks), [format!("listeners={listeners}")]);
            assert_eq!(shown(&found.kafkas), [format!("advertised.listeners={advertised}")]);
        }
    }
}
