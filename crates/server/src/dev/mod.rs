//! `tidelog dev`: several nodes on this machine as one cluster, for whoever wants to try something.
//!
//! Each node is a process of this binary. If one ends, the others go on, so that people see what
//! their clients make of it.

mod enter;
mod layout;
mod nodes;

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
use tidelog_journal::env::std::StdFileSystem;
use tokio::{runtime::Builder, time::timeout};

use self::{
    enter::Enter,
    layout::{PORT_MAX, Ports},
    nodes::{News, Nodes},
};
use crate::runtime::{claim::is_in_use, signals::Signals};

/// How long a start may take before it is told where to look.
const PATIENCE: Duration = Duration::from_secs(15);

/// What to start.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// How many nodes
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
    /// Port of the first node for clients, the others have the next ones; controllers are 10000
    /// above, metrics and health 552 above. 0 takes free ones
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 9092,
        value_parser = value_parser!(u16).range(..=i64::from(PORT_MAX))
    )]
    port_base: u16,
    /// Any setting, for every node; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
}

/// Runs the nodes until a signal, or until none is left.
///
/// # Errors
/// When one can't be started, or all have ended by themselves.
pub fn run(args: &DevArgs) -> anyhow::Result<()> {
    let ports = Ports::choose(args.port_base, args.nodes)?;
    Ports::check(&ports)?;
    let (dir, is_temporary) = match &args.data_dir {
        Some(dir) => (dir.clone(), false),
        None => (env::temp_dir().join(format!("tidelog-dev-{}", random_uuid())), true),
    };
    // Records are nobody else's business.
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    made.with_context(|| format!("cannot create {}", dir.display()))?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(serve(args, &dir, &ports));
    let removed = if is_temporary { remove(&dir, ports.len()) } else { Ok(()) };
    ended?;
    removed.with_context(|| format!("cannot remove {}", dir.display()))
}

/// Removes what the nodes have stored, unless one runs that somebody has started again by hand.
fn remove(dir: &Path, nodes: usize) -> io::Result<()> {
    let is_in_use = |node: &usize| is_in_use(&StdFileSystem, &dir.join(layout::name(*node)));
    let Some(node) = (0..nodes).find(is_in_use) else { return fs::remove_dir_all(dir) };
    say(&format!("node {} still runs, so {} stays\n", node + 1, dir.display()));
    Ok(())
}

async fn serve(args: &DevArgs, dir: &Path, ports: &[Ports]) -> anyhow::Result<()> {
    let mut signals = Signals::with_hangup()?;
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

/// Ends only if the nodes do.
async fn run_nodes(
    args: &DevArgs,
    dir: &Path,
    ports: &[Ports],
    nodes: &mut Nodes,
) -> anyhow::Result<()> {
    if let Ok(ready) = timeout(PATIENCE, nodes.wait_until_ready()).await {
        ready?;
    } else {
        say(&format!("still starting; the nodes' logs are {}\n", dir.join("node-*.log").display()));
        nodes.wait_until_ready().await?;
    }
    let program = env::args().next().unwrap_or_else(|| "tidelog".to_owned());
    let (is_temporary, second) = (args.data_dir.is_none(), nodes.process_id(1));
    let mut enter = Enter::find();
    say(&layout::told(&program, dir, ports, is_temporary, second, enter.is_possible));
    loop {
        let (node, news) = tokio::select! {
            news = nodes.news() => news.expect("the last one's end is the end"),
            () = enter.pressed() => {
                nodes.start_missing()?;
                continue;
            }
        };
        let number = node + 1;
        match news {
            News::Ready => {
                let process = nodes.process_id(node).expect("it has just said that it is ready");
                say(&format!("node {number} is ready again (process {process})\n"));
            }
            News::NotReady(why) => {
                say(&format!("node {number} runs again, but isn't ready: {why}\n"))
            }
            News::Ended(status) if nodes.is_any_left() => {
                let then = match enter.is_possible {
                    true => "; Enter starts it again".to_owned(),
                    false => format!("; this starts it again:\n  {}", nodes.typed(&program, node)),
                };
                let log = nodes.log(node).display();
                say(&format!("node {number} has ended ({status}); its log is {log}{then}\n"));
            }
            News::Ended(status) => bail!(
                "node {number} has ended ({status}), and no other is left\n{}",
                nodes.last_lines(node)
            ),
        }
    }
}

/// Whoever does not read standard output misses nothing else.
fn say(text: &str) {
    let mut out = io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}
