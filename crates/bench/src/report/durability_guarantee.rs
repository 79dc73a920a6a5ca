//! The broker's durability guarantee for acknowledged records, which a reader needs to interpret
//! any result.

use std::{collections::BTreeSet, fmt};

use serde::{Deserialize, Serialize};

use super::Report;

/// How the broker stored acknowledged records, as far as the tool could determine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Storage {
    /// Whether records were safe from a power loss once they were acknowledged.
    pub durability: Durability,
    /// The broker setting that determines durability, with its value: `flush.messages=1`.
    pub setting: Option<String>,
    /// The file system of the broker's data, such as `ext4`. Known only for a local process.
    pub file_system: Option<String>,
    /// The broker implementation, such as `Apache Kafka`.
    pub software: Option<String>,
}

/// How durable a record is when the broker acknowledges it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// The broker's settings do not reveal its durability.
    #[default]
    Unknown,
    /// The record is synced to disk.
    Synced,
    /// The record is only in the page cache, and is lost on a power failure.
    PageCache,
}

impl fmt::Display for Durability {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Durability::Unknown => "unknown",
            Durability::Synced => "synced",
            Durability::PageCache => "in the page cache, not synced to disk",
        })
    }
}

impl fmt::Display for Storage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let known = |fact: &Option<String>| fact.clone().unwrap_or_else(|| "unknown".to_owned());
        write!(out, "Acknowledged: {}", self.durability)?;
        if let Some(setting) = &self.setting {
            write!(out, " ({setting})")?;
        }
        let (file_system, software) = (known(&self.file_system), known(&self.software));
        write!(out, ". File system: {file_system}. Broker: {software}")
    }
}

impl Report {
    /// Describes the durability guarantee and the broker version in one line. Returns `None` if the
    /// report lacks this information, as reports from before 2027 may.
    pub(super) fn acknowledged(&self) -> Option<String> {
        let storage = self.storage.as_ref()?;
        if self.settings.get("acks").is_some_and(|acks| acks == "0") {
            return Some("Acknowledged: nothing (acks=0).".to_owned());
        }
        let version = self.version_of_broker().map(|version| format!(" {version}"));
        Some(format!("{storage}{}.", version.unwrap_or_default()))
    }

    /// Returns the broker's version from its `tidelog_build_info` metric, or else its
    /// `metadata.version` level, which identifies the Kafka release.
    fn version_of_broker(&self) -> Option<String> {
        let watched = self.runs.iter().filter_map(|run| run.broker.as_ref());
        let gauges: BTreeSet<&String> = watched.flat_map(|broker| broker.gauges.keys()).collect();
        let builds = gauges.into_iter().filter(|name| name.starts_with("tidelog_build_info"));
        let versions = builds.filter_map(|name| name.split_once("version=\"")?.1.split_once('"'));
        let level = || Some(format!("metadata.version {}", self.features.get("metadata.version")?));
        versions.map(|(version, _)| version.to_owned()).next().or_else(level)
    }
}
