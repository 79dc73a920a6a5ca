//! Reads the admin port of a node that sends no report: it is starting, or the user lacks a right.

use std::{collections::BTreeMap, time::Duration};

use kafka_protocol::messages::DescribeConfigsRequest;
use tidelog_client::{
    ClientSecurity, Cluster, PageClient, PageError,
    request_builders::{BROKER_RESOURCE, DESCRIBE_CONFIGS_VERSION, config_resource},
};
use tidelog_protocol::extensions::{
    problem_facts::WAITS_FOR_SEEDS_HEADER, problem_kinds::ProblemKind,
};

use crate::{cluster_facts::ClusterFacts, log_dirs::DiskSpace};

/// The timeout for each admin page. It is short because a status check must be quick.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);
const OK: u16 = 200;
const SERVICE_UNAVAILABLE: u16 = 503;
/// Metrics that count corruption, each with its description. `/readyz` reports corrupt partitions
/// separately.
const CORRUPTION_METRICS: [(&str, &str); 2] = [
    (
        "tidelog_log_cleaner_uncleanable_partitions",
        "damaged partitions that the log cleaner can't compact",
    ),
    (
        "tidelog_group_coordinator_unreadable_records_total",
        "unreadable records in __consumer_offsets",
    ),
];

/// The data read from a node's `/readyz` and `/metrics` pages.
#[derive(Debug, Clone, PartialEq)]
pub struct AdminPages {
    pub address: String,
    pub free_bytes: Option<u64>,
    pub total_bytes: Option<u64>,
    /// The number of open connections, and the connection limit.
    pub connections: (u64, u64),
    pub problems: Vec<String>,
    /// Whether the node waits for the other nodes in `cluster.seeds`.
    pub waits_for_seeds: bool,
}

impl AdminPages {
    /// Stands in for the pages of a node whose report has everything else.
    pub fn of_disk(address: String, disk: Option<DiskSpace>) -> AdminPages {
        AdminPages {
            address,
            free_bytes: disk.map(|disk| disk.usable_bytes),
            total_bytes: disk.map(|disk| disk.total_bytes),
            connections: (0, u64::MAX),
            problems: Vec::new(),
            waits_for_seeds: false,
        }
    }

    /// Returns the node's problems, unless the reports of the nodes probably have them too. A node
    /// that has not registered yet is in no report.
    pub fn unreported_problems(&self, cluster: &ClusterFacts) -> Vec<String> {
        let mut reported = cluster.nodes.values().flat_map(|node| node.problems());
        if cluster.nodes.values().all(|node| node.report.is_some())
            && reported.any(|problem| problem.kind != ProblemKind::AclsNotEnforced)
        {
            return Vec::new();
        }
        // Report only counts above the limit: this command's own connection is included.
        let (open, limit) = self.connections;
        let full = self.connection_limit_problem().filter(|_| open > limit);
        self.problems.iter().cloned().chain(full).collect()
    }

    /// Returns a message if the connection limit has been reached.
    pub fn connection_limit_problem(&self) -> Option<String> {
        let (open, limit) = self.connections;
        // Local connections may exceed the limit.
        (open >= limit).then(|| format!("{limit} of {limit} connections are in use"))
    }
}

/// Finds the admin address of the bootstrap broker `node`. Returns `None` if the broker is not
/// Tidelog, runs on another machine, or has no admin port.
pub(super) async fn find(cluster: &Cluster, node: i32) -> Option<String> {
    let version = cluster.version::<DescribeConfigsRequest>(DESCRIBE_CONFIGS_VERSION..=1);
    let version = version.filter(|_| cluster.bootstrap.is_local())?;
    let resource = config_resource(BROKER_RESOURCE, &node.to_string(), Some(&["admin.listener"]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let response = cluster.send(&request, version).await.ok()?;
    let mut configs = response.results.iter().flat_map(|broker| &broker.configs);
    let listener = configs.find(|config| config.name.as_str() == "admin.listener")?;
    loopback_address(listener.value.as_deref()?)
}

/// Returns the loopback address with a listener's port. A certificate is more likely to name
/// `localhost` than an IP address.
fn loopback_address(listener: &str) -> Option<String> {
    let (_, port) = listener.rsplit_once(':')?;
    let port = port.parse::<u16>().ok().filter(|port| *port != 0)?;
    let host = if listener.starts_with("https://") { "https://localhost" } else { "127.0.0.1" };
    Some(format!("{host}:{port}"))
}

/// Fetches and parses `/readyz` and `/metrics`.
///
/// # Errors
/// If the address doesn't respond, refuses this client, or is not a Tidelog admin port.
pub async fn query(address: String, security: ClientSecurity) -> Result<AdminPages, PageError> {
    let joined = tokio::task::spawn_blocking(move || query_blocking(&address, &security)).await;
    joined.expect("the task that queries the admin port must not panic")
}

fn query_blocking(address: &str, security: &ClientSecurity) -> Result<AdminPages, PageError> {
    let in_context = |error| match error {
        PageError::Refused(why) => {
            PageError::Refused(format!("the admin port at {address}: {why}"))
        }
        PageError::Unreachable(why) => {
            PageError::Unreachable(format!("the admin port at {address} does not respond: {why}"))
        }
    };
    let scheme = if address.contains("://") { "" } else { "http://" };
    let url = format!("{scheme}{}", address.trim_end_matches('/'));
    let mut client = PageClient::new(&url, security, PAGE_TIMEOUT).map_err(in_context)?;
    // Only `/metrics` asks for the login that `/readyz` needs for its details, so it comes first.
    let metrics = client.get("/metrics").map_err(in_context)?;
    let ready = client.get("/readyz").map_err(in_context)?;
    // A node that is starting can't check logins, but still reports that it isn't ready.
    let is_starting = metrics.status == SERVICE_UNAVAILABLE && ready.status == SERVICE_UNAVAILABLE;
    let waits_for_seeds =
        ready.headers.get(WAITS_FOR_SEEDS_HEADER).is_some_and(|value| value == "true");
    let (is_ready, ready, metrics) = (ready.status == OK, ready.text, read_metrics(&metrics.text));
    if !is_starting && !metrics.keys().any(|name| name.starts_with("tidelog_")) {
        return Err(PageError::Unreachable(format!("{address} is not a Tidelog admin port")));
    }
    Ok(AdminPages {
        address: address.to_owned(),
        free_bytes: metrics.get("tidelog_storage_free_bytes").map(|bytes| *bytes as u64),
        total_bytes: metrics.get("tidelog_storage_total_bytes").map(|bytes| *bytes as u64),
        connections: connections(&metrics),
        problems: readiness(is_ready, &ready).into_iter().chain(problems(&metrics)).collect(),
        waits_for_seeds,
    })
}

/// Extracts the problems from `/readyz`. On a ready node, the first line says "ready" and the
/// others list partitions that reject requests.
fn readiness(is_ready: bool, page: &str) -> Vec<String> {
    let lines = page.lines().map(str::to_owned);
    match is_ready {
        true => lines.skip(1).collect(),
        false => lines.map(|line| format!("the node is not ready: {line}")).collect(),
    }
}

/// Returns the open connections of all listeners, and the connection limit.
fn connections(metrics: &BTreeMap<&str, f64>) -> (u64, u64) {
    let of_listeners = metrics.iter().filter(|(name, _)| name.starts_with("tidelog_connections{"));
    let open: f64 = of_listeners.map(|(_, open)| open).sum();
    let limit = metrics.get("tidelog_connections_limit").map_or(u64::MAX, |limit| *limit as u64);
    (open as u64, limit)
}

/// Parses a Prometheus text page into values, keyed by metric name with labels.
fn read_metrics(page: &str) -> BTreeMap<&str, f64> {
    let samples = page.lines().filter(|line| !line.starts_with('#'));
    let samples = samples.filter_map(|line| line.rsplit_once(' '));
    samples.filter_map(|(name, value)| Some((name, value.parse().ok()?))).collect()
}

fn problems(metrics: &BTreeMap<&str, f64>) -> Vec<String> {
    let value = |name| metrics.get(name).copied().unwrap_or_default();
    let damage = CORRUPTION_METRICS.iter().filter(|(name, _)| value(name) > 0.0);
    damage.map(|(name, what)| format!("{} {what}", value(name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_facts::examples::three_nodes;

    #[test]
    fn the_admin_port_of_a_node_that_has_not_joined_is_not_ignored() {
        let problems = readiness(false, "waiting for the cluster\n");
        let pages = AdminPages { problems, ..AdminPages::of_disk(String::new(), None) };
        let mut cluster = three_nodes();
        assert_eq!(pages.unreported_problems(&cluster), pages.problems);
        cluster.add_problem(2, ProblemKind::DiskFull);
        assert_eq!(pages.unreported_problems(&cluster), Vec::<String>::new());
    }

    #[test]
    fn metrics_reveal_corruption() {
        let page = |damaged: u64| {
            format!(
                "# HELP tidelog_storage_free_bytes Bytes.\ntidelog_storage_free_bytes 50\n\
                 tidelog_storage_total_bytes 1000\ntidelog_connections{{listener=\"a b\"}} 3\n\
                 tidelog_log_cleaner_uncleanable_partitions {damaged}\n"
            )
        };
        assert_eq!(problems(&read_metrics(&page(0))), Vec::<String>::new());
        let damaged = problems(&read_metrics(&page(2)));
        let text = "2 damaged partitions that the log cleaner can't compact";
        assert_eq!(damaged, [text]);
    }

    #[test]
    fn the_connection_limit_applies_to_all_listeners_together() {
        for (inside, outside, limit, expected) in [
            (3, 72, "76", None),
            (4, 72, "76", Some("76 of 76 connections are in use")),
            (9, 72, "76", Some("76 of 76 connections are in use")),
            (9, 72, "9223372036854775807", None),
        ] {
            let page = format!(
                "tidelog_connections{{listener=\"IN SIDE\"}} {inside}\n\
                 tidelog_connections{{listener=\"OUTSIDE\"}} {outside}\n\
                 tidelog_connections_limit {limit}\n"
            );
            let pages = AdminPages {
                connections: connections(&read_metrics(&page)),
                ..AdminPages::of_disk(String::new(), None)
            };
            assert_eq!(pages.connection_limit_problem().as_deref(), expected, "{page}");
        }
    }

    #[test]
    fn a_ready_node_may_still_have_partitions_that_reject_requests() {
        assert_eq!(readiness(true, "ready\n"), Vec::<String>::new());
        assert_eq!(readiness(true, "ready\n1 of 2 partitions ...\n"), ["1 of 2 partitions ..."]);
        assert_eq!(readiness(false, "disk full\n"), ["the node is not ready: disk full"]);
    }

    #[test]
    fn a_discovered_admin_port_is_only_queried_on_loopback() {
        for (listener, expected) in [
            ("127.0.0.1:9644", Some("127.0.0.1:9644")),
            ("0.0.0.0:7000", Some("127.0.0.1:7000")),
            ("[::]:7000", Some("127.0.0.1:7000")),
            ("https://0.0.0.0:7000", Some("https://localhost:7000")),
            ("127.0.0.1:0", None),
            ("", None),
        ] {
            assert_eq!(loopback_address(listener).as_deref(), expected, "{listener}");
        }
    }
}
