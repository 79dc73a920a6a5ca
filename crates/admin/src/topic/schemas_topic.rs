//! Recognizes a schema registry's topic, which only an explicit step may delete or damage.

use kafka_protocol::messages::DescribeClusterRequest;
use tidelog_client::Cluster;
use tidelog_protocol::extensions::{mirror::decode, registry::TOPIC_TAG};

use crate::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
};

/// The name that Confluent's and Redpanda's registries use too.
const USUAL_NAME: &str = "_schemas";

/// The names under which a cluster may keep schemas.
pub struct SchemasTopic {
    /// The broker's `registry.topic`. Apache Kafka doesn't report one.
    pub(crate) configured: Option<String>,
}

impl SchemasTopic {
    pub async fn find(cluster: &Cluster) -> Result<SchemasTopic, Failure> {
        let Some(version) = cluster.version::<DescribeClusterRequest>(0..=0) else {
            return Ok(SchemasTopic { configured: None });
        };
        let fields = [(TOPIC_TAG, "".into())].into();
        let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
        let fields = cluster.send(&request, version).await?.unknown_tagged_fields;
        Ok(SchemasTopic { configured: fields.get(&TOPIC_TAG).and_then(|json| decode(json)) })
    }

    pub fn is(&self, topic: &str) -> bool {
        topic == USUAL_NAME || self.configured.as_deref() == Some(topic)
    }

    /// Returns what a change risks, if this is the registry's topic.
    pub fn risk(&self, topic: &str) -> Option<String> {
        self.is(topic).then(|| {
            format!(
                "{topic} is the schema registry's topic. After this change, records of all topics \
                 may lose their schemas, and can't be decoded then"
            )
        })
    }
}

/// Refuses a command's change that has such a risk, unless the user has passed `--force`.
pub fn require_force(risk: Option<String>, is_forced: bool) -> Result<(), Failure> {
    let Some(why) = risk.filter(|_| !is_forced) else { return Ok(()) };
    Err(Failure::new(Exit::Failed, why).tip(advice![
        suggest("schema delete"),
        " deletes single subjects; --force makes this change anyway"
    ]))
}
