//! The test harness for Streams groups: a cluster with any topics, and topologies written as text.

mod added_partitions;
mod membership;
mod offsets_and_migration;
mod random_histories;
mod task_assignment;
mod topologies;

use tidelog_types::group_config::GroupConfig;
use tidelog_types::streams_messages::*;

use super::modern::compacted;
use super::*;
use crate::ClusterMetadata;
use crate::modern_request::{GroupError, LEAVE_EPOCH, STATIC_LEAVE_EPOCH};
use crate::request::ResetOffsets;

const STREAMS_SESSION: Duration = Duration::from_secs(45);

#[derive(Clone, Default)]
struct Cluster {
    version: u64,
    topics: BTreeMap<String, i32>,
    config: GroupConfig,
}

impl ClusterMetadata for Cluster {
    fn version(&self) -> u64 {
        self.version
    }

    fn topic(&self, name: &str) -> Option<(TopicId, i32)> {
        Some((topic_id(name), *self.topics.get(name)?))
    }

    fn topic_name(&self, id: TopicId) -> Option<&str> {
        self.topics.keys().map(String::as_str).find(|name| topic_id(name) == id)
    }

    fn group_config(&self, _: &str) -> GroupConfig {
        self.config.clone()
    }
}

impl Cluster {
    /// Creates or resizes the topics in `a=1 b=2`. A topic without a count is deleted.
    fn set_topics(&mut self, text: &str) {
        self.topics.extend(text.split_whitespace().map(topic).map(|it| (it.name, it.partitions)));
        self.topics.retain(|_, partitions| *partitions > 0);
    }
}

/// The topic `later` is created after any group.
fn topic_id(name: &str) -> TopicId {
    if name == "later" {
        return Uuid([1; 16]).with_creation_time(1 << 47);
    }
    Uuid(name.bytes().fold(0_u128, |id, byte| (id << 8) | u128::from(byte)).to_be_bytes())
}

fn topic(text: &str) -> InternalTopic {
    let (name, count) = text.split_once('=').unwrap_or((text, "0"));
    InternalTopic { name: name.into(), partitions: count.parse().unwrap(), ..Default::default() }
}

/// Parses subtopologies between semicolons. `a` is a source, `<r` reads a repartition topic, `>r`
/// writes one, `+c` is a changelog, and `join` copartitions the inputs before it.
fn topology(text: &str) -> Topology {
    let parse = |(id, text): (usize, &str)| {
        let mut it = Subtopology { id: id.to_string().into(), ..Subtopology::default() };
        for word in text.split_whitespace() {
            match word.split_at(1) {
                ("<", name) => it.repartition_sources.push(topic(name)),
                (">", name) => it.repartition_sinks.push(name.into()),
                ("+", name) => it.changelog_topics.push(topic(name)),
                _ if word == "join" => it.copartition_groups.push(CopartitionGroup {
                    source_topics: (0..it.source_topics.len() as i16).collect(),
                    source_patterns: Vec::new(),
                    repartition_sources: (0..it.repartition_sources.len() as i16).collect(),
                }),
                _ => it.source_topics.push(word.into()),
            }
        }
        it
    };
    Topology { epoch: 1, subtopologies: text.split(';').enumerate().map(parse).collect() }
}

/// Parses tasks of subtopology 0. In `01/2`, tasks 0 and 1 are active, and 2 is a standby.
fn tasks(text: &str) -> TaskAssignment {
    let task = |digit: u8| TaskId { subtopology: "0".into(), partition: (digit - b'0').into() };
    let (active, standby) = text.split_once('/').unwrap_or((text, ""));
    let [active, standby] = [active, standby].map(|it| it.bytes().map(task).collect());
    TaskAssignment { active, standby }
}

/// An application, its cluster and its coordinator.
struct StreamsTest {
    group: GroupTest,
    cluster: Cluster,
    topology: Topology,
}

impl StreamsTest {
    fn new(topics: &str, text: &str) -> StreamsTest {
        let (group, cluster) = (GroupTest::new(), Cluster::default());
        let mut test = StreamsTest { group, cluster, topology: topology(text) };
        test.alter(|it| it.set_topics(topics));
        test.alter(|it| it.config.streams_initial_rebalance_delay_ms = 0);
        test
    }

    /// Returns a group with two stateful tasks, which member `a` has in epoch 2.
    fn running() -> StreamsTest {
        let mut test = StreamsTest::new("in=2 log=2", "in +log");
        test.expect_steps(&[("a", 0, "", 2, Some("01"))]);
        test
    }

    fn alter(&mut self, change: impl FnOnce(&mut Cluster)) {
        change(&mut self.cluster);
        self.cluster.version += 1;
        self.group.shard.set_metadata(Arc::new(self.cluster.clone()));
    }

    /// Builds a heartbeat with all fields. The first letter of a member id names its process.
    fn request(&self, member_id: &str, member_epoch: i32, owned: &str) -> StreamsHeartbeat {
        StreamsHeartbeat {
            group_id: GROUP.into(),
            member_id: member_id.into(),
            member_epoch,
            rebalance_timeout_ms: Some(20_000),
            topology: (member_epoch == 0).then(|| self.topology.clone()),
            active_tasks: Some(tasks(owned).active),
            standby_tasks: Some(tasks(owned).standby),
            warmup_tasks: Some(Tasks::new()),
            process_id: Some(member_id[..1].into()),
            ..StreamsHeartbeat::default()
        }
    }

    fn send(&mut self, request: StreamsHeartbeat) -> Result<StreamsHeartbeatResult, GroupError> {
        let response = self.group.call(GroupRequest::StreamsHeartbeat(Box::new(request)));
        let GroupResponse::StreamsHeartbeat(result) = response else { panic!("{response:?}") };
        // This is longer than a small group's pause between assignments.
        self.group.pass(Duration::from_millis(1));
        result
    }

    fn beat(
        &mut self,
        id: &str,
        epoch: i32,
        owned: &str,
    ) -> Result<StreamsHeartbeatResult, ErrorCode> {
        self.send(self.request(id, epoch, owned)).map_err(|error| error.code)
    }

    /// Each step has a member, the epoch and tasks that it sends, and those that it receives.
    fn expect_steps(&mut self, steps: &[(&str, i32, &str, i32, Option<&str>)]) {
        for step @ &(member_id, epoch, owned, next_epoch, assigned) in steps {
            let result = self.beat(member_id, epoch, owned);
            let received = result.map(|it| (it.member_epoch, it.assignment));
            assert_eq!(received, Ok((next_epoch, assigned.map(tasks))), "{step:?}");
        }
    }

    /// Returns the default value if there is no Streams group.
    fn describe(&mut self) -> DescribedStreamsGroup {
        let response = self.group.call(GroupRequest::DescribeStreams(GROUP.into()));
        let GroupResponse::DescribeStreams(result) = response else { panic!("{response:?}") };
        result.unwrap_or_default()
    }

    fn load(&mut self, log: Vec<Event>) {
        self.group.shard = self.group.loaded_from(&log);
        self.group.log = log;
        self.alter(|_| ());
        self.group.apply_plan(self.group.shard.plan_loaded(self.group.now));
    }

    /// Loads the compacted log, which must give the same group as the whole log.
    fn fail_over(&mut self) {
        let log = compacted(&self.group.log);
        self.load(self.group.log.clone());
        let expected = self.describe();
        self.load(log);
        assert_eq!(self.describe(), expected);
    }

    fn reset_offsets(&mut self) {
        let (commit, id) = (input_commit("", -1, 0), self.group.request_count.cast_signed());
        let reset = ResetOffsets {
            commit,
            id,
            previewed: vec![None],
            requires_unchanged: false,
            requires_stopped: false,
        };
        let response = self.group.call(GroupRequest::ResetOffsets(reset));
        assert!(matches!(response, GroupResponse::LastReset(Ok(_))), "{response:?}");
    }
}

/// Builds a commit of offset 7 in topic `in`.
fn input_commit(member_id: &str, generation_id: i32, partition: i32) -> CommitOffsets {
    let mut commit = non_member_commit(GROUP, "in", partition, 7);
    commit.offsets[0].topic_id = topic_id("in");
    CommitOffsets { member_id: member_id.into(), generation_id, ..commit }
}

fn codes(result: &StreamsHeartbeatResult) -> Vec<StreamsStatusCode> {
    result.statuses.iter().map(|status| status.code).collect()
}
