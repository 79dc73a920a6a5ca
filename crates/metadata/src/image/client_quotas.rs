//! The part of the metadata image that holds the client quotas, and the choice of the quota that
//! applies to a client.

use std::net::IpAddr;

use imbl::OrdMap;
use tidelog_types::client_quota::{EntityName, QuotaEntity, QuotaKind, QuotaValue};

use crate::record::MetadataRecord;

/// The quotas of one entity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EntityQuotas([Option<QuotaValue>; QuotaKind::ALL.len()]);

impl EntityQuotas {
    /// Returns the quota of one kind, if it is set.
    #[must_use]
    pub fn get(&self, kind: QuotaKind) -> Option<QuotaValue> {
        self.0[kind as usize]
    }

    /// Returns the quotas that are set, ordered by kind.
    pub fn iter(&self) -> impl Iterator<Item = (QuotaKind, QuotaValue)> + Clone {
        QuotaKind::ALL.into_iter().filter_map(move |kind| Some((kind, self.get(kind)?)))
    }
}

/// All client quotas of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClientQuotasImage {
    /// Each entity has at least one quota.
    entities: OrdMap<QuotaEntity, EntityQuotas>,
}

/// The quota that applies to a client, and the clients that share it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AppliedQuota {
    /// The limit.
    pub value: QuotaValue,
    /// Whether each user has its own allowance.
    pub is_per_user: bool,
    /// Whether each client id has its own allowance.
    pub is_per_client_id: bool,
}

impl ClientQuotasImage {
    /// Returns whether no quota is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entities.is_empty()
    }

    /// Returns the number of entities that have a quota.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entities.len()
    }

    /// Returns whether both are clones of one image. If so, they are equal.
    #[must_use]
    pub fn is_clone_of(&self, other: &ClientQuotasImage) -> bool {
        self.entities.ptr_eq(&other.entities)
    }

    /// Returns all entities with their quotas.
    pub fn iter(&self) -> impl Iterator<Item = (&QuotaEntity, &EntityQuotas)> {
        self.entities.iter()
    }

    /// Returns the quotas of exactly this entity, if it has any.
    #[must_use]
    pub fn of(&self, entity: &QuotaEntity) -> Option<&EntityQuotas> {
        self.entities.get(entity)
    }

    /// Returns the quota that is set for exactly this entity.
    #[must_use]
    pub fn get(&self, entity: &QuotaEntity, kind: QuotaKind) -> Option<QuotaValue> {
        self.of(entity)?.get(kind)
    }

    /// Returns the most specific quota for a client, by Kafka's eight levels: the user's own
    /// quotas come before those of the default user, and those before the client id's.
    #[must_use]
    pub fn applied(&self, user: &str, client_id: &str, kind: QuotaKind) -> Option<AppliedQuota> {
        let levels = |name: &str| {
            [Some(EntityName::Named(name.to_owned())), Some(EntityName::Default), None]
        };
        let client_ids = levels(client_id);
        let mut candidates = levels(user)
            .into_iter()
            .flat_map(|user| client_ids.clone().map(|client_id| (user.clone(), client_id)));
        candidates.find_map(|(user, client_id)| {
            let (is_per_user, is_per_client_id) = (user.is_some(), client_id.is_some());
            let value = self.get(&QuotaEntity::Client { user, client_id }, kind)?;
            Some(AppliedQuota { value, is_per_user, is_per_client_id })
        })
    }

    /// Returns the new connections per second that an address may open: its own quota, or else the
    /// default for all addresses.
    #[must_use]
    pub fn ip_creation_rate(&self, address: IpAddr) -> Option<u32> {
        let rate = |address| self.get(&QuotaEntity::Ip(address), QuotaKind::ConnectionCreation);
        rate(Some(address)).or_else(|| rate(None)).map(|rate| rate.get() as u32)
    }

    pub(super) fn replay(
        &mut self,
        entity: &QuotaEntity,
        kind: QuotaKind,
        value: Option<QuotaValue>,
    ) {
        let quotas = self.entities.entry(entity.clone()).or_default();
        quotas.0[kind as usize] = value;
        if *quotas == EntityQuotas::default() {
            self.entities.remove(entity);
        }
    }

    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        for (entity, quotas) in &self.entities {
            records.extend(quotas.iter().map(|(kind, value)| MetadataRecord::ClientQuota {
                entity: entity.clone(),
                kind,
                value: Some(value),
            }));
        }
    }
}
