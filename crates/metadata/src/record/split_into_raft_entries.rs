//! Splits a plan that is too large for one Raft entry, such as the fencing of a broker that leads
//! 200,000 partitions.

use protobuf::Message;

use super::{MetadataRecord, encode::record_to_proto};

/// The framing overhead allowed for each entry and for each record, in bytes.
const FRAME_BYTES: usize = 16;

/// Splits a plan's records into entries of at most `bytes_max` bytes, to be proposed in order.
///
/// The metadata is valid after each entry: splits occur only next to remote logs and partition
/// changes, and plans order those so that each can be committed alone. Other records, such as a new
/// topic's, stay together even if they exceed the limit. If the controller fails before the last
/// entry is committed, the next controller finishes the partition changes when it registers itself.
#[must_use]
pub fn split_records(records: Vec<MetadataRecord>, bytes_max: usize) -> Vec<Vec<MetadataRecord>> {
    let mut entries: Vec<Vec<MetadataRecord>> = Vec::new();
    let mut entry_bytes = FRAME_BYTES;
    for (bytes, unit) in atomic_units(records) {
        match entries.last_mut().filter(|_| entry_bytes + bytes <= bytes_max) {
            Some(entry) => entry.extend(unit),
            None => {
                entries.push(unit);
                entry_bytes = FRAME_BYTES;
            }
        }
        entry_bytes += bytes;
    }
    entries
}

/// Groups records into units that must be in the same entry, each with its encoded size.
fn atomic_units(records: Vec<MetadataRecord>) -> Vec<(usize, Vec<MetadataRecord>)> {
    let mut units: Vec<(usize, Vec<MetadataRecord>)> = Vec::new();
    let mut was_alone = true;
    for record in records {
        let bytes = record_to_proto(&record).compute_size() as usize + FRAME_BYTES;
        let is_alone =
            matches!(record, MetadataRecord::PartitionChange(_) | MetadataRecord::RemoteLog { .. });
        match units.last_mut().filter(|_| !is_alone && !was_alone) {
            Some((size, unit)) => {
                *size += bytes;
                unit.push(record);
            }
            None => units.push((bytes, vec![record])),
        }
        was_alone = is_alone;
    }
    units
}

#[cfg(test)]
mod tests {
    use tidelog_types::BrokerId;

    use super::*;
    use crate::{
        controller::ControllerResult,
        encode_records,
        test_controller::{ControllerTest, topic},
    };

    const BYTES_MAX: usize = 2_000;

    /// Splits a plan and commits its entries one by one, checking the metadata after each.
    fn play_in_pieces<T>(test: &mut ControllerTest, planned: ControllerResult<T>) -> usize {
        let entries = split_records(planned.records.clone(), BYTES_MAX);
        assert_eq!(entries.concat(), planned.records);
        let count = entries.len();
        for records in entries {
            assert!(encode_records(&records).len() <= BYTES_MAX);
            test.play(ControllerResult { records, response: () });
            let partitions = test.image.topics().iter().flat_map(|topic| topic.partitions());
            for leader in partitions.filter_map(|(_, state)| state.leader) {
                let leader = test.image.cluster().broker(leader).expect("a registered broker");
                assert!(!leader.fenced, "a fenced broker leads");
            }
        }
        count
    }

    #[test]
    fn fencing_a_broker_with_many_partitions_takes_several_entries() {
        let mut test = ControllerTest::with_brokers(1);
        test.join(2, 1, 0).expect("a valid registration");
        test.unfence(2).expect("its present registration");
        test.create(&[topic("topic", 300, 2), topic("alone", 300, 1)]);
        let epoch = test.image.cluster().broker(BrokerId(2)).expect("registered").broker_epoch;
        let led = |test: &ControllerTest| {
            let partitions = test.image.topics().iter().flat_map(|topic| topic.partitions());
            partitions.filter(|(_, state)| state.leader == Some(BrokerId(2))).count()
        };
        assert_eq!(led(&test), 300);
        let planned = test.controller.set_fenced(BrokerId(2), epoch, true);
        assert!((6..30).contains(&play_in_pieces(&mut test, planned)), "full entries");
        assert_eq!(led(&test), 0);
        let planned = test.controller.set_fenced(BrokerId(2), epoch, false);
        assert!(play_in_pieces(&mut test, planned) > 2);
        assert_eq!(led(&test), 150);
    }

    #[test]
    fn the_next_controller_finishes_a_partly_committed_plan() {
        let mut test = ControllerTest::with_brokers(1);
        test.join(2, 1, 0).expect("a valid registration");
        test.unfence(2).expect("its present registration");
        test.create(&[topic("alone", 300, 1)]);
        let epoch = test.image.cluster().broker(BrokerId(2)).expect("registered").broker_epoch;
        test.fence(2).expect("its present registration");
        let planned = test.controller.set_fenced(BrokerId(2), epoch, false);
        let first = split_records(planned.records, BYTES_MAX).remove(0);
        test.play(ControllerResult { records: first, response: () });
        let waiting = |test: &ControllerTest| {
            let topic = test.image.topics().get("alone").expect("created");
            topic.partitions().filter(|(_, state)| state.leader.is_none()).count()
        };
        assert!(waiting(&test) > 50);
        test.restart();
        test.register(1, 1).expect("the same process");
        assert_eq!(waiting(&test), 0);
    }

    #[test]
    fn a_new_topic_is_never_split() {
        let mut test = ControllerTest::with_brokers(1);
        let planned = test.plan_create(&[topic("wide", 300, 1)], false);
        let (size, entries) = (planned.records.len(), split_records(planned.records, BYTES_MAX));
        assert_eq!((size, entries.len(), entries[0].len()), (301, 1, 301));
        assert_eq!(split_records(Vec::new(), BYTES_MAX), Vec::<Vec<MetadataRecord>>::new());
    }
}
