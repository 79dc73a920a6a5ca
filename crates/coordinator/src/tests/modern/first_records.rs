//! Tests that a group reads the first records of partitions that were empty, and of new topics.

use tidelog_types::group_config::ReadFromStart;

use super::*;
use crate::modern_request::ShareOffsetsRequest;
use crate::request::{DeleteOffsets, FetchedOffset, LogContent};

/// The steps are explained at [`Scenario::take_step`]. Topic `a` exists before the group.
#[test]
fn a_group_that_has_begun_reads_a_partition_that_it_found_empty_from_its_start() {
    for (steps, expected) in [
        ("x=a empty:a commit:a", &[1][..]),
        ("x=a empty:a load commit:a x= load x=a", &[1]),
        ("+b 11m x=ab commit:a empty:b x= x=ab", &[1]),
        ("x=a commit:a x= x=a", &[]),
        ("x=a empty:a x= x=a", &[]),
        // Its leader was offline until the group had stopped.
        ("x=a commit:a x= empty:a x=a", &[1]),
        ("x=a empty:a commit:a x=", &[]),
        ("+b x=ab empty:a commit:a commit:b x= delete:a load x=ab", &[]),
        ("+b x=ab empty:a commit:b x= delete:a load x=ab", &[]),
        ("+b x=ab empty:a commit:a commit:b x=b 8d x=ab", &[]),
        ("x=a empty:a commit:a x= delete-group load x=a commit:a", &[]),
        ("x=a empty:a commit:a only-added", &[]),
    ] {
        for protocol in [Protocol::Classic, Protocol::Consumer] {
            let mut scenario = Scenario::after(protocol, steps);
            let topic = if steps.contains("empty:b") { "b" } else { "a" };
            assert_eq!(scenario.read_from_start(topic), expected, "{protocol:?}: {steps}");
        }
    }
}

#[test]
fn a_topic_is_new_only_beside_one_that_the_group_was_reading_at_its_creation() {
    for (steps, expected) in [
        ("x=a commit:a +b x=ab", &[0, 1][..]),
        ("x=a commit:a x= +b 1d load x=ab", &[0, 1]),
        ("x=a +b 9m commit:a x= load x=ab", &[0, 1]),
        ("x=a commit:a +b x=ab 11m commit:a y=ab load y=", &[0, 1]),
        ("x=a commit:a +b x=ab commit:b x= load x=ab", &[1]),
        ("x=a +b 11m commit:a x=ab", &[]),
        ("+b x=a commit:a x=ab", &[]),
        ("x=a +b x=ab", &[]),
        ("x=a commit:a +b", &[]),
        ("x=a commit:a +m x=am", &[]),
        ("x=a commit:a only-added +b x=ab", &[]),
        ("x=a commit:a +b x=ab commit:b x= delete:b load x=ab", &[]),
        // The group switches to a backfilled topic: while stopped, member by member, or to two.
        ("x=a commit:a +b x= x=b", &[]),
        ("x=a commit:a +b y=b", &[]),
        ("x=a commit:a +b +c x= x=bc commit:c x= x=bc", &[]),
    ] {
        for protocol in [Protocol::Classic, Protocol::Consumer] {
            let mut scenario = Scenario::after(protocol, steps);
            let topic = if steps.contains("+m") { "m" } else { "b" };
            assert_eq!(scenario.read_from_start(topic), expected, "{protocol:?}: {steps}");
        }
    }
}

#[test]
fn a_group_that_keeps_committing_elsewhere_does_not_read_a_topic_again() {
    for (steps, is_read_from_start) in [
        ("records:b 6m commit:a records:b", false),
        ("records:b load 6m commit:a records:b load empty:b x= x=ab", false),
        ("records:b 4m commit:a records:b", true),
        // The records have just arrived.
        ("6m commit:a records:b records:b", true),
        // The member commits nothing, or has just started.
        ("records:b 6m records:b", true),
        ("records:b x= 1d x=ab commit:a records:b", true),
        ("records:b 6m x= x=ab load commit:a records:b", true),
        // It has begun to commit there.
        ("records:b commit:b 6m commit:a records:b", true),
        ("records:b 6m commit:a records:b commit:b empty:b", true),
    ] {
        for start in ["+b x=ab commit:a empty:b", "x=a commit:a +b x=ab"] {
            for protocol in [Protocol::Classic, Protocol::Consumer] {
                let mut scenario = Scenario::after(protocol, &format!("{start} {steps}"));
                let actual = scenario.read_from_start("b").contains(&1);
                assert_eq!(actual, is_read_from_start, "{protocol:?}: {start} {steps}");
            }
        }
    }
}

#[test]
fn a_running_group_needs_lookups_only_where_they_may_change_its_start() {
    for (steps, expected) in [
        ("x=a", "a0 a1"),
        ("x=a commit:a load", "a1"),
        ("x=a commit:a empty:a", ""),
        ("x=a commit:a x=", ""),
        ("x=a only-added", ""),
        ("+b x=ab empty:a empty:b", "a0 b0"),
        ("+b x=ab empty:a empty:b commit:a", "b0 b1"),
        ("+b x=ab empty:a empty:b commit:a records:b 6m commit:a records:b", ""),
    ] {
        for protocol in [Protocol::Classic, Protocol::Consumer] {
            let Scenario { test, cluster, .. } = Scenario::after(protocol, steps);
            let ids = test.shard.groups().flat_map(|group| group.partitions_to_look_up());
            let name = |id: TopicIdPartition| cluster.topic_name(id.topic_id).unwrap();
            let names = Vec::from_iter(ids.map(|id| format!("{}{}", name(id), id.partition)));
            assert_eq!(names.join(" "), expected, "{protocol:?}: {steps}");
        }
    }
}

#[test]
fn only_backups_and_mirrors_list_the_starts_of_empty_partitions() {
    for (steps, expected) in [
        ("x=a empty:a commit:a x= load", "a1"),
        ("+b x=ab empty:a empty:b commit:b", "a1 b1"),
        ("x=a empty:a", ""),
        ("x=a empty:a commit:a only-added", ""),
        ("+b x=ab empty:b commit:a records:b 6m commit:a records:b", ""),
    ] {
        let Scenario { mut test, cluster, .. } = Scenario::after(Protocol::Consumer, steps);
        let stored = test.shard.stored_offsets(&cluster).filter(|it| it.offset.is_none());
        let restored = Vec::from_iter(stored.map(|it| format!("{}{}", it.topic, it.id.partition)));
        let mut starts = |request| {
            let GroupResponse::FetchOffsets(Ok(fetched)) = test.call(request) else { panic!() };
            let starts = fetched.iter().filter(|it| it.needs_log_start);
            Vec::from_iter(starts.map(|it| format!("{}{}", it.topic, it.partition))).join(" ")
        };
        let mirrored = starts(GroupRequest::FetchOffsetsWithStarts(fetch_all(GROUP)));
        let listed = starts(GroupRequest::FetchOffsets(fetch_all(GROUP)));
        assert_eq!([restored.join(" "), mirrored, listed], [expected, expected, ""], "{steps}");
    }
}

#[test]
fn a_share_group_starts_a_new_topic_at_its_first_record() {
    for (steps, expected) in [
        ("x=a x= start:a x=a +b x=ab", Some(Offset::ZERO)),
        ("x=a x= start:a +b 1d load x=ab", Some(Offset::ZERO)),
        ("x=a x= start:a x=a +b 11m x=ab", None),
        ("+b x=a x= start:a x=ab", None),
        ("x=a +b x=ab", None),
        ("x=a x= start:a +b x=b", None),
        ("x=a x= start:a x=a +b y=b", None),
        ("x=a x= start:a only-added +b x=ab", None),
    ] {
        let mut scenario = Scenario::after(Protocol::Share, steps);
        let describe = GroupRequest::ShareOffsets(GROUP.into(), ShareOffsetsRequest::Describe);
        let GroupResponse::ShareOffsets(Ok(offsets)) = scenario.test.call(describe) else {
            panic!("{steps}: no offsets")
        };
        let of_b = offsets.iter().filter(|(id, _)| id.topic_id == scenario.cluster.topics["b"]);
        assert_eq!(Vec::from_iter(of_b.map(|it| it.1.start_offset)), [expected; 2], "{steps}");
    }
}

#[test]
fn nothing_remains_of_an_expired_group_or_a_deleted_topic() {
    for steps in ["x=a empty:a x= 8d", "x=a empty:a commit:a x= 8d"] {
        let scenario = Scenario::after(Protocol::Consumer, steps);
        assert_eq!(compacted(&scenario.test.log), [], "{steps}");
    }
    let mut scenario = Scenario::after(Protocol::Consumer, "x=a empty:a");
    let topic_id = scenario.cluster.topics.remove("a").unwrap();
    scenario.publish();
    let tombstone = GroupRecord::TopicStart { group_id: GROUP.into(), topic_id, value: None };
    assert_eq!(scenario.test.shard.plan_reconcile(|_| None).events, [Event::Record(tombstone)]);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Classic,
    Consumer,
    Share,
}

/// Each topic has two partitions.
#[derive(Clone, Default)]
struct Cluster {
    version: u64,
    topics: BTreeMap<String, TopicId>,
    config: GroupConfig,
}

impl ClusterMetadata for Cluster {
    fn version(&self) -> u64 {
        self.version
    }

    fn topic(&self, name: &str) -> Option<(TopicId, i32)> {
        Some((*self.topics.get(name)?, 2))
    }

    fn topic_name(&self, topic_id: TopicId) -> Option<&str> {
        self.topics.iter().find(|(_, id)| **id == topic_id).map(|(name, _)| name.as_str())
    }

    fn group_config(&self, _: &str) -> GroupConfig {
        self.config.clone()
    }
}

struct Scenario {
    test: GroupTest,
    cluster: Cluster,
    protocol: Protocol,
    /// The members by name.
    members: BTreeMap<String, Member>,
}

#[derive(Default)]
struct Member {
    id: String,
    epoch: i32,
    /// Each letter is a topic.
    topics: String,
}

impl Scenario {
    fn after(protocol: Protocol, steps: &str) -> Scenario {
        let mut cluster = Cluster::default();
        cluster.config.consumer_session_timeout_ms = u32::MAX;
        cluster.config.share_session_timeout_ms = u32::MAX;
        let settings = GroupSettings { session_timeout_max: Duration::MAX, ..Default::default() };
        let test = GroupTest::with(settings);
        let mut scenario = Scenario { test, cluster, protocol, members: BTreeMap::new() };
        for step in ["+a"].into_iter().chain(steps.split(' ')) {
            scenario.take_step(step);
            scenario.test.advance(Duration::from_secs(1));
        }
        scenario
    }

    /// `+b` creates a topic, and `+m` a mirrored one. `x=ab` subscribes member `x` to two topics,
    /// and `x=` makes it leave. `commit` is for partition 0, `empty` and `records` for partition 1.
    fn take_step(&mut self, step: &str) {
        if let Some((member, topics)) = step.split_once('=') {
            return self.subscribe(member, topics);
        }
        if let Some(name) = step.strip_prefix('+') {
            let random = Uuid([name.as_bytes()[0]; 16]);
            let dated = random.with_creation_time(self.test.now.wall_ms);
            self.cluster.topics.insert(name.into(), if name == "m" { random } else { dated });
            return self.publish();
        }
        let (verb, topic) = step.split_once(':').unwrap_or((step, "a"));
        let topic_id = self.cluster.topics[topic];
        let id = |partition| TopicIdPartition { topic_id, partition };
        let group_id = GROUP.to_owned();
        let request = match verb {
            "4m" => return self.test.advance(Duration::from_mins(4)),
            "6m" => return self.test.advance(Duration::from_mins(6)),
            "9m" => return self.test.advance(Duration::from_mins(9)),
            "11m" => return self.test.advance(Duration::from_mins(11)),
            "1d" => return self.test.advance(Duration::from_hours(24)),
            "8d" => return self.test.advance(Duration::from_hours(8 * 24)),
            "load" => return self.load(),
            "commit" => return self.commit(topic),
            "only-added" => {
                self.cluster.config.consumer_read_from_start = ReadFromStart::AddedPartitions;
                return self.publish();
            }
            "empty" => GroupRequest::ReportLogs(group_id, vec![(id(1), LogContent::Empty)]),
            "records" => GroupRequest::ReportLogs(group_id, vec![(id(1), LogContent::Records)]),
            "delete-group" => GroupRequest::Delete { group_id },
            "delete" => {
                let partitions = vec![(topic.into(), 0)];
                GroupRequest::DeleteOffsets(DeleteOffsets { group_id, partitions })
            }
            "start" => {
                let offsets = vec![(id(0), Offset(5), LeaderEpoch(0))];
                GroupRequest::ShareOffsets(group_id, ShareOffsetsRequest::Alter(offsets))
            }
            _ => panic!("unknown step {step}"),
        };
        self.test.call(request);
    }

    fn publish(&mut self) {
        self.cluster.version += 1;
        self.test.shard.set_metadata(Arc::new(self.cluster.clone()));
    }

    /// Replaces the shard with one that has loaded the compacted log.
    fn load(&mut self) {
        self.test.shard = GroupShard::new(self.test.settings.clone());
        replay_encoded(&mut self.test.shard, &compacted(&self.test.log));
        self.publish();
        self.test.apply_plan(self.test.shard.plan_loaded(self.test.now));
    }

    fn commit(&mut self, topic: &str) {
        let mut request = non_member_commit(GROUP, topic, 0, 7);
        request.offsets[0].topic_id = self.cluster.topics[topic];
        request.member_id.clone_from(&self.members["x"].id);
        request.generation_id = self.members["x"].epoch;
        assert_eq!(self.test.commit(request), [ErrorCode::None]);
    }

    fn subscribe(&mut self, name: &str, topics: &str) {
        self.members.entry(name.into()).or_default().topics = topics.into();
        match self.protocol {
            Protocol::Classic => self.rebalance_classic(name),
            Protocol::Consumer => self.heartbeat(GroupKind::Consumer, name),
            Protocol::Share => self.heartbeat(GroupKind::Share, name),
        }
        self.members.retain(|_, member| !member.topics.is_empty());
    }

    fn heartbeat(&mut self, kind: GroupKind, name: &str) {
        let member = self.members.get_mut(name).unwrap();
        let epoch = if member.topics.is_empty() { LEAVE_EPOCH } else { member.epoch };
        let mut request = full(name, epoch, &[]);
        request.topics = Some(member.topics.chars().map(String::from).collect());
        if kind == GroupKind::Share {
            request.owned = None;
        }
        member.id = name.into();
        member.epoch = self.test.send_heartbeat(kind, request).unwrap().member_epoch;
    }

    /// The assignments are empty, because the rule depends only on the subscriptions.
    fn rebalance_classic(&mut self, changed: &str) {
        if self.members[changed].topics.is_empty() {
            let member = self.members.remove(changed).unwrap();
            self.test.leave(&[(&member.id, None)]);
        }
        // A new member joins first, so that the others take part in its rebalance.
        let mut members = Vec::from_iter(self.members.values_mut());
        members.sort_by_key(|member| !member.id.is_empty());
        let mut joins = Vec::new();
        for member in &members {
            let mut subscription = vec![0, 0, 0, 0, 0, u8::try_from(member.topics.len()).unwrap()];
            subscription.extend(member.topics.bytes().flat_map(|name| [0, 1, name]));
            joins.push(self.test.join(JoinGroup {
                protocols: vec![("range".into(), subscription.into())],
                session_timeout: Duration::from_hours(10 * 24),
                ..dynamic(&member.id)
            }));
        }
        for (member, join) in members.iter_mut().zip(joins) {
            let joined = self.test.joined_later(join);
            member.id = joined.member_id;
            member.epoch = joined.generation_id;
        }
        for member in self.members.values() {
            self.test.sync_now(follower(&member.id, member.epoch));
        }
    }

    fn read_from_start(&mut self, topic: &str) -> Vec<i32> {
        let partitions = Some(vec![(topic.into(), 0), (topic.into(), 1)]);
        let fetch = GroupRequest::FetchOffsets(FetchOffsets { partitions, ..fetch_all(GROUP) });
        let GroupResponse::FetchOffsets(Ok(fetched)) = self.test.call(fetch) else { panic!() };
        let from_start = |it: &FetchedOffset| it.needs_log_start.then_some(it.partition);
        fetched.iter().filter_map(from_start).collect()
    }
}
