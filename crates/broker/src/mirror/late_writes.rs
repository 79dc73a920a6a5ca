//! Finds the topics and records that only the source has after a promotion, from its offsets.

use std::{ops::Range, sync::Arc};

use tidelog_metadata::MetadataImage;
use tidelog_protocol::extensions::released_texts::AT_SOURCE;
use tidelog_types::{
    Offset, TopicIdPartition,
    recorded_loss::{LossChange, LossKey, LossKind, LossReport},
};

use super::{
    differences::Differences, late_aborts::LateAborts, snapshot::SourceState, topics::mirrored_by,
};

/// What the deletion of the source's topics could lose, according to one cycle.
#[derive(Debug, Default)]
pub(super) struct LeftAtSource {
    /// Each has its topic, unless it concerns all.
    reasons: Vec<(Option<Arc<str>>, String)>,
}

impl LeftAtSource {
    /// Returns the reasons why `verify` must fail for the selected topics.
    pub fn reasons(&self, selects: impl Fn(&str) -> bool) -> Vec<String> {
        let selected = self.reasons.iter().filter(|it| it.0.as_deref().is_none_or(&selects));
        selected.map(|(_, text)| text.clone()).collect()
    }

    pub fn add(&mut self, topic: Option<&str>, reason: String) {
        self.reasons.push((topic.map(Arc::from), reason));
    }

    pub fn add_unchecked(&mut self, topic: Option<&str>, cause: &str) {
        self.add(topic, format!("cannot check the source for writes since the promotion: {cause}"));
    }

    /// Adds a topic that the mirror selects, but whose name a promotion has given to this cluster.
    pub fn add_uncopied(&mut self, topic: &str, differences: &mut Differences) {
        let text = "These topics are not copied, because they match the --topics of an earlier \
            `tidelog mirror promote`";
        differences.add_topic(text, topic);
        let reason = format!(
            "the source has the topic {topic}, of which this cluster has no copy; copy it with \
             another mirror, and leave it out of --topics"
        );
        self.add(Some(topic), reason);
    }

    /// Adds the promoted topics. Returns their late writes, also those that the source has deleted.
    pub fn add_promoted(
        &mut self,
        (image, mirror): (&MetadataImage, &str),
        state: &SourceState,
        aborts: &LateAborts,
        differences: &mut Differences,
    ) -> Vec<LossChange> {
        let mut late = Vec::new();
        for name in state.listing.topics.keys() {
            if let Err(cause) = self.add_topic((image, mirror), name, state, aborts, &mut late) {
                self.add_unchecked(Some(name), &cause);
                let text = "These promoted topics can't be read at the source, so producers that \
                    still write to them go unnoticed";
                differences.add_topic(text, name);
            }
        }
        late
    }

    /// Fails if a partition's offsets are unknown, after it has added the other partitions.
    fn add_topic(
        &mut self,
        (image, mirror): (&MetadataImage, &str),
        name: &Arc<str>,
        state: &SourceState,
        aborts: &LateAborts,
        late: &mut Vec<LossChange>,
    ) -> Result<(), String> {
        let promoted = mirrored_by(image, mirror, name).filter(|it| it.promoted_ms.is_some());
        let Some((mirrored, topic)) = promoted.zip(image.topics().get(name)) else { return Ok(()) };
        let listed = state.listing.topic(name).map_err(|error| format!("topic {name}: {error}"))?;
        let is_same = listed.id == mirrored.source_id;
        let mut result = Ok(());
        // A new topic reuses the offsets, which an earlier acknowledgement must not cover.
        let subject = match is_same {
            true => mirror.to_owned(),
            false => format!("{mirror}, source topic {}", listed.id),
        };
        for (partition, log) in state.logs_of(name) {
            let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
            let mut add = |text: &str| self.add(Some(name), format!("{name}-{partition} {text}"));
            let is_copy = is_same && partition < mirrored.partitions;
            let (log, first) = match (log, image.mirrors().partition(id).cut_over) {
                (Ok(log), _) if !is_copy => (log, log.start),
                (Ok(log), Some(cut_over)) => (log, cut_over.offset),
                (Ok(_), None) => {
                    add("is still being promoted; see `tidelog status`");
                    continue;
                }
                (Err(error), _) => {
                    result = Err(format!("{name}-{partition}: {error}"));
                    continue;
                }
            };
            let skip_aborted = |from| if is_copy { aborts.skip(id, from) } else { from };
            let kept = skip_aborted(first.max(log.start))..log.end;
            if !kept.is_empty() {
                let text = describe(kept, is_same);
                add(&if is_same { format!("{text}; {}", remedy()) } else { text });
            } else if log.has_open_transaction {
                add("has an open transaction at the source; wait until it ends");
            }
            let key = loss_key(LossKind::LateWrites, &subject, name, id);
            let offsets = skip_aborted(first)..log.end;
            // A transaction has counted while it was open.
            late.extend((first < offsets.start).then(|| LossChange::Repaired {
                key: key.clone(),
                offsets: Some(first..offsets.start),
            }));
            if !offsets.is_empty() {
                let detail = format!("{name}-{partition} {}", describe(offsets.clone(), is_same));
                let offsets = vec![offsets];
                late.push(LossChange::Found(LossReport { key, offsets, count: 0, detail }));
            }
        }
        result
    }
}

/// Returns what makes `verify` pass again if only the source has some records.
pub(super) fn remedy() -> String {
    format!(
        "stop the producers there, produce the records that you need again in this cluster, and \
         then delete them {AT_SOURCE}tidelog topic trim`"
    )
}

pub(super) fn loss_key(kind: LossKind, mirror: &str, topic: &str, id: TopicIdPartition) -> LossKey {
    let topic = topic.to_owned();
    let subject = mirror.to_owned();
    LossKey { kind, topic, topic_id: id.topic_id, partition: Some(id.partition), subject }
}

fn describe(Range { start, end }: Range<Offset>, is_same_topic: bool) -> String {
    match is_same_topic {
        true => format!(
            "has records from offset {start} on only at the source, where its end offset is {end}"
        ),
        false => "has records at the source, which has created the topic again; if its \
            application has moved back to the source, don't produce them again"
            .to_owned(),
    }
}
