//! TLS listeners: data of any size, client certificates, failed handshakes and the wrong protocol.

use std::{io::Write as _, sync::Arc, time::Duration};

use rustls::{ClientConfig, ClientConnection, pki_types::ServerName};
use tidelog_net::{Drained, ListenerSecurity, NetConfig, Transport};
use tidelog_security::tls::{CertificateAuthority, ServerTls, TlsSettings, client_config};
use tidelog_types::{Principal, Secret};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::common::{Action, NetTest, Peer, padded_request, request, with_timeout};

/// A TLS listener, and the authority that it and its clients trust.
struct TlsTest {
    net: NetTest,
    authority: CertificateAuthority,
}

impl TlsTest {
    fn start(config: NetConfig, overrides: &[(&str, &str)]) -> TlsTest {
        let authority = CertificateAuthority::generate("test").expect("a key");
        let mut settings = settings(&authority, Some((&authority, "broker")));
        for (key, value) in overrides {
            settings.set(key, value).expect("a valid setting");
        }
        let tls = Some(Arc::new(ServerTls::load(&settings).expect("a valid pair")));
        let security = ListenerSecurity { tls, ..ListenerSecurity::default() };
        TlsTest { net: NetTest::start_secure(config, security), authority }
    }

    /// Returns the configuration of a client without a certificate.
    fn client(&self) -> Arc<ClientConfig> {
        client_config(&settings(&self.authority, None)).expect("a valid truststore")
    }

    async fn connect(&self) -> Peer<TlsStream<TcpStream>> {
        self.connect_with(self.client()).await.expect("a handshake")
    }

    async fn connect_with(&self, config: Arc<ClientConfig>) -> Option<Peer<TlsStream<TcpStream>>> {
        let connecting = TlsConnector::from(config).connect(host(), self.net.connect().await.0);
        with_timeout(connecting).await.ok().map(Peer)
    }
}

/// Returns settings that trust `trusted`, optionally with a certificate from an issuer for a name.
fn settings(
    trusted: &CertificateAuthority,
    identity: Option<(&CertificateAuthority, &str)>,
) -> TlsSettings {
    let truststore_certificates = Secret::new(trusted.certificate_pem().to_owned());
    let mut settings = TlsSettings { truststore_certificates, ..TlsSettings::default() };
    if let Some((issuer, name)) = identity {
        let issued = issuer.issue(name, &["localhost"], Duration::from_secs(3600)).expect("a key");
        settings.keystore_certificate_chain = Secret::new(issued.certificate_pem);
        settings.keystore_key = issued.key_pem;
    }
    settings
}

fn host() -> ServerName<'static> {
    ServerName::try_from("localhost").expect("a host name")
}

/// Returns the pending records of a client that the test drives itself.
fn records(client: &mut ClientConnection) -> Vec<u8> {
    let mut records = Vec::new();
    while client.wants_write() {
        client.write_tls(&mut records).expect("room in a vector");
    }
    records
}

#[tokio::test]
async fn requests_and_responses_of_any_size_pass_through_small_socket_buffers() {
    let sizes = [0, 1, 16_367, 16_384, 70_000, 300_000, 1_500_000, 5];
    for version in ["TLSv1.2", "TLSv1.3"] {
        let config = NetConfig { send_buffer_bytes: 40_000, ..NetConfig::default() };
        let test = TlsTest::start(config, &[("ssl.enabled.protocols", version)]);
        let mut peer = test.connect().await;
        for (id, size) in (0..).zip(sizes) {
            let action = Action::Respond(size as u32);
            peer.send(&[padded_request(id, action, size), request(-id, action)].concat()).await;
            for expected in [id, -id] {
                let body = peer.receive_body().await;
                assert_eq!(body[..4], expected.to_be_bytes(), "{version} {size}");
                assert!(body.ends_with(&vec![b'x'; size]), "{version} {size}");
            }
            // Java updates its keys on long-lived connections.
            let updated = peer.0.get_mut().1.refresh_traffic_keys();
            assert_eq!(updated.is_ok(), version == "TLSv1.3");
        }
    }
}

/// A server that waits for the socket's readiness hangs if decrypted requests stay in its TLS
/// library.
#[tokio::test]
async fn requests_that_were_decrypted_are_handled_while_the_socket_is_empty() {
    let test = TlsTest::start(NetConfig { requests_in_flight_max: 1, ..NetConfig::default() }, &[]);
    let mut peer = test.connect().await;
    let requests: Vec<u8> =
        (0..50).flat_map(|id| padded_request(id, Action::AtGate, 999)).collect();
    peer.send(&requests).await;
    test.net.until("the first is handled", |test| test.service.seen() == [0]).await;
    test.net.service.gate.open();
    assert_eq!(peer.receive_ids(50).await, Vec::from_iter(0..50));
}

#[tokio::test]
async fn a_request_that_arrives_with_the_end_of_the_handshake_is_handled() {
    let test = TlsTest::start(NetConfig::default(), &[]);
    let mut client = ClientConnection::new(test.client(), host()).unwrap();
    client.writer().write_all(&request(1, Action::Respond(0))).unwrap();
    let mut peer = test.net.connect().await;
    while client.is_handshaking() {
        peer.send(&records(&mut client)).await;
        let byte = with_timeout(peer.0.read_u8()).await.unwrap();
        client.read_tls(&mut &[byte][..]).unwrap();
        client.process_new_packets().unwrap();
    }
    peer.send(&records(&mut client)).await;
    test.net.until("the request is handled", |test| test.service.seen() == [1]).await;
}

#[tokio::test]
async fn a_client_is_served_only_with_a_certificate_that_yields_a_principal() {
    let stranger = CertificateAuthority::generate("stranger").unwrap();
    let tls = |name: Option<&str>| Some(Transport::Tls { certificate: name.map(Principal::user) });
    // The last column is `None` if the handshake fails.
    for (client_auth, identity, expected) in [
        ("none", Some(("app-alice", true)), tls(None)),
        ("requested", None, tls(None)),
        ("requested", Some(("app-alice", true)), tls(Some("alice"))),
        ("requested", Some(("app-alice", false)), None),
        ("required", None, None),
        ("required", Some(("unmapped", true)), None),
    ] {
        let rules = ("ssl.principal.mapping.rules", "RULE:^CN=app-(.*)$/$1/");
        let test = TlsTest::start(NetConfig::default(), &[("ssl.client.auth", client_auth), rules]);
        let issuer = |is_trusted| if is_trusted { &test.authority } else { &stranger };
        let identity = identity.map(|(name, is_trusted)| (issuer(is_trusted), name));
        let config = client_config(&settings(&test.authority, identity)).unwrap();
        // In TLS 1.3, the client's handshake ends before the server has checked its certificate.
        let mut peer = test.connect_with(config).await.unwrap();
        assert_eq!(peer.is_served().await, expected.is_some(), "{client_auth} {expected:?}");
        assert_eq!(*test.net.service.transport.lock().unwrap(), expected);
        test.net.until_closed("tls_handshake_failed", usize::from(expected.is_none())).await;
    }
}

#[tokio::test]
async fn a_client_that_rejects_the_certificate_is_counted_and_a_health_check_is_not() {
    let test = TlsTest::start(NetConfig::default(), &[]);
    let stranger = CertificateAuthority::generate("stranger").unwrap();
    assert!(test.connect_with(client_config(&settings(&stranger, None)).unwrap()).await.is_none());
    drop(test.net.connect().await);
    test.net.until_closed("tls_handshake_failed", 1).await;
    test.net.until_closed("disconnected", 1).await;
}

/// Java without TLS reads an alert as the length of a 352 MB response (apache/kafka#5940).
#[tokio::test]
async fn the_wrong_protocol_is_closed_without_a_byte() {
    let (test, plaintext) =
        (TlsTest::start(NetConfig::default(), &[]), NetTest::start(NetConfig::default()));
    let hello = records(&mut ClientConnection::new(test.client(), host()).unwrap());
    for (listener, sent) in [
        (&test.net, request(1, Action::Respond(0))),
        (&test.net, b"GET / HTTP/1.1\r\n\r\n".to_vec()),
        (&plaintext, hello),
    ] {
        let mut peer = listener.connect().await;
        peer.send(&sent).await;
        assert!(peer.ended().await, "{sent:?}");
    }
    test.net.until_closed("malformed", 2).await;
}

#[tokio::test]
async fn a_handshake_is_bounded_in_time_and_in_bytes() {
    let test = TlsTest::start(NetConfig { idle_ms: 100, login_ms: 1, ..NetConfig::default() }, &[]);
    let hello = records(&mut ClientConnection::new(test.client(), host()).unwrap());
    let mut peers = Vec::new();
    for sent in [0, hello.len() / 2, hello.len()] {
        peers.push(test.net.connect().await);
        peers.last_mut().unwrap().send(&hello[..sent]).await;
    }
    test.net.until_closed("idle", 3).await;

    let test = TlsTest::start(NetConfig::default(), &[]);
    // A ClientHello of 65,535 bytes, of which each record carries one.
    let message = [1, 0, 0xff, 0xff].into_iter().chain([0; 11_000]);
    let endless: Vec<u8> = message.flat_map(|byte| [0x16, 3, 3, 0, 1, byte]).collect();
    let mut peer = test.net.connect().await;
    let _ = peer.0.write_all(&endless).await; // the listener may close first
    test.net.until_closed("tls_handshake_failed", 1).await;
}

#[tokio::test]
async fn close_notify_or_a_damaged_record_ends_the_connection() {
    let test = TlsTest::start(NetConfig::default(), &[]);
    let mut closing = test.connect().await;
    closing.0.get_mut().1.send_close_notify();
    closing.send(&[]).await;
    assert_eq!(with_timeout(closing.0.read(&mut [0])).await.unwrap(), 0, "close_notify in return");
    let mut damaged = test.connect().await;
    assert!(damaged.is_served().await);
    damaged.0.get_mut().0.write_all(&[&[0x17, 3, 3, 0, 32][..], &[0; 32]].concat()).await.unwrap();
    test.net.until_closed("malformed", 1).await;
}

#[tokio::test]
async fn a_shutdown_sends_pending_responses_and_does_not_wait_for_handshakes() {
    let mut test = TlsTest::start(NetConfig { drain_ms: 3_600_000, ..NetConfig::default() }, &[]);
    let _silent = test.net.connect().await;
    let mut peer = test.connect().await;
    peer.send(&request(1, Action::After(3_600_000))).await;
    test.net.until("the request is handled", |test| test.service.seen() == [1]).await;
    test.net.stop();
    assert_eq!(peer.receive().await.0, 1);
    assert_eq!(test.net.stopped().await, Drained { connections: 2, aborted: 0 });
}

#[tokio::test]
async fn a_close_during_a_pause_is_detected_with_or_without_close_notify() {
    let test = TlsTest::start(NetConfig::default(), &[]);
    for (id, notifies) in [(1, true), (2, false)] {
        let mut peer = test.connect().await;
        assert!(peer.is_served().await);
        let (mut socket, mut session) = peer.0.into_inner();
        session.writer().write_all(&request(id, Action::Nothing)).unwrap();
        if notifies {
            session.send_close_notify();
        }
        // The listener shares this thread, so it doesn't run between these calls.
        socket.try_write(&records(&mut session)).unwrap();
        if !notifies {
            socket.shutdown().await.unwrap();
        }
        std::thread::sleep(Duration::from_secs(1)); // the pause
        test.net.until_closed("disconnected", id as usize).await;
    }
    assert_eq!(*test.net.service.abandoned.lock().unwrap(), [1, 2]);
}
