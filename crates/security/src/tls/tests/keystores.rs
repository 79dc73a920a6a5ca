//! Keystores and truststores in the forms that OpenSSL writes, and unusable ones.

use std::time::SystemTime;

use tidelog_types::Secret;

use super::*;

#[test]
fn every_form_of_a_key_that_openssl_writes_is_served() {
    let files = Files::new();
    files.issue("node");
    files.run(
        r"
        encrypt() { to=$1; shift; openssl pkcs8 -topk8 -in node.key -passout pass:pw -out $to $*; }
        encrypt aes.key -v2 aes-256-cbc
        encrypt des3.key -v2 des3
        encrypt sha1.key -v2 aes-128-cbc -v2prf hmacWithSHA1
        encrypt kafka.key -v1 PBE-SHA1-3DES
        openssl ec -in node.key -out sec1.key
        openssl ec -in node.key -no_public | openssl pkcs8 -topk8 -nocrypt -out java.key
        p12() { out=$1; shift; openssl pkcs12 -export -in node.crt -inkey node.key -out $out $*; }
        p12 new.p12 -passout pass:pw -certfile ca.crt
        p12 named.jks -passout pass:pw -legacy
        p12 empty.p12 -passout pass:
        openssl pkcs12 -in new.p12 -passin pass:pw -nodes -out attributes.pem
        sed 's/$/\r/' node.pem > crlf.pem
        openssl req -x509 -newkey rsa:2048 -nodes -keyout rsa8.key -out rsa.crt -subj /CN=rsa \
            -CA ca.crt -CAkey ca.key -addext subjectAltName=DNS:localhost \
            -addext basicConstraints=CA:FALSE
        openssl rsa -in rsa8.key -traditional -out rsa1.key
        ",
    );
    let keys = ["aes", "des3", "sha1", "kafka", "sec1", "java"];
    let keys = keys.map(|name| {
        format!("certificate.location=node.crt key.location={name}.key key.password=pw")
    });
    let others = [
        "keystore.location=new.p12 keystore.password=pw",
        "keystore.location=named.jks keystore.password=pw key.password=pw keystore.type=JKS",
        "keystore.location=empty.p12 keystore.type=pkcs12",
        "keystore.location=attributes.pem",
        "keystore.location=crlf.pem keystore.type=PEM",
        "certificate.location=rsa.crt key.location=rsa1.key",
        "certificate.location=rsa.crt key.location=rsa8.key",
    ];
    for server in keys.iter().map(String::as_str).chain(others) {
        let login = files.login(server, "truststore.location=ca.crt");
        assert_eq!(login.as_deref(), Ok("anonymous"), "{server}");
    }
}

#[test]
fn inline_pem_needs_no_line_breaks() {
    let files = Files::new();
    files.issue("node");
    for line_break in [" ", "", "\\n", "\r\n"] {
        let inline = |name| Secret::new(files.read(name).replace('\n', line_break));
        let settings = TlsSettings {
            keystore_key: inline("node.key"),
            keystore_certificate_chain: inline("node.crt"),
            truststore_certificates: inline("ca.crt"),
            ..TlsSettings::default()
        };
        let node = NodeTls::load(&settings).unwrap();
        assert_eq!(node.own_principal().unwrap().as_str(), "User:CN=node", "{line_break:?}");
    }
}

#[test]
fn a_chain_is_sent_in_order_and_without_unrelated_certificates() {
    let files = Files::new();
    files.issue("unrelated");
    files.run(
        r"
        new() {
            name=$1; shift
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-384 -nodes \
                -keyout $name.key -out $name.crt -subj /CN=$name $*
        }
        new root
        new middle -CA root.crt -CAkey root.key
        new leaf -CA middle.crt -CAkey middle.key -addext basicConstraints=CA:FALSE \
            -addext subjectAltName=DNS:localhost
        cat root.crt root.key unrelated.crt middle.crt leaf.crt middle.crt leaf.key > all.pem
        openssl pkcs12 -export -nokeys -in root.crt -passout pass:pw -out trust.p12
        ",
    );
    let server = ServerTls::load(&files.settings("keystore.location=all.pem")).unwrap();
    assert_eq!(presented(&server), ["CN=leaf", "CN=middle", "CN=root"]);
    let client = "truststore.location=trust.p12 truststore.password=pw";
    assert_eq!(files.login("keystore.location=all.pem", client).as_deref(), Ok("anonymous"));
}

#[test]
fn unusable_settings_are_rejected_with_their_key_and_file() {
    let (files, now) = (Files::new(), SystemTime::now());
    files.issue("a");
    files.issue("b");
    for (name, start) in [("old", now - 2 * DAY), ("early", now + DAY)] {
        let issued = files.authority.issue_between(name, &[], start, start + DAY);
        files.write_issued(name, &issued.unwrap());
    }
    files.write("half.pem", &files.read("a.pem")[..400]);
    files.write("a.jceks", [0xce; 40]);
    files.write("half.jks", jks::MAGIC);
    files.write("empty", "");
    files.write("text", "hunter2");
    files.run(
        r"
        openssl pkcs12 -export -in a.crt -inkey a.key -passout pass:pw -out a.p12
        head -c 500 a.p12 > half.p12
        { openssl pkcs8 -topk8 -in a.key -passout pass:pw; cat a.crt; } > locked.pem
        { openssl ec -in a.key -aes128 -passout pass:pw; cat a.crt; } > traditional.pem
        ",
    );
    let of_file = [
        ("a.p12 keystore.password=hunter2", "ssl.keystore.password is wrong"),
        ("a.p12", "a password is needed; set ssl.keystore.password"),
        ("locked.pem key.password=hunter2", "ssl.key.password is wrong"),
        ("locked.pem", "a password is needed; set ssl.key.password"),
        ("traditional.pem key.password=pw", "the private key's encryption is not supported"),
        ("a.key", "no certificate matches the private key"),
        ("a.crt", "there is no private key"),
        ("old.pem", "the certificate \"CN=old\" expired on "),
        ("early.pem", "the certificate \"CN=early\" is not valid before "),
        ("half.pem", "PEM section 2 is truncated"),
        ("half.p12 keystore.password=pw", "the file is truncated"),
        ("half.jks", "the JKS file is truncated"),
        ("a.jceks", "JCEKS is not supported; convert"),
        ("empty", "the file is empty"),
        ("text", "expected PEM"),
        ("missing", "cannot read the file: No such file"),
        ("a.pem key.location=a.key", "ssl.key.location (a.key) is set too"),
    ];
    let of_file = of_file.map(|(words, problem)| {
        let file = words.split(' ').next().unwrap();
        (format!("keystore.location={words}"), format!("ssl.keystore.location ({file}): {problem}"))
    });
    let of_key = [
        ("client.auth=required", "ssl.truststore.location: checking the certificates of clients"),
        (
            "client.auth=required truststore.location=a.key",
            "ssl.truststore.location (a.key): there",
        ),
        ("keystore.type=PKCS11", "ssl.keystore.type: this type is not supported"),
        ("enabled.protocols=TLSv1,TLSv1.1", "ssl.enabled.protocols: no supported version"),
        ("cipher.suites=TLS_RSA_WITH_AES_128_CBC_SHA", "ssl.cipher.suites: no supported suite"),
        ("principal.mapping.rules=RULE:a", "ssl.principal.mapping.rules: at `RULE:a`: expected"),
    ];
    let of_key = of_key.map(|(words, start)| (format!("keystore.location=a.pem {words}"), start));
    let of_pair = [
        ("", "ssl.keystore.location: TLS needs a private key"),
        ("key.location=a.key", "ssl.key.location (a.key): the key's certificate is missing"),
        (
            "key.location=a.key certificate.location=b.crt",
            "ssl.certificate.location (b.crt) and ssl.key.location (a.key): no certificate matches",
        ),
    ];
    let cases = of_file.iter().map(|(words, start)| (&**words, &**start));
    let cases = cases.chain(of_key.iter().map(|(words, start)| (&**words, *start))).chain(of_pair);
    for (words, start) in cases {
        let message = files.message(&ServerTls::load(&files.settings(words)).expect_err(words));
        assert!(message.starts_with(start) && !message.contains("hunter2"), "{words}: {message}");
    }
}

#[test]
fn a_key_in_place_of_a_path_is_not_quoted() {
    let keystore_location = Files::new().read("ca.key");
    let error = ServerTls::load(&TlsSettings { keystore_location, ..TlsSettings::default() });
    let expected = "ssl.keystore.location: expected the path of a file, not PEM text";
    assert_eq!(error.unwrap_err().to_string(), expected);
}

#[test]
fn a_loaded_authority_issues_certificates_that_openssl_verifies_strictly() {
    let files = Files::new();
    let key = Secret::new(files.read("ca.key"));
    let loaded = CertificateAuthority::load(&files.read("ca.crt"), &key).unwrap();
    files.write_issued("node", &loaded.issue("node", &["a.example", "::1"], DAY).unwrap());
    let output = files.run(
        r"
        verify() { openssl verify -x509_strict -CAfile ca.crt $* node.crt; }
        verify -purpose sslserver -verify_hostname a.example -verify_ip ::1
        verify -purpose sslclient
        ",
    );
    assert_eq!(output, "node.crt: OK\nnode.crt: OK\n");

    let leaf_key = Secret::new(files.read("node.key"));
    let errors = [
        CertificateAuthority::load(&files.read("ca.crt"), &leaf_key).unwrap_err(),
        CertificateAuthority::load(&files.read("node.crt"), &leaf_key).unwrap_err(),
        loaded.issue("node", &["a:9092"], DAY).unwrap_err(),
        loaded.issue("test CA", &[], DAY).unwrap_err(),
    ];
    let expected = [
        "the CA: the private key belongs to another certificate",
        "the CA: the certificate is not that of a CA",
        "cannot issue the certificate: \"a:9092\" is not a host name or an IP address",
        "cannot issue the certificate: the subject must not be empty or equal to the CA's subject",
    ];
    assert_eq!(errors.map(|error| error.to_string()), expected);
}
