//! Checks the security settings together, and reports those that nothing uses.

use std::path::Path;

use tidelog_broker::{
    NodeSettings,
    config::{
        listener_settings::{ADMIN_LISTENER, LISTENER_PREFIX, ListenerKey, REGISTRY_LISTENER},
        listeners::Listeners,
        node_login::LoginSource,
    },
};
use tidelog_metadata::record::SecurityProtocol;
use tidelog_security::{
    sasl::{Mechanism, SaslConfigError, SaslServerConfig, SaslSettings, parse_initial_users},
    text_file,
    tls::{self, TlsSettings},
};
use tidelog_types::{Principal, Secret};

use super::{
    Diagnostic, LoadedSettings, NoEffectKey, Origin, RawSetting, environment::JAVA_OPTIONS, file,
    secure_mode,
};
use crate::runtime::listener_tls::ListenerTls;

/// The key that turns ACLs on.
pub const AUTHORIZER: &str = "authorizer.class.name";
const CLIENT_AUTH: &str = "ssl.client.auth";
const INITIAL_USERS: &str = "sasl.scram.initial.users";
const INITIAL_USERS_FILE: &str = "sasl.scram.initial.users.file";
const JAAS_FILE: &str = "java.security.auth.login.config";
/// The starts of the keys that only matter to a node with TLS, SASL or ACLs.
const SECURITY_KEYS: [&str; 7] = [
    "allow.everyone.",
    "connection.failed.authentication.",
    "connections.max.reauth.",
    LISTENER_PREFIX,
    "sasl.",
    "ssl.",
    "super.users",
];
/// Variables of Bitnami's image without `KAFKA_`, each with the setting that replaces it.
const BITNAMI_VARIABLES: [(&str, &str); 4] = [
    ("certificate.password", "ssl.keystore.password"),
    ("client.passwords", "sasl.scram.initial.users"),
    ("client.users", "sasl.scram.initial.users"),
    ("tls.client.auth", CLIENT_AUTH),
];

/// Returns whether a key, which may be unknown, only matters to a node with security settings.
pub fn is_security_key(key: &str) -> bool {
    SECURITY_KEYS.iter().any(|start| key.starts_with(start)) && !is_limit(key)
}

fn is_limit(key: &str) -> bool {
    ListenerKey::parse(key).is_some_and(|key| key.setting.starts_with("max.connection"))
}

impl LoadedSettings {
    /// Reads the keystores and truststores. Returns `None` if the node can't start.
    pub fn load_tls(&mut self) -> Option<ListenerTls> {
        let tls = self.load_tls_unchecked()?;
        self.check_node_certificates(&tls);
        self.problems.is_empty().then_some(tls)
    }

    /// As [`Self::load_tls`], but accepts an unsafe setup. [`Self::check_setup`] says why.
    pub(super) fn load_tls_unchecked(&mut self) -> Option<ListenerTls> {
        // The errors would only repeat a problem with the settings, which also keeps `--secure`
        // from creating its files.
        let can_load = self.has_valid_listeners && self.security_files.is_none();
        let tls = if can_load || self.problems.is_empty() { self.read_stores() } else { None };
        self.redact_messages();
        tls.filter(|_| self.problems.is_empty())
    }

    fn read_stores(&mut self) -> Option<ListenerTls> {
        let errors = match ListenerTls::load(&self.settings) {
            Ok(tls) => return Some(tls),
            Err(errors) => errors,
        };
        for (listener, error) in errors {
            let text = error.to_string();
            let origin = self.origin_for(&listener, super::key_prefix(&text));
            self.problems.push(Diagnostic { origin, text: format!("listener {listener}: {text}") });
        }
        None
    }

    /// Reads the JAAS file, and checks everything about security that needs no other file.
    pub(super) fn check_security(&mut self, jaas_file: Option<&Path>) {
        let Ok(listeners) = Listeners::read(&self.settings.broker) else {
            return self.problems.append(&mut self.security_problems);
        };
        if let Some(path) = jaas_file {
            self.read_jaas_file(path, &listeners);
        }
        self.check_sasl(&listeners, jaas_file, |_| true);
        if let Err(problem) = self.settings.node_login() {
            let origin = self.origins.get(problem.key).unwrap_or_else(|| self.origin("listeners"));
            self.problems.push(Diagnostic { origin: origin.clone(), text: problem.to_string() });
        }
        self.read_initial_users();
        self.report_unused_keys(&listeners);
        self.report_unread_variables();
        self.warn_about_weak_listeners(&listeners);
        self.report_security_problems();
    }

    /// Makes the mistakes in security settings errors, or warnings if the node has no security.
    pub(super) fn report_security_problems(&mut self) {
        match self.settings.has_security() {
            true => self.problems.append(&mut self.security_problems),
            false => self.warnings.append(&mut self.security_problems),
        }
    }

    /// Stops the start, because the JAAS options alone may check less than these variables did.
    pub(super) fn refuse_strimzi_overrides(&mut self, variables: Vec<String>) {
        let text = "Strimzi's handler would read OAuth options from this variable, but Tidelog \
                    doesn't; move them into the listener's sasl.jaas.config";
        if self.uses_strimzi() {
            let origins = variables.into_iter().map(Origin::Variable);
            self.problems.extend(origins.map(|origin| Diagnostic { origin, text: text.into() }));
        }
    }

    fn uses_strimzi(&self) -> bool {
        let listeners = Listeners::read(&self.settings.broker).map(|it| it.clients);
        let mut with_sasl = listeners.iter().flatten().filter(|it| it.security_protocol.has_sasl());
        with_sasl.any(|listener| self.settings.sasl_for(&listener.name).uses_strimzi())
    }

    /// Trusts Java's default truststore for JWKS URLs. As in Java, a missing one is no error.
    pub(super) fn apply_java_truststore(&mut self, truststore: TlsSettings) {
        if !self.origins.keys().any(|key| key.ends_with(".jwks.endpoint.url"))
            && !self.uses_strimzi()
        {
            return;
        }
        let Err(error) = tls::client_config(&truststore) else {
            return self.settings.set_default_truststore(truststore);
        };
        let text =
            format!("javax.net.ssl.trustStore is ignored, so the system's CAs apply: {error}");
        self.warnings.push(Diagnostic { origin: Origin::Variable(JAVA_OPTIONS.to_owned()), text });
    }

    /// Reads the files from which OAUTHBEARER gets its keys, or the CAs of their server.
    pub(super) fn check_token_key_files(&mut self) {
        for (name, config) in &self.settings.sasl_listeners() {
            if let Err(error) = config.check_key_files() {
                let origin = self.origin_for(name, &error.key);
                self.problems
                    .push(Diagnostic { origin, text: format!("listener {name}: {error}") });
            }
        }
    }

    /// Only `config check` warns of this, because the remedy lies with the identity provider.
    pub(super) fn warn_about_shared_names(&mut self) {
        let listeners = self.settings.sasl_listeners();
        let mut mechanisms = listeners.iter().flat_map(|(_, config)| config.mechanisms());
        let has_passwords =
            self.security_files.is_some() || mechanisms.any(|it| it != Mechanism::OAuthBearer);
        let with_tokens = listeners.iter().find(|(_, config)| config.lets_tokens_name_any_user());
        let Some((name, _)) = with_tokens.filter(|_| has_passwords) else { return };
        let example = self.settings.broker.super_users.0.first();
        let example = example.map(|it| format!(", so a token for {} is a super user", it.name()));
        let text = format!(
            "listener {name}: tokens and passwords share one set of names{}. Take the name from a \
             claim that users can't choose, such as the provider's id",
            example.unwrap_or_default()
        );
        let origin = self.origin_for(name, "sasl.enabled.mechanisms");
        self.warnings.push(Diagnostic { origin, text });
    }

    fn read_jaas_file(&mut self, path: &Path, listeners: &Listeners) {
        let origin = Origin::Variable(JAVA_OPTIONS.to_owned());
        let is_needed = listeners.clients.iter().any(|client| client.security_protocol.has_sasl())
            || self.settings.broker.node_protocol().has_sasl();
        if !is_needed && self.settings.login_sources().is_empty() {
            let (key, reason) = (JAAS_FILE.to_owned(), "no listener uses SASL");
            return self.no_effect.push(NoEffectKey { key, origin, reason });
        }
        match text_file::read_lossy(path).map_err(|why| format!("{}: {why}", path.display())) {
            Ok(text) => self.settings.jaas_file = Some(Secret::new(text)),
            Err(text) if is_needed => self.problems.push(Diagnostic { origin, text }),
            Err(text) => self.warnings.push(Diagnostic { origin, text }),
        }
    }

    /// Reports the listeners' SASL settings, with those errors whose keys `is_reported` selects.
    pub(super) fn check_sasl(
        &mut self,
        listeners: &Listeners,
        jaas_file: Option<&Path>,
        is_reported: fn(&str) -> bool,
    ) {
        for listener in listeners.clients.iter().filter(|it| it.security_protocol.has_sasl()) {
            let name = &listener.name;
            let config = SaslServerConfig::new(&self.settings.sasl_for(name));
            for warning in config.iter().flat_map(SaslServerConfig::warnings) {
                let origin = self.origin_for(name, "sasl.enabled.mechanisms");
                let text = format!("listener {name}: {warning}");
                self.warnings.push(Diagnostic { origin, text });
            }
            let errors = config.err().into_iter().flatten();
            for SaslConfigError { key, problem } in errors.filter(|it| is_reported(&it.key)) {
                let origin = match jaas_file.filter(|_| key == JAAS_FILE) {
                    Some(path) => Origin::File { path: path.to_owned(), line: 0 },
                    None => self.origin_for(name, &key),
                };
                let text = format!("listener {name}: {key}: {problem}");
                self.problems.push(Diagnostic { origin, text });
            }
        }
    }

    /// Checks the initial users, and adds those of their file to the setting.
    fn read_initial_users(&mut self) {
        let broker = &mut self.settings.broker;
        let (users, path) =
            (&mut broker.sasl_scram_initial_users, &broker.sasl_scram_initial_users_file);
        let mut problem = parse_initial_users(users).err().map(|text| (INITIAL_USERS, text));
        if problem.is_none() && !path.is_empty() {
            let appended = file::read_text(Path::new(path)).and_then(|text| {
                *users = Secret::new(format!("{text}\n{}", users.expose()));
                let parsed =
                    parse_initial_users(users).map_err(|text| format!("{path}: {text}"))?;
                if parsed.is_empty() {
                    Err(format!("{path}: the file has no user"))
                } else {
                    Ok(())
                }
            });
            problem = appended.err().map(|text| (INITIAL_USERS_FILE, text));
        }
        if let Some((key, text)) = problem {
            let origin = self.origin(key).clone();
            self.problems.push(Diagnostic { origin, text: format!("{key}: {text}") });
        }
    }

    /// Returns the source of a listener's setting, or else that of the listener.
    pub(super) fn origin_for(&self, listener: &str, setting: &str) -> Origin {
        let prefix = format!("{LISTENER_PREFIX}{}.", listener.to_ascii_lowercase());
        let general = SaslSettings::property(setting).map_or(setting, |property| property.key);
        let keys = [&format!("{prefix}{setting}"), &format!("{prefix}{general}"), general];
        let found = keys.into_iter().find_map(|key| self.origins.get(key));
        let listener_key = match listener {
            ADMIN_LISTENER => "admin.listener",
            REGISTRY_LISTENER => "registry.listener",
            _ => "listeners",
        };
        found.unwrap_or_else(|| self.origin(listener_key)).clone()
    }

    fn report_unused_keys(&mut self, listeners: &Listeners) {
        let usage = KeyUsage::of(&self.settings, listeners);
        for (key, origin) in self.origins.iter().filter(|(_, it)| **it != secure_mode::ORIGIN) {
            let (key, origin) = (key.clone(), origin.clone());
            match ListenerKey::parse(&key).filter(|it| !usage.has_listener(it.listener)) {
                // A misspelled name would leave the real listener without the setting.
                Some(ListenerKey { listener, .. })
                    if self.settings.has_security() && !is_limit(&key) =>
                {
                    let text = format!(
                        "{key}: the setting listeners has no listener {}; correct the name, or \
                         remove the setting",
                        listener.to_ascii_uppercase()
                    );
                    self.problems.push(Diagnostic { origin, text });
                }
                Some(_) => {
                    let reason = "there is no such listener";
                    self.no_effect.push(NoEffectKey { key, origin, reason });
                }
                None => {
                    let reason = usage.why_unused(&key);
                    self.no_effect.extend(reason.map(|reason| NoEffectKey { key, origin, reason }));
                }
            }
        }
    }

    /// Reports the variables with which Bitnami's image would have been secure.
    fn report_unread_variables(&mut self) {
        for RawSetting { key, value, origin } in &self.ignored {
            let is_ours = matches!(origin, Origin::Variable(name) if name.starts_with("KAFKA_"));
            if !is_ours || value.is_empty() {
                continue;
            }
            if let Some((_, instead)) = BITNAMI_VARIABLES.iter().find(|(name, _)| name == key) {
                let text = format!("this variable is not read; remove it, and set {instead}");
                self.security_problems.push(Diagnostic { origin: origin.clone(), text });
            }
        }
    }

    fn warn_about_weak_listeners(&mut self, listeners: &Listeners) {
        let (settings, mut found) = (&self.settings, Vec::new());
        let broker = &settings.broker;
        found.extend(settings.unprotected_controllers_warning().map(|text| ("listeners", text)));
        for key in ["super.users", "cluster.node.principals"] {
            if settings.get(key).is_some_and(|value| value.replace(' ', "").contains(",User:")) {
                found
                    .push((key, format!("{key} separates principals with semicolons, not commas")));
            }
        }
        if broker.super_users.0.iter().any(Principal::is_group) {
            let text = "a Group: principal in super.users has no effect; give the group ACLs";
            found.push(("super.users", text.to_owned()));
        }
        let asks_for_certificates = settings.get(CLIENT_AUTH).is_some_and(|value| value != "none")
            && *self.origin(CLIENT_AUTH) != secure_mode::ORIGIN;
        for listener in &listeners.clients {
            let name = &listener.name;
            let own = format!("{LISTENER_PREFIX}{}.{CLIENT_AUTH}", name.to_ascii_lowercase());
            let is_exempt = listener.security_protocol == SecurityProtocol::SaslSsl;
            if asks_for_certificates && is_exempt && !settings.is_explicit(&own) {
                let text = format!(
                    "as in Kafka, {CLIENT_AUTH} doesn't apply to the SASL_SSL listener {name}; \
                     set {own}"
                );
                found.push((CLIENT_AUTH, text));
            }
        }
        for (key, text) in found {
            self.warnings.push(Diagnostic { origin: self.origin(key).clone(), text });
        }
    }
}

/// Which listeners read TLS and SASL settings. The names are in lower case.
struct KeyUsage<'a> {
    settings: &'a NodeSettings,
    all: Vec<String>,
    with_tls: Vec<String>,
    with_sasl: Vec<String>,
    logins: Vec<LoginSource>,
}

impl<'a> KeyUsage<'a> {
    fn of(settings: &'a NodeSettings, listeners: &Listeners) -> KeyUsage<'a> {
        let broker = &settings.broker;
        let clients = |has: fn(SecurityProtocol) -> bool| -> Vec<String> {
            let found = listeners.clients.iter().filter(|client| has(client.security_protocol));
            found.map(|client| client.name.to_ascii_lowercase()).collect()
        };
        let (mut all, mut with_tls) = (clients(|_| true), clients(SecurityProtocol::has_tls));
        // A name in the protocol map is no typo: other nodes may have that listener.
        let mapped = broker.listener_security_protocol_map.split(',');
        let mapped = mapped.filter_map(|entry| Some(entry.split_once(':')?.0.trim()));
        let custom = mapped.filter(|name| {
            listeners.clients.is_empty() || SecurityProtocol::from_name(name).is_none()
        });
        all.extend(custom.map(str::to_ascii_lowercase));
        let controllers = broker.controller_listener_names.split(',').map(str::trim);
        all.extend(
            controllers
                .chain(["controller", ADMIN_LISTENER, REGISTRY_LISTENER])
                .map(str::to_ascii_lowercase),
        );
        with_tls.extend(broker.node_tls_listener().map(|name| name.to_ascii_lowercase()));
        if broker.admin_has_tls() {
            with_tls.push(ADMIN_LISTENER.to_owned());
        }
        with_tls
            .extend((broker.registry_scheme() == "https").then(|| REGISTRY_LISTENER.to_owned()));
        let (mut with_sasl, logins) =
            (clients(SecurityProtocol::has_sasl), settings.login_sources());
        with_sasl.extend(logins.iter().map(|source| source.listener.to_ascii_lowercase()));
        all.extend(with_tls.iter().chain(&with_sasl).cloned());
        KeyUsage { settings, all, with_tls, with_sasl, logins }
    }

    fn has_listener(&self, name: &str) -> bool {
        self.all.iter().any(|listener| listener == name)
    }

    /// Returns why a key that is set has no effect, if it is a security setting.
    fn why_unused(&self, key: &str) -> Option<&'static str> {
        let (settings, property) = (self.settings, NodeSettings::property(key)?);
        let is_tls = TlsSettings::PROPERTIES.contains(property);
        let is_sasl = SaslSettings::PROPERTIES.contains(property);
        let Some(ListenerKey { listener, setting, .. }) = ListenerKey::parse(key) else {
            let has_acls = settings.broker.authorizer_class_name.is_set();
            return match key {
                _ if property.is_default(&settings.get(key)?) => None,
                _ if is_tls && self.with_tls.is_empty() => Some("no listener uses TLS"),
                _ if is_sasl && self.with_sasl.is_empty() => Some("no listener uses SASL"),
                _ if key.starts_with("sasl.mechanism.") => {
                    let is_used = self.logins.iter().any(|source| source.mechanism_key == key);
                    (!is_used).then_some("connections between nodes don't use this setting")
                }
                // By default the super users are also the principals of the nodes.
                "super.users" if settings.broker.authenticates_nodes() => None,
                "super.users" | "allow.everyone.if.no.acl.found" if !has_acls => {
                    Some("without authorizer.class.name, every client may do everything")
                }
                _ => None,
            };
        };
        if is_tls && !self.with_tls.iter().any(|name| name == listener) {
            return Some("this listener is not open or has no TLS");
        }
        if is_sasl && !self.with_sasl.iter().any(|name| name == listener) {
            return Some("this listener is not open or has no SASL");
        }
        let mechanism = setting.strip_suffix(property.key)?.strip_suffix('.')?;
        let enabled = settings.sasl_for(listener).get("sasl.enabled.mechanisms")?;
        let is_enabled = enabled.split(',').any(|name| name.trim().eq_ignore_ascii_case(mechanism));
        let mut logins = self.logins.iter().filter(|it| it.listener.eq_ignore_ascii_case(listener));
        let has_login = logins
            .any(|it| it.mechanism.is_some_and(|own| own.name().eq_ignore_ascii_case(mechanism)));
        (!is_enabled && !has_login).then_some("this mechanism is not in sasl.enabled.mechanisms")
    }
}

#[cfg(test)]
mod node_login_tests;
#[cfg(test)]
mod tests;
