//! Sends the requests of `tidelog mirror`, which `status` and the console share.

use std::time::Duration;

use kafka_protocol::messages::DescribeClusterRequest;
use serde::Serialize;
use tidelog_client::Cluster;
use tidelog_protocol::extensions::mirror::{
    MirrorReport, MirrorRequest, MirrorResponse, TAG, TopicReport, TopicState, WayBack, decode,
    encode,
};
use tidelog_types::ErrorCode;

use crate::{
    command_error::{Exit, Failure},
    reassignment::progress::format_duration,
    text::count,
};

/// The state of a topic that a mirror copies.
#[derive(Debug, Serialize)]
pub struct MirroredTopic {
    pub mirror: String,
    pub state: TopicState,
    pub lag_records: u64,
    pub lag_seconds: u64,
}

impl MirroredTopic {
    /// Returns `None` if the topic is writable.
    #[must_use]
    pub fn find(mirrors: &[MirrorReport], topic: &str) -> Option<MirroredTopic> {
        copying(mirrors, topic).map(|(mirror, topic)| MirroredTopic {
            mirror: mirror.definition.name.clone(),
            state: topic.state,
            lag_records: topic.lag_records,
            lag_seconds: topic.lag_ms / 1000,
        })
    }
}

/// Returns the name of a topic's state, as its JSON has it.
#[must_use]
pub fn state_name(state: TopicState) -> &'static str {
    match state {
        TopicState::Copying => "copying",
        TopicState::Unverified => "unverified",
        TopicState::Stopped => "stopped",
        TopicState::Promoting => "promoting",
        TopicState::Promoted => "promoted",
    }
}

/// Sends a request once. Returns `None` if the broker doesn't know it, as Apache Kafka doesn't.
pub async fn send(
    cluster: &Cluster,
    request: &MirrorRequest,
) -> Result<Option<MirrorResponse>, Failure> {
    let Some(version) = cluster.version::<DescribeClusterRequest>(0..=0) else { return Ok(None) };
    let fields = [(TAG, encode(request))].into();
    let carrier = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
    let response = cluster.send(&carrier, version).await?;
    let (context, message) = (failure_context(request), response.error_message.as_deref());
    let own = |exit| Failure::of_node(exit, &format!("{context}: {}", message.unwrap_or_default()));
    match ErrorCode::from_wire(response.error_code) {
        Some(ErrorCode::None) => {
            Ok(response.unknown_tagged_fields.get(&TAG).and_then(|json| decode(json)))
        }
        Some(ErrorCode::ResourceNotFound) => Err(own(Exit::NotFound)),
        Some(ErrorCode::InvalidRequest) => Err(own(Exit::Failed)),
        _ => Err(Failure::from_code(response.error_code, context, message)),
    }
}

/// Describes all mirrors, without partitions. A cluster that has none responds at once.
pub async fn list(cluster: &Cluster) -> Result<Vec<MirrorReport>, Failure> {
    let request = MirrorRequest::Describe { name: None, with_partitions: false };
    Ok(send(cluster, &request).await?.unwrap_or_default().mirrors)
}

/// Returns the mirror of a topic that is not writable yet, and its report on that topic.
#[must_use]
pub fn copying<'a>(
    mirrors: &'a [MirrorReport],
    topic: &str,
) -> Option<(&'a MirrorReport, &'a TopicReport)> {
    let mut all = mirrors.iter().flat_map(|it| it.topics.iter().map(move |topic| (it, topic)));
    all.find(|(_, it)| it.name == topic && it.state != TopicState::Promoted)
}

/// Returns the words with which the error of a request begins.
#[must_use]
pub fn failure_context(request: &MirrorRequest) -> &'static str {
    match request {
        MirrorRequest::Create { .. } => "cannot create the mirror",
        MirrorRequest::Alter { .. } => "cannot alter the mirror",
        MirrorRequest::Describe { .. } => "cannot describe mirrors",
        MirrorRequest::Promote { .. } => "cannot promote the mirror",
        MirrorRequest::Verify { .. } | MirrorRequest::VerifyTopics { .. } => {
            "cannot verify the mirror"
        }
        MirrorRequest::Delete { .. } => "cannot delete the mirror",
        MirrorRequest::ReportWayBack { .. } => "cannot report the state of the way back",
        MirrorRequest::ListWayBack { .. } => "cannot list the topics of the way back",
        MirrorRequest::EndWayBack { .. } => "cannot end the way back",
    }
}

/// Formats how far a mirror is behind its source, in records and in time.
#[must_use]
pub fn show_lag(mirror: &MirrorReport) -> String {
    format!("{} and {}", count(mirror.lag_records, "record"), show_ms(mirror.lag_ms))
}

/// Formats the state of a mirror's way back, to follow "the way back".
#[must_use]
pub fn show_way_back(way_back: &WayBack) -> String {
    match way_back.current_report() {
        Some(report) => format!(
            "copies {} to the source, and is {} and {} behind",
            count(report.topics as u64, "topic"),
            count(report.lag_records, "record"),
            show_ms(report.lag_ms)
        ),
        None if way_back.needs_copier => {
            format!("has sent no report for {}", show_ms(way_back.report_age_ms))
        }
        None => "has no topic to copy".to_owned(),
    }
}

/// Formats a report's duration in whole seconds.
#[must_use]
pub fn show_ms(duration_ms: u64) -> String {
    format_duration(Duration::from_millis(duration_ms))
}
