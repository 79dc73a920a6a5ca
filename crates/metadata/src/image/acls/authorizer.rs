//! Decides requests by the rules of Kafka's `StandardAuthorizer`. The ACLs of a client's groups
//! count as its own.

use std::{cell::OnceCell, collections::BTreeSet, iter, net::IpAddr, sync::Arc};

use tidelog_types::{
    Groups, Principal,
    acl::{
        Acl, AclHost, AclOperation, AclPermission, Network, PatternType, Resource, ResourceType,
        Rule, WILDCARD, WILDCARD_PRINCIPAL,
    },
    principal::GROUP,
};

use super::AclsImage;

/// The name with which Kafka's `authorizeByResourceType` first tries an ordinary decision.
const PROBED_NAME: &str = "hardcode";

/// The node settings that decisions depend on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AuthorizerConfig {
    /// The principals to which no ACL applies. `super.users`
    pub super_users: BTreeSet<Principal>,
    /// Whether a resource without ACLs is open to all. `allow.everyone.if.no.acl.found`
    pub allows_if_no_acl_found: bool,
}

/// The principal, its groups and the host that a request comes from.
#[derive(Debug, Clone)]
pub struct Requester<'a> {
    principal: &'a Principal,
    /// The principal whose ACLs are the requester's own.
    own: &'a str,
    groups: &'a [Principal],
    has_unknown_groups: bool,
    address: IpAddr,
    /// Formatting the address takes longer than a decision, and few ACLs name a host.
    host: OnceCell<AclHost>,
}

impl<'a> Requester<'a> {
    /// Returns the requester that connects from `address`.
    #[must_use]
    pub fn new(principal: &'a Principal, groups: &'a Groups, address: IpAddr) -> Requester<'a> {
        let has_unknown_groups = groups.is_unknown();
        let groups = groups.principals();
        let host = OnceCell::new();
        Requester { principal, own: principal.as_str(), groups, has_unknown_groups, address, host }
    }

    /// Returns the ACLs for this requester among those of one resource pattern, which are sorted by
    /// principal and host. Only networks need a scan of the principal's ACLs.
    fn select<'b>(
        &self,
        acls: &'b [Arc<Acl>],
        has_networks: bool,
    ) -> impl Iterator<Item = &'b Acl> {
        let principals = [self.own, WILDCARD_PRINCIPAL].into_iter();
        let by_principal =
            principals.map(|principal| equal_range(acls, principal, |acl| acl.principal.as_str()));
        let by_principal = by_principal.chain(of_groups(acls, self.groups));
        let certain = by_principal.filter(|acls| !acls.is_empty()).flat_map(move |acls| {
            // Every address sorts after the wildcard.
            let names_hosts = acls.last().is_some_and(|acl| acl.host != WILDCARD);
            let hosts = names_hosts.then(|| self.host()).into_iter().chain([WILDCARD]);
            let networks = if has_networks { acls } else { &[] };
            let exact = hosts.flat_map(|host| equal_range(acls, host, |acl| &acl.host));
            exact.chain(networks.iter().filter(|acl| self.is_in(&acl.host)))
        });
        let possible = if self.has_unknown_groups { of_all_groups(acls) } else { &[] };
        let denials = possible.iter().filter(|acl| acl.permission == AclPermission::Deny);
        certain.chain(denials.filter(|acl| self.is_at(&acl.host))).map(AsRef::as_ref)
    }

    fn is_at(&self, host: &str) -> bool {
        host == WILDCARD || host == self.host() || self.is_in(host)
    }

    fn host(&self) -> &str {
        self.host.get_or_init(|| AclHost::new(self.address)).as_str()
    }

    fn is_in(&self, network: &str) -> bool {
        Network::parse(network).is_some_and(|network| network.contains(self.address))
    }
}

impl AclsImage {
    /// Decides whether `requester` may perform `operation` on `resource`. Super users may. Then any
    /// Deny wins over any Allow.
    #[must_use]
    pub fn decide(
        &self,
        config: &AuthorizerConfig,
        requester: &Requester<'_>,
        operation: AclOperation,
        resource: Resource<'_>,
    ) -> Rule<&Acl> {
        if requester.principal.is_operator() || config.super_users.contains(requester.principal) {
            return Rule::SuperUser;
        }
        let requester = &self.effective(requester);
        let (mut is_covered, mut allow) = (false, None);
        for acls in self.covering(resource) {
            is_covered = true;
            for acl in
                requester.select(acls, self.networks > 0).filter(|acl| applies_to(acl, operation))
            {
                match acl.permission {
                    AclPermission::Deny => return Rule::Acl(acl),
                    AclPermission::Allow => allow = allow.or(Some(acl)),
                }
            }
        }
        match allow {
            Some(acl) => Rule::Acl(acl),
            None if !is_covered && config.allows_if_no_acl_found => Rule::NoAclFound,
            None => Rule::DefaultDeny,
        }
    }

    /// Decides whether `requester` may perform `operation` on any resource of a type, as Kafka's
    /// `authorizeByResourceType` does: some Allow must not be cancelled by a Deny.
    #[must_use]
    pub fn decide_any(
        &self,
        config: &AuthorizerConfig,
        requester: &Requester<'_>,
        operation: AclOperation,
        resource_type: ResourceType,
    ) -> Rule<&Acl> {
        let probed = Resource { resource_type, name: PROBED_NAME };
        let rule = self.decide(config, requester, operation, probed);
        if rule.allows() {
            return rule;
        }
        let requester = &self.effective(requester);
        let is = |acl: &Acl, permission| acl.permission == permission && names(acl, operation);
        let find = |acls, permission| {
            requester.select(acls, self.networks > 0).find(|acl| is(acl, permission))
        };
        let literal = self.index(resource_type, PatternType::Literal);
        let on_wildcard = |permission| find(literal.get(WILDCARD), permission);
        if let Some(acl) = on_wildcard(AclPermission::Deny).or(on_wildcard(AclPermission::Allow)) {
            return Rule::Acl(acl);
        }
        let principals = [requester.own, WILDCARD_PRINCIPAL].into_iter();
        let principals = principals.chain(requester.groups.iter().map(Principal::as_str));
        let allows = principals.flat_map(|it| self.of_principal(it)).filter(|acl| {
            acl.resource_type == resource_type
                && is(acl, AclPermission::Allow)
                && requester.is_at(&acl.host)
        });
        let mut refusal = Rule::DefaultDeny;
        for allow in allows {
            let name = &allow.resource_name;
            let exact = (allow.pattern_type == PatternType::Literal).then(|| literal.get(name));
            let prefixes = self.index(resource_type, PatternType::Prefixed).prefixes_of(name);
            match prefixes.chain(exact).find_map(|acls| find(acls, AclPermission::Deny)) {
                Some(deny) => refusal = Rule::Acl(deny),
                None => return Rule::Acl(allow),
            }
        }
        refusal
    }

    /// Removes the requester's groups until all nodes apply them, so that all decide alike.
    fn effective<'a>(&self, requester: &Requester<'a>) -> Requester<'a> {
        if self.applies_groups {
            return requester.clone();
        }
        // `tidelog acl why` may ask about a group itself.
        let own = if requester.principal.is_group() { WILDCARD_PRINCIPAL } else { requester.own };
        Requester { own, groups: &[], has_unknown_groups: false, ..requester.clone() }
    }

    /// Returns the ACLs of each pattern that matches `resource`, the most specific first.
    fn covering(&self, resource: Resource<'_>) -> impl Iterator<Item = &[Arc<Acl>]> {
        let Resource { resource_type, name } = resource;
        let literal = self.index(resource_type, PatternType::Literal);
        let prefixes = self.index(resource_type, PatternType::Prefixed).prefixes_of(name);
        // For a name such as `*a`, Kafka takes the wildcard for a literal name that is too short.
        let wildcard = (!name.starts_with(WILDCARD)).then(|| literal.get(WILDCARD));
        let all = [literal.get(name)].into_iter().chain(prefixes).chain(wildcard);
        all.filter(|acls| !acls.is_empty())
    }
}

/// Returns whether an ACL's operation is `operation` or implies it. Only an Allow implies others.
fn applies_to(acl: &Acl, operation: AclOperation) -> bool {
    use AclOperation::{Alter, AlterConfigs, Delete, Describe, DescribeConfigs, Read, Write};
    let is_implied = matches!(
        (acl.operation, operation),
        (Read | Write | Delete | Alter, Describe) | (AlterConfigs, DescribeConfigs)
    );
    names(acl, operation) || (is_implied && acl.permission == AclPermission::Allow)
}

fn names(acl: &Acl, operation: AclOperation) -> bool {
    acl.operation == operation || acl.operation == AclOperation::All
}

/// Returns the ACLs of each group. Both lists are sorted by principal, and each step skips ahead in
/// both, so the shorter list bounds the number of steps.
fn of_groups<'a>(
    mut acls: &'a [Arc<Acl>],
    mut groups: &[Principal],
) -> impl Iterator<Item = &'a [Arc<Acl>]> {
    iter::from_fn(move || {
        let next = &acls.first()?.principal;
        let (group, later) = groups[groups.partition_point(|it| it < next)..].split_first()?;
        let from = &acls[acls.partition_point(|acl| acl.principal < *group)..];
        let (own, rest) = from.split_at(from.partition_point(|acl| acl.principal == *group));
        acls = rest;
        groups = later;
        Some(own)
    })
}

fn of_all_groups(acls: &[Arc<Acl>]) -> &[Arc<Acl>] {
    let from = &acls[acls.partition_point(|acl| acl.principal.as_str() < GROUP)..];
    &from[..from.partition_point(|acl| acl.principal.is_group())]
}

/// Returns the ACLs whose `field` equals `value`. They must be sorted by that field.
fn equal_range<'a>(
    acls: &'a [Arc<Acl>],
    value: &str,
    field: impl Fn(&Acl) -> &str,
) -> &'a [Arc<Acl>] {
    let from = &acls[acls.partition_point(|acl| field(acl) < value)..];
    &from[..from.partition_point(|acl| field(acl) == value)]
}
