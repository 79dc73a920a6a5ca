//! The settings that `--secure` implies, and the check that no other source opens such a node.

use std::path::Path;

use tidelog_broker::config::{authorizer_settings::STANDARD_AUTHORIZER, listeners::Listeners};
use tidelog_metadata::record::SecurityProtocol;

use super::{Diagnostic, Layer, LoadedSettings, Origin, RawSetting, security::AUTHORIZER};
use crate::data_dir::security_files::{
    ADMIN, CA_CERTIFICATE, INITIAL_USERS, NODE_KEYSTORE, NODE_NAME, SECURED_FILE, SecurityFiles,
};

/// The source of the implied settings, also when the directory implies the flag.
pub(super) const ORIGIN: Origin = Origin::Flag("--secure");

/// Returns the implied settings. Every other source overrides them.
pub(super) fn layer(files: &SecurityFiles) -> Layer {
    let path = |name| files.path(name).display().to_string();
    let mut settings = vec![
        ("listeners", "SASL_SSL://localhost:9092".to_owned()),
        ("listener.security.protocol.map", "CONTROLLER:SSL".to_owned()),
        ("ssl.keystore.location", path(NODE_KEYSTORE)),
        ("ssl.truststore.location", path(CA_CERTIFICATE)),
        ("ssl.client.auth", "required".to_owned()),
        ("listener.name.admin.ssl.client.auth", "requested".to_owned()),
        ("ssl.principal.mapping.rules", "RULE:^CN=([^,]+)$/$1/,DEFAULT".to_owned()),
        ("cluster.node.principals", format!("User:{NODE_NAME}")),
        (AUTHORIZER, STANDARD_AUTHORIZER.to_owned()),
        ("super.users", format!("User:{ADMIN}")),
    ];
    // The operator may delete the file once the user exists.
    if files.path(INITIAL_USERS).exists() {
        settings.push(("sasl.scram.initial.users.file", path(INITIAL_USERS)));
    }
    let given = |(key, value): (&str, _)| RawSetting { key: key.into(), value, origin: ORIGIN };
    Layer { given: settings.into_iter().map(given).collect(), is_kafka_source: false }
}

impl LoadedSettings {
    /// Returns the hosts that this node advertises to clients.
    pub fn advertised_hosts(&self) -> Vec<String> {
        let clients = Listeners::read(&self.settings.broker).map(|listeners| listeners.clients);
        let advertised = clients.into_iter().flatten().filter_map(|client| client.advertised);
        advertised.map(|endpoint| endpoint.host).collect()
    }

    /// Rejects the settings with which a secure directory would admit clients or nodes unchecked.
    pub(super) fn check_secure_mode(&mut self, files: &SecurityFiles) {
        let (settings, broker) = (&self.settings, &self.settings.broker);
        let Ok(listeners) = Listeners::read(broker) else { return };
        let mut found = Vec::new();
        for listener in &listeners.clients {
            let (name, protocol) = (&listener.name, listener.security_protocol);
            let needs_certificate = settings.tls_for(name).client_auth == "required";
            if protocol != SecurityProtocol::SaslSsl && !(protocol.has_tls() && needs_certificate) {
                let text = format!(
                    "the listener {name} must be SASL_SSL, or SSL with ssl.client.auth=required"
                );
                found.push(("listeners", text));
            }
        }
        if !broker.is_standalone() && broker.node_tls_listener().is_none() {
            let name = listeners.controller_listener(broker).name;
            let key = "listener.security.protocol.map";
            found.push((key, format!("{key} must have {name}:SSL")));
        }
        if !broker.authorizer_class_name.is_set() {
            found.push((AUTHORIZER, format!("{AUTHORIZER} must not be empty")));
        }
        for (key, open) in [("authorizer.mode", "observe"), ("cluster.plaintext.allowed", "true")] {
            if settings.get(key).as_deref() == Some(open) {
                found.push((key, format!("{key} must not be {open}")));
            }
        }
        let marker = Path::new(&broker.log_dirs).join(SECURED_FILE);
        for (key, text) in found {
            let text = format!(
                "{text}, because this node was set up with --secure (see {})",
                marker.display()
            );
            self.problems.push(Diagnostic { origin: self.origin(key).clone(), text });
        }
        self.warn_about_uncertified_hosts(files);
    }

    fn warn_about_uncertified_hosts(&mut self, files: &SecurityFiles) {
        if !files.exist() || *self.origin("ssl.keystore.location") != ORIGIN {
            return;
        }
        let certified = files.hosts();
        let is_certified = |host: &String| certified.iter().any(|it| it.eq_ignore_ascii_case(host));
        if let Some(host) = self.advertised_hosts().into_iter().find(|host| !is_certified(host)) {
            let text = format!(
                "the node's certificate doesn't name {host}, so clients will reject it; `tidelog \
                 cert new --node --host {host}` adds the name"
            );
            let origin = self.origin("advertised.listeners").clone();
            self.warnings.push(Diagnostic { origin, text });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::StartupInput;

    fn secure_dir() -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        SecurityFiles::of(dir.path()).create_first_node(&[]).expect("an empty directory");
        dir
    }

    #[test]
    fn no_source_opens_a_secure_directory() {
        let dir = secure_dir();
        let log_dirs = format!("log.dirs={}", dir.path().display());
        let cluster = "cluster.seeds=localhost:1,localhost:2";
        for (variable, expected) in [
            (("KAFKA_NUM_PARTITIONS", "2"), None),
            (("KAFKA_LISTENERS", "SASL_SSL://:1,SSL://:2"), None),
            (("KAFKA_LISTENERS", "SASL_SSL://:1,PLAINTEXT://:2"), Some("listener PLAINTEXT must")),
            (("KAFKA_LISTENERS", "SASL_PLAINTEXT://:1"), Some("listener SASL_PLAINTEXT must")),
            (("KAFKA_ADVERTISED_LISTENERS", "PLAINTEXT://localhost:1"), Some("PLAINTEXT must")),
            (("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "A:SSL"), Some("must have CONTROLLER:SSL")),
            (("KAFKA_AUTHORIZER_CLASS_NAME", ""), Some("must not be empty")),
            (("KAFKA_AUTHORIZER_MODE", "observe"), Some("must not be observe")),
            (("KAFKA_CLUSTER_PLAINTEXT_ALLOWED", "true"), Some("must not be true")),
        ] {
            let input =
                StartupInput { variables: &[variable], set: &[&log_dirs, cluster], file: None };
            let [problems, warnings, no_effect] = input.diagnostics();
            match expected {
                None => assert_eq!([problems, warnings, no_effect].concat(), [""; 0]),
                Some(text) => assert!(problems.concat().contains(text), "{problems:?}"),
            }
        }
    }

    #[test]
    fn an_advertised_host_that_the_certificate_lacks_gets_a_warning() {
        let dir = secure_dir();
        let log_dirs = format!("log.dirs={}", dir.path().display());
        let set = [&log_dirs, "advertised.listeners=SASL_SSL://kafka-1:9092"];
        let warnings = || StartupInput { set: &set, ..StartupInput::default() }.load().0.warnings;
        assert!(warnings()[0].text.contains("cert new --node --host kafka-1"));
        let files = SecurityFiles::of(dir.path());
        files.issue_node(&files, &["kafka-1".to_owned()], 1).unwrap();
        assert_eq!(warnings(), []);
    }
}
