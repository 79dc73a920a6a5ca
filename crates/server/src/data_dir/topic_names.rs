//! Reads topic names from a data directory's metadata log, whether or not the node is running.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Mutex,
    time::{Duration, Instant},
};

use tidelog_base::lock;
use tidelog_metadata::{MetadataRecord, decode_records, snapshot};
use tidelog_raft::eraftpb::EntryType;
use tidelog_types::TopicId;
use tidelog_wal::TopicNames;

use crate::tools::inspect;

/// How long cached names stay fresh. Within this time, an unknown topic id doesn't cause a reread.
const CACHE_TTL: Duration = Duration::from_secs(10);

/// Returns the names of all topics in the metadata log, including deleted ones. Best effort: a node
/// may be writing the log, and callers can fall back to topic ids.
pub fn read(data_dir: &Path) -> BTreeMap<TopicId, String> {
    let Ok(found) = inspect::read(data_dir) else { return BTreeMap::new() };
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

/// Returns a lazy, cached name lookup for the WAL of a running node, which seldom needs a name.
pub fn for_log(data_dir: PathBuf) -> TopicNames {
    let known = Mutex::new((BTreeMap::new(), None::<Instant>));
    TopicNames::new(move |id| {
        let (names, read_at) = &mut *lock(&known);
        let is_old = read_at.is_none_or(|read_at| read_at.elapsed() > CACHE_TTL);
        if is_old && !names.contains_key(&id) {
            (*names, *read_at) = (read(&data_dir), Some(Instant::now()));
        }
        names.get(&id).cloned()
    })
}
