//! Starts real nodes from the settings in the compose file and in the Helm chart.
//!
//! No container engine is involved. Each container's host name resolves to the loopback address,
//! and each of its ports is replaced by a free one.

mod helm_chart;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use kafka_protocol::messages::MetadataRequest;
use serde_json::Value;
use tempfile::TempDir;
use tidelog_tests::{
    cluster::CLUSTER_TIMEOUT,
    external_programs::{on_path, root, run, wait_until},
    http,
    node::{Node, Options},
    ports,
    wire::Wire,
};

/// The ports that a node uses without any setting.
const CLIENT_PORT: u16 = 9092;
const CONTROLLER_PORT: u16 = 9093;

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn the_compose_file_forms_a_cluster_that_the_host_and_prometheus_reach() {
    let compose = &read_yaml(&fs::read_to_string(deploy_file("compose.yml")).unwrap())[0];
    let services = compose["services"].as_object().unwrap();
    let nodes: Vec<_> = services.iter().filter(|(_, it)| it["image"] == "tidelog").collect();
    let containers = nodes.iter().map(|(name, service)| compose_container(name, service));
    let deployment = Deployment::start(containers.collect());
    let inner: Vec<_> =
        nodes.iter().map(|(name, _)| deployment.address(name, CLIENT_PORT)).collect();
    wait_for_brokers(deployment.port("tidelog-1", CLIENT_PORT), &[1, 2, 3], &inner);

    // The host must be sent to the published side of the listener through which it came.
    let published = nodes.iter().map(|(_, it)| text(&it["ports"][0]).rsplit_once(':').unwrap());
    let (outer, targets): (Vec<_>, Vec<_>) = published.map(|(a, b)| (a.to_owned(), b)).unzip();
    for ((name, _), target) in nodes.iter().zip(targets) {
        let port = deployment.port(name, target.parse().unwrap());
        wait_for_brokers(port, &[1, 2, 3], &outer);
    }

    let config = text(&compose["configs"]["prometheus"]["content"]);
    let mut promtool = on_path("promtool");
    promtool.args(["check", "config", "--syntax-only", "/dev/stdin"]);
    run(promtool, config);
    let job = &read_yaml(config)[0]["scrape_configs"][0];
    assert_eq!(job["job_name"], "tidelog", "the alerts select this job");
    let targets = list(&job["static_configs"][0]["targets"]);
    assert_eq!(targets.len(), nodes.len());
    for (host, port) in targets.iter().map(|target| text(target).split_once(':').unwrap()) {
        let port = deployment.port(host, port.parse().unwrap());
        assert_eq!(http::get(port, "/metrics").unwrap().0, 200, "{host}");
    }
    for name in ["alerts", "dashboard"] {
        assert!(deploy_file(text(&compose["configs"][name]["file"])).exists(), "{name}");
    }
}

/// What a container engine would start from the image.
#[derive(Clone)]
struct Container {
    /// The name under which the other containers find it.
    host: String,
    /// The arguments of `tidelog`.
    arguments: Vec<String>,
    variables: BTreeMap<String, String>,
    /// Where its persistent volume is mounted.
    volume: String,
}

fn compose_container(name: &str, service: &Value) -> Container {
    let variables = service["environment"].as_object().expect("a map of variables").iter();
    let (_, volume) = text(&service["volumes"][0]).split_once(':').expect("a named volume");
    Container {
        host: name.to_owned(),
        arguments: Vec::new(),
        variables: variables.map(|(key, value)| (key.clone(), text(value).to_owned())).collect(),
        volume: volume.to_owned(),
    }
}

/// The nodes of some containers, and the ports that replace theirs.
struct Deployment {
    nodes: Vec<Node>,
    ports: BTreeMap<(String, u16), u16>,
    dir: TempDir,
}

impl Deployment {
    /// Starts all containers at once, and waits until they are ready.
    fn start(mut containers: Vec<Container>) -> Deployment {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let hosts: String =
            containers.iter().map(|it| format!("127.0.0.1 {}\n", it.host)).collect();
        fs::write(dir.path().join("hosts"), hosts).expect("a writable directory");
        let mut deployment = Deployment { nodes: Vec::new(), ports: BTreeMap::new(), dir };
        containers.iter_mut().for_each(|container| deployment.add(container));
        for (number, container) in containers.iter().enumerate() {
            let options = deployment.options(container);
            deployment.nodes[number].change(|_| options);
            deployment.nodes[number].spawn();
        }
        deployment.nodes.iter_mut().for_each(Node::wait_until_ready);
        deployment
    }

    /// Gives a container the defaults of the image, a data directory and its ports.
    fn add(&mut self, container: &mut Container) {
        let Container { host, variables, volume, .. } = container;
        let node = Node::at(self.dir.path().join(&host), Options::default());
        assert_eq!(*volume, image_variable("TIDELOG_FALLBACK_LOG_DIRS"), "the data must persist");
        let admin = image_variable("TIDELOG_FALLBACK_ADMIN_LISTENER");
        self.ports.insert((host.clone(), port_of(&admin)), node.admin_port());
        let listeners = variables.get("TIDELOG_LISTENERS").map_or("", String::as_str);
        let listening = listeners.split_terminator(',').map(port_of);
        for port in listening.chain([CLIENT_PORT, CONTROLLER_PORT]) {
            self.ports.insert((host.clone(), port), ports::free());
        }
        // The default listener has a fixed port, so a fallback stands in for it.
        assert_eq!(image_variable("TIDELOG_IMAGE_LISTENS_EVERYWHERE"), "true");
        variables.extend([
            ("TIDELOG_FALLBACK_LOG_DIRS".to_owned(), node.dir().display().to_string()),
            ("TIDELOG_FALLBACK_ADMIN_LISTENER".to_owned(), admin),
            ("TIDELOG_FALLBACK_LISTENERS".to_owned(), format!("PLAINTEXT://:{CLIENT_PORT}")),
        ]);
        self.nodes.push(node);
    }

    fn options(&self, container: &Container) -> Options {
        let arguments: Vec<_> = container.arguments.iter().map(String::as_str).collect();
        let options = Options::default().arguments(&arguments).expect_node_failures();
        let options = options.expect_log("waiting for").hosts_file(&self.dir.path().join("hosts"));
        // The files rely on the default controller port, which has to be replaced too.
        let controller = self.address(&container.host, CONTROLLER_PORT);
        container.variables.iter().fold(options, |options, (name, value)| {
            let entries = value.split(',').map(|entry| self.rewrite(entry, &container.host));
            let mut entries: Vec<_> = entries.collect();
            if name == "TIDELOG_ADVERTISED_LISTENERS" {
                entries.push(format!("CONTROLLER://{controller}"));
            }
            options.env(name, &entries.join(","))
        })
    }

    /// Replaces the port if `entry` is an address of a container, or a wildcard address.
    fn rewrite(&self, entry: &str, own_host: &str) -> String {
        let (scheme, address) = entry.split_at(entry.find("://").map_or(0, |at| at + 3));
        let replaced = address.rsplit_once(':').and_then(|(host, port)| {
            let (owner, host) = match host {
                "" | "0.0.0.0" => (own_host, "127.0.0.1"),
                _ => (host, host),
            };
            let port = self.ports.get(&(owner.to_owned(), port.parse().ok()?))?;
            Some(format!("{scheme}{host}:{port}"))
        });
        replaced.unwrap_or_else(|| entry.to_owned())
    }

    fn port(&self, host: &str, port: u16) -> u16 {
        *self.ports.get(&(host.to_owned(), port)).unwrap_or_else(|| panic!("no {host}:{port}"))
    }

    fn address(&self, host: &str, port: u16) -> String {
        format!("{host}:{}", self.port(host, port))
    }
}

/// Waits until a client on this port learns of exactly these brokers.
fn wait_for_brokers(port: u16, ids: &[i32], addresses: &[String]) {
    let expected: BTreeSet<_> = ids.iter().copied().zip(addresses.iter().cloned()).collect();
    let mut wire = Wire::connect(port).expect("a listener on this port");
    wait_until(&format!("the brokers are {expected:?}"), CLUSTER_TIMEOUT, || {
        let brokers = wire.call(&MetadataRequest::default(), 12).expect("a response").brokers;
        let found = brokers.iter().map(|it| (it.node_id.0, format!("{}:{}", it.host, it.port)));
        found.collect::<BTreeSet<_>>() == expected
    });
}

/// Returns the value that the Dockerfile gives a variable.
fn image_variable(name: &str) -> String {
    let dockerfile = fs::read_to_string(root().join("Dockerfile")).expect("the Dockerfile");
    let mut words = dockerfile.split_whitespace();
    let value = words.find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    value.unwrap_or_else(|| panic!("the Dockerfile doesn't set {name}")).to_owned()
}

fn port_of(address: &str) -> u16 {
    address.rsplit(':').next().and_then(|port| port.parse().ok()).expect("a port")
}

fn deploy_file(name: impl AsRef<Path>) -> PathBuf {
    root().join("docs/operations/deploy").join(name)
}

/// Parses all documents of a YAML text.
fn read_yaml(yaml: &str) -> Vec<Value> {
    let to_json = "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(sys.stdin))))";
    let mut python = Command::new("python3");
    python.args(["-c", to_json]);
    serde_json::from_str(&run(python, yaml)).expect("JSON")
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text"))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("{value} is no list"))
}
