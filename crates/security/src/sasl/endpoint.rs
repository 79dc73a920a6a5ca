//! Reads token keys and tokens from a file or an HTTP server. Every read blocks.

use std::{collections::BTreeMap, fmt, fs::File, io::Read, path::PathBuf, time::Duration};

use tidelog_types::Secret;
use ureq::{
    Agent, Body,
    http::{Response, StatusCode, Uri},
};

use crate::tls::{self, TlsSettings};

const TIMEOUT: Duration = Duration::from_secs(10);
const CONTENT_BYTES_MAX: u64 = 1 << 20;

/// The location that a `sasl.oauthbearer.*.endpoint.url` names.
#[derive(Debug, Clone)]
pub(super) enum Endpoint {
    File(PathBuf),
    Http { url: Uri, tls: Box<TlsSettings> },
}

impl Endpoint {
    /// As in Kafka, the settings for HTTPS come from the login module's `ssl.*` options.
    pub fn parse(url: &str, jaas_options: &BTreeMap<String, Secret>) -> Result<Endpoint, String> {
        if let Some(path) = url.strip_prefix("file:") {
            return Ok(Endpoint::File(path.strip_prefix("//").unwrap_or(path).into()));
        }
        let url = (url.parse::<Uri>().ok())
            .filter(|url| matches!(url.scheme_str(), Some("http" | "https")))
            .ok_or("write a URL that starts with https://, http:// or file:")?;
        let mut tls = Box::<TlsSettings>::default();
        let is_for_tls = |key: &str| TlsSettings::PROPERTIES.iter().any(|it| it.key == key);
        for (key, value) in jaas_options.iter().filter(|(key, _)| is_for_tls(key)) {
            tls.set(key, value.expose()).map_err(|error| format!("JAAS option {error}"))?;
        }
        Ok(Endpoint::Http { url, tls })
    }

    pub fn is_file(&self) -> bool {
        matches!(self, Endpoint::File(_))
    }

    /// Returns whether requests leave this machine without TLS.
    pub fn is_unprotected(&self) -> bool {
        let Endpoint::Http { url, .. } = self else { return false };
        let is_local = matches!(url.host(), Some("localhost" | "127.0.0.1" | "[::1]"));
        url.scheme_str() == Some("http") && !is_local
    }

    pub fn check_truststore(&self) -> Result<(), String> {
        match self {
            Endpoint::File(_) => Ok(()),
            Endpoint::Http { url, tls } => agent(url, tls).map(drop),
        }
    }

    /// Returns the file's content, or the response to a GET request.
    pub fn get(&self) -> Result<Vec<u8>, String> {
        self.read(|agent, url| agent.get(url).header("Accept", "application/json").call())
    }

    /// Returns the file's content, or the response to posting `form`.
    pub fn post(&self, authorization: &Secret, form: &str) -> Result<Vec<u8>, String> {
        self.read(|agent, url| {
            (agent.post(url))
                .header("Accept", "application/json")
                .header("Authorization", authorization.expose())
                .content_type("application/x-www-form-urlencoded")
                .send(form)
        })
    }

    fn read(
        &self,
        request: impl FnOnce(Agent, &Uri) -> Result<Response<Body>, ureq::Error>,
    ) -> Result<Vec<u8>, String> {
        let failed = |error: &dyn fmt::Display| format!("can't read {self}: {error}");
        let reader: Box<dyn Read> = match self {
            Endpoint::File(path) => Box::new(File::open(path).map_err(|error| failed(&error))?),
            Endpoint::Http { url, tls } => {
                let response = request(agent(url, tls)?, url).map_err(|error| failed(&error))?;
                if response.status() != StatusCode::OK {
                    return Err(failed(&format_args!("HTTP status {}", response.status())));
                }
                Box::new(response.into_body().into_reader())
            }
        };
        let mut content = Vec::new();
        match reader.take(CONTENT_BYTES_MAX + 1).read_to_end(&mut content) {
            Ok(bytes) if bytes as u64 > CONTENT_BYTES_MAX => {
                Err(failed(&"the content is larger than 1 MiB"))
            }
            Ok(_) => Ok(content),
            Err(error) => Err(failed(&error)),
        }
    }
}

/// Omits a URL's user information and query, which may be secret.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::File(path) => write!(f, "{}", path.display()),
            Endpoint::Http { url, .. } => {
                let authority = url.authority().map_or("", |authority| authority.as_str());
                let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
                write!(f, "{}://{host}{}", url.scheme_str().unwrap_or_default(), url.path())
            }
        }
    }
}

/// Reads the truststore each time, so a renewed one needs no restart.
fn agent(url: &Uri, settings: &TlsSettings) -> Result<Agent, String> {
    let config = (url.scheme_str() == Some("https")).then(|| tls::client_config(settings));
    Ok(tls::http_agent(config.transpose().map_err(|error| error.to_string())?, TIMEOUT))
}
