//! Detects a TxnOffsetCommit that was delayed on a connection which its producer has given up.
//!
//! In transaction version 1, it would join the producer's next transaction, and replace that
//! transaction's offsets with older ones.

use std::{
    hash::{BuildHasher as _, RandomState},
    num::NonZeroUsize,
    sync::Mutex,
};

use lru::LruCache;
use tidelog_base::lock;
use tidelog_coordinator::transaction::request::ConnectionNumber;
use tidelog_types::transaction_messages::TransactionVersion;

use super::TxnOffsetCommit;

/// The most producers to track, which takes less than a megabyte.
const PRODUCERS_MAX: NonZeroUsize = NonZeroUsize::new(10_000).expect("it is positive");

/// The newest connection on which each producer has committed offsets to this broker.
pub(crate) struct CommitConnections {
    newest: Mutex<LruCache<u64, ConnectionNumber>>,
    /// A key is a hash that covers the transactional id, for which the client was authorized. So no
    /// other user can affect a producer.
    keys: RandomState,
}

impl CommitConnections {
    pub fn new() -> CommitConnections {
        CommitConnections {
            newest: Mutex::new(LruCache::new(PRODUCERS_MAX)),
            keys: RandomState::new(),
        }
    }

    /// Records a request. Returns false if its producer has already used a newer connection.
    pub fn admit(&self, request: &TxnOffsetCommit, connection: ConnectionNumber) -> bool {
        let TxnOffsetCommit { transactional_id, producer, version, commit } = request;
        if *version == TransactionVersion::V2 {
            return true;
        }
        let key =
            self.keys.hash_one((transactional_id, producer.id, producer.epoch.0, &commit.group_id));
        let mut newest = lock(&self.newest);
        if newest.get(&key).is_some_and(|newest| *newest > connection) {
            return false;
        }
        newest.put(key, connection);
        true
    }
}
