//! `tidelog raft status` for a running cluster: the metadata quorum's members and their lag.

use std::time::Duration;

use tidelog_admin::{
    command_error::Failure,
    quorum::{Member, Quorum, describe_quorum},
    text::NONE,
};

use crate::{
    cluster_connection::connect,
    common_args::{BrokerArgs, Output},
    output::{self, Align, format_table},
};

pub(crate) async fn run(brokers: &BrokerArgs, output: Output) -> Result<(), Failure> {
    let quorum = describe_quorum(&connect(brokers).await?).await?;
    match output {
        Output::Json => output::json(&quorum),
        Output::Table => output::text(&to_text(&quorum)),
    }
}

fn to_text(quorum: &Quorum) -> String {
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
        let last_fetch = last_fetch.filter(|_| member.node != quorum.leader);
        let shown = |number: Option<i64>| number.map_or(NONE.to_owned(), |n| n.to_string());
        vec![
            member.node.to_string(),
            <&str>::from(member.role).to_owned(),
            shown(member.log_end),
            shown(member.lag),
            last_fetch.unwrap_or_else(|| NONE.to_owned()),
        ]
    };
    let Quorum { leader, term, high_watermark, members } = quorum;
    format!(
        "leader          {leader}\n\
         term            {term}\n\
         high watermark  {high_watermark}\n\n{}",
        format_table(&columns, members.iter().map(row))
    )
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use bytes::BytesMut;
    use kafka_protocol::messages::{
        ApiKey, BrokerId, DescribeQuorumResponse,
        describe_quorum_response::{PartitionData, ReplicaState, TopicData},
    };
    use serde_json::json;
    use tidelog_admin::{
        quorum::first_error,
        scripted_broker::{ScriptedBroker, bind, encoded},
    };
    use tidelog_types::ErrorCode;

    use super::*;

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
        assert_eq!(to_text(&found), expected);
        let json = json!(found);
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
