//! Updates the metrics that a scrape computes itself, from immutable snapshots and atomics.
//!
//! Nothing here takes the lock of a partition or of its log. `metrics_sampler` has what needs one.

use std::cell::LazyCell;

use tidelog_metadata::{MetadataImage, ProcessRole};

use crate::{metrics::BrokerMetrics, partition::replica_manager::Topics};

/// Updates the metrics before a scrape. At most `topics_max` topics get series of their traffic.
pub(crate) fn refresh_metrics(
    metrics: &BrokerMetrics,
    image: &MetadataImage,
    topics: &Topics,
    topics_max: usize,
) {
    count_partitions(metrics, image, topics);
    count_brokers(metrics, image);

    // A hosted topic's series start at 0, or Prometheus would miss their first increase.
    let used = topics
        .iter()
        .filter(|topic| topic.local_partitions().next().is_some() || !topic.counters.is_unused());
    let counters = used.map(|topic| (&*topic.name, &*topic.counters));
    metrics.topics.export(counters, topics_max, &metrics.omitted.topic_traffic);
    metrics.client_software.export();
}

fn count_partitions(metrics: &BrokerMetrics, image: &MetadataImage, topics: &Topics) {
    let mut without_leader = 0;
    let mut without_preferred_leader = 0;
    let mut under_replicated = 0;
    let mut reassigning = 0;
    for topic in image.topics().iter() {
        // Most partitions are healthy, and need no lookup of their topic.
        let hosted = LazyCell::new(|| topics.with_id(topic.topic_id()));
        let is_led_here = |index| hosted.is_some_and(|topic| topic.partition(index).is_ok());
        for (index, state) in topic.partitions() {
            without_leader += i64::from(state.leader.is_none());
            without_preferred_leader += i64::from(state.leader.as_ref() != state.replicas.first());
            under_replicated += i64::from(state.is_under_replicated() && is_led_here(index));
            reassigning += i64::from(state.is_reassigning() && is_led_here(index));
        }
    }
    metrics.logs.in_cluster.set(image.topics().partition_count() as i64);
    metrics.logs.without_leader.set(without_leader);
    metrics.logs.without_preferred_leader.set(without_preferred_leader);
    metrics.replication.under_replicated.set(under_replicated);
    metrics.replication.reassigning.set(reassigning);
}

fn count_brokers(metrics: &BrokerMetrics, image: &MetadataImage) {
    let brokers =
        || image.cluster().brokers().filter(|node| node.only_role != Some(ProcessRole::Controller));
    metrics.health.active_brokers.set(brokers().filter(|broker| !broker.fenced).count() as i64);
    metrics.health.fenced_brokers.set(brokers().filter(|broker| broker.fenced).count() as i64);
}

#[cfg(test)]
mod tests {
    use std::{
        sync::{Arc, mpsc::sync_channel},
        thread,
        time::Duration,
    };

    use prometheus::{Registry, TextEncoder};
    use tidelog_journal::env::mem::MemFileSystem;
    use tidelog_types::{
        BrokerId, LeaderEpoch, PartitionEpoch, Uuid, topic_settings::TopicSettings,
    };
    use tidelog_wal::{SteppedWal, WalConfig, WalMetrics};

    use super::*;
    use crate::{
        common::clock::SystemClock,
        partition::{
            Leadership,
            metrics_sampler::MetricsSampler,
            replica_manager::{ReplicaManager, Role, TopicSpec},
        },
    };

    const ME: BrokerId = BrokerId(1);

    fn led_topic(partitions: usize) -> TopicSpec {
        let role = Role::Leader(Leadership {
            leader_epoch: LeaderEpoch(0),
            partition_epoch: PartitionEpoch(0),
            isr: vec![ME],
            replicas: vec![ME],
            min_insync_replicas: 1,
        });
        let (settings, partitions) = (TopicSettings::default(), vec![role; partitions]);
        TopicSpec { id: Uuid([1; 16]), name: "many".into(), settings, partitions }
    }

    #[test]
    fn a_scrape_finishes_while_ten_thousand_partitions_are_locked() {
        let registry = Registry::new();
        let mut config = WalConfig::new("/data");
        (config.file_bytes, config.first_file_bytes) = (1 << 20, 1 << 20);
        let wal_metrics = WalMetrics::register(&registry).unwrap();
        let (wal, _) =
            SteppedWal::open(config, Arc::new(MemFileSystem::new()), wal_metrics).unwrap();
        let metrics = Arc::new(BrokerMetrics::register(&registry).unwrap());
        let clock = Arc::new(SystemClock::default());
        let replicas = ReplicaManager::new(ME, wal.wal().clone(), clock, Arc::clone(&metrics));
        replicas.apply(vec![led_topic(10_000)], &[], &mut |_| None);
        let (topics, replicas) = (Arc::clone(&replicas.topics()), Arc::new(replicas));
        let sampler = MetricsSampler { replicas, metrics, topics_max: 1, partitions_max: 100 };
        assert_eq!(sampler.sample(), Duration::from_secs(10));

        let partitions = topics.named("many").unwrap().local_partitions().map(|it| &it.shared);
        let _locks: Vec<_> =
            partitions.map(|it| (it.lock_apply(), it.lock_role(), it.lock())).collect();
        let (scraped, page) = sync_channel(1);
        thread::spawn(move || {
            let MetricsSampler { replicas, metrics, .. } = sampler;
            refresh_metrics(&metrics, &MetadataImage::default(), &replicas.topics(), 1);
            scraped.send(TextEncoder::new().encode_to_string(&registry.gather()).unwrap())
        });
        let page = page.recv_timeout(Duration::from_secs(60)).expect("a scrape takes no lock");
        assert_eq!(page.matches("\ntidelog_partition_size_bytes{").count(), 100);
        assert_eq!(page.matches("\ntidelog_partition_replicas{").count(), 100);
        // A hundred partitions at the minimum ISR, the rest of them, and none under it.
        assert_eq!(page.matches("\ntidelog_partition_min_isr{").count(), 102);
        let rest = "\ntidelog_partition_min_isr{partition=\"\",state=\"at\",topic=\"\"} 9900\n";
        assert!(page.contains(rest));
        assert!(page.contains("\ntidelog_metrics_omitted{kind=\"partition_sizes\"} 9900\n"));
        assert!(page.contains("\ntidelog_topic_produce_bytes_total{topic=\"many\"} 0\n"));
    }
}
