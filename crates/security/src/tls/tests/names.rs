//! Subjects and mapping rules. The expected values are those of Java 25 and Kafka 4.3.

use super::*;
use crate::tls::principal_mapping::PrincipalMapping;

/// OpenSSL's string type and `-subj`, and the name that Java prints.
pub const SUBJECTS: [(&str, &str, &str); 7] = [
    ("utf8only", "/C=US/ST=CA/L=SF/O=Org/OU=Ops/CN=a", "CN=a,OU=Ops,O=Org,L=SF,ST=CA,C=US"),
    ("utf8only", "/DC=com/DC=x/street=Main/CN=a+UID=bb", "CN=a+UID=bb,STREET=Main,DC=x,DC=com"),
    (
        "utf8only",
        "/serialNumber=12/CN=a/emailAddress=a@b",
        "1.2.840.113549.1.9.1=#1603614062,CN=a,2.5.4.5=#13023132",
    ),
    ("utf8only", r#"/O=A, Inc./CN=#a=b\+<c>;"d"\\"#, r#"CN=\#a\=b\+\<c\>\;\"d\"\\,O=A\, Inc."#),
    ("utf8only", "/O=  /CN=  a b ", r"CN=\ \ a b\ ,O=\ \ "),
    ("utf8only", "/CN=Jürgen 日本", "CN=Jürgen 日本"),
    ("default", "/O=Jürgen/CN=日本", "CN=日本,O=Jürgen"),
];

/// Rules, a subject, and the name that Kafka maps it to.
pub const MAPPINGS: [(&str, &str, Option<&str>); 21] = [
    ("DEFAULT", "CN=a,O=b", Some("CN=a,O=b")),
    ("RULE:^CN=(.*?),OU=Users.*$/$1/L", "CN=Duke,OU=Users,O=b", Some("duke")),
    ("RULE:^CN=(.*?),O=(.*)$/$1@$2/U", "CN=straße,O=b", Some("STRASSE@B")),
    ("RULE:^OU=(.*)$/$1/ ,, RULE:^CN=(.*),O=b/$1/,\n DEFAULT", "CN=a,O=b", Some("a")),
    ("RULE:^OU=(.*)$/$1/, DEFAULT", "CN=a", Some("CN=a")),
    ("RULE:CN=(a)/$1/", "CN=a,O=b", None),
    ("RULE:.*/x/", "CN=a", Some("xx")),
    ("RULE:(.*)/<$1>/", "CN=a", Some("<CN=a><>")),
    ("RULE:CN=(.*?)/$1-/", "CN=abc", Some("-abc")),
    ("RULE:.*?/-/", "ü=", Some("-ü-=-")),
    ("RULE:CN|CN=a/x/", "CN=a", Some("x=a")),
    ("RULE:^CN=(.*)$/$1_x$12$4/", "CN=a", Some("a_xa2$4")),
    (r"RULE:^CN=(a)?(?<rest>.*)$/$1${rest}\/\$$0/", "CN=b", Some("b/$CN=b")),
    (r"RULE:^CN=(\w+)\/([\w.-]+)$/$2/", "CN=a/b.c-d", Some("b.c-d")),
    (r"RULE:^CN=(\w+)$/$1/", "CN=ü", None),
    (r"RULE:^CN=(.)([^,])(\S)ü$/$3$2$1/", "CN=äöüü", Some("üöä")),
    ("RULE:(?i)^cn=([^,]*),o=[a-z]+.*$/$1/", "CN=Ü,O=ORG", Some("Ü")),
    (r"RULE:^CN=\<(\d{1,2})\>\s$/$1/", "CN=<12> ", Some("12")),
    ("RULE:^CN=([[:alpha:]]+)$/$1/", "CN=z", None),
    ("RULE:^CN=([]a~~]+)$/$1/", "CN=]a~", Some("]a~")),
    ("RULE:^CN=(.*)$/$1/", "CN=a\rb", None),
];

/// Writes a certificate for each of `SUBJECTS` to `NUMBER.crt`, with the key in `ca.key`.
pub fn write_subjects(files: &Files) {
    for (number, (string_mask, subject, _)) in SUBJECTS.iter().enumerate() {
        files.write(
            "config",
            format!("[req]\ndistinguished_name=dn\nstring_mask={string_mask}\n[dn]"),
        );
        files.run(&format!(
            "openssl req -x509 -config config -key ca.key -utf8 -subj '{subject}' -out {number}.crt"
        ));
    }
}

/// `super.users` in OpenSSL's order locks every user out (bitnami/containers#23237).
#[test]
fn subjects_are_printed_as_java_prints_them() {
    let files = Files::new();
    write_subjects(&files);
    for (number, (_, _, expected)) in SUBJECTS.into_iter().enumerate() {
        let words = format!("certificate.location={number}.crt key.location=ca.key");
        assert_eq!(presented(&ServerTls::load(&files.settings(&words)).unwrap()), [expected]);
    }
}

#[test]
fn mapping_rules_give_the_same_names_as_in_kafka() {
    for (rules, subject, expected) in MAPPINGS {
        let principal = PrincipalMapping::parse(rules).expect(rules).principal(subject).ok();
        assert_eq!(principal.as_ref().map(|principal| principal.name()), expected, "{rules}");
    }
}

#[test]
fn a_rule_that_is_invalid_or_would_differ_from_kafka_is_rejected() {
    for (rules, problem) in [
        ("RULE:^CN=(?!admin)(.*)$/$1/", "lookaround"),
        ("RULE:(?<=CN=).*/$0/", "lookaround"),
        ("RULE:(?s).*/$0/", "flags other than (?i)"),
        ("RULE:CN=(.*+)/$1/", "possessive"),
        (r"RULE:(.)\1/$1/", r"\1 is not supported"),
        (r"RULE:\p{L}/$0/", r"\p is not supported"),
        ("RULE:[a/b/", "lacks its ]"),
        ("RULE:(a/b/", "unclosed group"),
        ("RULE:a)(b/c/", "unopened group"),
        ("RULE:a/$1/", "names no group"),
        ("RULE:(a)/$x/", "names no group"),
        ("RULE:a/b", "expected DEFAULT or RULE:"),
        ("RULE:a/b/LU", "expected DEFAULT or RULE:"),
        ("RULE:a/b/ DEFAULT", "commas between rules"),
        ("default", "expected DEFAULT or RULE:"),
        ("", "expected DEFAULT or RULE:"),
    ] {
        let message = PrincipalMapping::parse(rules).err().expect(rules).to_string();
        assert!(message.contains(problem) && message.contains(rules), "{rules}: {message}");
    }
}
