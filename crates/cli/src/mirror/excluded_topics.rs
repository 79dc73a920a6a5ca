//! Finds the promoted topics that a mirror's way back leaves out.
//!
//! `go-back` adds its topics to the mirror's exclusion. Nothing tells them from those that
//! `alter --exclude` has added.

use std::{collections::BTreeSet, slice};

use tidelog_protocol::extensions::mirror::{MirrorDefinition, MirrorReport, TopicState};

use crate::topic::patterns::TopicPatterns;

/// Returns the mirror's promoted topics that its way back no longer copies.
pub(super) fn of(mirror: &MirrorReport) -> BTreeSet<&str> {
    let promoted = mirror.topics.iter().filter(|topic| topic.state == TopicState::Promoted);
    let promoted = promoted.map(|topic| topic.name.as_str());
    matching(mirror.definition.exclude.as_ref().filter(|_| mirror.way_back.is_some()), promoted)
}

/// Returns which of the cluster's `topics` the way back would copy again with the `new` definition,
/// and which it would no longer copy. It also copies those that were created after a promotion.
pub(super) fn changes<'a>(
    mirror: &'a MirrorReport,
    new: &MirrorDefinition,
    topics: impl Iterator<Item = &'a str>,
) -> [Vec<String>; 2] {
    let mut own = matching(Some(&new.pattern), topics);
    for topic in &mirror.topics {
        match topic.state {
            TopicState::Promoted => own.insert(&topic.name),
            _ => own.remove(topic.name.as_str()),
        };
    }
    let before = matching(mirror.definition.exclude.as_ref(), own.iter().copied());
    let after = matching(new.exclude.as_ref(), own.iter().copied());
    [&before - &after, &after - &before].map(|names| names.into_iter().map(str::to_owned).collect())
}

fn matching<'a>(
    pattern: Option<&String>,
    topics: impl Iterator<Item = &'a str>,
) -> BTreeSet<&'a str> {
    let pattern = pattern.and_then(|text| TopicPatterns::parse(slice::from_ref(text)).ok());
    topics.filter(|topic| pattern.as_ref().is_some_and(|it| it.matches(topic))).collect()
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::extensions::mirror::{TopicReport, WayBack};

    use super::*;

    #[test]
    fn a_new_exclusion_names_the_topics_whose_way_back_it_changes() {
        let definition = |exclude: &str| MirrorDefinition {
            pattern: "[a-d]".to_owned(),
            exclude: Some(exclude.to_owned()),
            ..MirrorDefinition::default()
        };
        let topics =
            [("a", TopicState::Promoted), ("b", TopicState::Copying)].map(|(name, state)| {
                TopicReport { name: name.into(), state, ..TopicReport::default() }
            });
        let mirror = MirrorReport {
            definition: definition("(a)|(b)|(e)"),
            topics: topics.into(),
            way_back: Some(WayBack::default()),
            ..MirrorReport::default()
        };
        assert_eq!(of(&mirror), ["a"].into());
        let all = ["a", "b", "c", "d", "e"].into_iter();
        assert_eq!(changes(&mirror, &definition("c"), all), [["a"], ["c"]]);
    }
}
