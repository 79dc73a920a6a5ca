//! Tests of TLS settings, with handshakes in memory and files that real tools write.

mod fuzz_corpus;
mod handshakes;
mod java;
mod keystores;
mod names;
mod reloading;

use std::{fs, process::Command, sync::Arc, time::Duration};

use rustls::{
    ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection,
    pki_types::ServerName,
};
use tempfile::TempDir;

use super::*;

const DAY: Duration = Duration::from_hours(24);

/// A directory with a CA in `ca.crt` and `ca.key`.
struct Files {
    dir: TempDir,
    authority: CertificateAuthority,
}

impl Files {
    fn new() -> Files {
        let authority = CertificateAuthority::generate("test CA").expect("a CA");
        let files = Files { dir: TempDir::new().expect("a directory"), authority };
        files.write("ca.crt", files.authority.certificate_pem());
        files.write("ca.key", files.authority.key_pem().expose());
        files
    }

    /// Writes `NAME.crt`, `NAME.key` and both in `NAME.pem`, for `CN=NAME` on `localhost`.
    fn issue(&self, name: &str) {
        let issued = self.authority.issue(name, &["localhost", "127.0.0.1"], DAY);
        self.write_issued(name, &issued.expect("a certificate"));
    }

    /// As [`Files::issue`], with OpenSSL and only these extensions. `NAME.pem` has the issuer too.
    fn issue_with(&self, name: &str, issuer: &str, days: u32, extensions: &str) {
        let extensions = extensions.replace(' ', " -addext ");
        self.run(&format!(
            "openssl req -config /dev/null -x509 -newkey ed25519 -nodes -subj /CN={name} \
             -keyout {name}.key -out {name}.crt -CA {issuer}.crt -CAkey {issuer}.key \
             -days {days} -addext {extensions}; cat {name}.key {name}.crt {issuer}.crt > {name}.pem"
        ));
    }

    fn write_issued(&self, name: &str, issued: &IssuedCertificate) {
        let (certificate, key) = (&issued.certificate_pem, issued.key_pem.expose());
        self.write(&format!("{name}.crt"), certificate);
        self.write(&format!("{name}.key"), key);
        self.write(&format!("{name}.pem"), format!("{key}{certificate}"));
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.dir.path().join(name), content).expect("a writable directory");
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).expect("a text file")
    }

    /// Runs a shell script in the directory, and returns its output.
    fn run(&self, script: &str) -> String {
        let output = Command::new("sh").args(["-ec", script]).current_dir(&self.dir).output();
        let output = output.expect("a shell");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
        text
    }

    /// Parses words such as `keystore.location=a.pem`. Locations are in the directory.
    fn settings(&self, words: &str) -> TlsSettings {
        let mut settings = TlsSettings::default();
        for (key, value) in words.split_whitespace().filter_map(|word| word.split_once('=')) {
            let path = self.dir.path().join(value).display().to_string();
            let value = if key.ends_with(".location") { &path } else { value };
            settings.set(&format!("ssl.{key}"), value).expect("a valid setting");
        }
        settings
    }

    /// Connects a client to a server, and returns the client's principal or `anonymous`.
    fn login(&self, server: &str, client: &str) -> Result<String, rustls::Error> {
        let server = ServerTls::load(&self.settings(server)).expect("the server's settings");
        let client = client_config(&self.settings(client)).expect("the client's settings");
        let (_, accepted) = handshake(server.config(), client)?;
        let principal = accepted.peer_certificates().map(|chain| server.principal(chain));
        Ok(principal.map_or("anonymous".to_owned(), |found| found.expect("a name").to_string()))
    }

    /// Returns an error's text without the directory.
    fn message(&self, error: &TlsError) -> String {
        error.to_string().replace(&format!("{}/", self.dir.path().display()), "")
    }
}

/// Runs a handshake with `localhost`. Returns the client's end and the server's, or the first
/// error of either.
fn handshake(
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
) -> Result<(Connection, Connection), rustls::Error> {
    let host = ServerName::try_from("localhost").expect("a host name");
    let mut client = Connection::from(ClientConnection::new(client, host)?);
    let mut server = Connection::from(ServerConnection::new(server)?);
    while client.wants_write() || server.wants_write() {
        transfer(&mut client, &mut server)?;
        transfer(&mut server, &mut client)?;
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    Ok((client, server))
}

fn transfer(from: &mut Connection, to: &mut Connection) -> Result<(), rustls::Error> {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes).expect("memory");
    }
    let mut unread = &bytes[..];
    while !unread.is_empty() {
        to.read_tls(&mut unread).expect("room in the buffer");
        to.process_new_packets()?;
    }
    Ok(())
}

/// Returns the subjects of the certificates that an end presents.
fn presented(tls: &dyn Reloadable) -> Vec<String> {
    let own = tls.certificates().into_iter().filter(|found| found.store == Store::Keystore);
    own.map(|certificate| certificate.subject).collect()
}
