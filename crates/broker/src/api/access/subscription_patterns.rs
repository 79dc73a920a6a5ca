//! Finds the topics that match a consumer's pattern, among those that it may describe.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_coordinator::{modern_request::GroupError, record::modern::ResolvedPattern};
use tidelog_types::{ErrorCode, acl::Resource};

use crate::{
    api::{broker::Broker, request_context::RequestContext},
    common::{spawn_blocking::spawn_blocking, topic_pattern::compile},
};

/// The limit on the time to match all topics, during which other patterns wait.
const MATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Resolves a pattern on a blocking thread. One pattern runs at a time, so that the other thread
/// stays free for followers.
pub(crate) async fn resolve(
    broker: &Arc<Broker>,
    context: &RequestContext,
    pattern: &str,
) -> Result<ResolvedPattern, GroupError> {
    let turn = Arc::clone(&broker.pattern_turn).acquire_owned().await;
    let (broker, context, pattern) = (Arc::clone(broker), context.clone(), pattern.to_owned());
    let resolving = spawn_blocking(move || {
        let _turn = turn;
        let invalid = |message| GroupError::new(ErrorCode::InvalidRegularExpression, message);
        let (regex, image) = (compile(&pattern).map_err(invalid)?, broker.image.load_full());
        let started = Instant::now();
        let in_time = image.topics().iter().take_while(|_| started.elapsed() < MATCH_TIMEOUT);
        let matching = in_time.filter(|it| regex.is_match(it.name().as_bytes()));
        let visible = matching.filter(|it| broker.may_list(&context, Resource::topic(it.name())));
        let topics = visible.map(|topic| topic.shared_name()).collect();
        if started.elapsed() >= MATCH_TIMEOUT {
            let message = format!(
                "The pattern is too slow to match against all topic names. Simplify it: {pattern}"
            );
            return Err(GroupError::new(ErrorCode::InvalidRegularExpression, message));
        }
        Ok(ResolvedPattern { topics, metadata_version: image.index() })
    });
    resolving.await.unwrap_or(Err(ErrorCode::NotCoordinator.into()))
}
