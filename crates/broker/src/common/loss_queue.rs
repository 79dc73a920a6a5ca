//! The queue through which any part of a node reports losses and repairs.

use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use tidelog_base::lock;
use tidelog_metadata::{MetadataImage, losses::PendingLosses};
use tidelog_types::{
    TopicId,
    recorded_loss::{LossChange, LossKey, LossReport},
};
use tokio::sync::Notify;

/// This node's changes of the list of recorded losses, until its image has them.
#[derive(Debug, Clone, Default)]
pub(crate) struct LossQueue {
    image: Arc<ArcSwap<MetadataImage>>,
    pending: Arc<Mutex<PendingLosses>>,
    pushed: Arc<Notify>,
    stored: Arc<Notify>,
}

impl LossQueue {
    pub fn new(image: Arc<ArcSwap<MetadataImage>>) -> LossQueue {
        LossQueue { image, ..LossQueue::default() }
    }

    /// Queues a change without waiting. One that the list has already causes no request.
    pub fn push(&self, change: LossChange) {
        // The image is loaded under the lock, so it has every entry that has left the queue.
        let is_queued = lock(&self.pending).push(&self.image.load(), &change);
        if is_queued {
            self.pushed.notify_one();
        }
    }

    /// Queues a loss, even if an operator has acknowledged one at its offsets.
    pub fn reopen(&self, report: LossReport) {
        let is_queued = lock(&self.pending).reopen(&self.image.load(), report);
        if is_queued {
            self.pushed.notify_one();
        }
    }

    /// Returns the name for an entry about this topic, unless the topic was deleted.
    pub fn topic_name(&self, topic_id: TopicId) -> Option<String> {
        Some(self.image.load().topics().get_by_id(topic_id)?.name().to_owned())
    }

    /// Returns what is queued and what is stored of one entry.
    pub fn reports_of(&self, key: &LossKey) -> Vec<LossReport> {
        let (pending, image) = (lock(&self.pending), self.image.load());
        let stored = image.loss(key).map(|loss| &loss.report);
        pending.report(key).into_iter().chain(stored).cloned().collect()
    }

    /// Returns the losses that are not stored yet. An image that is loaded afterwards has the rest.
    pub fn pending(&self) -> Vec<LossReport> {
        lock(&self.pending).reports().cloned().collect()
    }

    /// Waits for changes to send. They stay queued until [`LossQueue::on_stored`].
    pub async fn next_batch(&self) -> PendingLosses {
        loop {
            if let Some(batch) = lock(&self.pending).next_batch() {
                return batch;
            }
            self.pushed.notified().await;
        }
    }

    pub fn on_stored(&self, batch: &PendingLosses) {
        lock(&self.pending).on_stored(batch);
        self.stored.notify_one();
    }

    /// Waits until no loss is queued. Only one task may wait.
    pub async fn wait_until_stored(&self) {
        while !self.pending().is_empty() {
            self.stored.notified().await;
        }
    }
}
