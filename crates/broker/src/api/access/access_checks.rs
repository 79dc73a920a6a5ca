//! The authorization checks that handlers share, with Kafka's error code for each refusal.
//!
//! A handler authorizes a name before it looks the name up, so that a refusal doesn't reveal
//! whether the resource exists.

use std::{collections::BTreeMap, sync::Arc};

use tidelog_protocol::TopicRef;
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource, ResourceType},
};

use crate::{
    api::{broker::Broker, request_context::RequestContext},
    partition::replica_manager::{LookupError, Topic, Topics},
};

impl Broker {
    /// As [`Broker::authorize`], but returns the error code of a refusal.
    pub(crate) fn require(
        &self,
        context: &RequestContext,
        operation: AclOperation,
        resource: Resource<'_>,
    ) -> Result<(), ErrorCode> {
        if self.authorize(context, operation, resource) {
            return Ok(());
        }
        Err(match resource.resource_type {
            ResourceType::Topic => ErrorCode::TopicAuthorizationFailed,
            ResourceType::Group => ErrorCode::GroupAuthorizationFailed,
            ResourceType::Cluster => ErrorCode::ClusterAuthorizationFailed,
            ResourceType::TransactionalId => ErrorCode::TransactionalIdAuthorizationFailed,
            ResourceType::DelegationToken | ResourceType::User => {
                ErrorCode::DelegationTokenAuthorizationFailed
            }
        })
    }

    /// Returns whether a list that the client didn't spell out may include this resource. An
    /// omission is not a refusal, so it isn't logged.
    pub(crate) fn may_list(&self, context: &RequestContext, resource: Resource<'_>) -> bool {
        self.is_authorized(context, AclOperation::Describe, resource)
    }

    /// Authorizes the creation of a topic, which a right on the cluster also allows.
    pub(crate) fn require_create(
        &self,
        context: &RequestContext,
        topic: &str,
    ) -> Result<(), ErrorCode> {
        match self.is_granted(context, AclOperation::Create, Resource::CLUSTER) {
            true => Ok(()),
            false => self.require(context, AclOperation::Create, Resource::topic(topic)),
        }
    }

    /// Authorizes an operation on a topic and looks it up. An id must be looked up first, because
    /// ACLs have only names. As in Kafka, the existence of an id is no secret.
    pub(crate) fn authorized_topic<'a>(
        &self,
        context: &RequestContext,
        operation: AclOperation,
        topics: &'a Topics,
        topic: &TopicRef,
    ) -> Result<&'a Arc<Topic>, LookupError> {
        let found = topics.find(topic);
        let name = match topic {
            TopicRef::Name(name) => name.as_str(),
            TopicRef::Id(_) => &found?.name,
        };
        match self.authorize(context, operation, Resource::topic(name)) {
            true => found,
            false => Err(LookupError::Unauthorized),
        }
    }

    /// Returns the cluster operations to report to a client: none unless it may describe the
    /// cluster.
    pub(crate) fn cluster_operations(&self, context: &RequestContext) -> i32 {
        match self.may_list(context, Resource::CLUSTER) {
            true => self.authorized_operations(context, Resource::CLUSTER),
            false => 0,
        }
    }
}

/// Removes the topics that `check` refuses from a request for the controller, and returns their
/// errors. A repeated topic gets one `INVALID_REQUEST`, as from the controller.
pub(crate) fn take_refused<T, K: Ord>(
    topics: &mut Vec<T>,
    key: impl Fn(&T) -> K,
    check: impl Fn(&T) -> Result<(), ErrorCode>,
) -> BTreeMap<K, ErrorCode> {
    let mut refused = BTreeMap::new();
    topics.retain(|topic| {
        let Err(code) = check(topic) else { return true };
        let entry = refused.entry(key(topic));
        entry.and_modify(|code| *code = ErrorCode::InvalidRequest).or_insert(code);
        false
    });
    refused
}
