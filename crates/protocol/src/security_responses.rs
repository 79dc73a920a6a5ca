//! Encodes the responses that list ACLs, client quotas and SCRAM credentials, from borrowed values.
//!
//! The kafka-protocol crate's structs would take several allocations for each item. A response
//! with a top-level error is small, and is left to that crate.

use tidelog_types::{
    acl::Acl,
    client_quota::{QuotaEntity, QuotaKind, QuotaValue},
    scram_credential::{Iterations, ScramMechanism},
};

use crate::{
    encoded_response::{Outgoing, begin_frame},
    header::RequestHeader,
    primitive_types::Writer as _,
};

/// One user's entry in a DescribeUserScramCredentials response.
#[derive(Debug, Clone)]
pub struct ScramUser<'a> {
    /// The user's name.
    pub name: &'a str,
    /// The error code, or 0.
    pub error_code: i16,
    /// The text of the error.
    pub error_message: Option<&'static str>,
    /// The iterations of the user's credentials.
    pub iterations: Iterations,
}

/// Encodes a DescribeAcls response, which groups the ACLs by resource pattern.
pub fn describe_acls<'a>(request: &RequestHeader, acls: impl Iterator<Item = &'a Acl>) -> Outgoing {
    let mut acls: Vec<&Acl> = acls.collect();
    acls.sort_unstable();
    let pattern = |acl: &'a Acl| (acl.resource_type, acl.pattern_type, &acl.resource_name);
    let resources = Vec::from_iter(acls.chunk_by(|a, b| pattern(a) == pattern(b)));
    encode_list(request, resources, |frame, flexible, acls| {
        frame.raw(&acls[0].resource_type.code().to_be_bytes());
        frame.put_string(flexible, Some(&acls[0].resource_name));
        frame.raw(&acls[0].pattern_type.code().to_be_bytes());
        frame.put_count(flexible, Some(acls.len()));
        for acl in acls {
            frame.put_string(flexible, Some(acl.principal.as_str()));
            frame.put_string(flexible, Some(&acl.host));
            frame.raw(&acl.operation.code().to_be_bytes());
            frame.raw(&acl.permission.code().to_be_bytes());
            frame.put_no_tagged_fields(flexible);
        }
    })
}

/// Encodes a DescribeClientQuotas response.
pub fn describe_client_quotas<'a, Q: Iterator<Item = (QuotaKind, QuotaValue)> + Clone>(
    request: &RequestHeader,
    entities: impl Iterator<Item = (&'a QuotaEntity, Q)>,
) -> Outgoing {
    let entities: Vec<(&QuotaEntity, Q)> = entities.collect();
    encode_list(request, entities, |frame, flexible, (entity, quotas)| {
        let components = entity.borrowed_components();
        frame.put_count(flexible, Some(components.clone().count()));
        for (entity_type, name) in components {
            frame.put_string(flexible, Some(entity_type));
            frame.put_string(flexible, name.as_deref());
            frame.put_no_tagged_fields(flexible);
        }
        frame.put_count(flexible, Some(quotas.clone().count()));
        for (kind, value) in quotas {
            frame.put_string(flexible, Some(kind.key()));
            frame.raw(&value.get().to_be_bytes());
            frame.put_no_tagged_fields(flexible);
        }
    })
}

/// Encodes a DescribeUserScramCredentials response.
#[must_use]
pub fn describe_scram_users(request: &RequestHeader, users: Vec<ScramUser<'_>>) -> Outgoing {
    encode_list(request, users, |frame, flexible, user| {
        frame.put_string(flexible, Some(user.name));
        frame.put_int16(user.error_code);
        frame.put_string(flexible, user.error_message);
        frame.put_count(flexible, Some(user.iterations.iter().flatten().count()));
        for (mechanism, iterations) in ScramMechanism::ALL.into_iter().zip(user.iterations) {
            let Some(iterations) = iterations else { continue };
            frame.raw(&mechanism.code().to_be_bytes());
            frame.put_int32(iterations.cast_signed());
            frame.put_no_tagged_fields(flexible);
        }
    })
}

/// Encodes a throttle time, the absence of an error, and a list. `put_fields` gets the frame,
/// whether the version is flexible, and an item.
fn encode_list<T>(
    request: &RequestHeader,
    items: Vec<T>,
    put_fields: impl Fn(&mut Vec<u8>, bool, T),
) -> Outgoing {
    let flexible = request.api_key.is_flexible(request.api_version);
    let mut frame = begin_frame(request.api_key, request.api_version, request.correlation_id, 0);
    frame.put_int32(0); // the throttle time
    frame.put_int16(0); // the error code
    frame.put_string(flexible, None); // the error message
    frame.put_count(flexible, Some(items.len()));
    for item in items {
        put_fields(&mut frame, flexible, item);
        frame.put_no_tagged_fields(flexible);
    }
    frame.put_no_tagged_fields(flexible);
    Outgoing::from_frame(frame)
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::{
        DescribeAclsResponse, DescribeClientQuotasResponse, DescribeUserScramCredentialsResponse,
        describe_acls_response::{AclDescription, DescribeAclsResource},
        describe_client_quotas_response::{EntityData, EntryData, ValueData},
        describe_user_scram_credentials_response::{
            CredentialInfo, DescribeUserScramCredentialsResult,
        },
    };
    use tidelog_types::{
        Principal,
        acl::{AclOperation, AclPermission, PatternType, ResourceType},
    };

    use super::*;
    use crate::{ApiKey, response::encode};

    fn header(api_key: ApiKey, api_version: i16) -> RequestHeader {
        RequestHeader { api_key, api_version, correlation_id: 7, client_id: None }
    }

    #[test]
    fn acls_are_grouped_by_pattern_and_encoded_as_by_the_codec() {
        let acls = [("b", "h1"), ("a", "h1"), ("b", "h2")].map(|(name, host)| Acl {
            resource_type: ResourceType::Topic,
            pattern_type: PatternType::Prefixed,
            resource_name: name.to_owned(),
            principal: Principal::parse("User:u").unwrap(),
            host: host.to_owned(),
            operation: AclOperation::Read,
            permission: AclPermission::Deny,
        });
        let entry = |host: &'static str| {
            let entry = AclDescription::default().with_principal("User:u".into());
            entry.with_host(host.into()).with_operation(3).with_permission_type(2)
        };
        let resource = |name: &'static str, acls| {
            let resource = DescribeAclsResource::default().with_resource_type(2);
            resource.with_pattern_type(4).with_resource_name(name.into()).with_acls(acls)
        };
        let resources =
            vec![resource("a", vec![entry("h1")]), resource("b", vec![entry("h1"), entry("h2")])];
        let expected =
            DescribeAclsResponse::default().with_error_message(None).with_resources(resources);
        for version in 1..=3 {
            let header = header(ApiKey::DescribeAcls, version);
            assert_eq!(Ok(describe_acls(&header, acls.iter())), encode(&header, &expected));
        }
    }

    #[test]
    fn quotas_are_encoded_as_by_the_codec() {
        let components = [("user", Some("u")), ("client-id", None)];
        let entity = QuotaEntity::from_components(components).unwrap();
        let quotas = [(QuotaKind::Fetch, QuotaValue::new(2.5).unwrap())];
        let components = components.map(|(entity_type, name)| {
            let component = EntityData::default().with_entity_type(entity_type.into());
            component.with_entity_name(name.map(Into::into))
        });
        let value = ValueData::default().with_key("consumer_byte_rate".into()).with_value(2.5);
        let entry = EntryData::default().with_entity(components.into()).with_values(vec![value]);
        let expected = DescribeClientQuotasResponse::default()
            .with_error_message(None)
            .with_entries(Some(vec![entry]));
        for version in 0..=1 {
            let header = header(ApiKey::DescribeClientQuotas, version);
            let entities = [(&entity, quotas.into_iter())].into_iter();
            assert_eq!(Ok(describe_client_quotas(&header, entities)), encode(&header, &expected));
        }
    }

    #[test]
    fn scram_users_are_encoded_as_by_the_codec() {
        let iterations = [None, Some(4096)];
        let user = ScramUser { name: "u", error_code: 3, error_message: Some("m"), iterations };
        let info = CredentialInfo::default().with_mechanism(2).with_iterations(4096);
        let result = DescribeUserScramCredentialsResult::default()
            .with_user("u".into())
            .with_error_code(3)
            .with_error_message(Some("m".into()))
            .with_credential_infos(vec![info]);
        let expected = DescribeUserScramCredentialsResponse::default()
            .with_error_message(None)
            .with_results(vec![result]);
        let header = header(ApiKey::DescribeUserScramCredentials, 0);
        assert_eq!(Ok(describe_scram_users(&header, vec![user])), encode(&header, &expected));
    }
}
