//! `tidelog dev`: runs a local cluster for experiments and for an application's tests.
//!
//! Each node is a child process of this binary. If one exits, the others keep running, so that
//! users can see how their clients handle the failure.

mod enter_key;
mod faults;
mod node_layout;
mod node_processes;
mod supervisor;
mod temporary_dir;

use std::{
    convert::Infallible,
    env,
    fs::DirBuilder,
    future::pending,
    io,
    os::{
        fd::OwnedFd,
        unix::{fs::DirBuilderExt as _, net::UnixDatagram},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use clap::{Args, value_parser};
use tidelog_base::parse_timeout;
use tokio::{runtime::Builder, time::timeout};

pub use self::node_layout::quoted;
use self::{
    enter_key::EnterKey,
    node_layout::{PORT_MAX, Ports, REGISTRY_PORT, claim_registry_port},
    node_processes::Nodes,
    supervisor::{InputEnded, Supervisor, print_note, print_text},
    temporary_dir::{TemporaryDir, run_cleaner},
};
use crate::{
    data_dir::security_files::VALIDITY_DAYS, runtime::signals::Signals, tools::inspect::Output,
};

/// The startup time after which the user is pointed to the nodes' logs.
const SLOW_START_AFTER: Duration = Duration::from_secs(15);

/// Arguments of `tidelog dev`.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Number of nodes
    #[arg(
        long,
        value_name = "NUMBER",
        default_value_t = 3,
        value_parser = value_parser!(u16).range(1..=15)
    )]
    nodes: u16,
    /// Directory to keep their data in; without one, a temporary directory that is removed at the
    /// end
    #[arg(long, value_name = "DIRECTORY")]
    data_dir: Option<PathBuf>,
    /// Client port of the first node; the other nodes use the next ports. Controller ports are
    /// 10000 higher, and admin ports 552 higher. The first node's schema registry has 8081 if that
    /// is free. 0 selects free ports
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 9092,
        value_parser = value_parser!(u16).range(..=i64::from(PORT_MAX))
    )]
    port_base: u16,
    /// Address on which the nodes listen for clients, the console and the registry. They advertise
    /// 127.0.0.1 either way, so 0.0.0.0 serves a container's published ports
    #[arg(long, value_name = "IP", env = "TIDELOG_DEV_BIND", default_value = "127.0.0.1")]
    #[arg(value_parser = ["127.0.0.1", "0.0.0.0"])]
    bind: String,
    /// Requires TLS, a login and ACLs, with mutual TLS between the nodes
    #[arg(long)]
    secure: bool,
    /// Any setting, for every node; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Kills, pauses and restarts one node at a time, and prints each fault. The same number gives
    /// the same faults
    #[arg(long, value_name = "SEED")]
    faults: Option<u64>,
    /// Time between two faults; a fault lasts between half of it and all of it
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = parse_timeout)]
    #[arg(requires = "faults")]
    fault_interval: Duration,
    /// Ends when standard input does. With a pipe there, the nodes never outlive their test
    #[arg(long)]
    until_eof: bool,
    /// How to print the addresses once all nodes are ready. json prints one line, and all other
    /// text goes to standard error
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// Creates a temporary directory, and removes it when standard input ends
    #[arg(long, hide = true)]
    cleaner: bool,
}

/// Runs the nodes until a signal arrives or all nodes have exited.
///
/// # Errors
/// If a node can't be started, or all nodes have exited on their own.
pub fn run(args: &DevArgs) -> anyhow::Result<()> {
    if args.cleaner {
        return run_cleaner(args.nodes.into());
    }
    let mut ports = Ports::choose(args.port_base, args.nodes)?;
    Ports::check(&ports)?;
    let _claim = add_registries(args, &mut ports)?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    if let Some(dir) = &args.data_dir {
        return runtime.block_on(serve(args, dir, &ports, None));
    }
    let temporary = TemporaryDir::create(ports.len())?;
    let dir = temporary.path.clone();
    let ended = runtime.block_on(serve(args, &dir, &ports, Some(temporary.keep_alive()?)));
    let removed = temporary.remove();
    if let Ok(Some(node)) = removed {
        let text = format!("node {} still runs, so {} stays", node + 1, dir.display());
        print_note(args.output, &text);
    }
    ended.and(removed.map(drop))
}

/// Turns the schema registry on, unless `--set` decides. Returns the claim of its usual port.
fn add_registries(args: &DevArgs, ports: &mut [Ports]) -> anyhow::Result<Option<UnixDatagram>> {
    if args.set.iter().any(|it| it.split('=').next().map(str::trim) == Some("registry.listener")) {
        return Ok(None);
    }
    let claim = (args.port_base != 0).then(claim_registry_port).flatten();
    Ports::add_registries(ports, claim.as_ref().map(|_| REGISTRY_PORT))?;
    if let Some(port) = ports[0].registry.filter(|it| args.port_base != 0 && *it != REGISTRY_PORT) {
        let text =
            format!("port {REGISTRY_PORT} is in use, so the schema registry has port {port}");
        print_note(args.output, &text);
    }
    Ok(claim)
}

async fn serve(
    args: &DevArgs,
    dir: &Path,
    ports: &[Ports],
    keep_alive: Option<OwnedFd>,
) -> anyhow::Result<()> {
    let mut signals = Signals::with_hangup()?;
    // Mode 0700 keeps other users from reading the records.
    let made = DirBuilder::new().recursive(true).mode(0o700).create(node_layout::store_dir(dir));
    made.with_context(|| format!("cannot create {}", dir.display()))?;
    if args.secure || node_layout::security_files(dir, 0).is_secure() {
        create_certificates(dir, ports.len())?;
    }
    let mut nodes = Nodes::start(dir, (&args.bind, ports), &args.set, keep_alive)?;
    let ended = tokio::select! {
        Err(error) = run_nodes(args, dir, ports, &mut nodes) => {
            if error.is::<InputEnded>() { Ok(()) } else { Err(error) }
        }
        _ = signals.next() => Ok(()),
    };
    if args.data_dir.is_none() {
        // A controlled shutdown would only delay the removal of the data.
        nodes.kill();
    }
    tokio::select! {
        () = nodes.stop() => {}
        _ = signals.again() => nodes.kill(),
    }
    ended
}

/// Creates the missing certificates. The first node's directory has the CA.
fn create_certificates(dir: &Path, nodes: usize) -> anyhow::Result<()> {
    let first = node_layout::security_files(dir, 0);
    if !first.exist() {
        first.create_first_node(&[])?;
    }
    let others = (1..nodes).map(|node| node_layout::security_files(dir, node));
    others.filter(|it| !it.exist()).try_for_each(|it| it.issue_node(&first, &[], VALIDITY_DAYS))
}

/// Prints the addresses once the nodes are ready, and supervises them.
async fn run_nodes(
    args: &DevArgs,
    dir: &Path,
    ports: &[Ports],
    nodes: &mut Nodes,
) -> anyhow::Result<Infallible> {
    let output = args.output;
    if let Ok(ready) = timeout(SLOW_START_AFTER, nodes.wait_until_ready()).await {
        ready?;
    } else {
        let logs = dir.join("node-*.log");
        print_note(output, &format!("still starting; the nodes' logs are {}", logs.display()));
        nodes.wait_until_ready().await?;
    }
    let program = env::args().next().unwrap_or_else(|| "tidelog".to_owned());
    let (is_temporary, enter) = (args.data_dir.is_none(), EnterKey::detect());
    // A fault ends the process that the banner would suggest to kill, and its pid may be reused.
    let second = nodes.process_id(1).filter(|_| args.faults.is_none());
    let addresses = match output {
        Output::Table => {
            node_layout::ready_banner(&program, dir, ports, is_temporary, second, enter.is_possible)
        }
        Output::Json => node_layout::ready_json(dir, ports, |node| nodes.process_id(node)),
    };
    print_text(io::stdout(), &addresses);
    let mut supervisor =
        Supervisor { nodes, program, enter, ends_with_input: args.until_eof, output };
    match args.faults {
        Some(seed) => {
            faults::inject(&mut supervisor, (dir, ports), seed, args.fault_interval).await
        }
        None => supervisor.during(pending()).await,
    }
}
