//! Fuzzes the parser of `topic.policy`, and checks a topic against each policy that it accepts.

use std::collections::BTreeMap;

use tidelog_types::{
    TopicSettings,
    topic_policy::{TopicFacts, TopicPolicy},
};

/// Runs one input. A section for the topic's whole name must be able to lift each violation.
pub fn run(data: &[u8]) {
    let overrides = &BTreeMap::from([("segment.ms".to_owned(), "604800000".to_owned())]);
    let topic = TopicFacts { name: "payments.in", partitions: 6, replicas: 3, overrides };
    let violations = |text: &str| {
        let policy = TopicPolicy::parse(text).unwrap_or_default();
        policy.violations(topic, &TopicSettings::default())
    };
    let text = String::from_utf8_lossy(data);
    let lifted: String = violations(&text).iter().map(|it| format!("{}=any\n", it.key)).collect();
    assert_eq!(violations(&format!("{text}\n[payments.in]\n{lifted}")), []);
}
