//! The part of the metadata image that holds the ACLs, indexed so that a decision allocates nothing
//! and takes logarithmic time.

mod authorizer;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    iter,
    ops::Bound::{Included, Unbounded},
    sync::Arc,
};

pub use authorizer::{AuthorizerConfig, Requester};
use tidelog_types::{
    acl::{Acl, PatternType, ResourceType},
    acl_filter::{AclFilter, PatternFilter},
};

use crate::record::MetadataRecord;

/// All ACLs of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AclsImage {
    /// For each resource type, the literal ACLs by resource name.
    literal: [AclIndex; ResourceType::ALL.len()],
    /// For each resource type, the prefixed ACLs by prefix.
    prefixed: [AclIndex; ResourceType::ALL.len()],
    by_principal: AclIndex,
    count: usize,
}

/// Sorted, non-empty lists of ACLs, by key.
///
/// An image that changes an index copies its keys once. A persistent map would avoid that, but its
/// range queries allocate.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct AclIndex(Arc<BTreeMap<Arc<[u8]>, SharedAcls>>);

type SharedAcls = Arc<Vec<Arc<Acl>>>;

impl AclsImage {
    /// Returns the number of ACLs.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns whether this ACL exists.
    #[must_use]
    pub fn contains(&self, acl: &Acl) -> bool {
        search(self.by_principal.get(acl.principal.as_str()), acl).is_ok()
    }

    /// Returns all ACLs, ordered by principal.
    pub fn iter(&self) -> impl Iterator<Item = &Acl> {
        self.by_principal.0.values().flat_map(|acls| acls.iter()).map(AsRef::as_ref)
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
        let by_principal = filter.principal.as_ref().map(|it| self.by_principal.get(it));
        match by_name.into_iter().chain(by_principal).min_by_key(|acls| acls.len()) {
            Some(acls) => Box::new(acls.iter().map(AsRef::as_ref)),
            None => Box::new(self.iter()),
        }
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
        if is_present {
            let shared = Arc::new(acl.clone());
            by_name.insert(&acl.resource_name, Arc::clone(&shared));
            self.by_principal.insert(acl.principal.as_str(), shared);
            self.count += 1;
        } else {
            by_name.remove(&acl.resource_name, acl);
            self.by_principal.remove(acl.principal.as_str(), acl);
            self.count -= 1;
        }
    }

    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        let record = |acl: &Acl| MetadataRecord::Acl { acl: acl.clone(), is_present: true };
        records.extend(self.iter().map(record));
    }
}

impl AclIndex {
    fn get(&self, key: &str) -> &[Arc<Acl>] {
        self.0.get(key.as_bytes()).map_or(&[], |acls| acls)
    }

    /// Returns the lists whose keys are prefixes of `name`, longest first.
    fn prefixes_of<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [Arc<Acl>]> {
        // Every prefix that hasn't been returned yet is a prefix of `rest`.
        let mut rest = Some(name.as_bytes());
        iter::from_fn(move || {
            loop {
                let bound = rest?;
                let mut up_to = self.0.range::<[u8], _>((Unbounded, Included(bound)));
                let (key, acls) = up_to.next_back()?;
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

    fn insert(&mut self, key: &str, acl: Arc<Acl>) {
        let acls = Arc::make_mut(&mut self.0).entry(key.as_bytes().into()).or_default();
        let position = search(acls, &acl).expect_err("an ACL must be in every ACL index");
        Arc::make_mut(acls).insert(position, acl);
    }

    fn remove(&mut self, key: &str, acl: &Acl) {
        let lists = Arc::make_mut(&mut self.0);
        let acls = lists.get_mut(key.as_bytes()).expect("an ACL's key must be in the ACL index");
        let position = search(acls, acl).expect("an ACL must be in every ACL index");
        Arc::make_mut(acls).remove(position);
        if acls.is_empty() {
            lists.remove(key.as_bytes());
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
