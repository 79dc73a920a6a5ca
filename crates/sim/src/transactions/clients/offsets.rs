//! The requests for the copiers' offsets, and a client that reads and overwrites the shared one.

use std::time::Duration;

use rand::Rng as _;
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{CommitOffsets, FetchOffsets, FetchedOffset, OffsetToCommit},
};
use tidelog_metadata::MetadataImage;
use tidelog_types::{ErrorCode, LeaderEpoch, Offset, TopicIdPartition};

use super::{
    ClientContext,
    call::{Call, CallResult, Request, Response},
};
use crate::{
    consumer_group::OFFSETS_TOPIC,
    scenario_config::TOPIC,
    transactions::{GROUP, TransactionNumber, model::group_offsets::Revision},
};

/// The input for which all clients commit offsets, so that their commits overlap.
pub const SHARED_INPUT: i32 = 0;
/// Longest time between two requests of an [`OffsetClient`].
const REQUEST_INTERVAL_MAX: Duration = Duration::from_millis(60);

/// A client without transactions that fetches the shared offset, and sometimes commits it.
#[derive(Default)]
pub struct OffsetClient {
    in_flight: Option<(Call, OffsetFetch)>,
    next_request_at: Duration,
}

/// What is needed to check the response to an OffsetFetch.
#[derive(Debug, Clone, Copy)]
pub struct OffsetFetch {
    pub since: Revision,
    pub require_stable: bool,
}

impl OffsetClient {
    pub fn step(&mut self, context: &mut ClientContext<'_>) {
        let now = context.model.time.now;
        if let Some((mut call, fetch)) = self.in_flight.take() {
            match call.poll(context.nodes, now) {
                Some(result) => drop(fetch.check(&call, result, context)),
                None if call.is_overdue(now) => {}
                None => self.in_flight = Some((call, fetch)),
            }
            return;
        }
        if now < self.next_request_at {
            return;
        }
        self.next_request_at = now + context.delay_up_to(REQUEST_INTERVAL_MAX);
        let Some(process) = context.leader_of(offsets_partition(context.model.metadata())) else {
            return;
        };
        let since = context.model.transactions.offsets.revision();
        let fetch = OffsetFetch { since, require_stable: context.random.random() };
        let request = match context.random.random_bool(0.2) {
            true => {
                let offsets = [(SHARED_INPUT, Offset(context.shared.next_number()))];
                GroupRequest::CommitOffsets(commit(&offsets, "", context.model.metadata()))
            }
            false => fetch.request(&[SHARED_INPUT]),
        };
        self.in_flight = Some((Call::new(process, Request::Group(request), now), fetch));
    }
}

impl OffsetFetch {
    pub fn request(self, inputs: &[i32]) -> GroupRequest {
        GroupRequest::FetchOffsets(FetchOffsets {
            group_id: GROUP.to_owned(),
            member_id: None,
            member_epoch: -1,
            partitions: Some(inputs.iter().map(|input| (TOPIC.into(), *input)).collect()),
            require_stable: self.require_stable,
        })
    }

    /// Checks and returns the fetched offsets. A replaced coordinator may not know of its successor
    /// yet, so its response doesn't count. Real consumers rely on their generation for that.
    pub fn check(
        self,
        call: &Call,
        result: CallResult,
        context: &ClientContext<'_>,
    ) -> Option<Vec<FetchedOffset>> {
        let Ok(Response::Group(GroupResponse::FetchOffsets(Ok(offsets)))) = result else {
            return None;
        };
        let (metadata, model) = (context.model.metadata(), &context.model.transactions);
        if context.leader_in(metadata, offsets_partition(metadata)) != Some(call.process()) {
            return None;
        }
        for found in offsets.iter().filter(|_| model.is_complete()) {
            model.offsets.check_fetched(found, self.since, self.require_stable);
        }
        for found in &offsets {
            if let Ok(number) = found.metadata.parse() {
                model.clients.check_committed(TransactionNumber(number), format_args!("{found:?}"));
            }
        }
        Some(offsets)
    }
}

/// Builds a commit of these offsets, by input. `note` is stored as their metadata.
pub fn commit(offsets: &[(i32, Offset)], note: &str, metadata: &MetadataImage) -> CommitOffsets {
    let topic_id = metadata.topics().get(TOPIC).expect("the topic must exist").topic_id();
    let offset = |(partition, offset): &(i32, Offset)| OffsetToCommit {
        topic: TOPIC.into(),
        topic_id,
        partition: *partition,
        offset: *offset,
        leader_epoch: LeaderEpoch::NONE,
        metadata: note.to_owned(),
    };
    CommitOffsets {
        group_id: GROUP.to_owned(),
        generation_id: -1,
        member_id: String::new(),
        group_instance_id: None,
        retention: None,
        unknown_group: ErrorCode::IllegalGeneration,
        allows_member_epoch: true,
        offsets: offsets.iter().map(offset).collect(),
    }
}

/// Returns the only partition of `__consumer_offsets`.
pub fn offsets_partition(metadata: &MetadataImage) -> TopicIdPartition {
    let topic = metadata
        .topics()
        .get(OFFSETS_TOPIC)
        .expect("the offsets topic must exist before clients start");
    TopicIdPartition { topic_id: topic.topic_id(), partition: 0 }
}
