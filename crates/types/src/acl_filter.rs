//! The filters with which DescribeAcls and DeleteAcls select ACLs.

use crate::acl::{Acl, AclOperation, AclPermission, PatternType, ResourceType, WILDCARD};

/// Selects ACLs. `None` matches every value; a wildcard matches only a wildcard.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AclFilter {
    /// The kind of resource.
    pub resource_type: Option<ResourceType>,
    /// The resource name.
    pub resource_name: Option<String>,
    /// How `resource_name` is compared.
    pub pattern: PatternFilter,
    /// The principal.
    pub principal: Option<String>,
    /// The host.
    pub host: Option<String>,
    /// The operation.
    pub operation: Option<AclOperation>,
    /// The permission.
    pub permission: Option<AclPermission>,
}

/// How a filter compares its resource name with an ACL's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PatternFilter {
    /// The names are equal.
    #[default]
    Any,
    /// The ACL covers the resource of this name: literally, by a prefix or by the wildcard.
    Match,
    /// The names are equal, and the ACL has this pattern type.
    Only(PatternType),
}

impl AclFilter {
    /// Returns the filter that selects only `acl`.
    #[must_use]
    pub fn only(acl: &Acl) -> AclFilter {
        AclFilter {
            resource_type: Some(acl.resource_type),
            resource_name: Some(acl.resource_name.clone()),
            pattern: PatternFilter::Only(acl.pattern_type),
            principal: Some(acl.principal.to_string()),
            host: Some(acl.host.clone()),
            operation: Some(acl.operation),
            permission: Some(acl.permission),
        }
    }

    /// Returns whether this filter selects `acl`.
    #[must_use]
    pub fn matches(&self, acl: &Acl) -> bool {
        self.resource_type.is_none_or(|it| it == acl.resource_type)
            && self.operation.is_none_or(|it| it == acl.operation)
            && self.permission.is_none_or(|it| it == acl.permission)
            && self.principal.as_ref().is_none_or(|it| it == acl.principal.as_str())
            && self.host.as_ref().is_none_or(|it| *it == acl.host)
            && self.matches_pattern(acl)
    }

    fn matches_pattern(&self, acl: &Acl) -> bool {
        let own = acl.resource_name.as_str();
        match (self.pattern, self.resource_name.as_deref(), acl.pattern_type) {
            (PatternFilter::Only(wanted), _, found) if wanted != found => false,
            (_, None, _) => true,
            (PatternFilter::Match, Some(name), PatternType::Prefixed) => name.starts_with(own),
            (PatternFilter::Match, Some(name), PatternType::Literal) => {
                own == name || own == WILDCARD
            }
            (PatternFilter::Any | PatternFilter::Only(_), Some(name), _) => own == name,
        }
    }
}
