//! Tests TLS against a server that echoes every frame.

use std::{
    io::{self, Read as _, Write as _},
    net::TcpListener,
    thread,
    time::Duration,
};

use rustls::{ServerConnection, StreamOwned};
use tidelog_client::{Client, ClientError, SecurityError};
use tidelog_security::tls::{CertificateAuthority, IssuedCertificate, ServerTls, TlsSettings};

use crate::{config_from, frame, security_error};

fn issue(authority: &CertificateAuthority, name: &str) -> IssuedCertificate {
    authority.issue(name, &[name], Duration::from_hours(1)).expect("a valid name")
}

/// Serves one client as `localhost`, and requires its certificate. Returns the port.
fn echo_server(authority: &CertificateAuthority) -> u16 {
    let own = issue(authority, "localhost");
    let mut settings = TlsSettings::default();
    for (key, value) in [
        ("ssl.keystore.certificate.chain", own.certificate_pem.as_str()),
        ("ssl.keystore.key", own.key_pem.expose()),
        ("ssl.truststore.certificates", authority.certificate_pem()),
        ("ssl.client.auth", "required"),
    ] {
        settings.set(key, value).expect("a valid setting");
    }
    let config = ServerTls::load(&settings).expect("a valid pair").config();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("bound").port();
    thread::spawn(move || -> io::Result<()> {
        let connection = ServerConnection::new(config).map_err(io::Error::other)?;
        let mut client = StreamOwned::new(connection, listener.accept()?.0);
        let mut length = [0; 4];
        while client.read_exact(&mut length).is_ok() {
            let mut body = vec![0; u32::from_be_bytes(length) as usize];
            client.read_exact(&mut body)?;
            client.write_all(&[&length, &body[..]].concat())?;
            client.flush()?;
        }
        // Closing with unread bytes would reset the connection before the client reads the alert.
        io::copy(&mut client.sock, &mut io::sink()).map(drop)
    });
    port
}

/// Returns the properties of a client that trusts one CA, and has a certificate from `issuer`.
fn properties(trusted: &CertificateAuthority, issuer: Option<&CertificateAuthority>) -> String {
    let line = |key: &str, pem: &str| format!("{key}={}\n", pem.replace('\n', "\\n"));
    let identity = issuer.map(|issuer| issue(issuer, "alice")).map(|own| {
        line("ssl.certificate.pem", &own.certificate_pem)
            + &line("ssl.key.pem", own.key_pem.expose())
    });
    let ca = line("ssl.ca.pem", trusted.certificate_pem());
    format!("security.protocol=SSL\n{ca}{}", identity.unwrap_or_default())
}

async fn first_failure(server: &str, properties: &str) -> SecurityError {
    match Client::connect(server, &config_from(properties)).await {
        Err(error) => security_error(error),
        // In TLS 1.3, the server checks the client's certificate after the client's handshake.
        Ok(client) => match client.exchange(frame(1, 0), 1).await {
            Err(ClientError::Security(error)) => *error,
            other => panic!("{other:?}"),
        },
    }
}

#[tokio::test]
async fn frames_of_any_size_pass_through_mutual_tls() {
    let authority = CertificateAuthority::generate("ca").unwrap();
    let server = format!("localhost:{}", echo_server(&authority));
    let config = config_from(&properties(&authority, Some(&authority)));
    let client = Client::connect(&server, &config).await.unwrap();
    let sizes = [(1, 0), (2, 20_000_000), (3, 16_384), (4, 1)];
    let calls = sizes.map(|(id, padding)| {
        let client = client.clone();
        tokio::spawn(async move { client.exchange(frame(id, padding), id).await })
    });
    for (call, (id, padding)) in calls.into_iter().zip(sizes) {
        assert!(call.await.unwrap().unwrap() == frame(id, padding)[4..], "response {id}");
    }
}

#[tokio::test]
async fn a_certificate_problem_is_permanent_and_names_its_remedy() {
    let [ours, other] = ["ours", "other"].map(|name| CertificateAuthority::generate(name).unwrap());
    for (host, trusted, issuer, problem, remedy) in [
        ("localhost", &other, Some(&ours), "signed by an unknown CA", "ssl.truststore.location"),
        ("127.0.0.1", &ours, Some(&ours), "wrong host name", "subjectAltName"),
        ("localhost", &ours, None, "requires a client certificate", "ssl.keystore.location"),
        ("localhost", &ours, Some(&other), "rejects the client certificate", "truststore"),
    ] {
        let server = format!("{host}:{}", echo_server(&ours));
        let error = first_failure(&server, &properties(trusted, issuer)).await;
        assert!(error.problem.contains(problem) && error.remedy.contains(remedy), "{error}");
        assert_eq!((error.server, error.is_retriable), (server, false));
    }
}
