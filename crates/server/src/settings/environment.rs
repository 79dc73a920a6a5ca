//! Reads settings from the environment: `TIDELOG_*`, and `KAFKA_*` as in Kafka's container image.
//!
//! A variable is its key in capitals, with `_` for `.`, `__` for `_` and `___` for `-`.

use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
};

use tidelog_broker::config::{NodeSettings, listener_settings::LISTENER_PREFIX};
use tidelog_security::{config_providers::PROVIDERS_KEY, tls::TlsSettings};
use tidelog_types::{
    Secret,
    setting_definition::{Property, nearest},
};

use super::{
    Diagnostic, Origin, RawSetting, bitnami, container_volumes::KAFKA_DIRS, file, security,
    unimplemented_kafka_keys,
};

const TIDELOG_PREFIX: &str = "TIDELOG_";
const KAFKA_PREFIX: &str = "KAFKA_";
/// The prefix with which packagers change a default. Every other source overrides these variables.
const FALLBACK: &str = "TIDELOG_FALLBACK_";
/// Names the file of settings, as `--config` does.
const CONFIG: &str = "TIDELOG_CONFIG";
/// Set by the image, so that the default listener has every address. A fallback for `listeners`
/// would also replace the protocol of `--secure`, and the ports of `KAFKA_ADVERTISED_LISTENERS`.
const LISTENS_EVERYWHERE: &str = "TIDELOG_IMAGE_LISTENS_EVERYWHERE";
/// `TIDELOG_*` variables that are not node settings: they belong to logging, the client commands,
/// and the scripts and tests that start nodes.
const NON_SETTING_VARIABLES: &[&str] = &[
    "TIDELOG_BIN",
    "TIDELOG_BOOTSTRAP_SERVERS",
    "TIDELOG_COMMAND_CONFIG",
    "TIDELOG_DEV_BIND",
    "TIDELOG_HISTORIES",
    "TIDELOG_IMAGE_NODE_FILE",
    "TIDELOG_LOG",
    "TIDELOG_PROFILE",
    "TIDELOG_REGENERATE",
    "TIDELOG_RULE",
    "TIDELOG_SCHEMA_REGISTRY",
    "TIDELOG_SEED",
    "TIDELOG_SEEDS",
    "TIDELOG_SKIP_MOUNTS",
    "TIDELOG_STEPS",
    "TIDELOG_TRACE",
];
/// The prefix of variables for Tidelog's own tests.
const TEST: &str = "TIDELOG_TEST_";
/// Variables that Kafka's image uses in its scripts, although they look like settings.
const KAFKA_SCRIPT_VARIABLES: &[&str] = &[
    "KAFKA_GC_LOG_OPTS",
    "KAFKA_HEAP_OPTS",
    "KAFKA_JMX_HOSTNAME",
    "KAFKA_JMX_OPTS",
    "KAFKA_JVM_PERFORMANCE_OPTS",
    "KAFKA_LOG4J_LOGGERS",
    "KAFKA_LOG4J_OPTS",
    "KAFKA_LOG4J_ROOT_LOGLEVEL",
    "KAFKA_TOOLS_LOG4J_LOGLEVEL",
    "KAFKA_VERSION",
];
const CREATE_TOPICS: &str = "Tidelog doesn't read this variable; create the topics with `tidelog \
    topic create`. Otherwise a client's first request creates them, with the default settings";
/// Java's options in Kafka's scripts.
pub const JAVA_OPTIONS: &str = "KAFKA_OPTS";
const KEPT_BACKSLASH: &str = "the value has a single backslash, which Tidelog keeps, although \
    Kafka's image reads it as an escape; write \\\\ for a backslash";
/// The directory in which Kafka's image expects the files of [`FILE_VARIABLES`].
const SECRETS_DIR: &str = "/etc/kafka/secrets";
/// The keys under which Kafka's image takes a file's name, each with the setting that results. A
/// location becomes the file's path, and a password its content.
const FILE_VARIABLES: [(&str, &str); 5] = [
    ("ssl.key.credentials", "ssl.key.password"),
    ("ssl.keystore.credentials", "ssl.keystore.password"),
    ("ssl.keystore.filename", "ssl.keystore.location"),
    ("ssl.truststore.credentials", "ssl.truststore.password"),
    ("ssl.truststore.filename", "ssl.truststore.location"),
];
/// Flag names that users mistake for keys, each with the real key.
const FLAGS: &[(&str, &str)] = &[
    ("admin", "admin.listener"),
    ("advertise", "advertised.listeners"),
    ("data.dir", "log.dirs"),
    ("listen", "listeners"),
    ("registry", "registry.listener"),
];

/// The settings found in the environment.
#[derive(Debug, Default)]
pub struct Environment {
    /// The configuration file that `TIDELOG_CONFIG` names.
    pub config: Option<PathBuf>,
    /// In the container image: the data directories of Kafka's images.
    pub kafka_dirs: Option<String>,
    /// Whether the container image asks for a default listener on every address.
    pub listens_everywhere: bool,
    /// The JAAS file that `KAFKA_OPTS` names.
    pub jaas_file: Option<PathBuf>,
    /// The truststore that `KAFKA_OPTS` names.
    pub truststore: Option<TlsSettings>,
    /// The variables with which Strimzi's OAuth handler would override its JAAS options.
    pub strimzi_overrides: Vec<String>,
    /// Defaults that every other source overrides.
    pub fallbacks: Vec<RawSetting>,
    /// Settings from `KAFKA_CFG_*` variables.
    pub bitnami_vars: Vec<RawSetting>,
    /// Settings from other `KAFKA_*` variables.
    pub kafka_vars: Vec<RawSetting>,
    /// Settings from `TIDELOG_*` variables.
    pub tidelog_vars: Vec<RawSetting>,
    /// All variables that set nothing, those of other programs too.
    pub ignored: Vec<RawSetting>,
    /// Errors for invalid variables.
    pub problems: Vec<Diagnostic>,
    /// Errors that only stop a node with security settings.
    pub security_problems: Vec<Diagnostic>,
    /// Warnings for variables that are probably misspelled.
    pub warnings: Vec<Diagnostic>,
}

/// Extracts a node's settings from all environment variables.
pub fn read(variables: impl IntoIterator<Item = (OsString, OsString)>) -> Environment {
    let mut found = Environment::default();
    let mut variables: Vec<(String, OsString)> = variables
        .into_iter()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
        .collect();
    // A default that follows from a variable of Kafka's comes later, and so overrides Bitnami's.
    variables.sort_by_cached_key(|(name, _)| (!name.starts_with(bitnami::PREFIX), name.clone()));
    for (name, value) in variables {
        if overrides_strimzi(&name, &value) {
            found.strimzi_overrides.push(name.clone());
        }
        if !name.starts_with(TIDELOG_PREFIX) && !name.starts_with(KAFKA_PREFIX) {
            let (key, value) = (key(&name), value.to_string_lossy().trim().to_owned());
            found.ignored.push(RawSetting { key, value, origin: Origin::Variable(name) });
            continue;
        }
        if name == CONFIG {
            found.config = Some(value.into()).filter(|path: &PathBuf| !path.as_os_str().is_empty());
            continue;
        }
        if name == KAFKA_DIRS {
            found.kafka_dirs = value.into_string().ok();
            continue;
        }
        if name == LISTENS_EVERYWHERE {
            found.listens_everywhere = value == "true";
            continue;
        }
        if name == JAVA_OPTIONS {
            found.read_java_options(&value.to_string_lossy());
            continue;
        }
        let is_other =
            NON_SETTING_VARIABLES.contains(&&*name) || KAFKA_SCRIPT_VARIABLES.contains(&&*name);
        if is_other || name.starts_with(TEST) || is_service_link(&name, &value) {
            continue;
        }
        match value.into_string() {
            Ok(value) => found.add(name, &value),
            Err(_) => {
                let text = "not valid UTF-8".to_owned();
                found.problems.push(Diagnostic { origin: Origin::Variable(name), text });
            }
        }
    }
    found.resolve_file_variables();
    found
}

/// Java's system properties can come from several variables.
fn overrides_strimzi(name: &str, value: &OsStr) -> bool {
    let is_option = name.starts_with("OAUTH_") || name.starts_with("oauth.");
    (is_option && !is_service_link(name, value)) || value.to_string_lossy().contains("-Doauth.")
}

impl Environment {
    fn read_java_options(&mut self, options: &str) {
        const QUOTES: [char; 2] = ['"', '\''];
        // If a system property is repeated, the last one counts.
        let property = |name: &str| {
            let prefix = format!("-D{name}=");
            let mut words = options.split_whitespace().rev().map(|it| it.trim_matches(QUOTES));
            Some(words.find_map(|word| word.strip_prefix(&prefix))?.trim_matches(QUOTES))
        };
        // The path may follow `==`.
        self.jaas_file = property("java.security.auth.login.config").map(|path| {
            path.replace(QUOTES, "").trim_start_matches('=').trim_start_matches("file:").into()
        });
        let password = property("javax.net.ssl.trustStorePassword").unwrap_or_default();
        self.truststore = property("javax.net.ssl.trustStore").map(|path| TlsSettings {
            truststore_location: path.to_owned(),
            truststore_password: Secret::new(password),
            ..TlsSettings::default()
        });
    }

    /// Replaces the variables of [`FILE_VARIABLES`] with the settings that they stand for.
    fn resolve_file_variables(&mut self) {
        // Only then does Kafka's image let them override the settings' own variables.
        let has_priority = (self.kafka_vars.iter())
            .any(|given| given.key == "advertised.listeners" && given.value.contains("SSL://"));
        for (name, key) in FILE_VARIABLES {
            let named = self.kafka_vars.extract_if(.., |given| given.key == name).next();
            let Some(RawSetting { value, origin, .. }) = named else { continue };
            let is_overridden = !has_priority && self.kafka_vars.iter().any(|it| it.key == key);
            if value.is_empty() || is_overridden {
                continue;
            }
            let path = Path::new(SECRETS_DIR).join(value);
            // The error omits the path: the variable is often set to the password by mistake.
            let value = match key.ends_with(".password") {
                true => file::read_text(&path).ok().map(|text| text.trim().to_owned()),
                false => Some(path.display().to_string()),
            };
            match value {
                Some(value) => self.kafka_vars.push(RawSetting { key: key.into(), value, origin }),
                None => {
                    let text = format!(
                        "expected the name of a readable file in {SECRETS_DIR} that holds the \
                         password; or set {KAFKA_PREFIX}{} to the password itself",
                        variable(key)
                    );
                    self.security_problems.push(Diagnostic { origin, text });
                }
            }
        }
    }

    fn add(&mut self, name: String, value: &str) {
        let origin = Origin::Variable(name.clone());
        let (value, keeps_backslash) = match name.starts_with(KAFKA_PREFIX) {
            true => unescape(value),
            false => (value.to_owned(), false),
        };
        let value = value.trim();
        let given =
            |key: String| RawSetting { key, value: value.to_owned(), origin: origin.clone() };
        let prefix = if name.starts_with(bitnami::PREFIX) { bitnami::PREFIX } else { KAFKA_PREFIX };
        if let Some(rest) = name.strip_prefix(prefix) {
            let key = key(rest);
            if NodeSettings::property(&key).is_some()
                || unimplemented_kafka_keys::class(&key).is_some()
                || security::is_security_key(&key)
            {
                // As in Kafka's image, `listeners` defaults to the advertised ports on all
                // interfaces.
                if key == "advertised.listeners" {
                    self.fallbacks.push(RawSetting {
                        value: on_all_interfaces(value),
                        ..given("listeners".into())
                    });
                }
                // In PEM text, `\n` becomes a line break later.
                if keeps_backslash && !value.starts_with("-----BEGIN ") {
                    let text = KEPT_BACKSLASH.to_owned();
                    self.warnings.push(Diagnostic { origin: origin.clone(), text });
                }
                match prefix {
                    KAFKA_PREFIX => self.kafka_vars.push(given(key)),
                    _ => self.bitnami_vars.push(given(key)),
                }
                return;
            }
            self.report_unknown(prefix, &given(key.clone()));
            self.ignored.push(given(key));
            return;
        }
        let (target, rest) = match name.strip_prefix(FALLBACK) {
            Some(rest) => (&mut self.fallbacks, rest),
            None => (&mut self.tidelog_vars, &name[TIDELOG_PREFIX.len()..]),
        };
        let key = key(rest);
        if NodeSettings::property(&key).is_some()
            || key.starts_with(LISTENER_PREFIX)
            || key.starts_with(PROVIDERS_KEY)
        {
            target.push(given(key));
            return;
        }
        let instead = match suggest_key(&key) {
            Some(meant) => format!("did you mean {TIDELOG_PREFIX}{}?", variable(meant)),
            None => "`tidelog settings` lists all settings".to_owned(),
        };
        let text = format!("unknown setting; {instead}");
        self.problems.push(Diagnostic { origin, text });
    }

    /// Reports a variable of Kafka's images that is no setting, if the user expects an effect.
    fn report_unknown(&mut self, prefix: &str, RawSetting { key, value, origin }: &RawSetting) {
        if key == "create.topics" && !value.is_empty() {
            let text = CREATE_TOPICS.to_owned();
            self.warnings.push(Diagnostic { origin: origin.clone(), text });
        } else if let Some(meant) = suggest_kafka_key(key) {
            let text = format!("unknown setting; did you mean {prefix}{}?", variable(meant));
            let is_security = security::is_security_key(meant) || meant == security::AUTHORIZER;
            let list = if is_security { &mut self.security_problems } else { &mut self.warnings };
            list.push(Diagnostic { origin: origin.clone(), text });
        }
    }
}

/// Resolves continued lines, `\\` and `\"`, because Kafka's image writes its variables into a
/// properties file. Also returns whether the value has other backslashes. Those stay, so that
/// `\w` in a mapping rule keeps its meaning.
fn unescape(mut rest: &str) -> (String, bool) {
    let (mut value, mut keeps_backslash) = (String::new(), false);
    while let Some((before, after)) = rest.split_once('\\') {
        value.push_str(before);
        rest = if let Some(line) = after.strip_prefix("\r\n").or(after.strip_prefix('\n')) {
            line.trim_start_matches([' ', '\t'])
        } else if after.starts_with(['\\', '"']) {
            value.push_str(&after[..1]);
            &after[1..]
        } else {
            value.push('\\');
            keeps_backslash = true;
            after
        };
    }
    (value + rest, keeps_backslash)
}

/// Converts a variable's name, without its prefix, to a key.
fn key(name: &str) -> String {
    name.to_ascii_lowercase().replace('_', ".").replace("...", "-").replace("..", "_")
}

/// Converts a key to a variable's name, without a prefix.
fn variable(key: &str) -> String {
    key.replace('_', "__").replace('-', "___").replace('.', "_").to_ascii_uppercase()
}

fn suggest_key(key: &str) -> Option<&'static str> {
    let flag = FLAGS.iter().find(|(flag, _)| *flag == key).map(|(_, meant)| *meant);
    let every: Vec<Property> = NodeSettings::properties().copied().collect();
    flag.or_else(|| nearest(key, &every))
}

/// Returns the key that a misspelled `KAFKA_*` variable probably means. One-word names such as
/// `KAFKA_NODES` usually belong to other programs.
fn suggest_kafka_key(key: &str) -> Option<&str> {
    suggest_key(key).filter(|meant| key.contains('.') || !meant.contains('.'))
}

/// Returns whether a variable is a Kubernetes service link. A service named `kafka` makes
/// Kubernetes set `KAFKA_PORT`.
fn is_service_link(name: &str, value: &OsStr) -> bool {
    let has_number = |rest: &str| rest.starts_with(|c: char| c.is_ascii_digit());
    let is_address = || value.as_encoded_bytes().windows(3).any(|part| part == b"://");
    name.contains("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.split("_PORT_").skip(1).any(has_number)
        || name.ends_with("_PORT") && is_address()
}

/// Removes the host from each listener, so that it binds all interfaces.
pub fn on_all_interfaces(listeners: &str) -> String {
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

    fn shown(given: &[RawSetting]) -> Vec<String> {
        given.iter().map(|given| format!("{}={}", given.key, given.value)).collect()
    }

    #[test]
    fn every_setting_has_a_variable() {
        for property in NodeSettings::properties() {
            let name = format!("{TIDELOG_PREFIX}{}", variable(property.key));
            let found = read_text(&[(&name, " 1 ")]);
            assert_eq!(shown(&found.tidelog_vars), [format!("{}=1", property.key)], "{name}");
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
        assert_eq!(shown(&found.kafka_vars), expected);
        assert_eq!((found.tidelog_vars, found.fallbacks), (vec![], vec![]));
        assert_eq!((found.problems, found.warnings), (vec![], vec![]));
    }

    #[test]
    fn kubernetes_service_links_are_ignored() {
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
                assert_eq!((found.kafka_vars, found.tidelog_vars), (vec![], vec![]), "{name}");
            }
        }
    }

    #[test]
    fn variables_of_client_commands_are_not_reported_as_typos() {
        let mut all = Cli::command();
        all.build(); // adds the flags of lazily built commands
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
    fn a_typo_is_an_error_in_tidelog_variables_and_a_warning_in_kafka_variables() {
        let found = read_text(&[
            ("KAFKA_CFG_NOD_ID", "1"),
            ("KAFKA_CREATE_TOPICS", "orders:1:1"),
            ("KAFKA_LISTENER", "PLAINTEXT://:9092"),
            ("KAFKA_NUM_PARTITONS", "3"),
            ("TIDELOG_DATA_DIR", "/data"),
            ("TIDELOG_LOG", "debug"),
            ("TIDELOG_NOBODYS", "1"),
            ("TIDELOG_NUM_PARTITONS", "3"),
            ("TIDELOG_PORT", "9092"),
            ("TIDELOG_TEST_FILE_SYSTEM", "power-loss"),
        ]);
        let said =
            |remarks: &[Diagnostic]| remarks.iter().map(Diagnostic::to_string).collect::<Vec<_>>();
        let expected = [
            "KAFKA_CFG_NOD_ID: unknown setting; did you mean KAFKA_CFG_NODE_ID?",
            &format!("KAFKA_CREATE_TOPICS: {CREATE_TOPICS}"),
            "KAFKA_LISTENER: unknown setting; did you mean KAFKA_LISTENERS?",
            "KAFKA_NUM_PARTITONS: unknown setting; did you mean KAFKA_NUM_PARTITIONS?",
        ];
        assert_eq!(said(&found.warnings), expected);
        let expected = [
            "TIDELOG_DATA_DIR: unknown setting; did you mean TIDELOG_LOG_DIRS?",
            "TIDELOG_NOBODYS: unknown setting; `tidelog settings` lists all settings",
            "TIDELOG_NUM_PARTITONS: unknown setting; did you mean TIDELOG_NUM_PARTITIONS?",
            "TIDELOG_PORT: unknown setting; `tidelog settings` lists all settings",
        ];
        assert_eq!(said(&found.problems), expected);
    }

    #[test]
    fn listeners_default_to_the_ports_of_kafka_advertised_listeners() {
        for (advertised, listeners) in [
            ("PLAINTEXT://localhost:29092", "PLAINTEXT://:29092"),
            ("A://broker:19092,B://[::1]:9092", "A://:19092,B://:9092"),
        ] {
            let found = read_text(&[("KAFKA_ADVERTISED_LISTENERS", advertised)]);
            assert_eq!(shown(&found.fallbacks), [format!("listeners={listeners}")]);
            assert_eq!(shown(&found.kafka_vars), [format!("advertised.listeners={advertised}")]);
        }
    }
}
