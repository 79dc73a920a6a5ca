//! Runs Apache Kafka, for tests that compare Tidelog with it or run commands against it.

use std::{
    fs::{self, File},
    process::{Child, Command},
    thread,
};

use tempfile::TempDir;

use crate::{
    external_programs::{PROGRAM_TIMEOUT, run, tool, wait_until},
    ports,
    wire::Wire,
};

/// A Kafka process. Dropping it kills the process.
pub struct ApacheKafka {
    process: Child,
    port: u16,
    /// The address of the cluster's only controller.
    controller: String,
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
        let controller = format!("127.0.0.1:{}", ports::free());
        let listeners = format!("CONTROLLER://{controller},{listener}");
        ApacheKafka::start_node(1, controller, &listeners, settings)
    }

    /// Starts another broker of this cluster, and waits until it serves clients.
    ///
    /// # Panics
    /// As [`ApacheKafka::start`].
    #[must_use]
    pub fn add_broker(&self, id: usize, settings: &[(&str, String)]) -> ApacheKafka {
        ApacheKafka::start_node(id, self.controller.clone(), "", settings)
    }

    fn start_node(
        id: usize,
        controller: String,
        listeners: &str,
        settings: &[(&str, String)],
    ) -> ApacheKafka {
        let dir = tempfile::Builder::new().prefix("tidelog-kafka-").tempdir();
        let (dir, port) = (dir.expect("a temporary directory"), ports::free());
        let roles = if id == 1 { "broker,controller" } else { "broker" };
        let listeners = format!("PLAINTEXT://127.0.0.1:{port},{listeners}");
        let mut properties = format!(
            "process.roles={roles}\n\
             node.id={id}\n\
             controller.quorum.voters=1@{controller}\n\
             controller.listener.names=CONTROLLER\n\
             listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,\
             SASL_PLAINTEXT:SASL_PLAINTEXT\n\
             listeners={}\n\
             log.dirs={}\n",
            listeners.trim_end_matches(','),
            dir.path().join("data").display()
        );
        properties.extend(settings.iter().map(|(key, value)| format!("{key}={value}\n")));
        let file = dir.path().join("server.properties");
        fs::write(&file, properties).expect("a writable directory");

        let mut format = java("kafka.tools.StorageTool");
        format.args(["format", "--cluster-id", "dGlkZWxvZy10ZXN0cy0wMQ", "--config"]).arg(&file);
        run(format, "");

        let log = File::create(dir.path().join("log")).expect("a writable directory");
        let mut server = java("kafka.Kafka");
        // Kafka reads token keys only from the URLs that this property lists.
        let urls = settings.iter().filter(|(key, _)| key.ends_with("jwks.endpoint.url"));
        for (_, url) in urls {
            let property = format!("-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={url}");
            server.env("JDK_JAVA_OPTIONS", property);
        }
        server.arg(&file).stdout(log.try_clone().expect("a free descriptor")).stderr(log);
        let process = server.spawn().expect("java runs");
        let mut kafka = ApacheKafka { process, port, controller, dir };
        wait_until("Kafka serves clients", PROGRAM_TIMEOUT, || {
            assert_eq!(kafka.process.try_wait().expect("a child process"), None, "Kafka exited");
            Wire::connect(port).and_then(|mut wire| wire.api_versions()).is_ok()
        });
        kafka
    }

    /// Returns the port of the PLAINTEXT listener.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }
}

impl Drop for ApacheKafka {
    fn drop(&mut self) {
        let _ = self.process.kill(); // it may have exited
        let _ = self.process.wait();
        if thread::panicking() {
            let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            let last: Vec<_> = log.lines().rev().take(40).collect();
            last.into_iter().rev().for_each(|line| eprintln!("kafka: {line}"));
        }
    }
}

fn java(class: &str) -> Command {
    let mut command = Command::new("java");
    command.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx512m", "-cp"]);
    command.arg(tool("kafka-4.3.1").join("*")).arg(class);
    command
}
