//! Runs Apache Kafka, for tests that compare Tidelog with it or run commands against it.

mod quorum;

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::{
    external_programs::{PROGRAM_TIMEOUT, run, tool, wait_until},
    failure_report::show_file_if_failing,
    machine, ports,
    wire::Wire,
};

/// The version that tests run unless they name another.
pub const NEWEST_VERSION: &str = "4.4.0";

/// A Kafka process. Dropping it kills the process.
pub struct ApacheKafka {
    /// The broker, after its ZooKeeper if it has one.
    processes: Vec<Child>,
    version: &'static str,
    port: u16,
    /// The port of the cluster's only controller, or of its ZooKeeper.
    controller_port: u16,
    /// The broker's `-javaagent:`.
    agent: Option<String>,
    dir: TempDir,
}

impl ApacheKafka {
    /// Starts node 1 as broker and controller, with a PLAINTEXT listener, `listener` and these
    /// settings, and waits until it serves clients.
    ///
    /// # Panics
    /// If Kafka exits, or doesn't start in time.
    #[must_use]
    pub fn start(listener: &str, settings: &[(&str, String)]) -> ApacheKafka {
        ApacheKafka::start_version(NEWEST_VERSION, listener, settings)
    }

    /// Like [`ApacheKafka::start`], with a version that `scripts/setup` installs. Kafka 2 gets a
    /// ZooKeeper.
    ///
    /// # Panics
    /// As [`ApacheKafka::start`].
    #[must_use]
    pub fn start_version(
        version: &'static str,
        listener: &str,
        settings: &[(&str, String)],
    ) -> ApacheKafka {
        let mut kafka = ApacheKafka::new(version, ports::free());
        if kafka.has_zookeeper() {
            kafka.start_zookeeper();
        }
        kafka.start_broker(1, listener, settings);
        kafka
    }

    /// Starts another broker of this cluster, and waits until it serves clients.
    ///
    /// # Panics
    /// As [`ApacheKafka::start`].
    #[must_use]
    pub fn add_broker(&self, id: usize, settings: &[(&str, String)]) -> ApacheKafka {
        self.add_broker_with_listener(id, "", settings)
    }

    /// Like [`ApacheKafka::add_broker`], with a second listener.
    #[must_use]
    pub fn add_broker_with_listener(
        &self,
        id: usize,
        listener: &str,
        settings: &[(&str, String)],
    ) -> ApacheKafka {
        let mut kafka = ApacheKafka::new(self.version, self.controller_port);
        kafka.start_broker(id, listener, settings);
        kafka
    }

    /// Sends the broker a signal that ends it, and waits until it has exited.
    pub fn stop(&mut self, signal: Signal) {
        let broker = self.processes.last_mut().expect("the broker runs");
        kill_process(Pid::from_child(broker), signal).expect("a child process");
        wait_until("Kafka exits", PROGRAM_TIMEOUT, || {
            broker.try_wait().expect("a child process").is_some()
        });
        self.processes.pop();
    }

    /// Starts a stopped broker again, without waiting for it.
    pub fn respawn(&mut self) {
        let mut server = self.java("kafka.Kafka");
        server.arg(self.dir.path().join("server.properties"));
        self.spawn(server, || true);
    }

    /// Returns the `host:port` of the PLAINTEXT listener.
    #[must_use]
    pub fn bootstrap(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns the port of the PLAINTEXT listener.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the broker's `log.dirs`.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn new(version: &'static str, controller_port: u16) -> ApacheKafka {
        machine::take_share_for_jvms(2);
        let dir = tempfile::Builder::new().prefix("tidelog-kafka-").tempdir();
        let (dir, port) = (dir.expect("a temporary directory"), ports::free());
        ApacheKafka { processes: Vec::new(), version, port, controller_port, agent: None, dir }
    }

    fn has_zookeeper(&self) -> bool {
        self.version.starts_with("2.")
    }

    fn start_zookeeper(&mut self) {
        let (port, file) = (self.controller_port, self.dir.path().join("zookeeper.properties"));
        let properties = format!(
            "dataDir={}\n\
             clientPortAddress=127.0.0.1\n\
             clientPort={port}\n\
             admin.enableServer=false\n",
            self.dir.path().join("zookeeper").display()
        );
        fs::write(&file, properties).expect("a writable directory");
        let mut server = self.java("org.apache.zookeeper.server.ZooKeeperServerMain");
        server.arg(file);
        self.spawn(server, || Wire::connect(port).is_ok());
    }

    fn start_broker(&mut self, id: usize, listener: &str, settings: &[(&str, String)]) {
        let (port, controller) = (self.port, format!("127.0.0.1:{}", self.controller_port));
        let mut listeners = format!("PLAINTEXT://{},{listener}", self.bootstrap());
        let mut properties = if self.has_zookeeper() {
            format!("broker.id={id}\nzookeeper.connect={controller}\n")
        } else {
            let mut roles = "broker";
            if id == 1 {
                roles = "broker,controller";
                listeners =
                    format!("{},CONTROLLER://{controller}", listeners.trim_end_matches(','));
            }
            format!(
                "process.roles={roles}\n\
                 node.id={id}\n\
                 controller.quorum.voters=1@{controller}\n\
                 controller.listener.names=CONTROLLER\n\
                 listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,\
                 SASL_PLAINTEXT:SASL_PLAINTEXT\n"
            )
        };
        let own = [
            ("listeners", listeners.trim_end_matches(',').to_owned()),
            ("log.dirs", self.data_dir().display().to_string()),
        ];
        properties.extend(own.iter().chain(settings).map(|(key, it)| format!("{key}={it}\n")));
        let file = self.dir.path().join("server.properties");
        fs::write(&file, properties).expect("a writable directory");

        if !self.has_zookeeper() {
            let mut format = self.java("kafka.tools.StorageTool");
            format
                .args(["format", "--cluster-id", "dGlkZWxvZy10ZXN0cy0wMQ", "--config"])
                .arg(&file);
            run(format, "");
        }

        let mut server = self.java("kafka.Kafka");
        // Kafka reads token keys only from the URLs that this property lists.
        let urls = settings.iter().filter(|(key, _)| key.ends_with("jwks.endpoint.url"));
        for (_, url) in urls {
            let property = format!("-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={url}");
            server.env("JDK_JAVA_OPTIONS", property);
        }
        server.arg(&file);
        self.spawn(server, || Wire::connect(port).and_then(|mut it| it.api_versions()).is_ok());
    }

    fn spawn(&mut self, mut server: Command, is_ready: impl Fn() -> bool) {
        let log = File::options().create(true).append(true).open(self.dir.path().join("log"));
        let log = log.expect("a writable directory");
        server.stdout(log.try_clone().expect("a free descriptor")).stderr(log);
        self.processes.push(server.spawn().expect("java runs"));
        wait_until("Kafka serves clients", PROGRAM_TIMEOUT, || {
            for process in &mut self.processes {
                assert_eq!(process.try_wait().expect("a child process"), None, "Kafka exited");
            }
            is_ready()
        });
    }

    fn java(&self, class: &str) -> Command {
        let mut command = Command::new("java");
        if let (Some(agent), "kafka.Kafka") = (&self.agent, class) {
            command.arg(format!("-javaagent:{agent}"));
        }
        command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx512m", "-cp"]);
        command.arg(tool(&format!("kafka-{}", self.version)).join("*")).arg(class);
        command
    }
}

impl Drop for ApacheKafka {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().rev() {
            let _ = process.kill(); // it may have exited
            let _ = process.wait();
        }
        show_file_if_failing("Apache Kafka", &self.dir.path().join("log"));
    }
}
