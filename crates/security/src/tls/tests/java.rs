//! Checks against `keytool` and Java.

use super::{names::SUBJECTS, *};

const KEYTOOL: &str =
    "k() { keytool -J-XX:TieredStopAtLevel=1 -noprompt -storepass secret \"$@\"; }";

/// Confluent's recipe: `keytool` makes the key and a request, and `openssl x509` signs it.
#[test]
#[ignore = "needs a JDK"]
fn keystores_from_keytool_work_for_servers_clients_and_nodes() {
    let files = Files::new();
    files.run(&format!(
        r#"{KEYTOOL}
        openssl req -new -x509 -nodes -keyout root.key -out root.crt -subj /CN=root/O=Org
        store() {{
            name=$1; shift
            k -keystore $name.jks -genkeypair -alias own -dname "CN=$name, O=Org, C=US" "$@"
            shift 2
            k -keystore $name.jks -certreq -alias own -file request "$@"
            openssl x509 -req -CA root.crt -CAkey root.key -CAcreateserial -in request -out signed
            k -keystore $name.jks -importcert -alias CARoot -file root.crt
            k -keystore $name.jks -importcert -alias own -file signed "$@"
        }}
        store rsa -keyalg RSA
        store ec -keyalg EC -storetype JKS -keypass another
        k -keystore trust.jks -storetype JKS -importcert -alias CARoot -file root.crt
        k -keystore trust.p12 -J-Dkeystore.pkcs12.legacy -importcert -alias CARoot -file root.crt
        "#
    ));
    let rsa = "keystore.location=rsa.jks keystore.password=secret";
    let ec = "keystore.location=ec.jks keystore.password=secret key.password=another";
    let common = "client.auth=required endpoint.identification.algorithm=";
    for (server, client, truststore, name) in [
        (rsa, ec, "trust.jks", "ec"),
        (ec, rsa, "trust.p12 truststore.password=secret protocol=TLSv1.2", "rsa"),
        (rsa, ec, "rsa.jks truststore.password=secret protocol=TLSv1.2", "ec"),
        (ec, rsa, "ec.jks truststore.password=secret", "rsa"),
    ] {
        let [server, client] =
            [server, client].map(|own| format!("{own} {common} truststore.location={truststore}"));
        assert_eq!(files.login(&server, &client), Ok(format!("User:CN={name},O=Org,C=US")));
        let node = NodeTls::load(&files.settings(&client)).unwrap();
        assert_eq!(presented(&node), [&format!("CN={name},O=Org,C=US"), "O=Org,CN=root"]);
    }
    for (passwords, problem) in [
        ("keystore.password=another", "ssl.keystore.password is wrong"),
        ("keystore.password=secret", "ssl.key.password (by default the keystore's) is wrong"),
    ] {
        let settings = files.settings(&format!("keystore.location=ec.jks {passwords}"));
        let message = files.message(&ServerTls::load(&settings).unwrap_err());
        assert!(message.starts_with(&format!("ssl.keystore.location (ec.jks): {problem}")));
    }
}

#[test]
#[ignore = "needs a JDK"]
fn java_prints_the_expected_subjects() {
    let files = Files::new();
    names::write_subjects(&files);
    files.write(
        "Names.java",
        r#"
        import java.security.cert.*;
        class Names {
            public static void main(String[] paths) throws Exception {
                for (var path : paths) {
                    var file = new java.io.FileInputStream(path);
                    var read = CertificateFactory.getInstance("X.509").generateCertificate(file);
                    var name = ((X509Certificate) read).getSubjectX500Principal().getName();
                    System.out.write((name + "\n").getBytes("UTF-8"));
                }
            }
        }"#,
    );
    // Java 17 decodes the last subject's old string types as UTF-8, which loses characters.
    let comparable = &SUBJECTS[..SUBJECTS.len() - 1];
    let printed = files.run("java Names.java ?.crt");
    let expected: Vec<_> = comparable.iter().map(|(_, _, name)| *name).collect();
    assert_eq!(printed.lines().take(comparable.len()).collect::<Vec<_>>(), expected);
}
