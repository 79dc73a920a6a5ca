//! A real Prometheus, with the manual's configuration and the shipped rules in shortened time.

use std::{
    fs::{self, File},
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use serde_json::Value;
use tempfile::TempDir;
use tidelog_tests::{
    cluster::Cluster,
    external_programs::{on_path, root},
    http,
    node::Node,
    ports,
};

/// How long a minute of the rules lasts. Their shortest window must hold several scrapes.
const MINUTE: Duration = Duration::from_secs(2);
const SCRAPE_INTERVAL: &str = "1s";
/// The targets in the manual's `prometheus.yml`.
const EXAMPLE_TARGETS: &str = r#"["node1:9644", "node2:9644", "node3:9644"]"#;
const TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A Prometheus process, which ends when this is dropped.
pub struct Prometheus {
    process: Child,
    port: u16,
    dir: TempDir,
}

impl Prometheus {
    /// Starts a Prometheus that scrapes every node of the cluster.
    pub fn of(cluster: &Cluster) -> Prometheus {
        Prometheus::start(cluster.numbers().map(|number| &cluster[number]))
    }

    /// Starts a Prometheus that scrapes these nodes.
    pub fn start<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Prometheus {
        Prometheus::with_files(&[
            ("prometheus.yml", configuration(0, nodes)),
            ("alerts.yml", shorten_rules(&shipped("alerts.yml"))),
        ])
    }

    /// Starts a Prometheus in a folder with these files. One must be `prometheus.yml`.
    pub fn with_files(files: &[(&str, String)]) -> Prometheus {
        let (dir, port) = (tempfile::tempdir().expect("a temporary directory"), ports::free());
        for (name, text) in files {
            fs::write(dir.path().join(name), text).expect("a new file");
        }
        let log = File::create(dir.path().join("log")).expect("a new file");
        let mut command = on_path("prometheus");
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
        command.current_dir(dir.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        let process = command.spawn().expect("prometheus runs: scripts/setup installs it");
        let prometheus = Prometheus { process, port, dir };
        let is_ready = || http::get(port, "/-/ready").is_ok_and(|(status, _)| status == 200);
        prometheus.wait_until("Prometheus is ready", is_ready, || ());
        prometheus.wait_for("min(up) == 1", || ());
        prometheus
    }

    /// Repeats `cause` until the alert fires with these labels, which are PromQL matchers.
    pub fn wait_until_firing(&self, alert: &str, labels: &str, cause: impl FnMut()) {
        let firing = format!("ALERTS{{alertname='{alert}',alertstate='firing',{labels}}}");
        self.wait_for(&firing, cause);
    }

    /// Repeats `load` until the alert is neither firing nor pending. All nodes must be scraped,
    /// because missing data ends an alert too.
    pub fn wait_until_resolved(&self, alert: &str, load: impl FnMut()) {
        let is_scraped = "min(min_over_time(up[3s])) == 1";
        self.wait_for(&format!("{is_scraped} unless on () ALERTS{{alertname='{alert}'}}"), load);
    }

    /// Returns whether the alert has ever been pending or firing.
    pub fn has_raised(&self, alert: &str) -> bool {
        !self.query(&format!("count_over_time(ALERTS{{alertname='{alert}'}}[1d])")).is_empty()
    }

    /// Repeats `meanwhile` until the query returns a number.
    pub fn wait_for(&self, query: &str, meanwhile: impl FnMut()) {
        let is_number = |sample: &Value| sample["value"][1] != "NaN";
        self.wait_until(query, || self.query(query).iter().any(is_number), meanwhile);
    }

    /// Runs an instant query, and returns its samples.
    pub fn query(&self, query: &str) -> Vec<Value> {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let response = http::get(self.port, &format!("/api/v1/query?query={encoded}"));
        let (status, body) = response.expect("a response");
        assert_eq!(status, 200, "{query}: {body}");
        let body: Value = serde_json::from_str(&body).expect("JSON");
        body["data"]["result"].as_array().expect("a vector").clone()
    }

    fn wait_until(&self, what: &str, holds: impl Fn() -> bool, mut meanwhile: impl FnMut()) {
        let deadline = Instant::now() + TIMEOUT;
        while !holds() {
            let log = || fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            assert!(Instant::now() < deadline, "not within {TIMEOUT:?}: {what}\n{}", log());
            meanwhile();
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the matcher for the series of this node.
pub fn instance(node: &Node) -> String {
    format!("instance='{}'", target(node))
}

/// Reads a file of `docs/operations`.
pub fn shipped(name: &str) -> String {
    fs::read_to_string(root().join("docs/operations").join(name)).expect("a readable file")
}

fn target(node: &Node) -> String {
    format!("127.0.0.1:{}", node.admin_port())
}

/// Returns one of the manual's examples of `prometheus.yml`, with these nodes as its targets.
pub fn configuration<'a>(example: usize, nodes: impl IntoIterator<Item = &'a Node>) -> String {
    let targets = Vec::from_iter(nodes.into_iter().map(target));
    let page = shipped("monitoring.md");
    let rest = page.split("```yaml\n").nth(example + 1).expect("the page has a prometheus.yml");
    let (example, _) = rest.split_once("```").expect("the block ends");
    assert!(example.contains(EXAMPLE_TARGETS), "{example}");
    example.replace(EXAMPLE_TARGETS, &format!("{targets:?}")).replace("15s", SCRAPE_INTERVAL)
}

/// Shortens the durations in the `expr` and `for` lines, and the limit on a process's age.
fn shorten_rules(rules: &str) -> String {
    let rules = rules.replace("time() - 600", &format!("time() - {}", 10 * MINUTE.as_secs()));
    let has_windows = |line: &str| ["expr:", "for:"].iter().any(|it| line.trim().starts_with(it));
    let lines = rules.split_inclusive('\n');
    lines
        .map(|line| if has_windows(line) { shorten_durations(line) } else { line.into() })
        .collect()
}

/// Scales every duration in minutes or hours, so that a minute lasts [`MINUTE`].
pub fn shorten_durations(text: &str) -> String {
    let shorten = |word: &str| {
        let (count, unit) = word.split_at(word.find(|c: char| !c.is_ascii_digit())?);
        let minutes = match unit.trim_end_matches([' ', ']', ':', '\n']) {
            "m" => 1,
            "h" => 60,
            _ => return None,
        };
        let shortened = MINUTE * minutes * count.parse::<u32>().ok()?;
        Some(format!("{}s{}", shortened.as_secs(), &unit[1..]))
    };
    let words = text.split_inclusive([' ', '[', ']', ':']);
    words.map(|word| shorten(word).unwrap_or_else(|| word.to_owned())).collect()
}

#[test]
fn only_the_durations_of_rules_are_shortened() {
    let rule = "  expr: f(a:b[30m:1m]) > c offset 1h > 30\n  for: 5m\n  summary: for 5m\n";
    let expected = "  expr: f(a:b[60s:2s]) > c offset 120s > 30\n  for: 10s\n  summary: for 5m\n";
    assert_eq!(shorten_rules(rule), expected);
}
