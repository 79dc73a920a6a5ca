//! Reports producers that write to a mirrored topic. They retry until the topic is promoted.

use std::{sync::Mutex, time::Duration};

use tidelog_base::lock;
use tidelog_protocol::extensions::{node_report::NodeProblem, problem_kinds::ProblemKind};
use tidelog_types::TopicId;

use crate::api::broker::Broker;

/// How long the warning outlasts the last rejection. A waiting producer retries much sooner.
const WARNING_DURATION: Duration = Duration::from_mins(1);

/// The last write that this node has rejected because its topic is mirrored.
#[derive(Debug, Default)]
pub(crate) struct EarlyProducers(Mutex<Option<RejectedWrite>>);

#[derive(Debug, Clone, Copy)]
struct RejectedWrite {
    topic_id: TopicId,
    at: Duration,
}

impl Broker {
    /// Records a producer's rejected request, if its topic is mirrored.
    pub(crate) fn note_if_mirrored(&self, topic_id: TopicId) {
        if self.image.load().mirrors().is_mirrored(topic_id) {
            let rejected = RejectedWrite { topic_id, at: self.clock.elapsed() };
            *lock(&self.early_producers.0) = Some(rejected);
        }
    }

    /// Returns the warning, unless the topic has been promoted or deleted since.
    pub(super) fn mirror_rejects_writes(
        &self,
        is_visible: &dyn Fn(&str) -> bool,
    ) -> Option<NodeProblem> {
        let RejectedWrite { topic_id, at } = (*lock(&self.early_producers.0))?;
        let image = self.image.load();
        let name = image.topics().get_by_id(topic_id)?.name();
        if self.clock.elapsed() >= at + WARNING_DURATION || !image.mirrors().is_mirrored(topic_id) {
            return None;
        }
        let topic = if is_visible(name) { format!("topic {name}") } else { "a topic".to_owned() };
        Some(ProblemKind::MirrorRejectsWrites.with_detail(format!(
            "a producer is waiting to write to {topic}, which is mirrored and not promoted yet"
        )))
    }
}
