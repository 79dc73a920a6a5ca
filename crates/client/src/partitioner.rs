//! Where Kafka's clients put a record: those of a key always go to the same partition.

/// The partition of a key, as Java's clients choose it.
///
/// # Panics
/// Without a partition.
#[must_use]
pub fn partition_of_key(key: &[u8], partitions: usize) -> usize {
    let hash = murmur2::murmur2(key, murmur2::KAFKA_SEED);
    (hash & 0x7fff_ffff) as usize % partitions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_go_where_kafkas_clients_put_them() {
        // As org.apache.kafka.common.utils.Utils.toPositive(murmur2(key)) says.
        for (key, hash) in
            [("21", 0x7fff_ffff & -973_932_308_i32), ("foobar", 0x7fff_ffff & -790_332_482)]
        {
            assert_eq!(partition_of_key(key.as_bytes(), 1 << 31), hash as usize, "{key}");
        }
    }
}
