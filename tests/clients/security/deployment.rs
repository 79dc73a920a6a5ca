//! A closed cluster of Tidelog or of Apache Kafka, from the same security settings.

use tidelog_tests::{apache_kafka::ApacheKafka, cluster::Cluster, node::Options, ports};

use super::keys::{AUDIENCE, ISSUER, Keys, STORE_PASSWORD};

/// The bootstrap servers of each listener, separated by commas.
#[derive(Debug)]
pub struct Listeners {
    /// Requires a client certificate.
    pub ssl: String,
    /// Offers every mechanism.
    pub sasl_ssl: String,
    /// Offers SCRAM, with sessions of three seconds.
    pub expiring: String,
}

/// The ports of one node, in the order of [`Listeners`].
struct Ports([u16; 3]);

impl Ports {
    fn free() -> Ports {
        Ports([(); 3].map(|()| ports::free()))
    }

    fn listeners(&self) -> String {
        let [ssl, sasl_ssl, expiring] = self.0.map(|port| format!("127.0.0.1:{port}"));
        format!("SSL://{ssl},SASL_SSL://{sasl_ssl},EXPIRING://{expiring}")
    }
}

impl Listeners {
    fn of(nodes: &[Ports]) -> Listeners {
        let [ssl, sasl_ssl, expiring] = [0, 1, 2].map(|listener| {
            let servers = nodes.iter().map(|ports| format!("127.0.0.1:{}", ports.0[listener]));
            servers.collect::<Vec<_>>().join(",")
        });
        Listeners { ssl, sasl_ssl, expiring }
    }
}

/// Returns a user's password for PLAIN and SCRAM.
pub fn password(user: &str) -> String {
    format!("{user}-secret")
}

/// Writes the client settings of the super user, and returns the file's path.
pub fn admin_config(keys: &Keys) -> String {
    let settings = format!(
        "security.protocol=SSL
        ssl.keystore.location={}
        ssl.keystore.password={STORE_PASSWORD}
        ssl.truststore.location={}
        ssl.truststore.password={STORE_PASSWORD}",
        keys.path("node.jks"),
        keys.path("ca.jks"),
    );
    keys.write("admin.properties", &settings)
}

/// Returns the settings of a `server.properties` that was written for Kafka.
fn security_settings(keys: &Keys, users: &[&str]) -> String {
    let plain_users = users.iter().map(|user| format!(" user_{user}=\"{}\"", password(user)));
    let plain_users: String = plain_users.collect();
    let (dir, java) = (keys.dir().display(), "org.apache.kafka.common.security");
    let (scram, oauth) = (format!("{java}.scram.ScramLoginModule"), format!("{java}.oauthbearer"));
    let (sasl, expiring) = ("listener.name.sasl_ssl", "listener.name.expiring");
    format!(
        "controller.listener.names=CONTROLLER
        inter.broker.listener.name=SSL
        listener.security.protocol.map=\
            PLAINTEXT:PLAINTEXT,CONTROLLER:SSL,SSL:SSL,SASL_SSL:SASL_SSL,EXPIRING:SASL_SSL
        ssl.keystore.location={dir}/node.jks
        ssl.keystore.password={STORE_PASSWORD}
        ssl.truststore.type=PKCS12
        ssl.truststore.location={dir}/ca.p12
        ssl.truststore.password={STORE_PASSWORD}
        listener.name.ssl.ssl.client.auth=required
        listener.name.controller.ssl.client.auth=required
        ssl.principal.mapping.rules=RULE:^CN=([^,]+),O=Example$/$1/
        sasl.enabled.mechanisms=SCRAM-SHA-256,SCRAM-SHA-512,PLAIN,OAUTHBEARER
        {sasl}.scram-sha-256.sasl.jaas.config={scram} required;
        {sasl}.scram-sha-512.sasl.jaas.config={scram} required;
        {sasl}.plain.sasl.jaas.config={java}.plain.PlainLoginModule required{plain_users};
        {sasl}.oauthbearer.sasl.jaas.config={oauth}.OAuthBearerLoginModule required;
        {sasl}.oauthbearer.sasl.server.callback.handler.class=\
            {oauth}.OAuthBearerValidatorCallbackHandler
        sasl.oauthbearer.jwks.endpoint.url=file:{dir}/jwks.json
        sasl.oauthbearer.expected.issuer={ISSUER}
        sasl.oauthbearer.expected.audience={AUDIENCE}
        {expiring}.sasl.enabled.mechanisms=SCRAM-SHA-512
        {expiring}.scram-sha-512.sasl.jaas.config={scram} required;
        {expiring}.connections.max.reauth.ms=3000
        authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
        super.users=User:node
        offsets.topic.num.partitions=3"
    )
}

/// Starts a cluster. The harness's plaintext listener stays, but its clients have no rights.
pub fn start_tidelog(
    keys: &Keys,
    users: &[&str],
    nodes: usize,
    options: Options,
) -> (Cluster, Listeners) {
    let mut options = options.expect_node_failures();
    for (key, value) in pairs(&security_settings(keys, users)) {
        options = options.set(key, value);
    }
    let mut cluster = Cluster::new(nodes, options);
    let nodes: Vec<Ports> = cluster.numbers().map(|_| Ports::free()).collect();
    for (number, ports) in (1..).zip(&nodes) {
        let added = format!("{},CONTROLLER://{}", ports.listeners(), cluster.address(number));
        let all = format!("PLAINTEXT://{},{added}", cluster[number].bootstrap());
        cluster[number].change(|options| options.listen(&added).set("advertised.listeners", &all));
    }
    cluster.restart();
    (cluster, Listeners::of(&nodes))
}

/// Starts one node of Apache Kafka.
pub fn start_kafka(keys: &Keys, users: &[&str]) -> (ApacheKafka, Listeners) {
    let (ports, text) = (Ports::free(), security_settings(keys, users));
    let own =
        [("offsets.topic.replication.factor", "1"), ("group.initial.rebalance.delay.ms", "0")];
    let settings = pairs(&text).chain(own).map(|(key, value)| (key, value.to_owned()));
    let kafka = ApacheKafka::start(&ports.listeners(), &Vec::from_iter(settings));
    (kafka, Listeners::of(&[ports]))
}

fn pairs(properties: &str) -> impl Iterator<Item = (&str, &str)> {
    properties.lines().map(|line| line.trim().split_once('=').expect("a key and a value"))
}
