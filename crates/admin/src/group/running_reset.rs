//! Has a coordinator reset a group that has members, and describes what became of that reset.

use chrono::Utc;
use kafka_protocol::messages::DescribeClusterRequest;
use serde::Serialize;
use tidelog_client::{Cluster, is_retriable_code, request_builders::CoordinatorType};
pub use tidelog_protocol::extensions::group_reset::ResetReport;
use tidelog_protocol::extensions::group_reset::{
    PartitionReset, ResetRequest, TAG, decode, encode,
};
use tidelog_types::ErrorCode;

use super::reset::OffsetChange;
use crate::{
    advice,
    advice::{SuggestedCommand, suggest},
    command_error::{Exit, Failure},
    text::{abbreviated_list, count},
};

/// The last reset that a group's coordinator has made, within a day.
#[derive(Debug, Serialize)]
pub struct LastReset {
    pub time_ms: i64,
    pub partitions: usize,
    /// The command that restores the offsets from before the reset, if there were any.
    pub undo: Option<SuggestedCommand>,
    /// Why the reset didn't hold, if it didn't.
    pub problem: Option<String>,
}

/// What must hold when the coordinator makes a reset.
#[derive(Debug, Clone, Copy)]
pub(super) struct Conditions {
    /// The committed offsets are those of the plan.
    pub is_unchanged: bool,
    /// The group has no members.
    pub is_stopped: bool,
}

impl LastReset {
    pub fn of(group: &str, report: &ResetReport) -> Option<LastReset> {
        Some(LastReset {
            time_ms: report.reset_ms?,
            partitions: report.offsets.len(),
            undo: undo_command(group, report),
            problem: problem(report),
        })
    }
}

/// Removes the group's members and stores the offsets, all at once.
pub(super) async fn reset(
    cluster: &mut Cluster,
    group: &str,
    changes: &[&OffsetChange],
    conditions: Conditions,
) -> Result<ResetReport, Failure> {
    let offsets = changes.iter().map(|change| PartitionReset {
        topic: change.topic.clone(),
        partition: change.partition,
        from: change.from,
        to: change.to,
    });
    let request = ResetRequest {
        group: group.to_owned(),
        id: Utc::now().timestamp_micros(),
        offsets: offsets.collect(),
        requires_unchanged: conditions.is_unchanged,
        requires_stopped: conditions.is_stopped,
        described: Vec::new(),
    };
    let sent = send(cluster, &request).await.map_err(|failure| match failure {
        Failure::Message { exit: Exit::Retriable | Exit::Unavailable, .. } => {
            let describe = suggest("group describe").operand(group);
            failure.append_tip(advice![describe, " shows whether the reset took effect"])
        }
        _ => failure,
    });
    sent?.ok_or_else(unsupported)
}

/// Describes a group and its last reset. Fails if its coordinator can't reset a running group.
pub async fn describe(cluster: &mut Cluster, group: &str) -> Result<ResetReport, Failure> {
    last_reset(cluster, group).await?.ok_or_else(unsupported)
}

/// As [`describe`], but returns `None` for Apache Kafka.
pub(crate) async fn last_reset(
    cluster: &mut Cluster,
    group: &str,
) -> Result<Option<ResetReport>, Failure> {
    send(cluster, &ResetRequest { group: group.to_owned(), ..ResetRequest::default() }).await
}

/// Fails if the group only looks empty, because a reset has just removed its members.
pub async fn require_none_rejoining(cluster: &mut Cluster, group: &str) -> Result<(), Failure> {
    match last_reset(cluster, group).await? {
        Some(report) if report.awaits_members => Err(awaits_members(group)),
        _ => Ok(()),
    }
}

pub(super) fn awaits_members(group: &str) -> Failure {
    let why = format!("group {group} was just reset while it ran, and its members are rejoining");
    Failure::new(Exit::Failed, why)
        .tip("stop them once they are back. If they have stopped, try again 45 s after the reset")
}

/// Returns what a reset would do to this group's clients.
pub(super) fn warnings(group: &ResetReport) -> Vec<String> {
    let members = match group.members {
        0 if group.awaits_members => {
            "the members are still rejoining after the last reset".to_owned()
        }
        0 => "the group has no members. A consumer that assigns partitions itself, as Flink's \
              does, ignores the reset until it restarts"
            .to_owned(),
        members => format!(
            "{} will rejoin, and repeat what is not committed in any partition",
            count(members as u64, "member")
        ),
    };
    let streams = "this is a Kafka Streams application. Its state doesn't move with the offsets, \
                   so it aggregates repeated records twice";
    [members].into_iter().chain(group.is_streams.then(|| streams.to_owned())).collect()
}

/// Warns of the partitions that [`undo_command`] will leave out.
pub(super) fn partial_undo(changes: &[OffsetChange]) -> Option<String> {
    let names =
        Vec::from_iter(changes.iter().filter(|it| it.from.is_none()).map(OffsetChange::name));
    (!names.is_empty()).then(|| {
        format!(
            "the group has no offset in {}, so it can't go back there",
            abbreviated_list(&names)
        )
    })
}

fn undo_command(group: &str, report: &ResetReport) -> Option<SuggestedCommand> {
    let mut command = None;
    for topic in report.offsets.chunk_by(|a, b| a.topic == b.topic) {
        let offsets = topic.iter().filter_map(|it| Some(format!("{}={}", it.partition, it.from?)));
        let offsets = Vec::from_iter(offsets).join(",");
        if !offsets.is_empty() {
            let reset = command.unwrap_or_else(|| suggest("group reset --running"));
            command = Some(reset.flag("offsets", format!("{}:{offsets}", topic[0].topic)));
        }
    }
    command.map(|command| command.operand(group))
}

/// Explains why a reset didn't hold, if it didn't.
pub fn problem(report: &ResetReport) -> Option<String> {
    let names =
        Vec::from_iter(report.overwritten.iter().map(|(topic, index)| format!("{topic}-{index}")));
    (!names.is_empty()).then(|| {
        format!(
            "the reset didn't hold in {}: a client that is not a member has committed other \
             offsets. Unless it started after the reset, stop it and reset again",
            abbreviated_list(&names)
        )
    })
}

/// Returns the Kafka request that carries a request to a group's coordinator.
pub(super) fn carrier(request: &ResetRequest) -> DescribeClusterRequest {
    DescribeClusterRequest::default().with_unknown_tagged_fields([(TAG, encode(request))].into())
}

/// Retries also after an unknown outcome, because the coordinator recognizes the request's id.
async fn send(
    cluster: &mut Cluster,
    request: &ResetRequest,
) -> Result<Option<ResetReport>, Failure> {
    let Some(version) = cluster.version::<DescribeClusterRequest>(0..=0) else { return Ok(None) };
    let carrier = carrier(request);
    let action = if request.offsets.is_empty() { "describe" } else { "reset" };
    let what = format!("cannot {action} group {}", request.group);
    let retries = cluster.retry.start();
    loop {
        let client = cluster.coordinator(CoordinatorType::Group, &request.group).await?;
        let (failure, is_retriable) = match client.call(&carrier, version).await {
            Ok(response) if response.error_code == 0 => {
                return Ok(response.unknown_tagged_fields.get(&TAG).and_then(|json| decode(json)));
            }
            Ok(response) => {
                let code = response.error_code;
                let message = response.error_message.as_deref();
                let awaits_transaction = code == ErrorCode::ConcurrentTransactions.code();
                (
                    Failure::from_code(code, &what, message),
                    awaits_transaction || is_retriable_code(code),
                )
            }
            Err(error) => (Failure::from(&error).context(&what), error.is_retriable()),
        };
        if !is_retriable {
            return Err(failure);
        }
        retries.backoff(failure).await?;
    }
}

fn unsupported() -> Failure {
    Failure::new(Exit::Failed, "the group's coordinator can't reset a running group")
        .tip("only Tidelog can. Stop the members, and leave out --running")
}
