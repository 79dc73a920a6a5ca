//! Resolves topic ids to names for log messages. The storage engine itself knows only ids.

use std::{fmt, sync::Arc};

use tidelog_types::{TopicId, TopicIdPartition};

/// A lookup from topic id to topic name. It is called only when reporting a problem, so it may be
/// slow.
#[derive(Clone, Default)]
pub struct TopicNames(Option<Arc<FindName>>);

type FindName = dyn Fn(TopicId) -> Option<String> + Send + Sync;

impl TopicNames {
    /// Creates a lookup that resolves names with `find`.
    #[must_use]
    pub fn new(find: impl Fn(TopicId) -> Option<String> + Send + Sync + 'static) -> TopicNames {
        TopicNames(Some(Arc::new(find)))
    }

    /// Formats a partition as Kafka does (`orders-3`), or with its topic id if the name is unknown.
    #[must_use]
    pub fn partition(&self, id: TopicIdPartition) -> String {
        match self.0.as_ref().and_then(|find| find(id.topic_id)) {
            Some(name) => format!("{name}-{}", id.partition),
            None => id.to_string(),
        }
    }
}

impl fmt::Debug for TopicNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TopicNames")
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::Uuid;

    use super::*;

    #[test]
    fn an_unknown_topic_is_shown_by_its_id() {
        let [known, unknown] =
            [1, 2].map(|n| TopicIdPartition { topic_id: Uuid([n; 16]), partition: 3 });
        let names = TopicNames::new(|id| (id == Uuid([1; 16])).then(|| "orders".to_owned()));
        assert_eq!(names.partition(known), "orders-3");
        assert_eq!(names.partition(unknown), unknown.to_string());
        assert_eq!(TopicNames::default().partition(known), known.to_string());
    }
}
