//! Plans changes of SCRAM credentials (KIP-554), imports, and a cluster's initial users.

use std::collections::BTreeMap;

use tidelog_types::scram_credential::{ImportedUser, SaltSecret, ScramCredential, ScramMechanism};

use crate::{Controller, ControllerError, ControllerResult, MetadataRecord};

/// The most credentials that a cluster stores. Every node keeps all of them in memory.
pub(super) const CREDENTIALS_MAX: usize = 100_000;

/// A request to change one credential.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AlterScramCredential {
    /// The user's name.
    pub user: String,
    /// The change, or the reason why the request describes none.
    pub change: Result<ScramChange, ControllerError>,
}

/// A change of a user's credential for one mechanism.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScramChange {
    /// The mechanism.
    pub mechanism: ScramMechanism,
    /// The new credential, or `None` to delete the current one.
    pub credential: Option<ScramCredential>,
}

/// The result for each user that a request names.
pub type ScramResults = BTreeMap<String, Result<(), ControllerError>>;

type UserPlan = Result<Vec<MetadataRecord>, ControllerError>;

impl Controller {
    /// Plans each user's change on its own. As in Kafka, a request may name a user only once.
    /// `salt_secret` is stored with the cluster's first credential.
    pub fn alter_scram_credentials(
        &self,
        alterations: &[AlterScramCredential],
        salt_secret: SaltSecret,
    ) -> ControllerResult<ScramResults> {
        let requests = alterations.iter().map(|it| (it.user.as_str(), it));
        self.plan_users(requests, salt_secret, |it, room| Ok(vec![self.plan_credential(it, room)?]))
    }

    /// Plans all credentials of each user, or none. A user who is identical here succeeds.
    pub fn import_scram_users(
        &self,
        users: &[ImportedUser],
        salt_secret: SaltSecret,
    ) -> ControllerResult<ScramResults> {
        let requests = users.iter().map(|it| (it.name.as_str(), it));
        self.plan_users(requests, salt_secret, |user, room| self.plan_import(user, room))
    }

    fn plan_users<'a, T>(
        &self,
        requests: impl Iterator<Item = (&'a str, T)>,
        salt_secret: SaltSecret,
        plan: impl Fn(T, &mut usize) -> UserPlan,
    ) -> ControllerResult<ScramResults> {
        let mut room = CREDENTIALS_MAX.saturating_sub(self.image.scram().iter().count());
        let mut planned: BTreeMap<&str, UserPlan> = BTreeMap::new();
        for (user, request) in requests {
            let result = match planned.remove(user) {
                None => plan(request, &mut room),
                Some(Ok(_)) => Err(ControllerError::CredentialAlteredTwice),
                Some(failed) => failed,
            };
            planned.insert(user, result);
        }
        let records = planned.values().flatten().flatten().cloned().collect();
        let records = self.with_salt_secret(records, salt_secret);
        let results = planned.into_iter().map(|(user, plan)| (user.to_owned(), plan.map(drop)));
        ControllerResult { records, response: results.collect() }
    }

    /// Returns whether initial users may be created now: the cluster has never had a user, so none
    /// that was deleted returns.
    #[must_use]
    pub fn accepts_initial_users(&self) -> bool {
        self.image.scram().salt_secret().is_none()
    }

    /// Plans all of a cluster's initial users, or none.
    ///
    /// # Errors
    /// If one of them is unacceptable.
    pub fn create_initial_users(
        &self,
        users: &[AlterScramCredential],
        salt_secret: SaltSecret,
    ) -> Result<Vec<MetadataRecord>, ControllerError> {
        assert!(self.accepts_initial_users(), "the cluster has had users before its initial ones");
        let mut room = CREDENTIALS_MAX;
        let records = users.iter().map(|user| self.plan_credential(user, &mut room));
        Ok(self.with_salt_secret(records.collect::<Result<_, _>>()?, salt_secret))
    }

    fn plan_import(&self, user: &ImportedUser, room: &mut usize) -> UserPlan {
        user.check().map_err(ControllerError::UnacceptableCredential)?;
        let stored = |mechanism| self.image.scram().credential(&user.name, mechanism);
        let mut changed = ScramMechanism::ALL.to_vec();
        changed.retain(|mechanism| stored(*mechanism) != user.credentials.get(mechanism));
        let exists = ScramMechanism::ALL.into_iter().any(|mechanism| stored(mechanism).is_some());
        if exists && !changed.is_empty() && !user.may_replace {
            return Err(ControllerError::DifferentUserExists);
        }
        let records = changed.into_iter().map(|mechanism| {
            let credential = user.credentials.get(&mechanism).cloned();
            let change = Ok(ScramChange { mechanism, credential });
            self.plan_credential(&AlterScramCredential { user: user.name.clone(), change }, room)
        });
        records.collect()
    }

    /// `room` is the number of credentials that may still be added.
    fn plan_credential(
        &self,
        AlterScramCredential { user, change }: &AlterScramCredential,
        room: &mut usize,
    ) -> Result<MetadataRecord, ControllerError> {
        let unacceptable = |reason| Err(ControllerError::UnacceptableCredential(reason));
        if user.is_empty() {
            return unacceptable("Username must not be empty");
        }
        let ScramChange { mechanism, credential } = change.clone()?;
        let exists = self.image.scram().credential(user, mechanism).is_some();
        match credential.as_ref().map(|new| new.check(user)) {
            None if exists => {}
            None => return Err(ControllerError::UnknownCredential),
            Some(Err(reason)) => return unacceptable(reason),
            Some(Ok(())) if exists => {}
            Some(Ok(())) => {
                *room = room.checked_sub(1).ok_or_else(|| {
                    let text = format!("A cluster stores at most {CREDENTIALS_MAX} credentials.");
                    ControllerError::PolicyViolation(text)
                })?;
            }
        }
        Ok(MetadataRecord::ScramCredential { user: user.clone(), mechanism, credential })
    }

    fn with_salt_secret(
        &self,
        mut records: Vec<MetadataRecord>,
        salt_secret: SaltSecret,
    ) -> Vec<MetadataRecord> {
        if !records.is_empty() && self.image.scram().salt_secret().is_none() {
            assert!(
                self.image.scram().iter().next().is_none(),
                "SCRAM credentials exist, but the cluster's secret for deriving salts is missing"
            );
            records.insert(0, MetadataRecord::SaltSecret(salt_secret));
        }
        records
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::ErrorCode;

    use super::*;
    use crate::test_controller::ControllerTest;

    const SECRET: SaltSecret = SaltSecret([1; 32]);

    /// Sets a credential with this iteration count, or deletes it.
    fn change(user: &str, iterations: Option<u32>) -> AlterScramCredential {
        let (salt, stored_key, server_key) = (vec![1], vec![2; 32], vec![3; 32]);
        let credential = iterations.map(|iterations| ScramCredential {
            salt,
            stored_key,
            server_key,
            iterations,
        });
        let change = Ok(ScramChange { mechanism: ScramMechanism::Sha256, credential });
        AlterScramCredential { user: user.to_owned(), change }
    }

    fn alter(test: &mut ControllerTest, changes: &[AlterScramCredential]) -> Vec<ErrorCode> {
        let results = test.play(test.controller.alter_scram_credentials(changes, SECRET));
        let code =
            |result: Result<_, ControllerError>| result.err().map(|error| error.error_code());
        results.into_values().map(|result| code(result).unwrap_or(ErrorCode::None)).collect()
    }

    fn users(test: &ControllerTest) -> Vec<&str> {
        test.image.scram().iter().map(|(user, ..)| user).collect()
    }

    #[test]
    fn each_user_gets_kafkas_error_and_only_valid_changes_are_stored() {
        let mut test = ControllerTest::with_brokers(1);
        let unknown_mechanism = Err(ControllerError::UnknownScramMechanism);
        let cases = [
            (vec![change("", Some(4096))], ErrorCode::UnacceptableCredential),
            (vec![change("a", Some(4095))], ErrorCode::UnacceptableCredential),
            (vec![change("b", Some(16_385))], ErrorCode::UnacceptableCredential),
            (vec![change("c", Some(16_384))], ErrorCode::None),
            (vec![change("d", None), change("d", Some(4096))], ErrorCode::ResourceNotFound),
            (vec![change("e", Some(4096)); 3], ErrorCode::DuplicateResource),
            (
                vec![AlterScramCredential { user: "f".to_owned(), change: unknown_mechanism }],
                ErrorCode::UnsupportedSaslMechanism,
            ),
            (vec![change(&"g".repeat(1025), Some(4096))], ErrorCode::UnacceptableCredential),
        ];
        let (changes, codes): (Vec<_>, Vec<_>) = cases.into_iter().unzip();
        assert_eq!(alter(&mut test, &changes.concat()), codes);
        assert_eq!(users(&test), ["c"]);
    }

    #[test]
    fn an_import_stores_a_whole_user_and_replaces_one_only_on_request() {
        use ScramMechanism::{Sha256, Sha512};
        let mut test = ControllerTest::with_brokers(1);
        let (both, one) = (&[(Sha256, 32), (Sha512, 64)][..], &[(Sha512, 64)][..]);
        let unacceptable = Some(ErrorCode::UnacceptableCredential);
        for (keys, may_replace, code, stored) in [
            (&[(Sha256, 32), (Sha512, 32)][..], false, unacceptable, 0),
            (both, false, None, 2),
            (both, false, None, 2),
            (one, false, Some(ErrorCode::DuplicateResource), 2),
            (one, true, None, 1),
            (both, false, Some(ErrorCode::DuplicateResource), 1),
            (&[], true, unacceptable, 1),
        ] {
            let credentials = keys.iter().map(|&(mechanism, bytes)| {
                let [salt, stored_key, server_key] = [1, 2, 3].map(|byte| vec![byte; bytes]);
                (mechanism, ScramCredential { salt, stored_key, server_key, iterations: 4096 })
            });
            let (name, credentials) = ("a".to_owned(), credentials.collect());
            let user = ImportedUser { name, credentials, may_replace };
            let results = test.play(test.controller.import_scram_users(&[user], SECRET));
            let error = results["a"].as_ref().err().map(ControllerError::error_code);
            assert_eq!((error, users(&test).len()), (code, stored), "{keys:?} {may_replace}");
        }
    }

    #[test]
    fn initial_users_are_accepted_only_until_a_user_has_existed() {
        let mut test = ControllerTest::with_brokers(1);
        assert_eq!(alter(&mut test, &[change("a", None)]), [ErrorCode::ResourceNotFound]);
        let records = test.controller.create_initial_users(&[change("a", Some(4096))], SECRET);
        test.play(ControllerResult { records: records.unwrap(), response: () });
        assert_eq!(users(&test), ["a"]);
        assert_eq!(alter(&mut test, &[change("a", None)]), [ErrorCode::None]);
        test.restart();
        assert!(users(&test).is_empty() && !test.controller.accepts_initial_users());
    }
}
