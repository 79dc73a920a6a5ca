//! The settings of a topic or a broker, and the values that they will have after a change.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Serialize, Serializer};

use crate::{
    command_error::{Exit, Failure},
    text::NONE,
};

pub const MIN_INSYNC: &str = "min.insync.replicas";
/// The text that stands for a secret value.
pub(super) const HIDDEN: &str = "[hidden]";

/// The settings of one topic or broker, by key.
pub type Settings = BTreeMap<String, Setting>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// The effective value.
    pub current: Level,
    /// Every value that is set, from the effective one down to the default.
    pub levels: Vec<Level>,
    pub is_secret: bool,
    /// Whether only a restart can change it.
    pub is_static: bool,
}

/// A value, and where it is set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Level {
    pub origin: Origin,
    /// `None` if the value is null, secret or unknown.
    pub value: Option<String>,
}

/// Kafka's `ConfigSource`, in order of precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Origin {
    Topic,
    Group,
    Node,
    Cluster,
    /// A file, a variable or a flag with which the broker was started.
    Static,
    Default,
}

/// A requested change of one setting.
#[derive(Clone)]
pub struct Change {
    pub key: String,
    /// `None` removes the stored value.
    pub value: Option<String>,
    pub is_secret: bool,
}

impl Setting {
    /// Returns the effective value once a change is stored at `origin`.
    pub fn after(&self, change: &Change, origin: Origin) -> Level {
        if self.current.origin < origin {
            return self.current.clone();
        }
        match &change.value {
            Some(value) => Level { origin, value: Some(value.clone()) },
            None if self.current.origin > origin => self.current.clone(),
            // The controller chooses the cluster's minimum, and no synonym reveals it.
            None if origin == Origin::Cluster && change.key == MIN_INSYNC => Level::UNKNOWN,
            None => {
                let inherited = self.levels.iter().find(|level| level.origin > origin);
                inherited.cloned().unwrap_or(Level::UNKNOWN)
            }
        }
    }

    /// Returns the value that is stored at `origin`, even if another one overrides it.
    pub fn stored_at(&self, origin: Origin) -> Option<&Level> {
        [&self.current].into_iter().chain(&self.levels).find(|level| level.origin == origin)
    }
}

impl Level {
    /// A default that the broker doesn't report.
    const UNKNOWN: Level = Level { origin: Origin::Default, value: None };

    /// Formats the value for a table.
    pub fn show(&self, is_secret: bool) -> String {
        match self.value.as_deref() {
            None | Some("") if is_secret && self.origin == Origin::Default => NONE,
            _ if is_secret => HIDDEN,
            Some("") => "\"\"",
            value => value.unwrap_or(NONE),
        }
        .to_owned()
    }

    pub fn number(&self) -> Option<i64> {
        self.value.as_ref()?.trim().parse().ok()
    }
}

impl Origin {
    pub fn from_wire(source: i8) -> Origin {
        match source {
            1 => Origin::Topic,
            2 => Origin::Node,
            3 => Origin::Cluster,
            4 => Origin::Static,
            8 => Origin::Group,
            _ => Origin::Default,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Origin::Topic => "topic",
            Origin::Group => "group",
            Origin::Node => "node",
            Origin::Cluster => "cluster",
            Origin::Static => "static",
            Origin::Default => "default",
        }
    }
}

impl Serialize for Origin {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl Change {
    /// Stores a value.
    pub fn set(key: &str, value: &str) -> Change {
        Change { key: key.to_owned(), value: Some(value.to_owned()), is_secret: false }
    }

    /// Removes the stored value, so that the default applies.
    pub fn unset(key: &str) -> Change {
        Change { key: key.to_owned(), value: None, is_secret: false }
    }
}

/// Rejects a command line that changes a key twice.
pub fn check_distinct(changes: &[Change]) -> Result<(), Failure> {
    let mut seen = BTreeSet::new();
    match changes.iter().find(|change| !seen.insert(&change.key)) {
        Some(Change { key, .. }) => Err(Failure::new(Exit::Usage, format!("{key} is named twice"))),
        None => Ok(()),
    }
}

/// Rejects settings that give one key two values. Brokers would keep the last.
pub fn check_one_value_each(settings: &[(String, String)]) -> Result<(), Failure> {
    let mut values = BTreeMap::new();
    for (key, value) in settings {
        if values.insert(key, value.trim()).is_some_and(|earlier| earlier != value.trim()) {
            let why = format!("{key} is named twice, with different values");
            return Err(Failure::new(Exit::Usage, why).tip("keep one of them"));
        }
    }
    Ok(())
}

/// Returns the milliseconds in the unit that a key ends with, or 1 if it names no larger unit.
pub(super) fn unit_ms(key: &str) -> i64 {
    match key.rsplit('.').next() {
        Some("hours") => 3_600_000,
        Some("minutes") => 60_000,
        _ => 1,
    }
}

/// Builds a dynamic setting from its values, highest precedence first.
#[cfg(any(test, feature = "test-fixtures"))]
pub fn setting(levels: &[(Origin, &str)]) -> Setting {
    let level = |&(origin, value): &(Origin, &str)| Level { origin, value: Some(value.into()) };
    let levels: Vec<Level> = levels.iter().map(level).collect();
    Setting { current: levels[0].clone(), levels, is_secret: false, is_static: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_takes_effect_unless_a_more_specific_value_overrides_it() {
        use Origin::{Cluster, Default, Node, Static};
        let (set, unset) = (Change::set("k", "new"), Change::unset("k"));
        let all = [(Node, "n"), (Cluster, "c"), (Static, "s"), (Default, "d")];
        for (levels, change, origin, expected) in [
            (&all[..], &set, Node, (Node, Some("new"))),
            (&all[..], &set, Cluster, (Node, Some("n"))),
            (&all[2..], &set, Cluster, (Cluster, Some("new"))),
            (&all[..], &unset, Node, (Cluster, Some("c"))),
            (&all[..], &unset, Cluster, (Node, Some("n"))),
            (&all[1..], &unset, Cluster, (Static, Some("s"))),
            (&all[2..], &unset, Node, (Static, Some("s"))),
            (&all[..1], &unset, Node, (Default, None)),
            (&all[1..], &Change::unset(MIN_INSYNC), Cluster, (Default, None)),
        ] {
            let after = setting(levels).after(change, origin);
            assert_eq!((after.origin, after.value.as_deref()), expected, "{levels:?} {origin:?}");
        }
    }
}
