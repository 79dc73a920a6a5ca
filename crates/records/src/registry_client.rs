//! The HTTP client of a Confluent-compatible schema registry, with its login and its TLS settings.

use std::{
    env,
    ffi::OsString,
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::Value;
use tidelog_client::ClientSecurity;
use tidelog_security::{
    config_providers::ConfigProviders,
    sasl::SaslClientConfig,
    text_file,
    tls::{self, TlsSettings},
};
use tidelog_types::{Secret, properties};
use ureq::{
    Agent, AsSendBody, Body,
    http::{Request, Response, Uri, request},
};

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
/// The optional prefix of the login's key, and the prefix of the `ssl.*` keys.
const PREFIX: &str = "schema.registry.";
pub(crate) const LOGIN_KEY: &str = "basic.auth.user.info";
const TOKEN_KEY: &str = "bearer.auth.token";
const MEDIA_TYPE: &str = "application/vnd.schemaregistry.v1+json";
const EXPECTED_URL: &str = "expected one URL, such as http://HOST:8081 or https://HOST/PATH";
const MISPLACED_LOGIN: &str = "the URL has an @ after its host, or a port that is not a number; \
    percent-encode the password, such as %2F for /, %3F for ? and %23 for #";

/// Where a registry is, and how to connect to it.
#[derive(Debug, Clone, Default)]
pub struct RegistrySettings {
    /// The URL. It may have a user and a password.
    pub url: Secret,
    /// A properties file with `basic.auth.user.info` and `schema.registry.ssl.*`.
    pub file: Option<PathBuf>,
    /// Whether a broker has named the registry as its own. The file's settings for brokers then
    /// apply instead.
    pub is_built_in: bool,
}

/// A blocking client of one registry.
pub struct RegistryClient {
    agent: Agent,
    /// The URL without the login.
    pub url: String,
    pub(crate) is_built_in: bool,
    authorization: Option<Secret>,
    /// The login for brokers, unless the network would see it.
    sasl: Option<Arc<SaslClientConfig>>,
}

/// What a properties file says about a registry.
#[derive(Default)]
struct FileSettings {
    login: Secret,
    token: Option<Secret>,
    tls: TlsSettings,
}

/// A registry's URL, taken apart.
struct ParsedUrl {
    without_login: String,
    /// The user and the password, still percent-encoded. It may be empty.
    login: Secret,
    has_tls: bool,
    is_loopback: bool,
}

/// Why a request has no response.
#[derive(Debug)]
pub enum SendError {
    /// The body exceeds the caller's limit.
    TooLarge,
    /// The registry may still execute the request.
    TimedOut,
    /// Says what has failed.
    Unreachable(String),
}

impl RegistrySettings {
    /// Checks the URL, and reads the file and the stores that it names. Sends no request.
    ///
    /// # Errors
    /// Says what is wrong, without quoting a secret.
    pub fn check(&self) -> Result<(), String> {
        RegistryClient::new(self).map(drop)
    }

    /// Returns the environment variables that the file's settings for the registry refer to. The
    /// client reports a file that can't be read.
    pub(crate) fn referenced_variables(&self) -> Vec<(OsString, OsString)> {
        let text = self.file.as_deref().and_then(|path| text_file::read_lossy(path).ok());
        let (mut entries, _) = properties::read(&text.unwrap_or_default());
        entries.retain(|entry| {
            self.is_built_in
                || [LOGIN_KEY, TOKEN_KEY].contains(&entry.key.as_str())
                || entry.key.starts_with(PREFIX)
        });
        let referenced = env::vars_os().filter(|(name, _)| {
            let end = format!(":{}}}", name.display());
            entries.iter().any(|entry| entry.value.contains(&end))
        });
        referenced.collect()
    }
}

impl RegistryClient {
    /// Sends no request.
    ///
    /// # Errors
    /// As [`RegistrySettings::check`].
    pub fn new(settings: &RegistrySettings) -> Result<RegistryClient, String> {
        RegistryClient::with_variables(settings, env::vars_os().collect())
    }

    /// Resolves the file's references with these environment variables.
    pub(crate) fn with_variables(
        settings: &RegistrySettings,
        variables: Vec<(OsString, OsString)>,
    ) -> Result<RegistryClient, String> {
        let url = ParsedUrl::parse(settings.url.expose().trim())?;
        // The file has either the settings for brokers or those for another registry.
        let mut brokers = ClientSecurity::default();
        let mut file = FileSettings::default();
        if let Some(path) = &settings.file {
            let in_file = |why: String| format!("{}: {why}", path.display());
            let text = read_text(path).map_err(in_file)?;
            if settings.is_built_in {
                brokers = ClientSecurity::parse_with(&text, variables).map_err(in_file)?;
            } else {
                file = parse_file(&text, variables).map_err(in_file)?;
            }
        }
        let tls = match brokers.tls {
            _ if !url.has_tls => None,
            Some(of_brokers) => Some(of_brokers),
            None => {
                let of_file = tls::client_config(&file.tls);
                Some(of_file.map_err(|error| format!("the {PREFIX}ssl.* settings: {error}"))?)
            }
        };
        let is_private = url.has_tls || url.is_loopback;
        Ok(RegistryClient {
            // Each request has its own timeout.
            agent: tls::http_agent(tls, Duration::ZERO),
            authorization: authorization(&url, &file),
            url: url.without_login,
            is_built_in: settings.is_built_in,
            sasl: if is_private { brokers.sasl } else { None },
        })
    }

    /// Sends a request with a method, a path and perhaps JSON. Returns the status and the body.
    ///
    /// # Errors
    /// If there is no response within `timeout`, or its body has over `bytes_max`.
    pub fn send(
        &self,
        (method, path): (&str, &str),
        json: Option<&Value>,
        timeout: Duration,
        bytes_max: u64,
    ) -> Result<(u16, Vec<u8>), SendError> {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.url));
        if let Some(sasl) = &self.sasl {
            let login =
                sasl.http_authorization().map_err(|why| SendError::Unreachable(why.to_string()))?;
            request = request.header("authorization", login.expose());
        } else if let Some(authorization) = &self.authorization {
            request = request.header("authorization", authorization.expose());
        }
        let mut response = match json {
            Some(json) => {
                self.run(request.header("content-type", MEDIA_TYPE), json.to_string(), timeout)
            }
            None => self.run(request, (), timeout),
        }?;
        let body = response.body_mut().with_config().limit(bytes_max).read_to_vec()?;
        Ok((response.status().as_u16(), body))
    }

    fn run(
        &self,
        request: request::Builder,
        body: impl AsSendBody,
        timeout: Duration,
    ) -> Result<Response<Body>, ureq::Error> {
        let request = self.agent.configure_request(request.body(body)?);
        self.agent.run(request.timeout_global(Some(timeout)).build())
    }
}

impl ParsedUrl {
    fn parse(text: &str) -> Result<ParsedUrl, &'static str> {
        if has_misplaced_login(text) {
            return Err(MISPLACED_LOGIN);
        }
        let uri: Uri = text.parse().map_err(|_| EXPECTED_URL)?;
        let scheme = uri.scheme_str().ok_or(EXPECTED_URL)?;
        let authority = uri.authority().ok_or(EXPECTED_URL)?.as_str();
        if !matches!(scheme, "http" | "https") || uri.query().is_some() {
            return Err(EXPECTED_URL);
        }
        let (login, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let without_login = format!("{scheme}://{address}{}", uri.path().trim_end_matches('/'));
        // Confluent's clients take a list of URLs.
        if address.is_empty() || without_login.contains(',') {
            return Err(EXPECTED_URL);
        }
        Ok(ParsedUrl {
            without_login,
            login: Secret::new(login),
            has_tls: scheme == "https",
            is_loopback: is_loopback(uri.host().unwrap_or_default()),
        })
    }
}

impl From<ureq::Error> for SendError {
    fn from(error: ureq::Error) -> SendError {
        match &error {
            ureq::Error::BodyExceedsLimit(_) => SendError::TooLarge,
            ureq::Error::Timeout(_) => SendError::TimedOut,
            ureq::Error::Io(cause) if cause.kind() == io::ErrorKind::TimedOut => {
                SendError::TimedOut
            }
            _ => SendError::Unreachable(explain(&error)),
        }
    }
}

/// Spells a subject as one segment of a path, or as the value of a query's field.
#[must_use]
pub fn encode_subject(subject: &str) -> String {
    utf8_percent_encode(subject, ENCODED).to_string()
}

/// Returns the header for the first that is given: the URL's login, the file's login, its token.
fn authorization(url: &ParsedUrl, file: &FileSettings) -> Option<Secret> {
    let login = match url.login.expose() {
        "" => file.login.expose().as_bytes().to_vec(),
        encoded => percent_decode_str(encoded).collect(),
    };
    if !login.is_empty() {
        return Some(Secret::new(format!("Basic {}", BASE64_STANDARD.encode(&login))));
    }
    let token = file.token.as_ref()?;
    Some(Secret::new(format!("Bearer {}", token.expose())))
}

fn is_loopback(host: &str) -> bool {
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
}

/// Says why a request has got no response.
fn explain(error: &ureq::Error) -> String {
    if let ureq::Error::Io(cause) = error {
        if let Some(tls_error) = cause.get_ref().and_then(|inner| inner.downcast_ref()) {
            let remedy = tls::remedy(tls_error).unwrap_or("check that the port has TLS");
            return format!("TLS has failed; {remedy}. Use the {PREFIX}ssl.* settings");
        }
        if cause.kind() == io::ErrorKind::ConnectionRefused {
            return "nothing listens on that port".to_owned();
        }
    }
    // The resolver's errors have no kind.
    if matches!(error, ureq::Error::HostNotFound) || error.to_string().contains("lookup") {
        "its host name is unknown".to_owned()
    } else if matches!(error, ureq::Error::Protocol(_)) {
        "its response is not HTTP; check the scheme and the port".to_owned()
    } else {
        "the connection has failed; check the scheme, the host and the port".to_owned()
    }
}

/// Detects a password that would pass for the port or the path, which error messages show.
fn has_misplaced_login(url: &str) -> bool {
    let Some((_, rest)) = url.split_once("://") else { return false };
    let (authority, after) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    // The colons of a login and of an IPv6 address begin no port.
    let end = authority.rsplit(['@', ']']).next().unwrap_or_default();
    let port = end.rsplit_once(':').map_or("", |(_, port)| port);
    after.contains('@') || !port.bytes().all(|byte| byte.is_ascii_digit())
}

/// Reads the login and the TLS settings, by the keys of Confluent's clients. Ignores other keys.
fn parse_file(text: &str, variables: Vec<(OsString, OsString)>) -> Result<FileSettings, String> {
    let (entries, errors) = properties::read(text);
    if let Some(error) = errors.first() {
        return Err(format!("line {}: {}", error.line, error.what));
    }
    let pairs = || entries.iter().map(|entry| (entry.key.as_str(), entry.value.as_str()));
    let providers = ConfigProviders::new(pairs(), variables);
    let mut file = FileSettings::default();
    for (key, value) in pairs() {
        let resolved = || match providers.resolve(value) {
            Ok(resolved) => Ok(resolved.unwrap_or_else(|| value.to_owned())),
            Err(error) => Err(format!("{key}: {error}")),
        };
        let short = key.strip_prefix(PREFIX).unwrap_or(key);
        if short == LOGIN_KEY {
            file.login = Secret::new(resolved()?);
        } else if short == TOKEN_KEY {
            let token = resolved()?;
            file.token = if token.is_empty() { None } else { Some(Secret::new(token)) };
        } else if key.starts_with(PREFIX) && short.starts_with("ssl.") {
            // Without the prefix, the key would be for brokers.
            file.tls.set(short, &resolved()?).map_err(|error| format!("{key}: {error}"))?;
        }
    }
    Ok(file)
}

fn read_text(path: &Path) -> Result<String, String> {
    text_file::read_lossy(path).map_err(|error| format!("cannot read it: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_in_the_url_is_sent_but_never_shown() {
        let new = |url: &str| {
            RegistryClient::new(&RegistrySettings { url: Secret::new(url), ..Default::default() })
        };
        let registry = new("http://a:b%40@localhost:1/path/").unwrap();
        assert_eq!(registry.url, "http://localhost:1/path");
        assert_eq!(registry.authorization, Some(Secret::new("Basic YTpiQA==")));
        for url in ["", "localhost:1", "ftp://a:b@c", "http://a?b", "http://a,http://b"] {
            assert_eq!(new(url).err().as_deref(), Some(EXPECTED_URL), "{url}");
        }
        for url in ["http://a:b/c@d", "http://a:1/c@d", "http://a:1#c@d", "http://a:b"] {
            assert_eq!(new(url).err().as_deref(), Some(MISPLACED_LOGIN), "{url}");
        }
        assert!(new("http://a:b@[::1]").is_ok());
    }
}
