//! Maps a group id to its partition of the offsets topic.

/// Returns a group's partition in an offsets topic with `partitions` partitions. Like Kafka, uses
/// Java's `String.hashCode` over UTF-16 code units, so that tools find the group where they expect
/// it.
#[must_use]
pub fn partition_for(group_id: &str, partitions: i32) -> i32 {
    assert!(
        partitions > 0,
        "the coordinator's topic has {partitions} partitions; it needs at least 1"
    );
    let hash = group_id
        .encode_utf16()
        .fold(0_i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    // Like Kafka's `Utils.abs`, maps `i32::MIN` to zero.
    let partition = hash.checked_abs().unwrap_or(0) % partitions;
    assert!(
        (0..partitions).contains(&partition),
        "coordinator partition {partition} is outside 0..{partitions}"
    );
    partition
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_map_to_the_same_partition_as_in_kafka() {
        // Hashes as Java's `String.hashCode` gives them.
        for (group_id, hash) in [
            ("", 0),
            ("a", 97),
            ("group", 98_629_247),
            ("polygenelubricants", 0), // i32::MIN
            ("é", 233),
            ("😀", 1_772_899),
        ] {
            assert_eq!(partition_for(group_id, i32::MAX), hash, "{group_id}");
            assert_eq!(partition_for(group_id, 50), hash % 50, "{group_id}");
        }
    }
}
