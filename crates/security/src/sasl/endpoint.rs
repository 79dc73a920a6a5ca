//! Reads token keys and tokens from a file or an HTTP server. Every read blocks.

use std::{collections::BTreeMap, fmt, fs::File, io::Read, path::PathBuf, time::Duration};

use tidelog_types::Secret;
use ureq::{
    Agent, Body,
    http::{Response, StatusCode, Uri},
};

use crate::{
    text_file::as_utf8,
    tls::{self, TlsSettings},
};

const TIMEOUT: Duration = Duration::from_secs(10);
const CONTENT_BYTES_MAX: u64 = 1 << 20;
const REDIRECTS_MAX: usize = 10;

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

    /// Uses the truststore of `default`, unless the login module names one.
    pub fn or_trusting(mut self, default: &TlsSettings) -> Endpoint {
        if let Endpoint::Http { tls, .. } = &mut self
            && tls.truststore_location.is_empty()
            && tls.truststore_certificates.is_empty()
        {
            tls.truststore_location.clone_from(&default.truststore_location);
            tls.truststore_password.clone_from(&default.truststore_password);
        }
        self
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

    /// Returns the file's content, or the response to a GET request, which follows redirects.
    /// Only the endpoint's own server receives `authorization`.
    pub fn get(&self, authorization: Option<&Secret>) -> Result<Vec<u8>, String> {
        self.read(|first, tls| {
            let mut url = first.clone();
            for _ in 0..=REDIRECTS_MAX {
                let mut request = agent(&url, tls)?.get(&url).header("Accept", "application/json");
                let is_own = (url.scheme(), url.authority()) == (first.scheme(), first.authority());
                if let Some(value) = authorization.filter(|_| is_own) {
                    request = request.header("Authorization", value.expose());
                }
                let response = request.call().map_err(explain)?;
                let location = response.headers().get("Location").and_then(|it| it.to_str().ok());
                match location.filter(|_| response.status().is_redirection()) {
                    Some(location) => url = redirect_target(&url, location)?,
                    None => return Ok(response),
                }
            }
            Err(format!("the server redirects more than {REDIRECTS_MAX} times"))
        })
    }

    /// Returns the file's content, or the response to posting `form`. It follows no redirect,
    /// which could send the credentials to another server.
    pub fn post(&self, authorization: &Secret, form: &str) -> Result<Vec<u8>, String> {
        self.read(|url, tls| {
            (agent(url, tls)?.post(url))
                .header("Accept", "application/json")
                .header("Authorization", authorization.expose())
                .content_type("application/x-www-form-urlencoded")
                .send(form)
                .map_err(explain)
        })
    }

    fn read(
        &self,
        request: impl FnOnce(&Uri, &TlsSettings) -> Result<Response<Body>, String>,
    ) -> Result<Vec<u8>, String> {
        let failed = |error: &dyn fmt::Display| format!("can't read {self}: {error}");
        let reader: Box<dyn Read> = match self {
            Endpoint::File(path) => Box::new(File::open(path).map_err(|error| failed(&error))?),
            Endpoint::Http { url, tls } => {
                let response = request(url, tls).map_err(|error| failed(&error))?;
                if response.status() != StatusCode::OK {
                    return Err(failed(&format_args!("HTTP status {}", response.status())));
                }
                Box::new(response.into_body().into_reader())
            }
        };
        let mut content = Vec::new();
        match as_utf8(reader).take(CONTENT_BYTES_MAX + 1).read_to_end(&mut content) {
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

/// Resolves a `Location` header, which may be relative, against the URL of its request.
fn redirect_target(from: &Uri, location: &str) -> Result<Uri, &'static str> {
    let (scheme, path) = (from.scheme_str().unwrap_or_default(), from.path());
    let origin = format!("{scheme}://{}", from.authority().map_or("", |it| it.as_str()));
    let has_scheme = location.split(['/', '?', '#']).next().is_some_and(|it| it.contains(':'));
    let base = match location.as_bytes() {
        _ if has_scheme => String::new(),
        [b'/', b'/', ..] => format!("{scheme}:"),
        [b'/', ..] => origin,
        [b'?', ..] => origin + path,
        _ => origin + path.trim_end_matches(|c| c != '/'),
    };
    let target = (base + location).parse::<Uri>().unwrap_or_default();
    match (scheme, target.scheme_str()) {
        (_, Some("https")) | ("http", Some("http")) => Ok(target),
        (_, Some("http")) => Err("the server redirects from HTTPS to HTTP, which is unsafe"),
        _ => Err("the server redirects to something other than an HTTP or HTTPS URL"),
    }
}

/// Describes an error without the URL that it may quote.
fn explain(error: ureq::Error) -> String {
    match error {
        ureq::Error::BadUri(_) => "the URL is invalid".to_owned(),
        other => other.to_string(),
    }
}

/// Reads the truststore each time, so a renewed one needs no restart.
fn agent(url: &Uri, settings: &TlsSettings) -> Result<Agent, String> {
    let config = (url.scheme_str() == Some("https")).then(|| tls::client_config(settings));
    Ok(tls::http_agent(config.transpose().map_err(|error| error.to_string())?, TIMEOUT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_may_be_relative_but_never_leaves_https() {
        let from = Uri::from_static("https://a:1/b/c?d");
        for (location, expected) in [
            ("https://e/f", Some("https://e/f")),
            ("//e/f", Some("https://e/f")),
            ("/e?f=http://g", Some("https://a:1/e?f=http://g")),
            ("e", Some("https://a:1/b/e")),
            ("?e", Some("https://a:1/b/c?e")),
            ("http://a:1/b", None),
            ("file:///keys", None),
        ] {
            let target = redirect_target(&from, location).ok();
            assert_eq!(target, expected.map(Uri::from_static), "{location}");
        }
    }
}
