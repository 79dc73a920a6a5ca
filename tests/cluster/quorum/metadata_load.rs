//! A workload that creates topics and changes configs, and verifies that acknowledged changes
//! persist.

use std::{
    collections::BTreeMap,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use kafka_protocol::messages::IncrementalAlterConfigsRequest;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter_request},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    failover_client::{FailoverClient, RETRY_BACKOFF},
    topics::{NOT_CONTROLLER, NewTopic, REQUEST_TIMED_OUT, TOPIC_ALREADY_EXISTS},
    wire::Wire,
};

use crate::metadata_comparison::Image;

/// The topic setting that the workload changes. `FIRST_VALUE` is its first value.
const SETTING: &str = "retention.ms";
const FIRST_VALUE: i64 = 1_000_000_000;
/// Number of config changes per topic.
const CHANGES_PER_TOPIC: i64 = 8;
/// Number of pipelined config changes on one connection.
const IN_FLIGHT: usize = 64;

/// Client threads that change metadata, one per node. A client moves to the next node when its node
/// fails.
pub struct MetadataLoad {
    shared: Arc<LoadState>,
    clients: Vec<JoinHandle<BTreeMap<String, TopicProgress>>>,
}

#[derive(Default)]
struct LoadState {
    stops: AtomicBool,
    /// Number of acknowledged changes. `created` counts the topic creations among them.
    acknowledged: AtomicU64,
    created: AtomicU64,
    /// The start time of a `time_to_next` measurement, and the time at which the first change sent
    /// after it was acknowledged.
    watch: Mutex<Option<(Instant, Option<Instant>)>>,
}

/// A client's record of the requests that it sent for one topic.
#[derive(Debug, Default)]
struct TopicProgress {
    is_acknowledged: bool,
    /// The last acknowledged config value. `tried` is the last value sent.
    acknowledged: Option<i64>,
    tried: Option<i64>,
}

impl MetadataLoad {
    pub fn start(cluster: &Cluster) -> MetadataLoad {
        let shared = Arc::new(LoadState::default());
        let client = |number: usize| {
            let client =
                Client { shared: Arc::clone(&shared), nodes: FailoverClient::of(cluster, number) };
            thread::spawn(move || client.work(number))
        };
        let clients = cluster.numbers().map(client).collect();
        MetadataLoad { shared, clients }
    }

    /// Returns the number of changes acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    pub fn wait_for_more(&self, count: u64) {
        let wanted = self.acknowledged() + count;
        wait_until("more changes of metadata", CLUSTER_TIMEOUT, || self.acknowledged() >= wanted);
    }

    pub fn wait_for_topics(&self, count: u64) {
        let created = || self.shared.created.load(Ordering::Relaxed);
        // Thousands of topics may take any time, as long as they keep coming.
        for next in 1..=count {
            wait_until("more topics", CLUSTER_TIMEOUT, || created() >= next);
        }
    }

    /// Returns the time from now until a change that is sent after now is acknowledged.
    pub fn time_to_next(&self) -> Duration {
        let began = Instant::now();
        let watch = || self.shared.watch.lock().expect("no client panics here");
        *watch() = Some((began, None));
        let mut ended = None;
        wait_until("a change of metadata", CLUSTER_TIMEOUT, || {
            ended = watch().and_then(|(_, ended)| ended);
            ended.is_some()
        });
        ended.expect("it was waited for") - began
    }

    /// Stops the clients, and returns the changes that were acknowledged.
    pub fn finish(self) -> AcknowledgedChanges {
        self.shared.stops.store(true, Ordering::Relaxed);
        let clients = self.clients.into_iter().map(|client| client.join());
        AcknowledgedChanges(
            clients.flat_map(|created| created.expect("a client is content")).collect(),
        )
    }
}

/// The acknowledged topics and config values, by topic name.
pub struct AcknowledgedChanges(BTreeMap<String, TopicProgress>);

impl AcknowledgedChanges {
    pub fn assert_kept(&self, image: &Image) {
        for (name, created) in self.0.iter().filter(|(_, created)| created.is_acknowledged) {
            let topic = image.topics.get(name).unwrap_or_else(|| panic!("lost: {name}"));
            let value = topic.settings.get(SETTING).map(|value| value.parse().expect("a number"));
            let allowed = created.acknowledged..=created.tried;
            assert!(allowed.contains(&value), "{name}: {value:?}, not of {allowed:?}");
        }
        let acknowledged = self.0.values().filter(|created| created.is_acknowledged).count();
        assert!(acknowledged > 0, "nothing was promised");
        eprintln!("{acknowledged} topics are as they were acknowledged");
    }
}

struct Client {
    shared: Arc<LoadState>,
    nodes: FailoverClient,
}

impl Client {
    fn work(mut self, number: usize) -> BTreeMap<String, TopicProgress> {
        let mut all = BTreeMap::new();
        for topic in 0.. {
            let name = format!("made-{number}-{topic}");
            let created: &mut TopicProgress = all.entry(name.clone()).or_default();
            created.is_acknowledged = self.retry(|wire| create(wire, &name));
            self.shared.created.fetch_add(created.is_acknowledged.into(), Ordering::Relaxed);
            for value in FIRST_VALUE..FIRST_VALUE + CHANGES_PER_TOPIC {
                if self.shared.stops.load(Ordering::Relaxed) {
                    return all;
                }
                created.tried = Some(value);
                if self.retry(|wire| set(wire, &name, value)) {
                    created.acknowledged = Some(value);
                }
            }
        }
        all
    }

    /// Retries a change until it is acknowledged or the workload stops. Returns whether it was
    /// acknowledged.
    fn retry(&mut self, change: impl Fn(&mut Wire) -> io::Result<i16>) -> bool {
        loop {
            let began = Instant::now();
            match self.nodes.wire().and_then(&change) {
                Ok(0) => {
                    self.acknowledged(began);
                    return true;
                }
                Ok(REQUEST_TIMED_OUT | NOT_CONTROLLER) => {}
                Ok(code) => panic!("a change of metadata was refused with {code}"),
                Err(_) => self.nodes.next_node(),
            }
            if self.shared.stops.load(Ordering::Relaxed) {
                return false;
            }
            thread::sleep(RETRY_BACKOFF);
        }
    }

    fn acknowledged(&self, began: Instant) {
        self.shared.acknowledged.fetch_add(1, Ordering::Relaxed);
        let mut watch = self.shared.watch.lock().expect("no client panics here");
        if let Some((from, ended @ None)) = &mut *watch
            && began >= *from
        {
            *ended = Some(Instant::now());
        }
    }
}

fn create(wire: &mut Wire, name: &str) -> io::Result<i16> {
    let code = NewTopic::new(name, 1, 1).try_to_create(wire)?.error_code;
    // An earlier attempt succeeded, but its response was lost.
    Ok(if code == TOPIC_ALREADY_EXISTS { 0 } else { code })
}

fn set(wire: &mut Wire, name: &str, value: i64) -> io::Result<i16> {
    Ok(wire.call(&setting(name, value), 1)?.responses[0].error_code)
}

fn setting(name: &str, value: i64) -> IncrementalAlterConfigsRequest {
    alter_request(ConfigResource::Topic(name), SETTING, Some(&value.to_string()))
}

/// Changes a topic's config `times` times. Each change is one entry in the metadata log.
pub fn alter_config_repeatedly(wire: &mut Wire, topic: &str, times: u64) {
    let mut values: Vec<i64> = (FIRST_VALUE..).take(times as usize).collect();
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    while !values.is_empty() {
        assert!(Instant::now() < deadline, "{} changes of {topic} are refused", values.len());
        let some = values.split_off(values.len().saturating_sub(IN_FLIGHT));
        for value in &some {
            wire.send(&setting(topic, *value), 1).expect("a broker that reads");
        }
        for value in some {
            let response = wire.receive::<IncrementalAlterConfigsRequest>(1).expect("a response");
            match response.responses[0].error_code {
                0 => {}
                REQUEST_TIMED_OUT | NOT_CONTROLLER => values.push(value),
                code => panic!("a change of {topic} was refused with {code}"),
            }
        }
    }
}
