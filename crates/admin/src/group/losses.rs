//! Queries what groups have missed, and builds the resets that let them read it.

use kafka_protocol::messages::{DescribeClusterRequest, DescribeClusterResponse};
use tidelog_client::{Cluster, request_builders::CoordinatorType};
use tidelog_protocol::extensions::loss::{
    GroupLosses, ListedLoss, LossRequest, TAG, decode, encode,
};
use tidelog_types::recorded_loss::LossKind;

use crate::{command_error::Failure, text::shell_operand};

/// The most entries that the description of a group spells out.
const DESCRIBED_MAX: usize = 10;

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
pub(crate) async fn list(cluster: &Cluster) -> Result<Vec<ListedLoss>, Failure> {
    let response = cluster.send(&carrier(&LossRequest::List), 0).await?;
    Ok(field(&response).and_then(decode).unwrap_or_default())
}

/// Returns the Kafka request that carries a request for the list of losses.
pub fn carrier(request: &LossRequest) -> DescribeClusterRequest {
    DescribeClusterRequest::default().with_unknown_tagged_fields([(TAG, encode(request))].into())
}

/// Returns the command that moves a group to the first offset that it would skip.
pub fn reset_command(loss: &ListedLoss) -> Option<String> {
    [LossKind::OffsetInvalid, LossKind::OffsetExpired].iter().find(|it| it.name() == loss.kind)?;
    let topic = loss.topic.as_ref()?;
    let partition = loss.partition?;
    let to = loss.offsets.first()?.0;
    let group = shell_operand(&loss.subject);
    Some(format!("tidelog group reset --topic={topic} --partition={partition} --to={to} {group}"))
}

/// Returns a sentence for each warning, and for the first entries.
pub fn sentences(GroupLosses { recorded, at_risk }: &GroupLosses) -> Vec<String> {
    let (first, rest) = recorded.split_at(recorded.len().min(DESCRIBED_MAX));
    let first = first.iter().map(|loss| match reset_command(loss) {
        Some(command) => format!("{}. To read them, run `{command}`", loss.detail),
        None => loss.detail.clone(),
    });
    let more = rest.first().map(|_| format!("`tidelog loss list` has {} more", rest.len()));
    at_risk.iter().cloned().chain(first).chain(more).collect()
}

fn field(response: &DescribeClusterResponse) -> Option<&[u8]> {
    response.unknown_tagged_fields.get(&TAG).map(|it| &it[..])
}
