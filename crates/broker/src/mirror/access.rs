//! Copies the source's ACLs and quotas. A mirror changes and deletes only what it has copied.

use tidelog_metadata::{MetadataImage, MetadataRecord, image::mirrors::AccessItem};
use tidelog_types::acl::{
    Acl, AclOperation, AclPermission, PatternType, ResourceType, WILDCARD, WILDCARD_PRINCIPAL,
};

use super::{Mirrors, PLAN_ITEMS_MAX, SourceAccess, differences::Differences};
use crate::common::Rejection;

impl Mirrors {
    pub(super) async fn copy_access(
        &self,
        name: &str,
        source: &SourceAccess,
        differences: &mut Differences,
    ) -> Result<(), Rejection> {
        let image = self.node.image.load_full();
        for changes in plan_access(&image, name, source, differences).chunks(PLAN_ITEMS_MAX) {
            let name = name.to_owned();
            let changes = changes.to_vec();
            self.commit(move |controller| controller.copy_access(&name, changes)).await?;
        }
        Ok(())
    }
}

/// Returns the changes that follow the source, and adds what is left out to the differences.
pub(super) fn plan_access(
    image: &MetadataImage,
    mirror: &str,
    source: &SourceAccess,
    differences: &mut Differences,
) -> Vec<MetadataRecord> {
    let fences = source.acls.iter().filter(|acl| is_fence(acl));
    differences.add("ACLs that deny all writes are not copied", fences);
    differences.add("Tidelog can't store these ACLs or quotas", &source.unsupported);
    let mut promoted = Vec::new();
    for (id, mirrored) in image.mirrors().topics_of(mirror) {
        if mirrored.promoted_ms.is_some()
            && let Some(topic) = image.topics().get_by_id(id)
        {
            promoted.push(topic.name());
        }
    }
    let mut changes = changes(image, mirror, source);
    changes.retain(|change| {
        let MetadataRecord::Acl { acl, is_present } = change else { return true };
        if !may_stop_moved_clients(acl, *is_present, &promoted) {
            return true;
        }
        let text = if *is_present {
            "These ACLs are not copied, because they would stop producers that have moved to this \
             cluster"
        } else {
            "The source has deleted these ACLs, but this cluster keeps them, because clients that \
             have moved here may need them"
        };
        differences.add(text, [acl]);
        false
    });
    changes
}

/// Returns whether the source has a Deny for a group that doesn't apply in this cluster.
pub(super) fn lacks_group_deny(image: &MetadataImage, source: &SourceAccess) -> bool {
    let mut denials = source.acls.iter().filter(|acl| acl.permission == AclPermission::Deny);
    denials.any(|acl| acl.principal.is_group() && !image.acls().contains(acl))
}

/// Returns whether a change is of the kind that locks a moved application out of the source.
fn may_stop_moved_clients(acl: &Acl, is_present: bool, promoted: &[&str]) -> bool {
    let covers = |topic: &&str| match acl.pattern_type {
        PatternType::Literal => [*topic, WILDCARD].contains(&acl.resource_name.as_str()),
        PatternType::Prefixed => topic.starts_with(&acl.resource_name),
    };
    let is_of_topics = acl.resource_type == ResourceType::Topic;
    match (acl.permission, is_present) {
        (AclPermission::Deny, true) => {
            is_of_topics && acl.operation == AclOperation::Write && promoted.iter().any(covers)
        }
        (AclPermission::Allow, false) => {
            promoted.iter().any(|topic| !is_of_topics || covers(topic))
        }
        (AclPermission::Deny, false) | (AclPermission::Allow, true) => false,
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
    let copied = image.mirrors().access_copied_by(mirror);
    let mut changes = Vec::new();
    // Only an operator activates a group ACL that has no effect here.
    let is_stored = |acl| image.acls().contains(acl) || image.acls().contains_inactive(acl);
    for acl in source.acls.iter().filter(|acl| !is_fence(acl) && !is_stored(acl)) {
        changes.push(MetadataRecord::Acl { acl: acl.clone(), is_present: true });
    }
    for ((entity, kind), value) in &source.quotas {
        let must_copy = match image.client_quotas().get(entity, *kind) {
            None => true,
            // A quota that an operator has set in this cluster stays.
            Some(own) => {
                own != *value && copied.contains(&AccessItem::Quota(entity.clone(), *kind))
            }
        };
        if must_copy {
            let entity = entity.clone();
            changes.push(MetadataRecord::ClientQuota { entity, kind: *kind, value: Some(*value) });
        }
    }
    for item in copied {
        match item {
            AccessItem::Acl(acl) if !source.acls.contains(&acl) => {
                changes.push(MetadataRecord::Acl { acl, is_present: false });
            }
            AccessItem::Quota(entity, kind)
                if !source.quotas.contains_key(&(entity.clone(), kind)) =>
            {
                changes.push(MetadataRecord::ClientQuota { entity, kind, value: None });
            }
            AccessItem::Acl(_) | AccessItem::Quota(..) => {}
        }
    }
    // The changes that take rights away come first, because the rest may be a later plan.
    changes.sort_by_key(grants);
    changes
}

/// Returns whether a change adds an Allow or deletes a Deny.
fn grants(change: &MetadataRecord) -> bool {
    matches!(change, MetadataRecord::Acl { acl, is_present }
        if *is_present == (acl.permission == AclPermission::Allow))
}
