//! Queries the metadata quorum's members and their lag, with DescribeQuorum.

use kafka_protocol::messages::{
    DescribeQuorumRequest, DescribeQuorumResponse,
    describe_quorum_request::{PartitionData as AskedPartition, TopicData as AskedTopic},
    describe_quorum_response::{PartitionData, ReplicaState},
};
use serde::Serialize;
use tidelog_client::{Cluster, is_retriable_code, request_builders::topic_name};
use tidelog_types::ErrorCode;

use crate::command_error::{Exit, Failure};

/// Kafka's name of the metadata log, which has one partition.
const METADATA_TOPIC: &str = "__cluster_metadata";

/// The state of the metadata quorum, as its leader reports it.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Quorum {
    pub leader: i32,
    pub term: i32,
    pub high_watermark: i64,
    pub members: Vec<Member>,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct Member {
    pub node: i32,
    pub role: Role,
    /// The member's log end offset, or `None` if the leader has had no contact with it yet.
    pub log_end: Option<i64>,
    pub lag: Option<i64>,
    /// The time since the leader's last contact with the member, or `None` if the broker doesn't
    /// report it.
    #[serde(rename = "heard_ms_ago")]
    pub last_fetch_ms_ago: Option<i64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&str")]
pub enum Role {
    Leader,
    Voter,
    Observer,
}

impl From<Role> for &str {
    fn from(role: Role) -> Self {
        match role {
            Role::Leader => "leader",
            Role::Voter => "voter",
            Role::Observer => "observer",
        }
    }
}

impl Member {
    pub fn is_voter(&self) -> bool {
        self.role != Role::Observer
    }
}

pub async fn describe_quorum(cluster: &Cluster) -> Result<Quorum, Failure> {
    let version = cluster.version::<DescribeQuorumRequest>(0..=2).ok_or_else(|| {
        let what = format!("{} doesn't support DescribeQuorum", cluster.server);
        Failure::new(Exit::Failed, what)
            .tip("Apache Kafka supports DescribeQuorum since version 3.3")
    })?;
    let request = quorum_request();
    let deadline = cluster.retry.start();
    loop {
        let response = cluster.send(&request, version).await?;
        let (code, error_message) = first_error(&response);
        if code == 0 {
            return Quorum::read(&response).ok_or_else(|| no_leader(None).context(&cluster.server));
        }
        let error_message = error_message.as_deref();
        if ErrorCode::from_wire(code) == Some(ErrorCode::NotLeaderOrFollower) {
            // Don't retry: the broker has already waited for an election.
            return Err(no_leader(error_message).context(&cluster.server));
        }
        let failure =
            Failure::from_code(code, "cannot describe the metadata quorum", error_message);
        let failure = failure.context(&cluster.server);
        if !is_retriable_code(code) {
            return Err(failure);
        }
        deadline.backoff(failure).await?;
    }
}

pub(crate) fn quorum_request() -> DescribeQuorumRequest {
    let topic = AskedTopic::default()
        .with_topic_name(topic_name(METADATA_TOPIC))
        .with_partitions(vec![AskedPartition::default()]);
    DescribeQuorumRequest::default().with_topics(vec![topic])
}

/// Builds the error for a quorum without a leader. Only the leader knows the members' progress, so
/// the broker's own message is shown instead.
fn no_leader(error_message: Option<&str>) -> Failure {
    let what = error_message.unwrap_or("the broker knows no active controller");
    Failure::new(Exit::Unavailable, what).tip(
        "a majority of the voters must run and reach each other; /readyz and the log of each node \
         show the cause",
    )
}

fn partition(response: &DescribeQuorumResponse) -> Option<&PartitionData> {
    response.topics.first()?.partitions.first()
}

/// Returns the first error code in the response, with the broker's error message.
pub fn first_error(response: &DescribeQuorumResponse) -> (i16, Option<String>) {
    let error_message = |text: &Option<kafka_protocol::protocol::StrBytes>| {
        text.as_ref().map(|text| text.as_str().to_owned())
    };
    match partition(response) {
        Some(partition) if response.error_code == 0 => {
            (partition.error_code, error_message(&partition.error_message))
        }
        _ => (response.error_code, error_message(&response.error_message)),
    }
}

impl Quorum {
    pub fn read(response: &DescribeQuorumResponse) -> Option<Quorum> {
        let quorum = partition(response)?;
        let leader =
            quorum.current_voters.iter().find(|voter| voter.replica_id == quorum.leader_id)?;
        let member = |replica: &ReplicaState, is_voter: bool| {
            // Both timestamps come from the leader's clock.
            let (now, last_fetch) = (leader.last_fetch_timestamp, replica.last_fetch_timestamp);
            let log_end = Some(replica.log_end_offset).filter(|end| *end >= 0);
            Member {
                node: replica.replica_id.0,
                role: match (replica.replica_id == quorum.leader_id, is_voter) {
                    (_, false) => Role::Observer,
                    (true, true) => Role::Leader,
                    (false, true) => Role::Voter,
                },
                log_end,
                lag: log_end.map(|end| (leader.log_end_offset - end).max(0)),
                last_fetch_ms_ago: (now >= 0 && last_fetch >= 0).then(|| (now - last_fetch).max(0)),
            }
        };
        let voters = quorum.current_voters.iter().map(|voter| member(voter, true));
        let observers = quorum.observers.iter().map(|observer| member(observer, false));
        let mut members: Vec<Member> = voters.chain(observers).collect();
        members.sort_by_key(|member| (!member.is_voter(), member.node));
        Some(Quorum {
            leader: quorum.leader_id.0,
            term: quorum.leader_epoch,
            high_watermark: quorum.high_watermark,
            members,
        })
    }
}
