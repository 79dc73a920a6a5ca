//! Client quotas: what is limited, and for which clients.

use std::{borrow::Cow, fmt, net::IpAddr};

/// What a quota limits. The discriminant is its index in [`QuotaKind::ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QuotaKind {
    /// Bytes of produce requests per second.
    Produce,
    /// Bytes of fetch responses per second.
    Fetch,
    /// Time spent on requests, in percent of one thread.
    Request,
    /// Partitions created or deleted per second.
    ControllerMutation,
    /// New connections per second from one address.
    ConnectionCreation,
}

impl QuotaKind {
    /// Every kind.
    pub const ALL: [QuotaKind; 5] = [
        QuotaKind::Produce,
        QuotaKind::Fetch,
        QuotaKind::Request,
        QuotaKind::ControllerMutation,
        QuotaKind::ConnectionCreation,
    ];

    /// Returns Kafka's key for the quota.
    #[must_use]
    pub fn key(self) -> &'static str {
        match self {
            QuotaKind::Produce => "producer_byte_rate",
            QuotaKind::Fetch => "consumer_byte_rate",
            QuotaKind::Request => "request_percentage",
            QuotaKind::ControllerMutation => "controller_mutation_rate",
            QuotaKind::ConnectionCreation => "connection_creation_rate",
        }
    }

    /// Returns the kind with this key.
    #[must_use]
    pub fn from_key(key: &str) -> Option<QuotaKind> {
        Self::ALL.into_iter().find(|kind| kind.key() == key)
    }
}

/// The value of a quota, which is positive and finite.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct QuotaValue(f64);

impl Eq for QuotaValue {} // the value is never NaN

impl QuotaValue {
    /// Returns `None` unless `value` is positive and finite.
    #[must_use]
    pub fn new(value: f64) -> Option<QuotaValue> {
        (value.is_finite() && value > 0.0).then_some(QuotaValue(value))
    }

    /// Returns the number.
    #[must_use]
    pub fn get(self) -> f64 {
        self.0
    }
}

/// One user or client id, or the default for all that have no quota of their own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EntityName {
    /// The default entity.
    Default,
    /// The entity with this name.
    Named(String),
}

/// The clients to which a quota applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QuotaEntity {
    /// A user, a client id, or both. At least one is set.
    Client {
        /// The principal's name, without its type.
        user: Option<EntityName>,
        /// The client id in the request header.
        client_id: Option<EntityName>,
    },
    /// One address, or the default for all addresses.
    Ip(Option<IpAddr>),
}

impl QuotaEntity {
    /// The entity type of users in Kafka's protocol.
    pub const USER: &str = "user";
    /// The entity type of client ids.
    pub const CLIENT_ID: &str = "client-id";
    /// The entity type of addresses.
    pub const IP: &str = "ip";

    /// Returns the entity's types and names, as in Kafka's protocol. `None` is the default entity.
    #[must_use]
    pub fn components(&self) -> Vec<(&'static str, Option<String>)> {
        let owned = |(entity_type, name): (_, Option<Cow<'_, str>>)| {
            (entity_type, name.map(Cow::into_owned))
        };
        self.borrowed_components().map(owned).collect()
    }

    /// As [`components`](Self::components), without copying the names.
    pub fn borrowed_components(
        &self,
    ) -> impl Iterator<Item = (&'static str, Option<Cow<'_, str>>)> + Clone {
        let components = match self {
            QuotaEntity::Ip(address) => {
                [Some((Self::IP, address.map(|it| Cow::Owned(it.to_string())))), None]
            }
            QuotaEntity::Client { user, client_id } => {
                [(Self::USER, user), (Self::CLIENT_ID, client_id)].map(|(entity_type, name)| {
                    match name.as_ref()? {
                        EntityName::Default => Some((entity_type, None)),
                        EntityName::Named(name) => Some((entity_type, Some(Cow::from(name)))),
                    }
                })
            }
        };
        components.into_iter().flatten()
    }

    /// Builds an entity from its [`components`](Self::components).
    ///
    /// # Errors
    /// Describes why the components name no valid entity.
    pub fn from_components<'a>(
        components: impl IntoIterator<Item = (&'a str, Option<&'a str>)>,
    ) -> Result<QuotaEntity, String> {
        let (mut user, mut client_id, mut ip) = (None, None, None);
        for (entity_type, name) in components {
            let slot = match entity_type {
                Self::USER => &mut user,
                Self::CLIENT_ID => &mut client_id,
                Self::IP => &mut ip,
                _ => return Err(format!("{entity_type:?} is not user, client-id or ip")),
            };
            if name == Some("") {
                return Err(format!(
                    "the {entity_type} is empty; give a name, or use the default entity"
                ));
            }
            let name = name.map_or(EntityName::Default, |it| EntityName::Named(it.to_owned()));
            if slot.replace(name).is_some() {
                return Err(format!("the entity has more than one {entity_type}"));
            }
        }
        match (ip, user.is_some() || client_id.is_some()) {
            (None, true) => Ok(QuotaEntity::Client { user, client_id }),
            (None, false) => Err("the entity is empty; name a user, client-id or ip".to_owned()),
            (Some(_), true) => Err("an ip can't be combined with a user or client-id".to_owned()),
            (Some(EntityName::Default), false) => Ok(QuotaEntity::Ip(None)),
            (Some(EntityName::Named(text)), false) => match text.parse::<IpAddr>() {
                Ok(address) => Ok(QuotaEntity::Ip(Some(address.to_canonical()))),
                Err(_) => Err(format!("{text:?} is not an IP address")),
            },
        }
    }
}

impl fmt::Display for QuotaEntity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (entity_type, name)) in self.components().into_iter().enumerate() {
            f.write_str(if index == 0 { "" } else { ", " })?;
            match name {
                Some(name) => write!(f, "{entity_type} {name:?}")?,
                None => write!(f, "default {entity_type}")?,
            }
        }
        Ok(())
    }
}
