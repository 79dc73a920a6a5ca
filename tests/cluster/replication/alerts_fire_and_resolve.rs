//! Tests the shipped alerts and dashboard in a real Prometheus: each test causes a condition, sees
//! its alert fire, repairs it, and sees the alert resolve.

mod kafka_metrics;
mod many_groups;
mod prometheus;
#[allow(dead_code, reason = "the tests of clients use the rest")]
#[path = "../../clients/running.rs"]
mod running;
mod slow_conditions;

use std::{
    io,
    sync::mpsc::{RecvTimeoutError, sync_channel},
    thread,
    time::Duration,
};

use kafka_protocol::messages::ApiVersionsRequest;
use serde_json::Value;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{commit, coordinator},
    topics::{NewTopic, wait_until_in_sync},
    wire::{Wire, fetch_request, text},
};

use self::prometheus::{Prometheus, instance, shipped};
use crate::{REPLICAS, options};

const TOPIC: &str = "orders";
/// A group id with every character that means something in Prometheus' text format.
const GROUP: &str = "a\"} 1\nup{b=\"\\n\\\r\t\0\u{1b}[31m,# é𝄞\\";
const CLOCK_AHEAD: &str = "TIDELOG_TEST_CLOCK_AHEAD_MS";
/// The pause between two rounds of the load.
const LOAD_PAUSE: Duration = Duration::from_millis(100);

#[test]
fn failing_nodes_raise_alerts_and_every_panel_has_data() {
    let options = options().set("raft.entries.memory.max", "1");
    let options = options.set("offsets.topic.num.partitions", "1");
    let mut cluster = Cluster::new(3, options.expect_log("this node's clock differs"));
    cluster[3].change(|options| options.env(CLOCK_AHEAD, "3600000"));
    cluster.restart();
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    wait_until("a coordinator", CLUSTER_TIMEOUT, || {
        coordinator(&mut cluster[1].wire(), GROUP).is_some()
    });
    let ports: Vec<u16> = cluster.numbers().map(|number| cluster[number].port()).collect();
    thread::scope(|scope| {
        let (_loading, stopped) = sync_channel::<()>(0);
        scope.spawn(move || {
            let mut wires: Vec<Option<Wire>> = ports.iter().map(|_| None).collect();
            while stopped.recv_timeout(LOAD_PAUSE) == Err(RecvTimeoutError::Timeout) {
                for (wire, port) in wires.iter_mut().zip(&ports) {
                    *wire = send_requests(wire.take(), *port).ok();
                }
            }
        });
        let prometheus = Prometheus::of(&cluster);
        fail_and_repair_nodes(&mut cluster, &prometheus);
        cause_fallback_reads(&mut cluster);
        check_dashboard(&prometheus);
        prometheus.wait_for("tidelog_group_lag_records", || ());
        let lags = prometheus.query("last_over_time(tidelog_group_lag_records[1h])");
        assert_eq!(lags[0]["metric"]["group"], GROUP, "a label is the group id, unchanged");
    });
}

/// Produces, fetches and commits once. A node that isn't the leader responds with errors.
fn send_requests(wire: Option<Wire>, port: u16) -> io::Result<Wire> {
    let mut wire = wire.map_or_else(|| Wire::connect(port), Ok)?;
    let software = ApiVersionsRequest::default().with_client_software_name(text("load"));
    wire.call(&software.with_client_software_version(text("1")), 3)?;
    wire.produce(TOPIC, Batch::new(vec![vec![7; 100]]).encode().freeze())?;
    wire.call(&fetch_request(TOPIC, 0, 1000), 11)?;
    commit(&mut wire, GROUP, TOPIC, 0)?;
    Ok(wire)
}

fn fail_and_repair_nodes(cluster: &mut Cluster, prometheus: &Prometheus) {
    let mut fired = Vec::new();
    let mut expect = |alerts: &[(&'static str, usize)], cluster: &Cluster| {
        for (alert, node) in alerts {
            prometheus.wait_until_firing(alert, &instance(&cluster[*node]), || ());
            fired.push(*alert);
        }
    };
    expect(&[("ClockSkewed", 3)], cluster);
    cluster[3].kill();
    expect(&[("NodeDown", 3), ("NodesUnreachable", 1)], cluster);
    prometheus.wait_until_firing("UnderReplicated", "", || ());
    cluster[2].kill();
    expect(&[("RaftMajorityLost", 1), ("RaftNoLeader", 1)], cluster);
    cluster[3].change(|options| options.env(CLOCK_AHEAD, "0"));
    cluster.restart();
    for alert in fired.into_iter().chain(["UnderReplicated"]) {
        prometheus.wait_until_resolved(alert, || ());
    }
}

/// Makes the controller read entries for a follower from its log, as one panel shows.
fn cause_fallback_reads(cluster: &mut Cluster) {
    let (controller, follower) = (cluster.leader(), cluster.follower());
    cluster[follower].kill();
    change_metadata(&mut cluster[controller].wire(), 5);
    cluster.restart();
}

fn change_metadata(wire: &mut Wire, changes: u64) {
    for change in 0..changes {
        let value = (1_000_000_000 + change).to_string();
        alter(wire, ConfigResource::Topic(TOPIC), "retention.ms", Some(&value));
    }
}

/// Runs every query of every panel, with the values that Grafana would give its variables.
fn check_dashboard(prometheus: &Prometheus) {
    let dashboard: Value = serde_json::from_str(&shipped("dashboard.json")).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels");
    let panels: Vec<&Value> = panels.iter().filter(|panel| panel["type"] != "row").collect();
    assert!(panels.len() > 20, "found only {} panels", panels.len());
    for panel in panels {
        let has_unit = panel["fieldConfig"]["defaults"]["unit"].is_string();
        assert!(has_unit && panel["description"].is_string(), "{panel}");
        assert_eq!(panel["datasource"]["uid"], "${datasource}", "{panel}");
        for target in panel["targets"].as_array().expect("queries") {
            let query = target["expr"].as_str().expect("a query");
            let query = query.replace("$job", "tidelog").replace("$__rate_interval", "10m");
            prometheus.wait_for(&query, || ());
        }
    }
}
