//! The controller, which turns requests into metadata records, and the immutable image built from
//! those records.
//!
//! Architecture invariant: pure. No clock, disk, socket, thread, task or randomness; random ids are
//! arguments. The record log is not here either: the owner of the Raft group stores it.
//! - Planning changes no state. Only replaying a record does, with the same result on every node,
//!   after every restart and from every snapshot.
//! - Leader epochs never decrease for one topic id. Broker epochs and producer ids are never
//!   assigned twice.
//! - A plan's records form one atomic Raft entry. A plan that is too large for one entry is split
//!   so that each part leaves the metadata valid.
//! - Images share unchanged data, so an old image is cheap to keep and reading takes no lock.
//!
//! # Where to look
//!
//! * What a planned election waits for: `control/replication/handover.rs`.
//! * When a preferred leader returns: `broker_stability.rs` and
//!   `control/replication/elect_leaders.rs`.
//! * When a node with a slow disk leaves the ISRs: `slow_disks.rs`.
//! * The size limits of a cluster: `control/limits.rs`.
//! * The removal of a node: `control/decommission.rs`.
//! * The topic policy: `control/topic_policy.rs` applies the rules of `tidelog_types`.
//! * Who may change a remote log: `control/tiered_storage.rs`.
//! * Mirrored and restored topics: `broker_defaults.rs` chooses their settings, and
//!   `image/sparing.rs` the records that retention spares. `LeftOut` in `image/backup.rs` has what
//!   a restore leaves out.
//! * The bound of schema ids: `schema_ids.rs`.
//! * Feature levels, and what stored metadata needs before it is used: `upgrade.rs`.

pub mod auto_balance;
pub mod broker_connectivity;
pub mod broker_defaults;
pub mod broker_sessions;
pub mod broker_stability;
pub mod control;
pub mod controller;
pub mod delta;
pub mod error;
pub mod image;
pub mod losses;
pub mod record;
pub mod replica_placement;
mod reserved_configs;
mod schema_ids;
pub mod slow_disks;
pub mod snapshot;
pub mod upgrade;

#[cfg(test)]
mod test_controller;

pub use auto_balance::{AutoBalanceSettings, AutoBalancer, DiskUsage, MovePlan, PlanningJob};
pub use broker_connectivity::Reachability;
pub use broker_sessions::{BrokerSessions, Death, LeaseLimit};
pub use broker_stability::BrokerStability;
pub use control::{
    broker_registration::RegisterBrokerRequest,
    client_quotas::AlterClientQuota,
    configs::{AlterConfigs, Alteration, BrokerSetting, ConfigOperation},
    decommission::Decommissions,
    features::{FeatureUpdate, UpgradeType},
    limits::ClusterLimits,
    producer_ids::ProducerIdBlock,
    reassignment_throttle::ThrottleExpiry,
    replication::{
        BEST_LOG_TIMEOUT, BestLogElected, BestLogElections, CreatePartitions,
        CreatePartitionsResult, CreateTopic, CreateTopicResult, CreatedTopic, DamagedReplicas,
        DeleteTopicResult, DeletedTopic, Election, ElectionReason, Handover, Handovers,
        LeaderChange, LeaderIsolation, MIN_INSYNC, MinInsync, MoveScope, PlanTiming,
        REPLICATION_FACTOR, Reassignment, ReplicaAssignment, TopicReference, TopicToRestore,
        is_internal_topic,
    },
    scram_credentials::{AlterScramCredential, ScramChange, ScramResults},
};
pub use controller::{Controller, ControllerConfig, ControllerResult};
pub use delta::{MetadataDelta, TopicDelta};
pub use error::{ControllerError, DecodeError};
pub use image::{
    MetadataImage, QuorumMember, RemoteImage, StoreState,
    sole_voter_recovery::{EPOCH_JUMP, PRODUCER_ID_JUMP},
};
pub use record::{
    MetadataRecord, ProcessRole, decode_records, decode_registration, encode_records,
    encode_registration, split_records,
};
pub use slow_disks::SlowDisks;
