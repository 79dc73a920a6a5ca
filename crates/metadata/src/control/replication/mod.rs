//! The controller's planning for topics and partitions: creation, deletion, reassignment, ISR
//! changes and leader elections.

mod alter_isr;
mod best_log_election;
mod broker_events;
mod cluster_defaults;
mod create_partitions;
mod create_topics;
mod damaged_replicas;
mod delete_topics;
mod elect_leaders;
#[cfg(test)]
mod election_proptests;
mod election_settings;
mod internal_topics;
mod isolated_leader;
mod leader_changes;
mod partition_change;
mod reassign;
mod slow_leader;
#[cfg(test)]
mod test_cluster;
#[cfg(test)]
mod tests;
mod topic_name;

pub use best_log_election::{BEST_LOG_TIMEOUT, BestLogElected, BestLogElections};
pub(crate) use broker_events::{AssignedReplica, BrokerEvent};
pub use cluster_defaults::MinInsync;
pub use create_partitions::{CreatePartitions, CreatePartitionsResult};
pub use create_topics::PARTITIONS_PER_REQUEST_MAX;
pub use create_topics::{CreateTopic, CreateTopicResult, CreatedTopic, ReplicaAssignment};
pub use damaged_replicas::DamagedReplicas;
pub use delete_topics::{DeleteTopicResult, DeletedTopic, TopicReference};
pub use elect_leaders::Election;
pub use election_settings::MIN_INSYNC;
pub use isolated_leader::LeaderIsolation;
pub use leader_changes::{ElectionReason, LeaderChange};
pub use reassign::Reassignment;
pub use topic_name::{TOPIC_NAME_BYTES_MAX, check_topic_name, is_internal_topic};
