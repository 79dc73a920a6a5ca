//! `tidelog raft status` for a running cluster: the metadata quorum's members and their lag.

use std::time::Duration;

use kafka_protocol::messages::{
    DescribeQuorumRequest, DescribeQuorumResponse,
    describe_quorum_request::{PartitionData as AskedPartition, TopicData as AskedTopic},
    describe_quorum_response::{PartitionData, ReplicaState},
};
use serde_json::{Value, json};
use tidelog_client::{Cluster, is_retriable_code, request_builders::topic_name};
use tidelog_types::ErrorCode;

use crate::{
    cluster_connection::connect,
    command_error::{Exit, Failure},
    common_args::{BrokerArgs, Output},
    output::{self, Align, NONE, format_table},
};

/// Kafka's name of the metadata log, which has one partition.
const METADATA_TOPIC: &str = "__cluster_metadata";

/// The state of the metadata quorum, as its leader reports it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Quorum {
    pub leader: i32,
    term: i32,
    high_watermark: i64,
    pub members: Vec<Member>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Member {
    pub node: i32,
    pub is_voter: bool,
    /// The member's log end offset, or `None` if the leader has had no contact with it yet.
    log_end: Option<i64>,
    lag: Option<i64>,
    /// The time since the leader's last contact with the member, or `None` if the broker doesn't
    /// report it.
    pub last_fetch_ms_ago: Option<i64>,
}

pub(crate) async fn run(brokers: &BrokerArgs, output: Output) -> Result<(), Failure> {
    let quorum = describe_quorum(&connect(brokers).await?).await?;
    match output {
        Output::Json => output::json(&quorum.to_json()),
        Output::Table => output::text(&quorum.to_text()),
    }
}

pub(crate) async fn describe_quorum(cluster: &Cluster) -> Result<Quorum, Failure> {
    let version = cluster.version::<DescribeQuorumRequest>(0..=2).ok_or_else(|| {
        let what = format!("{} does not tell who keeps its metadata", cluster.server);
        Failure::new(Exit::Failed, what).tip("Apache Kafka does from version 3.3 on")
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
        let failure = Failure::from_code(code, "cannot tell who keeps the metadata", error_message);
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
    let what = error_message.unwrap_or("this broker finds no metadata leader");
    Failure::new(Exit::Unavailable, what).tip(
        "a majority of the voters must run and reach each other; /readyz and the log of each node \
         say what is in the way",
    )
}

fn partition(response: &DescribeQuorumResponse) -> Option<&PartitionData> {
    response.topics.first()?.partitions.first()
}

/// Returns the first error code in the response, with the broker's error message.
pub(crate) fn first_error(response: &DescribeQuorumResponse) -> (i16, Option<String>) {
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
        let member = |replica: &ReplicaState, is_voter| {
            // Both timestamps come from the leader's clock.
            let (now, last_fetch) = (leader.last_fetch_timestamp, replica.last_fetch_timestamp);
            let log_end = Some(replica.log_end_offset).filter(|end| *end >= 0);
            Member {
                node: replica.replica_id.0,
                is_voter,
                log_end,
                lag: log_end.map(|end| (leader.log_end_offset - end).max(0)),
                last_fetch_ms_ago: (now >= 0 && last_fetch >= 0).then(|| (now - last_fetch).max(0)),
            }
        };
        let voters = quorum.current_voters.iter().map(|voter| member(voter, true));
        let observers = quorum.observers.iter().map(|observer| member(observer, false));
        let mut members: Vec<Member> = voters.chain(observers).collect();
        members.sort_by_key(|member| (!member.is_voter, member.node));
        Some(Quorum {
            leader: quorum.leader_id.0,
            term: quorum.leader_epoch,
            high_watermark: quorum.high_watermark,
            members,
        })
    }

    fn role(&self, member: &Member) -> &'static str {
        match (member.node == self.leader, member.is_voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "observer",
        }
    }

    pub fn to_json(&self) -> Value {
        let member = |member: &Member| {
            json!({
                "node": member.node,
                "role": self.role(member),
                "log_end": member.log_end,
                "lag": member.lag,
                "heard_ms_ago": member.last_fetch_ms_ago,
            })
        };
        json!({
            "leader": self.leader,
            "term": self.term,
            "high_watermark": self.high_watermark,
            "members": self.members.iter().map(member).collect::<Vec<_>>(),
        })
    }

    fn to_text(&self) -> String {
        let columns = [
            ("node", Align::Right),
            ("role", Align::Left),
            ("log end", Align::Right),
            ("lag", Align::Right),
            ("last heard", Align::Left),
        ];
        let row = |member: &Member| {
            let last_fetch = member.last_fetch_ms_ago.and_then(|ms| u64::try_from(ms).ok());
            let last_fetch = last_fetch
                .map(|ms| format!("{} ago", humantime::format_duration(Duration::from_millis(ms))));
            let last_fetch = last_fetch.filter(|_| member.node != self.leader);
            let shown = |number: Option<i64>| number.map_or(NONE.to_owned(), |n| n.to_string());
            vec![
                member.node.to_string(),
                self.role(member).to_owned(),
                shown(member.log_end),
                shown(member.lag),
                last_fetch.unwrap_or_else(|| NONE.to_owned()),
            ]
        };
        let Quorum { leader, term, high_watermark, members } = self;
        format!(
            "leader          {leader}\n\
             term            {term}\n\
             high watermark  {high_watermark}\n\n{}",
            format_table(&columns, members.iter().map(row))
        )
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use bytes::BytesMut;
    use kafka_protocol::messages::{ApiKey, BrokerId, describe_quorum_response::TopicData};

    use super::*;
    use crate::scripted_broker::{ScriptedBroker, bind, encoded};

    fn replica(node: i32, log_end: i64, heard_at: i64) -> ReplicaState {
        ReplicaState::default()
            .with_replica_id(BrokerId(node))
            .with_log_end_offset(log_end)
            .with_last_fetch_timestamp(heard_at)
    }

    fn quorum_response(
        voters: Vec<ReplicaState>,
        observers: Vec<ReplicaState>,
    ) -> DescribeQuorumResponse {
        let partition = PartitionData::default()
            .with_leader_id(BrokerId(2))
            .with_leader_epoch(7)
            .with_high_watermark(120)
            .with_current_voters(voters)
            .with_observers(observers);
        let topic = TopicData::default().with_partitions(vec![partition]);
        DescribeQuorumResponse::default().with_topics(vec![topic])
    }

    #[test]
    fn each_member_is_shown_with_its_lag_and_last_fetch_time() {
        let voters = vec![replica(3, 100, 8_950), replica(1, 120, 9_990), replica(2, 120, 10_000)];
        let found =
            Quorum::read(&quorum_response(voters, vec![replica(4, -1, -1)])).expect("a leader");
        let expected = "leader          2\nterm            7\nhigh watermark  120\n\n\
                        NODE  ROLE      LOG END  LAG  LAST HEARD\n\
                        \x20  1  voter         120    0  10ms ago\n\
                        \x20  2  leader        120    0  -\n\
                        \x20  3  voter         100   20  1s 50ms ago\n\
                        \x20  4  observer        -    -  -\n";
        assert_eq!(found.to_text(), expected);
        let json = found.to_json();
        let member = json!({
            "node": 3, "role": "voter", "log_end": 100, "lag": 20, "heard_ms_ago": 1050,
        });
        assert_eq!((&json["leader"], &json["members"][2]), (&json!(2), &member));
    }

    #[test]
    fn a_response_without_the_leader_yields_no_quorum() {
        assert_eq!(Quorum::read(&quorum_response(vec![replica(1, 5, -1)], Vec::new())), None);
        assert_eq!(first_error(&DescribeQuorumResponse::default().with_error_code(6)).0, 6);
    }

    #[tokio::test]
    async fn a_no_leader_error_is_not_retried_and_shows_the_brokers_message() {
        let message = "the metadata has no leader in term 7";
        let response = DescribeQuorumResponse::default()
            .with_error_code(ErrorCode::NotLeaderOrFollower.code())
            .with_error_message(Some(message.into()));
        let mut bytes = BytesMut::from(&[0][..]); // the header has no tagged fields
        bytes.extend(encoded(&response, 2).expect("encoded"));
        let (listener, port) = bind().await;
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&requests);
        let script = move |key| {
            counter.fetch_add(1, Ordering::Relaxed);
            Some(bytes.clone()).filter(|_| key == ApiKey::DescribeQuorum)
        };
        let _broker = ScriptedBroker::start(listener, Arc::new(script));
        let bootstrap_servers = vec![format!("127.0.0.1:{port}")];
        let args = BrokerArgs {
            bootstrap_servers,
            command_config: None,
            timeout: Duration::from_secs(60),
        };
        let cluster = connect(&args).await.expect("a broker");
        let failure = describe_quorum(&cluster).await.expect_err("there is no leader");
        assert!(failure.to_string().contains(message), "{failure}");
        assert_eq!(requests.load(Ordering::Relaxed), 1);
    }
}
