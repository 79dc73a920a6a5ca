//! Certificates, keystores and tokens, made with `openssl` and `keytool` as users make them.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{SystemTime, UNIX_EPOCH},
};

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use serde_json::json;
use tempfile::TempDir;
use tidelog_tests::external_programs::run;

pub const STORE_PASSWORD: &str = "changeit";
pub const ISSUER: &str = "https://issuer.example";
pub const AUDIENCE: &str = "kafka";
const EC_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";

/// A directory with these files:
///
/// | file | content |
/// |---|---|
/// | `ca.pem`, `ca.jks`, `ca.p12` | the CA's certificate |
/// | `node.jks` | the brokers' key and certificate |
/// | `USER.pem`, `USER.key`, `java.p12` | a user's certificate and key |
/// | `USER.jwt`, `jwks.json` | a user's token, and the key that verifies it |
pub struct Keys(TempDir);

impl Keys {
    pub fn generate(users: &[&str]) -> Keys {
        let keys = Keys(tempfile::tempdir().expect("a temporary directory"));
        keys.run(&format!(
            "openssl req -x509 -nodes {EC_KEY} -subj /CN=ca -keyout ca.key -out ca.pem"
        ));
        keys.issue_certificate("node", "-newkey rsa:2048 -addext subjectAltName=IP:127.0.0.1");
        keys.publish_token_key();
        for user in users {
            keys.issue_certificate(user, EC_KEY);
            keys.issue_token(user);
        }
        for (owner, extension, kind) in [("node", "jks", "JKS"), ("java", "p12", "PKCS12")] {
            keys.run(&format!(
                "openssl pkcs12 -export -in {owner}.pem -inkey {owner}.key -out {owner}.export \
                 -passout pass:{STORE_PASSWORD}"
            ));
            keys.run(&format!(
                "keytool -importkeystore -srckeystore {owner}.export -srcstorepass \
                 {STORE_PASSWORD} -destkeystore {owner}.{extension} -deststoretype {kind} \
                 -deststorepass {STORE_PASSWORD}"
            ));
            keys.run(&format!(
                "keytool -importcert -noprompt -file ca.pem -keystore ca.{extension} -storetype \
                 {kind} -storepass {STORE_PASSWORD}"
            ));
        }
        keys
    }

    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    pub fn path(&self, name: &str) -> String {
        self.dir().join(name).display().to_string()
    }

    /// Writes a file, and returns its path.
    pub fn write(&self, name: &str, content: &str) -> String {
        fs::write(self.path(name), content).expect("a directory of ours");
        self.path(name)
    }

    fn issue_certificate(&self, name: &str, options: &str) {
        self.run(&format!(
            "openssl req -x509 -nodes {options} -subj /O=Example/CN={name} -CA ca.pem -CAkey \
             ca.key -addext basicConstraints=CA:FALSE -keyout {name}.key -out {name}.pem"
        ));
    }

    fn publish_token_key(&self) {
        self.run("openssl genrsa -out issuer.key 2048");
        let printed = self.run("openssl rsa -in issuer.key -noout -modulus");
        let digits = printed.trim().strip_prefix("Modulus=").expect("openssl's format");
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal");
        let modulus: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
        let modulus = URL_SAFE_NO_PAD.encode(modulus);
        let key = json!({"kty": "RSA", "kid": "1", "alg": "RS256", "n": modulus, "e": "AQAB"});
        self.write("jwks.json", &json!({ "keys": [key] }).to_string());
    }

    fn issue_token(&self, user: &str) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
        let header = json!({"alg": "RS256", "kid": "1"});
        let claims =
            json!({"sub": user, "iss": ISSUER, "aud": AUDIENCE, "iat": now, "exp": now + 7200});
        let signed =
            [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        self.write("signed", &signed);
        self.run("openssl dgst -sha256 -sign issuer.key -out signature signed");
        let signature = fs::read(self.path("signature")).expect("openssl wrote it");
        self.write(
            &format!("{user}.jwt"),
            &format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)),
        );
    }

    fn run(&self, line: &str) -> String {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().expect("a program"));
        command.args(words).current_dir(self.dir());
        run(command, "")
    }
}
