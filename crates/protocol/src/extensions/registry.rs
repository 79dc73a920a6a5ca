//! The address of a node's schema registry, sent as JSON in a tagged field of DescribeCluster.
//!
//! So the commands find the registry with only a broker's address. The request needs no right.

use serde::{Deserialize, Serialize};

use super::tags::DescribeClusterTag;

/// The tag of the request's empty field, and of the response's.
pub const TAG: i32 = DescribeClusterTag::Registry as i32;
/// The tag of another empty field. The response's has `registry.topic` as a JSON string, if the
/// user may describe that topic.
pub const TOPIC_TAG: i32 = DescribeClusterTag::RegistryTopic as i32;

/// Where a client finds the registry of the node that it has asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryReport {
    /// The URL.
    pub url: String,
    /// Whether the registry has its topic, or has lost it. Otherwise there is no schema.
    pub is_used: bool,
}
