//! Gives this node's schema registry the metadata with which it notices lost ids.

use tidelog_peers::Request;
use tidelog_types::schema_ids::{IdBound, IdHistory};
use tracing::debug;

use super::broker::Broker;

impl Broker {
    /// Returns what this node's image says about the registry's topic.
    #[must_use]
    pub fn id_history(&self) -> IdHistory {
        self.image.load().id_history(&self.settings.broker.registry_topic)
    }

    /// Returns whether any topic comes from a restore or from a forced promotion.
    #[must_use]
    pub fn has_recovered_topics(&self) -> bool {
        self.image.load().has_recovered_topics()
    }

    /// Returns how often the metadata may have returned to an earlier state.
    #[must_use]
    pub fn rollbacks(&self) -> i64 {
        self.image.load().rollbacks()
    }

    /// Makes one attempt to store the bound. [`Broker::id_history`] shows the result.
    pub async fn raise_id_bound(&self, bound: IdBound) {
        let topic = self.settings.broker.registry_topic.clone();
        if let Err(error) = self.losses.commit(Request::RaiseIdBound { topic, bound }).await {
            debug!(%error, "cannot store the bound of the schema ids yet");
        }
    }
}
