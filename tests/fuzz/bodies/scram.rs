//! Fuzzes both ends of SCRAM. Without the password, no messages may complete a login.

use tidelog_security::sasl::{
    CredentialStore, Mechanism, SaslClientConfig, SaslServerConfig, SaslSettings, Step,
};
use tidelog_types::{
    Secret,
    scram_credential::{ScramCredential, ScramMechanism},
};

/// Gives every user but `nobody` the same credential.
struct Store(ScramCredential);

impl CredentialStore for Store {
    fn credential(&self, user: &str, _: ScramMechanism) -> Option<&ScramCredential> {
        (user != "nobody").then_some(&self.0)
    }

    fn salt_secret(&self) -> &[u8] {
        b"secret"
    }

    fn sample_iterations(&self) -> Option<u32> {
        None
    }
}

/// Runs one input: two messages on separate lines, sent to a broker and then to a client. `@`
/// stands for the nonce that the other end sent.
pub fn run(data: &[u8]) {
    let mut messages = data.splitn(2, |byte| *byte == b'\n');
    let messages = [(); 2].map(|()| messages.next().unwrap_or_default());
    send_to_broker(messages);
    send_to_client(messages);
}

fn send_to_broker([first, last]: [&[u8]; 2]) {
    let config = SaslServerConfig::new(&SaslSettings::default()).expect("valid defaults");
    let (salt, stored_key, server_key) = (vec![1], vec![2; 32], vec![3; 32]);
    let store = Store(ScramCredential { salt, stored_key, server_key, iterations: 4096 });
    let server = config.start(Mechanism::Scram(ScramMechanism::Sha256)).expect("a default");
    match server.step(&config, &store, first, 0) {
        Ok(Step::Challenge(server, challenge)) => {
            assert!(server.step(&config, &store, &with_nonce(last, &challenge), 0).is_err());
        }
        Ok(Step::Complete(..)) => panic!("a login without a proof"),
        Err(_) => {}
    }
}

fn send_to_client([first, last]: [&[u8]; 2]) {
    let keys = [("mechanism", "SCRAM-SHA-256"), ("username", "u"), ("password", "p")];
    let properties = keys.map(|(key, value)| (format!("sasl.{key}"), Secret::new(value)));
    let config = SaslClientConfig::from_properties(&properties.into()).expect("valid settings");
    let mut client = config.start().expect("a password");
    let sent = client.step(&[]).ok().flatten().expect("a first message");
    assert_ne!(client.step(&with_nonce(first, &sent)), Ok(None));
    assert!(client.step(last).is_err());
}

fn with_nonce(message: &[u8], received: &[u8]) -> Vec<u8> {
    let nonce = received.split(|byte| *byte == b',').find_map(|part| part.strip_prefix(b"r="));
    let parts: Vec<&[u8]> = message.splitn(3, |byte| *byte == b'@').collect();
    parts.join(nonce.expect("a nonce"))
}
