//! What topics are called, as the metadata log of a data directory has it: a stopped node's too.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Mutex,
    time::{Duration, Instant},
};

use tidelog_journal::lock;
use tidelog_metadata::{MetadataRecord, decode_records, snapshot};
use tidelog_raft::eraftpb::EntryType;
use tidelog_types::TopicId;
use tidelog_wal::TopicNames;

use crate::tools::look;

/// How long names count as new: a topic that is not among them is not known to the log either.
const NEW_FOR: Duration = Duration::from_secs(10);

/// Names of the topics that the metadata log tells of, deleted ones too. As many as can be read:
/// a node may be writing to it, and ids do without them.
pub fn read(data_dir: &Path) -> BTreeMap<TopicId, String> {
    let Ok(found) = look::read(data_dir) else { return BTreeMap::new() };
    let mut names = BTreeMap::new();
    if let Some(Ok(image)) = found.snapshot_data.as_ref().map(snapshot::decode) {
        let topics = image.topics();
        names.extend(topics.deleted().map(|(id, name)| (id, name.to_owned())));
        names.extend(topics.iter().map(|topic| (topic.topic_id(), topic.name().to_owned())));
    }
    let entries = found.entries(0, u64::MAX).into_iter();
    for entry in entries.filter(|entry| entry.get_entry_type() == EntryType::EntryNormal) {
        for record in decode_records(&entry.data).unwrap_or_default() {
            if let MetadataRecord::Topic { name, topic_id } = record {
                names.insert(topic_id, name);
            }
        }
    }
    names
}

/// The same for a running node, which seldom asks: read when there is a topic to name.
pub fn for_log(data_dir: PathBuf) -> TopicNames {
    let known = Mutex::new((BTreeMap::new(), None::<Instant>));
    TopicNames::new(move |id| {
        let (names, read_at) = &mut *lock(&known);
        let is_old = read_at.is_none_or(|read_at| read_at.elapsed() > NEW_FOR);
        if is_old && !names.contains_key(&id) {
            (*names, *read_at) = (read(&data_dir), Some(Instant::now()));
        }
        names.get(&id).cloned()
    })
}
