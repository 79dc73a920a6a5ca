//! Compares the topic with the bound of its ids in the metadata, and keeps that bound up to date.

use std::time::Duration;

use serde_json::json;
use tidelog_types::{
    recorded_loss::LossChange,
    schema_ids::{IdBound, IdHistory},
};
use tokio::time::timeout;
use uuid::Uuid;

use super::{Log, PlannedBatch, Replayed};
use crate::{
    RegistryConfig,
    gap::{LossEvidence, end_of_gap},
    loss,
    record::Key,
    topic::Location,
};

/// How long a change waits for the controller. Every node's periodic check tries again.
const BOUND_TIMEOUT: Duration = Duration::from_secs(1);

impl Replayed {
    /// Returns the batch that must precede any change, if the topic may have lost ids.
    pub fn plan_gap(&self) -> Option<PlannedBatch> {
        if !self.needs_gap() {
            return None;
        }
        let (random, ..) = Uuid::new_v4().as_fields();
        let mut gap = self.evidence.next_gap(self.state.id_bound(), random);
        gap.high_floor = self.state.last_high_id().map(|id| end_of_gap(id, random));
        Some(self.batch_of(&[(Key::Gap, json!(gap))]))
    }

    fn needs_gap(&self) -> bool {
        self.evidence.needs_gap(self.state.id_bound(), &self.state.gap)
    }
}

impl Log {
    /// Only the topic's owner may call this: another registry lets compaction lower the bound.
    pub async fn store_bound(&self) {
        let known = match &*self.replayed() {
            Some(replayed) => replayed.state.kept_bound().merge(replayed.evidence.bound),
            None => return,
        };
        let Ok(history) = self.history() else { return };
        if history.bound.is_behind(known) {
            let _ = timeout(BOUND_TIMEOUT, self.topic.config.metadata.raise_id_bound(known)).await;
        }
    }

    pub(super) fn history(&self) -> Result<IdHistory, String> {
        self.topic.config.metadata.id_history().ok_or_else(|| "the node stops".to_owned())
    }

    /// A starting node may get the stored bound only after its first round.
    pub(super) fn has_compared_bound(&self) -> bool {
        let stored = self.history().unwrap_or_default().bound;
        self.replayed().as_ref().is_some_and(|replayed| !replayed.evidence.bound.is_behind(stored))
    }

    /// Ends a round. `history` is from before the round, so a complete topic can't be behind it.
    pub(super) fn compare_with(&self, history: IdHistory, location: Option<&Location>) {
        let mut served = self.served();
        let replayed = served.as_mut().expect("a round must load the state");
        let metadata = &self.topic.config.metadata;
        let is_empty = replayed.state.id_bound() == IdBound::default();
        replayed.evidence = LossEvidence {
            topic_id: replayed.topic_id.unwrap_or_default(),
            leader_epoch: location.map_or(0, |location| location.leader_epoch),
            rollbacks: metadata.rollbacks().unwrap_or(replayed.evidence.rollbacks),
            copied_epoch: history.copied_epoch,
            bound: replayed.evidence.bound.merge(history.bound),
            may_be_left_out: is_empty && location.is_some() && metadata.has_recovered_topics(),
        };
        replayed.state.awaits_gap = replayed.needs_gap();
        self.report_missed_bound(replayed, history.bound);
    }

    fn report_missed_bound(&self, replayed: &mut Replayed, stored: IdBound) {
        let RegistryConfig { topic, metadata, .. } = &self.topic.config;
        let found = replayed.state.id_bound();
        let start_offset = replayed.start_offset;
        let key = |bound| loss::key_of(topic, bound, start_offset);
        // The lost schemas are back if the sum is the same again, and the topic has no later gap.
        if let Some(missed) = replayed.missed_bound
            && found.sum == missed.sum
            && found.floor <= missed.floor
        {
            replayed.missed_bound = None;
            metadata.change_losses(LossChange::Repaired { key: key(missed), offsets: None });
        }
        // A lost gap alone is no lost schema.
        if found.is_behind(stored) && found.sum < stored.sum && replayed.losses.is_empty() {
            replayed.missed_bound = Some(stored);
            metadata.change_losses(loss::report_of(key(stored)));
        }
    }
}
