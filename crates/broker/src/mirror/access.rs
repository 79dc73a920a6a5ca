//! Copies the source's ACLs and quotas. A mirror changes and deletes only what it has copied.

use tidelog_metadata::{MetadataImage, MetadataRecord, image::mirrors::AccessItem};
use tidelog_types::acl::{Acl, AclOperation, AclPermission, ResourceType, WILDCARD_PRINCIPAL};

use super::{Mirrors, PLAN_ITEMS_MAX, SourceAccess};
use crate::backup::Rejection;

impl Mirrors {
    pub(super) async fn copy_access(
        &self,
        name: &str,
        source: &SourceAccess,
    ) -> Result<(), Rejection> {
        let changes = changes(&self.parts.image.load(), name, source);
        for changes in changes.chunks(PLAN_ITEMS_MAX) {
            let (name, changes) = (name.to_owned(), changes.to_vec());
            self.commit(move |controller| controller.copy_access(&name, changes)).await?;
        }
        Ok(())
    }
}

/// Returns whether an ACL is of the kind that stops the source's producers for a move. It would
/// stop them here too.
pub(super) fn is_fence(acl: &Acl) -> bool {
    (acl.permission, acl.operation) == (AclPermission::Deny, AclOperation::Write)
        && acl.resource_type == ResourceType::Topic
        && acl.principal.as_str() == WILDCARD_PRINCIPAL
}

fn changes(image: &MetadataImage, mirror: &str, source: &SourceAccess) -> Vec<MetadataRecord> {
    let (copied, mut changes) = (image.mirrors().access_copied_by(mirror), Vec::new());
    for acl in source.acls.iter().filter(|acl| !is_fence(acl) && !image.acls().contains(acl)) {
        changes.push(MetadataRecord::Acl { acl: acl.clone(), is_present: true });
    }
    for ((entity, kind), value) in &source.quotas {
        let own = image.client_quotas().get(entity, *kind);
        let is_copied = || copied.contains(&AccessItem::Quota(entity.clone(), *kind));
        if own.is_none_or(|own| own != *value && is_copied()) {
            let (entity, kind, value) = (entity.clone(), *kind, Some(*value));
            changes.push(MetadataRecord::ClientQuota { entity, kind, value });
        }
    }
    changes.extend(copied.into_iter().filter_map(|item| {
        match item {
            AccessItem::Acl(acl) => (!source.acls.contains(&acl))
                .then_some(MetadataRecord::Acl { acl, is_present: false }),
            AccessItem::Quota(entity, kind) => {
                (!source.quotas.contains_key(&(entity.clone(), kind)))
                    .then_some(MetadataRecord::ClientQuota { entity, kind, value: None })
            }
        }
    }));
    // The changes that take rights away come first, because the rest may be a later plan.
    changes.sort_by_key(|change| {
        matches!(change, MetadataRecord::Acl { acl, is_present }
            if *is_present == (acl.permission == AclPermission::Allow))
    });
    changes
}
