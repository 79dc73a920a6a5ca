//! The digests of what a form's page has shown.

use std::{
    fmt,
    hash::{DefaultHasher, Hash, Hasher as _},
};

/// What the user saw. The digests guard against accidents; ACLs guard against users.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Seen {
    pub inputs: u64,
    /// The page's facts, and what its preview has promised.
    pub cluster: u64,
}

impl Seen {
    /// Returns `None` for an empty field. Other text that isn't two digests matches no page.
    pub fn parse(text: &str) -> Option<Seen> {
        if text.is_empty() {
            return None;
        }
        let (inputs, cluster) = text.split_once('-').unwrap_or_default();
        let number = |digits| u64::from_str_radix(digits, 16).unwrap_or_default();
        Some(Seen { inputs: number(inputs), cluster: number(cluster) })
    }
}

impl fmt::Display for Seen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}", self.inputs, self.cluster)
    }
}

/// Returns the same number on every node of one release, and after a restart.
pub(super) fn digest(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
