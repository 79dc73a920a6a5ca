//! The startup banner: the node's addresses and example commands.

use std::{
    env,
    io::{self, Write as _},
    net::SocketAddr,
    path::Path,
    sync::mpsc::sync_channel,
    thread,
    time::Duration,
};

use tidelog_broker::config::{BrokerSettings, Endpoint};
use tidelog_console::HOME;
use tidelog_metadata::record::SecurityProtocol;

use crate::{
    data_dir::{
        identity::Identity,
        security_files::{ADMIN, CLIENT_PROPERTIES, LIBRDKAFKA_PROPERTIES, SecurityFiles},
    },
    dev::quoted,
    monitoring::log_queue,
    runtime::sockets::ListenerAddresses,
};

/// How long the start waits for a reader of standard output that has stalled.
const PRINT_TIMEOUT: Duration = Duration::from_secs(1);
/// The banner text between the program's version and the reason why the node is not ready.
pub const NOT_READY: &str = " is running, but not ready: ";

/// What a node reports once it has started.
pub struct StartedNode<'a> {
    /// Why the node is not ready, if an operator must act first.
    pub problem: Option<String>,
    /// The data directory.
    pub dir: &'a Path,
    /// Whether this start has created the data directory's identity.
    pub is_new: bool,
    /// The ids of the node and its cluster.
    pub identity: &'a Identity,
    /// The client listeners.
    pub listeners: &'a [ListenerAddresses],
    /// The URLs of the admin port, unless that is off.
    pub admin: Option<AdminUrls>,
    /// The URL of the schema registry, if that is on.
    pub registry_url: Option<&'a str>,
}

/// The URLs of the admin port.
pub struct AdminUrls {
    /// The scheme and the address that the port is bound to.
    pub base: String,
    /// The console's first page, unless the console is off.
    pub console: Option<String>,
}

/// Returns whether the node is ready, where it listens, and whether its directory is new.
pub fn text(node: &StartedNode<'_>) -> Vec<u8> {
    // Use the program name as typed, since the binary may not be on the `PATH`.
    let program = env::args().next().unwrap_or_else(|| "tidelog".to_owned());
    let mut text = Vec::new();
    let _ = write(&mut text, &program, node);
    text
}

/// Prints to standard output, and ignores errors.
pub fn print(text: Vec<u8>) {
    let (printed, is_printed) = sync_channel(1);
    let _ = thread::Builder::new().name("banner".to_owned()).spawn(move || {
        log_queue::flush(); // a terminal shows both streams
        let _ = printed.send(io::stdout().write_all(&text));
    });
    let _ = is_printed.recv_timeout(PRINT_TIMEOUT);
}

fn write(out: &mut impl io::Write, program: &str, node: &StartedNode<'_>) -> io::Result<()> {
    let StartedNode { ref problem, dir, is_new, identity, listeners, ref admin, registry_url } =
        *node;
    let (cluster_id, node_id) = (identity.cluster_id, identity.node_id);
    // Point out a new directory, since its path may be mistyped.
    let new = if is_new { "new and empty; " } else { "" };
    let version = env!("CARGO_PKG_VERSION");
    match problem {
        None => writeln!(out, "tidelog {version} is ready")?,
        Some(why) => writeln!(out, "tidelog {version}{NOT_READY}{why}")?,
    }
    writeln!(out, "  data      {} ({new}cluster {cluster_id}, node {node_id})", dir.display())?;
    let mut heading = "clients";
    for ListenerAddresses { config, listening, advertised } in listeners {
        let name = if listeners.len() > 1 { format!("{}, ", config.name) } else { String::new() };
        let advertised =
            advertised.as_ref().map(|Endpoint { host, port }| format!("{host}:{port}"));
        let advertised = advertised.as_deref().unwrap_or("no address");
        let protocol = match config.security_protocol {
            SecurityProtocol::Plaintext => String::new(),
            secure if !name.is_empty() && secure.name() == config.name => String::new(),
            secure => format!("{}, ", secure.name()),
        };
        writeln!(out, "  {heading:9} {advertised} ({name}{protocol}listening on {listening})")?;
        heading = "";
    }
    if listeners.is_empty() {
        writeln!(out, "  clients   none: this node is only a controller")?;
    } else if listeners.iter().all(advertises_only_localhost) {
        let address = match listeners {
            [ListenerAddresses { advertised: Some(Endpoint { port, .. }), .. }] => {
                format!("HOST:{port}")
            }
            _ => "NAME://HOST:PORT,...".to_owned(),
        };
        writeln!(out, "            other machines need --advertise {address}")?;
    }
    if let Some(AdminUrls { base, console }) = admin {
        writeln!(out, "  metrics   {base}/metrics")?;
        console.iter().try_for_each(|url| writeln!(out, "  console   {url}"))?;
    }
    registry_url.iter().try_for_each(|url| writeln!(out, "  registry  {url}"))?;
    let first = listeners.iter().find_map(|it| Some((it.advertised.as_ref()?, &it.config)));
    // Show example commands only if the node is ready.
    if let Some((Endpoint { host, port }, config)) = first.filter(|_| problem.is_none()) {
        let mut broker = match (host.as_str(), port) {
            ("localhost", 9092) => String::new(),
            _ => format!(" -b {host}:{port}"),
        };
        let files = SecurityFiles::of(dir);
        let has_admin =
            config.security_protocol.has_sasl() && files.path(CLIENT_PROPERTIES).exists();
        if has_admin {
            write!(out, "{}", secure_examples(program, &files, &format!("{host}:{port}")))?;
            return out.flush();
        }
        if config.security_protocol != SecurityProtocol::Plaintext {
            broker += " --command-config YOUR_CLIENT_PROPERTIES";
        }
        writeln!(out)?;
        writeln!(out, "  produce   echo hello | {program} produce greetings --create{broker}")?;
        writeln!(out, "  consume   {program} consume greetings{broker}")?;
    }
    out.flush()
}

impl AdminUrls {
    /// Returns the URLs of the admin port that is bound to `address`.
    pub fn of(address: SocketAddr, settings: &BrokerSettings) -> AdminUrls {
        let scheme = if settings.admin_has_tls() { "https" } else { "http" };
        // Browsers refuse to open an unspecified address.
        let host = match address.ip().is_unspecified() {
            true => format!("localhost:{}", address.port()),
            false => address.to_string(),
        };
        let console = (settings.console_enable && !settings.is_only_controller())
            .then(|| format!("{scheme}://{host}{HOME}"));
        AdminUrls { base: format!("{scheme}://{address}"), console }
    }
}

/// Returns the commands with which each kind of client logs in as the first user. They name the
/// files with the password, because standard output often ends up in a log.
pub fn secure_examples(program: &str, files: &SecurityFiles, brokers: &str) -> String {
    let [java, librdkafka] = [CLIENT_PROPERTIES, LIBRDKAFKA_PROPERTIES]
        .map(|name| quoted(&files.path(name).to_string_lossy()).into_owned());
    let config = format!("--command-config {java}");
    format!(
        "\x20 user      {ADMIN}, a super user; its password is in {java}\n\
         \n\
         \x20 produce   echo hello | {program} produce greetings --create -b {brokers} {config}\n\
         \x20 consume   {program} consume greetings -b {brokers} {config}\n\
         \x20 kcat      kcat -F {librdkafka} -b {brokers} -L\n\
         \x20 Java      kafka-topics.sh --bootstrap-server {brokers} {config} --list\n"
    )
}

/// Returns whether a listener advertises `localhost`, and has no IP address as its own host.
fn advertises_only_localhost(listener: &ListenerAddresses) -> bool {
    let advertised = listener.advertised.as_ref();
    (listener.listening.ip().is_unspecified() || listener.config.address.host == "localhost")
        && advertised.is_some_and(|advertised| advertised.host == "localhost")
}

#[cfg(test)]
mod tests {
    use tidelog_broker::config::listeners::ListenerConfig;
    use tidelog_types::{BrokerId, Uuid};

    use super::*;
    use crate::data_dir::identity::JoinMode;

    fn listener(name: &str, listening: &str, advertised: Option<(&str, u16)>) -> ListenerAddresses {
        let listening: SocketAddr = listening.parse().expect("an address");
        let config = ListenerConfig {
            name: name.to_owned(),
            address: Endpoint { host: String::new(), port: listening.port() },
            ipv6_only: false,
            security_protocol: SecurityProtocol::Plaintext,
            advertised: None,
        };
        let advertised = advertised.map(|(host, port)| Endpoint { host: host.to_owned(), port });
        ListenerAddresses { config, listening, advertised }
    }

    fn printed(listeners: &[ListenerAddresses], is_new: bool) -> String {
        printed_with(None, listeners, is_new)
    }

    fn printed_with(
        problem: Option<&str>,
        listeners: &[ListenerAddresses],
        is_new: bool,
    ) -> String {
        let uuid = Uuid([1; 16]);
        let node_id = BrokerId(1);
        let (cluster_id, directory_id, beginning) = (uuid, uuid, JoinMode::Alone);
        let identity = Identity {
            cluster_id,
            node_id,
            directory_id,
            raft_id: 1,
            beginning,
            incarnation_id: None,
            generation: 0,
            location: None,
            peer_protocol: None,
        };
        let mut out = Vec::new();
        let (problem, dir) = (problem.map(str::to_owned), Path::new("data"));
        let node = StartedNode {
            problem,
            dir,
            is_new,
            identity: &identity,
            listeners,
            admin: None,
            registry_url: None,
        };
        write(&mut out, "./tidelog", &node).expect("memory");
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn a_directory_that_may_be_mistyped_is_called_new() {
        for (is_new, begins) in [(true, "data (new and empty; cluster "), (false, "data (cluster ")]
        {
            let printed = printed(&[], is_new);
            assert!(printed.contains(&format!("  data      {begins}")), "{printed}");
        }
    }

    #[test]
    fn a_node_that_is_not_ready_says_why_and_gives_no_example() {
        let listeners = [listener("PLAINTEXT", "[::]:9092", Some(("kafka-1", 9092)))];
        let printed = printed_with(Some("disk full"), &listeners, false);
        let first = concat!("tidelog ", env!("CARGO_PKG_VERSION"), " is running, but not ready: ");
        assert!(printed.starts_with(&format!("{first}disk full\n")), "{printed}");
        assert!(printed.contains("kafka-1:9092") && !printed.contains("produce"), "{printed}");
    }

    #[test]
    fn a_node_that_advertises_only_localhost_prints_a_hint() {
        let hint = "other machines need --advertise HOST:9092";
        for (host, listening, hinted) in [
            ("localhost", "0.0.0.0:9092", true),
            ("localhost", "[::]:9092", true),
            ("localhost", "127.0.0.1:9092", false),
            ("kafka-1", "0.0.0.0:9092", false),
        ] {
            let printed = printed(&[listener("PLAINTEXT", listening, Some((host, 9092)))], false);
            assert_eq!(printed.contains(hint), hinted, "{host} {listening}");
        }
    }

    #[test]
    fn a_secure_listener_shows_its_protocol_and_its_commands_take_client_settings() {
        let mut secure = listener("OUT", "127.0.0.1:9092", Some(("localhost", 9092)));
        secure.config.security_protocol = SecurityProtocol::SaslSsl;
        let printed = printed(&[secure], false);
        assert!(printed.contains("localhost:9092 (SASL_SSL, listening on "), "{printed}");
        assert!(printed.contains("consume greetings --command-config YOUR_"), "{printed}");
    }

    #[test]
    fn each_listener_says_what_to_connect_to() {
        let inside = || listener("IN", "[::]:19092", Some(("broker", 19092)));
        let outside = || listener("OUT", "[::]:9092", Some(("localhost", 9092)));
        let shown = |listeners: &[ListenerAddresses]| {
            let printed = printed(listeners, false);
            let lines = printed.lines().skip(2).filter(|line| !line.is_empty());
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        let hidden = listener("HIDDEN", "[::]:1", None);
        assert_eq!(
            shown(&[hidden.clone(), outside(), inside()]),
            [
                "  clients   no address (HIDDEN, listening on [::]:1)",
                "            localhost:9092 (OUT, listening on [::]:9092)",
                "            broker:19092 (IN, listening on [::]:19092)",
                "  produce   echo hello | ./tidelog produce greetings --create",
                "  consume   ./tidelog consume greetings",
            ]
        );
        let last = shown(&[inside()]).pop();
        assert_eq!(
            last.as_deref(),
            Some("  consume   ./tidelog consume greetings -b broker:19092")
        );
        assert_eq!(shown(&[hidden]).len(), 1, "nobody can be told to connect");
        let hint = "            other machines need --advertise NAME://HOST:PORT,...";
        assert_eq!(shown(&[outside(), outside()])[2], hint);
    }
}
