//! Requests that their clients no longer wait for. They may still arrive and take effect.

use std::time::Duration;

use tidelog_coordinator::{GroupResponse, transaction::TransactionResponse};
use tidelog_types::{ErrorCode, Offset, TopicIdPartition};

use super::call::{Call, CallResult, Response};
use crate::{
    invariants::ClusterModel,
    node::Node,
    situation_coverage::{Situation, reach},
    transactions::TransactionNumber,
};

/// The abandoned requests of all copiers.
#[derive(Default)]
pub struct LateRequests(Vec<(Call, LateEffect)>);

/// What a request can do if it arrives late.
#[derive(Debug, Clone, Copy)]
pub enum LateEffect {
    /// The broker must make the request harmless.
    None,
    /// A batch that was first sent when the partition's committed log ended at this offset. As in
    /// Kafka, it is recognized as a duplicate only while retention keeps the original.
    Batch(TopicIdPartition, Offset),
    /// An EndTxn or TxnOffsetCommit of this transaction in version 1, which may change the next.
    NextTransaction(TransactionNumber),
}

impl LateRequests {
    pub fn push(&mut self, call: Call, effect: LateEffect, model: &mut ClusterModel) {
        if let LateEffect::NextTransaction(number) = effect {
            model.transactions.clients.on_late_request(number);
        }
        self.0.push((call, effect));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Delivers the requests that are due, and forgets those that are done.
    pub fn step(&mut self, nodes: &[Node], model: &mut ClusterModel, now: Duration) {
        self.0.retain_mut(|(call, effect)| {
            if let LateEffect::Batch(id, end) = *effect
                && model.partitions.get(&id).is_none_or(|log| log.log_start_offset > end)
            {
                return false;
            }
            let result = call.poll(nodes, now);
            // A late request in version 1 excuses anomalies, so its result is worth waiting for.
            let is_awaited = matches!(effect, LateEffect::NextTransaction(_));
            if result.is_none() && (is_awaited || !call.is_overdue(now)) {
                return true;
            }
            if let Some(result) = result {
                note_coverage(&result, *effect);
                if let LateEffect::NextTransaction(number) = *effect {
                    let may_have_effect = call.is_delivered() && !is_rejected(&result);
                    model.transactions.clients.on_late_request_done(number, may_have_effect);
                }
            }
            false
        });
    }
}

/// Whether a shard has responded that it changed nothing. Other errors leave that open.
fn is_rejected(result: &CallResult) -> bool {
    match result {
        Ok(Response::Coordinator(response)) => {
            !matches!(response, TransactionResponse::Producer(Ok(_)))
        }
        Ok(Response::Group(GroupResponse::CommitOffsets(codes))) => {
            codes.iter().all(|code| *code != ErrorCode::None && !code.is_retriable())
        }
        _ => false,
    }
}

fn note_coverage(result: &CallResult, effect: LateEffect) {
    match (result, effect) {
        (Ok(Response::Coordinator(TransactionResponse::StaleConnection)), _) => {
            reach(Situation::LateEndTxnRejected);
        }
        (Err(code), LateEffect::Batch(..)) if !code.is_retriable() => {
            reach(Situation::LateBatchRejected);
        }
        _ => {}
    }
}
