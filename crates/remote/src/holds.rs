//! Tells the holds that stop a sweep from those that were released.
//!
//! A store may refuse to delete or replace a hold. A marker beside it then releases it, and the
//! holder's next hold has the name `HOLDER.SUFFIX`.

use std::collections::BTreeSet;

const RELEASED: &str = ".released";

/// The names in a prefix's folder of holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holds(pub BTreeSet<String>);

/// Returns the name or key of the marker that releases the hold with this name or key.
#[must_use]
pub fn release_marker(hold: &str) -> String {
    format!("{hold}{RELEASED}")
}

impl Holds {
    /// Returns the holds that stop the sweep, in order.
    #[must_use]
    pub fn active(&self) -> Vec<String> {
        let is_active = |name: &&String| !name.ends_with(RELEASED) && !self.is_released(name);
        self.0.iter().filter(is_active).cloned().collect()
    }

    /// Returns the active holds of one holder.
    #[must_use]
    pub fn active_of(&self, holder: &str) -> Vec<String> {
        self.active().into_iter().filter(|name| name.split('.').next() == Some(holder)).collect()
    }

    /// Returns whether a hold with this name has no effect.
    #[must_use]
    pub fn is_released(&self, name: &str) -> bool {
        self.0.contains(&release_marker(name))
    }

    /// Returns the names that may be deleted. A marker stays for as long as its hold does.
    #[must_use]
    pub fn unused(&self) -> Vec<&str> {
        let mut unused = Vec::new();
        for name in &self.0 {
            match name.strip_suffix(RELEASED) {
                Some(hold) if self.0.contains(hold) => unused.push(hold),
                Some(_) => unused.push(name.as_str()),
                None => {}
            }
        }
        unused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_releases_only_its_own_hold_and_outlasts_it() {
        let holds = Holds(["a", "a.released", "a.1", "ab", "c.released"].map(String::from).into());
        assert_eq!(holds.active(), ["a.1", "ab"]);
        assert_eq!(holds.active_of("a"), ["a.1"]);
        assert_eq!(holds.unused(), ["a", "c.released"]);
    }
}
