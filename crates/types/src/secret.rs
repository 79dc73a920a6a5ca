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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatting_shows_only_whether_a_secret_is_set() {
        let (set, unset) = (Secret::new("hunter2"), Secret::default());
        assert_eq!(format!("{set} {set:?} <{unset}>"), "[hidden] \"[hidden]\" <>");
    }
}
