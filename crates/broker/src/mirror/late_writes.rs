//! Collects the reasons why `verify` must fail after a promotion: what only the source has.

use std::{collections::BTreeSet, fmt::Display, sync::Arc};

use tidelog_mirror::late_writes::Finding;
use tidelog_protocol::extensions::mirror::AT_SOURCE;
use tidelog_types::TopicId;

use super::differences::Differences;

/// What the deletion of the source's topics could lose, according to one cycle.
#[derive(Debug, Default)]
pub(super) struct LeftAtSource {
    reasons: Vec<Reason>,
    /// The topics that a way back has created again at the source, from this cluster's records.
    pub recopied: BTreeSet<TopicId>,
}

#[derive(Debug)]
struct Reason {
    /// The topic, unless the reason concerns all.
    topic: Option<Arc<str>>,
    text: String,
}

impl LeftAtSource {
    /// Returns the reasons that concern the selected topics.
    pub fn reasons(&self, selects: impl Fn(&str) -> bool) -> Vec<String> {
        let selected =
            self.reasons.iter().filter(|reason| reason.topic.as_deref().is_none_or(&selects));
        selected.map(|reason| reason.text.clone()).collect()
    }

    pub fn add(&mut self, topic: Option<&str>, text: String) {
        self.reasons.push(Reason { topic: topic.map(Arc::from), text });
    }

    pub fn add_unchecked(&mut self, topic: Option<&str>, cause: impl Display) {
        self.add(topic, format!("cannot check the source for writes since the promotion: {cause}"));
    }

    /// Adds a topic that the mirror selects, but whose name a promotion has given to this cluster.
    pub fn add_uncopied(&mut self, topic: &str) {
        let reason = format!(
            "the source has the topic {topic}, of which this cluster has no copy; copy it with \
             another mirror, and leave it out of --topics"
        );
        self.add(Some(topic), reason);
    }

    /// Adds a finding of a mirror with a way back. The copier watches the topics that it covers.
    /// The others have gone back, so the source's records are no problem, but must be kept.
    pub fn add_with_way_back(&mut self, finding: &Finding, is_covered: impl Fn(&str) -> bool) {
        let topic = match finding {
            Finding::StillPromoting(partition) => {
                return self.add(Some(&partition.topic), finding.to_string());
            }
            Finding::Records(partition, _)
            | Finding::RecordsInNewTopic(partition)
            | Finding::OpenTransaction(partition) => &partition.topic,
            Finding::Unreadable(topic, _) => topic,
        };
        let is_added = self.reasons.last().is_some_and(|last| last.topic.as_ref() == Some(topic));
        if !is_covered(topic) && !is_added {
            let reason = format!(
                "the topic {topic} has gone back to the source, or is excluded from the way back; \
                 keep it there, and leave it out of --topics"
            );
            self.add(Some(topic), reason);
        }
    }

    pub fn add_finding(&mut self, finding: &Finding, differences: &mut Differences) {
        match finding {
            Finding::Records(partition, _) => {
                self.add(Some(&partition.topic), format!("{finding}; {}", remedy()));
            }
            Finding::StillPromoting(partition)
            | Finding::RecordsInNewTopic(partition)
            | Finding::OpenTransaction(partition) => {
                self.add(Some(&partition.topic), finding.to_string());
            }
            Finding::Unreadable(topic, cause) => {
                self.add_unchecked(Some(topic), cause);
                let text = "These promoted topics can't be read at the source, so producers that \
                    still write to them go unnoticed";
                differences.add_topic(text, topic);
            }
        }
    }
}

/// Returns what makes `verify` pass again if only the source has some records.
pub(super) fn remedy() -> String {
    format!(
        "stop the producers there, produce the records that you need again in this cluster, and \
         then delete them {AT_SOURCE}tidelog topic trim`"
    )
}
