//! A consumer's fetch session (KIP-227), in which a request lists only the changed partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use kafka_protocol::messages::FetchRequest;

use super::topic_set::TopicSet;

/// The client's side of a session. Until the broker grants one, every request lists all partitions.
#[derive(Debug, Default)]
pub(crate) struct FetchSession {
    /// 0 while there is no session.
    id: i32,
    /// The next request's epoch. 0 requests a new session.
    epoch: i32,
    /// The partitions whose fetch offset has changed since the last request.
    changed: BTreeSet<i32>,
}

impl FetchSession {
    /// Builds the next request, given all fetch offsets.
    pub fn request(
        &mut self,
        topics: &TopicSet,
        positions: &BTreeMap<i32, i64>,
        bytes_max: i32,
    ) -> FetchRequest {
        let changed = mem::take(&mut self.changed);
        let listed: Vec<(i32, i64)> = match self.id {
            0 => positions.iter().map(|(partition, position)| (*partition, *position)).collect(),
            _ => changed.into_iter().map(|partition| (partition, positions[&partition])).collect(),
        };
        topics.fetch(&listed, bytes_max).with_session_id(self.id).with_session_epoch(self.epoch)
    }

    pub fn on_position_changed(&mut self, partition: i32) {
        self.changed.insert(partition);
    }

    /// Applies a response's session id, which is 0 if the broker refused or evicted the session.
    pub fn on_response(&mut self, session_id: i32) {
        self.id = session_id;
        self.epoch = if session_id == 0 { 0 } else { self.epoch.checked_add(1).unwrap_or(1) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::topic_set::tests::two_topics;

    #[test]
    fn only_changed_partitions_are_listed_while_the_broker_keeps_the_session() {
        let (topics, positions) = (two_topics(), BTreeMap::from([(0, 10), (1, 11), (4, 14)]));
        let mut session = FetchSession::default();
        // The previous response's session id and changed partition, then the expected request.
        for (session_id, changed, expected) in [
            (0, None, (0, 0, vec![10, 11, 14])),
            (7, Some(4), (7, 1, vec![14])),
            (7, None, (7, 2, vec![])),
            (0, Some(1), (0, 0, vec![10, 11, 14])),
        ] {
            session.on_response(session_id);
            changed.into_iter().for_each(|partition| session.on_position_changed(partition));
            let request = session.request(&topics, &positions, 100);
            let partitions = request.topics.iter().flat_map(|topic| &topic.partitions);
            let offsets: Vec<i64> = partitions.map(|partition| partition.fetch_offset).collect();
            assert_eq!((request.session_id, request.session_epoch, offsets), expected);
        }
    }
}
