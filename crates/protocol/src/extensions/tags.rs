//! The tags of Tidelog's fields in DescribeCluster.

/// A request and its response use the same tag. The numbers lie far above those that Kafka assigns,
/// and the compiler rejects one that appears twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i32)]
pub(super) enum DescribeClusterTag {
    NodeReport = 10_000,
    Activity = 10_001,
    Backup = 10_002,
    Mirror = 10_003,
    Registry = 10_004,
    /// Only in a response, beside the node's report.
    ProblemFacts = 10_005,
    /// Likewise.
    Warnings = 10_006,
    /// Likewise.
    DiskUsers = 10_007,
    Loss = 10_010,
    RegistryTopic = 10_014,
    GrowingTopics = 10_015,
    GroupReset = 10_062,
}

#[cfg(test)]
mod tests {
    use crate::extensions::{
        activity, backup, group_reset, loss, mirror, node_report::NodeReport, registry,
    };

    #[test]
    fn each_request_has_its_own_released_tag() {
        let mut tags = Vec::from_iter(NodeReport::request_fields().into_keys());
        tags.extend(activity::to_tagged_fields(&()).into_keys());
        tags.extend(backup::to_tagged_fields(&()).into_keys());
        tags.extend([mirror::TAG, registry::TAG, loss::TAG, registry::TOPIC_TAG, group_reset::TAG]);
        assert_eq!(tags, [10_000, 10_001, 10_002, 10_003, 10_004, 10_010, 10_014, 10_062]);
    }
}
