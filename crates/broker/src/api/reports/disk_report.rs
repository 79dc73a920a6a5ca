//! The part of a node's report that says what fills its disk, and what keeps it from emptying.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use tidelog_metadata::{MetadataImage, is_internal_topic};
use tidelog_protocol::extensions::{
    disk_users::{DiskUser, FREE_PERCENT_MIN, Relief},
    node_report::NodeProblem,
    problem_facts::FutureDate,
    problem_kinds::ProblemKind as Kind,
};
use tidelog_types::{TopicIdPartition, retention_hold::FUTURE_DATE_MIN_MS};
use tidelog_wal::{BacklogCause, BlockedRetention, CompactionBacklog};

use crate::{
    api::broker::Broker,
    partition::replica_manager::{Topic, Topics},
};

/// How long a partition may be due for compaction before the node reports that.
const COMPACTION_DELAY_MAX: Duration = Duration::from_hours(1);
/// The most topics that the report names as users of the disk.
const DISK_USERS_MAX: usize = 10;
/// The most partitions whose blocked retention it reports. The others follow after their trims.
const BLOCKED_MAX: usize = 10;

impl Broker {
    /// Returns the largest visible topics, if the disk is almost full. The margin covers a disk
    /// whose reserved blocks make `status` count it as fuller.
    pub(super) fn disk_users(&self, is_visible: &dyn Fn(&str) -> bool) -> Vec<DiskUser> {
        if !self.wal.has_less_free_than(2 * FREE_PERCENT_MIN) {
            return Vec::new();
        }
        let wanted_bytes = self.wal.disk_bytes().0.unwrap_or(0) / 100 * FREE_PERCENT_MIN;
        let topics = self.replicas.topics();
        let mut sized = Vec::new();
        for topic in topics.iter() {
            let bytes: u64 = topic.local_partitions().map(|it| it.log().size_bytes()).sum();
            if bytes > 0 && is_visible(&topic.name) {
                sized.push((bytes, topic));
            }
        }
        sized.sort_by_key(|(bytes, topic)| (Reverse(*bytes), &topic.name));
        sized.truncate(DISK_USERS_MAX);
        let user = |(bytes, topic): (u64, &Arc<Topic>)| DiskUser {
            topic: topic.name.to_string(),
            bytes,
            relief: self.relief(topic, bytes, wanted_bytes),
        };
        sized.into_iter().map(user).collect()
    }

    /// Returns the mildest way to free `wanted_bytes` of a topic that has `bytes` on this disk.
    fn relief(&self, topic: &Topic, bytes: u64, wanted_bytes: u64) -> Relief {
        let limit = topic.local_partitions().map(|it| it.log().size_bytes()).max().unwrap_or(0) / 2;
        let mut freed_bytes = 0;
        let mut uncompacted_bytes = 0;
        let mut trimmed_bytes = bytes;
        for partition in topic.local_partitions() {
            let log = partition.log();
            let Some(reclaimable) = log.reclaimable(limit) else { return Relief::Nothing };
            // A tiered topic keeps what it has not uploaded, and the store may be down.
            let mut deletable_bytes = log.size_bytes();
            if topic.settings.is_uploaded() {
                let pending_bytes = log.min_bytes_from(partition.uploaded_offsets().end);
                deletable_bytes = deletable_bytes.saturating_sub(pending_bytes);
            }
            freed_bytes += reclaimable.above_limit_bytes.min(deletable_bytes);
            uncompacted_bytes += reclaimable.uncompacted_bytes;
            trimmed_bytes = trimmed_bytes.saturating_sub(reclaimable.uncommitted_bytes);
        }
        let settings = &topic.settings;
        if settings.is_compacted() && uncompacted_bytes >= wanted_bytes {
            return match settings.min_compaction_lag_ms {
                0 => Relief::Compaction { uncompacted_bytes },
                _ => Relief::NoCompactionLag { uncompacted_bytes },
            };
        }
        if settings.is_uploaded() && freed_bytes >= wanted_bytes {
            return Relief::Limit { is_local: true, limit, freed_bytes };
        }
        // A mirror's log start follows its source's.
        let may_delete = settings.has_delete_policy()
            && !settings.remote_storage_enable
            && !is_internal_topic(&topic.name)
            && !self.image.load().mirrors().is_mirrored(topic.id);
        if may_delete && freed_bytes >= wanted_bytes {
            Relief::Limit { is_local: false, limit, freed_bytes }
        } else if may_delete && trimmed_bytes >= wanted_bytes {
            Relief::Trim { freed_bytes: trimmed_bytes }
        } else {
            Relief::Nothing
        }
    }

    /// Reports the partition whose compaction is most behind. It takes no partition's lock.
    pub(super) fn compaction_behind(
        &self,
        is_visible: &dyn Fn(&str) -> bool,
    ) -> Option<NodeProblem> {
        let CompactionBacklog { id, delay, cause } = self.wal.compaction_backlog()?;
        let cause = match cause {
            BacklogCause::Workload if delay < COMPACTION_DELAY_MAX => return None,
            BacklogCause::Workload => "the cleaner is too slow".to_owned(),
            BacklogCause::NoRoom => "the disk has no room for the compacted segment".to_owned(),
            BacklogCause::Failure(error) => format!("its passes fail: {error}"),
        };
        let topics = self.replicas.topics();
        let partition = match &topics.with_id(id.topic_id)?.name {
            name if is_visible(name) => format!("partition {name}-{}", id.partition),
            _ => "a partition".to_owned(),
        };
        let detail = match delay.as_secs() / 60 {
            0 | 1 => format!("{partition} is not compacted, because {cause}"),
            minutes => format!(
                "{partition} has been due for compaction for {minutes} minutes, because {cause}"
            ),
        };
        Some(Kind::CompactionBehind.with_detail(detail))
    }

    /// Reports the led partitions whose retention has stopped at a future date.
    pub(super) fn blocked_retention(
        &self,
        image: &MetadataImage,
        is_visible: &dyn Fn(&str) -> bool,
    ) -> Vec<NodeProblem> {
        let mut blocked = self.wal.blocked_retention();
        let topics = self.replicas.topics();
        blocked.extend(blocked_remote_logs(image, &topics, self.clock.expiry_ms()));
        let mut problems = Vec::new();
        for (id, BlockedRetention { date_ms, expired_below }) in blocked {
            let Some(topic) = topics.with_id(id.topic_id) else { continue };
            let Ok(partition) = topic.partition(id.partition) else { continue };
            let expires = topic.settings.has_delete_policy() && topic.settings.retention_ms >= 0;
            // The last check may predate a trim or a change of the settings.
            if !expires || partition.log_start_offset() >= expired_below || !is_visible(&topic.name)
            {
                continue;
            }
            let mut problem = Kind::RetentionBlocked.with_detail(format!(
                "retention.ms has stopped at a record of {}-{} that has a future date",
                topic.name, id.partition
            ));
            problem.facts.future_date = Some(Box::new(FutureDate {
                topic: topic.name.to_string(),
                partition: id.partition,
                date_ms,
                trim_offset: expired_below.0,
                is_local: !topic.settings.remote_storage_enable,
            }));
            problems.push(problem);
        }
        problems.truncate(BLOCKED_MAX);
        problems
    }
}

/// Returns the remote logs whose first chunk has a future date, and keeps expired ones.
fn blocked_remote_logs(
    image: &MetadataImage,
    topics: &Topics,
    now_ms: i64,
) -> Vec<(TopicIdPartition, BlockedRetention)> {
    let mut blocked = Vec::new();
    for (id, log) in image.remote().logs() {
        let Some(records) = log.records else { continue };
        let date_ms = records.first_chunk_ms;
        if date_ms > now_ms.saturating_add(FUTURE_DATE_MIN_MS)
            && let Some(topic) = topics.with_id(id.topic_id)
            && let Ok(partition) = topic.partition(id.partition)
            && let Some(expired_below) = partition.remote_blocked_below()
        {
            blocked.push((id, BlockedRetention { date_ms, expired_below }));
        }
    }
    blocked
}
