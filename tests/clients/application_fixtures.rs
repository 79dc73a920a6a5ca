//! Runs the fixtures and the container's command of `docs/application-tests.md`, as they stand.

use std::{env, fs, os::unix::fs::symlink, path::Path, process::Command};

use tempfile::TempDir;
use tidelog_tests::{
    external_programs::{bytes_on_disk, page_blocks, root, run, tidelog, tool, wait_until},
    http,
    node::NODE_TIMEOUT,
    ports,
};

use crate::running::Running;

#[test]
fn the_fixture_for_pytest_works() {
    let project = Project::with_files("python");
    let output = project.run_tests(tool("python/bin/python"), &["-m", "pytest", "--capture=no"]);
    assert!(output.contains(" 1 passed in "), "{output}");
}

#[test]
fn the_fixture_for_junit_works() {
    let project = Project::with_files("java");
    let class_path = format!(".:{}/*", tool("java/lib").display());
    let mut compiler = project.command("javac");
    compiler.args(["-J-XX:TieredStopAtLevel=1", "-proc:none", "-cp", &class_path]);
    compiler.args(["Tidelog.java", "OrdersTest.java"]);
    run(compiler, "");
    let launcher = "org.junit.platform.console.ConsoleLauncher";
    let output = project.run_tests(
        "java",
        &["-XX:TieredStopAtLevel=1", "-cp", &class_path, launcher, "execute", "-c", "OrdersTest"],
    );
    assert!(output.contains(" 1 tests successful"), "{output}");
}

#[test]
#[ignore = "slow"]
fn the_fixture_for_go_works() {
    let project = Project::with_files("go");
    for name in ["go.mod", "go.sum"] {
        let pinned = root().join("tests/clients/go").join(name);
        fs::copy(pinned, project.dir.path().join(name)).expect("a copy");
    }
    let output = project.run_tests("go", &["test", "-v", "-vet=off", "-count=1"]);
    assert!(output.contains("--- PASS: TestAnOrderArrives"), "{output}");
}

#[test]
fn the_command_for_a_container_advertises_the_address_that_it_waits_for() {
    let (project, port, admin) = (Project::new(), ports::free(), ports::free());
    let (file, data) = (project.dir.path().join("address"), project.dir.path().join("data"));
    let mut shell = project.command("sh");
    shell.arg("-c").arg(blocks("text")[0].replace("/tmp/address", &file.to_string_lossy()));
    shell.envs(blocks("properties")[0].lines().filter_map(|line| line.split_once('=')));
    shell.env("TIDELOG_LISTENERS", format!("PLAINTEXT://127.0.0.1:{port}"));
    shell.env("TIDELOG_ADMIN_LISTENER", format!("127.0.0.1:{admin}"));
    shell.env("TIDELOG_LOG_DIRS", &data);
    let mut node = Running::start(shell);
    fs::write(file, format!("localhost:{port}")).expect("a file");
    wait_until("the node is ready", NODE_TIMEOUT, || {
        node.assert_running();
        http::get(admin, "/readyz").is_ok_and(|(status, _)| status == 200)
    });
    node.terminate();
    assert!(node.output().contains(&format!("clients   localhost:{port} ")), "{}", node.output());
    assert!(!node.log().contains("TIDELOG_"), "a variable is unknown: {}", node.log());
    assert!(bytes_on_disk(&data) < 8 << 20);
}

/// An application's folder, with `tidelog` on its `PATH` and its own `TMPDIR`.
struct Project {
    dir: TempDir,
}

impl Project {
    fn new() -> Project {
        let dir = TempDir::new().expect("a temporary folder");
        fs::create_dir(dir.path().join("tmp")).expect("a folder");
        symlink(tidelog(), dir.path().join("tidelog")).expect("a link");
        Project { dir }
    }

    /// Saves the page's blocks of a language. The comment in a block's first line names its file.
    fn with_files(language: &str) -> Project {
        let project = Project::new();
        for block in blocks(language) {
            let name = block.split_whitespace().nth(1).expect("a file name");
            fs::write(project.dir.path().join(name), &block).expect("a file");
        }
        project
    }

    fn command(&self, program: impl AsRef<Path>) -> Command {
        let (mut command, dir) = (Command::new(program.as_ref()), self.dir.path());
        let path = format!("{}:{}", dir.display(), env::var("PATH").unwrap_or_default());
        command.current_dir(dir).env("PATH", path).env("TMPDIR", dir.join("tmp"));
        command
    }

    /// Runs the tests, and checks that the fixture has removed its cluster when they end.
    fn run_tests(&self, program: impl AsRef<Path>, arguments: &[&str]) -> String {
        let mut command = self.command(program);
        command.args(arguments);
        let output = run(command, "");
        let left = fs::read_dir(self.dir.path().join("tmp")).expect("a folder").flatten();
        let left = Vec::from_iter(left.map(|entry| entry.file_name()));
        assert!(!left.iter().any(|it| it.to_string_lossy().contains("tidelog")), "{left:?}");
        output
    }
}

fn blocks(language: &str) -> Vec<String> {
    page_blocks("docs/application-tests.md", language)
}
