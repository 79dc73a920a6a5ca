//! The users, topics, groups and transactions that the scenarios find in Tidelog and in Kafka.
//!
//! Users have rights only on names that start with `mine-`. Each kind of resource also has an
//! `other-` name, and names that end in `missing` or `absent` don't exist. The test itself is the
//! anonymous super user on the PLAINTEXT listener.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, CreateAclsRequest, DescribeAclsRequest, FindCoordinatorRequest,
    InitProducerIdRequest, MetadataRequest, TopicName, TransactionalId,
    add_partitions_to_txn_request::AddPartitionsToTxnTopic,
};
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups,
    node::Options,
    ports,
    topics::NewTopic,
    wire::{Wire, text, topic_name},
};
use uuid::Uuid;

use super::{rights::User, scenario::Target};

const PASSWORD: &str = "secret";
const EXISTING_TOPICS: [&str; 2] = ["mine-topic", "other-topic"];
const MISSING_TOPICS: [&str; 2] = ["mine-absent", "other-absent"];
/// The longest that the brokers allow, so that the open transactions outlast the test.
pub const TRANSACTION_TIMEOUT_MS: i32 = 900_000;

/// The client ports of one node.
#[derive(Debug, Clone, Copy)]
pub struct NodePorts {
    pub admin: u16,
    pub sasl: u16,
}

/// A topic as requests name it. A missing topic has an id that doesn't exist either.
#[derive(Debug, Clone)]
pub struct Topic {
    pub name: TopicName,
    pub id: Uuid,
}

pub struct Fixture {
    nodes: Vec<NodePorts>,
    /// The group coordinator, which also leads the topics.
    leader: usize,
    transaction_coordinator: usize,
    pub topic_names: BTreeMap<Uuid, String>,
    topics: Vec<Topic>,
    new_topics: usize,
}

/// Returns the settings for both Tidelog and Kafka.
pub fn settings(users: &BTreeSet<User>) -> Vec<(&'static str, String)> {
    let users: String =
        users.iter().map(|it| format!(" user_{}=\"{PASSWORD}\"", it.name())).collect();
    let jaas = format!("org.apache.kafka.common.security.plain.PlainLoginModule required{users};");
    let fixed = [
        ("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer"),
        ("super.users", "User:ANONYMOUS"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("offsets.topic.num.partitions", "1"),
        ("offsets.topic.replication.factor", "1"),
        ("transaction.state.log.num.partitions", "1"),
        ("transaction.state.log.replication.factor", "1"),
        ("transaction.state.log.min.isr", "1"),
        ("default.replication.factor", "1"),
    ];
    let fixed = fixed.into_iter().map(|(key, value)| (key, value.to_owned()));
    fixed.chain([("listener.name.sasl_plaintext.plain.sasl.jaas.config", jaas)]).collect()
}

pub fn sasl_listener(port: u16) -> String {
    format!("SASL_PLAINTEXT://127.0.0.1:{port}")
}

/// Starts a Tidelog cluster in which these users can log in.
pub fn start_cluster(size: usize, users: &BTreeSet<User>) -> (Cluster, Vec<NodePorts>) {
    let options = Options::default().expect_node_failures();
    let options = settings(users).iter().fold(options, |it, (key, value)| it.set(key, value));
    let mut cluster = Cluster::new(size, options);
    let nodes = cluster.numbers().map(|number| {
        let ports = NodePorts { admin: cluster[number].port(), sasl: ports::free() };
        let more =
            format!("CONTROLLER://{},{}", cluster.address(number), sasl_listener(ports.sasl));
        let advertised = format!("PLAINTEXT://{},{more}", cluster[number].bootstrap());
        cluster[number].change(|it| it.listen(&more).set("advertised.listeners", &advertised));
        ports
    });
    let nodes = nodes.collect();
    cluster.restart();
    (cluster, nodes)
}

pub fn log_in(node: NodePorts, user: &User) -> Wire {
    let mut wire = Wire::connect(node.sasl).expect("a running node");
    wire.log_in(&user.name(), PASSWORD).expect("a known user");
    wire
}

impl Fixture {
    pub fn create(nodes: Vec<NodePorts>, users: &BTreeSet<User>) -> Fixture {
        let mut first = Wire::connect(nodes[0].admin).expect("a running node");
        let mut fixture = Fixture {
            leader: coordinator(&mut first, 0),
            transaction_coordinator: coordinator(&mut first, 1),
            nodes,
            topic_names: BTreeMap::new(),
            topics: Vec::new(),
            new_topics: 0,
        };
        let existing = EXISTING_TOPICS.map(|name| fixture.create_topic(name));
        fixture.topics.extend(existing);
        for (name, id) in MISSING_TOPICS.into_iter().zip([0x11, 0x22]) {
            let id = Uuid::from_bytes([id; 16]);
            fixture.topic_names.insert(id, name.to_owned());
            fixture.topics.push(Topic { name: topic_name(name), id });
        }
        fixture.write_records_and_offsets();
        fixture.begin_transactions();
        fixture.create_acls(users);
        fixture
    }

    /// Returns the nodes that get a scenario. `controller_and_follower` get those for any node.
    pub fn nodes_for(&self, target: Target, controller_and_follower: [usize; 2]) -> Vec<usize> {
        match target {
            Target::AnyNode => controller_and_follower.into(),
            Target::Leader => vec![self.leader],
            Target::TransactionCoordinator => vec![self.transaction_coordinator],
        }
    }

    pub fn admin(&self, node: usize) -> Wire {
        Wire::connect(self.nodes[node - 1].admin).expect("a running node")
    }

    pub fn log_in(&self, node: usize, user: &User) -> Wire {
        log_in(self.nodes[node - 1], user)
    }

    /// Builds one part of a request for each topic: mine and other, existing and missing.
    pub fn each_topic<T>(&self, part: impl Fn(Topic) -> T) -> Vec<T> {
        self.topics.iter().cloned().map(part).collect()
    }

    /// Returns names that no topic has had, one of mine and one other.
    pub fn new_names(&mut self) -> [String; 2] {
        self.new_topics += 1;
        ["mine", "other"].map(|owner| format!("{owner}-new{:03}", self.new_topics))
    }

    /// Returns two new topics, which a request may delete, and the missing topics.
    pub fn disposable_topics(&mut self) -> Vec<Topic> {
        let created = self.new_names().map(|name| self.create_topic(&name));
        [&created, &self.topics[EXISTING_TOPICS.len()..]].concat()
    }

    fn create_topic(&mut self, name: &str) -> Topic {
        let topic = NewTopic::on(name, &[&[self.leader]]);
        let created = topic.try_to_create(&mut self.admin(1)).expect("a response");
        assert_eq!(created.error_code, 0, "{created:?}");
        self.wait_on_all_nodes("the topic is known", |wire| {
            let all = wire.call(&MetadataRequest::default().with_topics(None), 12);
            all.expect("a response").topics.iter().any(|it| it.topic_id == created.topic_id)
        });
        self.topic_names.insert(created.topic_id, name.to_owned());
        Topic { name: topic_name(name), id: created.topic_id }
    }

    fn write_records_and_offsets(&self) {
        let mut wire = self.admin(self.leader);
        for topic in EXISTING_TOPICS {
            wait_until("a record is written", CLUSTER_TIMEOUT, || {
                let batch = Batch::new(vec![b"value".to_vec()]).encode().freeze();
                wire.produce(topic, batch).expect("a response").0 == 0
            });
            for group in ["mine-group", "other-group"] {
                wait_until("an offset is committed", CLUSTER_TIMEOUT, || {
                    groups::commit(&mut wire, group, topic, 1).expect("a response") == 0
                });
            }
        }
    }

    /// Begins `mine-open` and `other-open` with both topics, and initializes `mine-idle`.
    fn begin_transactions(&self) {
        let mut wire = self.admin(self.transaction_coordinator);
        for name in ["mine-open", "other-open", "mine-idle"] {
            let id = TransactionalId(text(name));
            let init = InitProducerIdRequest::default()
                .with_transactional_id(Some(id.clone()))
                .with_transaction_timeout_ms(TRANSACTION_TIMEOUT_MS);
            let mut producer = Default::default();
            wait_until("the producer has an id", CLUSTER_TIMEOUT, || {
                let response = wire.call(&init, 4).expect("a response");
                producer = (response.producer_id, response.producer_epoch);
                response.error_code == 0
            });
            if name.ends_with("open") {
                let topics = EXISTING_TOPICS.map(|name| {
                    AddPartitionsToTxnTopic::default()
                        .with_name(topic_name(name))
                        .with_partitions(vec![0])
                });
                let add = AddPartitionsToTxnRequest::default()
                    .with_v3_and_below_transactional_id(id)
                    .with_v3_and_below_producer_id(producer.0)
                    .with_v3_and_below_producer_epoch(producer.1)
                    .with_v3_and_below_topics(topics.into());
                let added = wire.call(&add, 3).expect("a response").results_by_topic_v3_and_below;
                assert_eq!(added[0].results_by_partition[0].partition_error_code, 0);
            }
        }
        self.wait_on_all_nodes("the node has producer ids", |wire| wire.init_producer_id().is_ok());
    }

    fn create_acls(&self, users: &BTreeSet<User>) {
        let request = CreateAclsRequest::default()
            .with_creations(users.iter().flat_map(User::acls).collect());
        let created = self.admin(1).call(&request, 3).expect("a response");
        assert!(created.results.iter().all(|it| it.error_code == 0), "{created:?}");
        self.wait_on_all_nodes("the ACLs are known", |wire| {
            let known = wire.call(&describe_acls(None), 3).expect("a response").resources;
            known.iter().map(|it| it.acls.len()).sum::<usize>() == request.creations.len()
        });
    }

    fn wait_on_all_nodes(&self, what: &str, holds: impl Fn(&mut Wire) -> bool) {
        for node in 1..=self.nodes.len() {
            let mut wire = self.admin(node);
            wait_until(what, CLUSTER_TIMEOUT, || holds(&mut wire));
        }
    }
}

/// Builds a request for the ACLs of one principal, or of all.
pub fn describe_acls(principal: Option<&str>) -> DescribeAclsRequest {
    const ANY: i8 = 1;
    DescribeAclsRequest::default()
        .with_resource_type_filter(ANY)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(ANY)
        .with_principal_filter(principal.map(text))
        .with_host_filter(None)
        .with_operation(ANY)
        .with_permission_type(ANY)
}

/// Returns the only coordinator for this key type, once its topic has been created.
fn coordinator(wire: &mut Wire, key_type: i8) -> usize {
    let request = FindCoordinatorRequest::default().with_key_type(key_type).with_key(text("any"));
    let mut node = None;
    wait_until("there is a coordinator", CLUSTER_TIMEOUT, || {
        node = usize::try_from(wire.call(&request, 3).expect("a response").node_id.0).ok();
        node.is_some()
    });
    node.expect("the wait has ended")
}
