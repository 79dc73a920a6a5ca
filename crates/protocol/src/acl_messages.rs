//! Converts ACLs and their filters from and to the messages of CreateAcls, DeleteAcls and
//! DescribeAcls, for brokers and for clients.

use kafka_protocol::{
    messages::{
        DescribeAclsRequest, create_acls_request::AclCreation,
        delete_acls_request::DeleteAclsFilter, delete_acls_response::DeleteAclsMatchingAcl,
        describe_acls_response::DescribeAclsResource,
    },
    protocol::StrBytes,
};
use tidelog_types::{
    Principal,
    acl::{Acl, AclOperation, AclPermission, PatternType, ResourceType},
    acl_filter::{AclFilter, PatternFilter},
};

/// The code with which a filter's field matches every value.
const ANY: i8 = 1;
/// The code of [`PatternFilter::Match`].
const MATCH: i8 = 2;

/// A field of an ACL or a filter has an invalid value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAclField {
    /// The code is unknown, or is valid only in a filter.
    #[error("{code} is not a valid {field}.")]
    Code {
        /// The field's name.
        field: &'static str,
        /// The field's value.
        code: i8,
    },
    /// The principal has no type.
    #[error("The principal {0:?} must have the form TYPE:NAME, such as User:alice.")]
    Principal(String),
}

type Result<T> = std::result::Result<T, InvalidAclField>;

/// Converts an item of a CreateAcls request.
///
/// # Errors
/// If a field is invalid.
pub fn from_creation(wire: &AclCreation) -> Result<Acl> {
    let invalid_principal = || InvalidAclField::Principal(wire.principal.to_string());
    Ok(Acl {
        resource_type: resource_type(wire.resource_type)?,
        pattern_type: pattern_type(wire.resource_pattern_type)?,
        resource_name: wire.resource_name.to_string(),
        principal: Principal::parse(&wire.principal).ok_or_else(invalid_principal)?,
        host: wire.host.to_string(),
        operation: operation(wire.operation)?,
        permission: permission(wire.permission_type)?,
    })
}

/// Returns the item of a CreateAcls request that creates `acl`.
#[must_use]
pub fn to_creation(acl: &Acl) -> AclCreation {
    AclCreation::default()
        .with_resource_type(acl.resource_type.code())
        .with_resource_pattern_type(acl.pattern_type.code())
        .with_resource_name(text(&acl.resource_name))
        .with_principal(text(acl.principal.as_str()))
        .with_host(text(&acl.host))
        .with_operation(acl.operation.code())
        .with_permission_type(acl.permission.code())
}

/// Converts an item of a DeleteAcls request.
///
/// # Errors
/// If a field is invalid.
pub fn from_delete_filter(wire: &DeleteAclsFilter) -> Result<AclFilter> {
    let specific = |code| Some(code).filter(|code| *code != ANY);
    Ok(AclFilter {
        resource_type: specific(wire.resource_type_filter).map(resource_type).transpose()?,
        resource_name: wire.resource_name_filter.as_ref().map(StrBytes::to_string),
        pattern: match wire.pattern_type_filter {
            ANY => PatternFilter::Any,
            MATCH => PatternFilter::Match,
            code => PatternFilter::Only(pattern_type(code)?),
        },
        principal: wire.principal_filter.as_ref().map(StrBytes::to_string),
        host: wire.host_filter.as_ref().map(StrBytes::to_string),
        operation: specific(wire.operation).map(operation).transpose()?,
        permission: specific(wire.permission_type).map(permission).transpose()?,
    })
}

/// Returns the item of a DeleteAcls request that deletes what `filter` selects.
#[must_use]
pub fn to_delete_filter(filter: &AclFilter) -> DeleteAclsFilter {
    DeleteAclsFilter::default()
        .with_resource_type_filter(filter.resource_type.map_or(ANY, ResourceType::code))
        .with_resource_name_filter(filter.resource_name.as_deref().map(text))
        .with_pattern_type_filter(match filter.pattern {
            PatternFilter::Any => ANY,
            PatternFilter::Match => MATCH,
            PatternFilter::Only(pattern_type) => pattern_type.code(),
        })
        .with_principal_filter(filter.principal.as_deref().map(text))
        .with_host_filter(filter.host.as_deref().map(text))
        .with_operation(filter.operation.map_or(ANY, AclOperation::code))
        .with_permission_type(filter.permission.map_or(ANY, AclPermission::code))
}

/// Converts a deleted ACL of a DeleteAcls response.
///
/// # Errors
/// If a field is invalid.
pub fn from_matching_acl(wire: &DeleteAclsMatchingAcl) -> Result<Acl> {
    let creation = AclCreation::default()
        .with_resource_type(wire.resource_type)
        .with_resource_pattern_type(wire.pattern_type)
        .with_resource_name(wire.resource_name.clone())
        .with_principal(wire.principal.clone())
        .with_host(wire.host.clone())
        .with_operation(wire.operation)
        .with_permission_type(wire.permission_type);
    from_creation(&creation)
}

/// Returns the item of a DeleteAcls response that reports `acl` as deleted.
#[must_use]
pub fn to_matching_acl(acl: &Acl) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl::default()
        .with_error_message(None)
        .with_resource_type(acl.resource_type.code())
        .with_pattern_type(acl.pattern_type.code())
        .with_resource_name(text(&acl.resource_name))
        .with_principal(text(acl.principal.as_str()))
        .with_host(text(&acl.host))
        .with_operation(acl.operation.code())
        .with_permission_type(acl.permission.code())
}

/// Returns the filter of a DescribeAcls request.
///
/// # Errors
/// If a field is invalid.
pub fn from_describe_request(wire: &DescribeAclsRequest) -> Result<AclFilter> {
    let filter = DeleteAclsFilter::default()
        .with_resource_type_filter(wire.resource_type_filter)
        .with_resource_name_filter(wire.resource_name_filter.clone())
        .with_pattern_type_filter(wire.pattern_type_filter)
        .with_principal_filter(wire.principal_filter.clone())
        .with_host_filter(wire.host_filter.clone())
        .with_operation(wire.operation)
        .with_permission_type(wire.permission_type);
    from_delete_filter(&filter)
}

/// Returns the DescribeAcls request that lists what `filter` selects.
#[must_use]
pub fn to_describe_request(filter: &AclFilter) -> DescribeAclsRequest {
    let wire = to_delete_filter(filter);
    DescribeAclsRequest::default()
        .with_resource_type_filter(wire.resource_type_filter)
        .with_resource_name_filter(wire.resource_name_filter)
        .with_pattern_type_filter(wire.pattern_type_filter)
        .with_principal_filter(wire.principal_filter)
        .with_host_filter(wire.host_filter)
        .with_operation(wire.operation)
        .with_permission_type(wire.permission_type)
}

/// Converts the ACLs of a DescribeAcls response.
///
/// # Errors
/// If a field is invalid.
pub fn from_resources(resources: &[DescribeAclsResource]) -> Result<Vec<Acl>> {
    let creations = resources.iter().flat_map(|resource| {
        resource.acls.iter().map(|entry| {
            AclCreation::default()
                .with_resource_type(resource.resource_type)
                .with_resource_pattern_type(resource.pattern_type)
                .with_resource_name(resource.resource_name.clone())
                .with_principal(entry.principal.clone())
                .with_host(entry.host.clone())
                .with_operation(entry.operation)
                .with_permission_type(entry.permission_type)
        })
    });
    creations.map(|creation| from_creation(&creation)).collect()
}

fn resource_type(code: i8) -> Result<ResourceType> {
    ResourceType::from_code(code).ok_or(InvalidAclField::Code { field: "resource type", code })
}

fn pattern_type(code: i8) -> Result<PatternType> {
    PatternType::from_code(code).ok_or(InvalidAclField::Code { field: "pattern type", code })
}

fn operation(code: i8) -> Result<AclOperation> {
    AclOperation::from_code(code).ok_or(InvalidAclField::Code { field: "operation", code })
}

fn permission(code: i8) -> Result<AclPermission> {
    AclPermission::from_code(code).ok_or(InvalidAclField::Code { field: "permission type", code })
}

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}
