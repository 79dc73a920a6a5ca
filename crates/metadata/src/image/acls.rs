//! The part of the metadata image that holds the ACLs, indexed so that a decision allocates nothing
//! and takes logarithmic time.

mod authorizer;
mod chunked_list;
#[cfg(test)]
pub(crate) mod tests;

use std::{iter, sync::Arc};

pub use authorizer::{AuthorizerConfig, Requester};
use tidelog_types::{
    Principal,
    acl::{Acl, PatternType, ResourceType},
    acl_filter::{AclFilter, PatternFilter},
    principal::GROUP,
};

use self::chunked_list::ChunkedList;
use crate::{
    record::MetadataRecord,
    upgrade::{INACTIVE_GROUP, inactive_copy},
};

/// All ACLs of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AclsImage {
    /// For each resource type, the literal ACLs by resource name.
    literal: [AclIndex; ResourceType::ALL.len()],
    /// For each resource type, the prefixed ACLs by prefix.
    prefixed: [AclIndex; ResourceType::ALL.len()],
    by_principal: ChunkedList<Arc<Acl>>,
    count: usize,
    /// The number of ACLs whose host is a network.
    networks: usize,
    /// Whether `Group:` ACLs apply. They do once the metadata is upgraded.
    pub(crate) applies_groups: bool,
}

/// Sorted, non-empty lists of ACLs, by key.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct AclIndex(ChunkedList<(Arc<[u8]>, SharedAcls)>);

type SharedAcls = Arc<Vec<Arc<Acl>>>;

impl MetadataRecord {
    /// Returns whether the record creates an ACL for a `Group:` principal.
    #[must_use]
    pub fn adds_group_acl(&self) -> bool {
        matches!(self, MetadataRecord::Acl { acl, is_present: true } if acl.principal.is_group())
    }

    /// Returns whether the record creates a group's ACL that has no effect.
    #[must_use]
    pub fn adds_inactive_group_acl(&self) -> bool {
        matches!(self, MetadataRecord::Acl { acl, is_present: true }
            if acl.principal.as_str().starts_with(INACTIVE_GROUP))
    }
}

impl AclsImage {
    /// Returns the number of ACLs.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns whether this ACL exists.
    #[must_use]
    pub fn contains(&self, acl: &Acl) -> bool {
        search(self.index(acl.resource_type, acl.pattern_type).get(&acl.resource_name), acl).is_ok()
    }

    /// Returns whether this is a group's ACL that exists with an inactive principal.
    #[must_use]
    pub fn contains_inactive(&self, acl: &Acl) -> bool {
        inactive_copy(acl).is_some_and(|inactive| self.contains(&inactive))
    }

    /// Returns whether `Group:` ACLs exist and apply.
    #[must_use]
    pub fn has_active_groups(&self) -> bool {
        self.applies_groups && self.has_principal_type(GROUP)
    }

    /// Returns whether any group's ACL has no effect.
    #[must_use]
    pub fn has_inactive_groups(&self) -> bool {
        self.has_principal_type(INACTIVE_GROUP)
            || (!self.applies_groups && self.has_principal_type(GROUP))
    }

    fn has_principal_type(&self, prefix: &str) -> bool {
        let mut from = self.by_principal.iter_from(|acl| acl.principal.as_str() < prefix);
        from.next().is_some_and(|acl| acl.principal.as_str().starts_with(prefix))
    }

    /// Returns whether any ACL names this principal.
    #[must_use]
    pub fn names(&self, principal: &Principal) -> bool {
        self.of_principal(principal.as_str()).next().is_some()
    }

    /// Returns all ACLs, ordered by principal.
    pub fn iter(&self) -> impl Iterator<Item = &Acl> {
        self.by_principal.iter().map(AsRef::as_ref)
    }

    /// Returns the ACLs that `filter` selects.
    pub fn matching(&self, filter: &AclFilter) -> impl Iterator<Item = &Acl> {
        self.candidates(filter).filter(|acl| filter.matches(acl))
    }

    /// Returns the ACLs that `filter` must be compared with: all, unless an index narrows them.
    pub(crate) fn candidates(&self, filter: &AclFilter) -> Box<dyn Iterator<Item = &Acl> + '_> {
        let by_name = match (filter.resource_type, filter.pattern, &filter.resource_name) {
            (Some(resource_type), PatternFilter::Only(pattern_type), Some(name)) => {
                Some(self.index(resource_type, pattern_type).get(name))
            }
            _ => None,
        };
        let Some(principal) = &filter.principal else {
            return match by_name {
                Some(acls) => Box::new(acls.iter().map(AsRef::as_ref)),
                None => Box::new(self.iter()),
            };
        };
        let by_principal = || self.of_principal(principal.clone());
        match by_name.filter(|acls| by_principal().nth(acls.len()).is_some()) {
            Some(fewer) => Box::new(fewer.iter().map(AsRef::as_ref)),
            None => Box::new(by_principal()),
        }
    }

    fn of_principal(&self, principal: impl AsRef<str> + Clone) -> impl Iterator<Item = &Acl> {
        let first = principal.clone();
        let from = self.by_principal.iter_from(move |acl| acl.principal.as_str() < first.as_ref());
        from.take_while(move |acl| acl.principal.as_str() == principal.as_ref()).map(AsRef::as_ref)
    }

    fn index(&self, resource_type: ResourceType, pattern_type: PatternType) -> &AclIndex {
        match pattern_type {
            PatternType::Literal => &self.literal[slot(resource_type)],
            PatternType::Prefixed => &self.prefixed[slot(resource_type)],
        }
    }

    pub(super) fn replay(&mut self, acl: &Acl, is_present: bool) {
        if self.contains(acl) == is_present {
            return;
        }
        let by_name = match acl.pattern_type {
            PatternType::Literal => &mut self.literal[slot(acl.resource_type)],
            PatternType::Prefixed => &mut self.prefixed[slot(acl.resource_type)],
        };
        let is_before = |other: &Arc<Acl>| (&other.principal, &**other) <= (&acl.principal, acl);
        if is_present {
            let shared = Arc::new(acl.clone());
            self.by_principal.insert(is_before, Arc::clone(&shared));
            by_name.update(&acl.resource_name, |acls| {
                acls.insert(search(acls, acl).expect_err("a new ACL must be in no index"), shared);
            });
            self.count += 1;
            self.networks += usize::from(acl.host.contains('/'));
        } else {
            by_name.update(&acl.resource_name, |acls| {
                acls.remove(search(acls, acl).expect("an ACL must be in every ACL index"));
            });
            let removed = self.by_principal.remove_last(is_before);
            assert_eq!(*removed, *acl, "an ACL must be in every ACL index");
            self.count -= 1;
            self.networks -= usize::from(acl.host.contains('/'));
        }
    }

    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        let record = |acl: &Acl| MetadataRecord::Acl { acl: acl.clone(), is_present: true };
        records.extend(self.iter().map(record));
    }
}

impl AclIndex {
    fn get(&self, key: &str) -> &[Arc<Acl>] {
        let last = self.0.last(|(other, _)| **other <= *key.as_bytes());
        last.filter(|(other, _)| **other == *key.as_bytes()).map_or(&[], |(_, acls)| acls)
    }

    /// Returns the lists whose keys are prefixes of `name`, longest first.
    fn prefixes_of<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [Arc<Acl>]> {
        // Every prefix that hasn't been returned yet is a prefix of `rest`.
        let mut rest = Some(name.as_bytes());
        iter::from_fn(move || {
            loop {
                let bound = rest?;
                let (key, acls) = self.0.last(|(key, _)| **key <= *bound)?;
                let common = iter::zip(key.iter(), bound).take_while(|(a, b)| a == b).count();
                if common == key.len() {
                    rest = bound[..common].split_last().map(|(_, shorter)| shorter);
                    return Some(acls.as_slice());
                }
                assert!(
                    common < bound.len(),
                    "the search for prefixed ACLs is stuck at prefix length {common}"
                );
                rest = Some(&bound[..common]);
            }
        })
    }

    /// Changes the list of a key.
    fn update(&mut self, key: &str, change: impl FnOnce(&mut Vec<Arc<Acl>>)) {
        let is_before = |(other, _): &(Arc<[u8]>, SharedAcls)| **other <= *key.as_bytes();
        let (key, mut acls) = match self.get(key) {
            [] => (key.as_bytes().into(), SharedAcls::default()),
            _ => self.0.remove_last(is_before),
        };
        change(Arc::make_mut(&mut acls));
        if !acls.is_empty() {
            self.0.insert(is_before, (key, acls));
        }
    }
}

fn search(acls: &[Arc<Acl>], acl: &Acl) -> Result<usize, usize> {
    acls.binary_search_by(|other| other.as_ref().cmp(acl))
}

fn slot(resource_type: ResourceType) -> usize {
    ResourceType::ALL
        .iter()
        .position(|other| *other == resource_type)
        .expect("the ACL resource type must be known")
}
