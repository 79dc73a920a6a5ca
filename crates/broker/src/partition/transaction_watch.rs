//! The led partitions that may have open transactions. Only these are scanned for hanging ones.

use std::{collections::BTreeSet, mem, sync::Mutex};

use tidelog_base::lock;
use tidelog_types::TopicIdPartition;
use tokio::sync::Notify;

/// A set of partitions with a single reader.
#[derive(Default)]
pub(crate) struct TransactionWatch {
    watched: Mutex<BTreeSet<TopicIdPartition>>,
    /// The partitions whose open transactions this broker has inherited since the last scan.
    elected: Mutex<BTreeSet<TopicIdPartition>>,
    changed: Notify,
}

impl TransactionWatch {
    /// Adds a partition in which a transaction was verified.
    pub fn add(&self, id: TopicIdPartition) {
        if lock(&self.watched).insert(id) {
            self.changed.notify_one();
        }
    }

    /// Adds partitions that this broker has begun to lead with open transactions.
    pub fn add_elected(&self, ids: &[TopicIdPartition]) {
        if !ids.is_empty() {
            lock(&self.watched).extend(ids);
            lock(&self.elected).extend(ids);
            self.changed.notify_one();
        }
    }

    /// Visits the partitions, and removes those for which `keep` returns false.
    pub fn retain(&self, mut keep: impl FnMut(TopicIdPartition) -> bool) {
        // Visit them without the lock, so that verifications don't wait for the scan.
        let mut visited = mem::take(&mut *lock(&self.watched));
        visited.retain(|id| keep(*id));
        lock(&self.watched).append(&mut visited);
    }

    /// Waits until the set is not empty.
    pub async fn wait_until_used(&self) {
        while lock(&self.watched).is_empty() {
            self.changed.notified().await;
        }
    }

    /// Waits for elections, and returns their partitions. Cancel-safe.
    pub async fn take_elected(&self) -> BTreeSet<TopicIdPartition> {
        while lock(&self.elected).is_empty() {
            self.changed.notified().await;
        }
        mem::take(&mut lock(&self.elected))
    }
}
