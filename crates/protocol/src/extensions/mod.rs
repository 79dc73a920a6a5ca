//! Tidelog's additions to Kafka's protocol. They travel in tagged fields, which Kafka ignores.

pub mod activity;
pub mod authorizer;
pub mod backup;
pub mod copy_room;
pub mod disk_users;
pub mod group_lag;
pub mod group_reset;
pub mod growing_topics;
pub mod loss;
pub mod lost_records;
pub mod mirror;
pub mod node_report;
pub mod problem_facts;
pub mod problem_kinds;
pub mod registry;
pub mod remote_log;
mod tags;
