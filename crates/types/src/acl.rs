//! Access control entries, with the codes and names of Kafka's protocol.

use std::{borrow::Borrow, fmt, io::Write as _, net::IpAddr};

use crate::Principal;

/// The name of the only cluster resource.
pub const CLUSTER_NAME: &str = "kafka-cluster";
/// The resource name or host that matches every other.
pub const WILDCARD: &str = "*";
/// The principal that matches every other.
pub const WILDCARD_PRINCIPAL: &str = "User:*";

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

impl ResourceType {
    /// Returns the operations that apply to resources of this type.
    #[must_use]
    pub fn operations(self) -> &'static [AclOperation] {
        use AclOperation::{
            Alter, AlterConfigs, ClusterAction, Create, CreateTokens, Delete, Describe,
            DescribeConfigs, DescribeTokens, IdempotentWrite, Read, TwoPhaseCommit, Write,
        };
        match self {
            ResourceType::Topic => {
                &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs]
            }
            ResourceType::Group => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            ResourceType::Cluster => &[
                Create,
                Alter,
                Describe,
                ClusterAction,
                DescribeConfigs,
                AlterConfigs,
                IdempotentWrite,
            ],
            ResourceType::TransactionalId => &[Write, Describe, TwoPhaseCommit],
            ResourceType::DelegationToken => &[Describe],
            ResourceType::User => &[CreateTokens, DescribeTokens],
        }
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
        TwoPhaseCommit = 15,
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
    /// The client's IP address as Java prints it, a [`Network`], or [`WILDCARD`].
    pub host: String,
    /// The operation.
    pub operation: AclOperation,
    /// Whether the operation is allowed or denied.
    pub permission: AclPermission,
}

impl fmt::Display for Acl {
    /// Writes the names unescaped.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Acl { resource_type, resource_name, principal, host, operation, permission, .. } = self;
        let prefix = if self.pattern_type == PatternType::Prefixed { "prefix " } else { "" };
        write!(f, "{permission} {principal} from {host} to {operation} ")?;
        write!(f, "{resource_type} {prefix}{resource_name}")
    }
}

/// The rule that decides a request. `A` is an [`Acl`] or a reference to one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule<A = Acl> {
    /// Allowed, because the principal is a super user.
    SuperUser,
    /// Allowed or denied by this ACL.
    Acl(A),
    /// Allowed by `allow.everyone.if.no.acl.found`, because no ACL covers the resource.
    NoAclFound,
    /// Denied, because no ACL allows the request.
    DefaultDeny,
}

impl<A: Borrow<Acl>> Rule<A> {
    /// Returns whether the rule allows the request.
    #[must_use]
    pub fn allows(&self) -> bool {
        match self {
            Rule::SuperUser | Rule::NoAclFound => true,
            Rule::Acl(acl) => acl.borrow().permission == AclPermission::Allow,
            Rule::DefaultDeny => false,
        }
    }
}

impl Rule<&Acl> {
    /// Returns the same rule with a copy of its ACL.
    #[must_use]
    pub fn cloned(self) -> Rule {
        match self {
            Rule::SuperUser => Rule::SuperUser,
            Rule::Acl(acl) => Rule::Acl(acl.clone()),
            Rule::NoAclFound => Rule::NoAclFound,
            Rule::DefaultDeny => Rule::DefaultDeny,
        }
    }
}

/// An IP address as Java prints it, which is the text that an ACL's host must equal. IPv6 addresses
/// have all eight groups, as in `0:0:0:0:0:0:0:1`.
#[derive(Debug, Clone, Copy)]
pub struct AclHost {
    text: [u8; AclHost::BYTES_MAX],
    length: usize,
}

impl AclHost {
    const BYTES_MAX: usize = 39;

    /// Formats an address without allocating.
    #[must_use]
    pub fn new(address: IpAddr) -> AclHost {
        let mut text = [0; AclHost::BYTES_MAX];
        let mut unused = &mut text[..];
        let written = match address.to_canonical() {
            IpAddr::V4(address) => write!(unused, "{address}"),
            IpAddr::V6(address) => {
                let [a, b, c, d, e, f, g, h] = address.segments();
                write!(unused, "{a:x}:{b:x}:{c:x}:{d:x}:{e:x}:{f:x}:{g:x}:{h:x}")
            }
        };
        written.expect("an IP address must fit its text buffer");
        let length = AclHost::BYTES_MAX - unused.len();
        AclHost { text, length }
    }

    /// Returns the text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.text[..self.length]).expect("an IP address must be ASCII")
    }
}

/// A range of IP addresses in CIDR notation, such as `10.0.0.0/8`, as an ACL's host (KIP-1276).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    prefix_bits: u32,
}

impl Network {
    /// Parses an address, a slash and a prefix length that fits the address.
    #[must_use]
    pub fn parse(text: &str) -> Option<Network> {
        let (address, prefix_bits) = text.split_once('/')?;
        let (address, prefix_bits): (IpAddr, _) =
            (address.parse().ok()?, prefix_bits.parse().ok()?);
        // A client's address is never IPv4-mapped, so such a network would match none.
        let is_valid = address == address.to_canonical()
            && prefix_bits <= if address.is_ipv4() { 32 } else { 128 };
        is_valid.then_some(Network { address, prefix_bits })
    }

    /// Returns whether the network has this address.
    #[must_use]
    pub fn contains(self, address: IpAddr) -> bool {
        let equal_bits = match (self.address, address.to_canonical()) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            _ => return false,
        };
        equal_bits >= self.prefix_bits
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_has_the_addresses_with_its_prefix() {
        for (network, address, expected) in [
            ("10.0.0.0/8", "10.255.0.1", Some(true)),
            ("10.0.0.0/8", "11.0.0.0", Some(false)),
            ("10.1.2.3/8", "::ffff:10.0.0.1", Some(true)),
            ("10.0.0.1/32", "10.0.0.0", Some(false)),
            ("0.0.0.0/0", "200.0.0.1", Some(true)),
            ("0.0.0.0/0", "::1", Some(false)),
            ("2001:db8::/33", "2001:db8:7fff::1", Some(true)),
            ("2001:db8::/33", "2001:db8:8000::1", Some(false)),
            ("10.0.0.0/33", "10.0.0.0", None),
            ("::ffff:10.0.0.0/104", "10.0.0.0", None),
            ("localhost/8", "127.0.0.1", None),
            ("10.0.0.0", "10.0.0.0", None),
        ] {
            let found = Network::parse(network).map(|it| it.contains(address.parse().unwrap()));
            assert_eq!(found, expected, "{address} in {network}");
        }
    }

    #[test]
    fn a_host_is_written_as_java_writes_it() {
        let longest = "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff";
        for (address, expected) in [
            ("10.0.0.7", "10.0.0.7"),
            ("::ffff:10.0.0.7", "10.0.0.7"),
            ("::1", "0:0:0:0:0:0:0:1"),
            ("2001:0DB8::00a0", "2001:db8:0:0:0:0:0:a0"),
            (longest, longest),
        ] {
            assert_eq!(AclHost::new(address.parse().unwrap()).as_str(), expected);
        }
    }

    #[test]
    fn the_operations_of_a_resource_type_are_kafkas() {
        for (resource_type, expected) in [
            (ResourceType::Topic, 0b1101_1111_1000),
            (ResourceType::Group, 0b1101_0100_1000),
            (ResourceType::Cluster, 0b1_1111_1010_0000),
        ] {
            let bits = resource_type.operations().iter().map(|operation| 1 << operation.code());
            assert_eq!(bits.sum::<i32>(), expected, "{resource_type}");
        }
    }
}
