//! The methods with which handlers check a request's rights. Without an authorizer, they allow
//! everything.

use std::net::IpAddr;

use tidelog_metadata::is_internal_topic;
use tidelog_types::{
    ErrorCode, Groups, Identity,
    acl::{AclOperation, Resource, ResourceType},
};

use crate::{
    api::{
        broker::Broker,
        request_context::{Origin, RequestContext},
    },
    config::listener_settings::REGISTRY_LISTENER,
    security::authorizer::{Action, RequestSource},
};

/// How the audit log names requests to the schema registry.
const REGISTRY_API: &str = "SchemaRegistry";

impl Broker {
    /// Returns whether this user may describe the cluster. It records no refusal.
    #[must_use]
    pub fn may_describe_cluster(&self, user: &Identity, address: IpAddr) -> bool {
        let Identity { principal, groups } = user;
        let Resource { resource_type, name } = Resource::CLUSTER;
        let (operation, resource_name) = (AclOperation::Describe, Some(name));
        let action = Action { principal, groups, address, operation, resource_type, resource_name };
        self.authorizer.as_ref().is_none_or(|authorizer| authorizer.is_authorized(action))
    }

    /// Returns whether this user may create a topic of some name. It records no refusal.
    #[must_use]
    pub fn may_create_topics(&self, user: &Identity, address: IpAddr) -> bool {
        let Some(authorizer) = &self.authorizer else { return true };
        let Identity { principal, groups } = user;
        let operation = AclOperation::Create;
        let may_create = |resource_type, resource_name| {
            let action =
                Action { principal, groups, address, operation, resource_type, resource_name };
            authorizer.is_authorized(action)
        };
        may_create(ResourceType::Cluster, Some(Resource::CLUSTER.name))
            || may_create(ResourceType::Topic, None)
    }

    /// Returns whether a user of the schema registry has a right. The refusal of a required one is
    /// counted, remembered and audited.
    #[must_use]
    pub fn authorize_for_registry(
        &self,
        (Identity { principal, groups }, address): (&Identity, IpAddr),
        operation: AclOperation,
        Resource { resource_type, name }: Resource<'_>,
        is_required: bool,
    ) -> bool {
        let Some(authorizer) = &self.authorizer else { return true };
        let action = Action {
            principal,
            groups,
            address,
            operation,
            resource_type,
            resource_name: Some(name),
        };
        let source =
            RequestSource { api: REGISTRY_API, listener: REGISTRY_LISTENER, client_id: "" };
        if is_required {
            authorizer.authorize(action, source)
        } else {
            authorizer.is_authorized(action)
        }
    }

    /// Audits a change that the schema registry has stored, or may have.
    pub fn audit_for_registry(&self, user: (&Identity, IpAddr), change: &str, is_certain: bool) {
        let result = is_certain.then_some(ErrorCode::None);
        self.audit.change(user.0, user.1, REGISTRY_API, change, result);
    }

    /// Returns the number of ACLs in the cluster's metadata.
    #[must_use]
    pub fn acl_count(&self) -> usize {
        self.image.load().acls().count()
    }

    /// Returns whether requests are checked against ACLs, which they are in observe mode too.
    pub(crate) fn has_authorizer(&self) -> bool {
        self.authorizer.is_some()
    }

    /// Returns whether the request may use a resource that it names. A refusal is counted,
    /// remembered and audited. In observe mode, the request proceeds after that.
    pub(crate) fn authorize(
        &self,
        context: &RequestContext,
        operation: AclOperation,
        resource: Resource<'_>,
    ) -> bool {
        let Some(authorizer) = &self.authorizer else { return true };
        if context.is_from_console() && is_optional_detail(operation, resource) {
            return authorizer.is_authorized(action(context, operation, resource));
        }
        let action = action(context, operation, resource);
        if let Origin::Connection(connection) = &context.origin
            && context.groups != Groups::NONE
            && authorizer.is_granted_cached(action, &connection.state.grants)
        {
            return true;
        }
        authorizer.authorize(action, source(context))
    }

    /// As [`Broker::authorize`], if the right on any one resource of the type is enough.
    pub(crate) fn authorize_any(
        &self,
        context: &RequestContext,
        operation: AclOperation,
        resource_type: ResourceType,
    ) -> bool {
        let Some(authorizer) = &self.authorizer else { return true };
        let any = Resource { resource_type, name: "" };
        let action = Action { resource_name: None, ..action(context, operation, any) };
        authorizer.authorize(action, source(context))
    }

    /// As [`Broker::authorize`], but records nothing. It is for filtering lists.
    pub(crate) fn is_authorized(
        &self,
        context: &RequestContext,
        operation: AclOperation,
        resource: Resource<'_>,
    ) -> bool {
        let Some(authorizer) = &self.authorizer else { return true };
        authorizer.is_authorized(action(context, operation, resource))
    }

    /// As [`Broker::is_authorized`], but ignores observe mode. It is for the first of two
    /// alternative rights, so that observe mode records the lack of the second.
    pub(crate) fn is_granted(
        &self,
        context: &RequestContext,
        operation: AclOperation,
        resource: Resource<'_>,
    ) -> bool {
        let Some(authorizer) = &self.authorizer else { return true };
        authorizer.is_granted(action(context, operation, resource))
    }

    /// Returns the bit mask of the operations that the client may perform on a resource.
    pub(crate) fn authorized_operations(
        &self,
        context: &RequestContext,
        resource: Resource<'_>,
    ) -> i32 {
        let operations = resource.resource_type.operations().iter();
        let allowed = operations.filter(|it| self.is_authorized(context, **it, resource));
        allowed.map(|operation| 1 << operation.code()).sum()
    }

    /// Remembers the request's client for `tidelog acl preview`, if it has not logged in.
    pub(crate) fn record_if_anonymous(&self, context: &RequestContext) {
        let Some(authorizer) = &self.authorizer else { return };
        if context.principal.is_anonymous() && !context.precedes_login() {
            authorizer.record_anonymous(context.client_address().ip(), source(context));
        }
    }
}

/// Returns whether a console page requests this only to show it if it is allowed. Such a refusal is
/// not recorded, or an open page would raise the alert for refused requests.
fn is_optional_detail(operation: AclOperation, resource: Resource<'_>) -> bool {
    match (operation, resource.resource_type) {
        (AclOperation::DescribeConfigs, _) | (AclOperation::Describe, ResourceType::Cluster) => {
            true
        }
        (AclOperation::Describe, ResourceType::Topic) => is_internal_topic(resource.name),
        _ => false,
    }
}

fn action<'a>(
    context: &'a RequestContext,
    operation: AclOperation,
    Resource { resource_type, name }: Resource<'a>,
) -> Action<'a> {
    let RequestContext { principal, groups, .. } = context;
    let address = context.client_address().ip();
    Action { principal, groups, address, operation, resource_type, resource_name: Some(name) }
}

fn source(context: &RequestContext) -> RequestSource<'_> {
    RequestSource {
        api: context.header.api_key.name(),
        listener: context.listener(),
        client_id: context.header.client_id.as_deref().unwrap_or_default(),
    }
}
