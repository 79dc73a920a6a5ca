//! Which peers a handshake accepts, and what it negotiates.

use std::time::SystemTime;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use rcgen::{KeyPair, SigningKey as _};
use rustls::{
    CertificateError, CipherSuite, Error,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::{CertifiedKey, SingleCertAndKey},
};

use super::*;
use crate::tls::der::{BIT_STRING, INTEGER, SEQUENCE};

const MUTUAL: &str = "keystore.location=node.pem client.auth=required truststore.location=ca.crt";
const VERSIONS: [&str; 2] = ["TLSv1.2", "TLSv1.3"];

fn client(name: &str) -> String {
    format!("keystore.location={name}.pem truststore.location=ca.crt")
}

fn rejected(error: CertificateError) -> Result<String, Error> {
    Err(error.into())
}

/// Replaces the certificate in `NAME.pem` by one of version 1, signed with the key in `signer`.
fn downgrade(files: &Files, name: &str, signer: &str) {
    let old = CertificateDer::from_pem_slice(files.read(&format!("{name}.crt")).as_bytes());
    let old = old.expect("a certificate");
    let [body, algorithm] = der::fields(&old).expect("a certificate");
    let body = der::encode(SEQUENCE, &[body]);
    let [_version, serial, kept @ ..] = der::fields::<7>(&body).expect("a certificate");
    let kept = kept.map(|field| der::encode(SEQUENCE, &[field])).concat();
    let body = der::encode(SEQUENCE, &[&der::encode(INTEGER, &[serial]), &kept]);
    let signature = KeyPair::from_pem(&files.read(signer)).and_then(|key| key.sign(&body));
    let signature = der::encode(BIT_STRING, &[&[0], &signature.expect("a signature")]);
    let new = der::encode(SEQUENCE, &[&body, &der::encode(SEQUENCE, &[algorithm]), &signature]);
    let certificate_pem = format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        BASE64_STANDARD.encode(new)
    );
    let key_pem = tidelog_types::Secret::new(files.read(&format!("{name}.key")));
    files.write_issued(name, &IssuedCertificate { certificate_pem, key_pem });
}

#[test]
fn client_auth_decides_who_needs_a_certificate() {
    let files = Files::new();
    files.issue("node");
    files.issue("alice");
    let other = CertificateAuthority::generate("other CA").unwrap();
    files.write_issued("stranger", &other.issue("alice", &[], DAY).unwrap());
    let (alice, anonymous) = (Ok("User:CN=alice".to_owned()), Ok("anonymous".to_owned()));
    let unknown = rejected(CertificateError::UnknownIssuer);
    for (client_auth, expected) in [
        ("required", [alice.clone(), Err(Error::NoCertificatesPresented), unknown.clone()]),
        ("requested", [alice, anonymous.clone(), unknown]),
        ("none", [anonymous.clone(), anonymous.clone(), anonymous]),
    ] {
        let server = format!("{MUTUAL} client.auth={client_auth}");
        let clients = [&client("alice"), "truststore.location=ca.crt", &client("stranger")];
        assert_eq!(clients.map(|client| files.login(&server, client)), expected, "{client_auth}");
    }
}

#[test]
fn the_settings_limit_versions_and_cipher_suites() {
    use CipherSuite::*;
    let files = Files::new();
    files.issue("node");
    let tls12 = Some(TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384);
    for (server, client, expected) in [
        ("", "", Some(TLS13_AES_256_GCM_SHA384)),
        ("enabled.protocols=TLSv1.2,TLSv1.1,TLSv1", "", tls12),
        ("", "protocol=TLSv1.2", tls12),
        ("protocol=TLSv1.2", "", Some(TLS13_AES_256_GCM_SHA384)),
        ("enabled.protocols=TLSv1.3", "protocol=TLSv1.2", None),
        ("cipher.suites=UNKNOWN,TLS_AES_128_GCM_SHA256", "", Some(TLS13_AES_128_GCM_SHA256)),
        ("cipher.suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", "", tls12),
    ] {
        let tls = ServerTls::load(&files.settings(&format!("keystore.location=node.pem {server}")));
        let config =
            client_config(&files.settings(&format!("truststore.location=ca.crt {client}")));
        let ends = handshake(tls.unwrap().config(), config.unwrap()).ok();
        let suite = ends.and_then(|(client, _)| client.negotiated_cipher_suite());
        assert_eq!(suite.map(|suite| suite.suite()), expected, "{server} {client}");
    }
}

#[test]
fn a_host_name_only_in_the_common_name_is_rejected_with_a_remedy() {
    let files = Files::new();
    files.write_issued("node", &files.authority.issue("localhost", &[], DAY).unwrap());
    let (server, client) = ("keystore.location=node.pem", "truststore.location=ca.crt");
    let error = files.login(server, client).unwrap_err();
    assert!(remedy(&error).unwrap().contains("subject alternative name"), "{error}");
    let unchecked = format!("{client} endpoint.identification.algorithm=");
    assert_eq!(files.login(server, &unchecked).as_deref(), Ok("anonymous"));
}

/// rustls rejects version 1 (rustls#2364), which the usual recipes for Kafka produce.
#[test]
fn a_version_1_certificate_is_trusted_only_if_it_is_valid_and_the_ca_signed_it() {
    let (files, now) = (Files::new(), SystemTime::now());
    for name in ["node", "alice", "forged"] {
        files.issue(name);
    }
    let old = files.authority.issue_between("old", &[], now - 2 * DAY, now - DAY);
    files.write_issued("old", &old.unwrap());
    for (name, signer) in [("node", "ca"), ("alice", "ca"), ("old", "ca"), ("forged", "alice")] {
        downgrade(&files, name, &format!("{signer}.key"));
    }
    let server = ServerTls::load(&files.settings(MUTUAL)).unwrap();
    for version in VERSIONS {
        let unchecked = format!("protocol={version} endpoint.identification.algorithm=");
        let login = |name| files.login(MUTUAL, &format!("{} {unchecked}", client(name)));
        assert_eq!(login("alice").as_deref(), Ok("User:CN=alice"));
        assert_eq!(login("forged"), rejected(CertificateError::UnknownIssuer));

        // Our own client would refuse to load these pairs.
        let settings = files.settings(&format!("truststore.location=ca.crt {unchecked}"));
        for (certificate, key, expected) in [
            ("old.crt", "old.key", CertificateError::Expired),
            ("alice.crt", "forged.key", CertificateError::BadSignature),
        ] {
            let leaf = CertificateDer::from_pem_slice(files.read(certificate).as_bytes()).unwrap();
            let key = PrivateKeyDer::from_pem_slice(files.read(key).as_bytes()).unwrap();
            let key = crypto_provider().key_provider.load_private_key(key).unwrap();
            let mut config = Arc::unwrap_or_clone(client_config(&settings).unwrap());
            config.client_auth_cert_resolver =
                Arc::new(SingleCertAndKey::from(CertifiedKey::new(vec![leaf], key)));
            let error = handshake(server.config(), Arc::new(config)).err();
            assert_eq!(error, Some(expected.into()), "{version} {certificate}");
        }
    }
    assert_eq!(files.login(MUTUAL, &client("alice")), rejected(CertificateError::NotValidForName));
}

/// rustls wants a CA in the truststore (webpki#205), but then lets every entry act as one.
#[test]
fn a_leaf_in_the_truststore_is_trusted_but_cannot_sign() {
    let files = Files::new();
    for name in ["node", "alice", "bob"] {
        files.issue(name);
    }
    files.run(
        r"
        new() {
            name=$1; shift
            openssl req -x509 -newkey ed25519 -nodes -keyout $name.key -out $name.crt \
                -subj /CN=$name $*
            cat $name.key $name.crt > $name.pem
        }
        new self-signed -addext basicConstraints=CA:TRUE
        new admin -CA alice.crt -CAkey alice.key -addext basicConstraints=CA:FALSE
        new old-admin -CA alice.crt -CAkey alice.key
        cat alice.crt self-signed.crt > leaves.pem
        ",
    );
    downgrade(&files, "old-admin", "alice.key");
    let server = format!("{MUTUAL} truststore.location=leaves.pem");
    let login = |name| files.login(&server, &client(name));
    assert_eq!(login("alice").as_deref(), Ok("User:CN=alice"));
    assert_eq!(login("self-signed").as_deref(), Ok("User:CN=self-signed"));
    for name in ["bob", "admin", "old-admin"] {
        assert_eq!(login(name), rejected(CertificateError::UnknownIssuer), "{name}");
    }
    let error = files.login(MUTUAL, &client("self-signed")).unwrap_err();
    assert!(remedy(&error).unwrap().contains("marked as a CA"), "{error}");
}

#[test]
fn a_client_certificate_must_allow_signatures() {
    let files = Files::new();
    files.issue("node");
    files.issue_with("alice", "ca", 1, "keyUsage=keyEncipherment");
    let error = files.login(MUTUAL, &client("alice")).unwrap_err();
    assert!(remedy(&error).unwrap().contains("digitalSignature"), "{error}");
}

#[test]
fn unusual_client_certificates_are_accepted_or_get_a_remedy() {
    const CA: &str = "basicConstraints=CA:TRUE";
    const ANY: &str = "extendedKeyUsage=anyExtendedKeyUsage";
    const POLICY: &str = "certificatePolicies=critical,2.5.29.32.0";
    let files = Files::new();
    files.issue("node");
    files.issue_with("middle", "ca", 1, CA);
    let namesake = CertificateAuthority::generate("test CA").unwrap();
    files.write("namesake.crt", namesake.certificate_pem());
    files.write("namesake.key", namesake.key_pem().expose());
    for (issuer, extensions, advice) in [
        ("ca", CA, Some("marked as a CA")),
        ("ca", POLICY, Some("critical extension")),
        ("ca", "keyUsage=critical,digitalSignature", None),
        ("middle", ANY, None),
        ("middle", CA, Some("marked as a CA")),
        ("middle", POLICY, Some("critical extension")),
        ("namesake", CA, Some("marked as a CA")),
        ("namesake", ANY, Some("clientAuth")),
        ("ca", &format!("{CA} extendedKeyUsage=serverAuth"), Some("clientAuth")),
        ("ca", &format!("{POLICY} 1.2.3=critical,DER:0500"), Some("critical extension")),
    ] {
        files.issue_with("alice", issuer, 1, extensions);
        for version in VERSIONS {
            let login = files.login(MUTUAL, &format!("{} protocol={version}", client("alice")));
            let case = format!("{issuer} {extensions} {version}: {login:?}");
            match advice {
                None => assert_eq!(login.as_deref(), Ok("User:CN=alice"), "{case}"),
                Some(advice) => {
                    let found = login.err().as_ref().and_then(remedy);
                    assert!(found.is_some_and(|text| text.contains(advice)), "{case}");
                }
            }
        }
    }
}

#[test]
fn a_client_certificate_with_critical_policies_works_from_the_truststore() {
    let files = Files::new();
    files.issue("node");
    files.issue_with("alice", "ca", 1, "certificatePolicies=critical,2.5.29.32.0");
    files.run("cat alice.crt >> ca.crt");
    for version in VERSIONS {
        let login = files.login(MUTUAL, &format!("{} protocol={version}", client("alice")));
        assert_eq!(login.as_deref(), Ok("User:CN=alice"), "{version}");
    }
}

#[test]
fn each_end_takes_its_own_key_from_a_shared_keystore() {
    const HOST: &str = "subjectAltName=DNS:localhost";
    let files = Files::new();
    let usage = |name| format!("{HOST} extendedKeyUsage={name}");
    for (server_days, of_server, of_client) in [
        (1, usage("serverAuth"), usage("clientAuth")),
        (3, usage("serverAuth"), usage("clientAuth")),
        (1, HOST.to_owned(), "basicConstraints=CA:FALSE".to_owned()),
    ] {
        files.issue_with("server", "ca", server_days, &of_server);
        files.issue_with("alice", "ca", 2, &of_client);
        files.run("cat server.pem alice.pem > node.pem");
        assert_eq!(files.login(MUTUAL, &client("node")).as_deref(), Ok("User:CN=alice"));
    }
}

#[test]
fn nodes_use_tls_1_3_and_ignore_host_names() {
    let files = Files::new();
    files.write_issued("node", &files.authority.issue("node", &["elsewhere"], DAY).unwrap());
    let words = format!("{} enabled.protocols=TLSv1.2", client("node"));
    let node = NodeTls::load(&files.settings(&words)).unwrap();
    let (dialing, accepting) = handshake(node.server_config(), node.client_config()).unwrap();
    for end in [dialing, accepting] {
        assert_eq!(end.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));
        assert_eq!(node.principal(end.peer_certificates().unwrap()), node.own_principal());
    }
    let anonymous = "truststore.location=ca.crt endpoint.identification.algorithm=";
    let anonymous = client_config(&files.settings(anonymous)).unwrap();
    let error = handshake(node.server_config(), anonymous).err();
    assert_eq!(error, Some(Error::NoCertificatesPresented));
}

#[test]
fn a_node_rejects_its_own_certificate_if_other_nodes_would() {
    let files = Files::new();
    let other = CertificateAuthority::generate("other CA").unwrap();
    files.write_issued("stranger", &other.issue("node", &[], DAY).unwrap());
    files.run(
        "openssl req -x509 -newkey ed25519 -nodes -keyout - -subj /CN=node \
         -CA ca.crt -CAkey ca.key \
         -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth > server.pem",
    );
    for (name, advice) in [("stranger", "add the CA"), ("server", "serverAuth and clientAuth")] {
        let message = files.message(&NodeTls::load(&files.settings(&client(name))).unwrap_err());
        let start =
            format!("ssl.keystore.location ({name}.pem): nodes with this truststore reject");
        assert!(message.starts_with(&start) && message.contains(advice), "{message}");
    }
}
