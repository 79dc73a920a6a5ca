//! Starts, monitors and stops the node processes of `tidelog dev`, by pid.

use std::{
    env,
    fs::{self, File},
    os::{fd::OwnedFd, unix::process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
};

use anyhow::{Context as _, bail};
use futures_util::future::select_all;
use rustix::process::{Pid, Signal, kill_process};
use tidelog_broker::config::memory_budgets::{NODE_MEMORY, NODE_MEMORY_MIN};
use tidelog_cli::NODE_FILE;
use tokio::{io::AsyncReadExt as _, net::unix::pipe::Receiver};

use super::node_layout::{self, DEFAULTS, Ports};
use crate::{runtime::banner::NOT_READY, settings::memory_detection};

/// The number of log lines shown for a node that has exited.
const LAST_LINES: usize = 10;

/// All node processes. Dropping this kills those that still run.
pub struct Nodes {
    program: PathBuf,
    nodes: Vec<Node>,
    /// The standard input of every node, which keeps the temporary directory while they run.
    keep_alive: Option<OwnedFd>,
}

struct Node {
    arguments: Vec<String>,
    log: PathBuf,
    is_first: bool,
    /// The node's process; `None` once it has exited.
    process: Option<Process>,
}

struct Process {
    child: Child,
    /// The node's standard output, on which it reports only whether it is ready. Unlike a port
    /// probe, this can't mistake another process for the node.
    out: Receiver,
    has_started: bool,
}

/// A change in the state of a node's process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeEvent {
    /// The node is ready to serve clients.
    Ready,
    /// The node runs but is not ready, for a reason that an operator must fix.
    NotReady(String),
    /// The node's process has exited.
    Exited(ExitStatus),
}

impl Nodes {
    /// Starts a node for each of `ports`.
    pub fn start(
        dir: &Path,
        (bind, ports): (&str, &[Ports]),
        set: &[String],
        keep_alive: Option<OwnedFd>,
    ) -> anyhow::Result<Nodes> {
        let program =
            env::current_exe().context("cannot find the path of the tidelog executable")?;
        let set: Vec<String> = memory_share(ports.len()).into_iter().chain(set.to_vec()).collect();
        let node = |node| Node {
            arguments: node_layout::arguments(dir, node, (bind, ports), &set),
            log: node_layout::log_file(dir, node),
            is_first: node == 0,
            process: None,
        };
        let mut nodes = Nodes { program, nodes: (0..ports.len()).map(node).collect(), keep_alive };
        nodes.start_missing()?;
        Ok(nodes)
    }

    /// Starts the nodes that are not running.
    pub fn start_missing(&mut self) -> anyhow::Result<()> {
        (0..self.nodes.len()).try_for_each(|node| self.start_if_missing(node))
    }

    /// Starts a node, unless it is running.
    pub fn start_if_missing(&mut self, node: usize) -> anyhow::Result<()> {
        let node = &mut self.nodes[node];
        if node.process.is_none() {
            let input = self.keep_alive.as_ref().map(OwnedFd::try_clone).transpose()?;
            let input = input.map_or_else(Stdio::null, Stdio::from);
            node.process = Some(Process::start(&self.program, node, input)?);
        }
        Ok(())
    }

    /// Signals a node, if it is running. Its pid can't be reused before its exit is collected.
    pub fn signal(&self, node: usize, signal: Signal) {
        if let Some(Process { child, .. }) = &self.nodes[node].process {
            // The process may have exited already.
            let _ = kill_process(Pid::from_child(child), signal);
        }
    }

    /// Waits until a node exits. Returns `None` if it is not running.
    pub async fn wait_for_exit(&mut self, node: usize) -> Option<ExitStatus> {
        let node = &mut self.nodes[node];
        while node.process.is_some() {
            if let NodeEvent::Exited(status) = node.next_event().await {
                return Some(status);
            }
        }
        None
    }

    /// Waits until all nodes are ready.
    ///
    /// # Errors
    /// If a node exits or reports that it is not ready.
    pub async fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        let has_started =
            |node: &Node| node.process.as_ref().is_some_and(|process| process.has_started);
        while !self.nodes.iter().all(has_started) {
            match self.next_event().await {
                Some((node, NodeEvent::Exited(status))) => {
                    bail!("node {} has ended ({status})\n{}", node + 1, self.last_lines(node));
                }
                Some((node, NodeEvent::NotReady(why))) => {
                    bail!("node {} isn't ready: {why}", node + 1)
                }
                Some((_, NodeEvent::Ready)) | None => {}
            }
        }
        Ok(())
    }

    /// Waits for the next event and returns it with the node's index. Returns `None` if no node
    /// runs.
    pub async fn next_event(&mut self) -> Option<(usize, NodeEvent)> {
        let running = self.nodes.iter_mut().enumerate().filter(|(_, node)| node.process.is_some());
        let each = running
            .map(|(number, node)| Box::pin(async move { (number, node.next_event().await) }));
        let each: Vec<_> = each.collect();
        if each.is_empty() {
            return None;
        }
        Some(select_all(each).await.0)
    }

    /// Returns whether any node is running.
    pub fn is_any_running(&self) -> bool {
        self.nodes.iter().any(|node| node.process.is_some())
    }

    /// Returns the pid of a node, if it is running.
    pub fn process_id(&self, node: usize) -> Option<u32> {
        self.nodes.get(node)?.process.as_ref().map(|process| process.child.id())
    }

    /// Returns the shell command for starting a node by hand.
    pub fn shell_command(&self, program: &str, node: usize) -> String {
        let defaults = String::from_iter(defaults().map(|(name, it)| format!("{name}={it} ")));
        let command = node_layout::shell_command(program, &self.nodes[node].arguments);
        format!("env {defaults}{command}")
    }

    /// Returns the path of a node's log file.
    pub fn log(&self, node: usize) -> &Path {
        &self.nodes[node].log
    }

    /// Returns the last lines of a node's log.
    pub fn last_lines(&self, node: usize) -> String {
        let text = fs::read(self.log(node)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
        last.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
    }

    /// Sends SIGTERM to all nodes and waits until they exit.
    pub async fn stop(&mut self) {
        for node in 0..self.nodes.len() {
            self.signal(node, Signal::TERM);
            self.signal(node, Signal::CONT); // it may be paused
        }
        while self.next_event().await.is_some() {}
    }

    /// Kills the nodes that are still running.
    pub fn kill(&mut self) {
        for Process { mut child, .. } in self.nodes.iter_mut().filter_map(|n| n.process.take()) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the variables with the nodes' defaults, except those that the user has set.
fn defaults() -> impl Iterator<Item = (&'static str, &'static str)> {
    DEFAULTS.into_iter().filter(|(name, _)| env::var_os(name).is_none())
}

/// Returns the setting that gives each of several nodes an equal share of the machine's memory.
fn memory_share(nodes: usize) -> Option<String> {
    let bytes = memory_detection::detect().bytes / nodes as u64;
    (nodes > 1).then(|| format!("{NODE_MEMORY}={}", bytes.max(NODE_MEMORY_MIN.unsigned_abs())))
}

impl Node {
    /// Waits for this node's next event. Cancel-safe.
    async fn next_event(&mut self) -> NodeEvent {
        let process = self.process.as_mut().expect("the node's process must be running");
        let mut output = [0; 4096];
        while let Ok(bytes @ 1..) = process.out.read(&mut output).await {
            if !process.has_started {
                process.has_started = true;
                let output = String::from_utf8_lossy(&output[..bytes]);
                let why = output.lines().next().and_then(|line| line.split_once(NOT_READY));
                return why
                    .map_or(NodeEvent::Ready, |(_, why)| NodeEvent::NotReady(why.to_owned()));
            }
        }
        // The pipe closes only when the process exits.
        let status = process.child.wait().expect("the node's exit status must be available");
        self.process = None;
        NodeEvent::Exited(status)
    }
}

impl Process {
    fn start(
        program: &Path,
        Node { arguments, log, is_first, .. }: &Node,
        input: Stdio,
    ) -> anyhow::Result<Process> {
        let file = File::options().create(true).append(true).open(log);
        let file = file.with_context(|| format!("cannot write {}", log.display()))?;
        let mut child = Command::new(program)
            .args(arguments)
            .envs(defaults())
            // In a container, the health check and the commands use the first node.
            .envs((!is_first).then_some((NODE_FILE, "")))
            .stdin(input)
            .stdout(Stdio::piped())
            .stderr(file)
            // Ctrl-C signals the terminal's whole process group, and only `tidelog dev` should
            // receive it.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        let out = child.stdout.take().expect("the node's standard output must be piped");
        let out = Receiver::from_owned_fd(OwnedFd::from(out))?;
        Ok(Process { child, out, has_started: false })
    }
}
