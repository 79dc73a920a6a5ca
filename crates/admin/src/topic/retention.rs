//! Says in words how long topics keep their records.

use std::collections::BTreeMap;

use serde::Serialize;
use tidelog_client::Cluster;
use tidelog_protocol::extensions::mirror::TopicState;
use tidelog_types::acl::AclOperation;

use crate::{
    command_error::Failure,
    config::{
        requests::describe_readable_topics,
        settings::Settings,
        units::{UNLIMITED, readable},
    },
    mirror,
    rights::Rights,
};

const POLICY: &str = "cleanup.policy";
const TIME: &str = "retention.ms";
const SIZE: &str = "retention.bytes";

/// A topic's retention. Its JSON is the words.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct Retention {
    /// Such as `7 days or 1 GiB per partition`.
    pub words: String,
    /// The age at which records are deleted, or the highest number if none applies.
    #[serde(skip)]
    pub order_ms: i64,
}

/// Returns the retention of those topics whose settings the user may describe. Only a user who may
/// describe the cluster learns that a topic is mirrored.
pub async fn query(
    cluster: &Cluster,
    topics: &[String],
    may_describe_cluster: bool,
) -> Result<BTreeMap<String, Retention>, Failure> {
    let mut readable = topics.to_vec();
    // Brokers record each refusal, except for the console's.
    if !cluster.is_relayed() {
        let rights = Rights::on_topics(cluster, topics).await?;
        readable.retain(|topic| {
            rights.get(topic).is_none_or(|rights| rights.allows(AclOperation::DescribeConfigs))
        });
    }
    let described =
        describe_readable_topics(cluster, &readable, Some(&[POLICY, TIME, SIZE])).await?;
    let mut retentions = BTreeMap::from_iter(
        described.into_iter().map(|(topic, settings)| (topic, Retention::of(&settings))),
    );
    if may_describe_cluster {
        let mirrors = mirror::list(cluster).await.unwrap_or_default();
        for topic in mirrors.into_iter().flat_map(|mirror| mirror.topics) {
            if topic.state != TopicState::Promoted {
                retentions.insert(topic.name, Retention::mirrored());
            }
        }
    }
    Ok(retentions)
}

impl Retention {
    /// Returns the retention of a topic that a mirror copies.
    pub fn mirrored() -> Retention {
        Retention { words: "same as the source topic".to_owned(), order_ms: i64::MAX }
    }

    pub fn of(settings: &Settings) -> Retention {
        let value = |key| settings.get(key).and_then(|setting| setting.current.value.as_deref());
        let policy = value(POLICY).unwrap_or_default();
        let mut limits = Vec::new();
        let mut order_ms = i64::MAX;
        for (key, scope) in [(TIME, ""), (SIZE, " per partition")] {
            let Some(value) = value(key) else { continue };
            let words = readable(key, value).unwrap_or_else(|| value.to_owned());
            if policy.contains("delete") && words != UNLIMITED {
                limits.push(words + scope);
                if key == TIME {
                    order_ms = value.trim().parse().unwrap_or(i64::MAX);
                }
            }
        }
        let limits = limits.join(" or ");
        let words = match (policy.contains("compact"), limits.as_str()) {
            (true, "") => "compacted".to_owned(),
            (true, _) => format!("compacted, {limits}"),
            (false, "") => UNLIMITED.to_owned(),
            (false, _) => limits,
        };
        Retention { words, order_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::settings::{Origin, setting};

    #[test]
    fn the_retention_names_only_the_limits_that_apply() {
        for (policy, time, size, expected) in [
            ("delete", "604800000", "-1", "7 days"),
            ("delete", "604800000", "1073741824", "7 days or 1 GiB per partition"),
            ("delete", "-1", "-1", "unlimited"),
            ("compact", "604800000", "1073741824", "compacted"),
            ("compact,delete", "3600000", "-1", "compacted, 1 hour"),
        ] {
            let settings = [(POLICY, policy), (TIME, time), (SIZE, size)]
                .map(|(key, value)| (key.to_owned(), setting(&[(Origin::Topic, value)])));
            assert_eq!(Retention::of(&settings.into()).words, expected);
        }
    }
}
