//! Conversion of ACL, credential and quota records to and from protobuf messages.

use bytes::Bytes;
use tidelog_types::{
    Principal,
    acl::{Acl, AclOperation, AclPermission, PatternType, ResourceType},
    client_quota::{QuotaEntity, QuotaKind, QuotaValue},
    scram_credential::{SaltSecret, ScramCredential, ScramMechanism},
};

use super::{MetadataRecord, codec::reject_unknown_fields, decode::invalid, proto};
use crate::error::DecodeError;

pub(super) fn acl_to_proto(acl: &Acl, is_present: bool) -> proto::Acl {
    let mut m = proto::Acl::new();
    m.set_resource_type(acl.resource_type.code().into());
    m.set_pattern_type(acl.pattern_type.code().into());
    m.set_resource_name(acl.resource_name.clone());
    m.set_principal(acl.principal.to_string());
    m.set_host(acl.host.clone());
    m.set_operation(acl.operation.code().into());
    m.set_permission(acl.permission.code().into());
    m.set_is_present(is_present);
    m
}

pub(super) fn acl_from_proto(mut m: proto::Acl) -> Result<MetadataRecord, DecodeError> {
    const ACL: &str = "Acl";
    reject_unknown_fields(ACL, &m)?;
    let principal = m.get_principal();
    let acl = Acl {
        resource_type: code(ACL, "resource_type", m.get_resource_type(), ResourceType::from_code)?,
        pattern_type: code(ACL, "pattern_type", m.get_pattern_type(), PatternType::from_code)?,
        principal: Principal::parse(principal)
            .ok_or_else(|| invalid(ACL, "principal", principal))?,
        operation: code(ACL, "operation", m.get_operation(), AclOperation::from_code)?,
        permission: code(ACL, "permission", m.get_permission(), AclPermission::from_code)?,
        resource_name: m.take_resource_name(),
        host: m.take_host(),
    };
    Ok(MetadataRecord::Acl { acl, is_present: m.get_is_present() })
}

pub(super) fn credential_to_proto(
    user: &str,
    mechanism: ScramMechanism,
    credential: Option<&ScramCredential>,
) -> proto::ScramCredential {
    let mut m = proto::ScramCredential::new();
    m.set_user(user.to_owned());
    m.set_mechanism(mechanism.code().into());
    if let Some(credential) = credential {
        let keys = m.mut_keys();
        keys.set_salt(Bytes::copy_from_slice(&credential.salt));
        keys.set_stored_key(Bytes::copy_from_slice(&credential.stored_key));
        keys.set_server_key(Bytes::copy_from_slice(&credential.server_key));
        keys.set_iterations(credential.iterations);
    }
    m
}

pub(super) fn credential_from_proto(
    mut m: proto::ScramCredential,
) -> Result<MetadataRecord, DecodeError> {
    const CREDENTIAL: &str = "ScramCredential";
    reject_unknown_fields(CREDENTIAL, &m)?;
    let mechanism = code(CREDENTIAL, "mechanism", m.get_mechanism(), ScramMechanism::from_code)?;
    let keys = m.get_keys();
    reject_unknown_fields("ScramKeys", keys)?;
    let credential = m.has_keys().then(|| ScramCredential {
        salt: keys.get_salt().to_vec(),
        stored_key: keys.get_stored_key().to_vec(),
        server_key: keys.get_server_key().to_vec(),
        iterations: keys.get_iterations(),
    });
    Ok(MetadataRecord::ScramCredential { user: m.take_user(), mechanism, credential })
}

pub(super) fn salt_secret_from_proto(m: &proto::SaltSecret) -> Result<MetadataRecord, DecodeError> {
    reject_unknown_fields("SaltSecret", m)?;
    let bytes = m.get_secret();
    let wrong_length = |_| invalid("SaltSecret", "secret", format_args!("{} bytes", bytes.len()));
    Ok(MetadataRecord::SaltSecret(SaltSecret(bytes.try_into().map_err(wrong_length)?)))
}

pub(super) fn quota_to_proto(
    entity: &QuotaEntity,
    kind: QuotaKind,
    value: Option<QuotaValue>,
) -> proto::ClientQuota {
    let mut m = proto::ClientQuota::new();
    for (entity_type, name) in entity.components() {
        let component = m.mut_entity().push_default();
        component.set_entity_type(entity_type.to_owned());
        if let Some(name) = name {
            component.set_name(name);
        }
    }
    m.set_key(kind.key().to_owned());
    if let Some(value) = value {
        m.set_value(value.get());
    }
    m
}

pub(super) fn quota_from_proto(m: &proto::ClientQuota) -> Result<MetadataRecord, DecodeError> {
    const QUOTA: &str = "ClientQuota";
    reject_unknown_fields(QUOTA, m)?;
    m.get_entity().iter().try_for_each(|part| reject_unknown_fields("QuotaComponent", part))?;
    let components = m.get_entity().iter();
    let entity = QuotaEntity::from_components(
        components.map(|part| (part.get_entity_type(), part.has_name().then(|| part.get_name()))),
    )
    .map_err(|reason| invalid(QUOTA, "entity", reason))?;
    let (key, value) = (m.get_key(), m.get_value());
    let kind = QuotaKind::from_key(key).ok_or_else(|| invalid(QUOTA, "key", key))?;
    let checked = || QuotaValue::new(value).ok_or_else(|| invalid(QUOTA, "value", value));
    Ok(MetadataRecord::ClientQuota {
        entity,
        kind,
        value: m.has_value().then(checked).transpose()?,
    })
}

/// Converts a field that holds one of Kafka's one-byte codes.
fn code<T>(
    message: &'static str,
    field: &'static str,
    value: i32,
    from_code: fn(i8) -> Option<T>,
) -> Result<T, DecodeError> {
    i8::try_from(value).ok().and_then(from_code).ok_or_else(|| invalid(message, field, value))
}
