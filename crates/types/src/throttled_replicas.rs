//! The value of a topic's `leader.` and `follower.replication.throttled.replicas`.

use std::{collections::BTreeSet, fmt};

use crate::{
    BrokerId,
    secret::redact,
    setting_definition::{Property, PropertyError, PropertyValue},
};

/// A list of `PARTITION:BROKER` entries, or `*`. Reading skips malformed entries, because earlier
/// releases stored them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ThrottledReplicas {
    text: String,
    is_all: bool,
    replicas: BTreeSet<(i32, BrokerId)>,
}

impl ThrottledReplicas {
    /// Returns whether the list includes a broker's replica of a partition.
    #[must_use]
    pub fn contains(&self, partition: i32, broker: BrokerId) -> bool {
        self.is_all || self.replicas.contains(&(partition, broker))
    }

    /// Rejects a list with its first malformed entry.
    pub(crate) fn check(property: &Property, text: &str) -> Result<(), PropertyError> {
        match entries(text).find(|entry| replica(entry).is_none()) {
            Some(entry) if entries(text).ne(["*"]) => Err(PropertyError::Invalid {
                key: property.key,
                value: redact(entry),
                expected: "PARTITION:BROKER pairs, such as 0:1,0:2, or only *".to_owned(),
            }),
            _ => Ok(()),
        }
    }
}

impl PropertyValue for ThrottledReplicas {
    fn read(text: &str) -> Option<ThrottledReplicas> {
        Some(ThrottledReplicas {
            text: text.to_owned(),
            is_all: entries(text).any(|entry| entry == "*"),
            replicas: entries(text).filter_map(replica).collect(),
        })
    }
}

impl fmt::Display for ThrottledReplicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}

fn replica(entry: &str) -> Option<(i32, BrokerId)> {
    let number = |text: &str| text.parse::<i32>().ok().filter(|number| *number >= 0);
    let (partition, broker) = entry.split_once(':')?;
    Some((number(partition)?, BrokerId(number(broker)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_names_replicas_or_all() {
        for (list, expected) in
            [("", false), ("*", true), ("0:1,3:2", true), ("3:1", false), ("x, 3:2", true)]
        {
            let replicas = ThrottledReplicas::read(list).unwrap();
            assert_eq!(replicas.contains(3, BrokerId(2)), expected, "{list:?}");
        }
    }
}
