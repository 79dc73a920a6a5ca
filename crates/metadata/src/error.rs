//! The errors for rejected controller requests and for metadata that can't be decoded.

use tidelog_types::{BrokerId, ErrorCode, TopicId};

/// The reason why the controller rejects a request. The message is sent to the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ControllerError {
    /// The request is invalid or inconsistent.
    #[error("{0}")]
    InvalidRequest(String),
    /// A new node would exceed `cluster.nodes.max`.
    #[error("{0}")]
    TooManyNodes(String),
    /// The topic name is invalid, or collides with an existing one.
    #[error("{0}")]
    InvalidTopicName(String),
    /// A topic with this name already exists.
    #[error("Topic '{name}' already exists.")]
    TopicAlreadyExists {
        /// The topic name.
        name: String,
    },
    /// The number of partitions is invalid.
    #[error("{0}")]
    InvalidPartitions(String),
    /// The replication factor cannot be met.
    #[error("{0}")]
    InvalidReplicationFactor(String),
    /// The manual replica assignment is invalid.
    #[error("{0}")]
    InvalidReplicaAssignment(String),
    /// A config is unknown, has an invalid value, or is not supported yet.
    #[error("{0}")]
    InvalidConfig(String),
    /// The request exceeds a limit on one request or on the cluster, or violates `topic.policy`.
    #[error("{0}")]
    PolicyViolation(String),
    /// No topic has this name.
    #[error("This server does not host this topic-partition.")]
    UnknownTopic {
        /// The topic name.
        name: String,
    },
    /// No topic has this id.
    #[error("This server does not host this topic ID.")]
    UnknownTopicId {
        /// The topic id.
        topic_id: TopicId,
    },
    /// The broker belongs to another cluster.
    #[error("{0}")]
    InconsistentClusterId(String),
    /// A live broker already has this broker id.
    #[error("{0}")]
    DuplicateRegistration(String),
    /// A live broker already advertises this address.
    #[error("{0}")]
    AddressTaken(String),
    /// The directory id in the request is not one of the broker's.
    #[error("{0}")]
    VoterNotFound(String),
    /// The broker doesn't support a finalized feature level.
    #[error("{0}")]
    UnsupportedFeature(String),
    /// The requested feature level is not allowed.
    #[error("{0}")]
    InvalidUpdateVersion(String),
    /// The broker is not registered.
    #[error("Broker {broker_id} is not registered.")]
    UnknownBroker {
        /// The broker.
        broker_id: BrokerId,
    },
    /// The data directory belongs to a broker that was decommissioned.
    #[error(
        "node.id {broker_id} was removed from the cluster, so its data directory can't be used \
         again. Stop this node for good, or start it with an empty directory to add it as a new \
         node."
    )]
    Decommissioned {
        /// The broker.
        broker_id: BrokerId,
    },
    /// The request's broker epoch is stale, because the broker has registered again.
    #[error("The broker epoch of broker {broker_id} is stale.")]
    StaleBrokerEpoch {
        /// The broker.
        broker_id: BrokerId,
    },
    /// The cluster has no id yet: its first node has not written the first records.
    #[error("The cluster is not set up yet.")]
    NotBootstrapped,
    /// No election is needed, because the partition already has a suitable leader.
    #[error("The partition needs no leader election.")]
    ElectionNotNeeded,
    /// The partition's first replica can't lead yet.
    #[error("The preferred replica of the partition is not in sync, or is still replaying it.")]
    PreferredLeaderNotAvailable,
    /// The partition has no reassignment in progress.
    #[error("No partition reassignment is in progress.")]
    NoReassignment,
    /// Every broker that the partition is assigned to is fenced.
    #[error("No replica of the partition is alive.")]
    NoReplicaAlive,
    /// The request's SCRAM mechanism code is unknown.
    #[error("Unknown SCRAM mechanism")]
    UnknownScramMechanism,
    /// The user's name or new credential is invalid.
    #[error("{0}")]
    UnacceptableCredential(&'static str),
    /// The credential to delete doesn't exist.
    #[error("The user has no credential for this mechanism.")]
    UnknownCredential,
    /// A request names one user more than once.
    #[error("A request can change only one credential of each user.")]
    CredentialAlteredTwice,
    /// An import would overwrite a user.
    #[error("The user exists with other credentials.")]
    DifferentUserExists,
    /// The producer id space is exhausted.
    #[error("Producer ids are exhausted.")]
    ProducerIdsExhausted,
}

impl ControllerError {
    /// Returns the Kafka error code to send to the client.
    #[must_use]
    pub fn error_code(&self) -> ErrorCode {
        match self {
            ControllerError::InvalidRequest(_) | ControllerError::TooManyNodes(_) => {
                ErrorCode::InvalidRequest
            }
            ControllerError::InvalidTopicName(_) => ErrorCode::InvalidTopicException,
            ControllerError::TopicAlreadyExists { .. } => ErrorCode::TopicAlreadyExists,
            ControllerError::InvalidPartitions(_) => ErrorCode::InvalidPartitions,
            ControllerError::InvalidReplicationFactor(_) => ErrorCode::InvalidReplicationFactor,
            ControllerError::InvalidReplicaAssignment(_) => ErrorCode::InvalidReplicaAssignment,
            ControllerError::InvalidConfig(_) => ErrorCode::InvalidConfig,
            ControllerError::PolicyViolation(_) => ErrorCode::PolicyViolation,
            ControllerError::UnknownTopic { .. } => ErrorCode::UnknownTopicOrPartition,
            ControllerError::UnknownTopicId { .. } => ErrorCode::UnknownTopicId,
            ControllerError::InconsistentClusterId(_) => ErrorCode::InconsistentClusterId,
            ControllerError::DuplicateRegistration(_) => ErrorCode::DuplicateBrokerRegistration,
            ControllerError::AddressTaken(_) => ErrorCode::InvalidRegistration,
            ControllerError::VoterNotFound(_) => ErrorCode::VoterNotFound,
            ControllerError::UnsupportedFeature(_) => ErrorCode::UnsupportedVersion,
            ControllerError::InvalidUpdateVersion(_) => ErrorCode::InvalidUpdateVersion,
            ControllerError::UnknownBroker { .. } | ControllerError::Decommissioned { .. } => {
                ErrorCode::BrokerIdNotRegistered
            }
            ControllerError::StaleBrokerEpoch { .. } => ErrorCode::StaleBrokerEpoch,
            ControllerError::ElectionNotNeeded => ErrorCode::ElectionNotNeeded,
            ControllerError::PreferredLeaderNotAvailable => ErrorCode::PreferredLeaderNotAvailable,
            ControllerError::NoReassignment => ErrorCode::NoReassignmentInProgress,
            ControllerError::NoReplicaAlive => ErrorCode::EligibleLeadersNotAvailable,
            ControllerError::NotBootstrapped => ErrorCode::NotController,
            ControllerError::UnknownScramMechanism => ErrorCode::UnsupportedSaslMechanism,
            ControllerError::UnacceptableCredential(_) => ErrorCode::UnacceptableCredential,
            ControllerError::UnknownCredential => ErrorCode::ResourceNotFound,
            ControllerError::CredentialAlteredTwice | ControllerError::DifferentUserExists => {
                ErrorCode::DuplicateResource
            }
            ControllerError::ProducerIdsExhausted => ErrorCode::UnknownServerError,
        }
    }
}

/// The reason why metadata bytes can't be decoded. Records must never be skipped, so the node has
/// to stop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The records were written by a later release.
    #[error("metadata records have version {found}; this release reads versions up to {newest}")]
    UnknownVersion {
        /// The version in the encoded data.
        found: u32,
        /// The newest version that this release can read.
        newest: u32,
    },
    /// A later release wrote a field, or a kind of record, that this one does not know.
    #[error("{message} has field {field}, which this release does not know")]
    UnknownField {
        /// The protobuf message.
        message: &'static str,
        /// The field's number.
        field: u32,
    },
    /// A field has an invalid value.
    #[error("invalid metadata field: {message}.{field} is {found}")]
    InvalidField {
        /// The protobuf message.
        message: &'static str,
        /// The field.
        field: &'static str,
        /// The invalid value.
        found: String,
    },
    /// The bytes are not a valid protobuf message of the expected type.
    #[error("malformed metadata: {0}")]
    Malformed(String),
    /// The bytes are not a metadata snapshot.
    #[error("not a metadata snapshot: {0}")]
    NotASnapshot(&'static str),
    /// The snapshot is corrupt: its CRC does not match.
    #[error(
        "the metadata snapshot is corrupt: stored CRC {found:#010x}, computed CRC {computed:#010x}"
    )]
    WrongChecksum {
        /// The CRC stored in the snapshot.
        found: u32,
        /// The CRC computed from the bytes read.
        computed: u32,
    },
}
