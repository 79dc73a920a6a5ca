//! The planted bugs of unclean elections.

use tidelog_metadata::{
    MetadataImage,
    record::{MetadataRecord, decode_records, encode_records},
};
use tidelog_peers::Response;
use tidelog_raft::RaftEvent;
use tidelog_types::LeaderEpoch;

use super::{ENABLED, PlantedBug, is_enabled, memory};
use crate::transactions::STATE_TOPIC;

/// Removes the gap from the leader epochs of `__transaction_state`, or of all other topics.
pub fn tamper_event(mut event: RaftEvent, image: &MetadataImage) -> RaftEvent {
    let affects_state = match ENABLED.get() {
        Some(PlantedBug::StateLossUnnoticed) => true,
        Some(PlantedBug::MarkerLossUnnoticed) => false,
        _ => return event,
    };
    // A restarted node has no topics yet, and must get the same records as the others.
    let known = &mut memory().state_topic;
    *known = known.or(image.topics().get(STATE_TOPIC).map(|topic| topic.topic_id()));
    if let RaftEvent::Committed { data, .. } = &mut event
        && let Ok(mut records) = decode_records(data)
    {
        for record in &mut records {
            if let MetadataRecord::PartitionChange(change) = record
                && (Some(change.topic_id) == *known) == affects_state
                && let Some(epoch) = &mut change.leader_epoch
            {
                epoch.0 %= LeaderEpoch::UNCLEAN_GAP;
            }
        }
        *data = encode_records(&records);
    }
    event
}

/// Gives a share group's loaded state a leader epoch that no log has.
pub(super) fn tamper_response(response: &mut Response) {
    if let Response::ShareState(Ok(Some(snapshot))) = response
        && is_enabled(PlantedBug::ShareEpochIgnored)
    {
        snapshot.leader_epoch = LeaderEpoch(i32::MAX);
    }
}
