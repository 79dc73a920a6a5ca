//! Topics and partitions: creating, deleting, and who holds what.

mod best_log;
mod create;
mod damaged;
mod defaults;
mod delete;
mod elect;
mod grow;
#[cfg(test)]
mod history;
mod internal;
mod isolation;
mod isr;
mod leader_changes;
mod leaders;
mod name;
mod reassign;
mod rules;
mod settle;
mod slow_leader;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod world;

pub use best_log::{BEST_LOG_TIMEOUT, BestLogElected, BestLogElections};
pub use create::PARTITIONS_PER_REQUEST_MAX;
pub use create::{CreateTopic, CreateTopicResult, CreatedTopic, ReplicaAssignment};
pub use damaged::DamagedReplicas;
pub use defaults::MinInsync;
pub use delete::{DeleteTopicResult, DeletedTopic, TopicReference};
pub use elect::Election;
pub use grow::{CreatePartitions, CreatePartitionsResult};
pub use isolation::LeaderIsolation;
pub use leader_changes::{ElectionReason, LeaderChange};
pub(crate) use leaders::{BrokerNews, Held};
pub use name::{TOPIC_NAME_BYTES_MAX, check_topic_name, is_internal_topic};
pub use reassign::Reassignment;
pub use rules::MIN_INSYNC;
