//! The topics that still grow to the default replication factor, in a field of DescribeCluster.
//!
//! They also shrink when a node is removed, which the commands must know to preview a removal.

use super::tags::DescribeClusterTag;

/// The tag of the request's empty field. The response's has a JSON array with the names of those
/// topics that the user may describe.
pub const TAG: i32 = DescribeClusterTag::GrowingTopics as i32;
