//! The ports, directories and command lines of the `tidelog dev` nodes, and the banner that lists
//! them.

use std::{
    borrow::Cow,
    io::ErrorKind,
    net::{Ipv4Addr, TcpListener},
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{self as unix, UnixDatagram},
    },
    path::{self, Path, PathBuf},
    process,
    sync::atomic::{AtomicU32, Ordering},
};

use anyhow::anyhow;
use serde::Serialize;
use tidelog_console::HOME;
use tidelog_types::{Secret, secret::redact};

use crate::{
    data_dir::security_files::SecurityFiles,
    remote_store::{DEFAULT_FOLDER, location::URL},
    runtime::{
        banner::secure_examples,
        ready_json::{absolute, command_config, one_line},
    },
    settings::{key_prefix, may_be_secret},
};

/// The offsets of a node's controller and admin ports from its client port.
const CONTROLLER_PORT_OFFSET: u16 = 10_000;
const ADMIN_PORT_OFFSET: u16 = 552;
/// The usual port of a schema registry.
pub const REGISTRY_PORT: u16 = 8081;
/// The highest base port that leaves space for 15 controller ports.
pub const PORT_MAX: u16 = u16::MAX - CONTROLLER_PORT_OFFSET - 15;
/// The range searched for free ports, below the kernel's ephemeral ports.
const FREE_FROM: u32 = 12_000;
const FREE: u32 = 20_000;
/// The flag that makes a node exit when `tidelog dev` is killed.
const ENDS_WITH_PARENT: &str = "--ends-with-parent=";
/// Defaults for a small directory and a quick first read. Unlike `--set`, these variables yield to
/// all of the user's settings. A WAL file holds a batch of the default `message.max.bytes`, which
/// a mirror needs.
pub const DEFAULTS: [(&str, &str); 7] = [
    ("TIDELOG_FALLBACK_GROUP_INITIAL_REBALANCE_DELAY_MS", "0"),
    ("TIDELOG_FALLBACK_GROUP_STREAMS_INITIAL_REBALANCE_DELAY_MS", "0"),
    ("TIDELOG_FALLBACK_NODE_DISK_RESERVE_ENABLE", "false"),
    ("TIDELOG_FALLBACK_RAFT_SEGMENT_BYTES", "262144"),
    ("TIDELOG_FALLBACK_WAL_FILE_BYTES", "2097152"),
    ("TIDELOG_FALLBACK_WAL_FIRST_FILE_BYTES", "1048576"),
    ("TIDELOG_FALLBACK_WAL_MAX_BYTES", "134217728"),
];

/// The ports of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    /// The port of the client listener.
    pub clients: u16,
    /// The port of the controller listener.
    pub controller: u16,
    /// The port for metrics and health checks.
    pub admin: u16,
    /// The port of the schema registry, unless the user's settings decide.
    pub registry: Option<u16>,
}

impl Ports {
    /// Returns the address for clients.
    pub fn client_address(&self) -> String {
        format!("127.0.0.1:{}", self.clients)
    }

    /// Returns the ports of `count` nodes, starting at `base`. Picks free ports if `base` is 0.
    pub fn choose(base: u16, count: u16) -> anyhow::Result<Vec<Ports>> {
        if base != 0 {
            let ports = |clients| Ports {
                clients,
                controller: clients + CONTROLLER_PORT_OFFSET,
                admin: clients + ADMIN_PORT_OFFSET,
                registry: None,
            };
            return Ok((base..base + count).map(ports).collect());
        }
        let ports = |_| {
            Ok(Ports {
                clients: free_port()?,
                controller: free_port()?,
                admin: free_port()?,
                registry: None,
            })
        };
        (0..count).map(ports).collect()
    }

    /// Gives each node a port for its schema registry: `first` or a free one.
    pub fn add_registries(ports: &mut [Ports], mut first: Option<u16>) -> anyhow::Result<()> {
        let taken =
            Vec::from_iter(ports.iter().flat_map(|it| [it.clients, it.controller, it.admin]));
        for node in ports {
            while node.registry.is_none_or(|port| taken.contains(&port)) {
                node.registry = Some(first.take().map_or_else(free_port, Ok)?);
            }
        }
        Ok(())
    }

    fn registry_url(&self, dir: &Path) -> Option<String> {
        let scheme = if security_files(dir, 0).is_secure() { "https" } else { "http" };
        Some(format!("{scheme}://127.0.0.1:{}", self.registry?))
    }

    /// Checks that the ports are free, before anything is created on disk.
    ///
    /// # Errors
    /// If a port is in use or cannot be bound.
    pub fn check(ports: &[Ports]) -> anyhow::Result<()> {
        let is_alone = ports.len() == 1;
        for Ports { clients, controller, admin, .. } in ports {
            let controller = Some(controller).filter(|_| !is_alone);
            for port in [clients, admin].into_iter().chain(controller) {
                let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, *port)) else { continue };
                return Err(match error.kind() {
                    ErrorKind::AddrInUse => anyhow!(
                        "another process listens on port {port}, perhaps another `tidelog dev`; \
                         pass --port-base 0 to use free ports"
                    ),
                    _ => anyhow!(error).context(format!("cannot listen on 127.0.0.1:{port}")),
                });
            }
        }
        Ok(())
    }
}

/// Reserves [`REGISTRY_PORT`] against other `tidelog dev` processes, if it is free. A node binds it
/// only later.
pub fn claim_registry_port() -> Option<UnixDatagram> {
    let name = unix::SocketAddr::from_abstract_name(format!("tidelog-dev-{REGISTRY_PORT}")).ok()?;
    let claim = UnixDatagram::bind_addr(&name).ok()?;
    TcpListener::bind((Ipv4Addr::LOCALHOST, REGISTRY_PORT)).ok().map(|_| claim)
}

fn free_port() -> anyhow::Result<u16> {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let mut tried =
        (0..FREE).map(|_| candidate_port(process::id(), TRIED.fetch_add(1, Ordering::Relaxed)));
    let free = tried.find(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok());
    free.ok_or_else(|| anyhow!("no free ports from {FREE_FROM} to {}", FREE_FROM + FREE))
}

/// Returns the next candidate in a process's search for a free port. The nodes bind it only later,
/// so processes with consecutive pids get different candidates.
fn candidate_port(process: u32, tried: u32) -> u16 {
    let port = FREE_FROM + process.wrapping_mul(7_919).wrapping_add(tried) % FREE;
    u16::try_from(port).expect("the port must be below 65,536")
}

/// Returns a node's command-line arguments. The cluster's own settings come last, so that the
/// user's `--set` can't override them.
pub fn arguments(
    dir: &Path,
    node: usize,
    (bind, ports): (&str, &[Ports]),
    set: &[String],
) -> Vec<String> {
    let Ports { clients, controller, admin, .. } = ports[node];
    let data = dir.join(name(node));
    let (mut for_nodes, mut seeds) = (String::new(), String::new());
    if ports.len() > 1 {
        for_nodes = format!(",CONTROLLER://127.0.0.1:{controller}");
        seeds = list(ports, |ports| ports.controller);
    }
    let mut arguments = vec!["serve".to_owned(), format!("{ENDS_WITH_PARENT}{}", process::id())];
    for (flag, value) in [
        ("--data-dir", data.display().to_string()),
        ("--node-id", (node + 1).to_string()),
        ("--listen", format!("{bind}:{clients}{for_nodes}")),
        ("--advertise", format!("127.0.0.1:{clients}{for_nodes}")),
        ("--admin", format!("{bind}:{admin}")),
    ] {
        arguments.extend([flag.to_owned(), value]);
    }
    let registry = ports[node].registry_url(dir).map(|url| url.replace("127.0.0.1", bind));
    arguments.extend(registry.into_iter().flat_map(|url| ["--registry".to_owned(), url]));
    let store = format!("{URL}=file://{}", store_dir(dir).display());
    let mut defaults = vec![store, "console.write=true".to_owned()];
    // Any Kafka client can read them too.
    defaults.extend((bind != "127.0.0.1").then(|| "console.records.anonymous=true".to_owned()));
    let ours =
        [format!("cluster.seeds={seeds}"), "controller.listener.names=CONTROLLER".to_owned()];
    for setting in defaults.into_iter().chain(set.iter().cloned()).chain(ours) {
        arguments.extend(["--set".to_owned(), setting]);
    }
    arguments
}

/// Returns the shell command for starting a node by hand, with secrets hidden.
pub fn shell_command(program: &str, arguments: &[String]) -> String {
    // A node that is started by hand is not tied to its parent process.
    let own = arguments.iter().filter(|argument| !argument.starts_with(ENDS_WITH_PARENT));
    let shown = own.map(|word| match key_prefix(word) {
        key if may_be_secret(key) => format!("{key}={}", Secret::HIDDEN),
        _ => word
            .split_once('=')
            .map_or_else(|| word.clone(), |(key, value)| format!("{key}={}", redact(value))),
    });
    let words =
        [program.to_owned()].into_iter().chain(shown).map(|word| quoted(&word).into_owned());
    words.collect::<Vec<_>>().join(" ")
}

/// Quotes a word for the shell, if necessary.
pub fn quoted(word: &str) -> Cow<'_, str> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-./:,=@%+".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.into(),
        false => format!("'{}'", word.replace('\'', r"'\''")).into(),
    }
}

/// Returns the name of a node's data directory, which is also the stem of its log file.
pub fn name(node: usize) -> String {
    format!("node-{}", node + 1)
}

/// Returns the path of a node's log file.
pub fn log_file(dir: &Path, node: usize) -> PathBuf {
    dir.join(format!("{}.log", name(node)))
}

/// Returns the absolute path of the remote store that the nodes share.
pub fn store_dir(dir: &Path) -> PathBuf {
    let store = dir.join(DEFAULT_FOLDER);
    path::absolute(&store).unwrap_or(store)
}

/// Returns a node's certificates and credentials, which exist only in a secure cluster.
pub fn security_files(dir: &Path, node: usize) -> SecurityFiles {
    SecurityFiles::of(dir.join(name(node)))
}

/// Returns the banner that is printed once all nodes are ready. `second` is the pid of node 2;
/// `enter` is whether pressing Enter restarts it.
pub fn ready_banner(
    program: &str,
    dir: &Path,
    ports: &[Ports],
    is_temporary: bool,
    second: Option<u32>,
    enter: bool,
) -> String {
    let brokers = list(ports, |ports| ports.clients);
    let admins = ports.iter().map(|ports| format!("http://127.0.0.1:{}/metrics", ports.admin));
    let admins: Vec<String> = admins.collect();
    let fate = if is_temporary { " (deleted on exit; pass --data-dir to keep it)" } else { "" };
    let nodes = match ports.len() {
        1 => "1 node is".to_owned(),
        count => format!("{count} nodes are"),
    };
    let again = if enter { "; Enter starts it again" } else { "" };
    let failure = second.map(|process| {
        format!("\x20 failure   kill -9 {process}  # ends node 2, and the others go on{again}\n")
    });
    let registries = Vec::from_iter(ports.iter().filter_map(|ports| ports.registry_url(dir)));
    let registry = match registries.is_empty() {
        true => String::new(),
        false => format!("  registry  {}\n", registries.join(",")),
    };
    let files = security_files(dir, 0);
    let examples = if files.is_secure() {
        secure_examples(program, &files, &brokers)
    } else {
        format!(
            "\n\
             \x20 produce   echo hello | {program} produce greetings --create -b {brokers}\n\
             \x20 consume   {program} consume greetings -b {brokers}\n\
             \x20 kcat      kcat -b {brokers} -L\n\
             \x20 Java      kafka-console-producer.sh --bootstrap-server {brokers} \
             --topic greetings\n"
        )
    };
    format!(
        "{nodes} ready; Ctrl-C ends {}\n\
         \x20 data      {}{fate}\n\
         \x20 metrics   {}\n\
         \x20 console   http://127.0.0.1:{}{HOME}\n\
         {registry}\
         \x20 brokers   {brokers}\n\
         {examples}{}",
        if ports.len() == 1 { "it" } else { "them" },
        dir.display(),
        admins.join(" "),
        ports[0].admin,
        failure.unwrap_or_default(),
    )
}

#[derive(Serialize)]
struct ClusterAddresses {
    bootstrap_servers: String,
    command_config: Option<String>,
    console_url: String,
    schema_registry_url: Option<String>,
    data_dir: String,
    nodes: Vec<NodeAddresses>,
}

#[derive(Serialize)]
struct NodeAddresses {
    node_id: usize,
    pid: Option<u32>,
    address: String,
    admin_url: String,
    schema_registry_url: Option<String>,
    log: String,
}

/// Returns the line that `-o json` prints in place of the banner.
pub fn ready_json(dir: &Path, ports: &[Ports], pid: impl Fn(usize) -> Option<u32>) -> String {
    let nodes = ports.iter().enumerate().map(|(node, ports)| NodeAddresses {
        node_id: node + 1,
        pid: pid(node),
        address: ports.client_address(),
        admin_url: format!("http://127.0.0.1:{}", ports.admin),
        schema_registry_url: ports.registry_url(dir),
        log: absolute(&log_file(dir, node)),
    });
    one_line(&ClusterAddresses {
        bootstrap_servers: list(ports, |ports| ports.clients),
        command_config: command_config(&security_files(dir, 0)),
        console_url: format!("http://127.0.0.1:{}{HOME}", ports[0].admin),
        schema_registry_url: ports[0].registry_url(dir),
        data_dir: absolute(dir),
        nodes: nodes.collect(),
    })
}

fn list(ports: &[Ports], port: impl Fn(&Ports) -> u16) -> String {
    let addresses = ports.iter().map(|ports| format!("127.0.0.1:{}", port(ports)));
    addresses.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Parser as _;

    use super::*;
    use crate::{
        cli::{Cli, Command},
        settings::LoadedSettings,
    };

    #[test]
    fn ports_match_the_documentation_and_free_ports_are_distinct() {
        let ports = Ports::choose(9092, 3).expect("ports");
        let last = Ports { clients: 9094, controller: 19094, admin: 9646, registry: None };
        assert_eq!((ports.len(), ports[2]), (3, last));
        assert!(Ports::choose(PORT_MAX, 15).is_ok(), "the highest fits");
        let free = Ports::choose(0, 15).expect("ports");
        let all = free.iter().flat_map(|node| [node.clients, node.controller, node.admin]);
        assert_eq!(all.collect::<BTreeSet<u16>>().len(), 45, "{free:?}");
    }

    #[test]
    fn processes_that_start_together_try_different_ports() {
        const EACH: u32 = 45; // what 15 nodes need
        for first in [1, 4_711, u32::MAX - 50] {
            let processes = (first..).take(50);
            let tried = processes
                .flat_map(|process| (0..EACH).map(move |tried| candidate_port(process, tried)));
            let tried: Vec<u16> = tried.collect();
            let different: BTreeSet<u16> = tried.iter().copied().collect();
            assert_eq!(different.len(), tried.len(), "from process {first} on");
        }
    }

    #[test]
    fn every_node_gets_the_settings_of_a_cluster_member() {
        for (count, is_alone, bind) in [(1, true, "127.0.0.1"), (3, false, "0.0.0.0")] {
            let ports = Ports::choose(9092, count).expect("ports");
            for node in 0..ports.len() {
                let set = ["num.partitions=4".to_owned(), "cluster.seeds=elsewhere:1".to_owned()];
                let line = arguments(Path::new("/data"), node, (bind, &ports), &set);
                let line = ["tidelog".to_owned()].into_iter().chain(line);
                let Ok(Cli { command: Some(Command::Serve(args)), .. }) = Cli::try_parse_from(line)
                else {
                    panic!("it starts a node")
                };
                let loaded = LoadedSettings::read(&args.serve);
                assert_eq!((loaded.problems, loaded.warnings), (vec![], vec![]));
                let broker = loaded.settings.broker;
                assert_eq!((broker.node_id, broker.num_partitions), (node as i32 + 1, 4));
                assert_eq!(broker.log_dirs, format!("/data/node-{}", node + 1));
                assert_eq!(broker.is_standalone(), is_alone);
                assert!(broker.listeners.starts_with(&format!("PLAINTEXT://{bind}:")));
                assert!(broker.advertised_listeners.starts_with("PLAINTEXT://127.0.0.1:"));
                assert_eq!(broker.remote_storage_url, "file:///data/remote");
            }
        }
    }

    #[test]
    fn each_client_has_a_line_to_copy() {
        let ports = Ports::choose(9092, 3).expect("ports");
        let said = ready_banner("./tidelog", Path::new("/data"), &ports, false, Some(42), true);
        let brokers = "127.0.0.1:9092,127.0.0.1:9093,127.0.0.1:9094";
        for line in [
            "3 nodes are ready; Ctrl-C ends them".to_owned(),
            "  data      /data".to_owned(),
            format!("  consume   ./tidelog consume greetings -b {brokers}"),
            format!("  kcat      kcat -b {brokers} -L"),
            "  failure   kill -9 42  # ends node 2, and the others go on; Enter starts it again"
                .to_owned(),
        ] {
            assert!(said.lines().any(|said| said == line), "{line} in {said}");
        }
        let one = ready_banner("tidelog", Path::new("/data"), &ports[..1], true, None, true);
        assert!(one.starts_with("1 node is ready; Ctrl-C ends it\n"), "{one}");
    }

    #[test]
    fn a_shell_command_is_quoted_correctly() {
        let arguments = ["--ends-with-parent=7", "--data-dir", "it's $HOME", "a=b,c:1/%p", ""];
        let line = shell_command("echo", &arguments.map(str::to_owned));
        assert_eq!(line, r"echo --data-dir 'it'\''s $HOME' a=b,c:1/%p ''");
        let said = process::Command::new("sh").args(["-c", &line]).output().expect("a shell");
        assert_eq!(said.stdout, b"--data-dir it's $HOME a=b,c:1/%p \n");
    }

    #[test]
    fn a_shell_command_hides_secrets() {
        let arguments = ["--set", "ssl.key.password=hunter2"].map(str::to_owned);
        assert_eq!(shell_command("t", &arguments), "t --set 'ssl.key.password=[hidden]'");
    }

    #[test]
    fn a_port_in_use_is_named_in_the_error() {
        let mut ports = Ports::choose(0, 2).expect("ports");
        assert!(Ports::check(&ports).is_ok(), "{ports:?}");
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        ports[0].controller = taken.local_addr().expect("an address").port();
        let refusal = Ports::check(&ports).expect_err("it is taken").to_string();
        assert!(refusal.contains(&format!("port {}", ports[0].controller)), "{refusal}");
        assert!(Ports::check(&ports[..1]).is_ok(), "one node has no others to listen for");
    }
}
