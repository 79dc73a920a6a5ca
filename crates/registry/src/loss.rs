//! Remembers the schemas that the topic has lost, through a deletion, retention or an unclean
//! election.
//!
//! Architecture invariant: pure.

use std::collections::BTreeSet;

use tidelog_types::{
    TopicId,
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
    schema_ids::IdBound,
};

use crate::{
    request::Endpoint,
    state::{State, Version},
};

/// How long the lost schemas are served.
const REMEMBERED_MS: i64 = 3_600_000;

/// An earlier state, some of whose ids the topic no longer has.
pub(crate) struct Loss {
    pub state: State,
    /// Each with its context. There is at least one.
    ids: BTreeSet<(String, i32)>,
    noticed_ms: i64,
    /// Its entry in the list of recorded losses.
    key: LossKey,
}

impl Loss {
    /// Compares the states before and after a load, and keeps the new one from giving a known id.
    /// Unless `is_replaced`, the node may also have missed a deletion, which is no loss.
    pub fn find(
        key: LossKey,
        before: State,
        after: &mut State,
        is_replaced: bool,
        now_ms: i64,
    ) -> Option<Loss> {
        let mut ids = BTreeSet::new();
        for version in before.versions.values() {
            let context = version.context();
            // A deletion leaves the id unused, and the context still remembers that it was given.
            let may_be_deleted = !is_replaced
                && version.id <= after.highest_id(context)
                && !after.has_id(context, version.id);
            if !has(after, version) && !may_be_deleted {
                ids.insert((context.to_owned(), version.id));
            }
        }
        after.keep_ids_of(&before);
        (!ids.is_empty()).then_some(Loss { state: before, ids, noticed_ms: now_ms, key })
    }

    /// Forgets the ids that have their schemas again. Returns whether the loss still counts.
    pub fn update(&mut self, current: &State, now_ms: i64) -> bool {
        let Loss { state, ids, noticed_ms, .. } = self;
        ids.retain(|(context, id)| {
            !state.with_id(context, *id).any(|version| has(current, version))
        });
        !ids.is_empty() && now_ms.saturating_sub(*noticed_ms) < REMEMBERED_MS
    }

    /// Returns what the list of recorded losses must know after an update. A reused id has an entry
    /// of its own, so that an acknowledgement of the loss does not hide it.
    pub fn changes(&self, current: &State) -> Vec<LossChange> {
        let reuse =
            LossKey { subject: format!("{}, reused", self.key.subject), ..self.key.clone() };
        if self.ids.is_empty() {
            return [self.key.clone(), reuse]
                .map(|key| LossChange::Repaired { key, offsets: None })
                .into();
        }
        let (key, count) = match self.reused_ids(current).count() {
            0 => (self.key.clone(), self.ids.len()),
            reused => (reuse, reused),
        };
        let detail = self.describe(current, &key.topic);
        vec![LossChange::Found(LossReport {
            key,
            offsets: Vec::new(),
            count: count as u64,
            detail,
        })]
    }

    /// Returns whether a request is about a lost schema.
    pub fn affects(&self, endpoint: &Endpoint) -> bool {
        let is_lost =
            |version: &Version| self.ids.contains(&(version.context().to_owned(), version.id));
        match endpoint {
            Endpoint::Id(id, _) => self.ids.iter().any(|(_, lost)| lost == id),
            Endpoint::Guid(guid) => self.state.with_guid(*guid).any(is_lost),
            Endpoint::Subject(subject, _) => self.state.versions_of(subject).any(is_lost),
            _ => false,
        }
    }

    pub fn describe(&self, current: &State, topic: &str) -> String {
        let reused = self.reused_ids(current).next();
        let count = self.ids.len();
        let highest = self.ids.iter().map(|(_, id)| id).max();
        let effect = match reused {
            Some(id) => format!("The id {id} now stands for another schema"),
            None => "Nodes serve them for an hour after the loss, unless they restart".to_owned(),
        };
        format!(
            "{topic} was deleted or has lost records, with {count} of the ids up to {}. {effect}",
            highest.expect("a loss must have an id")
        )
    }

    fn reused_ids(&self, current: &State) -> impl Iterator<Item = i32> {
        self.ids.iter().filter(|(context, id)| current.has_id(context, *id)).map(|(_, id)| *id)
    }
}

/// Names a loss by what the topic had before it, and by the topic's start after it. So a node that
/// has restarted reports the same entry as one that remembers the schemas.
pub(crate) fn key_of(topic: &str, before: IdBound, start_offset: i64) -> LossKey {
    LossKey {
        kind: LossKind::SchemasLost,
        topic: topic.to_owned(),
        topic_id: TopicId::ZERO,
        partition: None,
        subject: format!("id bound {}/{}, log start {start_offset}", before.floor, before.sum),
    }
}

/// Reports a loss that only the stored bound shows.
pub(crate) fn report_of(key: LossKey) -> LossChange {
    let detail = format!(
        "{} was deleted or has lost records, or registry.topic has changed. Records with a lost \
         id can't be decoded",
        key.topic
    );
    LossChange::Found(LossReport { key, offsets: Vec::new(), count: 1, detail })
}

fn has(state: &State, version: &Version) -> bool {
    state.with_id(version.context(), version.id).any(|other| other.schema == version.schema)
}
