//! The requests and responses of Streams groups (KIP-1071), independent of API versions.

use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, sync::Arc, time::Duration};

/// The name of the only assignor.
pub const STICKY_ASSIGNOR: &str = "sticky";

/// The unit of work: one partition of each input of a subtopology.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskId {
    /// The subtopology's id.
    pub subtopology: Arc<str>,
    /// The partition index.
    pub partition: i32,
}

/// A set of tasks of any subtopologies.
pub type Tasks = BTreeSet<TaskId>;
/// For each task, the sum of its changelogs' offsets.
pub type TaskOffsets = BTreeMap<TaskId, i64>;
/// Sorted partition indexes, by topic name.
pub type PartitionsByTopic = BTreeMap<String, Vec<i32>>;

/// A member's tasks. Warm-up tasks are never assigned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskAssignment {
    /// The tasks that the member processes.
    pub active: Tasks,
    /// The tasks whose state the member replicates.
    pub standby: Tasks,
}

/// The topics that an application reads and writes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Topology {
    /// The version that the application gives its topology.
    pub epoch: i32,
    /// The parts that only topics connect.
    pub subtopologies: Vec<Subtopology>,
}

/// A part of a topology whose tasks are assigned independently.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Subtopology {
    /// The id, which is unique in the topology.
    pub id: Arc<str>,
    /// The external topics that it reads.
    pub source_topics: Vec<String>,
    /// The patterns that it subscribes to. The coordinator rejects any.
    pub source_patterns: Vec<String>,
    /// The changelogs of its state stores.
    pub changelog_topics: Vec<InternalTopic>,
    /// The repartition topics that it writes.
    pub repartition_sinks: Vec<String>,
    /// The repartition topics that it reads.
    pub repartition_sources: Vec<InternalTopic>,
    /// The sets of inputs that need equal partition counts.
    pub copartition_groups: Vec<CopartitionGroup>,
}

/// A changelog or repartition topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InternalTopic {
    /// The topic name.
    pub name: String,
    /// The number of partitions, or 0 if the coordinator derives it.
    pub partitions: i32,
    /// The replication factor, or 0 for the cluster's default.
    pub replication_factor: i16,
    /// The topic's settings, as keys and values.
    pub configs: Vec<(String, String)>,
}

/// Inputs that are joined, as indexes into the [`Subtopology`] lists of the same names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CopartitionGroup {
    /// The external topics.
    pub source_topics: Vec<i16>,
    /// The patterns.
    pub source_patterns: Vec<i16>,
    /// The repartition topics.
    pub repartition_sources: Vec<i16>,
}

/// An instance's `application.server`, for interactive queries.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserEndpoint {
    /// The host name.
    pub host: String,
    /// The port.
    pub port: u16,
}

/// A StreamsGroupHeartbeat request. `None` stands for an unchanged value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamsHeartbeat {
    /// The group id, which is the `application.id`.
    pub group_id: String,
    /// The member id, chosen by the client.
    pub member_id: String,
    /// The member's epoch. 0 joins, -1 leaves, and -2 pauses a static member.
    pub member_epoch: i32,
    /// The epoch of the endpoints that the member knows.
    pub endpoint_epoch: i32,
    /// The instance id, if the member is static.
    pub instance_id: Option<String>,
    /// The member's `client.rack`.
    pub rack_id: Option<String>,
    /// The member's `client.id`.
    pub client_id: String,
    /// The client's address in Kafka's format: `/127.0.0.1`.
    pub client_host: String,
    /// How long the member may take to revoke tasks, in milliseconds.
    pub rebalance_timeout_ms: Option<i32>,
    /// The topology, in a join only.
    pub topology: Option<Topology>,
    /// The active tasks that the member owns.
    pub active_tasks: Option<Tasks>,
    /// The standby tasks that the member owns.
    pub standby_tasks: Option<Tasks>,
    /// The warm-up tasks that the member owns.
    pub warmup_tasks: Option<Tasks>,
    /// The id of the process whose thread the member is.
    pub process_id: Option<String>,
    /// The endpoint of that process.
    pub endpoint: Option<UserEndpoint>,
    /// The member's `client.tag.*` settings.
    pub client_tags: Option<Vec<(String, String)>>,
    /// The offsets of the state that the member has on disk.
    pub task_offsets: Option<TaskOffsets>,
    /// The end offsets of those changelogs.
    pub task_end_offsets: Option<TaskOffsets>,
    /// Whether all instances of the application must stop.
    pub shutdown_application: bool,
}

/// The response to a [`StreamsHeartbeat`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamsHeartbeatResult {
    /// The member's epoch from now on.
    pub member_epoch: i32,
    /// The conditions that the member must know of.
    pub statuses: Vec<StreamsStatus>,
    /// The member's tasks, unless it already knows them.
    pub assignment: Option<TaskAssignment>,
    /// The epoch of the group's endpoints.
    pub endpoint_epoch: i32,
    /// The partitions of each endpoint, unless the member already knows them.
    pub endpoints: Option<Vec<EndpointPartitions>>,
    /// The longest heartbeat interval that the group allows.
    pub interval_max: Duration,
    /// Whether the member expects more tasks soon.
    pub is_waiting: bool,
    /// The missing internal topics, which the caller creates with the member's rights.
    pub topics_to_create: Vec<InternalTopic>,
}

/// A condition of a group or a member that is not an error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamsStatus {
    /// The kind of condition.
    pub code: StreamsStatusCode,
    /// The explanation for the application's log.
    pub detail: String,
}

/// The kinds of [`StreamsStatus`], with Kafka's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i8)]
pub enum StreamsStatusCode {
    /// The member's topology has a lower epoch than the group's.
    StaleTopology = 0,
    /// A source topic doesn't exist.
    MissingSourceTopics = 1,
    /// A topic's partition count doesn't fit the topology.
    IncorrectlyPartitionedTopics = 2,
    /// An internal topic doesn't exist yet.
    MissingInternalTopics = 3,
    /// A member has requested that the application stops.
    ShutdownApplication = 4,
    /// The assignor will run later.
    AssignmentDelayed = 5,
}

/// The input partitions of the tasks at one endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EndpointPartitions {
    /// The endpoint.
    pub endpoint: UserEndpoint,
    /// The partitions of its active tasks.
    pub active: PartitionsByTopic,
    /// The partitions of its standby tasks.
    pub standby: PartitionsByTopic,
}

/// What a member has reported about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StreamsMember {
    /// The instance id, if the member is static.
    pub instance_id: Option<Arc<str>>,
    /// The member's `client.rack`.
    pub rack_id: Option<Arc<str>>,
    /// The member's `client.id`.
    pub client_id: Arc<str>,
    /// The client's address.
    pub client_host: Arc<str>,
    /// How long the member may take to revoke tasks, in milliseconds.
    pub rebalance_timeout_ms: i32,
    /// The epoch of the topology with which the member joined.
    pub topology_epoch: i32,
    /// The id of the process whose thread the member is.
    pub process_id: Arc<str>,
    /// The endpoint of that process.
    pub endpoint: Option<UserEndpoint>,
    /// The member's `client.tag.*` settings.
    pub client_tags: Vec<(String, String)>,
}

/// A group's entry in a StreamsGroupDescribe response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DescribedStreamsGroup {
    /// `Empty`, `NotReady`, `Assigning`, `Reconciling` or `Stable`.
    pub state: String,
    /// Rises whenever the assignor's inputs change.
    pub group_epoch: i32,
    /// The group epoch for which the target assignment was computed.
    pub assignment_epoch: i32,
    /// The topology, with the internal topics' partition counts if they can be derived.
    pub topology: Topology,
    /// Why the topics don't allow an assignment.
    pub not_ready: Option<StreamsStatus>,
    /// The group's members.
    pub members: Vec<DescribedStreamsMember>,
}

/// A member of a [`DescribedStreamsGroup`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DescribedStreamsMember {
    /// The member id.
    pub member_id: Arc<str>,
    /// The member's epoch.
    pub member_epoch: i32,
    /// What the member has reported about itself.
    pub metadata: StreamsMember,
    /// The offsets of the state that the member has on disk.
    pub task_offsets: TaskOffsets,
    /// The end offsets of those changelogs.
    pub task_end_offsets: TaskOffsets,
    /// The tasks that the member may use now.
    pub assignment: TaskAssignment,
    /// The tasks that the member will have.
    pub target: TaskAssignment,
}

impl Topology {
    /// Returns the names of all topics, some of them more than once.
    pub fn topics(&self) -> impl Iterator<Item = &str> {
        self.subtopologies.iter().flat_map(|it| {
            let changelogs = it.changelog_topics.iter().map(|topic| &topic.name);
            it.inputs().chain(changelogs.chain(&it.repartition_sinks).map(String::as_str))
        })
    }
}

impl Subtopology {
    /// Returns the external and repartition topics that it reads.
    pub fn inputs(&self) -> impl Iterator<Item = &str> {
        let repartitioned = self.repartition_sources.iter().map(|topic| &topic.name);
        self.source_topics.iter().chain(repartitioned).map(String::as_str)
    }
}

/// Writes the id as Kafka Streams does: `0_3`.
impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.subtopology, self.partition)
    }
}

/// Groups the partitions of sorted tasks by subtopology.
pub fn by_subtopology<'a>(
    tasks: impl IntoIterator<Item = &'a TaskId>,
) -> Vec<(&'a Arc<str>, Vec<i32>)> {
    let mut groups: Vec<(&Arc<str>, Vec<i32>)> = Vec::new();
    for task in tasks {
        match groups.last_mut() {
            Some((id, partitions)) if **id == task.subtopology => partitions.push(task.partition),
            _ => groups.push((&task.subtopology, vec![task.partition])),
        }
    }
    groups
}
