//! The part of the metadata image that holds the users' SCRAM credentials.

use imbl::OrdMap;
use tidelog_types::scram_credential::{Iterations, SaltSecret, ScramCredential, ScramMechanism};

use crate::record::MetadataRecord;

/// All SCRAM credentials of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ScramImage {
    /// Each user has at least one credential.
    users: OrdMap<String, OrdMap<ScramMechanism, ScramCredential>>,
    salt_secret: Option<SaltSecret>,
}

impl ScramImage {
    /// Returns a user's credential for a mechanism.
    #[must_use]
    pub fn credential(&self, user: &str, mechanism: ScramMechanism) -> Option<&ScramCredential> {
        self.users.get(user)?.get(&mechanism)
    }

    /// Returns all credentials, ordered by user and mechanism.
    pub fn iter(&self) -> impl Iterator<Item = (&str, ScramMechanism, &ScramCredential)> {
        self.users.iter().flat_map(|(user, credentials)| {
            // The inner map's own iterator would allocate for each user.
            let credential =
                move |mechanism| Some((&**user, mechanism, credentials.get(&mechanism)?));
            ScramMechanism::ALL.into_iter().filter_map(credential)
        })
    }

    /// Returns the iterations of a user's credentials, or `None` if the user has none.
    #[must_use]
    pub fn iterations(&self, user: &str) -> Option<Iterations> {
        self.users.get(user).map(iterations_of)
    }

    /// Returns all users in order, with the iterations of their credentials.
    pub fn users(&self) -> impl Iterator<Item = (&str, Iterations)> {
        self.users.iter().map(|(user, credentials)| (&**user, iterations_of(credentials)))
    }

    /// Returns the salt secret. It is `None` until the first credential is created.
    #[must_use]
    pub fn salt_secret(&self) -> Option<&SaltSecret> {
        self.salt_secret.as_ref()
    }

    pub(super) fn replay(
        &mut self,
        user: &str,
        mechanism: ScramMechanism,
        credential: Option<&ScramCredential>,
    ) {
        let credentials = self.users.entry(user.to_owned()).or_default();
        match credential {
            Some(credential) => credentials.insert(mechanism, credential.clone()),
            None => credentials.remove(&mechanism),
        };
        if credentials.is_empty() {
            self.users.remove(user);
        }
    }

    pub(super) fn replay_salt_secret(&mut self, secret: SaltSecret) {
        let earlier = self.salt_secret.replace(secret);
        assert!(
            earlier.is_none(),
            "the metadata log sets the SCRAM salt secret (the key that derives salts for unknown \
             users) twice"
        );
    }

    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        records.extend(self.salt_secret.map(MetadataRecord::SaltSecret));
        records.extend(self.iter().map(|(user, mechanism, credential)| {
            let (user, credential) = (user.to_owned(), Some(credential.clone()));
            MetadataRecord::ScramCredential { user, mechanism, credential }
        }));
    }
}

fn iterations_of(credentials: &OrdMap<ScramMechanism, ScramCredential>) -> Iterations {
    ScramMechanism::ALL.map(|mechanism| Some(credentials.get(&mechanism)?.iterations))
}
