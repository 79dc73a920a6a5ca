//! The controller's planning for topics and partitions: creation, deletion, reassignment, ISR
//! changes and leader elections.

mod alter_isr;
mod best_log_election;
mod broker_state_changes;
mod create_partitions;
mod create_topics;
mod damaged_replicas;
mod delete_topics;
mod elect_leaders;
mod election_config_changes;
#[cfg(test)]
mod election_proptests;
mod handover;
mod internal_topic_replicas;
mod isolated_leader;
mod leader_change_logging;
mod partition_change;
mod reassign;
mod reductions;
mod replication_defaults;
mod restore;
mod slow_broker;
#[cfg(test)]
mod test_cluster;
#[cfg(test)]
mod tests;
mod topic_name;
mod waiting_moves;

pub use best_log_election::{BEST_LOG_TIMEOUT, BestLogElected, BestLogElections};
pub(crate) use broker_state_changes::{AssignedReplica, BrokerEvent};
pub use create_partitions::{CreatePartitions, CreatePartitionsResult};
pub use create_topics::PARTITIONS_PER_REQUEST_MAX;
pub use create_topics::{CreateTopic, CreateTopicResult, CreatedTopic, ReplicaAssignment};
pub use damaged_replicas::DamagedReplicas;
pub use delete_topics::{DeleteTopicResult, DeletedTopic, TopicReference};
pub use elect_leaders::Election;
pub use election_config_changes::MIN_INSYNC;
pub use handover::{Handover, Handovers, PlanTiming};
pub use isolated_leader::LeaderIsolation;
pub use leader_change_logging::{ElectionReason, LeaderChange};
pub use reassign::Reassignment;
pub(crate) use replication_defaults::FULL_FACTOR;
pub use replication_defaults::{MinInsync, REPLICATION_FACTOR};
pub use restore::TopicToRestore;
pub(crate) use topic_name::INTERNAL_TOPICS;
pub use topic_name::{TOPIC_NAME_BYTES_MAX, check_topic_name, is_internal_topic};
pub use waiting_moves::MoveScope;
