//! Runs SeaweedFS as an S3 server on the loopback address, which a test can kill and restart.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use tempfile::TempDir;

use crate::{
    external_programs::{finish, on_path, run, wait_until},
    failure_report::show_file_if_failing,
    machine::{self, NodeToken},
    node::Options,
    ports,
    store_server::StoreServer,
};

/// The secret of the server's only access key.
pub const SECRET_KEY: &str = "the-secret-of-the-tests";
const KEY_ID: &str = "tests";
const BUCKET: &str = "tidelog";
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// The servers in the process. Each has an HTTP port and a gRPC port.
const COMPONENTS: [&str; 4] = ["s3", "master", "volume", "filer"];

/// An S3 server with one bucket.
pub struct S3Server {
    dir: TempDir,
    /// The HTTP port and the gRPC port of each of [`COMPONENTS`].
    ports: [(u16, u16); 4],
    https_port: u16,
    process: Option<Child>,
    /// The server takes about as much of the machine as a node.
    _token: NodeToken,
}

impl S3Server {
    /// Starts a server, and creates its bucket.
    #[must_use]
    pub fn start() -> S3Server {
        let dir = tempfile::Builder::new().prefix("tidelog-s3-").tempdir();
        let mut server = S3Server {
            _token: machine::add_node(),
            dir: dir.expect("a temporary directory"),
            ports: COMPONENTS.map(|_| (ports::free(), ports::free())),
            https_port: ports::free(),
            process: None,
        };
        let mut openssl = Command::new("openssl");
        let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 \
            -subj /CN=store -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE \
            -config /dev/null -keyout key.pem -out certificate.pem";
        openssl.args(arguments.split(' ')).current_dir(&server.dir);
        run(openssl, "");
        server.restart();
        server
    }

    fn command(&self) -> Command {
        let mut command = on_path("weed");
        let flags = "server -dir=. -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
            -master.peers=none -master.volumeSizeLimitMB=64 -volume.max=100 -volume.minFreeSpace=0 \
            -filer.localSocket=filer.sock -s3 -s3.localSocket=s3.sock -s3.port.iceberg=0 \
            -s3.cert.file=certificate.pem -s3.key.file=key.pem";
        command.args(flags.split(' ')).arg(format!("-s3.port.https={}", self.https_port));
        for (name, (http, grpc)) in COMPONENTS.iter().zip(self.ports) {
            command.args([format!("-{name}.port={http}"), format!("-{name}.port.grpc={grpc}")]);
        }
        command.envs([("AWS_ACCESS_KEY_ID", KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)]);
        // It writes more log files to the temporary directory, and reads settings from `HOME`.
        command.env("TMPDIR", self.dir.path()).env("HOME", self.dir.path());
        let log = || File::options().create(true).append(true).open(self.log()).expect("a file");
        command.current_dir(&self.dir).stdin(Stdio::null()).stdout(log()).stderr(log());
        command
    }

    fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports[0].0)
    }

    /// Returns the endpoint for HTTPS.
    #[must_use]
    pub fn https_endpoint(&self) -> String {
        format!("https://127.0.0.1:{}", self.https_port)
    }

    /// Returns the file with the server's self-signed certificate.
    #[must_use]
    pub fn certificate(&self) -> PathBuf {
        self.dir.path().join("certificate.pem")
    }

    /// Sends a request without a body for a path in the bucket, and returns the response's body.
    fn request(&self, method: &str, path: &str) -> Result<String, String> {
        let mut curl = Command::new("curl");
        curl.args(
            "-s --fail-with-body --noproxy * -m 60 --aws-sigv4 aws:amz:us-east-1:s3".split(' '),
        );
        curl.args(["-u", &format!("{KEY_ID}:{SECRET_KEY}"), "-X", method]);
        curl.arg(format!("{}/{BUCKET}{path}", self.endpoint()));
        let output = finish(curl, "");
        let body = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() { Ok(body) } else { Err(body) }
    }

    fn log(&self) -> PathBuf {
        self.dir.path().join("log")
    }
}

impl StoreServer for S3Server {
    fn configure(&self, options: Options) -> Options {
        options
            .set("remote.storage.url", &format!("s3://{BUCKET}/cluster"))
            .set("remote.storage.s3.endpoint", &self.endpoint())
            .set("remote.storage.s3.access.key.id", KEY_ID)
            .set("remote.storage.s3.secret.access.key", SECRET_KEY)
            .env("NO_PROXY", "127.0.0.1")
    }

    fn kill(&mut self) {
        let Some(mut process) = self.process.take() else { return };
        process.kill().and_then(|()| process.wait()).expect("a child of ours");
        // No flag moves these sockets into the server's directory.
        for (name, (_, grpc)) in COMPONENTS.iter().zip(self.ports) {
            let _ = fs::remove_file(format!("/tmp/seaweedfs-{name}-grpc-{grpc}.sock"));
        }
    }

    fn restart(&mut self) {
        assert!(self.process.is_none(), "the server runs already");
        let spawned = self.command().spawn();
        self.process = Some(spawned.expect("weed is missing: run scripts/setup clients"));
        for (method, path) in [("PUT", ""), ("PUT", "/ready"), ("DELETE", "/ready")] {
            wait_until("the S3 server is ready", START_TIMEOUT, || {
                let exited = self.process.as_mut().and_then(|it| it.try_wait().expect("a child"));
                assert_eq!(exited, None, "the S3 server has exited");
                let response = self.request(method, path);
                response.is_ok() || response.is_err_and(|body| body.contains("BucketAlready"))
            });
        }
    }

    fn keys(&self) -> Vec<String> {
        let mut keys: Vec<String> = Vec::new();
        loop {
            let after = keys.last().map(|key| format!("?marker={}", key.replace('/', "%2F")));
            let page = self.request("GET", &after.unwrap_or_default()).expect("a listing");
            let listed = page.split("<Key>").skip(1).filter_map(|it| it.split('<').next());
            keys.extend(listed.map(str::to_owned));
            if !page.contains("<IsTruncated>true") {
                return keys;
            }
        }
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        self.kill();
        show_file_if_failing("the S3 server", &self.log());
    }
}
