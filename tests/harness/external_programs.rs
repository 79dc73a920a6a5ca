//! Finds and runs the external programs that tests use: stock clients and tools.

use std::{
    env,
    ffi::OsStr,
    fs,
    io::Write as _,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::OnceLock,
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::machine;

/// The timeout for a client program, long enough for a slow machine.
pub const PROGRAM_TIMEOUT: Duration = Duration::from_secs(240);

/// Returns the workspace's root directory.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("a workspace above us")
}

/// Returns the code blocks of one language in a page below the root.
pub fn page_blocks(page: &str, language: &str) -> Vec<String> {
    let page = fs::read_to_string(root().join(page)).expect("the page");
    let blocks = page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    blocks.filter(|(tag, _)| *tag == language).map(|(_, code)| code.to_owned()).collect()
}

/// Returns cargo's target directory, derived from the test binary's path.
pub fn target_dir() -> PathBuf {
    let test = env::current_exe().expect("a test has a path"); // <target>/<profile>/deps/<test>
    test.ancestors().nth(3).expect("a test lies three folders deep").to_owned()
}

/// Returns the path of a test tool that `scripts/setup` installs.
///
/// # Panics
/// If the tool is missing: skipping the test would make it pass without checking anything.
pub fn tool(path: &str) -> PathBuf {
    let tool = target_dir().join("tools").join(path);
    assert!(tool.exists(), "{} is missing: run scripts/setup", tool.display());
    tool
}

/// Returns the broker's binary: `TIDELOG_BIN` if set, otherwise built once per test process.
///
/// It is built with the feature `power-loss`, which is inactive until a test enables it.
pub fn tidelog() -> &'static Path {
    static BINARY: OnceLock<PathBuf> = OnceLock::new();
    BINARY.get_or_init(|| {
        if let Some(path) = env::var_os("TIDELOG_BIN") {
            return PathBuf::from(path);
        }
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let built = Command::new(cargo)
            .args(["build", "-p", "tidelog-server", "--features", "power-loss"])
            .current_dir(root())
            .status();
        assert!(built.expect("cargo runs").success(), "the broker does not build");
        target_dir().join("debug/tidelog")
    })
}

/// Returns a command for a Python program in `tests/clients/python` or `scripts`, with the pinned
/// clients.
pub fn python(script: &str) -> Command {
    let mut command = Command::new(tool("python/bin/python"));
    command.arg(root().join(script)).env("PYTHONDONTWRITEBYTECODE", "1");
    command
}

/// Returns a command for a Java class in `tests/clients/java`, with the jars that `scripts/setup`
/// installed under `jars`. A test that starts a node first must call [`machine::expect_jvms`].
pub fn java(jars: &str, class: &str) -> Command {
    machine::take_share_for_jvms(1);
    let java = tool(jars);
    let mut class_path = java.join("classes").into_os_string();
    class_path.push(":");
    class_path.push(java.join("lib"));
    class_path.push("/*");
    let mut command = Command::new("java");
    // The JVM is short-lived, so the C1 compiler is enough.
    command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx256m", "-cp"]);
    command.arg(class_path).arg(class);
    command
}

/// Returns a command for a program among the test tools or on the `PATH`, such as `kcat` or
/// `promtool`.
pub fn on_path(name: &str) -> Command {
    let ours = target_dir().join("tools/bin").join(name);
    Command::new(if ours.exists() { ours.as_os_str() } else { OsStr::new(name) })
}

/// Runs a command to completion with `input` on its standard input, and returns its standard
/// output.
///
/// # Panics
/// If the command fails, showing its output, or is still running after [`PROGRAM_TIMEOUT`].
pub fn run(command: Command, input: &str) -> String {
    let shown = format!("{command:?}");
    let output = finish(command, input);
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{shown}: {}\n{stdout}\n{stderr}", output.status);
    eprint!("{stderr}"); // shown only if the test fails
    stdout
}

/// Runs Kafka's command-line tools in sequence in one JVM. Tabs separate a command's arguments.
/// Returns each tool's exit status and output.
///
/// # Panics
/// If a tool does not finish.
pub fn kafka_tools(commands: &[String]) -> Vec<(i32, String)> {
    let lines: String = commands.iter().map(|command| format!("{command}\n")).collect();
    let said = run(java("java", "clients.Tools"), &lines);
    let mut rest = said.as_str();
    let ended = commands.iter().map(|command| {
        let name = command.split('\t').next().expect("a tool's name");
        let (response, after) = rest.split_once(&format!("\n== {name} ")).expect("an end");
        let (status, after) = after.split_once('\n').expect("a line of its own");
        rest = after;
        (status.parse().expect("a status"), response.to_owned())
    });
    ended.collect()
}

/// Runs a command to completion and returns its output, whatever its exit status.
///
/// # Panics
/// If the command does not start, or is still running after [`PROGRAM_TIMEOUT`].
pub fn finish(mut command: Command, input: &str) -> Output {
    let shown = format!("{command:?}");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    // Use a separate process group: the program's children inherit its pipes and must be killed
    // with it.
    command.process_group(0);
    let mut child = command.spawn().unwrap_or_else(|error| panic!("{shown}: {error}"));
    let mut stdin = child.stdin.take().expect("a piped input");
    let input = input.to_owned();
    let writer = thread::spawn(move || stdin.write_all(input.as_bytes()));
    let watch = watch(&child, PROGRAM_TIMEOUT);
    let output = child.wait_with_output().expect("a child of ours");
    // A program may exit before it has read all of its input.
    let _ = writer.join().expect("the writer ends with its pipe");
    assert!(!watch.stop(), "{shown}: still running after {PROGRAM_TIMEOUT:?}");
    output
}

/// A watchdog that kills a child's process group after a timeout.
struct Watchdog {
    done: std::sync::mpsc::SyncSender<()>,
    thread: thread::JoinHandle<bool>,
}

fn watch(child: &Child, timeout: Duration) -> Watchdog {
    let pid = rustix::process::Pid::from_child(child);
    let (done, is_done) = std::sync::mpsc::sync_channel(1);
    let thread = thread::spawn(move || {
        let late = is_done.recv_timeout(timeout).is_err();
        if late {
            let _ = rustix::process::kill_process_group(pid, rustix::process::Signal::KILL);
        }
        late
    });
    Watchdog { done, thread }
}

impl Watchdog {
    /// Stops the watchdog. Returns whether it had killed the child.
    fn stop(self) -> bool {
        let _ = self.done.send(());
        self.thread.join().expect("the watch does not panic")
    }
}

/// Unpacks a `.tar.zst`.
///
/// # Panics
/// If the archive is incomplete or corrupt.
pub fn unpack(archive: &Path, to: &Path) {
    let mut tar = Command::new("tar");
    tar.args(["-x", "-C"]).arg(to).stdin(Stdio::piped());
    let mut tar = tar.spawn().expect("tar runs");
    let archive = fs::File::open(archive).expect("an archive");
    let input = tar.stdin.take().expect("a piped input");
    zstd::stream::copy_decode(archive, input).expect("tar reads everything");
    assert!(tar.wait().expect("a child of ours").success(), "tar unpacks everything");
}

/// Waits until `condition` holds.
///
/// # Panics
/// If the condition does not hold within `timeout`.
pub fn wait_until(what: &str, timeout: Duration, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + timeout;
    while !condition() {
        assert!(Instant::now() < deadline, "not within {timeout:?}: {what}");
        // This is only a poll interval; no test depends on its length.
        thread::sleep(Duration::from_millis(5));
    }
}

/// Like [`wait_until`], for a condition that starts a process or scrapes metrics, and so would keep
/// a core busy. It may return a fifth later.
pub fn wait_with_backoff(what: &str, timeout: Duration, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    wait_until(what, timeout, || {
        thread::sleep((began.elapsed() / 5).min(Duration::from_millis(250)));
        condition()
    });
}

/// Raises the open-file limit of this process and its children to the hard limit, and returns it.
pub fn raise_open_files() -> u64 {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    assert!(raised.is_ok(), "a limit may be raised to its own maximum");
    maximum.unwrap_or(u64::MAX)
}

/// Returns the total size of the files below `dir`.
pub fn bytes_on_disk(dir: &Path) -> u64 {
    files_below(dir).iter().filter_map(|path| Some(fs::metadata(path).ok()?.len())).sum()
}

/// Returns all files below `dir`, sorted by path.
pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() { files.append(&mut files_below(&path)) } else { files.push(path) }
    }
    files.sort();
    files
}
