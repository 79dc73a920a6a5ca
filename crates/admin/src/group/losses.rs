//! Queries what groups have missed, and builds the resets that let them read it.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use kafka_protocol::messages::{BrokerId, DescribeClusterRequest, DescribeClusterResponse};
use tidelog_client::{Cluster, request_builders::CoordinatorType};
use tidelog_protocol::extensions::{
    loss::{GroupLosses, ListedLoss, LossRequest, OwnProblem, TAG, decode, encode, totals},
    node_report::NodeProblem,
    problem_kinds::ProblemKind,
};
use tidelog_types::recorded_loss::LossKind;

use crate::{
    advice::{Advice, SuggestedCommand, suggest},
    command_error::Failure,
};

/// The most topics whose notes are ended without first requesting which of them have any.
const UNCHECKED_TOPICS_MAX: usize = 20;

/// Returns what a group's owner can do about a note.
pub fn note_advice() -> Advice {
    Advice::of_node(ProblemKind::IdleGroupLoss.row().remedy.unwrap_or_default())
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
pub(super) async fn end_notes(cluster: &mut Cluster, group: &str, mut topics: BTreeSet<&str>) {
    let Some(version) = cluster.version::<DescribeClusterRequest>(0..=0) else { return };
    if topics.len() > UNCHECKED_TOPICS_MAX {
        let Ok(Some(losses)) = of_group(cluster, group).await else { return };
        let noted = BTreeSet::from_iter(losses.recorded.into_iter().filter_map(|it| it.topic));
        topics.retain(|topic| noted.contains(*topic));
    }
    let Ok(client) = cluster.coordinator(CoordinatorType::Group, group).await else { return };
    let requests = Vec::from_iter(topics.into_iter().map(|topic| {
        carrier(&LossRequest::EndNotes { group: group.to_owned(), topic: topic.to_owned() })
    }));
    join_all(requests.iter().map(|request| client.call(request, version))).await;
}

/// Returns the Kafka request that carries a request for the list of losses.
pub fn carrier(request: &LossRequest) -> DescribeClusterRequest {
    DescribeClusterRequest::default().with_unknown_tagged_fields([(TAG, encode(request))].into())
}

/// Returns the command that moves a group to the first offset that it would skip.
///
/// It creates only a group that may have expired with its offsets. A named group that has not
/// started needs no reset, and may be meant to become a share group.
pub fn reset_command(loss: &ListedLoss) -> Option<SuggestedCommand> {
    let (group, topic) = (loss.group()?, loss.topic.as_ref()?);
    let has_expired = loss.loss_kind() == LossKind::OffsetExpired;
    let reset = suggest(if has_expired { "group reset --create" } else { "group reset" });
    let reset = match (loss.loss_kind(), &Vec::from_iter(loss.reset_offsets())[..]) {
        (LossKind::DeletedUnreadIdle, _) => return None,
        // The entry precedes its deletion, so after a crash its records may still exist.
        (LossKind::DeletedUnread, offsets) | (_, offsets @ []) => {
            let partitions = offsets.iter().map(|(index, _)| format!("--partition={index} "));
            reset.words(format!("--topic={topic} {}--to=start", String::from_iter(partitions)))
        }
        (_, [(partition, to)]) => {
            reset.words(format!("--topic={topic} --partition={partition} --to={to}"))
        }
        (_, several) => {
            let pairs = Vec::from_iter(several.iter().map(|(index, to)| format!("{index}={to}")));
            reset.flag("offsets", format!("{topic}:{}", pairs.join(",")))
        }
    };
    Some(reset.operand(group))
}

/// Returns a sentence for each warning, and for the entries of each topic.
pub(super) fn sentences(GroupLosses { recorded, at_risk }: &GroupLosses) -> Vec<Advice> {
    let advice = recorded.iter().any(|it| it.loss_kind().is_note()).then(note_advice);
    let entries = totals(recorded).into_iter().map(|it| it.detail);
    at_risk.iter().cloned().chain(entries).map(Advice::from).chain(advice).collect()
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
            let command = reset_command(&total).map(|command| command.to_string());
            assert_eq!(command, Some(format!("tidelog group reset {expected} g")));
        }
    }
}
