//! The topic settings that delete records, and which of their values keeps most.

use crate::TopicSettings;

/// The key of the only such setting that is not a number.
pub const CLEANUP_POLICY: &str = "cleanup.policy";
const NEVER: &str = "9223372036854775807";

/// The settings that delete records, each with the value that keeps all.
pub const DELETION_SETTINGS: [(&str, &str); 6] = [
    (CLEANUP_POLICY, ""),
    ("delete.retention.ms", NEVER),
    ("max.compaction.lag.ms", NEVER),
    ("min.compaction.lag.ms", NEVER),
    ("retention.bytes", "-1"),
    ("retention.ms", "-1"),
];

/// Returns the value that keeps all records, or `None` for a setting that deletes none.
#[must_use]
pub fn keeps_all(key: &str) -> Option<&'static str> {
    DELETION_SETTINGS.iter().find(|it| it.0 == key).map(|it| it.1)
}

/// Combines two values of one setting into one that deletes only what both delete. For cleanup
/// policies, that is the policies that they share, in alphabetical order.
#[must_use]
pub fn keeps_most(a: &str, b: &str) -> String {
    if let (Ok(a), Ok(b)) = (a.parse::<i64>(), b.parse::<i64>()) {
        return if a.min(b) < 0 { -1 } else { a.max(b) }.to_string();
    }
    let shared = ["compact", "delete"].into_iter().filter(|it| a.contains(it) && b.contains(it));
    Vec::from_iter(shared).join(",")
}

impl TopicSettings {
    /// Returns a setting's value in a form that is the same for equivalent values.
    #[must_use]
    pub fn normalized(&self, key: &str) -> Option<String> {
        self.get(key).map(|it| if key == CLEANUP_POLICY { keeps_most(&it, &it) } else { it })
    }

    /// Returns whether a setting has this value, or an equivalent one.
    #[must_use]
    pub fn has_value(&self, key: &str, value: &str) -> bool {
        let changed = self.with_overrides([(key, value)]);
        changed.is_ok_and(|changed| changed.normalized(key) == self.normalized(key))
    }

    /// Returns these defaults with a topic's stored settings, except those that only another
    /// release knows. Such a setting may protect records, so no default then deletes any.
    #[must_use]
    pub fn with_stored<'a>(
        &self,
        stored: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> TopicSettings {
        let stored = Vec::from_iter(stored);
        self.with_overrides(stored.iter().copied()).unwrap_or_else(|_| {
            let mut settings = TopicSettings {
                cleanup_policy: keeps_most(&self.cleanup_policy, "delete"),
                delete_retention_ms: i64::MAX,
                retention_bytes: -1,
                retention_ms: -1,
                ..self.clone()
            };
            for (key, value) in stored {
                if let (Err(_), Some(all)) = (settings.set(key, value), keeps_all(key)) {
                    settings.set(key, all).expect("the value that keeps all must be valid");
                }
            }
            settings
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> impl Iterator<Item = (&str, &str)> {
        text.split(' ').filter_map(|pair| pair.split_once('='))
    }

    #[test]
    fn two_values_together_delete_only_what_both_delete() {
        for (a, b, expected) in [
            ("9", "10", "10"),
            ("-1", "10", "-1"),
            ("compact", "delete", ""),
            ("delete, compact", "delete", "delete"),
            ("delete,compact", "compact,delete", "compact,delete"),
        ] {
            assert_eq!([keeps_most(a, b), keeps_most(b, a)], [expected; 2]);
        }
    }

    #[test]
    fn a_topic_with_an_unknown_setting_keeps_its_others_and_deletes_nothing_by_a_default() {
        let with = |base: &TopicSettings, text| base.with_overrides(pairs(text)).unwrap();
        let defaults =
            with(&TopicSettings::default(), "cleanup.policy=compact,delete retention.bytes=9");
        let mut keeping =
            with(&defaults, "cleanup.policy=delete retention.bytes=-1 retention.ms=-1");
        keeping.delete_retention_ms = i64::MAX;
        for (stored, base, applied) in [
            ("segment.ms=5", &defaults, "segment.ms=5"),
            ("new=1 segment.ms=5", &keeping, "segment.ms=5"),
            ("new=1 retention.ms=5", &keeping, "retention.ms=5"),
            ("retention.ms=1y", &keeping, ""),
            ("cleanup.policy=archive retention.ms=5", &keeping, "cleanup.policy= retention.ms=5"),
        ] {
            assert_eq!(defaults.with_stored(pairs(stored)), with(base, applied), "{stored}");
        }
        assert!(defaults.with_overrides(DELETION_SETTINGS).is_ok());
    }
}
