//! Decides whether a topic is new to a group, which then reads all its partitions from their start.
//!
//! A topic is new if it was created while the group read another topic that all members still
//! subscribe to. So a group that switches to a backfilled topic doesn't read that from its start.

use std::collections::BTreeSet;

use tidelog_types::{TopicId, group_config::ReadFromStart};

use super::{GroupEntry, GroupShard};
use crate::group::modern::ModernGroup;

/// How long a running group may take to find a topic. Clients refresh their patterns every five
/// minutes by default.
const DISCOVERY_MS: i64 = 10 * 60 * 1_000;

impl GroupShard {
    /// Returns whether a topic is recent enough to be new to a share group. Its progress has no
    /// timestamp, so the departure of its last member counts as its last commit.
    pub(crate) fn is_recent_for_share_group(
        &self,
        group_id: &str,
        topic_id: TopicId,
        now_ms: i64,
    ) -> bool {
        let Some(entry) = self.groups.get(group_id) else { return false };
        let active_ms = entry.modern().and_then(ModernGroup::empty_since_ms).unwrap_or(now_ms);
        let Some(created_ms) = recent_creation_ms(topic_id, active_ms) else { return false };
        entry.uncommitted.since_ms.is_some_and(|since_ms| since_ms < created_ms)
            && self.metadata.group_config(group_id).consumer_read_from_start
                == ReadFromStart::NewTopics
    }
}

impl GroupEntry {
    /// Returns whether a subscribed topic without offsets is new. `all_subscribe_to` tells whether
    /// every member subscribes to another topic.
    pub(super) fn is_new_topic(
        &self,
        topic_id: TopicId,
        all_subscribe_to: impl Fn(&str) -> bool,
    ) -> bool {
        let Some(created_ms) = recent_creation_ms(topic_id, self.offsets.last_commit_ms) else {
            return false;
        };
        !self.starts.has_lost_offsets(topic_id)
            && self.topics_begun_before(created_ms).any(all_subscribe_to)
    }

    /// Returns whether a topic could count as new if it had no offsets.
    pub(super) fn may_be_new(&self, topic_id: TopicId) -> bool {
        topic_id.created_ms().is_some_and(|ms| self.topics_begun_before(ms).next().is_some())
    }

    fn topics_begun_before(&self, time_ms: i64) -> impl Iterator<Item = &str> {
        self.offsets.topics().map(|topic| &**topic).filter(move |topic| {
            self.offsets.notes(topic).is_some_and(|notes| notes.group_since_ms < time_ms)
        })
    }
}

/// Returns the topics that are in all members' subscriptions. An empty one doesn't count, because
/// it may be a pattern that isn't resolved yet.
pub(crate) fn common_topics<T: Ord>(
    subscriptions: impl Iterator<Item = BTreeSet<T>>,
) -> BTreeSet<T> {
    let mut subscriptions = subscriptions.filter(|topics| !topics.is_empty());
    let mut common = subscriptions.next().unwrap_or_default();
    for topics in subscriptions {
        common.retain(|topic| topics.contains(topic));
    }
    common
}

/// Returns when a topic was created, if a group that was last active at `active_ms` may not have
/// found it. The id of a mirrored or restored topic has no creation time.
fn recent_creation_ms(topic_id: TopicId, active_ms: i64) -> Option<i64> {
    topic_id.created_ms().filter(|ms| *ms > active_ms.saturating_sub(DISCOVERY_MS))
}
