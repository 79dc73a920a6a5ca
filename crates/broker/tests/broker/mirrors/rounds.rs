//! Tests of the topics, settings, ACLs and group offsets that the controller copies.

use tidelog_protocol::kafka_protocol::messages::DescribeClientQuotasRequest;
use tidelog_types::{
    acl::{Acl, AclOperation, AclPermission},
    acl_filter::AclFilter,
    client_quota::{QuotaEntity, QuotaKind, QuotaValue},
};

use super::{memory_source::SourceLog, *};
use crate::{
    acls::{AS_SUPER_USER, allow},
    alter_configs::{TOPIC, described},
    quotas,
};

#[test]
fn new_topics_partitions_and_settings_follow_the_source_except_for_the_mirrors_own() {
    let keys = ["retention.ms", "max.message.bytes", "min.insync.replicas"];
    let configs = [(keys[0], "1234"), (keys[1], "1000"), (keys[2], "3"), ("unknown.key", "1")];
    let source = MemorySource::with_topics(&["topic", "unmatched"], &configs);
    let test = start(&source, &[]);
    let definition =
        MirrorDefinition { pattern: ".*topic.*".into(), ..definition(&[(keys[1], "2000")]) };
    let request = MirrorRequest::Create { definition: definition.clone(), validate_only: true };
    let preview = execute(&test, &request).preview.unwrap();
    assert_eq!(preview.topics, [("topic".to_owned(), 1)].into());
    assert!(preview.warnings.contains(&"Tidelog doesn't support unknown.key=1: topic".into()));
    assert_eq!(test.metadata(12).topics, []);

    create(&test, definition);
    let settings = |topic| keys.map(|key| described(&test, TOPIC, topic, key).unwrap().0);
    assert_eq!(settings("topic"), ["1234", "2000", "1"]);
    source.change(|cluster| {
        cluster.create_topic("topic-2", &configs);
        let (topic, mut log) = (cluster.topic("topic"), SourceLog::default());
        log.fill(3);
        topic.logs.push(log);
        topic.configs.extend(keys.map(|key| (key.to_owned(), "5678".to_owned())));
    });
    run_cycle(&test);
    assert_eq!(settings("topic"), ["5678", "2000", "1"]);
    assert_eq!(settings("topic-2"), ["1234", "2000", "1"]);
    assert_eq!(Vec::from_iter(describe(&test).topics.iter().map(|it| it.partition_count)), [2, 1]);
    wait_until("it is copied", || report(&test, "topic").partitions[1].end_offset == Some(3));
    assert_eq!(partitions(&test, "topic")[1].leader_epoch, FIRST_EPOCH);
}

#[test]
fn a_mirror_never_overwrites_a_topic() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    let test = start(&source, &[]);
    test.create_topic("topic", 1, &[]);
    test.create_topic("later", 1, &[]);
    let request = MirrorRequest::Create { definition: definition(&[]), validate_only: false };
    assert!(call(&test, &request).unwrap_err().1.contains("these exist in this cluster: topic;"));
    create(&test, MirrorDefinition { pattern: "later".into(), ..definition(&[]) });
    source.change(|cluster| {
        cluster.create_topic("later", &[]);
        cluster.log("later").fill(3);
    });
    assert!(run_cycle(&test).contains("another topic of that name"));
    assert_eq!(problems(&test), [MirrorProblemKind::Missing]);
    assert_eq!(produce(&test, "later", batch(&["own"])), (0, 0));
}

#[test]
fn auto_creation_cannot_take_a_name_that_a_mirror_matches() {
    let test = start(&MemorySource::default(), &[]);
    create(&test, MirrorDefinition { pattern: "orders-.*".into(), ..definition(&[]) });
    let codes = ["orders-1", "old-orders-1"].map(|name| test.metadata_of(name));
    assert_eq!(codes, [ErrorCode::UnknownTopicOrPartition.code(), 0]);
    force(&test, None);
    assert_eq!(test.metadata_of("orders-1"), 0);
}

#[test]
fn a_failed_or_partial_listing_deletes_no_acl_and_completes_no_round() {
    let [own, kept, removed] = ["a", "b", "c"].map(|user| allow(user, AclOperation::Read, "topic"));
    let fence = Acl { permission: AclPermission::Deny, ..allow("*", AclOperation::Write, "*") };
    let source = MemorySource::with_topics(&["topic", "other"], &[]);
    source.change(|cluster| {
        cluster.access.acls = [own.clone(), kept.clone(), removed.clone(), fence].into();
        cluster.log("topic").fill(5);
        cluster.commit("group", "topic", 1);
    });
    let test = start(&source, AS_SUPER_USER);
    assert_eq!(test.create_acls(std::slice::from_ref(&own)), [0]);
    create(&test, MirrorDefinition { copies_acls: true, ..definition(&[]) });
    cycle_until(&test, "a round completes", || committed(&test, "group", "topic").0 == 1);
    let acls = || test.acls(3, &AclFilter::default());
    for failing in ["access", "topics", "configs", "offsets", "groups", "nothing"] {
        source.change(|cluster| {
            cluster.failing = Some(failing);
            cluster.topic("other").is_hidden = failing == "nothing";
        });
        start_cycle(&test); // the running cycle may be past the failing call
        source.change(|cluster| cluster.commit("group", "topic", 3));
        let cause = if failing == "nothing" { "no such topic" } else { failing };
        let waits_for = run_cycle(&test);
        assert!(waits_for.contains(cause), "{waits_for}");
        assert_eq!(acls(), [own.clone(), kept.clone(), removed.clone()], "{failing}");
        assert_eq!(committed(&test, "group", "topic").0, 1, "{failing}");
        source.change(|cluster| cluster.commit("group", "topic", 1));
    }
    source.change(|cluster| {
        cluster.topic("other").is_hidden = false;
        cluster.access.acls = [kept.clone()].into();
        cluster.commit("group", "topic", 3);
    });
    cycle_until(&test, "a round completes", || committed(&test, "group", "topic").0 == 3);
    run_cycle(&test);
    assert_eq!(acls(), [own, kept], "only a copied ACL is deleted");
}

#[test]
fn a_copied_quota_follows_the_source_and_an_own_one_stays() {
    let source = MemorySource::default();
    let test = start(&source, &[]);
    quotas::set(&test, &["user=own"], "producer_byte_rate", Some(1.0));
    create(&test, MirrorDefinition { copies_acls: true, ..definition(&[]) });
    for (value, expected) in [(5.0, &[1.0, 5.0][..]), (6.0, &[1.0, 6.0]), (-1.0, &[1.0])] {
        let quotas = ["own", "copied"].into_iter().filter_map(|user| {
            let entity = QuotaEntity::from_components([("user", Some(user))]).unwrap();
            Some(((entity, QuotaKind::Produce), QuotaValue::new(value)?))
        });
        source.change(|cluster| cluster.access.quotas = quotas.collect());
        run_cycle(&test);
        let entries = test.call(1, &DescribeClientQuotasRequest::default()).entries.unwrap();
        let mut values = Vec::from_iter(entries.iter().map(|entry| entry.values[0].value));
        values.sort_by(f64::total_cmp);
        assert_eq!(values, expected);
    }
}

#[test]
fn a_group_has_the_log_start_until_its_first_round_and_follows_the_source_until_it_moves() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.change(|cluster| {
        let log = cluster.log("topic");
        log.fill(10);
        (log.start, log.is_stalled) = (2, true);
        cluster.commit("group", "topic", 8);
        cluster.commit("early", "topic", 99);
    });
    let test = mirroring(&source);
    let offsets = || ["group", "early"].map(|group| committed(&test, group, "topic"));
    let copied = |offset| (offset, FIRST_EPOCH - 1);
    wait_until("the groups have offsets", || offsets().iter().all(|it| it.0 >= 0));
    assert_eq!(offsets(), [copied(2); 2]);
    source.log("topic", |log| log.is_stalled = false);
    cycle_until(&test, "a round completes", || offsets() == [copied(8), copied(10)]);

    commit_here(&test, "early", "topic", (9, FIRST_EPOCH));
    source.change(|cluster| ["group", "early"].map(|group| cluster.commit(group, "topic", 4)));
    cycle_until(&test, "a round completes", || offsets()[0] == copied(4));
    run_cycle(&test);
    assert_eq!(offsets()[1], (9, FIRST_EPOCH));
    assert_eq!(promote(&test, None, false, true).moved_groups, ["early"]);
}

#[test]
fn copied_offsets_do_not_expire_before_the_promotion() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.change(|cluster| cluster.commit("group", "topic", 0));
    let test = start(
        &source,
        &[("offsets.retention.minutes", "1"), ("offsets.retention.check.interval.ms", "20")],
    );
    create(&test, definition(&[]));
    cycle_until(&test, "a round completes", || describe(&test).round_age_ms.is_some());
    source.change(|cluster| cluster.is_down = true); // no round can replace an expired offset
    run_cycle(&test);
    test.create_topic("own", 1, &[]);
    commit_here(&test, "group", "own", (0, -1));
    test.advance_ms(61_000);
    wait_until("the other offset expires", || committed(&test, "group", "own").0 == -1);
    assert_eq!(committed(&test, "group", "topic").0, 0);
    force(&test, None);
    test.advance_ms(61_000);
    wait_until("the copied offset expires", || committed(&test, "group", "topic").0 == -1);
}
