//! Decides which of Bitnami's `KAFKA_CFG_*` variables apply to a data directory.
//!
//! Earlier releases ignored them all. A node that has data from then must still start with it, so
//! a variable may not change its directory, its id, or whether it is standalone.

use std::{ffi::OsString, fs::File, net::TcpListener, path::Path};

use tidelog_broker::config::{listeners::Listeners, topic_defaults::broker_synonyms};
use tidelog_journal::env::os_file_system::StdFileSystem;
use tidelog_types::topic_settings::TopicSettings;

use super::{Diagnostic, Layer, LoadedSettings, Origin, RawSetting};
use crate::{cli::ServeArgs, data_dir::identity::Identity};

/// The start of the variables' names.
pub const PREFIX: &str = "KAFKA_CFG_";
/// The file in a data directory whose node has started without ignoring them all. A mistake in them
/// is then an error, because ignoring them could open a secure node or shorten its retention.
const BITNAMI_APPLIED_FILE: &str = ".kafka-cfg";
/// The variables that say which node this is, without the prefix.
const IDENTIFYING: [&str; 8] = [
    "BROKER_ID",
    "CLUSTER_SEEDS",
    "CONTROLLER_QUORUM_BOOTSTRAP_SERVERS",
    "CONTROLLER_QUORUM_VOTERS",
    "LOG_DIR",
    "LOG_DIRS",
    "NODE_ID",
    "PROCESS_ROLES",
];

/// Returns the variables that go below the `others`. Earlier releases ignored them, so none may
/// replace what those set, not even as a synonym in a smaller unit, which Kafka prefers.
pub(super) fn layer(mut given: Vec<RawSetting>, others: &[Layer]) -> Layer {
    let is_set = |key: &str| others.iter().flat_map(|it| &it.given).any(|it| it.key == key);
    for synonyms in TopicSettings::PROPERTIES.iter().map(|topic| broker_synonyms(topic.key)) {
        if synonyms.iter().any(|synonym| is_set(synonym.key)) {
            given.retain(|it| synonyms.iter().all(|synonym| synonym.key != it.key));
        }
    }
    Layer { given, is_kafka_source: true }
}

impl LoadedSettings {
    /// Loads the settings with as many of Bitnami's variables as the node's data allows.
    pub(super) fn read_with(
        args: &ServeArgs,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> LoadedSettings {
        let variables = Vec::from_iter(variables);
        let names = variables.iter().filter_map(|(name, _)| name.to_str());
        let names = Vec::from_iter(names.filter(|name| name.starts_with(PREFIX)));
        let load_without = |unread: &[&str], why: &str| {
            let read = variables.iter().filter(|(name, _)| !unread.iter().any(|it| name == it));
            let mut loaded = LoadedSettings::load(args, read.cloned().collect());
            loaded.ignores_bitnami = !names.is_empty() && unread.len() == names.len();
            loaded.warnings.extend(unread.iter().map(|name| Diagnostic {
                origin: Origin::Variable((*name).to_owned()),
                text: format!("ignored, because {why}; write KAFKA_ for {PREFIX} to apply it"),
            }));
            loaded
        };
        let all = load_without(&[], "");
        if names.is_empty() {
            return all;
        }
        let earlier = load_without(&names, "");
        let now = &all.settings.broker;
        let then = &earlier.settings.broker;
        let dir = Path::new(&then.log_dirs);
        let identity = Identity::read(&StdFileSystem, dir).ok();
        let Some(identity) = identity.filter(|it| it.node_id.0 == then.node_id) else { return all };

        let is_same_node = now.log_dirs == then.log_dirs
            && now.node_id == then.node_id
            && (now.is_standalone() || !then.is_standalone() || identity.incarnation_id.is_some());
        let mut unread = names.clone();
        unread.retain(|name| !is_same_node && IDENTIFYING.contains(&&name[PREFIX.len()..]));
        let why = format!("{} has the data of node {}", dir.display(), then.node_id);
        if !dir.join(BITNAMI_APPLIED_FILE).exists() && earlier.problems.is_empty() {
            let mut trial = load_without(&unread, &why);
            trial.load_tls_unchecked();
            let problem = trial.problems.first().map(Diagnostic::to_string);
            if let Some(problem) = problem.or_else(|| trial.foreign_listener()) {
                let why = format!("{why}, and the {PREFIX}* variables would stop it ({problem})");
                return load_without(&names, &why);
            }
        }
        load_without(&unread, &why)
    }

    /// Describes a listener whose host is no address of this machine.
    fn foreign_listener(&self) -> Option<String> {
        let clients = Listeners::read(&self.settings.broker).ok()?.clients;
        let mut hosts = clients.iter().map(|it| &it.address.host).filter(|it| !it.is_empty());
        hosts.find_map(|host| {
            let error = TcpListener::bind((host.as_str(), 0)).err()?;
            Some(format!("cannot listen on {host}: {error}"))
        })
    }

    /// Records in the locked data directory that the node no longer needs the exception.
    pub fn remember_bitnami(&self, dir: &Path) {
        if !self.ignores_bitnami {
            // A full disk must not stop the start, and the next one tries again.
            let _ = File::create_new(dir.join(BITNAMI_APPLIED_FILE));
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_broker::random_uuid;
    use tidelog_types::BrokerId;

    use super::*;
    use crate::settings::tests::StartupInput;

    const VOTERS: &str = "KAFKA_CFG_CONTROLLER_QUORUM_VOTERS";
    const RETENTION: &str = "KAFKA_CFG_LOG_RETENTION_HOURS";

    /// Returns the node's id and retention, the number of ignored variables, and whether it starts.
    fn outcome(dir: &Path, given: &[(&str, &str)]) -> (i32, String, usize, bool) {
        let default = [("TIDELOG_FALLBACK_LOG_DIRS", dir.to_str().unwrap()), (RETENTION, "5")];
        let default = default.into_iter().filter(|it| given.iter().all(|given| given.0 != it.0));
        let variables = &Vec::from_iter(default.chain(given.iter().copied()));
        let (mut loaded, _) = StartupInput { variables, ..StartupInput::default() }.load();
        let starts = loaded.load_tls().is_some();
        let ignored = loaded.warnings.iter().filter(|it| it.text.starts_with("ignored")).count();
        let retention = loaded.settings.get("log.retention.hours").unwrap();
        (loaded.settings.broker.node_id, retention, ignored, starts)
    }

    #[test]
    fn a_file_overrides_the_variables_as_it_did_while_they_were_ignored() {
        let file = Some(("server.properties", "log.retention.hours=-1"));
        let variables = &[(RETENTION, "5"), ("KAFKA_CFG_LOG_RETENTION_MS", "5")];
        let (loaded, _) = StartupInput { file, variables, set: &[] }.load();
        assert_eq!(loaded.settings.get("log.retention.hours").unwrap(), "-1");
        assert!(!loaded.settings.is_explicit("log.retention.ms"), "it would override the hours");
    }

    #[test]
    fn the_variables_apply_unless_a_node_with_data_could_not_start_with_them() {
        let [new, used, marked] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        for dir in [used.path(), marked.path()] {
            Identity::generate(BrokerId(1), &mut random_uuid).create(&StdFileSystem, dir).unwrap();
        }
        LoadedSettings::default().remember_bitnami(marked.path());
        let ignoring = LoadedSettings { ignores_bitnami: true, ..LoadedSettings::default() };
        ignoring.remember_bitnami(used.path());
        let foreign = [("KAFKA_CFG_LISTENERS", "PLAINTEXT://192.0.2.1:9092")];
        let zero = [("KAFKA_CFG_NODE_ID", "0"), (VOTERS, "0@127.0.0.1:9093")];
        let three = [(VOTERS, "1@127.0.0.1:1,2@127.0.0.1:2,3@127.0.0.1:3")];
        let elsewhere = [("KAFKA_CFG_LOG_DIRS", new.path().to_str().unwrap())];
        let no_keystore = [("KAFKA_CFG_LISTENERS", "SSL://:9092")];
        for (dir, given, (node, retention, ignored, starts)) in [
            (&new, &zero[..], (0, "5", 0, true)),
            (&new, &[("KAFKA_LOG_RETENTION_HOURS", "6")], (1, "6", 0, true)),
            (&new, &no_keystore, (1, "5", 0, false)),
            (&used, &[], (1, "5", 0, true)),
            (&used, &zero, (1, "5", 2, true)),
            (&used, &three, (1, "5", 1, true)),
            (&used, &elsewhere, (1, "5", 1, true)),
            (&used, &[(RETENTION, "long")], (1, "168", 1, true)),
            (&used, &no_keystore, (1, "168", 2, true)),
            (&used, &foreign, (1, "168", 2, true)),
            (&marked, &zero, (1, "5", 2, true)),
            (&marked, &[(RETENTION, "long")], (1, "168", 0, false)),
            (&marked, &no_keystore, (1, "5", 0, false)),
        ] {
            let expected = (node, retention.to_owned(), ignored, starts);
            assert_eq!(outcome(dir.path(), given), expected, "{given:?}");
        }
    }
}
