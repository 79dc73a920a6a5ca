//! Tests metrics, health endpoints, logging, dynamic settings and alert rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    fmt::Write as _,
    fs,
};

use tidelog_security::tls::CertificateAuthority;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::Batch,
    cluster::Cluster,
    external_programs::{on_path, root, run, wait_until, wait_with_backoff},
    groups::await_coordinator,
    http,
    node::{NODE_TIMEOUT, Node, Options},
    registry::Registry,
    topics::NewTopic,
    wire::Wire,
};

use crate::commands::mirror_commands::mirror_metrics;

#[test]
fn metrics_pass_promtool_and_count_what_happened() {
    let node = Node::start(Options::default());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("seen", &[]).expect("a response"), 0);
    let batch = Batch::new(vec![b"x".to_vec()]).encode().freeze();
    assert_eq!(wire.produce("seen", batch).expect("a response"), (0, 0));
    let (status, metrics) = http::get(node.admin_port(), "/metrics").expect("a response");
    assert_eq!(status, 200);
    let mut promtool = on_path("promtool");
    promtool.args(["check", "metrics"]);
    run(promtool, &metrics);
    for name in [
        "tidelog_raft_entries_hit_total",
        "tidelog_raft_wal_fallback_total",
        "tidelog_raft_wal_fallback_duration_seconds",
    ] {
        assert!(metrics.contains(&format!("# TYPE {name}")), "no {name}");
    }
    let lines = metrics.lines().filter(|line| !line.starts_with('#'));
    let is_known = |line: &&str| line.starts_with("tidelog_") || line.starts_with("process_");
    let unknown: Vec<&str> = lines.filter(|line| !is_known(line)).collect();
    assert!(unknown.is_empty(), "{unknown:?}");
}

#[test]
fn health_readiness_and_version_endpoints_respond() {
    let node = Node::start(Options::default());
    for (path, expected) in
        [("/", 200), ("/healthz", 200), ("/readyz", 200), ("/version", 200), ("/no", 404)]
    {
        let (status, _) = http::get(node.admin_port(), path).expect("a response");
        assert_eq!(status, expected, "{path}");
    }
}

#[test]
fn the_documentation_lists_every_metric() {
    const BEGIN: &str = "<!-- generated: begin -->\n";
    const END: &str = "<!-- generated: end -->\n";
    const REGENERATE: &str = "TIDELOG_REGENERATE=1 scripts/test --all tests/node every_metric";
    let (node, registry) = Registry::start(Options::default());
    // Send a request, so that the registry's counter has a sample.
    registry.get("/subjects");
    // Write to a log, so that the metric for the largest log has a sample.
    let held = [("retention.groups", "nobody"), ("retention.groups.max.ms", "0")];
    assert_eq!(node.wire().create_topic("measured", &held).expect("a response"), 0);
    let mut batch = Batch::new(vec![b"x".to_vec()]);
    batch.timestamp_ms -= 6 * 86_400_000; // a named group that hasn't read it is at risk
    let batch = batch.encode().freeze();
    assert_eq!(node.wire().produce("measured", batch).expect("a response"), (0, 0));
    // Read it, so that the topic's counter of fetch requests has a sample.
    node.wire().fetch("measured", 0, 1024).expect("a response");
    let metrics = || http::get(node.admin_port(), "/metrics").expect("a response").1;
    wait_with_backoff("logs are measured", NODE_TIMEOUT, || {
        metrics().contains("tidelog_log_largest_bytes{")
    });
    // Create a group, so that the lag metrics have a sample.
    await_coordinator(&mut node.wire(), "measured");
    wait_with_backoff("lags are measured", NODE_TIMEOUT, || {
        metrics().contains("tidelog_group_retention_left_seconds{")
            && metrics().contains("tidelog_group_lag_seconds{")
    });
    // Keep a connection open, so that the metric for client software has a sample.
    let mut client = node.wire();
    client.api_versions().expect("a response");
    // Cause an error, so that the error counter has a sample.
    let error_code = node.wire().create_topic("no such name!", &[]).expect("a response");
    assert_ne!(error_code, 0);
    let (_, metrics) = http::get(node.admin_port(), "/metrics").expect("a response");
    let mut shown = families(&metrics);
    shown.extend(families(&controller_metrics()));
    shown.extend(families(&certificate_metrics()));
    shown.extend(families(&mirror_metrics()));
    let unseen: Vec<String> =
        named_in_sources().into_iter().filter(|n| !shown.contains_key(n)).collect();
    assert!(unseen.is_empty(), "named in the sources and not shown: {unseen:?}");

    let path = root().join("docs/metrics.md");
    let document = fs::read_to_string(&path).expect("docs/metrics.md is readable");
    let (head, rest) = document.split_once(BEGIN).expect("the generated part begins");
    let (tables, tail) = rest.split_once(END).expect("the generated part ends");
    let expected = metric_tables(&shown);
    if env::var_os("TIDELOG_REGENERATE").is_some() {
        let document = [head, BEGIN, &expected, END, tail].concat();
        fs::write(&path, document).expect("docs/metrics.md is writable");
        return;
    }
    assert_eq!(tables, expected, "docs/metrics.md is stale; run\n    {REGENERATE}");
}

/// Returns the metrics that only a node with TLS has, from one whose peer has no TLS yet.
fn certificate_metrics() -> String {
    const PLAINTEXT_PEER: &str = "tidelog_peer_plaintext_connections";
    let authority = CertificateAuthority::generate("CA").expect("a CA");
    let issued = authority.issue("node", &[], NODE_TIMEOUT * 10).expect("a certificate");
    let mut cluster = Cluster::new(2, Options::default().expect_node_failures());
    cluster[1].change(|options| {
        options
            .set("listener.security.protocol.map", "PLAINTEXT:PLAINTEXT,CONTROLLER:SSL")
            .set("cluster.plaintext.allowed", "true")
            .set("cluster.node.principals", "User:CN=node")
            .set("ssl.truststore.certificates", authority.certificate_pem())
            .set("ssl.keystore.certificate.chain", &issued.certificate_pem)
            .env("KAFKA_SSL_KEYSTORE_KEY", issued.key_pem.expose())
            .expect_log("cluster.plaintext.allowed")
    });
    cluster.restart();
    let metrics = || http::get(cluster[1].admin_port(), "/metrics").expect("a response").1;
    wait_until("the peer is connected", NODE_TIMEOUT, || metrics().contains(PLAINTEXT_PEER));
    let is_wanted = |line: &&str| line.contains("tidelog_tls_") || line.contains(PLAINTEXT_PEER);
    metrics().split_inclusive('\n').filter(is_wanted).collect()
}

/// Returns the metrics of an active controller in a two-node cluster, after its peer was killed.
fn controller_metrics() -> String {
    let mut cluster = Cluster::start(2, Options::default().expect_node_failures());
    let (leader, other) = if cluster.leader() == 1 { (1, 2) } else { (2, 1) };
    // Each node leads one partition and follows the other.
    NewTopic::new("copied", 2, 2).create(&cluster[leader]);
    let admin_port = cluster[leader].admin_port();
    let metrics = || http::get(admin_port, "/metrics").expect("a response").1;
    let peer_metrics = [
        "tidelog_peer_round_trip_seconds{",
        "tidelog_raft_peer_lag_entries{",
        "tidelog_replication_lag_records{",
    ];
    for shown in peer_metrics {
        wait_with_backoff("the other node is measured", NODE_TIMEOUT, || metrics().contains(shown));
    }
    cluster[other].kill();
    let dropped = "tidelog_peer_messages_dropped_total{";
    wait_until("messages are dropped", NODE_TIMEOUT, || metrics().contains(dropped));
    metrics()
}

#[test]
fn what_is_logged_changes_while_the_broker_runs_and_stays_changed() {
    let mut node = Node::start(Options::default().set("logging.format", "json"));
    let debug = "\"level\":\"DEBUG\"";
    assert!(!node.log_text().contains(debug), "not asked for");
    assert_eq!(set_broker_config(&mut node.wire(), "logging.level", "debug"), 0);
    node.wait_for_log("logging.level was changed");
    let lines = node.log();
    let logged = lines.iter().filter(|line| line.starts_with('{'));
    assert!(logged.count() > 0, "{lines:?}");
    assert!(node.terminate().success());
    node.restart();
    node.wait_for_log(debug);
    assert_ne!(set_broker_config(&mut node.wire(), "logging.level", "loud"), 0, "no level");
    assert_eq!(set_broker_config(&mut node.wire(), "logging.level", "info"), 0);
}

#[test]
fn connection_limits_change_at_runtime_and_never_lock_out_the_operator() {
    let key = "max.connections.per.ip";
    let mut node = Node::start(Options::default().expect_log("connections are being refused"));
    let served = |node: &Node| {
        let connect = |_| {
            let mut wire = Wire::connect(node.port()).ok()?;
            wire.api_versions().ok().map(|_| wire)
        };
        (0..8).map_while(connect).collect::<Vec<_>>().len()
    };
    assert_eq!(set_broker_config(&mut node.wire(), key, "0"), 0);
    wait_until("five are let in", NODE_TIMEOUT, || served(&node) == 5);
    assert!(node.terminate().success());
    node.restart();
    let mut operator = node.wire();
    operator.api_versions().expect("he is let in");
    wait_until("and four beside him", NODE_TIMEOUT, || served(&node) == 4);
    assert_eq!(set_broker_config(&mut operator, key, "1000"), 0);
    wait_until("everybody is", NODE_TIMEOUT, || served(&node) == 8);
}

#[test]
fn startup_logs_a_dynamic_override_of_its_settings_and_how_to_undo_it() {
    let key = "max.connections";
    let overridden = "a dynamic setting overrides the value that this node was started with";
    let mut node = Node::start(Options::default());
    assert_eq!(set_broker_config(&mut node.wire(), key, "15"), 0);
    let lines = |node: &Node, text: &str| -> Vec<String> {
        node.log().into_iter().filter(|line| line.contains(text)).collect()
    };
    let changed = "a dynamic setting changed";
    node.wait_for_log(changed);
    assert!(lines(&node, changed)[0].contains("from=\"-1\" to=\"15\""), "{}", node.log_text());
    assert!(node.terminate().success());
    node.change(|options| options.set(key, "10"));
    node.restart();
    let warnings = lines(&node, overridden);
    assert_eq!(warnings.len(), 1, "{}", node.log_text());
    let undo = "tidelog config unset max.connections";
    for part in [key, "value=\"15\"", "started_with=\"10\"", undo] {
        assert!(warnings[0].contains(part), "no {part}: {}", warnings[0]);
    }
    assert_eq!(alter(&mut node.wire(), ConfigResource::EveryNode, key, None), 0);
    wait_until("it is undone", NODE_TIMEOUT, || lines(&node, changed).len() == 2);
    assert!(lines(&node, changed)[1].contains("from=\"15\" to=\"10\""), "{}", node.log_text());
    assert!(node.terminate().success());
    node.restart();
    assert_eq!(lines(&node, overridden).len(), 1, "nothing is overridden any more");
}

/// Sets a cluster-wide broker config, and returns the error code.
fn set_broker_config(wire: &mut Wire, key: &str, value: &str) -> i16 {
    alter(wire, ConfigResource::EveryNode, key, Some(value))
}

#[test]
fn every_alert_fires_stays_quiet_and_resolves() {
    let dir = root().join("docs/operations");
    let mut promtool = on_path("promtool");
    promtool.args(["check", "rules", "alerts.yml"]).current_dir(&dir);
    run(promtool, "");
    let read = |name: &str| fs::read_to_string(dir.join(name)).expect("a readable file");
    let (rules, tests, runbooks) =
        (read("alerts.yml"), read("alerts_test.yml"), read("runbooks.md"));
    run_alert_tests(&rules, &tests);
    let metrics = fs::read_to_string(root().join("docs/metrics.md")).expect("a readable file");
    let after = |mark: &str| -> Vec<String> {
        let words = rules.match_indices(mark).map(|(position, _)| &rules[position + mark.len()..]);
        words.map(|rest| rest.split_whitespace().next().expect("a word").to_owned()).collect()
    };
    let alerts = after("- alert: ");
    assert!(alerts.len() > 8, "{alerts:?}");
    for alert in &alerts {
        let heading = format!("\n## {alert}\n");
        assert!(runbooks.contains(&heading), "runbooks.md says nothing of {alert}");
        assert!(rules.contains(&format!("runbooks.md#{}\"", alert.to_lowercase())), "{alert}");
        let fires = format!("- alertname: {alert}\n");
        assert!(tests.contains(&fires), "no test in which {alert} fires");
        let quiet = format!("alertname: {alert}, ");
        assert!(tests.contains(&quiet) || alert == "Watchdog", "no test in which {alert} is quiet");
    }
    for name in metric_names(&rules) {
        let name = ["_bucket", "_sum", "_count"]
            .iter()
            .find_map(|end| name.strip_suffix(end))
            .unwrap_or(&name);
        assert!(metrics.contains(&format!("| `{name}` |")), "{name} is no metric of a node");
    }
}

/// Gives each test only the alerts that it names, because promtool evaluates every rule in each.
fn run_alert_tests(rules: &str, tests: &str) {
    const TEST_START: &str = "\n  - name: ";
    let (dir, mut promtool) = (tempfile::tempdir().expect("a folder"), on_path("promtool"));
    promtool.args(["test", "rules"]).current_dir(&dir);
    let (settings, tests) = tests.split_once(TEST_START).expect("a test");
    for (number, test) in tests.split(TEST_START).enumerate() {
        let (rules_file, test_file) = (format!("{number}.yml"), format!("{number}_test.yml"));
        let text = settings.replace("alerts.yml", &rules_file) + TEST_START + test;
        fs::write(dir.path().join(&test_file), text).expect("a new file");
        fs::write(dir.path().join(rules_file), rules_for(test, rules)).expect("a new file");
        promtool.arg(test_file);
    }
    run(promtool, "");
}

/// Removes the alerts that a test doesn't name. Groups and recording rules stay.
fn rules_for(test: &str, rules: &str) -> String {
    let mut is_needed = true;
    let lines = rules.split_inclusive('\n').filter(|line| {
        if let Some(item) = line.trim().strip_prefix("- ") {
            is_needed = item.strip_prefix("alert: ").is_none_or(|name| test.contains(name));
        }
        is_needed
    });
    lines.collect()
}

/// The type, help text and label names of one metric in `/metrics`.
#[derive(Default)]
struct MetricFamily {
    kind: String,
    help: String,
    labels: BTreeSet<String>,
}

fn families(text: &str) -> BTreeMap<String, MetricFamily> {
    let mut families: BTreeMap<String, MetricFamily> = BTreeMap::new();
    for line in text.lines() {
        let mut words = line.splitn(4, ' ');
        let (first, second) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let (third, rest) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        match (first, second) {
            ("#", "HELP") => families.entry(third.to_owned()).or_default().help = rest.to_owned(),
            ("#", "TYPE") => families.entry(third.to_owned()).or_default().kind = rest.to_owned(),
            _ => add_labels(&mut families, line),
        }
    }
    families
}

/// Adds the label names of one sample, `name{label="value",...} number`, to its family. Assumes
/// that label values contain no commas.
fn add_labels(families: &mut BTreeMap<String, MetricFamily>, line: &str) {
    let Some((name, rest)) = line.split_once('{') else { return };
    let is_of = |family: &&String| {
        let end = name.strip_prefix(family.as_str());
        end.is_some_and(|end| ["", "_bucket", "_sum", "_count"].contains(&end))
    };
    let family = families.keys().find(is_of).expect("TYPE comes before samples").clone();
    let (labels, _) = rest.split_once('}').expect("labels end");
    let names = labels.split(',').filter_map(|pair| Some(pair.split_once('=')?.0));
    let names = names.filter(|label| *label != "le").map(str::to_owned);
    families.get_mut(&family).expect("found").labels.extend(names);
}

/// The sections of `docs/metrics.md`, with the prefixes of their metrics' names after `tidelog_`.
const SECTIONS: [(&str, &[&str]); 18] = [
    ("Health", &["limit_", "logging_", "node"]),
    ("Partitions and replication", &["partition", "replication_", "topics", "unclean_"]),
    ("Produce and fetch", &["fetch_", "produce_", "topic_"]),
    ("Requests", &["inflight_", "request", "response_"]),
    ("Connections", &["accept_", "client_", "connections", "network_"]),
    ("Groups", &["group", "share_"]),
    ("Transactions", &["hanging_", "partition_transaction", "transaction"]),
    ("Security and quotas", &["audit_", "authorizer_", "login", "quota_", "tls_"]),
    ("Disk use and retention", &["log_", "partition_size_", "storage_", "stray_", "topic_size_"]),
    ("Compaction", &["log_cleaner_"]),
    ("Tiered storage", &["remote_"]),
    ("Backups", &["backup_"]),
    ("Mirrors", &["mirror_"]),
    ("Schema registry", &["registry_"]),
    ("Write-ahead log and segments", &["wal_"]),
    ("Metadata", &["controller_", "raft_"]),
    ("Other nodes", &["clock_", "peer_"]),
    ("Process", &["build_", "metrics_", "process_"]),
];

/// Returns the section with the longest prefix of the metric's name.
fn section_of(metric: &str) -> &'static str {
    let name = metric.trim_start_matches("tidelog_");
    let matches = SECTIONS.into_iter().flat_map(|(section, prefixes)| {
        prefixes.iter().filter(move |it| name.starts_with(**it)).map(move |it| (it.len(), section))
    });
    matches.max().unwrap_or_else(|| panic!("add a prefix of {metric} to SECTIONS")).1
}

fn metric_tables(families: &BTreeMap<String, MetricFamily>) -> String {
    let mut text = String::new();
    for (section, _) in SECTIONS {
        let heading =
            format!("## {section}\n\n| metric | type | labels | meaning |\n|---|---|---|---|\n");
        text.push_str(&heading);
        for (name, family) in families.iter().filter(|(name, _)| section_of(name) == section) {
            let labels: Vec<String> =
                family.labels.iter().map(|label| format!("`{label}`")).collect();
            writeln!(
                text,
                "| `{name}` | {} | {} | {} |",
                family.kind,
                labels.join(", "),
                family.help
            )
            .expect("writing to a String cannot fail");
        }
        text.push('\n');
    }
    text
}

/// Returns every metric name that appears in the crates' metrics and wiring source files.
fn named_in_sources() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut folders = vec![root().join("crates")];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).expect("a folder") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                folders.push(path);
            } else if path.ends_with("metrics.rs") || path.ends_with("run_server.rs") {
                names.extend(metric_names(&fs::read_to_string(path).expect("text")));
            }
        }
    }
    // Drop prefixes, which aren't complete metric names.
    names.retain(|name| !name.ends_with('_'));
    names
}

fn metric_names(text: &str) -> BTreeSet<String> {
    let starts = text.match_indices("tidelog_").chain(text.match_indices("process_"));
    let is_word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let is_start = |at: usize| !text[..at].ends_with(|c: char| is_word(c) || c == ':');
    let names = starts.filter(|(at, _)| is_start(*at)).map(|(at, _)| {
        text[at..].split(|c: char| !is_word(c)).next().expect("at least the start").to_owned()
    });
    names.filter(|name| name.matches('_').count() > 1).collect()
}
