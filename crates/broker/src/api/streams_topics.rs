//! Creates the internal topics of Streams groups in the background, and remembers why that failed.
//!
//! Each attempt is a CreateTopics request of the member, so its ACLs, policies and quotas apply.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_metadata::CreateTopic;
use tidelog_protocol::{ApiKey, Outgoing};
use tidelog_types::{
    ErrorCode,
    streams_messages::{InternalTopic, StreamsStatus, StreamsStatusCode},
};
use tracing::warn;

use super::{
    automatic_creation::{CREATE_TOPICS_VERSION, CREATED_MAX, decode_response, encode_request},
    broker::Broker,
    dispatch,
    peer_service::complete,
    request_context::{Origin, RequestContext, message},
    routing::forwarding::{self, RawRequest},
};

/// The time from a group's failed attempt to its next one.
const RETRY_BACKOFF: Duration = Duration::from_secs(2);
/// How long a failure is kept after the last attempt. It covers the usual heartbeat intervals.
const FAILURE_LIFETIME: Duration = Duration::from_mins(1);
/// The maximum number of groups whose attempt is in flight or has failed.
const GROUPS_MAX: usize = 256;

/// The unfinished creations on this broker, by group id.
#[derive(Debug, Default)]
pub(crate) struct StreamsTopics(Mutex<BTreeMap<String, Creation>>);

#[derive(Debug, Default)]
struct Creation {
    /// `None` while an attempt is in flight.
    failed_at: Option<Duration>,
    failure: Option<String>,
}

/// Starts an attempt to create a group's missing topics, if one is due. Each heartbeat names them
/// again.
pub(super) fn create(
    broker: &Arc<Broker>,
    context: &RequestContext,
    group_id: &str,
    topics: Vec<InternalTopic>,
) {
    if topics.is_empty() || !broker.streams_topics.begin(group_id, broker.clock.elapsed()) {
        return;
    }
    let broker = Arc::clone(broker);
    let context = context.clone();
    let id = group_id.to_owned();
    tokio::spawn(async move {
        let outcome = attempt(&broker, context, topics).await;
        let failure = outcome.err().map(|text| message(text).to_string());
        if broker.streams_topics.end(&id, failure.as_deref(), broker.clock.elapsed()) {
            let group = &*message(id);
            warn!(group, error = failure, "cannot create the internal topics of a Streams group");
        }
    });
}

impl StreamsTopics {
    /// Adds the group's last failure to its status of missing internal topics. Returns whether it
    /// has both.
    pub fn explain(&self, group_id: &str, statuses: &mut [StreamsStatus]) -> bool {
        let code = StreamsStatusCode::MissingInternalTopics;
        let Some(status) = statuses.iter_mut().find(|it| it.code == code) else { return false };
        let failure = lock(&self.0).get(group_id).and_then(|it| it.failure.clone());
        let Some(failure) = failure else { return false };
        status.detail = format!("{}. {failure}", status.detail.trim_end_matches('.'));
        true
    }

    /// Marks an attempt as in flight, and returns `true`, if one may begin.
    fn begin(&self, group_id: &str, now: Duration) -> bool {
        let mut groups = lock(&self.0);
        groups.retain(|_, it| it.failed_at.is_none_or(|time| now < time + FAILURE_LIFETIME));
        if let Some(creation) = groups.get_mut(group_id) {
            return creation.failed_at.take_if(|time| now >= *time + RETRY_BACKOFF).is_some();
        }
        if groups.len() >= GROUPS_MAX {
            // Groups that keep failing must not block the others.
            let failed = groups.iter().filter_map(|(id, it)| Some((it.failed_at?, id)));
            let Some(oldest) = failed.min().map(|(_, id)| id.clone()) else { return false };
            groups.remove(&oldest);
        }
        groups.insert(group_id.to_owned(), Creation::default());
        true
    }

    /// Records the outcome of an attempt. Returns whether it is a new failure.
    fn end(&self, group_id: &str, failure: Option<&str>, now: Duration) -> bool {
        let mut groups = lock(&self.0);
        let before = groups.remove(group_id).expect("an attempt in flight must not be evicted");
        let Some(text) = failure else { return false };
        let creation = Creation { failed_at: Some(now), failure: Some(text.to_owned()) };
        groups.insert(group_id.to_owned(), creation);
        before.failure.as_deref() != failure
    }
}

/// Creates the first of the topics, unless the member may not create them all. An error is a
/// sentence for the application's log.
async fn attempt(
    broker: &Arc<Broker>,
    context: RequestContext,
    topics: Vec<InternalTopic>,
) -> Result<(), String> {
    if let Some(topic) = topics.iter().find(|it| broker.require_create(&context, &it.name).is_err())
    {
        let user = &context.principal;
        let name = &topic.name;
        return Err(format!("{user} may not create {name}. Allow Create on the internal topics."));
    }
    let topics = topics.into_iter().take(CREATED_MAX).map(to_create).collect();
    let response = execute(broker, context, topics).await;
    let response = response.and_then(|it| decode_response(it.to_forwarded()));
    let results = response.ok_or("The controller didn't respond.")?.topics;
    let exists = [ErrorCode::None, ErrorCode::TopicAlreadyExists].map(ErrorCode::code);
    let Some(failed) = results.iter().find(|it| !exists.contains(&it.error_code)) else {
        return Ok(());
    };
    let reason = failed.error_message.as_deref().unwrap_or_default();
    Err(format!("Creating {} failed: {reason}", failed.name.as_str()))
}

fn to_create(topic: InternalTopic) -> CreateTopic {
    let mut created = CreateTopic::with_defaults(&topic.name);
    created.num_partitions = topic.partitions;
    if topic.replication_factor != 0 {
        created.replication_factor = topic.replication_factor;
    }
    created.configs = topic.configs.into_iter().map(|(key, value)| (key, Some(value))).collect();
    created
}

/// Handles a CreateTopics request as if the member had sent it.
async fn execute(
    broker: &Arc<Broker>,
    mut context: RequestContext,
    topics: Vec<CreateTopic>,
) -> Option<Outgoing> {
    let frame = encode_request(&context, topics);
    context.header.api_key = ApiKey::CreateTopics;
    context.header.api_version = CREATE_TOPICS_VERSION;
    context.raw_request = None;
    // A quota on creations must not mute the connection of the heartbeats.
    let listener = Arc::clone(context.listener());
    let client = context.client_address();
    context.origin = Origin::Forwarded { listener, client };
    broker.metrics.api(ApiKey::CreateTopics).received(frame.len());
    let handled = match RawRequest::keep(broker, &frame) {
        Some(request) => forwarding::to_controller(broker, context, request),
        None => dispatch::handle_again(broker, context, frame),
    };
    complete(handled.ok()?).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_has_one_attempt_at_a_time_and_backs_off_after_a_failure() {
        let (topics, at) = (StreamsTopics::default(), Duration::from_secs);
        assert_eq!([0, 100].map(|time| topics.begin("g", at(time))), [true, false]);
        assert!(topics.end("g", Some("no"), at(100)));
        assert_eq!([101, 102].map(|time| topics.begin("g", at(time))), [false, true]);
        assert!(!topics.end("g", Some("no"), at(102)), "the same failure is logged once");
    }

    #[test]
    fn only_attempts_in_flight_keep_another_group_waiting() {
        let (topics, now) = (StreamsTopics::default(), Duration::ZERO);
        assert!((0..GROUPS_MAX).all(|number| topics.begin(&number.to_string(), now)));
        assert!(!topics.begin("g", now));
        topics.end("7", Some("no"), now);
        assert!(topics.begin("g", now));
    }
}
