//! What all shards of one coordinator share.

use std::sync::Arc;

use arc_swap::ArcSwap;
use tidelog_coordinator::Now;
use tidelog_types::Clock;
use tidelog_wal::Wal;

use super::shard_trait::{EffectSink, Reporter, Shard};
use crate::{
    metadata::coordinator_metadata::CoordinatorMetadata, metrics::coordinator::CoordinatorMetrics,
    partition::replica_manager::ReplicaManager,
};

/// The settings and services that a shard uses while it loads and while it serves.
pub(crate) struct ShardContext<S: Shard> {
    pub settings: S::Settings,
    /// At least as new as the metadata that made this broker the shards' leader.
    pub metadata: ArcSwap<CoordinatorMetadata>,
    pub replicas: Arc<ReplicaManager>,
    pub wal: Wal,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<CoordinatorMetrics>,
    pub reporter: Reporter<S>,
    pub effects: EffectSink<S>,
}

impl<S: Shard> ShardContext<S> {
    /// Reads the clock.
    pub fn now(&self) -> Now {
        let clock = &self.clock;
        Now { elapsed: clock.elapsed(), wall_ms: clock.wall_ms(), expiry_ms: clock.expiry_ms() }
    }
}
