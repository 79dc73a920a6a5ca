//! Runs one broker as a child process that a test can start, monitor, kill and restart.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use rustix::process::{Pid, Resource, Rlimit, Signal, getuid, kill_process, prlimit};
use tempfile::TempDir;

use crate::{
    external_programs::{self, wait_until},
    failure_report::show_log,
    http,
    machine::{self, NodeToken},
    ports,
    process_log::ProcessLog,
    wire::Wire,
};

/// The value of `authorizer.class.name` that turns ACLs on.
pub const STANDARD_AUTHORIZER: &str = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
/// The timeout for a broker to become ready or to stop.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// A part of the warning about records that are older than their topic's retention.
pub const EXPIRED_ON_ARRIVAL: &str = "records arrive already older than retention.ms";
/// Defaults that make a broker independent of the machine's memory. The tail cache is small, so
/// that a short load reaches the segments.
const MEMORY_DEFAULTS: [(&str, &str); 2] = [
    ("TIDELOG_FALLBACK_NODE_MEMORY_BYTES", "4294967296"),
    ("TIDELOG_FALLBACK_WAL_TAIL_MAX_BYTES", "50331648"),
];
/// Defaults with which no node is fenced and no follower leaves the ISR because it is slow. Only a
/// crash or a stop changes leaders, however busy the machine is.
const LONG_TIMEOUTS: [(&str, &str); 4] = [
    ("TIDELOG_FALLBACK_BROKER_SESSION_TIMEOUT_MS", "600000"),
    // A leader scans its ISRs twice in this time, and a test may have to wait for a scan.
    ("TIDELOG_FALLBACK_REPLICA_LAG_TIME_MAX_MS", "60000"),
    ("TIDELOG_FALLBACK_RAFT_SYNC_TIMEOUT_MS", "600000"),
    ("TIDELOG_FALLBACK_AUTO_LEADER_REBALANCE_ENABLE", "false"),
];
/// The warnings that a slow peer can cause even with [`LONG_TIMEOUTS`].
pub(crate) const SLOW_PEER_WARNINGS: [&str; 6] = [
    "not connected to another node; trying again",
    "a heartbeat to the controller failed",
    "not registered with the cluster yet; trying again",
    "cannot send a metadata snapshot to another node",
    // A node is paused during a handshake, or connections queue up while it is paused.
    "the peer timed out after",
    "too many connections have not completed their handshake",
];

/// The warning about the machine's own file system, which no test causes.
pub const NO_JOURNAL_WARNING: &str = "ext4 without a journal";

/// The settings, environment and expected log lines with which a broker is started.
#[derive(Debug, Clone, Default)]
pub struct Options {
    settings: Vec<(String, String)>,
    env: Vec<(String, String)>,
    expected: Vec<String>,
    required: Vec<String>,
    /// A listener in addition to the client listener.
    listener: Option<String>,
    /// Shell commands to run before the shell execs the broker.
    before: Vec<String>,
    /// Whether the broker has the timeouts that users get, and not [`LONG_TIMEOUTS`].
    has_real_timeouts: bool,
    /// Whether the broker runs in its own mount namespace.
    has_own_mounts: bool,
    /// Whether the broker has a `wal.dir` beside its data directory.
    has_wal_dir: bool,
    /// Command-line arguments that replace the default ones for the directory and ports.
    arguments: Option<Vec<String>>,
}

impl Options {
    /// Sets a broker setting, by Kafka's name or Tidelog's. The last value wins.
    pub fn set(mut self, key: &str, value: &str) -> Options {
        self.settings.retain(|(known, _)| known != key);
        self.settings.push((key.to_owned(), value.to_owned()));
        self
    }

    /// Adds a second listener, such as `CONTROLLER://127.0.0.1:9093`.
    pub fn listen(mut self, listener: &str) -> Options {
        self.listener = Some(listener.to_owned());
        self
    }

    /// Sets an environment variable for the broker.
    pub fn env(mut self, key: &str, value: &str) -> Options {
        self.env.push((key.to_owned(), value.to_owned()));
        self
    }

    /// Uses the timeouts and the leader rebalancing that users get, for a test of those features.
    /// The test must allow any warnings about slow peers itself.
    ///
    /// # Panics
    /// Outside a module `real_timeouts`, whose tests each take the whole machine.
    pub fn real_timeouts(mut self) -> Options {
        let is_placed = machine::test_name().is_none_or(|name| machine::has_real_timeouts(&name));
        assert!(is_placed, "move this test into a module named real_timeouts");
        self.has_real_timeouts = true;
        self
    }

    /// Sets size limits so small that a few megabytes cause rolls, spills and file recycling.
    pub fn small_bounds(self) -> Options {
        self.set("wal.tail.max.bytes", "4194304")
            .set("wal.queue.max.bytes", "4194304")
            .set("wal.max.bytes", "16777216")
            .set("wal.file.bytes", "4194304")
            .set("wal.first.file.bytes", "1048576")
            .set("log.segment.bytes", "1048576")
    }

    /// Gives the broker a `wal.dir` beside its data directory. `TIDELOG_TEST_WAL_DIR=1` does that
    /// for all brokers.
    pub fn two_directories(mut self) -> Options {
        self.has_wal_dir = true;
        self
    }

    /// Gives the broker the default budgets of a machine with this much memory.
    pub fn memory(self, bytes: u64) -> Options {
        self.set("node.memory.bytes", &bytes.to_string())
    }

    /// Holds writes in the process until they are synced, so that killing it simulates a power
    /// loss.
    pub fn power_loss(self) -> Options {
        const SAID: &str = "the file system holds writes back until they are synced";
        let mut options = self.env("TIDELOG_TEST_FILE_SYSTEM", "power-loss").expect_log(SAID);
        // Require the log line: on a build without the feature `power-loss`, the test would
        // silently lose nothing.
        options.required.push(SAID.to_owned());
        options
    }

    /// Starts the broker with only these arguments. Its directory and ports must come from a file
    /// or the environment.
    pub fn arguments(mut self, arguments: &[&str]) -> Options {
        self.arguments = Some(arguments.iter().map(|&word| word.to_owned()).collect());
        self
    }

    /// Allows WARN or ERROR lines that contain this text, which would otherwise fail the test.
    pub fn expect_log(mut self, text: &str) -> Options {
        self.expected.push(text.to_owned());
        self
    }

    /// Allows the warnings of a recovery that truncates a torn tail after a kill. Reports of damage
    /// still fail the test: synced data must be intact.
    pub fn expect_torn_tails(self) -> Options {
        self.expect_log("truncated records after the last known sync")
            .expect_log(
                "the WAL ended in an incomplete or damaged write group; it was truncated there",
            )
            .expect_log("truncated a torn record at the end of the Raft log")
    }

    /// Limits the broker's open files with `ulimit -n`.
    pub fn open_files_max(mut self, open_files: u32) -> Options {
        self.before.push(format!("ulimit -n {open_files}"));
        self
    }

    /// Makes the broker resolve host names only from this hosts file. Requires root or user
    /// namespaces.
    pub fn hosts_file(mut self, hosts: &Path) -> Options {
        let rules = hosts.with_extension("rules");
        fs::write(&rules, "hosts: files\n").expect("a place of the test's own");
        self.has_own_mounts = true;
        for (file, target) in [(hosts, "/etc/hosts"), (&rules, "/etc/nsswitch.conf")] {
            self.before.push(format!("mount --bind '{}' {target} || exit 1", file.display()));
        }
        self
    }

    /// Sends standard output and standard error to this file, instead of [`Node::log`].
    pub fn output_to(mut self, path: &str) -> Options {
        self.before.push(format!("exec >'{path}' 2>&1"));
        self
    }

    /// Lets [`Node::refuse_writes`] fail a write instead of killing the broker by a signal.
    pub fn survives_refused_writes(mut self) -> Options {
        self.before.push("trap '' XFSZ".to_owned());
        self
    }
}

/// One broker, its directory, and everything it has logged.
pub struct Node {
    options: Options,
    dir: PathBuf,
    /// The temporary directory, which is removed on drop.
    _temporary: Option<TempDir>,
    port: u16,
    admin_port: u16,
    process: Option<Process>,
    is_paused: bool,
    log: ProcessLog,
    _token: NodeToken,
}

struct Process {
    child: Child,
    readers: Vec<JoinHandle<()>>,
}

impl Node {
    /// Starts a broker on a new directory and waits until it is ready.
    pub fn start(options: Options) -> Node {
        let temporary = tempfile::Builder::new().prefix("tidelog-test-").tempdir();
        let temporary = temporary.expect("a temporary directory");
        let mut node = Node::at(temporary.path().join("data"), options);
        node._temporary = Some(temporary);
        node.restart();
        node
    }

    /// Creates a broker for the given directory, without starting it. A test's first broker waits
    /// for the test's share of the [machine].
    pub fn at(dir: PathBuf, options: Options) -> Node {
        Node {
            _token: machine::add_node(),
            options,
            dir,
            _temporary: None,
            port: ports::free(),
            admin_port: ports::free(),
            process: None,
            is_paused: false,
            log: ProcessLog::default(),
        }
    }

    /// Changes the options for the next start.
    pub fn change(&mut self, change: impl FnOnce(Options) -> Options) {
        self.options = change(self.options.clone());
    }

    /// Picks new ports for the next start.
    pub fn change_ports(&mut self) {
        assert!(self.process.is_none(), "the broker runs on its ports");
        (self.port, self.admin_port) = (ports::free(), ports::free());
    }

    /// Removes everything that the broker has stored.
    pub fn wipe(&self) {
        assert!(self.process.is_none(), "the broker runs on its directory");
        fs::remove_dir_all(&self.dir).expect("a directory of ours");
        if let Some(dir) = self.wal_dir() {
            fs::remove_dir_all(dir).expect("a directory of ours");
        }
    }

    /// Returns the directory of the WAL files.
    pub fn wal_files_dir(&self) -> PathBuf {
        self.wal_dir().unwrap_or_else(|| self.dir.join("wal"))
    }

    /// Returns the broker's `wal.dir`, if it has one.
    pub fn wal_dir(&self) -> Option<PathBuf> {
        let is_set = self.options.has_wal_dir || std::env::var_os("TIDELOG_TEST_WAL_DIR").is_some();
        is_set.then(|| self.dir.with_added_extension("wal"))
    }

    /// Starts the broker on its existing directory and ports, and waits until it is ready.
    pub fn restart(&mut self) {
        self.spawn();
        self.wait_until_ready();
    }

    /// Starts the broker without waiting for it.
    pub fn spawn(&mut self) {
        assert!(self.process.is_none(), "the broker runs already");
        self.is_paused = false;
        let mut child = self.command().spawn().expect("the broker starts");
        let stdout = child.stdout.take().expect("a piped output");
        let stderr = child.stderr.take().expect("a piped output");
        let readers = vec![self.log.collect(stdout), self.log.collect(stderr)];
        self.process = Some(Process { child, readers });
    }

    fn command(&self) -> Command {
        let binary = external_programs::tidelog();
        let mut command = if self.options.before.is_empty() {
            Command::new(binary)
        } else {
            let before = self.options.before.join("; ");
            let mut shell = self.shell();
            shell.arg("-c").arg(format!("{before}; exec \"$0\" \"$@\"")).arg(binary);
            shell
        };
        if let Some(arguments) = &self.options.arguments {
            command.args(arguments);
        } else {
            command.arg("serve").arg("--data-dir").arg(&self.dir);
            command.envs(self.wal_dir().map(|dir| ("TIDELOG_FALLBACK_WAL_DIR", dir)));
            command.arg("--listen").arg(self.bootstrap());
            if let Some(listener) = &self.options.listener {
                command.arg("--listen").arg(listener);
            }
            command.arg("--admin").arg(format!("127.0.0.1:{}", self.admin_port));
            // Tests read the metrics of nodes with logins or ACLs too.
            command.env("TIDELOG_FALLBACK_ADMIN_METRICS_ANONYMOUS", "true");
        }
        for (key, value) in &self.options.settings {
            command.arg("--set").arg(format!("{key}={value}"));
        }
        if !self.options.settings.iter().any(|(key, _)| key == "node.memory.bytes") {
            command.envs(MEMORY_DEFAULTS);
        }
        if !self.options.has_real_timeouts {
            command.envs(LONG_TIMEOUTS);
        }
        command.envs(self.options.env.iter().cloned());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn shell(&self) -> Command {
        if !self.options.has_own_mounts {
            return Command::new("sh");
        }
        let mut shell = Command::new("unshare");
        if !getuid().is_root() {
            shell.args(["--user", "--map-root-user"]);
        }
        shell.args(["--mount", "sh"]);
        shell
    }

    /// Waits until clients are served.
    ///
    /// # Panics
    /// If the broker exits, or takes longer than [`NODE_TIMEOUT`].
    pub fn wait_until_ready(&mut self) {
        let deadline = Instant::now() + NODE_TIMEOUT;
        while !self.is_ready() {
            if let Some(status) = self.exit_status() {
                panic!("the broker ended with {status}:\n{}", self.log_text());
            }
            assert!(Instant::now() < deadline, "not ready in time:\n{}", self.log_text());
            // This is only a poll interval; no test depends on its length.
            thread::sleep(Duration::from_millis(5));
        }
        for required in &self.options.required {
            self.wait_for_log(required);
        }
    }

    /// Returns whether `/readyz` reports the broker as ready.
    pub fn is_ready(&self) -> bool {
        http::get(self.admin_port, "/readyz").is_ok_and(|(status, _)| status == 200)
    }

    /// Returns whether the broker's client port accepts connections.
    pub fn port_is_open(&self) -> bool {
        Wire::connect(self.port).is_ok()
    }

    /// Returns the exit status, if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.child.try_wait().expect("a child of ours")
    }

    /// Waits for the process to exit on its own.
    pub fn wait_for_exit(&mut self, timeout: Duration) -> ExitStatus {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.exit_status() {
                self.reap();
                return status;
            }
            assert!(Instant::now() < deadline, "still runs:\n{}", self.log_text());
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Kills the broker with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(process) = &mut self.process {
            process.child.kill().expect("a child of ours");
        }
        self.reap();
    }

    /// Sends SIGTERM and waits for the broker to exit.
    pub fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait_for_exit(NODE_TIMEOUT)
    }

    /// Sends a signal and does not wait.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid(), signal).expect("a child of ours");
    }

    /// Freezes the process with SIGSTOP until [`Node::resume`].
    pub fn pause(&mut self) {
        self.signal(Signal::STOP);
        self.is_paused = true;
        // Running threads don't stop instantly, so wait until all have stopped. A broker that was
        // exiting becomes a zombie instead.
        let process = self.process.as_ref().expect("the broker runs").child.id();
        wait_until("all threads stand still", NODE_TIMEOUT, || {
            let threads = fs::read_dir(format!("/proc/{process}/task")).expect("a child of ours");
            threads.flatten().all(|thread| {
                let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
                stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with(['T', 'Z']))
            })
        });
    }

    /// Like [`Node::pause`], for a test that is failing: it doesn't wait, and the broker may have
    /// exited.
    pub(crate) fn pause_after_failure(&mut self) {
        if self.has_process() && self.exit_status().is_none() {
            self.signal(Signal::STOP);
        }
    }

    /// Resumes a paused broker with SIGCONT.
    pub fn resume(&mut self) {
        self.signal(Signal::CONT);
        self.is_paused = false;
    }

    /// Returns whether the broker has a process, running or paused.
    pub fn has_process(&self) -> bool {
        self.process.is_some()
    }

    /// Returns whether the broker has a process that is not paused.
    pub fn is_running(&self) -> bool {
        self.process.is_some() && !self.is_paused
    }

    /// Makes all further file writes of the broker fail, by setting its file size limit to 0.
    pub fn refuse_writes(&self) {
        let nothing = Rlimit { current: Some(0), maximum: Some(0) };
        prlimit(Some(self.pid()), Resource::Fsize, nothing).expect("a child of ours");
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.process.as_ref().expect("the broker runs").child)
    }

    fn reap(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.child.wait().expect("a child of ours");
            for reader in process.readers {
                reader.join().expect("a reader of the log does not panic");
            }
        }
    }

    /// Returns the `host:port` for clients.
    pub fn bootstrap(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the port of the client listener.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the port for metrics and health checks.
    pub fn admin_port(&self) -> u16 {
        self.admin_port
    }

    /// Opens a connection for raw Kafka requests.
    pub fn wire(&self) -> Wire {
        Wire::connect(self.port).expect("the broker accepts connections")
    }

    /// Returns the value of one time series, named with its labels as on `/metrics`.
    ///
    /// # Errors
    /// If the broker does not respond, or has no such series.
    pub fn metric(&self, series: &str) -> io::Result<f64> {
        let (_, page) = http::get(self.admin_port, "/metrics")?;
        let value = page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("no metric {series}"));
        Ok(value.ok_or_else(missing)?.parse().expect("a number"))
    }

    /// The data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the folder with a topic's partitions, relative to any node's data directory.
    pub fn topic_folder(&self, topic: &str) -> PathBuf {
        let id = self.wire().topic_id(topic).expect("a response");
        Path::new("topics").join(URL_SAFE_NO_PAD.encode(id.as_bytes()))
    }

    /// Returns the process's current resident memory in bytes.
    pub fn resident_bytes(&self) -> u64 {
        self.status_kib("VmRSS:") * 1024
    }

    /// As [`Node::resident_bytes`], without pages of the binary and of other files. The page cache
    /// decides how many of those are mapped.
    pub fn anonymous_bytes(&self) -> u64 {
        self.status_kib("RssAnon:") * 1024
    }

    /// The peak of [`Node::resident_bytes`].
    pub fn peak_resident_bytes(&self) -> u64 {
        self.status_kib("VmHWM:") * 1024
    }

    fn status_kib(&self, field: &str) -> u64 {
        let path = format!("/proc/{}/status", self.pid());
        let status = fs::read_to_string(path).expect("the broker runs");
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let words = line.expect("the kernel knows").split_whitespace();
        words.into_iter().next().and_then(|kib| kib.parse().ok()).expect("a number")
    }

    /// Returns how long the broker's threads of this name have run on a processor.
    pub fn processor_time(&self, thread_name: &str) -> Duration {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid())).expect("the broker runs");
        let time = |thread: fs::DirEntry| {
            let read = |file| fs::read_to_string(thread.path().join(file)).ok();
            read("comm").filter(|name| name.trim_end() == thread_name)?;
            read("schedstat")?.split(' ').next()?.parse().ok().map(Duration::from_nanos)
        };
        threads.flatten().filter_map(time).sum()
    }

    /// Returns the `/proc` folders of the broker's child processes.
    pub fn child_processes(&self) -> Vec<PathBuf> {
        let line = format!("\nPPid:\t{}\n", self.pid());
        let is_child =
            |it: &PathBuf| fs::read_to_string(it.join("status")).is_ok_and(|it| it.contains(&line));
        fs::read_dir("/proc")
            .expect("Linux")
            .flatten()
            .map(|it| it.path())
            .filter(is_child)
            .collect()
    }

    /// Returns the number of file descriptors that the broker has open.
    pub fn open_files(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.pid())).expect("the broker runs").count()
    }

    /// Like [`Node::open_files`], without the data files, which a node also opens after its start.
    pub fn open_files_outside_data(&self) -> usize {
        let entries = fs::read_dir(format!("/proc/{}/fd", self.pid())).expect("the broker runs");
        let targets = entries.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
        targets.filter(|target| !target.starts_with(self.dir())).count()
    }

    /// Returns all lines logged so far, across restarts.
    pub fn log(&self) -> Vec<String> {
        self.log.lines()
    }

    /// Returns the log as one string, for failure messages.
    pub fn log_text(&self) -> String {
        self.log().join("\n")
    }

    /// Waits until a log line contains `text`.
    pub fn wait_for_log(&self, text: &str) {
        wait_until(text, NODE_TIMEOUT, || self.log().iter().any(|line| line.contains(text)));
    }

    /// Returns the warnings and errors that the test did not allow.
    pub fn unexpected_warnings(&self) -> Vec<String> {
        let mut allowed: Vec<&str> = self.options.expected.iter().map(String::as_str).collect();
        allowed.push(NO_JOURNAL_WARNING);
        if !self.options.has_real_timeouts {
            allowed.extend(SLOW_PEER_WARNINGS);
        }
        let warnings = self.log().into_iter().filter(|line| is_warning_or_error(line));
        warnings.filter(|line| !allowed.iter().any(|text| line.contains(text))).collect()
    }
}

/// Returns whether a line is a WARN or ERROR line, a panic, or an allocation failure.
pub fn is_warning_or_error(line: &str) -> bool {
    // A level ends with a space or a quote. A random id may contain its letters.
    let levels = [" WARN ", "\"WARN\"", "ERROR ", "ERROR\""];
    let words = [&levels[..], &["panicked at", "stack backtrace", "memory allocation of"]].concat();
    words.iter().any(|word| line.contains(word))
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        let complaints = self.unexpected_warnings();
        // The test may still fail later. If it passes, its output isn't shown.
        show_log(&format!("the node in {}", self.dir.display()), &self.log_text());
        if !thread::panicking() {
            assert!(complaints.is_empty(), "unlisted lines:\n{}", complaints.join("\n"));
        }
    }
}
