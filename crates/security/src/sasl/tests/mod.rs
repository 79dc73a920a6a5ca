//! Tests whole logins, in which this crate's client talks to its server.

mod passwords;
mod settings;
mod tokens;

use tidelog_types::{
    Secret,
    scram_credential::{ScramCredential, ScramMechanism},
};

use super::*;

const NOW_MS: i64 = 1_000_000;
const PLAIN_MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";
const SCRAM_MODULE: &str = "org.apache.kafka.common.security.scram.ScramLoginModule required";
const OAUTH_MODULE: &str =
    "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required";

#[derive(Default)]
struct Users(Vec<InitialUser>);

impl CredentialStore for Users {
    fn credential(&self, user: &str, mechanism: ScramMechanism) -> Option<&ScramCredential> {
        let found = self.0.iter().find(|known| known.name == user && known.mechanism == mechanism);
        found.map(|known| &known.credential)
    }

    fn salt_secret(&self) -> &[u8] {
        b"salt secret"
    }

    fn sample_iterations(&self) -> Option<u32> {
        self.0.first().map(|user| user.credential.iterations)
    }
}

fn settings(pairs: &[(&str, &str)]) -> SaslSettings {
    let mut settings = SaslSettings::default();
    pairs.iter().for_each(|(key, text)| settings.set(key, text).expect("a valid setting"));
    settings
}

fn server(pairs: &[(&str, &str)]) -> SaslServerConfig {
    SaslServerConfig::new(&settings(pairs)).expect("valid settings")
}

fn client(pairs: &[(&str, &str)]) -> Result<SaslClientConfig, SaslConfigError> {
    let properties = pairs.iter().map(|(key, text)| ((*key).to_owned(), Secret::new(*text)));
    SaslClientConfig::from_properties(&properties.collect())
}

/// Passes messages between both ends until the login ends.
fn log_in(
    config: &SaslServerConfig,
    users: &Users,
    client: &SaslClientConfig,
) -> Result<Authenticated, LoginError> {
    let mut server = config.start(client.mechanism()).expect("an enabled mechanism");
    let (mut client, mut challenge) = (client.start().expect("credentials"), Vec::new());
    loop {
        let message = client.step(&challenge).expect("a valid challenge").expect("a message");
        match server.step(config, users, &message, NOW_MS)? {
            Step::Challenge(next, bytes) => (server, challenge) = (next, bytes),
            Step::Complete(login, last) => {
                assert_eq!(client.step(&last), Ok(None));
                return Ok(login);
            }
        }
    }
}
