//! `tidelog dev`: runs a local cluster of several nodes for experiments.
//!
//! Each node is a child process of this binary. If one exits, the others keep running, so that
//! users can see how their clients handle the failure.

mod enter_key;
mod node_layout;
mod node_processes;

use std::{
    env,
    fs::{self, DirBuilder},
    io::{self, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use clap::{Args, value_parser};
use tidelog_broker::random_uuid;
use tidelog_journal::env::os_file_system::StdFileSystem;
use tokio::{runtime::Builder, time::timeout};

pub use self::node_layout::quoted;
use self::{
    enter_key::EnterKey,
    node_layout::{PORT_MAX, Ports},
    node_processes::{NodeEvent, Nodes},
};
use crate::{
    data_dir::security_files::VALIDITY_DAYS,
    runtime::{acquire_dir_and_ports::is_in_use, signals::Signals},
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
    /// 10000 higher, and admin ports 552 higher. 0 selects free ports
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 9092,
        value_parser = value_parser!(u16).range(..=i64::from(PORT_MAX))
    )]
    port_base: u16,
    /// Requires TLS, a login and ACLs, with mutual TLS between the nodes
    #[arg(long)]
    secure: bool,
    /// Any setting, for every node; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
}

/// Runs the nodes until a signal arrives or all nodes have exited.
///
/// # Errors
/// If a node can't be started, or all nodes have exited on their own.
pub fn run(args: &DevArgs) -> anyhow::Result<()> {
    let ports = Ports::choose(args.port_base, args.nodes)?;
    Ports::check(&ports)?;
    let (dir, is_temporary) = match &args.data_dir {
        Some(dir) => (dir.clone(), false),
        None => (env::temp_dir().join(format!("tidelog-dev-{}", random_uuid())), true),
    };
    // Mode 0700 keeps other users from reading the records.
    let made = DirBuilder::new().recursive(true).mode(0o700).create(node_layout::store_dir(&dir));
    made.with_context(|| format!("cannot create {}", dir.display()))?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(serve(args, &dir, &ports));
    let removed = if is_temporary { remove(&dir, ports.len()) } else { Ok(()) };
    ended?;
    removed.with_context(|| format!("cannot remove {}", dir.display()))
}

/// Removes the nodes' data, unless a node that was restarted by hand is still running.
fn remove(dir: &Path, nodes: usize) -> io::Result<()> {
    let is_in_use = |node: &usize| is_in_use(&StdFileSystem, &dir.join(node_layout::name(*node)));
    let Some(node) = (0..nodes).find(is_in_use) else { return fs::remove_dir_all(dir) };
    print_text(&format!("node {} still runs, so {} stays\n", node + 1, dir.display()));
    Ok(())
}

async fn serve(args: &DevArgs, dir: &Path, ports: &[Ports]) -> anyhow::Result<()> {
    let mut signals = Signals::with_hangup()?;
    if args.secure || node_layout::security_files(dir, 0).is_secure() {
        create_certificates(dir, ports.len())?;
    }
    let mut nodes = Nodes::start(dir, ports, &args.set)?;
    let ended = tokio::select! {
        ended = run_nodes(args, dir, ports, &mut nodes) => ended,
        _ = signals.next() => Ok(()),
    };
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

/// Supervises the nodes. Returns only if startup fails or all nodes have exited.
async fn run_nodes(
    args: &DevArgs,
    dir: &Path,
    ports: &[Ports],
    nodes: &mut Nodes,
) -> anyhow::Result<()> {
    if let Ok(ready) = timeout(SLOW_START_AFTER, nodes.wait_until_ready()).await {
        ready?;
    } else {
        print_text(&format!(
            "still starting; the nodes' logs are {}\n",
            dir.join("node-*.log").display()
        ));
        nodes.wait_until_ready().await?;
    }
    let program = env::args().next().unwrap_or_else(|| "tidelog".to_owned());
    let (is_temporary, second) = (args.data_dir.is_none(), nodes.process_id(1));
    let mut enter = EnterKey::detect();
    print_text(&node_layout::ready_banner(
        &program,
        dir,
        ports,
        is_temporary,
        second,
        enter.is_possible,
    ));
    loop {
        let (node, event) = tokio::select! {
            event = nodes.next_event() => event.expect("at least one node must still be running"),
            () = enter.pressed() => {
                nodes.start_missing()?;
                continue;
            }
        };
        let number = node + 1;
        match event {
            NodeEvent::Ready => {
                let process = nodes.process_id(node).expect("a ready node must have a process id");
                print_text(&format!("node {number} is ready again (process {process})\n"));
            }
            NodeEvent::NotReady(why) => {
                print_text(&format!("node {number} runs again, but isn't ready: {why}\n"))
            }
            NodeEvent::Exited(status) if nodes.is_any_running() => {
                let then = match enter.is_possible {
                    true => "; Enter starts it again".to_owned(),
                    false => format!(
                        "; this starts it again:\n  {}",
                        nodes.shell_command(&program, node)
                    ),
                };
                let log = nodes.log(node).display();
                print_text(&format!(
                    "node {number} has ended ({status}); its log is {log}{then}\n"
                ));
            }
            NodeEvent::Exited(status) => bail!(
                "node {number} has ended ({status}), and no other is left running\n{}",
                nodes.last_lines(node)
            ),
        }
    }
}

/// Prints to standard output, ignoring write errors.
fn print_text(text: &str) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}
