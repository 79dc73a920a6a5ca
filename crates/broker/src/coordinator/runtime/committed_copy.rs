//! A copy of a shard at its high watermark, which serves reads while the shard's newest records
//! wait for the minimum ISR.

use std::{
    sync::Arc,
    task::{Context, Poll, ready},
};

use tidelog_coordinator::{Now, RequestId};
use tidelog_types::transaction_messages::CoordinatorPosition;
use tracing::warn;

use super::{
    shard_context::ShardContext,
    shard_loader::{LoadTarget, ShardLoader},
    shard_trait::Shard,
};
use crate::partition::Partition;

/// The size of one read. It is small, because all shards may load a copy in the same turn.
const CHUNK_BYTES: usize = 128 << 10;

/// The state that a shard's log has below one high watermark.
pub(super) struct CommittedCopy<S: Shard> {
    /// The high watermark, in the shard's leader epoch.
    pub position: CoordinatorPosition,
    /// `None` if the load has failed.
    loader: Option<ShardLoader<S>>,
}

impl<S: Shard> CommittedCopy<S> {
    /// Starts replaying the log up to its high watermark, which is at `position`.
    pub fn new(
        context: Arc<ShardContext<S>>,
        partition: Arc<Partition>,
        position: CoordinatorPosition,
    ) -> CommittedCopy<S> {
        let loader = ShardLoader::new(context, partition, LoadTarget::HighWatermark);
        CommittedCopy { position, loader: Some(loader) }
    }

    /// Replays one chunk. Returns `Ready` if it made progress.
    pub fn poll(&mut self, task: &mut Context<'_>) -> Poll<()> {
        let Some(loader) = self.loader.as_mut().filter(|loader| !loader.is_complete()) else {
            return Poll::Pending;
        };
        if let Err(error) = ready!(loader.poll(CHUNK_BYTES, task)) {
            warn!(
                topic = S::TOPIC,
                %error,
                "the coordinator cannot read a partition that is below its minimum ISR"
            );
            self.loader = None;
        }
        Poll::Ready(())
    }

    /// Returns the response to a read, or `None` if the copy is not loaded.
    pub fn read(
        &mut self,
        context: &ShardContext<S>,
        request: &S::Request,
        now: Now,
    ) -> Option<S::Response> {
        let shard = self.loader.as_mut()?.shard_at(self.position.offset)?;
        shard.set_metadata(context.metadata.load_full());
        let mut plan = shard.plan(RequestId(0), request, now, self.position);
        assert!(plan.events.is_empty(), "a read must not change the shard");
        plan.replies.pop().map(|(_, response)| response)
    }
}
