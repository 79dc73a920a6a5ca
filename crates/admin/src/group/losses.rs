//! Queries what groups have missed, and builds the resets that let them read it.

use std::collections::BTreeSet;

use kafka_protocol::messages::{BrokerId, DescribeClusterRequest, DescribeClusterResponse};
use tidelog_client::{Cluster, request_builders::CoordinatorType};
use tidelog_protocol::extensions::{
    loss::{GroupLosses, ListedLoss, LossRequest, OwnProblem, TAG, decode, encode, totals},
    node_report::NodeProblem,
    problem_kinds::ProblemKind,
};
use tidelog_types::recorded_loss::LossKind;

use crate::{
    command_error::Failure,
    text::{shell_flag, shell_operand},
};

/// Returns what a group's owner can do about a note.
pub fn note_advice() -> &'static str {
    ProblemKind::IdleGroupLoss.row().remedy.unwrap_or_default()
}

/// Returns `None` if the group's coordinator has no list of losses.
pub(super) async fn of_group(
    cluster: &mut Cluster,
    name: &str,
) -> Result<Option<GroupLosses>, Failure> {
    let Some(version) = cluster.version::<DescribeClusterRequest>(0..=0) else { return Ok(None) };
    let client = cluster.coordinator(CoordinatorType::Group, name).await?;
    let response = client.call(&carrier(&LossRequest::OfGroup(name.to_owned())), version).await;
    Ok(field(&response.map_err(|error| Failure::from(&error))?).and_then(decode))
}

/// Returns all entries, or none if the broker has no list of losses.
pub async fn list(cluster: &Cluster) -> Result<Vec<ListedLoss>, Failure> {
    let Some(version) = cluster.version::<DescribeClusterRequest>(0..=0) else {
        return Ok(Vec::new());
    };
    let response = cluster.send(&carrier(&LossRequest::List), version).await?;
    Ok(field(&response).and_then(decode).unwrap_or_default())
}

/// Returns a broker's problems with the user's groups and topics.
pub(crate) async fn own_problems(
    cluster: &mut Cluster,
    id: i32,
) -> Result<Vec<NodeProblem>, Failure> {
    let client = cluster.broker(BrokerId(id)).await?;
    let response = client.call(&carrier(&LossRequest::OwnProblems), 0).await;
    let sent: Option<Vec<OwnProblem>> =
        field(&response.map_err(|error| Failure::from(&error))?).and_then(decode);
    let known = sent.into_iter().flatten().filter_map(|(code, detail, facts)| {
        let kind = ProblemKind::from_code(code);
        (kind != ProblemKind::Unknown).then_some(NodeProblem { kind, detail, facts })
    });
    Ok(known.collect())
}

/// Ends a group's notes after a reset. That is stored already, so a failure only leaves the notes.
pub(super) async fn end_notes(cluster: &mut Cluster, group: &str, topics: BTreeSet<String>) {
    let Some(version) = cluster.version::<DescribeClusterRequest>(0..=0) else { return };
    let Ok(client) = cluster.coordinator(CoordinatorType::Group, group).await else { return };
    for topic in topics {
        let request = carrier(&LossRequest::EndNotes { group: group.to_owned(), topic });
        let _ = client.call(&request, version).await;
    }
}

/// Returns how a list of groups marks this one.
pub fn mark(losses: &[ListedLoss], group: &str) -> Option<&'static str> {
    let own = losses.iter().filter(|it| it.subject == group && it.group().is_some());
    let has_only_notes = own.map(|it| it.loss_kind().is_note()).min()?;
    Some(if has_only_notes { "note" } else { "problem" })
}

/// Returns the Kafka request that carries a request for the list of losses.
pub fn carrier(request: &LossRequest) -> DescribeClusterRequest {
    DescribeClusterRequest::default().with_unknown_tagged_fields([(TAG, encode(request))].into())
}

/// Returns the command that moves a group to the first offset that it would skip.
///
/// It creates only a group that may have expired with its offsets. A named group that has not
/// started needs no reset, and may be meant to become a share group.
pub fn reset_command(loss: &ListedLoss) -> Option<String> {
    let (group, topic) = (shell_operand(loss.group()?), loss.topic.as_ref()?);
    let target = match (loss.loss_kind(), &Vec::from_iter(loss.reset_offsets())[..]) {
        (LossKind::DeletedUnreadIdle, _) => return None,
        // The entry precedes its deletion, so after a crash its records may still exist.
        (LossKind::DeletedUnread, offsets) | (_, offsets @ []) => {
            let partitions = offsets.iter().map(|(index, _)| format!("--partition={index} "));
            format!("--topic={topic} {}--to=start", String::from_iter(partitions))
        }
        (_, [(partition, to)]) => format!("--topic={topic} --partition={partition} --to={to}"),
        (_, several) => {
            let pairs = Vec::from_iter(several.iter().map(|(index, to)| format!("{index}={to}")));
            shell_flag("offsets", &format!("{topic}:{}", pairs.join(",")))
        }
    };
    let create = if loss.loss_kind() == LossKind::OffsetExpired { "--create " } else { "" };
    Some(format!("tidelog group reset {create}{target} {group}"))
}

/// Returns a sentence for each warning, and for the entries of each topic.
pub fn sentences(GroupLosses { recorded, at_risk }: &GroupLosses) -> Vec<String> {
    let advice =
        recorded.iter().any(|it| it.loss_kind().is_note()).then(|| note_advice().to_owned());
    let entries = totals(recorded).into_iter().map(|it| it.detail);
    at_risk.iter().cloned().chain(entries).chain(advice).collect()
}

fn field(response: &DescribeClusterResponse) -> Option<&[u8]> {
    response.unknown_tagged_fields.get(&TAG).map(|it| &it[..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reset_creates_only_an_expired_group_and_passes_no_record_that_a_deletion_has_left() {
        for (kind, partitions, expected) in [
            ("deleted_unread", &[1][..], "--topic=t --partition=1 --to=start"),
            ("deleted_unread", &[1, 2], "--topic=t --partition=1 --partition=2 --to=start"),
            ("offset_expired", &[1], "--create --topic=t --partition=1 --to=10"),
            ("offset_invalid", &[1, 2], "--offsets 't:1=10,2=10'"),
        ] {
            let entry = |partition: &i32| ListedLoss {
                kind: kind.to_owned(),
                topic: Some("t".to_owned()),
                partition: Some(*partition),
                subject: "g".to_owned(),
                id: Some(partition.to_string()),
                offsets: vec![(10, 50)],
                ..ListedLoss::default()
            };
            let total = totals(&Vec::from_iter(partitions.iter().map(entry))).remove(0);
            assert_eq!(reset_command(&total), Some(format!("tidelog group reset {expected} g")));
        }
    }
}
