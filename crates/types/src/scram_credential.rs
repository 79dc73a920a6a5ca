//! What a broker stores to verify a SCRAM login (RFC 5802).

use std::{collections::BTreeMap, fmt, ops::RangeInclusive};

/// The iteration counts that Kafka accepts.
pub const ITERATIONS: RangeInclusive<u32> = 4096..=16384;
/// The longest user name and the longest salt. Both must fit into a login's messages.
const FIELD_BYTES_MAX: usize = 1024;

/// A SCRAM mechanism. The discriminant is its code in Kafka's protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ScramMechanism {
    /// SCRAM-SHA-256.
    Sha256 = 1,
    /// SCRAM-SHA-512.
    Sha512 = 2,
}

/// The iterations of a user's credential for each of [`ScramMechanism::ALL`], if there is one.
pub type Iterations = [Option<u32>; ScramMechanism::ALL.len()];

impl ScramMechanism {
    /// Both mechanisms.
    pub const ALL: [ScramMechanism; 2] = [ScramMechanism::Sha256, ScramMechanism::Sha512];

    /// Returns the mechanism with this wire code.
    #[must_use]
    pub fn from_code(code: i8) -> Option<ScramMechanism> {
        Self::ALL.into_iter().find(|mechanism| mechanism.code() == code)
    }

    /// Returns the wire code.
    #[must_use]
    pub fn code(self) -> i8 {
        self as i8
    }

    /// Returns the SASL name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ScramMechanism::Sha256 => "SCRAM-SHA-256",
            ScramMechanism::Sha512 => "SCRAM-SHA-512",
        }
    }

    fn key_bytes(self) -> usize {
        match self {
            ScramMechanism::Sha256 => 32,
            ScramMechanism::Sha512 => 64,
        }
    }
}

/// One user's credential for one mechanism. `Debug` omits the salt and the keys.
#[derive(Clone, PartialEq, Eq)]
pub struct ScramCredential {
    /// The salt of the password.
    pub salt: Vec<u8>,
    /// The key that verifies the client's proof.
    pub stored_key: Vec<u8>,
    /// The key that signs the broker's final message.
    pub server_key: Vec<u8>,
    /// The iteration count of PBKDF2.
    pub iterations: u32,
}

impl ScramCredential {
    /// Checks that a cluster may store this credential for a user.
    ///
    /// # Errors
    /// The reason, in Kafka's words where Kafka has the same limit.
    pub fn check(&self, user: &str) -> Result<(), &'static str> {
        if self.iterations < *ITERATIONS.start() {
            Err("Too few iterations")
        } else if self.iterations > *ITERATIONS.end() {
            Err("Too many iterations")
        } else if user.len().max(self.salt.len()) > FIELD_BYTES_MAX {
            Err("The username and the salt must have at most 1024 bytes each")
        } else {
            Ok(())
        }
    }
}

impl fmt::Debug for ScramCredential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScramCredential")
            .field("iterations", &self.iterations)
            .finish_non_exhaustive()
    }
}

/// All credentials of one user.
pub type UserCredentials = BTreeMap<ScramMechanism, ScramCredential>;

/// A user with the keys that another cluster has stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedUser {
    /// The user's name.
    pub name: String,
    /// The user's credentials.
    pub credentials: UserCredentials,
    /// Whether they replace all those of an existing user.
    pub may_replace: bool,
}

impl ImportedUser {
    /// Checks that a cluster may store this user.
    ///
    /// # Errors
    /// The reason.
    pub fn check(&self) -> Result<(), &'static str> {
        if self.name.is_empty() || self.credentials.is_empty() {
            return Err("A user needs a name and a credential");
        }
        for (mechanism, credential) in &self.credentials {
            credential.check(&self.name)?;
            let keys = [&credential.stored_key, &credential.server_key];
            if keys.iter().any(|key| key.len() != mechanism.key_bytes()) {
                return Err("A key has the wrong length for its mechanism");
            }
        }
        Ok(())
    }
}

/// The cluster's key for deriving the salts of unknown users, so that a login doesn't reveal which
/// users exist. `Debug` omits it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct SaltSecret(pub [u8; 32]);

impl fmt::Debug for SaltSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SaltSecret").finish_non_exhaustive()
    }
}
