//! The processes of `tidelog dev`: started, watched, and ended by their numbers.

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
use tokio::{io::AsyncReadExt as _, net::unix::pipe::Receiver};

use super::layout::{self, Ports};
use crate::runtime::banner::NOT_READY;

/// How much of a log is shown of a node that has ended.
const LAST_LINES: usize = 10;

/// All nodes. Whoever is left when this is dropped is ended.
pub struct Nodes {
    program: PathBuf,
    nodes: Vec<Node>,
}

struct Node {
    arguments: Vec<String>,
    log: PathBuf,
    /// `None` once it has ended.
    process: Option<Process>,
}

struct Process {
    child: Child,
    /// A node says here whether it is ready, and nothing else. Another process that has its ports
    /// can't be taken for it.
    out: Receiver,
    has_started: bool,
}

/// What has become of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum News {
    /// It serves clients.
    Ready,
    /// It runs, and somebody must mend this first.
    NotReady(String),
    /// Its process is gone.
    Ended(ExitStatus),
}

impl Nodes {
    /// Starts a node for each of `ports`.
    pub fn start(dir: &Path, ports: &[Ports], set: &[String]) -> anyhow::Result<Nodes> {
        let program = env::current_exe().context("cannot find this program")?;
        let node = |node| Node {
            arguments: layout::arguments(dir, node, ports, set),
            log: dir.join(format!("{}.log", layout::name(node))),
            process: None,
        };
        let mut nodes = Nodes { program, nodes: (0..ports.len()).map(node).collect() };
        nodes.start_missing()?;
        Ok(nodes)
    }

    /// Starts those that don't run.
    pub fn start_missing(&mut self) -> anyhow::Result<()> {
        for node in self.nodes.iter_mut().filter(|node| node.process.is_none()) {
            node.process = Some(Process::start(&self.program, node)?);
        }
        Ok(())
    }

    /// Waits until all serve.
    ///
    /// # Errors
    /// If one ends before, or can't be ready.
    pub async fn wait_until_ready(&mut self) -> anyhow::Result<()> {
        let has_started =
            |node: &Node| node.process.as_ref().is_some_and(|process| process.has_started);
        while !self.nodes.iter().all(has_started) {
            match self.news().await {
                Some((node, News::Ended(status))) => {
                    bail!("node {} has ended ({status})\n{}", node + 1, self.last_lines(node));
                }
                Some((node, News::NotReady(why))) => bail!("node {} isn't ready: {why}", node + 1),
                Some((_, News::Ready)) | None => {}
            }
        }
        Ok(())
    }

    /// What happens next, and to which node. `None` if none runs.
    pub async fn news(&mut self) -> Option<(usize, News)> {
        let running = self.nodes.iter_mut().enumerate().filter(|(_, node)| node.process.is_some());
        let each =
            running.map(|(number, node)| Box::pin(async move { (number, node.news().await) }));
        let each: Vec<_> = each.collect();
        if each.is_empty() {
            return None;
        }
        Some(select_all(each).await.0)
    }

    /// Whether any runs.
    pub fn is_any_left(&self) -> bool {
        self.nodes.iter().any(|node| node.process.is_some())
    }

    /// The number of a node's process, if it runs.
    pub fn process_id(&self, node: usize) -> Option<u32> {
        self.nodes.get(node)?.process.as_ref().map(|process| process.child.id())
    }

    /// What people type to start a node themselves.
    pub fn typed(&self, program: &str, node: usize) -> String {
        layout::typed(program, &self.nodes[node].arguments)
    }

    /// Where a node writes what happens to it.
    pub fn log(&self, node: usize) -> &Path {
        &self.nodes[node].log
    }

    /// The end of a node's log.
    pub fn last_lines(&self, node: usize) -> String {
        let text = fs::read(self.log(node)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        let last = &lines[lines.len().saturating_sub(LAST_LINES)..];
        last.iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
    }

    /// Ends all cleanly and waits for them.
    pub async fn stop(&mut self) {
        for Process { child, .. } in self.nodes.iter().filter_map(|node| node.process.as_ref()) {
            // It may have ended already.
            let _ = kill_process(Pid::from_child(child), Signal::TERM);
        }
        while self.news().await.is_some() {}
    }

    /// Ends those that are left, at once.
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

impl Node {
    /// Can be dropped before it is done, and asked again.
    async fn news(&mut self) -> News {
        let process = self.process.as_mut().expect("only those that run are asked");
        let mut said = [0; 4096];
        while let Ok(bytes @ 1..) = process.out.read(&mut said).await {
            if !process.has_started {
                process.has_started = true;
                let said = String::from_utf8_lossy(&said[..bytes]);
                let why = said.lines().next().and_then(|line| line.split_once(NOT_READY));
                return why.map_or(News::Ready, |(_, why)| News::NotReady(why.to_owned()));
            }
        }
        // Only its end closes the pipe.
        let status = process.child.wait().expect("a child of ours that nobody else waits for");
        self.process = None;
        News::Ended(status)
    }
}

impl Process {
    fn start(program: &Path, Node { arguments, log, .. }: &Node) -> anyhow::Result<Process> {
        let file = File::options().create(true).append(true).open(log);
        let file = file.with_context(|| format!("cannot write {}", log.display()))?;
        let mut child = Command::new(program)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(file)
            // Ctrl-C reaches the whole group of a terminal: only this process is to hear it.
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        let out = child.stdout.take().expect("a pipe was asked for");
        let out = Receiver::from_owned_fd(OwnedFd::from(out))?;
        Ok(Process { child, out, has_started: false })
    }
}
