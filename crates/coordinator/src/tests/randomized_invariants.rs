//! Model test: checks the coordinator's guarantees under random client actions, time and reloads.

use std::collections::BTreeSet;

use proptest::prelude::*;
use tidelog_types::transaction_messages::TransactionResult;

use super::transactions::{fetch_partitions, producer};
use super::*;
use crate::request::DeleteOffsets;

const GROUPS: [&str; 2] = ["one", "two"];
const CLIENTS: usize = 5;
const PRODUCERS: i64 = 3;
/// Clients with this index or higher are static members.
const FIRST_STATIC: usize = 3;

/// A group id and a partition index.
type GroupPartition = (&'static str, i32);

/// An action of one client, or an event that affects the whole shard.
#[derive(Debug, Clone)]
enum Step {
    Join {
        client: usize,
        protocols: usize,
        knows_id: bool,
    },
    Sync {
        client: usize,
    },
    Heartbeat {
        client: usize,
    },
    Leave {
        client: usize,
    },
    /// A client restarts and loses its member id.
    Restart {
        client: usize,
    },
    Commit {
        client: usize,
        partition: i32,
        offset: i64,
        retention_s: Option<u64>,
    },
    CommitAsOutsider {
        group: usize,
        partition: i32,
        offset: i64,
    },
    CommitInTransaction {
        producer_id: i64,
        group: usize,
        partition: i32,
        offset: i64,
    },
    EndTransaction {
        producer_id: i64,
        is_commit: bool,
    },
    DeleteOffsets {
        group: usize,
        partition: i32,
    },
    DeleteGroup {
        group: usize,
    },
    ForgetTopics,
    Pass {
        ms: u64,
    },
    Reload,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let client = 0..CLIENTS;
    let group = 0..GROUPS.len();
    let join = (client.clone(), 0..4_usize, any::<bool>())
        .prop_map(|(client, protocols, knows_id)| Step::Join { client, protocols, knows_id });
    let retention_s = prop::option::weighted(0.2, 1..2_000_u64);
    let commit = (client.clone(), 0..3, 0..1_000_i64, retention_s).prop_map(
        |(client, partition, offset, retention_s)| Step::Commit {
            client,
            partition,
            offset,
            retention_s,
        },
    );
    let outsider = (group.clone(), 0..3, 0..1_000_i64)
        .prop_map(|(group, partition, offset)| Step::CommitAsOutsider { group, partition, offset });
    let transactional = (0..PRODUCERS, group.clone(), 0..3, 0..1_000_i64).prop_map(
        |(producer_id, group, partition, offset)| Step::CommitInTransaction {
            producer_id,
            group,
            partition,
            offset,
        },
    );
    let end = (0..PRODUCERS, prop::bool::weighted(0.7))
        .prop_map(|(producer_id, is_commit)| Step::EndTransaction { producer_id, is_commit });
    let delete_offsets = (group.clone(), 0..3)
        .prop_map(|(group, partition)| Step::DeleteOffsets { group, partition });
    let pass = prop_oneof![4 => 0..5_000_u64, 2 => 5_000..70_000_u64, 1 => 70_000..2_000_000_u64];
    let step = prop_oneof![
        12 => join,
        12 => client.clone().prop_map(|client| Step::Sync { client }),
        6 => client.clone().prop_map(|client| Step::Heartbeat { client }),
        2 => client.clone().prop_map(|client| Step::Leave { client }),
        2 => client.prop_map(|client| Step::Restart { client }),
        6 => commit,
        2 => outsider,
        8 => transactional,
        4 => end,
        1 => delete_offsets,
        1 => group.prop_map(|group| Step::DeleteGroup { group }),
        1 => Just(Step::ForgetTopics),
        10 => pass.prop_map(|ms| Step::Pass { ms }),
        1 => Just(Step::Reload),
    ];
    prop::collection::vec(step, 1..120)
}

/// A simulated client's view of its membership.
#[derive(Debug, Clone, Default)]
struct Client {
    member_id: String,
    generation_id: i32,
    leads: Vec<String>,
    assignment: Option<Bytes>,
    waits: Option<RequestId>,
}

/// The simulated clients, and the offsets that the shard has acknowledged.
struct Model {
    test: GroupTest,
    clients: Vec<Client>,
    /// By group and partition: the committed offset, and its expiry time if the commit set a
    /// retention.
    offsets: BTreeMap<GroupPartition, (i64, Option<i64>)>,
    /// By group and partition: the log offset of the newest committed record.
    decided_at: BTreeMap<GroupPartition, Offset>,
    /// By producer id, group and partition: the pending offset, and the log offset of its record.
    pending: BTreeMap<(i64, GroupPartition), (i64, Offset)>,
    assignments: u64,
}

impl Model {
    fn new() -> Model {
        let settings = GroupSettings {
            group_size_max: 4,
            // Longer than any run, so only offsets with an explicit retention expire.
            offsets_retention: Duration::from_secs(1_000_000_000),
            ..GroupSettings::default()
        };
        Model {
            test: GroupTest::with(settings),
            clients: vec![Client::default(); CLIENTS],
            offsets: BTreeMap::new(),
            decided_at: BTreeMap::new(),
            pending: BTreeMap::new(),
            assignments: 0,
        }
    }

    fn group_of(client: usize) -> &'static str {
        GROUPS[usize::from(client == 2)]
    }

    fn instance_of(client: usize) -> Option<String> {
        (client >= FIRST_STATIC).then(|| format!("instance-{client}"))
    }

    fn step(&mut self, step: &Step) {
        match *step {
            Step::Join { client, protocols, knows_id } => self.join(client, protocols, knows_id),
            Step::Sync { client } => self.sync(client),
            Step::Heartbeat { client } => {
                let heartbeat = self.heartbeat_of(client);
                self.test.call(GroupRequest::Heartbeat(heartbeat));
            }
            Step::Leave { client } => self.leave(client),
            Step::Restart { client } => {
                self.clients[client] = Client::default();
            }
            Step::Commit { client, partition, offset, retention_s } => {
                let request = self.commit_of(client, partition, offset, retention_s);
                self.commit(Model::group_of(client), request);
            }
            Step::CommitAsOutsider { group, partition, offset } => {
                self.commit(
                    GROUPS[group],
                    non_member_commit(GROUPS[group], "topic", partition, offset),
                );
            }
            Step::CommitInTransaction { producer_id, group, partition, offset } => {
                let (group, written_at) = (GROUPS[group], self.test.position().offset);
                let commit = non_member_commit(group, "topic", partition, offset);
                assert_eq!(self.test.txn_commit(producer(producer_id, 0), commit), ErrorCode::None);
                self.pending.insert((producer_id, (group, partition)), (offset, written_at));
            }
            Step::EndTransaction { producer_id, is_commit } => {
                self.end_transaction(producer_id, is_commit);
            }
            Step::DeleteOffsets { group, partition } => {
                self.delete_offsets(GROUPS[group], partition)
            }
            Step::DeleteGroup { group } => self.delete_group(GROUPS[group]),
            Step::ForgetTopics => {
                self.test.apply_plan(self.test.shard.plan_reconcile(|_| None));
                self.offsets.clear();
                self.pending.clear();
            }
            Step::Pass { ms } => self.test.advance(Duration::from_millis(ms)),
            Step::Reload => self.test.restart(),
        }
        self.deliver_responses();
    }

    fn join(&mut self, client: usize, protocols: usize, knows_id: bool) {
        let names: &[&[&str]] =
            &[&["range"], &["range", "sticky"], &["sticky", "range"], &["range", "range"]];
        let request = JoinGroup {
            group_id: Model::group_of(client).into(),
            group_instance_id: Model::instance_of(client),
            protocols: super::protocols(names[protocols]),
            requires_known_member_id: knows_id,
            supports_skipping_assignment: knows_id,
            hides_kept_partitions: false,
            ..dynamic(&self.clients[client].member_id)
        };
        self.clients[client].waits = Some(self.test.join(request));
    }

    /// Sends SyncGroup. A leader gives each member a distinct partition, tagged with an assignment
    /// number.
    fn sync(&mut self, client: usize) {
        self.assignments += 1;
        let assignment = |(partition, member_id): (usize, &String)| {
            (member_id.clone(), Bytes::from(format!("{}: {partition}", self.assignments)))
        };
        let known = &self.clients[client];
        let request = SyncGroup {
            group_id: Model::group_of(client).into(),
            group_instance_id: Model::instance_of(client),
            assignments: known.leads.iter().enumerate().map(assignment).collect(),
            ..follower(&known.member_id, known.generation_id)
        };
        self.clients[client].waits = Some(self.test.sync(request));
    }

    fn leave(&mut self, client: usize) {
        let member = LeavingMember {
            member_id: self.clients[client].member_id.clone(),
            group_instance_id: Model::instance_of(client),
            reason: None,
        };
        let group_id = Model::group_of(client).into();
        self.test.call(GroupRequest::Leave(LeaveGroup { group_id, members: vec![member] }));
        self.clients[client].assignment = None;
    }

    fn heartbeat_of(&self, client: usize) -> Heartbeat {
        Heartbeat {
            group_id: Model::group_of(client).into(),
            generation_id: self.clients[client].generation_id,
            member_id: self.clients[client].member_id.clone(),
            group_instance_id: Model::instance_of(client),
        }
    }

    fn commit_of(
        &self,
        client: usize,
        partition: i32,
        offset: i64,
        retention_s: Option<u64>,
    ) -> CommitOffsets {
        CommitOffsets {
            member_id: self.clients[client].member_id.clone(),
            generation_id: self.clients[client].generation_id,
            group_instance_id: Model::instance_of(client),
            retention: retention_s.map(Duration::from_secs),
            ..non_member_commit(Model::group_of(client), "topic", partition, offset)
        }
    }

    fn commit(&mut self, group: &'static str, request: CommitOffsets) {
        let at = (group, request.offsets[0].partition);
        let offset = request.offsets[0].offset.0;
        let expires = request
            .retention
            .map(|retention| self.test.now.wall_ms + i64::try_from(retention.as_millis()).unwrap());
        let written_at = self.test.position().offset;
        if self.test.commit(request) == [ErrorCode::None] {
            self.offsets.insert(at, (offset, expires));
            self.decided_at.insert(at, written_at);
        }
    }

    fn end_transaction(&mut self, producer_id: i64, is_commit: bool) {
        let result = if is_commit { TransactionResult::Commit } else { TransactionResult::Abort };
        self.test.end(producer(producer_id, 0), result);
        let ended = self.pending.extract_if(.., |(id, _), _| *id == producer_id);
        for ((_, at), (offset, written_at)) in ended {
            if is_commit && self.decided_at.get(&at) < Some(&written_at) {
                self.offsets.insert(at, (offset, None));
                self.decided_at.insert(at, written_at);
            }
        }
    }

    fn delete_offsets(&mut self, group: &'static str, partition: i32) {
        let partitions = vec![("topic".into(), partition)];
        let request = DeleteOffsets { group_id: group.into(), partitions };
        let response = self.test.call(GroupRequest::DeleteOffsets(request));
        if response == GroupResponse::DeleteOffsets(Ok(vec![ErrorCode::None])) {
            self.offsets.remove(&(group, partition));
            self.pending.retain(|(_, at), _| *at != (group, partition));
        }
    }

    fn delete_group(&mut self, group: &'static str) {
        let response = self.test.call(GroupRequest::Delete { group_id: group.into() });
        if response == GroupResponse::Delete(ErrorCode::None) {
            self.offsets.retain(|(of, _), _| *of != group);
            self.pending.retain(|(_, (of, _)), _| *of != group);
        }
    }

    /// Delivers pending responses to the clients, which react as real clients do.
    fn deliver_responses(&mut self) {
        for client in &mut self.clients {
            let response = client.waits.and_then(|id| self.test.take_response(id));
            client.waits = client.waits.filter(|_| response.is_none());
            match response {
                Some(GroupResponse::Join(joined)) => client.on_join_response(joined),
                Some(GroupResponse::Sync(synced)) if synced.error_code == ErrorCode::None => {
                    client.assignment = Some(synced.assignment);
                }
                Some(GroupResponse::Sync(_)) => client.assignment = None,
                _ => {}
            }
        }
    }

    fn check(&mut self) {
        self.check_time();
        self.check_offsets();
        self.check_pending();
        self.check_owners();
        self.check_reloaded();
    }

    /// Checks that no deadline is overdue.
    fn check_time(&self) {
        let next = self.test.shard.next_deadline();
        assert!(next.is_none_or(|next| next >= self.test.now.elapsed), "{next:?} has passed");
    }

    fn check_offsets(&mut self) {
        let now_ms = self.test.now.wall_ms;
        for group in GROUPS {
            let kept = self.test.offsets(group);
            let kept: BTreeMap<i32, i64> =
                kept.into_iter().map(|(_, partition, offset)| (partition, offset)).collect();
            for partition in 0..3 {
                let promised = self.offsets.get(&(group, partition));
                match (promised, kept.get(&partition)) {
                    (Some((offset, _)), Some(kept)) => {
                        assert_eq!(offset, kept, "{group} {partition}")
                    }
                    // An expired offset may be removed at any later time, and must not come back.
                    (Some((_, Some(expires))), None) => {
                        assert!(*expires <= now_ms, "{group} {partition}");
                        self.offsets.remove(&(group, partition));
                    }
                    (Some((_, None)), None) => panic!("{group} {partition} is lost"),
                    (None, kept) => assert_eq!(kept, None, "{group} {partition}"),
                }
            }
        }
    }

    /// Checks that exactly the partitions with a pending offset are unstable.
    fn check_pending(&mut self) {
        for group in GROUPS {
            for (partition, stable) in (0..).zip(self.test.stable_offsets(group)) {
                let is_pending = self.pending.keys().any(|(_, at)| *at == (group, partition));
                assert_eq!(stable.is_err(), is_pending, "{group} {partition}");
            }
        }
    }

    /// Checks that all accepted members of a group are in one generation, and that their
    /// assignments come from one leader and do not overlap.
    fn check_owners(&mut self) {
        for group in GROUPS {
            let clients = (0..CLIENTS).filter(|client| Model::group_of(*client) == group);
            let (mut generations, mut leaders) = (BTreeSet::new(), BTreeSet::new());
            let mut owned = BTreeSet::new();
            for client in clients.collect::<Vec<_>>() {
                let request = GroupRequest::Heartbeat(self.heartbeat_of(client));
                let planned = self.test.plan(&request);
                let code = planned.replies[0].1.clone();
                if code != GroupResponse::Heartbeat(ErrorCode::None) {
                    continue;
                }
                generations.insert(self.clients[client].generation_id);
                let assignment = self.clients[client].assignment.as_ref();
                if let Some(assignment) = assignment.filter(|assignment| !assignment.is_empty()) {
                    let text = std::str::from_utf8(assignment).unwrap();
                    leaders.insert(text.split_once(':').unwrap().0.to_owned());
                    assert!(owned.insert(text.to_owned()), "{text} has two owners in {group}");
                }
            }
            assert!(generations.len() <= 1, "{group} has members of {generations:?}");
            assert!(leaders.len() <= 1, "{group} has assignments of {leaders:?}");
        }
    }

    /// Checks that a shard loaded from the log has all durable state, also after compaction.
    fn check_reloaded(&self) {
        let loaded = self.test.reloaded();
        let compacted = self.test.loaded_from(&self.test.compacted_log());
        for group in GROUPS {
            let ask = |shard: &GroupShard, request: &GroupRequest| {
                let position = self.test.position();
                shard.plan(RequestId(0), request, self.test.now, position).replies.remove(0).1
            };
            for require_stable in [false, true] {
                let fetch = GroupRequest::FetchOffsets(fetch_partitions(group, require_stable));
                assert_eq!(ask(&loaded, &fetch), ask(&self.test.shard, &fetch));
                assert_eq!(ask(&compacted, &fetch), ask(&self.test.shard, &fetch));
            }
            let describe = GroupRequest::Describe { group_id: group.into() };
            let GroupResponse::Describe(live) = ask(&self.test.shard, &describe) else { panic!() };
            let GroupResponse::Describe(loaded) = ask(&loaded, &describe) else { panic!() };
            let live = live.map(DescribedGroup::from);
            let loaded = loaded.map(DescribedGroup::from);
            match &live {
                Ok(described) if described.state == "Stable" => assert_eq!(loaded, live),
                // A group with only pending members may have no record in the log.
                Ok(described) if described.state == "Empty" => {
                    assert!(loaded == live || loaded.is_err(), "{loaded:?} is not {live:?}");
                }
                Ok(_) => {}
                Err(_) => assert_eq!(loaded, live),
            }
        }
    }

    /// Checks that every request got exactly one response or was abandoned by a reload.
    fn finish(mut self) {
        self.test.restart();
        assert_eq!(
            self.test.response_count + self.test.abandoned.len() as u64,
            self.test.request_count
        );
    }
}

impl Client {
    fn on_join_response(&mut self, joined: JoinGroupResult) {
        match joined.error_code {
            ErrorCode::None => {
                if self.generation_id != joined.generation_id {
                    self.assignment = None;
                }
                self.member_id = joined.member_id;
                self.generation_id = joined.generation_id;
                let members = joined.members.into_iter().map(|member| member.member_id);
                self.leads = if joined.skip_assignment { vec![] } else { members.collect() };
            }
            ErrorCode::MemberIdRequired => self.member_id = joined.member_id,
            ErrorCode::RebalanceInProgress => {}
            _ => *self = Client::default(),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 1_000, ..ProptestConfig::default() })]
    #[test]
    fn coordinator_guarantees_hold_under_random_steps(steps in steps()) {
        let mut model = Model::new();
        for step in &steps {
            model.step(step);
            model.check();
        }
        model.finish();
    }
}
