//! Kafka's default partitioner: records with the same key go to the same partition.

/// Returns the partition that the Java client chooses for a key.
///
/// # Panics
/// If `partitions` is 0.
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
        // Expected values are from org.apache.kafka.common.utils.Utils.toPositive(murmur2(key)).
        for (key, hash) in
            [("21", 0x7fff_ffff & -973_932_308_i32), ("foobar", 0x7fff_ffff & -790_332_482)]
        {
            assert_eq!(partition_of_key(key.as_bytes(), 1 << 31), hash as usize, "{key}");
        }
    }
}
