//! The client of a Confluent-compatible schema registry, with its login and its TLS settings.

use std::{
    env, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use serde_json::Value;
use tidelog_security::{
    config_providers::ConfigProviders,
    text_file,
    tls::{self, TlsSettings},
};
use tidelog_types::{Secret, properties};
use ureq::{Agent, http::Uri};

use crate::schema_id::SchemaId;

/// The time for fetching a schema with all its references.
const FETCH_TIME_MAX: Duration = Duration::from_secs(5);
/// The size of the responses for a schema and all its references.
const FETCHED_BYTES_MAX: u64 = 2 << 20;
/// The number of references of a schema, direct and indirect.
const REFERENCES_MAX: usize = 200;
/// The registry's codes for a subject, a version and a schema that it doesn't have.
const NO_SUBJECT: u64 = 40_401;
const NO_VERSION: u64 = 40_402;
const NO_SCHEMA: u64 = 40_403;
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');
/// The optional prefix of the login's key, and the prefix of the `ssl.*` keys.
const PREFIX: &str = "schema.registry.";
const LOGIN_KEY: &str = "basic.auth.user.info";
const EXPECTED_URL: &str = "expected one URL, such as http://HOST:8081 or https://HOST/PATH";
const MISPLACED_LOGIN: &str = "the URL has an @ after its host, or a port that is not a number; \
    percent-encode the password, such as %2F for /, %3F for ? and %23 for #";

/// Where a registry is, and how to connect to it.
#[derive(Debug, Clone)]
pub struct RegistrySettings {
    /// The URL. It may have a user and a password.
    pub url: Secret,
    /// A properties file with `basic.auth.user.info` and `schema.registry.ssl.*`.
    pub file: Option<PathBuf>,
}

/// A blocking client of one registry.
pub(crate) struct Registry {
    agent: Agent,
    /// The URL without the login.
    url: String,
    authorization: Option<Secret>,
}

/// A schema as the registry returns it.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RegisteredSchema {
    pub schema: String,
    /// Absent for Avro.
    pub schema_type: Option<String>,
    references: Option<Vec<Reference>>,
    pub id: Option<i32>,
    pub version: Option<i32>,
    /// It begins with the context, unless that is the default one.
    subject: Option<String>,
    #[serde(default)]
    rule_set: Value,
}

#[derive(Debug, Deserialize)]
struct Reference {
    name: String,
    subject: String,
    version: i32,
}

/// The name and the text of referenced schemas. Each comes after those that it refers to.
pub(crate) type References = Vec<(String, String)>;

/// Why a schema could not be fetched.
#[derive(Debug, Clone)]
pub(crate) enum FetchError {
    /// Other schemas would fail too.
    Unavailable(String),
    /// The registry has failed or denied this request. The schema may exist.
    Refused(String),
    /// The registry doesn't have it.
    Missing(String),
    /// The cause is the schema itself.
    Rejected(String),
}

/// What is left of the limits for one schema.
struct FetchBudget {
    deadline: Instant,
    bytes: u64,
    /// The subjects and versions that were requested.
    requested: Vec<(String, i32)>,
}

impl From<FetchError> for String {
    fn from(error: FetchError) -> String {
        use FetchError::{Missing, Refused, Rejected, Unavailable};
        let (Unavailable(why) | Refused(why) | Missing(why) | Rejected(why)) = error;
        why
    }
}

impl FetchBudget {
    fn new() -> FetchBudget {
        let deadline = Instant::now() + FETCH_TIME_MAX;
        FetchBudget { deadline, bytes: FETCHED_BYTES_MAX, requested: Vec::new() }
    }
}

impl RegisteredSchema {
    /// Returns whether serializers transform or check records by rules.
    pub fn has_rules(&self) -> bool {
        ["domainRules", "encodingRules"].iter().any(|kind| !self.rule_set[kind][0].is_null())
    }
}

impl RegistrySettings {
    /// Checks the URL, and reads the file and the stores that it names. Sends no request.
    ///
    /// # Errors
    /// Says what is wrong, without quoting a secret.
    pub fn check(&self) -> Result<(), String> {
        Registry::new(self).map(drop)
    }
}

impl Registry {
    pub fn new(settings: &RegistrySettings) -> Result<Registry, String> {
        let text = settings.url.expose().trim();
        if has_misplaced_login(text) {
            return Err(MISPLACED_LOGIN.to_owned());
        }
        let uri: Uri = text.parse().map_err(|_| EXPECTED_URL)?;
        let (Some(scheme @ ("http" | "https")), Some(authority), None) =
            (uri.scheme_str(), uri.authority().map(|it| it.as_str()), uri.query())
        else {
            return Err(EXPECTED_URL.to_owned());
        };
        let (in_url, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let url = format!("{scheme}://{address}{}", uri.path().trim_end_matches('/'));
        if address.is_empty() || url.contains(',') {
            return Err(EXPECTED_URL.to_owned());
        }
        let (in_file, tls_settings) = match &settings.file {
            Some(path) => read_file(path).map_err(|why| format!("{}: {why}", path.display()))?,
            None => Default::default(),
        };
        let login = match in_url {
            "" => in_file.expose().as_bytes().to_vec(),
            _ => percent_decode_str(in_url).collect(),
        };
        let basic = || Secret::new(format!("Basic {}", BASE64_STANDARD.encode(&login)));
        let tls = (scheme == "https").then(|| tls::client_config(&tls_settings)).transpose();
        let tls = tls.map_err(|error| format!("the {PREFIX}ssl.* settings: {error}"))?;
        let agent = tls::http_agent(tls, FETCH_TIME_MAX);
        Ok(Registry { agent, url, authorization: (!login.is_empty()).then(basic) })
    }

    /// Fetches a schema with its references. Those of a JSON Schema are optional, because decoding
    /// doesn't need them.
    pub fn fetch(
        &self,
        id: SchemaId,
        subject: &str,
        with_json_references: bool,
    ) -> Result<(RegisteredSchema, References), FetchError> {
        let (mut budget, mut references) = (FetchBudget::new(), References::new());
        let in_context = format!("{}?subject={}", id.path(), utf8_percent_encode(subject, ENCODED));
        let mut root = match self.get(&in_context, &mut budget) {
            // Some registries find an id only under a subject that has it.
            Err(FetchError::Missing(_)) if context_of(subject).is_empty() => {
                self.get(&id.path(), &mut budget)?
            }
            found => found?,
        };
        root.subject.get_or_insert_with(|| subject.to_owned());
        if with_json_references || root.schema_type.as_deref() != Some("JSON") {
            self.add_references(&root, &mut references, &mut budget)?;
        }
        Ok((root, references))
    }

    /// Fetches a subject's version, which may be `latest`. Returns `None` if the subject has none.
    pub fn version(
        &self,
        subject: &str,
        version: &str,
    ) -> Result<Option<RegisteredSchema>, FetchError> {
        match self.get(&version_path(subject, version), &mut FetchBudget::new()) {
            Err(FetchError::Missing(_)) if version == "latest" => Ok(None),
            found => found.map(Some),
        }
    }

    fn add_references(
        &self,
        schema: &RegisteredSchema,
        found: &mut References,
        budget: &mut FetchBudget,
    ) -> Result<(), FetchError> {
        for Reference { name, subject, version } in schema.references.iter().flatten() {
            // A reference without a context is in that of its schema.
            let subject = match context_of(subject) {
                "" => [context_of(schema.subject.as_deref().unwrap_or_default()), subject].concat(),
                _ => subject.clone(),
            };
            let key = (subject.clone(), *version);
            if budget.requested.contains(&key) || found.iter().any(|it| it.0 == *name) {
                continue;
            }
            if budget.requested.len() == REFERENCES_MAX {
                return Err(FetchError::Rejected(format!(
                    "the schema has over {REFERENCES_MAX} references"
                )));
            }
            budget.requested.push(key);
            // Records outlive the soft deletion of their schemas.
            let path = version_path(&subject, &version.to_string()) + "?deleted=true";
            let referenced =
                RegisteredSchema { subject: Some(subject), ..self.get(&path, budget)? };
            self.add_references(&referenced, found, budget)?;
            found.push((name.clone(), referenced.schema));
        }
        Ok(())
    }

    fn get(&self, path: &str, budget: &mut FetchBudget) -> Result<RegisteredSchema, FetchError> {
        let url = &self.url;
        let failed = |error| match error {
            ureq::Error::BodyExceedsLimit(_) => FetchError::Rejected(format!(
                "the schema is larger than {} MiB with its references",
                FETCHED_BYTES_MAX >> 20
            )),
            _ => FetchError::Unavailable(format!(
                "cannot reach the registry at {url}: {}",
                explain(&error)
            )),
        };
        let time_left = budget.deadline.saturating_duration_since(Instant::now());
        let request = self.agent.get(format!("{url}{path}")).config();
        let mut request = request.timeout_global(Some(time_left)).build();
        if let Some(authorization) = &self.authorization {
            request = request.header("authorization", authorization.expose());
        }
        let mut response = request.call().map_err(failed)?;
        let status = response.status().as_u16();
        let refusal = |advice| format!("the registry at {url} responds with {status}: {advice}");
        let path = path.split('?').next().unwrap_or_default();
        let mut read_body = || response.body_mut().with_config().limit(budget.bytes).read_to_vec();
        match status {
            200 => {}
            401 => return Err(FetchError::Unavailable(refusal(format!("check {LOGIN_KEY}")))),
            403 => return Err(FetchError::Refused(refusal(format!("permit reading {path}")))),
            404 => {
                let body =
                    read_body().ok().and_then(|it| serde_json::from_slice::<Value>(&it).ok());
                return Err(match body.and_then(|it| it["error_code"].as_u64()) {
                    Some(NO_SUBJECT | NO_VERSION | NO_SCHEMA) => {
                        FetchError::Missing(refusal(format!("it has no {path}")))
                    }
                    _ => FetchError::Refused(refusal(format!(
                        "it doesn't serve {path}; check the URL"
                    ))),
                });
            }
            _ => return Err(FetchError::Refused(refusal("check its URL and its log".to_owned()))),
        }
        let body = read_body().map_err(failed)?;
        budget.bytes = budget.bytes.saturating_sub(body.len() as u64);
        serde_json::from_slice(&body).map_err(|_| {
            FetchError::Refused(refusal("the body is not a schema; check the URL".to_owned()))
        })
    }
}

fn version_path(subject: &str, version: &str) -> String {
    format!("/subjects/{}/versions/{version}", utf8_percent_encode(subject, ENCODED))
}

/// Returns a subject's prefix `:.CONTEXT:`, or nothing.
fn context_of(subject: &str) -> &str {
    let end = subject.strip_prefix(":.").and_then(|rest| rest.find(':'));
    end.map_or("", |end| &subject[..end + ":.:".len()])
}

/// Says why a request has got no response.
fn explain(error: &ureq::Error) -> String {
    let cause = if let ureq::Error::Io(cause) = error { Some(cause) } else { None };
    let of_tls = cause.and_then(|it| it.get_ref()?.downcast_ref()).map(tls::remedy);
    if let Some(remedy) = of_tls {
        let remedy = remedy.unwrap_or("check that the port has TLS");
        return format!("TLS has failed; {remedy}. Use the {PREFIX}ssl.* settings");
    }
    match (error, cause.map(io::Error::kind)) {
        (ureq::Error::Timeout(_), _) | (_, Some(io::ErrorKind::TimedOut)) => {
            format!("it has not responded within {} s", FETCH_TIME_MAX.as_secs())
        }
        (_, Some(io::ErrorKind::ConnectionRefused)) => "nothing listens on that port".to_owned(),
        // The resolver's errors have no kind.
        _ if matches!(error, ureq::Error::HostNotFound) || error.to_string().contains("lookup") => {
            "its host name is unknown".to_owned()
        }
        (ureq::Error::Protocol(_), _) => {
            "its response is not HTTP; check the scheme and the port".to_owned()
        }
        _ => "the connection has failed; check the scheme, the host and the port".to_owned(),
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
fn read_file(path: &Path) -> Result<(Secret, TlsSettings), String> {
    let text = text_file::read(path).map_err(|error| format!("cannot read it: {error}"))?;
    let (entries, errors) = properties::read(&text);
    if let Some(error) = errors.first() {
        return Err(format!("line {}: {}", error.line, error.what));
    }
    let pairs = || entries.iter().map(|entry| (entry.key.as_str(), entry.value.as_str()));
    let providers = ConfigProviders::new(pairs(), env::vars_os());
    let (mut login, mut tls_settings) = (Secret::default(), TlsSettings::default());
    for (key, value) in pairs() {
        let resolved = || match providers.resolve(value) {
            Ok(resolved) => Ok(resolved.unwrap_or_else(|| value.to_owned())),
            Err(error) => Err(format!("{key}: {error}")),
        };
        let short = key.strip_prefix(PREFIX);
        if short.unwrap_or(key) == LOGIN_KEY {
            login = Secret::new(resolved()?);
        } else if let Some(short) = short.filter(|it| it.starts_with("ssl.")) {
            tls_settings.set(short, &resolved()?).map_err(|error| format!("{key}: {error}"))?;
        }
    }
    Ok((login, tls_settings))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_in_the_url_is_sent_but_never_shown() {
        let new =
            |url: &str| Registry::new(&RegistrySettings { url: Secret::new(url), file: None });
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
