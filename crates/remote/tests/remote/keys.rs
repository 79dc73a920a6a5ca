//! Tests the keys of objects, by which the sweep decides what it may delete.

use proptest::prelude::*;
use tidelog_remote::{ObjectKind, keys};
use tidelog_types::{
    TopicId, TopicIdPartition, Uuid,
    backup::PointName,
    remote_log::{ObjectId, SweepEpoch},
};

use crate::examples::id;

fn partition() -> TopicIdPartition {
    TopicIdPartition { topic_id: TopicId::default(), partition: 7 }
}

proptest! {
    #[test]
    fn the_name_in_a_key_reads_back(epoch in any::<u32>(), random in any::<u64>()) {
        let id = ObjectId { epoch: SweepEpoch(epoch), random };
        for kind in [ObjectKind::Chunk, ObjectKind::Page, ObjectKind::Manifest] {
            let key = keys::object("p", partition(), kind, id);
            let (folder, name) = key.rsplit_once('/').expect("a folder");
            prop_assert_eq!(folder, keys::log_folder("p", partition()));
            prop_assert_eq!(keys::parse_name(name), Some((kind, id)));
        }
    }
}

#[test]
fn keys_have_the_documented_form() {
    let key = keys::object("p", partition(), ObjectKind::Chunk, id(0xab));
    assert_eq!(key, "p/logs/AAAAAAAAAAAAAAAAAAAAAA-7/3-00000000000000ab.chunk");
    assert_eq!(keys::claim("p", SweepEpoch(12)), "p/epochs/12");
}

#[test]
fn a_name_that_no_node_writes_is_not_parsed() {
    for name in [
        "",
        "3-00000000000000ab",
        "3-00000000000000ab.log",
        "3-00000000000000ab.chunk.bak",
        "3-00000000000000ab.chunk#1",
        "3-00000000000000AB.chunk",
        "3-ab.chunk",
        "03-00000000000000ab.chunk",
        "+3-00000000000000ab.chunk",
        "4294967296-00000000000000ab.chunk",
    ] {
        assert_eq!(keys::parse_name(name), None, "{name}");
    }
}

#[test]
fn points_packs_and_holds_have_their_own_folders_and_extensions() {
    let name = PointName { sequence: 1, time_ms: 2, id: id(0xab), is_complete: true };
    let parsers = [keys::parse_point, keys::parse_pack, keys::parse_damage_marker];
    for (key, expected, parser) in [
        (keys::point("p", name.id), "p/points/3-00000000000000ab.point", Some(0)),
        (keys::pack("p", name.id), "p/packs/3-00000000000000ab.pack", Some(1)),
        (keys::damage_marker("p", name.id), "p/packs/3-00000000000000ab.damaged", Some(2)),
        (keys::restore_point("p", name), "p/backups/1_2_3-00000000000000ab.complete", None),
        (keys::restore_hold("p", Uuid::ZERO), "p/holds/restore-AAAAAAAAAAAAAAAAAAAAAA", None),
    ] {
        assert_eq!(key, expected);
        let (_, file) = key.rsplit_once('/').expect("a folder");
        for (index, parse) in parsers.iter().enumerate() {
            assert_eq!(parse(file), (parser == Some(index)).then_some(name.id), "{key}");
        }
    }
}
