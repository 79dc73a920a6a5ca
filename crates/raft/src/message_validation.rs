//! Validates peers' messages before they reach raft-rs, which trusts its input and panics on
//! impossible messages.
//!
//! Pure. Messages from non-members are accepted: a lagging node may not know the sender yet, but
//! must still follow it or vote for it.

use std::collections::BTreeSet;

use raft::eraftpb::{ConfState, Message, MessageType};

/// How far a message's term may be ahead of the local term. An election adds only one, so a larger
/// jump is a bug, and adopting such terms would eventually overflow.
const TERMS_AHEAD_MAX: u64 = 1 << 32;

/// An upper bound on indexes that no real log reaches.
const INDEX_MAX: u64 = 1 << 62;

/// The local node's state, against which a message is validated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalState {
    pub(crate) raft_id: u64,
    pub(crate) term: u64,
    /// The leader of the current term, or 0 if unknown.
    pub(crate) leader: u64,
    pub(crate) last_index: u64,
    pub(crate) commit_index: u64,
    pub(crate) commit_term: u64,
    /// Whether the node knows any member. A joining node doesn't before its first snapshot.
    pub(crate) has_members: bool,
    /// Whether the node may start an election immediately.
    pub(crate) can_campaign: bool,
}

/// The reason why a message is not passed to raft-rs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidMessage {
    /// The message is addressed to another node, or has a type that peers don't send.
    #[error("the message is addressed to another node or has an unexpected type")]
    Stray,
    /// A correct node never sends such a message.
    #[error("{0}")]
    Impossible(&'static str),
    /// The leader relies on entries that this node acknowledged but no longer has.
    #[error("the leader relies on entries that this node acknowledged but no longer has")]
    LostEntries,
}

/// Checks that raft-rs can safely process the message.
pub(crate) fn validate(message: &Message, local: &LocalState) -> Result<(), InvalidMessage> {
    if message.to != local.raft_id || message.from == local.raft_id || message.from == 0 {
        return Err(InvalidMessage::Stray);
    }
    // Without a term a message counts as the node's own.
    if message.term == 0 || message.term > local.term.saturating_add(TERMS_AHEAD_MAX) {
        return Err(InvalidMessage::Impossible("the message has an invalid term"));
    }
    if message.index > INDEX_MAX {
        return Err(InvalidMessage::Impossible("the message has an invalid log index"));
    }
    match message.get_msg_type() {
        MessageType::MsgAppend => validate_from_leader(message, local, validate_append),
        MessageType::MsgHeartbeat => validate_from_leader(message, local, validate_heartbeat),
        MessageType::MsgSnapshot => validate_from_leader(message, local, validate_snapshot),
        MessageType::MsgTimeoutNow => {
            let is_leader = (message.term, message.from) == (local.term, local.leader);
            if is_leader && local.can_campaign { Ok(()) } else { Err(InvalidMessage::Stray) }
        }
        MessageType::MsgAppendResponse => validate_append_response(message, local),
        MessageType::MsgHeartbeatResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse => Ok(()),
        _ => Err(InvalidMessage::Stray),
    }
}

fn validate_from_leader(
    message: &Message,
    local: &LocalState,
    check: fn(&Message, &LocalState) -> Result<(), InvalidMessage>,
) -> Result<(), InvalidMessage> {
    if message.term < local.term {
        // raft-rs only responds with the newer term, and ignores the rest of the message.
        return Ok(());
    }
    let is_other = local.leader != 0 && local.leader != message.from;
    if message.term == local.term && is_other {
        return Err(InvalidMessage::Impossible("the sender is not the leader of this term"));
    }
    check(message, local)
}

/// A heartbeat's commit index never exceeds what the follower has acknowledged.
fn validate_heartbeat(message: &Message, local: &LocalState) -> Result<(), InvalidMessage> {
    if message.commit > local.last_index { Err(InvalidMessage::LostEntries) } else { Ok(()) }
}

fn validate_append(message: &Message, local: &LocalState) -> Result<(), InvalidMessage> {
    let (mut index, mut term) = (message.index, message.log_term);
    if (index == 0) != (term == 0) || term > message.term {
        return Err(InvalidMessage::Impossible(
            "the message has an invalid previous log index or term",
        ));
    }
    if !local.has_members && index == 0 {
        return Err(InvalidMessage::Impossible(
            "a joining node must receive a snapshot before any entries",
        ));
    }
    for entry in message.entries.iter() {
        let follows = index.checked_add(1) == Some(entry.index);
        if !follows || entry.term < term.max(1) || entry.term > message.term {
            return Err(InvalidMessage::Impossible(
                "the message's entries have non-consecutive indexes or invalid terms",
            ));
        }
        (index, term) = (entry.index, entry.term);
    }
    Ok(())
}

fn validate_snapshot(message: &Message, local: &LocalState) -> Result<(), InvalidMessage> {
    let metadata = message.get_snapshot().get_metadata();
    let (index, term) = (metadata.index, metadata.term);
    if index == 0 || index > INDEX_MAX || term == 0 || term > message.term {
        return Err(InvalidMessage::Impossible("the snapshot has an invalid index or term"));
    }
    if index == local.commit_index && term != local.commit_term {
        return Err(InvalidMessage::Impossible("the snapshot conflicts with a committed entry"));
    }
    if !is_valid_conf_state(metadata.get_conf_state()) {
        return Err(InvalidMessage::Impossible("the snapshot has an invalid list of members"));
    }
    Ok(())
}

/// A leader's log only grows, so a follower cannot acknowledge an index beyond its end.
fn validate_append_response(message: &Message, local: &LocalState) -> Result<(), InvalidMessage> {
    let leads = (local.term, local.leader) == (message.term, local.raft_id);
    if message.request_snapshot != 0 {
        return Err(InvalidMessage::Impossible(
            "a follower must not request a snapshot in an append response",
        ));
    }
    if leads && message.index.max(message.reject_hint) > local.last_index {
        return Err(InvalidMessage::Impossible(
            "the follower acknowledges entries beyond the end of the log",
        ));
    }
    Ok(())
}

/// Returns whether a configuration is valid for a Raft group.
fn is_valid_conf_state(members: &ConfState) -> bool {
    let set = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
    let (voters, outgoing) = (set(&members.voters), set(&members.voters_outgoing));
    let (learners, next) = (set(&members.learners), set(&members.learners_next));
    let lists =
        [&members.voters, &members.voters_outgoing, &members.learners, &members.learners_next];
    let is_distinct = lists.iter().map(|list| list.len()).sum::<usize>()
        == voters.len() + outgoing.len() + learners.len() + next.len();
    is_distinct
        && !voters.is_empty()
        && lists.iter().all(|list| !list.contains(&0))
        && learners.is_disjoint(&voters)
        && learners.is_disjoint(&outgoing)
        && next.is_subset(&outgoing)
        && next.is_disjoint(&voters)
        && (!members.auto_leave || !outgoing.is_empty())
}
