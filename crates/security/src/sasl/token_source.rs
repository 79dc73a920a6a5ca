//! Gets a client's OAUTHBEARER token from a file, or with OAuth's client credentials grant.

use std::{
    fmt::Write as _,
    sync::Mutex,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::Deserialize;
use tidelog_base::lock;
use tidelog_types::Secret;

use super::{endpoint::Endpoint, jwt::unverified_expiry};

/// The part of a token's remaining lifetime for which new connections use it.
const REUSE_FACTOR: f64 = 0.8;

/// Where tokens come from, and the last one from a server.
#[derive(Debug)]
pub(super) struct TokenSource {
    endpoint: Endpoint,
    authorization: Secret,
    form: String,
    cached: Mutex<Option<CachedToken>>,
}

#[derive(Debug)]
struct CachedToken {
    token: Secret,
    fetched_at: Instant,
    reuse_for: Duration,
}

impl TokenSource {
    /// A file needs neither `authorization` nor `scope`.
    pub fn new(endpoint: Endpoint, authorization: Secret, scope: Option<&str>) -> TokenSource {
        let scope = scope.map(|scope| format!("&scope={}", form_encode(scope)));
        let form = format!("grant_type=client_credentials{}", scope.unwrap_or_default());
        TokenSource { endpoint, authorization, form, cached: Mutex::new(None) }
    }

    /// Returns a token. Concurrent callers wait for one request.
    pub fn token(&self) -> Result<Secret, String> {
        if self.endpoint.is_file() {
            return self.checked(&String::from_utf8_lossy(&self.endpoint.get()?));
        }
        let mut cached = lock(&self.cached);
        if let Some(fresh) = cached.as_ref().filter(|c| c.fetched_at.elapsed() < c.reuse_for) {
            return Ok(fresh.token.clone());
        }
        #[derive(Deserialize)]
        struct TokenResponse {
            access_token: String,
        }
        let response = self.endpoint.post(&self.authorization, &self.form)?;
        let response: TokenResponse = serde_json::from_slice(&response)
            .map_err(|_| format!("the response of {} has no access_token", self.endpoint))?;
        let token = self.checked(&response.access_token)?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let expiry = Duration::from_secs(unverified_expiry(&token).unwrap_or(0));
        let reuse_for = expiry.saturating_sub(now).mul_f64(REUSE_FACTOR);
        *cached = Some(CachedToken { token: token.clone(), fetched_at: Instant::now(), reuse_for });
        Ok(token)
    }

    fn checked(&self, text: &str) -> Result<Secret, String> {
        let token = text.trim();
        match !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic()) {
            true => Ok(Secret::new(token)),
            false => Err(format!("{} must return exactly one token", self.endpoint)),
        }
    }
}

/// Returns the value of an `Authorization` header for HTTP Basic.
pub(super) fn basic_authorization(user: &str, password: &str) -> Secret {
    Secret::new(format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))))
}

pub(super) fn form_encode(text: &str) -> String {
    text.bytes().fold(String::new(), |mut encoded, byte| {
        match byte {
            b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b'-' | b'.' | b'_' => {
                encoded.push(byte.into())
            }
            _ => write!(encoded, "%{byte:02X}").expect("writing to a String cannot fail"),
        }
        encoded
    })
}
