//! Tests which levels an upgrade raises, and that neither it nor a restore changes a verdict.

use tidelog_types::{
    Groups,
    acl::{AclOperation, AclPermission, Resource},
};

use super::*;
use crate::{
    ControllerResult,
    control::features::{METADATA_FEATURE, TRANSACTION_FEATURE},
    encode_records,
    image::acls::{AuthorizerConfig, Requester, tests::acl},
    test_controller::{CLUSTER, ControllerTest, registration},
};

type Levels<'a> = &'a [(&'a str, i16)];

/// The levels of a new cluster.
const NEW: Levels<'_> = &[
    ("group.version", 1),
    ("share.version", 2),
    ("streams.version", 1),
    ("tidelog.metadata.version", 3),
    ("tidelog.mirror.version", 2),
    ("tidelog.roles.version", 1),
    ("tidelog.security.version", 2),
    ("tidelog.topic.settings.version", 1),
    ("transaction.version", 2),
];

fn commit(test: &mut ControllerTest, records: Vec<MetadataRecord>) {
    test.play(ControllerResult { records, response: () });
}

/// Returns a cluster that another release has left with these levels.
fn stored(levels: Levels<'_>) -> ControllerTest {
    let mut test = ControllerTest::empty();
    let levels = levels.iter().map(|(name, level)| level_record(name, *level));
    commit(&mut test, levels.chain([MetadataRecord::Cluster { cluster_id: CLUSTER }]).collect());
    test
}

fn upgrade(test: &mut ControllerTest) {
    let records = test.controller.upgrade_metadata();
    commit(test, records);
    assert_eq!(test.controller.upgrade_metadata(), [], "an upgrade happens once");
}

#[test]
fn a_new_cluster_needs_no_upgrade() {
    assert_eq!(ControllerTest::empty().controller.upgrade_metadata(), []);
    let test = ControllerTest::with_brokers(1);
    assert_eq!(Vec::from_iter(test.image.features().iter()), NEW);
    assert_eq!(test.controller.upgrade_metadata(), []);
    assert!(!test.image.uses_remote_store());
}

#[test]
fn an_upgrade_reaches_the_levels_of_a_new_cluster_and_keeps_an_operators_choices() {
    let lowered = [(TRANSACTION_FEATURE, 1), ("share.version", 1), (STREAMS_LOWERED_FEATURE, 1)];
    let raised_again = [(STREAMS_FEATURE, 1), (STREAMS_LOWERED_FEATURE, 1)];
    let cases: [(Levels<'_>, Levels<'_>); 6] = [
        (&[(METADATA_FEATURE, 1)], &[]),
        (&[(METADATA_FEATURE, 2), (SECURITY_FEATURE, 1), ("tidelog.mirror.version", 1)], &[]),
        (&[(REMOTE_FEATURE, 1)], &[(REMOTE_FEATURE, 2)]),
        (&lowered, &[lowered[0], lowered[1], lowered[2], (STREAMS_FEATURE, 0)]),
        (&raised_again, &raised_again),
        (&[(METADATA_FEATURE, 4)], &[(METADATA_FEATURE, 4)]),
    ];
    for (before, differences) in cases {
        let mut test = stored(before);
        upgrade(&mut test);
        let mut expected = BTreeMap::from_iter(NEW.iter().copied());
        expected.extend(differences.iter().copied());
        expected.retain(|_, level| *level > 0);
        assert_eq!(BTreeMap::from_iter(test.image.features().iter()), expected, "{before:?}");
    }
}

#[test]
fn the_registration_of_an_old_node_delays_no_upgrade_and_that_node_cannot_return() {
    let mut test = stored(&[(METADATA_FEATURE, 2)]);
    test.register(1, 1).expect("a valid registration");
    let mut old = registration(2, 1);
    old.features.retain(|feature| feature.name == METADATA_FEATURE);
    old.features[0].max_level = 2;
    test.play(test.controller.register_broker(&old, &test.own)).expect("a supported level");

    upgrade(&mut test);
    assert_eq!(Vec::from_iter(test.image.features().iter()), NEW);
    test.join(3, 1, 0).expect("a new node");
    assert!(test.controller.register_broker(&old, &test.own).response.is_err());
    test.join(2, 2, 0).expect("the upgraded node");
}

/// Returns a cluster with a user's ACL and three of the group `g`, at this security level.
fn with_group_acls(level: i16) -> ControllerTest {
    let mut test = stored(&[(METADATA_FEATURE, 3), (SECURITY_FEATURE, level)]);
    let users = acl("Allow ann * Read denied");
    let of_group = |topic: &str, permission| Acl {
        principal: Principal::group("g"),
        resource_name: topic.to_owned(),
        permission,
        ..users.clone()
    };
    let acls = [
        of_group("denied", AclPermission::Deny),
        of_group("allowed", AclPermission::Allow),
        of_group("covered", AclPermission::Deny),
        users.clone(),
    ];
    commit(&mut test, acls.map(|acl| MetadataRecord::Acl { acl, is_present: true }).into());
    test
}

/// Returns what `ann` may read, in `g` and with unknown groups, if topics without ACLs are open.
fn readable(image: &MetadataImage) -> [Vec<&'static str>; 2] {
    let config = AuthorizerConfig { allows_if_no_acl_found: true, ..AuthorizerConfig::default() };
    let ann = Principal::user("ann");
    [Groups::named(["g"]).expect("a valid name"), Groups::UNKNOWN].map(|groups| {
        let ann = Requester::new(&ann, &groups, [10, 0, 0, 7].into());
        let mut topics = vec!["allowed", "covered", "denied", "open"];
        topics.retain(|topic| {
            image.acls().decide(&config, &ann, AclOperation::Read, Resource::topic(topic)).allows()
        });
        topics
    })
}

/// Each security level, and the result of [`readable`] at it.
const VERDICTS: [(i16, [&[&str]; 2]); 2] =
    [(1, [&["denied", "open"], &["denied", "open"]]), (2, [&["allowed", "open"], &["open"]])];

#[test]
fn no_record_of_an_upgrade_changes_a_verdict_and_no_acl_is_lost() {
    for (level, verdicts) in VERDICTS {
        let mut test = with_group_acls(level);
        assert_eq!(readable(&test.image), verdicts, "level {level}");
        for record in test.controller.upgrade_metadata() {
            commit(&mut test, vec![record.clone()]);
            assert_eq!(readable(&test.image), verdicts, "level {level}, after {record:?}");
            assert_eq!(test.image.acls().has_inactive_groups(), level == 1);
        }
        assert_eq!(test.image.acls().count(), 4);
    }
}

#[test]
fn an_upgrade_that_stops_after_any_record_ends_with_the_same_metadata() {
    let mut whole = with_group_acls(1);
    let records = whole.controller.upgrade_metadata();
    upgrade(&mut whole);
    for count in 0..records.len() {
        let mut test = with_group_acls(1);
        commit(&mut test, records[..count].to_vec());
        test.restart();
        upgrade(&mut test);
        assert_eq!(test.image.to_records(), whole.image.to_records(), "{count} records");
    }
}

#[test]
fn a_new_group_acl_activates_no_other() {
    let mut test = with_group_acls(1);
    let allow = test.image.acls().iter().find(|acl| acl.resource_name == "allowed").cloned();
    upgrade(&mut test);
    test.play(test.controller.create_acls(allow.as_slice())).expect("a valid request");
    assert_eq!(readable(&test.image)[0], ["allowed", "denied", "open"]);
}

#[test]
fn a_restored_cluster_gives_the_verdicts_of_its_source_from_before_and_after_an_upgrade() {
    for (level, verdicts) in VERDICTS {
        let mut source = with_group_acls(level);
        let before = encode_records(&source.image.backup_records());
        upgrade(&mut source);
        for point in [before, encode_records(&source.image.backup_records())] {
            let mut test = ControllerTest::with_brokers(1);
            let records = decode_point_records(&point).expect("our own bytes");
            test.play(test.controller.restore_cluster_records(records)).expect("a plan");
            assert_eq!(readable(&test.image), verdicts, "level {level}");
            assert!(test.image.acls().iter().eq(source.image.acls().iter()), "level {level}");
        }
    }
}
