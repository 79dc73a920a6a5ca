//! A load of new topics and settings, and whether what was acknowledged is there.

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
    any_node::{AnyNode, RETRY_BACKOFF},
    cluster::{Cluster, PATIENCE},
    programs::wait_until,
    settings::{Whose, alteration},
    topics::{NOT_CONTROLLER, NewTopic, REQUEST_TIMED_OUT, TOPIC_ALREADY_EXISTS},
    wire::Wire,
};

use crate::image::Image;

/// The setting that changes, and its first value.
const SETTING: &str = "retention.ms";
const FIRST_VALUE: i64 = 1_000_000_000;
/// Changes of each topic's setting.
const CHANGES_A_TOPIC: i64 = 8;
/// Changes that one connection asks for at once.
const UNDER_WAY: usize = 64;

/// Clients that change metadata, one through each node, and go to the next one when theirs fails.
pub struct Changes {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<BTreeMap<String, Made>>>,
}

#[derive(Default)]
struct Shared {
    stops: AtomicBool,
    /// Changes that were acknowledged, and topics among them.
    acknowledged: AtomicU64,
    made: AtomicU64,
    /// When somebody began to wait, and when the first change that was asked for later was
    /// acknowledged.
    watch: Mutex<Option<(Instant, Option<Instant>)>>,
}

/// What a client knows of a topic that it made.
#[derive(Debug, Default)]
struct Made {
    is_acknowledged: bool,
    /// The last value that was acknowledged, and the last that was tried.
    acknowledged: Option<i64>,
    tried: Option<i64>,
}

impl Changes {
    pub fn start(cluster: &Cluster) -> Changes {
        let shared = Arc::new(Shared::default());
        let client = |number: usize| {
            let client =
                Client { shared: Arc::clone(&shared), nodes: AnyNode::of(cluster, number) };
            thread::spawn(move || client.work(number))
        };
        let clients = cluster.numbers().map(client).collect();
        Changes { shared, clients }
    }

    /// How many changes were acknowledged so far.
    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::Relaxed)
    }

    pub fn wait_for_more(&self, count: u64) {
        let wanted = self.acknowledged() + count;
        wait_until("more changes of metadata", PATIENCE, || self.acknowledged() >= wanted);
    }

    pub fn wait_for_topics(&self, count: u64) {
        let made = || self.shared.made.load(Ordering::Relaxed);
        wait_until("more topics", PATIENCE, || made() >= count);
    }

    /// From this moment until a change is acknowledged that nobody had asked for before.
    pub fn time_to_next(&self) -> Duration {
        let began = Instant::now();
        let watch = || self.shared.watch.lock().expect("no client panics here");
        *watch() = Some((began, None));
        let mut ended = None;
        wait_until("a change of metadata", PATIENCE, || {
            ended = watch().and_then(|(_, ended)| ended);
            ended.is_some()
        });
        ended.expect("it was waited for") - began
    }

    /// Ends the clients; `image` must have everything that was acknowledged.
    pub fn finish(self) -> Promised {
        self.shared.stops.store(true, Ordering::Relaxed);
        let clients = self.clients.into_iter().map(|client| client.join());
        Promised(clients.flat_map(|made| made.expect("a client is content")).collect())
    }
}

/// What clients were told.
pub struct Promised(BTreeMap<String, Made>);

impl Promised {
    pub fn assert_kept(&self, image: &Image) {
        for (name, made) in self.0.iter().filter(|(_, made)| made.is_acknowledged) {
            let topic = image.topics.get(name).unwrap_or_else(|| panic!("lost: {name}"));
            let value = topic.settings.get(SETTING).map(|value| value.parse().expect("a number"));
            let lawful = made.acknowledged..=made.tried;
            assert!(lawful.contains(&value), "{name}: {value:?}, not of {lawful:?}");
        }
        let acknowledged = self.0.values().filter(|made| made.is_acknowledged).count();
        assert!(acknowledged > 0, "nothing was promised");
        eprintln!("{acknowledged} topics are as they were acknowledged");
    }
}

struct Client {
    shared: Arc<Shared>,
    nodes: AnyNode,
}

impl Client {
    fn work(mut self, number: usize) -> BTreeMap<String, Made> {
        let mut all = BTreeMap::new();
        for topic in 0.. {
            let name = format!("made-{number}-{topic}");
            let made: &mut Made = all.entry(name.clone()).or_default();
            made.is_acknowledged = self.persist(|wire| create(wire, &name));
            self.shared.made.fetch_add(made.is_acknowledged.into(), Ordering::Relaxed);
            for value in FIRST_VALUE..FIRST_VALUE + CHANGES_A_TOPIC {
                if self.shared.stops.load(Ordering::Relaxed) {
                    return all;
                }
                made.tried = Some(value);
                if self.persist(|wire| set(wire, &name, value)) {
                    made.acknowledged = Some(value);
                }
            }
        }
        all
    }

    /// Tries until a change is acknowledged, or until it is time to stop.
    fn persist(&mut self, change: impl Fn(&mut Wire) -> io::Result<i16>) -> bool {
        loop {
            let began = Instant::now();
            match self.nodes.wire().and_then(&change) {
                Ok(0) => {
                    self.acknowledged(began);
                    return true;
                }
                Ok(REQUEST_TIMED_OUT | NOT_CONTROLLER) => {}
                Ok(code) => panic!("a change of metadata was refused with {code}"),
                Err(_) => self.nodes.go_on(),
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
    // An earlier attempt came through, and its answer did not.
    Ok(if code == TOPIC_ALREADY_EXISTS { 0 } else { code })
}

fn set(wire: &mut Wire, name: &str, value: i64) -> io::Result<i16> {
    Ok(wire.call(&setting(name, value), 1)?.responses[0].error_code)
}

fn setting(name: &str, value: i64) -> IncrementalAlterConfigsRequest {
    alteration(Whose::Topic(name), SETTING, Some(&value.to_string()))
}

/// Changes a topic's setting so many times, each change an entry of the metadata log.
pub fn change(wire: &mut Wire, topic: &str, times: u64) {
    let mut values: Vec<i64> = (FIRST_VALUE..).take(times as usize).collect();
    let deadline = Instant::now() + PATIENCE;
    while !values.is_empty() {
        assert!(Instant::now() < deadline, "{} changes of {topic} are refused", values.len());
        let some = values.split_off(values.len().saturating_sub(UNDER_WAY));
        for value in &some {
            wire.send(&setting(topic, *value), 1).expect("a broker that reads");
        }
        for value in some {
            let answer = wire.receive::<IncrementalAlterConfigsRequest>(1).expect("an answer");
            match answer.responses[0].error_code {
                0 => {}
                REQUEST_TIMED_OUT | NOT_CONTROLLER => values.push(value),
                code => panic!("a change of {topic} was refused with {code}"),
            }
        }
    }
}
