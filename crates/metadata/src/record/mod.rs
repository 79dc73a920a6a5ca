//! The facts that a cluster's metadata consists of. Once replayed, a record is true for ever.

mod codec;
mod cut;
mod decode;
mod encode;
mod proto;
mod registration;
#[cfg(test)]
mod tests;

use std::fmt;

use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, PartitionEpoch, ProducerId, TopicId, Uuid,
};

pub use codec::{RECORD_VERSION, decode_records, encode_records};
pub(crate) use codec::{SnapshotBody, decode_snapshot_body, encode_snapshot_body};
pub use cut::cut_records;
pub use registration::{decode_registration, encode_registration};

/// One change of the cluster's metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MetadataRecord {
    /// A feature has this level from now on; 0 takes it away.
    FeatureLevel {
        /// Which feature.
        name: String,
        /// Its finalized level.
        level: i16,
    },
    /// The cluster has this id for ever.
    Cluster {
        /// Random, made by the first node.
        cluster_id: Uuid,
    },
    /// A broker process presented itself.
    RegisterBroker(RegisterBroker),
    /// A broker is gone for good.
    UnregisterBroker {
        /// Which broker.
        broker_id: BrokerId,
        /// The registration that ends.
        broker_epoch: BrokerEpoch,
    },
    /// A broker's standing changed within its registration.
    BrokerChange {
        /// Which broker.
        broker_id: BrokerId,
        /// Its registration.
        broker_epoch: BrokerEpoch,
        /// Whether it may lead and be in sync.
        fenced: Option<bool>,
        /// Whether it is about to stop.
        in_controlled_shutdown: Option<bool>,
    },
    /// A topic exists.
    Topic {
        /// Its name, which a later topic may have again.
        name: String,
        /// Its identity, which no other topic ever has.
        topic_id: TopicId,
    },
    /// A partition exists. Those of a topic come in order, from 0.
    Partition {
        /// The topic.
        topic_id: TopicId,
        /// The partition's number.
        partition: i32,
        /// Its first state.
        registration: PartitionRegistration,
    },
    /// A partition's state changed.
    PartitionChange(PartitionChange),
    /// A topic, its partitions and its settings are gone.
    RemoveTopic {
        /// The topic.
        topic_id: TopicId,
    },
    /// A resource's setting was set, or removed.
    Config {
        /// Whose setting.
        resource: ConfigResource,
        /// Which setting.
        key: String,
        /// Its value from now on.
        value: Option<String>,
    },
    /// Producer ids below this one are given out.
    ProducerIds {
        /// Who got the last block.
        broker_id: BrokerId,
        /// In which registration.
        broker_epoch: BrokerEpoch,
        /// The least id never given out.
        next_producer_id: ProducerId,
    },
    /// The cluster was formed with these defaults. From level 3 on.
    ClusterDefaults(ClusterDefaults),
    /// Whether a topic still has to grow to the cluster's default replication factor, because too
    /// few brokers were registered when it was created. From level 3 on.
    GrowTopic {
        /// The topic.
        topic_id: TopicId,
        /// Whether replicas still have to be added.
        is_pending: bool,
    },
    /// Whether a broker's node may vote in the metadata's Raft group. From level 2 on.
    VoterRule {
        /// Which broker.
        broker_id: BrokerId,
        /// Whether it may.
        may_vote: bool,
    },
    /// All nodes measure Raft's time-outs in ticks of this length. From level 2 on.
    TickLength {
        /// The length.
        tick_ms: u32,
    },
}

impl MetadataRecord {
    /// The least level of `tidelog.metadata.version` at which this record may be written.
    #[must_use]
    pub fn level(&self) -> i16 {
        match self {
            MetadataRecord::RegisterBroker(broker) => match broker.raft_id {
                Some(_) => 2,
                None => 1,
            },
            MetadataRecord::ClusterDefaults(_) | MetadataRecord::GrowTopic { .. } => 3,
            MetadataRecord::VoterRule { .. } | MetadataRecord::TickLength { .. } => 2,
            MetadataRecord::FeatureLevel { .. }
            | MetadataRecord::Cluster { .. }
            | MetadataRecord::UnregisterBroker { .. }
            | MetadataRecord::BrokerChange { .. }
            | MetadataRecord::Topic { .. }
            | MetadataRecord::Partition { .. }
            | MetadataRecord::PartitionChange(_)
            | MetadataRecord::RemoveTopic { .. }
            | MetadataRecord::Config { .. }
            | MetadataRecord::ProducerIds { .. } => 1,
        }
    }
}

/// The replication defaults of a cluster. Every explicit setting overrides them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterDefaults {
    /// The default of `default.replication.factor`.
    pub replication_factor: u32,
    /// The default of `min.insync.replicas` for partitions with at least that many replicas.
    pub min_insync_replicas: u32,
}

/// What a broker said of itself when it registered (KIP-631).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisterBroker {
    /// Which broker.
    pub broker_id: BrokerId,
    /// Identifies this registration.
    pub broker_epoch: BrokerEpoch,
    /// Random, made by the process when it started.
    pub incarnation_id: Uuid,
    /// Where clients and brokers reach it.
    pub endpoints: Vec<Endpoint>,
    /// Where it stands, for placement.
    pub rack: Option<String>,
    /// Whether it may not lead or be in sync yet.
    pub fenced: bool,
    /// Whether it is about to stop.
    pub in_controlled_shutdown: bool,
    /// Its data directories.
    pub directories: Vec<Uuid>,
    /// The feature levels that it can work with.
    pub features: Vec<SupportedFeature>,
    /// Its directory's id in the metadata's Raft group. Absent before level 2.
    pub raft_id: Option<u64>,
    /// The Raft id of the directory that this broker had before, if that one is lost.
    pub replaced_raft_id: Option<u64>,
}

impl RegisterBroker {
    /// Where those reach it that came by this listener.
    #[must_use]
    pub fn endpoint(&self, listener: &str) -> Option<&Endpoint> {
        self.endpoints.iter().find(|endpoint| endpoint.listener == listener)
    }
}

/// One address of a broker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// The listener's name, for example `PLAINTEXT`.
    pub listener: String,
    /// Host name or address as others should use it.
    pub host: String,
    /// Port.
    pub port: u16,
    /// How to talk there.
    pub security_protocol: SecurityProtocol,
}

/// How a listener is secured, with Kafka's numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(i16)]
#[allow(missing_docs, reason = "the names are Kafka's own")]
pub enum SecurityProtocol {
    Plaintext = 0,
    Ssl = 1,
    SaslPlaintext = 2,
    SaslSsl = 3,
}

impl SecurityProtocol {
    /// Every protocol, by number.
    pub const ALL: [SecurityProtocol; 4] = [
        SecurityProtocol::Plaintext,
        SecurityProtocol::Ssl,
        SecurityProtocol::SaslPlaintext,
        SecurityProtocol::SaslSsl,
    ];

    /// The protocol with Kafka's number; `None` for a number that names none.
    #[must_use]
    pub fn from_number(number: i32) -> Option<SecurityProtocol> {
        match number {
            0 => Some(SecurityProtocol::Plaintext),
            1 => Some(SecurityProtocol::Ssl),
            2 => Some(SecurityProtocol::SaslPlaintext),
            3 => Some(SecurityProtocol::SaslSsl),
            _ => None,
        }
    }

    /// The protocol that Kafka's settings call so, in capitals or not.
    #[must_use]
    pub fn from_name(name: &str) -> Option<SecurityProtocol> {
        SecurityProtocol::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name))
    }

    /// What Kafka's settings call it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            SecurityProtocol::Plaintext => "PLAINTEXT",
            SecurityProtocol::Ssl => "SSL",
            SecurityProtocol::SaslPlaintext => "SASL_PLAINTEXT",
            SecurityProtocol::SaslSsl => "SASL_SSL",
        }
    }
}

/// The levels of a feature that a broker can work with.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SupportedFeature {
    /// Which feature.
    pub name: String,
    /// The least level.
    pub min_level: i16,
    /// The greatest level.
    pub max_level: i16,
}

/// A partition's whole state, as the controller knows it. There are no offsets in metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionRegistration {
    /// Assigned brokers, the preferred leader first.
    pub replicas: Vec<BrokerId>,
    /// In-sync replicas.
    pub isr: Vec<BrokerId>,
    /// Who leads, if anybody.
    pub leader: Option<BrokerId>,
    /// Raised at each change of the leader and each registration of its broker.
    pub leader_epoch: LeaderEpoch,
    /// Raised at each change of this state.
    pub partition_epoch: PartitionEpoch,
    /// Eligible leader replicas: not in sync, but complete (KIP-966).
    pub elr: Vec<BrokerId>,
    /// Replicas that may hold acknowledged records which the complete ones lack (KIP-966). After an
    /// election with loss, each replica stays here until it rejoins the ISR.
    pub last_known_elr: Vec<BrokerId>,
    /// Replicas that a reassignment adds.
    pub adding_replicas: Vec<BrokerId>,
    /// Replicas that a reassignment removes.
    pub removing_replicas: Vec<BrokerId>,
    /// Whether the next leader is elected by comparing logs.
    pub leader_recovery_state: LeaderRecoveryState,
    /// The data directory of each replica, or nothing while that is not told.
    pub directories: Vec<Uuid>,
}

/// How the next leader of a partition without one is elected. The names are those of KIP-704.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(i8)]
pub enum LeaderRecoveryState {
    /// From the complete replicas.
    #[default]
    Recovered = 0,
    /// By the best log.
    Recovering = 1,
}

/// What changed of a partition; `None` means that it stayed.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are PartitionRegistration's")]
pub struct PartitionChange {
    pub topic_id: TopicId,
    pub partition: i32,
    pub partition_epoch: PartitionEpoch,
    pub leader_epoch: Option<LeaderEpoch>,
    pub leader: Option<Option<BrokerId>>,
    pub replicas: Option<Vec<BrokerId>>,
    pub isr: Option<Vec<BrokerId>>,
    pub elr: Option<Vec<BrokerId>>,
    pub last_known_elr: Option<Vec<BrokerId>>,
    pub adding_replicas: Option<Vec<BrokerId>>,
    pub removing_replicas: Option<Vec<BrokerId>>,
    pub leader_recovery_state: Option<LeaderRecoveryState>,
    pub directories: Option<Vec<Uuid>>,
}

impl PartitionChange {
    /// A change that changes nothing yet but the partition epoch.
    #[must_use]
    pub fn new(topic_id: TopicId, partition: i32, partition_epoch: PartitionEpoch) -> Self {
        PartitionChange {
            topic_id,
            partition,
            partition_epoch,
            leader_epoch: None,
            leader: None,
            replicas: None,
            isr: None,
            elr: None,
            last_known_elr: None,
            adding_replicas: None,
            removing_replicas: None,
            leader_recovery_state: None,
            directories: None,
        }
    }
}

/// Whose setting it is.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigResource {
    /// A topic, by name as in Kafka: its settings go when it goes.
    Topic(String),
    /// A broker, or all of them.
    Broker(Option<BrokerId>),
}

impl fmt::Display for ConfigResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfigResource::Topic(name) => write!(f, "topic {name}"),
            ConfigResource::Broker(Some(id)) => write!(f, "broker {id}"),
            ConfigResource::Broker(None) => write!(f, "all brokers"),
        }
    }
}
