//! Maps the rights on subjects and settings to Kafka's ACLs.

use std::collections::BTreeSet;

use tidelog_types::{
    Principal,
    acl::{AclOperation, Resource},
};

use super::Planner;
use crate::{
    error::{ApiError, Code},
    request::{Selector, SubjectAction},
    state::{Version, VersionKey},
    subject::topic_of,
};

/// The user of a request.
pub trait Caller: Send + Sync {
    /// Returns `None` if the user has not logged in.
    fn principal(&self) -> Option<&Principal>;

    /// Returns whether the user has a right. With `is_required`, the request fails without it, so a
    /// refusal is audited.
    fn is_allowed(
        &self,
        operation: AclOperation,
        resource: Resource<'_>,
        is_required: bool,
    ) -> bool;

    /// Audits a change that is stored, or that may be if `is_certain` is false.
    fn audit(&self, change: &str, is_certain: bool);
}

impl Planner<'_> {
    pub(super) fn require(&self, operation: AclOperation, subject: &str) -> Result<(), ApiError> {
        let topic = topic_of(subject);
        if self.facts.caller.is_allowed(operation, Resource::topic(&topic), true) {
            return Ok(());
        }
        Err(Code::Forbidden.because(format!(
            "this request for the subject {subject} needs {} on the topic {topic}; `tidelog acl \
             add` grants it",
            operation.name()
        )))
    }

    /// Requires the right for what affects other users' subjects and ids.
    pub(super) fn require_cluster(&self, action: &str) -> Result<(), ApiError> {
        if self.facts.caller.is_allowed(AclOperation::AlterConfigs, Resource::CLUSTER, true) {
            return Ok(());
        }
        let why =
            format!("{action} needs AlterConfigs on the cluster; `tidelog acl add` grants it");
        Err(Code::Forbidden.because(why))
    }

    /// Refuses a schema that the user may not see, without naming its subject.
    pub(super) fn refuse_schema(&self, version: &Version) -> ApiError {
        // The refusal is for the audit log and for `tidelog acl why`.
        let _ = self.require(AclOperation::Describe, &version.key.subject);
        Code::Forbidden.because(
            "this schema needs Describe on the topic of a subject that has it or refers to it",
        )
    }

    pub(super) fn may_see(&self, subject: &str) -> bool {
        let topic = topic_of(subject);
        self.facts.caller.is_allowed(AclOperation::Describe, Resource::topic(&topic), false)
    }

    /// Returns whether a subject that the user may see refers to this version, perhaps indirectly.
    pub(super) fn has_visible_referrer(&self, version: &Version) -> bool {
        let mut queue = vec![version];
        let mut visited = BTreeSet::new();
        while let Some(version) = queue.pop() {
            for referrer in self.state.referrers_of(version) {
                if !visited.insert(&referrer.key) {
                    continue;
                }
                if self.may_see(&referrer.key.subject) {
                    return true;
                }
                queue.push(referrer);
            }
        }
        false
    }

    /// A consumer fetches the references of its records' schemas by subject and version.
    pub(super) fn is_visible_as_reference(&self, subject: &str, action: &SubjectAction) -> bool {
        let SubjectAction::Get(Selector::Number(number), _) = action else { return false };
        let version = self.state.versions.get(&VersionKey::new(subject, *number));
        version.is_some_and(|version| self.has_visible_referrer(version))
    }
}
