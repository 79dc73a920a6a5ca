//! Decides which topics a Fetch request may read.

use std::sync::Arc;

use tidelog_protocol::{TopicRef, fetch::FetchRequest};
use tidelog_types::acl::{AclOperation, Resource};

use crate::{
    api::{broker::Broker, request_context::RequestContext},
    partition::replica_manager::{LookupError, Topic, Topics},
};

/// The topics that one Fetch request may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadAccess {
    /// Those on which the client has Read.
    ByTopic,
    /// All: the request has a broker's replica id, and the client has ClusterAction.
    All,
    /// None: the request has a broker's replica id, and the client lacks ClusterAction.
    Refused,
}

impl ReadAccess {
    pub(super) fn of(
        broker: &Broker,
        context: &RequestContext,
        request: &FetchRequest,
    ) -> ReadAccess {
        if request.replica_id.0 < 0 {
            ReadAccess::ByTopic
        } else if broker.authorize(context, AclOperation::ClusterAction, Resource::CLUSTER) {
            ReadAccess::All
        } else {
            ReadAccess::Refused
        }
    }

    /// Looks up a topic, if the request may read it.
    pub(super) fn topic<'a>(
        self,
        broker: &Broker,
        context: &RequestContext,
        topics: &'a Topics,
        topic: &TopicRef,
    ) -> Result<&'a Arc<Topic>, LookupError> {
        match self {
            ReadAccess::ByTopic => {
                broker.authorized_topic(context, AclOperation::Read, topics, topic)
            }
            ReadAccess::All => topics.find(topic),
            ReadAccess::Refused => Err(LookupError::Unauthorized),
        }
    }
}
