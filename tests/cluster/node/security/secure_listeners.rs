//! Tests TLS listeners, the limits before login and the limits of single listeners.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, TcpStream},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kafka_protocol::messages::{
    AlterClientQuotasRequest, SaslAuthenticateRequest, SaslHandshakeRequest,
    alter_client_quotas_request::{EntityData, EntryData, OpData},
};
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use tempfile::TempDir;
use tidelog_security::tls::{CertificateAuthority, TlsSettings, client_config};
use tidelog_testkit::sized;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::Batch,
    external_programs::{raise_open_files, wait_until},
    node::{NODE_TIMEOUT, Node, Options},
    ports,
    wire::{RESPONSE_TIMEOUT, Wire, text},
};

const JAAS: &str =
    "org.apache.kafka.common.security.plain.PlainLoginModule required user_alice=\"secret\";";

/// A node with its usual listener and a second one that uses TLS.
struct TlsNode {
    node: Node,
    tls_port: u16,
    client: Arc<ClientConfig>,
    _keys: TempDir,
}

impl TlsNode {
    fn start(protocol: &str, options: Options) -> TlsNode {
        let authority = CertificateAuthority::generate("test").expect("a key");
        let issued = authority.issue("broker", &["localhost"], Duration::from_secs(3600));
        let issued = issued.expect("a key");
        let keys = tempfile::tempdir().expect("a directory");
        let write = |name: &str, pem: &str| {
            fs::write(keys.path().join(name), pem).expect("a file");
            keys.path().join(name).display().to_string()
        };
        let keystore =
            write("node.pem", &[issued.key_pem.expose(), &issued.certificate_pem].concat());
        let truststore_location = write("ca.pem", authority.certificate_pem());
        let client = client_config(&TlsSettings { truststore_location, ..TlsSettings::default() });
        let tls_port = ports::free();
        let options = options.listen(&format!("{protocol}://127.0.0.1:{tls_port}"));
        let node = Node::start(options.set("ssl.keystore.location", &keystore));
        TlsNode { node, tls_port, client: client.expect("a valid truststore"), _keys: keys }
    }

    fn session(&self) -> ClientConnection {
        let host = "localhost".try_into().expect("a host name");
        ClientConnection::new(Arc::clone(&self.client), host).expect("a valid configuration")
    }

    fn wire(&self) -> Wire<StreamOwned<ClientConnection, TcpStream>> {
        Wire::over(StreamOwned::new(self.session(), connect(self.tls_port)))
    }
}

#[test]
fn a_client_logs_in_and_memory_stays_bounded_among_connections_that_never_log_in() {
    let flood_size = sized(2_000, 10_000).min(raise_open_files() as usize / 2);
    let options = Options::default()
        .set("listener.security.protocol.map", "PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL")
        .set("sasl.enabled.mechanisms", "PLAIN")
        .set("listener.name.plaintext.plain.sasl.jaas.config", JAAS)
        .set("listener.name.sasl_ssl.plain.sasl.jaas.config", JAAS)
        .set("connection.login.timeout.ms", "600000");
    let test = TlsNode::start("SASL_SSL", options);
    let begin_login = || {
        let mut wire = test.wire();
        let request = SaslHandshakeRequest::default().with_mechanism(text("PLAIN"));
        assert_eq!(wire.call(&request, 1).expect("a response").error_code, 0);
        wire
    };
    let in_progress = begin_login();
    let before = test.node.resident_bytes();

    let mut client_hello = Vec::new();
    test.session().write_tls(&mut client_hello).unwrap();
    // Most of a SaslAuthenticate request and of a ClientHello, each of the largest size allowed.
    let large_frame = [&[0, 1, 0, 0, 0, 36, 0, 1][..], &[0; 65_000]].concat();
    let large_hello = [&[1, 0, 0xff, 0xff][..], &[0; 63_996]].concat();
    let record = |part| [&[0x16, 3, 3][..], &16_000_u16.to_be_bytes(), part].concat();
    let large_hello: Vec<u8> = large_hello.chunks(16_000).flat_map(record).collect();
    let kinds = [
        (test.node.port(), large_frame),
        (test.tls_port, large_hello),
        (test.tls_port, client_hello),
        (test.tls_port, Vec::new()),
    ];
    let mut flood = Vec::new();
    for (port, bytes) in &kinds {
        for _ in 0..flood_size / kinds.len() {
            let mut stream = connect(*port);
            let _ = stream.write_all(bytes); // the node may have displaced it already
            flood.push(stream);
        }
    }

    for (mut wire, topic) in [(begin_login(), "after"), (in_progress, "during")] {
        let token = Bytes::from_static(b"\0alice\0secret");
        let request = SaslAuthenticateRequest::default().with_auth_bytes(token);
        assert_eq!(wire.call(&request, 1).unwrap().error_code, 0);
        assert_eq!(wire.create_topic(topic, &[]).unwrap(), 0);
    }
    let grown_mib = test.node.peak_resident_bytes().saturating_sub(before) >> 20;
    eprintln!("with {} connections, memory grew by {grown_mib} MiB at its peak", flood.len());
    assert!(grown_mib < 128, "{grown_mib} MiB");
}

/// Java without TLS reads an alert as the length of a 352 MB response (apache/kafka#5940).
#[test]
fn a_client_with_the_wrong_protocol_gets_no_byte_and_the_log_names_the_right_port_once() {
    let test = TlsNode::start("SSL", Options::default());
    for _ in 0..3 {
        let mut plaintext = Wire::connect(test.tls_port).unwrap();
        plaintext.send_frame(&[0, 18, 0, 0, 0, 0, 0, 1, 0, 0]).unwrap();
        assert!(is_closed_silently(plaintext.stream()));
        let mut encrypted = connect(test.node.port());
        test.session().write_tls(&mut encrypted).unwrap();
        assert!(is_closed_silently(&mut encrypted));
    }
    // An alert that says `unknown_ca`. The node logs it after the lines above.
    let mut distrustful = connect(test.tls_port);
    test.session().write_tls(&mut distrustful).unwrap();
    distrustful.write_all(&[0x15, 3, 3, 0, 2, 2, 48]).unwrap();
    test.node.wait_for_log("its truststore must hold the CA");
    for advice in [
        format!("to SSL, or connect it to PLAINTEXT://127.0.0.1:{}", test.node.port()),
        format!("to PLAINTEXT, or connect it to SSL://127.0.0.1:{}", test.tls_port),
    ] {
        let log = test.node.log_text();
        assert_eq!(log.matches(&advice).count(), 1, "{advice}\n{log}");
    }
}

#[test]
fn old_records_reach_a_tls_consumer_without_sendfile() {
    let options = Options::default().small_bounds().set("log.segment.bytes", "8388608");
    let test = TlsNode::start("SSL", options);
    let mut wire = test.wire();
    assert_eq!(wire.create_topic("old", &[]).unwrap(), 0);
    for number in 0..24 {
        let batch = Batch::new(vec![vec![number; 500_000]]).encode().freeze();
        assert_eq!(wire.produce("old", batch).unwrap().0, 0);
    }
    let metric = |name| test.node.metric(name).expect("a metric");
    // A plaintext consumer gets these bytes by `sendfile`, from the second read on.
    wait_until("the records are read from their segment", NODE_TIMEOUT, || {
        let expected = test.node.wire().fetch("old", 0, 3_000_000).expect("a response");
        let sent = metric("tidelog_wal_cold_sent_bytes_total");
        let fetched = wire.fetch("old", 0, 3_000_000).expect("a response");
        assert!(fetched == expected && !fetched.records.is_empty());
        assert_eq!(metric("tidelog_wal_cold_sent_bytes_total"), sent);
        metric("tidelog_wal_cold_read_bytes_total") > 15_000_000.0
    });
}

#[test]
fn a_listener_limit_and_an_address_quota_apply_without_a_restart() {
    const KEY: &str = "listener.name.ssl.max.connections";
    let options = Options::default().set(KEY, "0").expect_log("connections are being refused");
    let test = TlsNode::start("SSL", options);
    let mut admin = test.node.wire();
    let mut served = Vec::new();
    let mut is_served = || {
        served.push(test.wire());
        served.last_mut().expect("it was just added").api_versions().is_ok()
    };
    // Beyond every limit, a node accepts five connections from its own machine.
    assert_eq!([(); 6].map(|()| is_served()), [true, true, true, true, true, false]);
    test.node.wait_for_log(KEY);
    assert_eq!(alter(&mut admin, ConfigResource::EveryNode, KEY, Some("100")), 0);
    assert!(is_served());

    let address = EntityData::default().with_entity_type(text("ip")).with_entity_name(None);
    let rate = OpData::default().with_key(text("connection_creation_rate")).with_value(1.0);
    let entry = EntryData::default().with_entity(vec![address]).with_ops(vec![rate]);
    let altered = admin.call(&AlterClientQuotasRequest::default().with_entries(vec![entry]), 1);
    assert_eq!(altered.unwrap().entries[0].error_code, 0);
    let refused = "tidelog_connections_refused_total{listener=\"SSL\",\
                   reason=\"connection_creation_rate\"}";
    wait_until("the quota refuses a connection", NODE_TIMEOUT, || {
        drop([(); 5].map(|()| connect(test.tls_port)));
        test.node.metric(refused).is_ok_and(|count| count > 0.0)
    });
}

fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("a listener");
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("an option of every socket");
    stream.set_nodelay(true).expect("an option of every socket");
    stream
}

fn is_closed_silently(stream: &mut TcpStream) -> bool {
    let read = stream.read(&mut [0]).map_err(|error| error.kind());
    matches!(read, Ok(0) | Err(io::ErrorKind::ConnectionReset))
}
