//! Validation and planning of AlterClientQuotas requests, following Kafka's rules (KIP-546).

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::client_quota::{QuotaEntity, QuotaKind, QuotaValue};

use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    record::MetadataRecord,
};

/// The maximum number of entities with quotas. Every node keeps all of them in memory.
pub(super) const ENTITIES_MAX: usize = 100_000;

/// One entry of an AlterClientQuotas request.
#[derive(Debug, Clone, PartialEq)]
pub struct AlterClientQuota {
    /// The entity's types and names. `None` is the default entity of a type.
    pub entity: Vec<(String, Option<String>)>,
    /// The keys of quotas with their new values. `None` removes a quota.
    pub changes: Vec<(String, Option<f64>)>,
}

impl Controller {
    /// Plans changes of quotas. Each entry is applied whole or not at all. Results are in request
    /// order. Removing a quota that doesn't exist succeeds.
    pub fn alter_client_quotas(
        &self,
        entries: &[AlterClientQuota],
        validate_only: bool,
    ) -> ControllerResult<Vec<Result<(), ControllerError>>> {
        let entities: Vec<_> = entries.iter().map(AlterClientQuota::parse_entity).collect();
        let mut occurrences: BTreeMap<&QuotaEntity, usize> = BTreeMap::new();
        entities.iter().flatten().for_each(|entity| *occurrences.entry(entity).or_default() += 1);
        let mut room = ENTITIES_MAX.saturating_sub(self.image.client_quotas().len());
        let mut planned = Vec::new();
        for (entry, entity) in entries.iter().zip(&entities) {
            let records = match entity {
                Err(reason) => Err(format!("Invalid quota entity: {reason}.")),
                Ok(entity) if occurrences[entity] > 1 => {
                    Err(format!("The request names {entity} more than once."))
                }
                Ok(entity) => self.alter_entity(entity, &entry.changes, &mut room),
            };
            planned.push(records.map_err(ControllerError::InvalidRequest));
        }
        let records = match validate_only {
            true => Vec::new(),
            false => planned.iter().flatten().flatten().cloned().collect(),
        };
        let response = planned.into_iter().map(|entry| entry.map(drop)).collect();
        ControllerResult { records, response }
    }

    /// Returns the records for one entity. `room` is the number of entities that may be added.
    pub(super) fn alter_entity(
        &self,
        entity: &QuotaEntity,
        changes: &[(String, Option<f64>)],
        room: &mut usize,
    ) -> Result<Vec<MetadataRecord>, String> {
        let current = self.image.client_quotas().of(entity);
        let (mut seen, mut records) = (BTreeSet::new(), Vec::new());
        for (key, value) in changes {
            if !seen.insert(key) {
                return Err(format!("The quota entry names {key:?} more than once."));
            }
            let (kind, value) = match (kind_of(entity, key), value) {
                (Ok(kind), Some(value)) => (kind, Some(check_value(kind, *value)?)),
                (Ok(kind), None) => (kind, None),
                (Err(reason), Some(_)) => return Err(reason),
                (Err(_), None) => continue,
            };
            if current.and_then(|quotas| quotas.get(kind)) != value {
                records.push(MetadataRecord::ClientQuota { entity: entity.clone(), kind, value });
            }
        }
        if current.is_none() && !records.is_empty() {
            *room = room.checked_sub(1).ok_or_else(|| {
                format!(
                    "{ENTITIES_MAX} entities have quotas, which is the limit. Remove some, or \
                     use a default quota."
                )
            })?;
        }
        Ok(records)
    }
}

impl AlterClientQuota {
    fn parse_entity(&self) -> Result<QuotaEntity, String> {
        let components = self.entity.iter();
        QuotaEntity::from_components(components.map(|(kind, name)| (&**kind, name.as_deref())))
    }
}

/// Returns the kind of quota that `key` names, if the entity can have it.
fn kind_of(entity: &QuotaEntity, key: &str) -> Result<QuotaKind, String> {
    let is_ip = matches!(entity, QuotaEntity::Ip(_));
    let applies = |kind: &QuotaKind| is_ip == (*kind == QuotaKind::ConnectionCreation);
    QuotaKind::from_key(key).filter(applies).ok_or_else(|| {
        let keys: Vec<_> = QuotaKind::ALL.into_iter().filter(applies).map(QuotaKind::key).collect();
        format!("Invalid quota key {key:?} for {entity}. Expected {}.", keys.join(", "))
    })
}

fn check_value(kind: QuotaKind, value: f64) -> Result<QuotaValue, String> {
    let whole_max = match kind {
        QuotaKind::Produce | QuotaKind::Fetch => Some(i64::MAX),
        QuotaKind::ConnectionCreation => Some(i32::MAX.into()),
        QuotaKind::Request | QuotaKind::ControllerMutation => None,
    };
    let key = kind.key();
    match whole_max {
        Some(max) if value.fract() != 0.0 || !(1.0..=max as f64).contains(&value) => {
            Err(format!("{key} is {value}. Expected a whole number from 1 to {max}."))
        }
        _ => QuotaValue::new(value)
            .ok_or_else(|| format!("{key} is {value}. Expected a number greater than 0.")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_controller::ControllerTest;

    const PRODUCE: &str = "producer_byte_rate";

    /// Builds an entry from components such as `user=a`, or `user` for the default user.
    fn entry(entity: &[&str], changes: &[(&str, Option<f64>)]) -> AlterClientQuota {
        let component = |text: &&str| match text.split_once('=') {
            Some((entity_type, name)) => (entity_type.to_owned(), Some(name.to_owned())),
            None => ((*text).to_owned(), None),
        };
        let changes = changes.iter().map(|(key, value)| ((*key).to_owned(), *value)).collect();
        AlterClientQuota { entity: entity.iter().map(component).collect(), changes }
    }

    fn alter(test: &mut ControllerTest, entries: &[AlterClientQuota]) -> Vec<bool> {
        let planned = test.controller.alter_client_quotas(entries, false);
        test.play(planned).iter().map(Result::is_ok).collect()
    }

    #[test]
    fn an_invalid_entry_changes_nothing() {
        let mut test = ControllerTest::with_brokers(1);
        let valid = ("request_percentage", Some(0.5));
        for invalid in [
            entry(&[], &[valid]),
            entry(&["group=g"], &[valid]),
            entry(&["user="], &[valid]),
            entry(&["user=a", "user=b"], &[valid]),
            entry(&["user=a", "ip"], &[valid]),
            entry(&["ip=localhost"], &[("connection_creation_rate", Some(1.0))]),
            entry(&["ip"], &[("connection_creation_rate", Some(3e9))]),
            entry(&["ip"], &[valid]),
            entry(&["user"], &[valid, valid]),
            entry(&["user"], &[valid, ("connection_creation_rate", Some(1.0))]),
            entry(&["user"], &[valid, (PRODUCE, Some(0.0))]),
            entry(&["user"], &[valid, (PRODUCE, Some(1.5))]),
            entry(&["user"], &[("request_percentage", Some(f64::NAN))]),
        ] {
            assert_eq!(alter(&mut test, std::slice::from_ref(&invalid)), [false], "{invalid:?}");
        }
        let twice = entry(&["user"], &[valid]);
        assert_eq!(alter(&mut test, &[twice.clone(), twice]), [false, false]);
        assert!(test.controller.image().client_quotas().is_empty());
    }

    #[test]
    fn a_validation_stores_no_quota() {
        let test = ControllerTest::with_brokers(1);
        let set = [entry(&["user=a"], &[(PRODUCE, Some(1.0))])];
        assert_eq!(test.controller.alter_client_quotas(&set, true).records, []);
        assert_eq!(test.controller.alter_client_quotas(&set, false).records.len(), 1);
    }

    #[test]
    fn the_most_specific_of_the_eight_levels_applies() {
        let levels: [(&[&str], bool, bool); 8] = [
            (&["user=a", "client-id=c"], true, true),
            (&["user=a", "client-id"], true, true),
            (&["user=a"], true, false),
            (&["user", "client-id=c"], true, true),
            (&["user", "client-id"], true, true),
            (&["user"], true, false),
            (&["client-id=c"], false, true),
            (&["client-id"], false, true),
        ];
        let mut test = ControllerTest::with_brokers(1);
        for (value, (entity, is_per_user, is_per_client_id)) in (1..).zip(levels.into_iter().rev())
        {
            assert_eq!(
                alter(&mut test, &[entry(entity, &[(PRODUCE, Some(value.into()))])]),
                [true]
            );
            let quotas = test.controller.image().client_quotas();
            let it = quotas.applied("a", "c", QuotaKind::Produce).unwrap();
            let found = (it.value.get(), it.is_per_user, it.is_per_client_id);
            assert_eq!(found, (f64::from(value), is_per_user, is_per_client_id), "{entity:?}");
            assert_eq!(quotas.applied("a", "c", QuotaKind::Fetch), None);
        }
    }
}
