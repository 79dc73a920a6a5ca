//! Chooses the hint that a broker gives a client about a silent broker. See decision 48.

use std::time::{Duration, Instant};

use crate::lifecycle::recently_fenced_brokers::Fence;

/// How long brokers give hints after a silent broker is fenced. Java times out by itself then.
pub(super) const HINTED_FOR: Duration = Duration::from_secs(30);

/// What makes a client stop waiting for a silent broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Hint {
    /// A successful response gives the silent broker this broker's address (KIP-951). librdkafka
    /// then closes its old connection, and requests metadata.
    NewAddress,
    /// The same with an address that accepts no connection. Metadata corrects the address, which
    /// would close such a connection with writes in flight. See decision 60.
    UnusableAddress,
    /// One partition of a Fetch gets NOT_LEADER_OR_FOLLOWER, so the consumer requests metadata.
    NotLeader,
}

/// A request whose response may carry a hint, with its version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Carrier {
    IdempotentProduce(i16),
    /// Its producer doubles each appended batch that it sends again.
    PlainProduce(i16),
    Fetch(i16),
    /// librdkafka caches a group's coordinator for its transactions. If it then learns that this
    /// broker is gone, `send_offsets_to_transaction` can hang for ever.
    TransactionalProduce,
}

/// Returns the hint for a request, by the client's software name and version (KIP-511). Other
/// clients get none, because an error can stall their healthy partitions.
pub(super) fn hint(software: &str, request: Carrier) -> Option<Hint> {
    let name = software.split(' ').next()?;
    match request {
        Carrier::PlainProduce(10..) if is_librdkafka(software) => Some(Hint::UnusableAddress),
        Carrier::IdempotentProduce(10..) | Carrier::Fetch(16..) if is_librdkafka(software) => {
            Some(Hint::NewAddress)
        }
        Carrier::Fetch(_) if ["apache-kafka-java", "kafka-python"].contains(&name) => {
            Some(Hint::NotLeader)
        }
        _ => None,
    }
}

/// Returns whether a connection that was opened, or last got a hint, at `since` needs one.
pub(super) fn needs_hint(fence: Fence, since: Instant, now: Instant) -> bool {
    fence.is_silent && since < fence.at && now < fence.at + HINTED_FOR
}

/// Returns whether Metadata responses to librdkafka omit a fenced broker at once. Only that frees a
/// consumer from a silent coordinator before its session ends.
pub(super) fn omits_at_once(fence: Fence, has_fetched: bool) -> bool {
    fence.is_silent && has_fetched
}

/// Returns whether a client's software is librdkafka or one of its bindings.
pub(crate) fn is_librdkafka(software: &str) -> bool {
    software.contains("rdkafka") || software.starts_with("confluent-kafka")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_clients_get_a_hint_and_no_producer_gets_an_error() {
        let (address, error) = (Some(Hint::NewAddress), Some(Hint::NotLeader));
        for (software, expected) in [
            ("librdkafka 2.16.0", [None, address, None, address]),
            ("confluent-kafka-python 2.16.0-rdkafka-2.16.0", [None, address, None, address]),
            ("apache-kafka-java 3.9.2", [None, None, error, error]),
            ("kafka-python 3.0.12", [None, None, error, error]),
            ("kgo 1.22.2", [None; 4]),
            ("sarama 1.61.1", [None; 4]),
            ("apache-kafka-java-fork 1", [None; 4]),
        ] {
            let requests = [
                Carrier::IdempotentProduce(9),
                Carrier::IdempotentProduce(10),
                Carrier::Fetch(15),
                Carrier::Fetch(16),
            ];
            assert_eq!(requests.map(|request| hint(software, request)), expected, "{software}");
            let plain = [9, 10].map(|version| hint(software, Carrier::PlainProduce(version)));
            assert_eq!(plain, [None, expected[1].and(Some(Hint::UnusableAddress))], "{software}");
            assert_eq!(hint(software, Carrier::TransactionalProduce), None, "{software}");
        }
    }

    #[test]
    fn only_an_older_connection_gets_a_hint_and_only_soon_after_a_silence() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (is_silent, since, now, expected) in [
            (true, 0, 10, true),
            (true, 0, 39, true),
            (true, 0, 40, false),
            (true, 11, 12, false),
            (false, 0, 12, false),
        ] {
            let fence = Fence { at: at(10), is_silent };
            assert_eq!(needs_hint(fence, at(since), at(now)), expected, "{since} {now}");
        }
    }
}
