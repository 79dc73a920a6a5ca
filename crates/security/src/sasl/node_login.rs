//! The passwords with which nodes log in to each other, and the proofs that they exchange.

use std::{collections::BTreeMap, num::NonZeroU32};

use ring::{hmac, pbkdf2};
use subtle::ConstantTimeEq as _;
use tidelog_types::Secret;

use super::{
    Mechanism, SaslConfigError, SaslSettings, jaas::module_class, scram::random_bytes,
    server_config::jaas_options, settings::prefixed,
};

/// The longest user name of a node.
pub const USER_BYTES_MAX: usize = 1024;
/// The most that Kafka allows for SCRAM. All nodes must use the same number.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(16_384).expect("the count must be positive");

/// The users of one JAAS entry.
#[derive(Debug, Clone)]
pub struct NodeCredentials {
    /// The option `username`.
    pub user: String,
    /// The option `password`.
    pub password: Secret,
    /// The `user_NAME` options, which may include clients.
    pub listed: BTreeMap<String, Secret>,
}

impl NodeCredentials {
    /// Reads a listener's JAAS entry for `mechanism`. Returns `None` if it has no login.
    ///
    /// # Errors
    /// If the entry is malformed.
    pub fn read(
        settings: &SaslSettings,
        mechanism: Mechanism,
    ) -> Result<Option<NodeCredentials>, SaslConfigError> {
        let line = settings.for_mechanism(mechanism).jaas;
        let mut options = jaas_options(mechanism, &line, settings.jaas_file.as_ref())?;
        options.retain(|_, value| !value.is_empty());
        let (Some(user), Some(password)) = (options.remove("username"), options.remove("password"))
        else {
            return Ok(None);
        };
        let user = user.expose().to_owned();
        if user.len() > USER_BYTES_MAX {
            let problem = format!("write a username of at most {USER_BYTES_MAX} bytes");
            return Err(SaslConfigError::new(prefixed(mechanism, "sasl.jaas.config"), problem));
        }
        let listed = options
            .into_iter()
            .filter_map(|(key, password)| Some((key.strip_prefix("user_")?.to_owned(), password)));
        Ok(Some(NodeCredentials { user, password, listed: listed.collect() }))
    }

    /// Returns the line that gives a listener a login, with placeholders, for error messages.
    #[must_use]
    pub fn example(listener: &str, mechanism: Mechanism) -> String {
        format!(
            "listener.name.{}.{}={} required username=\"USER\" password=\"PASSWORD\";",
            listener.to_ascii_lowercase(),
            prefixed(mechanism, "sasl.jaas.config"),
            module_class(mechanism)
        )
    }
}

/// A key with which a node proves that it knows a password.
#[derive(Clone)]
pub struct ProofKey(hmac::Key);

impl ProofKey {
    /// Derives the key, which takes several milliseconds.
    #[must_use]
    pub fn derive(password: &Secret, salt: &[u8]) -> ProofKey {
        // The prefix keeps a peer from choosing the salt of a SCRAM credential.
        let salt = [b"tidelog node login", salt].concat();
        let (password, mut key) = (password.expose().as_bytes(), [0; 32]);
        pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, ITERATIONS, &salt, password, &mut key);
        ProofKey(hmac::Key::new(hmac::HMAC_SHA256, &key))
    }

    /// Returns the proof for a list of fields.
    #[must_use]
    pub fn prove(&self, fields: &[&[u8]]) -> [u8; 32] {
        let mut context = hmac::Context::with_key(&self.0);
        for field in fields {
            context.update(&(field.len() as u64).to_be_bytes());
            context.update(field);
        }
        context.sign().as_ref().try_into().expect("HMAC-SHA-256 must yield 32 bytes")
    }

    /// Checks a proof in constant time.
    #[must_use]
    pub fn verifies(&self, fields: &[&[u8]], proof: &[u8; 32]) -> bool {
        self.prove(fields)[..].ct_eq(proof).into()
    }
}

/// Returns a random nonce or salt.
#[must_use]
pub fn nonce() -> [u8; 32] {
    random_bytes()
}
