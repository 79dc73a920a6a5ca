//! Reports clients that wait for a mirrored topic's promotion: its producers, and consumers whose
//! offsets are beyond the copy.

use std::{sync::Mutex, time::Duration};

use tidelog_base::lock;
use tidelog_protocol::extensions::{node_report::NodeProblem, problem_kinds::ProblemKind};
use tidelog_types::{Offset, TopicId};

use crate::api::broker::Broker;

/// How long the warning outlasts the last rejection. A waiting client retries much sooner.
const WARNING_DURATION: Duration = Duration::from_mins(1);
/// How long a consumer may wait without a warning, because the copy usually reaches its offset.
const CONSUMER_WAIT_MAX: Duration = Duration::from_secs(30);

/// One producer and one consumer that this node has rejected because their topics are mirrored.
#[derive(Debug, Default)]
pub(crate) struct EarlyClients {
    producer: Mutex<Option<Rejection>>,
    consumer: Mutex<Option<WaitingConsumer>>,
}

#[derive(Debug, Clone, Copy)]
struct Rejection {
    topic_id: TopicId,
    at: Duration,
}

#[derive(Debug, Clone, Copy)]
struct WaitingConsumer {
    offset: Offset,
    since: Duration,
    latest: Rejection,
}

impl Broker {
    /// Records a producer's rejected request, if its topic is mirrored.
    pub(crate) fn note_if_mirrored(&self, topic_id: TopicId) {
        if self.image.load().mirrors().is_mirrored(topic_id) {
            let rejected = Rejection { topic_id, at: self.clock.elapsed() };
            *lock(&self.early_clients.producer) = Some(rejected);
        }
    }

    /// Records a fetch beyond the copy. One consumer is followed for as long as it keeps fetching.
    pub(crate) fn note_fetch_beyond_copy(&self, topic_id: TopicId, offset: Offset) {
        let now = self.clock.elapsed();
        let mut followed = lock(&self.early_clients.consumer);
        match followed.as_mut().filter(|known| now < known.latest.at + WARNING_DURATION) {
            Some(known) if known.latest.topic_id == topic_id && known.offset == offset => {
                known.latest.at = now;
            }
            Some(_) => {}
            None => {
                let latest = Rejection { topic_id, at: now };
                *followed = Some(WaitingConsumer { offset, since: now, latest });
            }
        }
    }

    /// Returns the warning, unless the topic has been promoted or deleted since.
    pub(super) fn clients_wait_for_mirror(
        &self,
        is_visible: &dyn Fn(&str) -> bool,
    ) -> Option<NodeProblem> {
        let image = self.image.load();
        let describe = |Rejection { topic_id, at }, waiter: &str| {
            let name = image.topics().get_by_id(topic_id)?.name();
            let is_recent = self.clock.elapsed() < at + WARNING_DURATION;
            if !is_recent || !image.mirrors().is_mirrored(topic_id) {
                return None;
            }
            let topic = if is_visible(name) { format!("topic {name}") } else { "a topic".into() };
            Some(format!("{waiter} {topic}, which is mirrored and not promoted yet"))
        };
        let producer = *lock(&self.early_clients.producer);
        let producer =
            producer.and_then(|last| describe(last, "a producer is waiting to write to"));
        let consumer = match *lock(&self.early_clients.consumer) {
            Some(WaitingConsumer { since, latest, .. })
                if latest.at >= since + CONSUMER_WAIT_MAX =>
            {
                describe(latest, "a consumer is waiting for an offset beyond the end of")
            }
            _ => None,
        };
        Some(ProblemKind::ClientsWaitForMirror.with_detail(producer.or(consumer)?))
    }
}
