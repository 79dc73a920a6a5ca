//! Collects how far all nodes have loaded a restore, for the controller and for the operator.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::future::join_all;
use tidelog_metadata::image::backup::RestorePhase;
use tidelog_protocol::extensions::backup::RestoreProgress;
use tidelog_types::{
    BrokerId, TopicIdPartition,
    backup::{PeerBackupRequest, PeerBackupResponse},
};

use super::{Backups, RESPONSE_TIMEOUT, Rejection, preview::NAMED_MAX, to_reference};

/// What all nodes have reported about their loads.
pub(super) struct Loads {
    pub ready: BTreeSet<TopicIdPartition>,
    /// `None` if some node has not reported its share.
    remaining_bytes: Option<u64>,
    first_failure: Option<NodeFailure>,
}

struct NodeFailure {
    node: BrokerId,
    text: String,
    /// Whether it is about a missing or damaged object.
    is_damage: bool,
}

impl Backups {
    /// Describes the last restore.
    pub async fn progress(self: &Arc<Backups>) -> Option<RestoreProgress> {
        let restore = self.node.image.load().backup().last_restore().cloned()?;
        let source = to_reference(&restore.source);
        let mut progress = RestoreProgress { source, ..RestoreProgress::default() };
        let mut step = match restore.phase {
            RestorePhase::Hold => "reading the restore point",
            RestorePhase::Metadata => "creating the topics",
            RestorePhase::Offsets => "restoring the groups' offsets",
            RestorePhase::Records => "loading the records",
            RestorePhase::Ended => {
                return Some(RestoreProgress { error: restore.error, ..progress });
            }
        };
        let loads = self.loads().await;
        if loads.remaining_bytes == Some(0) {
            step = "waiting for the followers, and copying tiered records";
        }
        progress.step = Some(step.to_owned());
        progress.remaining_bytes = loads.remaining_bytes;
        if let Some(NodeFailure { node, text, is_damage }) = loads.first_failure {
            progress.error = Some(format!("node {node}: {text}"));
            progress.is_damaged = is_damage;
        }
        let image = self.node.image.load();
        for (topic_id, _) in image.backup().loading_topics() {
            progress.unfinished_count += 1;
            if progress.unfinished.len() < NAMED_MAX
                && let Some(topic) = image.topics().get_by_id(topic_id)
            {
                progress.unfinished.push(topic.name().to_owned());
            }
        }
        Some(progress)
    }

    pub(super) async fn loads(self: &Arc<Backups>) -> Loads {
        let image = self.node.image.load_full();
        let nodes = Vec::from_iter(image.cluster().alive().map(|broker| broker.broker_id));
        let send = |node| self.send(node, PeerBackupRequest::DescribeLoads, RESPONSE_TIMEOUT / 2);
        let responses = join_all(Vec::from_iter(nodes.iter().copied().map(send))).await;
        let mut loads =
            Loads { ready: BTreeSet::new(), remaining_bytes: Some(0), first_failure: None };
        for (node, response) in nodes.into_iter().zip(responses) {
            loads.add(node, response);
        }
        loads
    }
}

impl Loads {
    fn add(&mut self, node: BrokerId, response: Result<PeerBackupResponse, Rejection>) {
        match response {
            Ok(PeerBackupResponse::Loads { ready, remaining_bytes, error, is_damaged }) => {
                self.ready.extend(ready);
                self.remaining_bytes = match (self.remaining_bytes, remaining_bytes) {
                    (Some(total), Some(bytes)) => Some(total.saturating_add(bytes)),
                    _ => None,
                };
                if let Some(text) = error {
                    let is_damage = is_damaged == Some(true);
                    self.first_failure.get_or_insert(NodeFailure { node, text, is_damage });
                }
            }
            Ok(_) => self.remaining_bytes = None,
            Err(Rejection { message, .. }) => {
                self.remaining_bytes = None;
                let failure = NodeFailure { node, text: message, is_damage: false };
                self.first_failure.get_or_insert(failure);
            }
        }
    }
}
