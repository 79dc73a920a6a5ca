//! What the tests need of a remote store's server, and the servers that stand for Azure and Google.

use std::{
    fs::{self, File},
    net::TcpStream,
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;

use crate::{
    external_programs::{PROGRAM_TIMEOUT, python, run, tool, wait_until},
    failure_report::show_file_if_failing,
    node::Options,
    ports,
};

/// The key of Azurite's only account: `the-secret-of-the-tests` in Base64.
pub const AZURE_KEY: &str = "dGhlLXNlY3JldC1vZi10aGUtdGVzdHM=";
/// Signs a request as Azure documents it, and sends it. It gets a method, URL, query and resource.
const AZURE_REQUEST: &str = r#"
    date="x-ms-date:$(LC_ALL=C date -u '+%a, %d %b %Y %T GMT')" version=x-ms-version:2023-11-03
    signature=$(printf "$1\n\n\n\n\n\n\n\n\n\n\n\n$date\n$version\n/tests/tests/tidelog$4" |
        openssl dgst -sha256 -hmac the-secret-of-the-tests -binary | openssl base64)
    curl -sS --fail-with-body --noproxy '*' -m 60 -X "$1" -H "$date" -H "$version" \
        -H "Authorization: SharedKey tests:$signature" "$2/tidelog?$3""#;

/// A server on the loopback address with one bucket.
pub trait StoreServer {
    /// Adds the settings with which a node stores its objects below `cluster/` in the bucket.
    #[must_use]
    fn configure(&self, options: Options) -> Options;
    /// Ends the server, so that it refuses connections until [`StoreServer::restart`].
    fn kill(&mut self);
    /// Starts the server with its objects and its port, and waits until it serves.
    fn restart(&mut self);
    /// Returns the keys of all objects in the bucket.
    fn keys(&self) -> Vec<String>;
}

/// Azurite, which is Microsoft's emulator of Azure Blob Storage, or a stand-in for Google's store.
pub struct CloudServer {
    is_azure: bool,
    dir: TempDir,
    port: u16,
    process: Option<Child>,
}

impl CloudServer {
    /// Starts Azurite, and creates its container.
    #[must_use]
    pub fn azurite() -> CloudServer {
        let mut server = CloudServer::new(true);
        server.restart();
        server.azure_request(["PUT", "restype=container", r"\nrestype:container"]);
        server
    }

    /// Starts `tests/clients/python/google_storage.py`.
    #[must_use]
    pub fn google() -> CloudServer {
        let mut server = CloudServer::new(false);
        fs::write(server.dir.path().join("key.pem"), rsa_key()).expect("a file");
        server.restart();
        server
    }

    /// Makes Google's stand-in treat the keys with this pattern as `locked` or `throttled`.
    pub fn set_rule(&self, name: &str, pattern: &str) {
        fs::write(self.dir.path().join(name), pattern).expect("a file");
    }

    fn new(is_azure: bool) -> CloudServer {
        let dir = tempfile::Builder::new().prefix("tidelog-store-").tempdir();
        CloudServer { is_azure, dir: dir.expect("a directory"), port: ports::free(), process: None }
    }

    fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}{}", self.port, if self.is_azure { "/tests" } else { "" })
    }

    fn azure_request(&self, [method, query, resource]: [&str; 3]) -> String {
        let mut shell = Command::new("sh");
        shell.args(["-c", AZURE_REQUEST, "sh", method, &self.endpoint(), query, resource]);
        run(shell, "")
    }

    fn command(&self) -> Command {
        if !self.is_azure {
            let mut command = python("tests/clients/python/google_storage.py");
            command.arg(self.port.to_string());
            return command;
        }
        let mut command = Command::new(tool("azurite/node_modules/.bin/azurite-blob"));
        let flags = "--silent --disableTelemetry --location . --blobHost 127.0.0.1 --blobPort";
        command.args(flags.split(' ')).arg(self.port.to_string());
        command.env("AZURITE_ACCOUNTS", format!("tests:{AZURE_KEY}"));
        command
    }
}

impl StoreServer for CloudServer {
    fn configure(&self, options: Options) -> Options {
        let options = options.env("NO_PROXY", "127.0.0.1");
        if self.is_azure {
            return options
                .set("remote.storage.url", "az://tidelog/cluster")
                .set("remote.storage.azure.endpoint", &self.endpoint())
                .set("remote.storage.azure.account", "tests")
                .set("remote.storage.azure.account.key", AZURE_KEY);
        }
        let key = fs::read_to_string(self.dir.path().join("key.pem")).expect("the key");
        options
            .set("remote.storage.url", "gs://tidelog/cluster")
            .set("remote.storage.gcs.endpoint", &self.endpoint())
            .set("remote.storage.gcs.service.account.key", &google_key(&key))
    }

    /// Azurite saves its index only every few seconds and at a SIGTERM, so a SIGKILL would lose
    /// objects that it has acknowledged.
    fn kill(&mut self) {
        let Some(mut process) = self.process.take() else { return };
        kill_process(Pid::from_child(&process), Signal::TERM).expect("a child of ours");
        wait_until("the store's server ends", PROGRAM_TIMEOUT, || {
            process.try_wait().expect("a child of ours").is_some()
        });
    }

    fn restart(&mut self) {
        assert!(self.process.is_none(), "the server runs already");
        let path = self.dir.path().join("log");
        let log = || File::options().create(true).append(true).open(&path).expect("a file");
        let mut command = self.command();
        command.current_dir(&self.dir).stdin(Stdio::null()).stdout(log()).stderr(log());
        let process = self.process.insert(command.spawn().expect("the store's server"));
        wait_until("the store's server listens", PROGRAM_TIMEOUT, || {
            assert_eq!(process.try_wait().expect("a child"), None, "the store's server has exited");
            TcpStream::connect(("127.0.0.1", self.port)).is_ok()
        });
    }

    fn keys(&self) -> Vec<String> {
        if !self.is_azure {
            let files = fs::read_dir(self.dir.path().join("objects")).expect("the objects");
            let names = files.flatten().map(|it| it.file_name().to_string_lossy().into_owned());
            return names.map(|name| name.replace("%2F", "/")).collect();
        }
        let resource = r"\ncomp:list\nrestype:container";
        let listing = self.azure_request(["GET", "comp=list&restype=container", resource]);
        assert!(listing.contains("<NextMarker/>"), "the listing has more pages");
        let names = listing.split("<Name>").skip(1).filter_map(|it| it.split('<').next());
        names.map(str::to_owned).collect()
    }
}

impl Drop for CloudServer {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill().and_then(|()| process.wait());
        }
        show_file_if_failing("the store's server", &self.dir.path().join("log"));
    }
}

/// Returns a new private key, as PEM text.
#[must_use]
pub fn rsa_key() -> String {
    let mut openssl = Command::new("openssl");
    openssl.args(["genpkey", "-quiet", "-algorithm", "RSA"]);
    run(openssl, "")
}

/// Returns a service account's key as Google issues it.
#[must_use]
pub fn google_key(private_key: &str) -> String {
    let key = json!({
        "type": "service_account",
        "client_email": "tests",
        "private_key_id": "1",
        "private_key": private_key,
    });
    key.to_string()
}
