//! Access control entries, with the codes and names of Kafka's protocol.

use std::fmt;

use crate::Principal;

/// The name of the only cluster resource.
pub const CLUSTER_NAME: &str = "kafka-cluster";
/// The resource name or host that matches every other.
pub const WILDCARD: &str = "*";

/// Defines an enum whose variants have a wire code and a name. The values that only filters use
/// (`ANY`, `MATCH`) and `UNKNOWN` are not variants.
macro_rules! wire_enum {
    ($(#[$meta:meta])* $name:ident { $($variant:ident = $code:literal,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $name {
            $(#[doc = concat!("Code ", $code, ".")] $variant = $code,)*
        }

        impl $name {
            /// Every variant, in the order of the codes.
            pub const ALL: &[$name] = &[$($name::$variant,)*];

            /// Returns the variant with this wire code.
            #[must_use]
            pub fn from_code(code: i8) -> Option<$name> {
                Self::ALL.iter().copied().find(|variant| variant.code() == code)
            }

            /// Returns the wire code.
            #[must_use]
            pub fn code(self) -> i8 {
                self as i8
            }

            /// Returns the name, as `kafka-acls` takes it.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $($name::$variant => stringify!($variant),)* }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.name())
            }
        }
    };
}

wire_enum! {
    /// The kind of resource that an ACL protects.
    ResourceType {
        Topic = 2,
        Group = 3,
        Cluster = 4,
        TransactionalId = 5,
        DelegationToken = 6,
        User = 7,
    }
}

wire_enum! {
    /// How an ACL's resource name is compared with a resource's.
    PatternType {
        Literal = 3,
        Prefixed = 4,
    }
}

wire_enum! {
    /// What a principal does with a resource. `All` appears only in ACLs.
    AclOperation {
        All = 2,
        Read = 3,
        Write = 4,
        Create = 5,
        Delete = 6,
        Alter = 7,
        Describe = 8,
        ClusterAction = 9,
        DescribeConfigs = 10,
        AlterConfigs = 11,
        IdempotentWrite = 12,
        CreateTokens = 13,
        DescribeTokens = 14,
    }
}

wire_enum! {
    /// Whether an ACL allows or denies its operation.
    AclPermission {
        Deny = 2,
        Allow = 3,
    }
}

/// One ACL. It has no id: two ACLs with equal fields are the same.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Acl {
    /// The kind of resource.
    pub resource_type: ResourceType,
    /// How `resource_name` is compared.
    pub pattern_type: PatternType,
    /// A name, a prefix, or the literal [`WILDCARD`].
    pub resource_name: String,
    /// The principal, or `User:*` for all.
    pub principal: Principal,
    /// The client's IP address as Java prints it, or [`WILDCARD`].
    pub host: String,
    /// The operation.
    pub operation: AclOperation,
    /// Whether the operation is allowed or denied.
    pub permission: AclPermission,
}

/// A resource that a request uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Resource<'a> {
    /// The kind of resource.
    pub resource_type: ResourceType,
    /// The resource's name.
    pub name: &'a str,
}

impl<'a> Resource<'a> {
    /// The cluster.
    pub const CLUSTER: Resource<'static> =
        Resource { resource_type: ResourceType::Cluster, name: CLUSTER_NAME };

    /// Returns the topic with this name.
    #[must_use]
    pub fn topic(name: &'a str) -> Resource<'a> {
        Resource { resource_type: ResourceType::Topic, name }
    }

    /// Returns the group with this id.
    #[must_use]
    pub fn group(name: &'a str) -> Resource<'a> {
        Resource { resource_type: ResourceType::Group, name }
    }

    /// Returns this transactional id.
    #[must_use]
    pub fn transactional_id(name: &'a str) -> Resource<'a> {
        Resource { resource_type: ResourceType::TransactionalId, name }
    }
}
