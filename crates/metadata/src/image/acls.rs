//! The part of the metadata image that holds the ACLs.

use imbl::OrdSet;
use tidelog_types::acl::Acl;

use crate::record::MetadataRecord;

/// All ACLs of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AclsImage {
    acls: OrdSet<Acl>,
}

impl AclsImage {
    pub(super) fn replay(&mut self, acl: &Acl, is_present: bool) {
        match is_present {
            true => self.acls.insert(acl.clone()),
            false => self.acls.remove(acl),
        };
    }

    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        let record = |acl: &Acl| MetadataRecord::Acl { acl: acl.clone(), is_present: true };
        records.extend(self.acls.iter().map(record));
    }
}
