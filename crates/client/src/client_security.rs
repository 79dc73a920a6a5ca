//! Reads a client's TLS and SASL settings from a `client.properties` file.

use std::{
    collections::BTreeMap,
    env,
    ffi::OsString,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_security::{
    config_providers::ConfigProviders,
    sasl::SaslClientConfig,
    text_file,
    tls::{self, TlsSettings},
};
use tidelog_types::{Secret, properties, setting_definition::nearest};

const PROTOCOL_KEY: &str = "security.protocol";
const PROTOCOLS: &str = "PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL";
/// librdkafka's keys that [`TlsSettings`] knows only by Kafka's names.
const LIBRDKAFKA_KEYS: [(&str, &str); 4] = [
    ("ssl.ca.location", "ssl.truststore.location"),
    ("ssl.ca.pem", "ssl.truststore.certificates"),
    ("ssl.certificate.pem", "ssl.keystore.certificate.chain"),
    ("ssl.key.pem", "ssl.keystore.key"),
];
/// Keys that choose among the parts of a JVM or of OpenSSL, and that don't change whom a client
/// trusts.
const IGNORED_KEYS: [&str; 7] = [
    "ssl.curves.list",
    "ssl.keymanager.algorithm",
    "ssl.provider",
    "ssl.providers",
    "ssl.secure.random.implementation",
    "ssl.sigalgs.list",
    "ssl.trustmanager.algorithm",
];

/// How a client encrypts its connections and logs in. The default does neither.
#[derive(Debug, Clone, Default)]
pub struct ClientSecurity {
    /// The TLS configuration, for `SSL` and `SASL_SSL`.
    pub tls: Option<Arc<rustls::ClientConfig>>,
    /// The login, for `SASL_PLAINTEXT` and `SASL_SSL`.
    pub sasl: Option<Arc<SaslClientConfig>>,
    /// The file's `ssl.*` settings, whatever the protocol.
    pub tls_settings: Arc<TlsSettings>,
}

/// The reason why a `--command-config` file can't be used. It never quotes a secret.
#[derive(Debug, thiserror::Error)]
#[error("{}: {problem}", path.display())]
pub struct CommandConfigError {
    path: PathBuf,
    problem: String,
}

/// Returns the `bootstrap.servers` in the text of a mirror's file.
///
/// # Errors
/// If they are missing or malformed. The message quotes no value.
pub fn bootstrap_servers(text: &str) -> Result<Vec<String>, String> {
    let entry = properties::read(text).0.into_iter().rfind(|it| it.key == "bootstrap.servers");
    let list = entry.map(|entry| entry.value).unwrap_or_default();
    let servers = list.split(',').map(str::trim).filter(|server| !server.is_empty());
    let servers = Vec::from_iter(servers.map(str::to_owned));
    let is_address = |server: &String| {
        server.rsplit_once(':').is_some_and(|(host, port)| {
            port.parse::<u16>().is_ok() && !host.contains(['@', '=', ' '])
        })
    };
    if servers.is_empty() || !servers.iter().all(is_address) {
        return Err("set bootstrap.servers to the source's brokers, as HOST:PORT,..".to_owned());
    }
    Ok(servers)
}

impl ClientSecurity {
    /// Reads a file with the keys of Kafka's Java client or of librdkafka, and the stores that it
    /// names. Keys that don't concern security are ignored. Blocks.
    ///
    /// # Errors
    /// Names the file, and the first line or key that is wrong.
    pub fn load(path: &Path) -> Result<ClientSecurity, CommandConfigError> {
        let text = text_file::read_lossy(path).map_err(|error| format!("cannot read it: {error}"));
        let loaded = text.and_then(|text| ClientSecurity::parse(&text));
        loaded.map_err(|problem| CommandConfigError { path: path.to_owned(), problem })
    }

    /// Returns whether connections have neither TLS nor a login.
    #[must_use]
    pub fn is_plaintext(&self) -> bool {
        self.tls.is_none() && self.sasl.is_none()
    }

    /// Reads the text of such a file, and the stores that it names. Blocks.
    ///
    /// # Errors
    /// Names the first line or key that is wrong, and never quotes a secret.
    pub fn parse(text: &str) -> Result<ClientSecurity, String> {
        ClientSecurity::parse_with(text, env::vars_os().collect())
    }

    /// Like [`ClientSecurity::parse`], with these variables in place of the environment.
    ///
    /// # Errors
    /// As [`ClientSecurity::parse`].
    pub fn parse_with(
        text: &str,
        variables: Vec<(OsString, OsString)>,
    ) -> Result<ClientSecurity, String> {
        let (entries, errors) = properties::read(text);
        if let Some(error) = errors.first() {
            return Err(format!("line {}: {}", error.line, error.what));
        }
        let values = entries.into_iter().map(|entry| (entry.key, Secret::new(entry.value)));
        let values = resolve_references(values.collect(), variables)?;
        let (has_tls, has_sasl) = protocol(&values)?;
        let tls_settings = Arc::new(tls_settings(&values)?);
        let tls = has_tls.then(|| tls::client_config(&tls_settings));
        let sasl = has_sasl.then(|| SaslClientConfig::from_properties(&values).map(Arc::new));
        Ok(ClientSecurity {
            tls: tls.transpose().map_err(|error| error.to_string())?,
            sasl: sasl.transpose().map_err(|error| error.to_string())?,
            tls_settings,
        })
    }
}

/// Replaces the references to config providers in the settings that concern security.
fn resolve_references(
    mut values: BTreeMap<String, Secret>,
    variables: Vec<(OsString, OsString)>,
) -> Result<BTreeMap<String, Secret>, String> {
    let settings = values.iter().map(|(key, value)| (key.as_str(), value.expose()));
    let providers = ConfigProviders::new(settings, variables);
    let is_read = |key: &str| [PROTOCOL_KEY, "ssl.", "sasl."].iter().any(|it| key.starts_with(it));
    for (key, value) in values.iter_mut().filter(|(key, _)| is_read(key)) {
        let resolved = providers.resolve(value.expose());
        if let Some(resolved) = resolved.map_err(|error| format!("{key}: {error}"))? {
            *value = Secret::new(resolved);
        }
    }
    Ok(values)
}

/// Returns whether `security.protocol` has TLS, and whether it has SASL.
fn protocol(values: &BTreeMap<String, Secret>) -> Result<(bool, bool), String> {
    let Some(name) = values.get(PROTOCOL_KEY) else {
        // Kafka's clients would ignore these keys and send records unencrypted.
        let is_security = |key: &&String| key.starts_with("ssl.") || key.starts_with("sasl.");
        return match values.keys().find(is_security) {
            Some(key) => Err(format!("{key:?} needs {PROTOCOL_KEY}; set that to {PROTOCOLS}")),
            None => Ok((false, false)),
        };
    };
    match name.expose().to_ascii_uppercase().as_str() {
        "PLAINTEXT" => Ok((false, false)),
        "SSL" => Ok((true, false)),
        "SASL_PLAINTEXT" => Ok((false, true)),
        "SASL_SSL" => Ok((true, true)),
        _ => Err(format!("{PROTOCOL_KEY}: expected {PROTOCOLS}")),
    }
}

fn tls_settings(values: &BTreeMap<String, Secret>) -> Result<TlsSettings, String> {
    let mut settings = TlsSettings::default();
    for (key, value) in values {
        let (key, value) = (key.as_str(), value.expose());
        if key == "enable.ssl.certificate.verification" && !value.eq_ignore_ascii_case("true") {
            return Err(format!(
                "{key}: certificates are always verified; remove this setting, and set \
                 ssl.ca.location"
            ));
        }
        // With `probe`, librdkafka trusts the system's CAs, which is the default here.
        let is_default = (key, value) == ("ssl.ca.location", "probe");
        if !key.starts_with("ssl.") || IGNORED_KEYS.contains(&key) || is_default {
            continue;
        }
        let renamed = LIBRDKAFKA_KEYS.iter().find(|(theirs, _)| *theirs == key);
        let key = renamed.map_or(key, |(_, ours)| ours);
        if settings.get(key).is_none() {
            let similar = nearest(key, TlsSettings::PROPERTIES);
            let hint = similar.map_or(String::new(), |key| format!(", unless you mean {key}"));
            return Err(format!(
                "{key:?} is not supported; remove it if you need no check that it makes{hint}"
            ));
        }
        settings.set(key, value).map_err(|error| error.to_string())?;
    }
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use tidelog_security::tls::CertificateAuthority;

    use super::*;

    #[test]
    fn the_keys_of_java_and_of_librdkafka_select_tls_and_sasl() {
        let authority = CertificateAuthority::generate("ca").unwrap();
        let ca = authority.certificate_pem().replace('\n', "\\n");
        let java = format!(
            "ssl.truststore.certificates={ca}\nssl.provider=SunJSSE\nsasl.mechanism=PLAIN\n\
             sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \\\n\
             username=\"alice\" password=\"hunter2\";"
        );
        let librdkafka = format!(
            "ssl.ca.pem={ca}\nsasl.mechanisms=PLAIN\nsasl.username=alice\nsasl.password=hunter2"
        );
        for keys in [java, librdkafka] {
            for (protocol, expected) in [
                ("PLAINTEXT", (false, false)),
                ("ssl", (true, false)),
                ("sasl_plaintext", (false, true)),
                ("SASL_SSL", (true, true)),
            ] {
                let text = format!("group.id=g\nsecurity.protocol={protocol}\n{keys}");
                let security = ClientSecurity::parse(&text).unwrap();
                assert_eq!((security.tls.is_some(), security.sasl.is_some()), expected);
                assert!(!format!("{security:?}").contains("hunter2"));
            }
        }
    }

    #[test]
    fn a_wrong_file_is_rejected_without_quoting_its_values() {
        for (text, expected) in [
            ("sasl.password=hunter2", "\"sasl.password\" needs security.protocol; set that to"),
            ("security.protocol=hunter2", "security.protocol: expected PLAINTEXT, SSL, "),
            ("\nsasl.password=hunter2\\u", "line 2: expected four hexadecimal digits"),
            ("security.protocol=SSL\nssl.key.pasword=hunter2", "you mean ssl.key.password"),
            ("security.protocol=SSL\nssl.crl.location=/crl", "is not supported; remove it"),
            ("enable.ssl.certificate.verification=false", "certificates are always verified"),
            ("security.protocol=SSL\nssl.ca.location=/no/such.pem", "/no/such.pem"),
            ("security.protocol=SASL_PLAINTEXT\nsasl.mechanism=GSSAPI", "Kerberos"),
            (
                "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.password=hunter2",
                "needs a user and a password",
            ),
        ] {
            let problem = ClientSecurity::parse(text).unwrap_err();
            assert!(problem.contains(expected) && !problem.contains("hunter2"), "{problem}");
        }
    }
}
