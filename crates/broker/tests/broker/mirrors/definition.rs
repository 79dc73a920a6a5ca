//! Tests of which topics a mirror selects, and of the differences that it reports.

use tidelog_protocol::extensions::loss::{self, ListedLoss, LossRequest, decode, encode};
use tidelog_types::{
    acl::{Acl, AclOperation, AclPermission},
    acl_filter::AclFilter,
};

use super::*;
use crate::{
    acls::{AS_SUPER_USER, allow},
    alter_configs::{TOPIC, described},
    topics::delete,
};

fn names(test: &BrokerTest) -> Vec<String> {
    describe(test).topics.into_iter().map(|topic| topic.name).collect()
}

#[test]
fn an_altered_mirror_selects_other_new_topics_and_keeps_those_that_it_has() {
    let source = MemorySource::with_topics(&["a", "b", "__own", "__consumer_offsets"], &[]);
    let test = start(&source, &[]);
    create(&test, MirrorDefinition { exclude: Some("b".into()), ..definition(&[]) });
    assert_eq!(names(&test), ["__own", "a"]);
    let definition =
        MirrorDefinition { exclude: Some("a".into()), ..definition(&[("retention.ms", "77")]) };
    let preview =
        execute(&test, &MirrorRequest::Alter { definition, validate_only: false }).preview.unwrap();
    assert!(
        preview.warnings.contains(
            &"These topics are outside the mirror's selection, but are copied until you delete or \
          promote them in this cluster: a"
                .into()
        )
    );
    run_cycle(&test);
    assert_eq!(names(&test), ["__own", "a", "b"]);
    assert_eq!(described(&test, TOPIC, "a", "retention.ms").unwrap().0, "77");
    assert_eq!(delete(&test, "a"), 0);
    run_cycle(&test);
    assert_eq!(names(&test), ["__own", "b"]);
}

#[test]
fn the_names_of_a_partial_promotion_belong_to_this_cluster() {
    let source = MemorySource::with_topics(&["app-1", "app-2", "other"], &[]);
    let test = mirroring(&source);
    force(&test, Some("app-.*"));
    assert_eq!(["app-1", "app-2"].map(|topic| delete(&test, topic)), [0, 0]);
    let test = restart(test, &source);
    let codes = ["app-2", "app-3", "new"].map(|name| test.metadata_of(name));
    assert_eq!(codes, [0, 0, ErrorCode::UnknownTopicOrPartition.code()]);
    source.change(|cluster| cluster.commit("group", "other", 0));
    cycle_until(&test, "a round completes", || committed(&test, "group", "other").0 == 0);
    run_cycle(&test);
    assert_eq!((names(&test), problems(&test)), (vec!["other".to_owned()], vec![]));
    assert!(
        differences(&test)
            .iter()
            .any(|it| it.ends_with("an earlier `tidelog mirror promote`: app-1, app-2"))
    );
}

#[test]
fn acls_arrive_after_a_partial_promotion_except_those_that_would_stop_moved_clients() {
    let [moved, staying] = ["moved", "other"].map(|it| allow("a", AclOperation::Read, it));
    let new = allow("b", AclOperation::Read, "*");
    let fence = Acl { permission: AclPermission::Deny, ..allow("a", AclOperation::Write, "moved") };
    let source = MemorySource::with_topics(&["moved", "other"], &[]);
    source.change(|cluster| cluster.access.acls = [moved.clone(), staying].into());
    let test = start(&source, AS_SUPER_USER);
    create(&test, MirrorDefinition { copies_acls: true, ..definition(&[]) });
    force(&test, Some("moved"));
    source.change(|cluster| cluster.access.acls = [new.clone(), fence.clone()].into());
    run_cycle(&test);
    assert_eq!(test.acls(3, &AclFilter::default()), [new, moved.clone()]);
    let reported = differences(&test).join("\n");
    assert!([moved, fence].iter().all(|acl| reported.contains(&acl.to_string())), "{reported}");
}

#[test]
fn fewer_replicas_are_reported_and_the_old_limit_on_timestamps_is_translated() {
    let configs = [
        ("min.insync.replicas", "2"),
        ("message.timestamp.difference.max.ms", "7200000"),
        ("max.decompressed.message.bytes", "2147483639"),
    ];
    let source = MemorySource::with_topics(&["topic"], &configs);
    let test = start(&source, &[]);
    let request = MirrorRequest::Create { definition: definition(&[]), validate_only: false };
    let expected = [
        "The replication factor is 1 in this cluster, and 3 at the source: topic",
        "min.insync.replicas is 1 in this cluster, and 2 at the source: topic",
    ];
    assert_eq!(execute(&test, &request).preview.unwrap().warnings, expected);
    run_cycle(&test);
    assert_eq!(differences(&test), expected);
    for key in ["message.timestamp.before.max.ms", "message.timestamp.after.max.ms"] {
        assert_eq!(described(&test, TOPIC, "topic", key).unwrap().0, "7200000");
    }
}

pub fn losses(test: &BrokerTest) -> Vec<ListedLoss> {
    let fields = [(loss::TAG, encode(&LossRequest::List))].into();
    let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
    let fields = test.call(0, &request).unknown_tagged_fields;
    decode(&fields[&loss::TAG]).expect("a list")
}

/// Reports also show a loss that is only queued, but that one doesn't outlast a restart.
fn has_stored_loss(test: &BrokerTest) -> bool {
    losses(test).iter().any(|loss| loss.id.is_some())
}

#[test]
fn a_promoted_mirror_reports_added_partitions_and_a_source_that_it_cannot_read() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    let test = mirroring(&source);
    force(&test, None);
    source.change(|cluster| {
        cluster.log("topic").fill(1);
        cluster.topic("topic").logs.insert(0, Default::default());
    });
    let test = restart(test, &source);
    wait_until("the write is recorded", || has_stored_loss(&test));
    assert!(describe(&test).problems[0].detail.starts_with("topic-1 has records from offset 0 on"));
    source.change(|cluster| cluster.is_down = true);
    let test = restart(test, &source);
    wait_until("it is reported", || {
        differences(&test).concat().starts_with("The source can't be read")
    });
    assert_eq!(problems(&test), [MirrorProblemKind::SourceWritten]);
}
