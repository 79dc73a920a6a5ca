//! Finds the brokers whose partitions no other broker has taken over.

use std::{collections::BTreeSet, sync::Mutex};

use tidelog_base::lock;
use tidelog_metadata::{MetadataImage, is_internal_topic};
use tidelog_types::BrokerId;

/// The brokers that producers have to wait for: leaders, and the replicas of leaderless partitions.
/// Finding them visits every partition, so all requests share the result for an image.
#[derive(Debug, Default)]
pub(crate) struct AwaitedBrokers(Mutex<ImageScan>);

#[derive(Debug, Default)]
struct ImageScan {
    index: u64,
    brokers: BTreeSet<BrokerId>,
}

impl AwaitedBrokers {
    /// Returns whether producers have to wait for this broker, in `image` or a newer one.
    pub(super) fn contains(&self, image: &MetadataImage, id: BrokerId) -> bool {
        let mut scan = lock(&self.0);
        if scan.index < image.index() {
            *scan = ImageScan { index: image.index(), brokers: find(image) };
        }
        scan.brokers.contains(&id)
    }
}

fn find(image: &MetadataImage) -> BTreeSet<BrokerId> {
    let mut brokers = BTreeSet::new();
    let topics = image.topics().iter().filter(|topic| !is_internal_topic(topic.name()));
    for (_, partition) in topics.flat_map(|topic| topic.partitions()) {
        match partition.leader {
            Some(leader) => brokers.extend([leader]),
            None => brokers.extend(partition.replicas.iter().copied()),
        }
    }
    brokers
}
