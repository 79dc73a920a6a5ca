//! A client of the built-in schema registry.

#[path = "../../crates/registry/src/tests/scenarios.rs"]
mod scenarios;

use std::{io, path::PathBuf};

use serde_json::{Value, json};
use tempfile::TempDir;

use self::scenarios::VALID;
pub use self::scenarios::recorded;
use crate::{
    batch::Batch,
    http,
    mirror::Commands,
    node::{Node, Options},
    ports,
    wire::Wire,
};

/// The topic that has the registry's state.
pub const TOPIC: &str = "_schemas";

/// The port of one node's registry.
#[derive(Debug, Clone, Copy)]
pub struct Registry(pub u16);

impl Registry {
    /// Starts a single node with a registry.
    pub fn start(options: Options) -> (Node, Registry) {
        let registry = Registry(ports::free());
        (Node::start(registry.add_to(options)), registry)
    }

    /// Makes a node listen on this port.
    pub fn add_to(self, options: Options) -> Options {
        options.set("registry.listener", &self.url())
    }

    /// Returns the URL for plain HTTP.
    pub fn url(self) -> String {
        format!("http://127.0.0.1:{}", self.0)
    }

    /// Returns the response's body, which has an `error_code` unless the status is 200.
    ///
    /// # Errors
    /// If there is no response.
    pub fn try_call(self, method_and_path: &str, body: &Value) -> io::Result<Value> {
        let (_, text) = http::request(self.0, method_and_path, http::JSON, &body.to_string())?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Like [`Registry::try_call`], for a node that must respond.
    pub fn call(self, method_and_path: &str, body: &Value) -> Value {
        self.try_call(method_and_path, body).expect(method_and_path)
    }

    /// Sends a GET request.
    pub fn get(self, path: &str) -> Value {
        self.call(&format!("GET {path}"), &Value::Null)
    }

    /// Registers an Avro schema.
    pub fn register(self, subject: &str, schema: &str) -> Value {
        self.call(&format!("POST /subjects/{subject}/versions"), &json!({ "schema": schema }))
    }

    /// Registers a numbered schema, and returns its id, which must be far above the first ones.
    pub fn register_after_gap(self, subject: &str, number: usize) -> i64 {
        let response = self.register(subject, &numbered_schema(number));
        let id = response["id"].as_i64().filter(|id| *id > 1_000_000);
        id.unwrap_or_else(|| panic!("the id follows no gap: {response}"))
    }

    /// Asserts that the responses are the recorded ones.
    pub fn assert_agrees(self, scenarios: &[Value]) {
        let mut send = |step: &Value, path: &str, body: &str| {
            let mut headers = step["headers"].as_object().cloned().unwrap_or_default();
            headers.entry("Content-Type").or_insert_with(|| "application/json".into());
            let headers = headers.iter().map(|it| (it.0.as_str(), it.1.as_str().expect(VALID)));
            let line = format!("{} {path}", step["method"].as_str().expect(VALID));
            http::request(self.0, &line, &Vec::from_iter(headers), body).expect(&line)
        };
        let differences = scenarios.iter().enumerate().flat_map(|(number, scenario)| {
            scenarios::differences(scenario, &format!("s{number:012}"), &mut send)
        });
        let differences = Vec::from_iter(differences);
        assert!(differences.is_empty(), "{}", differences.join("\n"));
    }
}

/// Returns an Avro schema that differs for each number, and is compatible with all the others.
pub fn numbered_schema(number: usize) -> String {
    let field = format!(r#"{{"name":"f{number}","type":"int","default":0}}"#);
    format!(r#"{{"type":"record","name":"R","fields":[{field}]}}"#)
}

/// Appends the records that Confluent's registry has written in the recording.
pub fn write_recorded_topic(wire: &mut Wire) {
    for operation in recorded("schemas_topic") {
        for record in operation["records"].as_array().expect(VALID) {
            let bytes = |name: &str| vec![record[name].as_str().unwrap_or_default().into()];
            let (keys, are_tombstones) = (bytes("key"), record["value"].is_null());
            let batch = Batch { keys, are_tombstones, ..Batch::new(bytes("value")) };
            let stored = wire.produce(TOPIC, batch.encode().freeze()).expect("a response");
            assert_eq!(stored, (0, record["offset"].as_i64().expect(VALID)));
        }
    }
}

/// A node that was started with `--secure`, and its registry.
pub struct SecureRegistry {
    /// The node.
    pub node: Node,
    /// The port, which has TLS.
    pub registry: Registry,
    _dir: TempDir,
}

impl SecureRegistry {
    /// The name and the password of a user without rights.
    pub const LOGIN: &str = "shop:a-password-for-tests";

    /// Starts the node, and creates the user.
    pub fn start() -> SecureRegistry {
        let (dir, registry) = (tempfile::tempdir().expect("a directory"), Registry(ports::free()));
        let node = Node::at(dir.path().join("data"), Options::default().expect_log("login failed"));
        let mut secure = SecureRegistry { node, registry, _dir: dir };
        let line = format!(
            "serve --secure --data-dir {} --listen {} --admin 127.0.0.1:{} --registry {}",
            secure.node.dir().display(),
            secure.node.bootstrap(),
            secure.node.admin_port(),
            secure.url()
        );
        secure.node.change(|options| options.arguments(&Vec::from_iter(line.split(' '))));
        secure.node.restart();
        let (user, password) = SecureRegistry::LOGIN.split_once(':').expect("a login");
        secure
            .admin()
            .succeed(&[&format!("echo {password} | tidelog user create {user} --password-stdin")]);
        secure
    }

    /// Returns the URL for HTTPS.
    pub fn url(&self) -> String {
        self.registry.url().replace("http", "https")
    }

    /// Returns the file with the CA's certificate.
    pub fn ca(&self) -> PathBuf {
        self.node.dir().join("security/ca.pem")
    }

    /// Runs commands as the first user.
    pub fn admin(&self) -> Commands {
        let config = self.node.dir().join("security/client.properties");
        Commands(format!("{} TIDELOG_COMMAND_CONFIG={}", self.node.bootstrap(), config.display()))
    }
}
