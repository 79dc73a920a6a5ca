//! Makes the classic consumers that a reset has removed drop their old positions (ADR 62).
//!
//! A consumer that rejoins with its partitions keeps its positions if it is assigned them again,
//! and its next commit undoes the reset. No error of JoinGroup makes every client drop them. So its
//! JoinGroup succeeds at once with a *provisional* member id. That id belongs to no group: it
//! causes no rebalance, and can't commit. The generation says what its SyncGroup gets.

use tidelog_types::ErrorCode;

use super::{GroupShard, Planned};
use crate::group::classic::{check_join, join_error, new_member_id, sync_error};
use crate::group::member::to_ms;
use crate::group::modern::{claims_partitions, empty_assignment, hash};
use crate::group::subscription::CONSUMER;
use crate::request::{
    GroupRequest, GroupResponse, Heartbeat, JoinGroup, JoinGroupResult, Now, RequestId, SyncGroup,
    SyncGroupResult,
};
use crate::state_change_events::{Event, ShardChange, Volatile};

/// How long a removed member may take to rejoin, unless its rebalance timeout is longer.
const REJOIN_TIMEOUT_MS: i64 = 30_000;
/// Ends a provisional member id. Any other id that a coordinator generates ends with a UUID.
const PROVISIONAL_SUFFIX: &str = "-reset";
/// SyncGroup fails in this generation, so the client takes its partitions for lost.
const FAILED_GENERATION: i32 = 1;
/// SyncGroup assigns nothing in this generation. A heartbeat shows that the client applied that.
const EMPTY_GENERATION: i32 = 2;
/// How many emptied members a shard remembers. One that it has forgotten repeats the generation.
const EMPTIED_MEMBERS_MAX: usize = 1_000;

impl GroupShard {
    /// Plans a request that gets or has a provisional member id. Returns `None` for any other.
    pub(super) fn plan_provisional_member(
        &self,
        id: RequestId,
        request: &GroupRequest,
        now: Now,
    ) -> Option<Planned> {
        match request {
            GroupRequest::Join(join) => self.plan_join_after_reset(id, join, now),
            GroupRequest::Sync(sync) if is_provisional(&sync.member_id) => {
                Some(self.respond(id, GroupResponse::Sync(provisional_sync(sync))))
            }
            GroupRequest::Heartbeat(heartbeat) if is_provisional(&heartbeat.member_id) => {
                Some(self.plan_provisional_heartbeat(id, heartbeat))
            }
            _ => None,
        }
    }

    pub(super) fn replay_emptied_member(&mut self, member_hash: u64) {
        if self.emptied_members.len() == EMPTIED_MEMBERS_MAX {
            self.emptied_members.pop_front();
        }
        self.emptied_members.push_back(member_hash);
    }

    fn plan_join_after_reset(&self, id: RequestId, join: &JoinGroup, now: Now) -> Option<Planned> {
        let entry = self.groups.get(join.group_id.as_str());
        let timeout_ms = REJOIN_TIMEOUT_MS.max(to_ms(join.rebalance_timeout).into());
        let since_ms = now.wall_ms.saturating_sub(timeout_ms);
        let reset_entry = entry.filter(|entry| entry.was_reset_after(since_ms));

        if !join.member_id.is_empty() && !is_provisional(&join.member_id) {
            // Unlike a classic group, a consumer group would admit a removed member's id.
            let entry = reset_entry?;
            if entry.modern()?.has_member(&join.member_id) || !entry.has_removed(&join.member_id) {
                return None;
            }
            let refused = join_error(ErrorCode::UnknownMemberId, &join.member_id);
            return Some(self.respond(id, GroupResponse::Join(refused)));
        }
        if reset_entry.is_some()
            && let Some(joined) = self.provisional_join(join)
        {
            return Some(self.respond(id, GroupResponse::Join(joined)));
        }
        if join.member_id.is_empty() {
            return None;
        }
        // The provisional member has dropped its positions, and joins like a new one.
        let join = JoinGroup { member_id: String::new(), ..join.clone() };
        let planned = self.plan_classic_member(id, &GroupRequest::Join(join.clone()), now);
        Some(planned.unwrap_or_else(|| self.plan_join(id, &join, now)))
    }

    /// Returns a provisional generation for a consumer that may still have its old positions.
    fn provisional_join(&self, join: &JoinGroup) -> Option<JoinGroupResult> {
        let is_valid = join.protocol_type == CONSUMER && check_join(&self.settings, join).is_ok();
        if !is_valid || self.emptied_members.contains(&member_hash(&join.member_id)) {
            return None;
        }
        let (protocol, subscription) = join.protocols.first()?;
        let generation_id = if join.hides_kept_partitions {
            EMPTY_GENERATION
        } else if !claims_partitions(subscription, &*self.metadata) {
            return None;
        } else if join.member_id.is_empty() {
            // Kafka Streams couldn't read an empty assignment, so the error comes first.
            FAILED_GENERATION
        } else {
            EMPTY_GENERATION
        };
        let member_id = format!("{}{PROVISIONAL_SUFFIX}", new_member_id(join));
        Some(JoinGroupResult {
            generation_id,
            protocol_type: Some(CONSUMER.to_owned()),
            protocol_name: Some(protocol.clone()),
            ..join_error(ErrorCode::None, &member_id)
        })
    }

    /// Both errors make the client rejoin with its provisional id.
    fn plan_provisional_heartbeat(&self, id: RequestId, heartbeat: &Heartbeat) -> Planned {
        if heartbeat.generation_id != EMPTY_GENERATION {
            return self.respond(id, GroupResponse::Heartbeat(ErrorCode::IllegalGeneration));
        }
        let mut planned =
            self.respond(id, GroupResponse::Heartbeat(ErrorCode::RebalanceInProgress));
        let member_hash = member_hash(&heartbeat.member_id);
        if !self.emptied_members.contains(&member_hash) {
            planned.events.push(Event::Volatile(Volatile(ShardChange::Emptied { member_hash })));
        }
        planned
    }
}

fn provisional_sync(sync: &SyncGroup) -> SyncGroupResult {
    if sync.generation_id != EMPTY_GENERATION {
        return sync_error(ErrorCode::IllegalGeneration);
    }
    SyncGroupResult {
        error_code: ErrorCode::None,
        protocol_type: sync.protocol_type.clone(),
        protocol_name: sync.protocol_name.clone(),
        assignment: empty_assignment(),
    }
}

fn is_provisional(member_id: &str) -> bool {
    member_id.ends_with(PROVISIONAL_SUFFIX)
}

fn member_hash(member_id: &str) -> u64 {
    hash([member_id.as_bytes()])
}
