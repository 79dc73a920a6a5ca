//! Text that must not appear in logs, errors or reports.

use std::fmt;

use crate::setting_definition::PropertyValue;

/// A password, key or token. `Display` and `Debug` hide it; only [`Secret::expose`] returns it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(String);

impl Secret {
    /// The text that replaces a secret, as in Kafka.
    pub const HIDDEN: &str = "[hidden]";

    /// Wraps a secret text.
    pub fn new(text: impl Into<String>) -> Secret {
        Secret(text.into())
    }

    /// Returns the secret text.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns whether the secret is unset.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_empty() { "" } else { Secret::HIDDEN })
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

impl PropertyValue for Secret {
    fn read(text: &str) -> Option<Secret> {
        Some(Secret::new(text))
    }
}

/// Returns a public setting's value as it may be shown: without a URL's user and query, and without
/// a secret that was meant for another setting.
#[must_use]
pub fn redact(value: &str) -> String {
    match misplaced_secret(value) {
        Some(start) => format!("{}{}", &value[..start], Secret::HIDDEN),
        None => redact_url(value).unwrap_or_else(|| value.to_owned()),
    }
}

/// Returns where a private key or the value of an option such as `password=` begins, unless the
/// value is a URL.
#[must_use]
pub fn misplaced_secret(value: &str) -> Option<usize> {
    if value.contains("PRIVATE KEY") {
        return Some(0);
    }
    redact_url(value).is_none().then(|| secret_option(value))?
}

fn secret_option(text: &str) -> Option<usize> {
    let mut end = 0;
    text.split_inclusive('=').find_map(|part| {
        end += part.len();
        let name = part.strip_suffix('=')?.split_whitespace().next_back()?.to_ascii_lowercase();
        let is_secret = ["password", "passphrase", "secret"].iter().any(|it| name.ends_with(it));
        (is_secret || name.starts_with("user_")).then_some(end)
    })
}

/// Returns `None` unless the value is the URL of a server or a bucket, which may be in quotes.
fn redact_url(value: &str) -> Option<String> {
    let (scheme, rest) = value.split_once("://")?;
    let name = scheme.trim_start_matches(['"', '\'', ' ']).to_ascii_lowercase();
    if !matches!(name.as_str(), "http" | "https" | "s3" | "az" | "gs") {
        return None;
    }
    let hidden = Secret::HIDDEN;
    let query = rest.find(['?', '#']).map(|mark| mark + 1);
    let rest = match query.into_iter().chain(secret_option(rest)).min() {
        Some(start) => format!("{}{hidden}", &rest[..start]),
        None => rest.to_owned(),
    };
    Some(match rest.rsplit_once('@') {
        Some((_, address)) => format!("{scheme}://{hidden}@{address}"),
        None => format!("{scheme}://{rest}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatting_shows_only_whether_a_secret_is_set() {
        let (set, unset) = (Secret::new("hunter2"), Secret::default());
        assert_eq!(format!("{set} {set:?} <{unset}>"), "[hidden] \"[hidden]\" <>");
    }
}
