//! `tidelog raft status` of a running cluster: who keeps its metadata, and how far each has come.

use std::time::Duration;

use kafka_protocol::messages::{
    DescribeQuorumRequest, DescribeQuorumResponse,
    describe_quorum_request::{PartitionData as AskedPartition, TopicData as AskedTopic},
    describe_quorum_response::{PartitionData, ReplicaState},
};
use serde_json::{Value, json};
use tidelog_client::{is_passing, requests::topic_name};
use tidelog_types::ErrorCode;

use crate::{
    args::{BrokerArgs, Output},
    cluster::connect,
    failure::{Exit, Failure},
    output::{self, Align, NONE, format_table},
};

/// Kafka's name of the metadata log, which has one partition.
const METADATA_TOPIC: &str = "__cluster_metadata";

/// The metadata group, as its leader tells of it.
#[derive(Debug, PartialEq, Eq)]
struct Quorum {
    leader: i32,
    term: i32,
    high_watermark: i64,
    members: Vec<Member>,
}

#[derive(Debug, PartialEq, Eq)]
struct Member {
    node: i32,
    is_voter: bool,
    /// `None` where the leader hasn't heard of it yet.
    log_end: Option<i64>,
    lag: Option<i64>,
    /// When the leader last heard of it; `None` where the broker doesn't tell.
    heard_ms_ago: Option<i64>,
}

pub(crate) async fn run(brokers: &BrokerArgs, output: Output) -> Result<(), Failure> {
    let quorum = ask(brokers).await?;
    match output {
        Output::Json => output::json(&quorum.to_json()),
        Output::Table => output::text(&quorum.to_text()),
    }
}

async fn ask(brokers: &BrokerArgs) -> Result<Quorum, Failure> {
    let cluster = connect(brokers).await?;
    let version = cluster.version::<DescribeQuorumRequest>(0..=2).ok_or_else(|| {
        let what = format!("{} does not tell who keeps its metadata", cluster.server);
        Failure::new(Exit::Failed, what).tip("Apache Kafka does from version 3.3 on")
    })?;
    let topic = AskedTopic::default()
        .with_topic_name(topic_name(METADATA_TOPIC))
        .with_partitions(vec![AskedPartition::default()]);
    let request = DescribeQuorumRequest::default().with_topics(vec![topic]);
    let patience = cluster.retry.start();
    loop {
        let answer = cluster.ask(&request, version).await?;
        let (code, words) = refusal(&answer);
        if code == 0 {
            return Quorum::read(&answer).ok_or_else(|| no_leader(None).at(&cluster.server));
        }
        let words = words.as_deref();
        if ErrorCode::from_wire(code) == Some(ErrorCode::NotLeaderOrFollower) {
            // It has waited for an election already.
            return Err(no_leader(words).at(&cluster.server));
        }
        let failure = Failure::of_code(code, "cannot tell who keeps the metadata", words);
        let failure = failure.at(&cluster.server);
        if !is_passing(code) {
            return Err(failure);
        }
        patience.backoff(failure).await?;
    }
}

/// Only the leader knows how far the others are. The broker says what it knows itself.
fn no_leader(words: Option<&str>) -> Failure {
    let what = words.unwrap_or("this broker finds no metadata leader");
    Failure::new(Exit::NoAnswer, what).tip(
        "a majority of the voters must run and reach each other; /readyz and the log of each node \
         say what is in the way",
    )
}

fn partition(answer: &DescribeQuorumResponse) -> Option<&PartitionData> {
    answer.topics.first()?.partitions.first()
}

/// The first error code, with the broker's own words.
fn refusal(answer: &DescribeQuorumResponse) -> (i16, Option<String>) {
    let words = |text: &Option<kafka_protocol::protocol::StrBytes>| {
        text.as_ref().map(|text| text.as_str().to_owned())
    };
    match partition(answer) {
        Some(partition) if answer.error_code == 0 => {
            (partition.error_code, words(&partition.error_message))
        }
        _ => (answer.error_code, words(&answer.error_message)),
    }
}

impl Quorum {
    fn read(answer: &DescribeQuorumResponse) -> Option<Quorum> {
        let found = partition(answer)?;
        let leader =
            found.current_voters.iter().find(|voter| voter.replica_id == found.leader_id)?;
        let member = |replica: &ReplicaState, is_voter| {
            // By the leader's own clock.
            let (now, heard) = (leader.last_fetch_timestamp, replica.last_fetch_timestamp);
            let log_end = Some(replica.log_end_offset).filter(|end| *end >= 0);
            Member {
                node: replica.replica_id.0,
                is_voter,
                log_end,
                lag: log_end.map(|end| (leader.log_end_offset - end).max(0)),
                heard_ms_ago: (now >= 0 && heard >= 0).then(|| (now - heard).max(0)),
            }
        };
        let voters = found.current_voters.iter().map(|voter| member(voter, true));
        let observers = found.observers.iter().map(|observer| member(observer, false));
        let mut members: Vec<Member> = voters.chain(observers).collect();
        members.sort_by_key(|member| (!member.is_voter, member.node));
        Some(Quorum {
            leader: found.leader_id.0,
            term: found.leader_epoch,
            high_watermark: found.high_watermark,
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

    fn to_json(&self) -> Value {
        let member = |member: &Member| {
            json!({
                "node": member.node,
                "role": self.role(member),
                "log_end": member.log_end,
                "lag": member.lag,
                "heard_ms_ago": member.heard_ms_ago,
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
            let heard = member.heard_ms_ago.and_then(|ms| u64::try_from(ms).ok());
            let heard = heard
                .map(|ms| format!("{} ago", humantime::format_duration(Duration::from_millis(ms))));
            let heard = heard.filter(|_| member.node != self.leader);
            let shown = |number: Option<i64>| number.map_or(NONE.to_owned(), |n| n.to_string());
            vec![
                member.node.to_string(),
                self.role(member).to_owned(),
                shown(member.log_end),
                shown(member.lag),
                heard.unwrap_or_else(|| NONE.to_owned()),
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
    use crate::scripted::{Scripted, bind, encoded};

    fn replica(node: i32, log_end: i64, heard_at: i64) -> ReplicaState {
        ReplicaState::default()
            .with_replica_id(BrokerId(node))
            .with_log_end_offset(log_end)
            .with_last_fetch_timestamp(heard_at)
    }

    fn answer(voters: Vec<ReplicaState>, observers: Vec<ReplicaState>) -> DescribeQuorumResponse {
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
    fn each_member_is_shown_with_its_lag_and_when_it_was_heard() {
        let voters = vec![replica(3, 100, 8_950), replica(1, 120, 9_990), replica(2, 120, 10_000)];
        let found = Quorum::read(&answer(voters, vec![replica(4, -1, -1)])).expect("a leader");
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
    fn an_answer_without_its_leader_is_none() {
        assert_eq!(Quorum::read(&answer(vec![replica(1, 5, -1)], Vec::new())), None);
        assert_eq!(refusal(&DescribeQuorumResponse::default().with_error_code(6)).0, 6);
    }

    #[tokio::test]
    async fn a_broker_that_finds_no_leader_is_asked_once_and_says_what_it_knows() {
        let knows = "the metadata has no leader in term 7";
        let refused = DescribeQuorumResponse::default()
            .with_error_code(ErrorCode::NotLeaderOrFollower.code())
            .with_error_message(Some(knows.into()));
        let mut told = BytesMut::from(&[0][..]); // the header has no tagged fields
        told.extend(encoded(&refused, 2).expect("encoded"));
        let (listener, port) = bind().await;
        let asked = Arc::new(AtomicUsize::new(0));
        let asks = Arc::clone(&asked);
        let script = move |key| {
            asks.fetch_add(1, Ordering::Relaxed);
            Some(told.clone()).filter(|_| key == ApiKey::DescribeQuorum)
        };
        let _broker = Scripted::start(listener, Arc::new(script));
        let bootstrap_servers = vec![format!("127.0.0.1:{port}")];
        let args = BrokerArgs { bootstrap_servers, timeout: Duration::from_secs(60) };
        let failure = ask(&args).await.expect_err("there is no leader");
        assert!(failure.to_string().contains(knows), "{failure}");
        assert_eq!(asked.load(Ordering::Relaxed), 1);
    }
}
