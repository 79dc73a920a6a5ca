//! Authorizes and audits the requests of `tidelog mirror`, which the active controller executes.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::extensions::mirror::{
    Difference, MirrorDefinition, MirrorProblem, MirrorReport, MirrorRequest, MirrorResponse, TAG,
    decode, encode,
};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
    mirror::{PeerMirrorRequest, PeerMirrorResponse},
};

use super::tagged_reply::respond_in_field;
use crate::{
    api::{broker::Broker, request_context::RequestContext},
    common::{Rejection, rejection},
};

/// How long the controller may take. It may have to wait for the source.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(25);
/// The same for a description, for which `status` and the console wait, and for a report.
const DESCRIBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The largest report of a way back. The controller keeps it, and repeats it in each description.
const WAY_BACK_BYTES_MAX: usize = 256 << 10;
/// Replaces a text that may name a topic.
const HIDDEN: &str = "a topic that you may not describe";

/// Responds to a DescribeCluster request that carries a [`MirrorRequest`].
pub(crate) fn respond(broker: Arc<Broker>, context: RequestContext, request: Bytes) -> Handled {
    let work = execute(Arc::clone(&broker), context.clone(), request);
    respond_in_field(broker, context, TAG, work.map_ok(|response| encode(&response)))
}

async fn execute(
    broker: Arc<Broker>,
    context: RequestContext,
    encoded: Bytes,
) -> Result<MirrorResponse, Rejection> {
    let unknown =
        || Rejection::invalid("this node doesn't support that mirror request; upgrade the node");
    let request: MirrorRequest = decode(&encoded).ok_or_else(unknown)?;
    let (operation, limit) = match request {
        MirrorRequest::Describe { .. } => (AclOperation::Describe, DESCRIBE_TIMEOUT),
        MirrorRequest::ReportWayBack { .. } | MirrorRequest::ListWayBack { .. } => {
            (AclOperation::Alter, DESCRIBE_TIMEOUT)
        }
        _ => (AclOperation::Alter, COMMAND_TIMEOUT),
    };
    if !broker.authorize(&context, operation, Resource::CLUSTER) {
        return Err(rejection(ErrorCode::ClusterAuthorizationFailed));
    }
    if matches!(request, MirrorRequest::ReportWayBack { .. }) && encoded.len() > WAY_BACK_BYTES_MAX
    {
        return Err(Rejection::invalid(format!(
            "the report has {} bytes, and the limit is {WAY_BACK_BYTES_MAX}",
            encoded.len()
        )));
    }
    let image = broker.image.load_full();
    if matches!(request, MirrorRequest::Describe { name: None, .. }) && !image.mirrors().is_in_use()
    {
        return Ok(MirrorResponse::default());
    }
    let sent = broker.mirrors.send_to_controller(PeerMirrorRequest::Operator(encoded), limit).await;
    let mut result = sent.and_then(|response| match response {
        PeerMirrorResponse::Operator(response) => decode(&response).ok_or_else(unknown),
        _ => Err(rejection(ErrorCode::UnknownServerError)),
    });
    audit(&broker, &context, &request, &result);
    if let Ok(response) = &mut result {
        let may_see = |topic: &str| broker.may_list(&context, Resource::topic(topic));
        let may_see_all = || image.topics().iter().all(|topic| may_see(topic.name()));
        response.mirrors.iter_mut().for_each(|mirror| hide_topics(mirror, may_see, may_see_all));
    }
    result
}

fn audit(
    broker: &Broker,
    context: &RequestContext,
    request: &MirrorRequest,
    result: &Result<MirrorResponse, Rejection>,
) {
    let promotion = result.as_ref().ok().and_then(|response| response.promotion.as_ref());
    let description = match request {
        MirrorRequest::Create { definition, validate_only: false } => {
            format!("create {}", describe(definition))
        }
        MirrorRequest::Alter { definition, validate_only: false } => {
            format!("alter {}", describe(definition))
        }
        MirrorRequest::Promote { name, topics, force, validate_only: false, .. }
            if promotion.is_none_or(|promotion| promotion.waits_for.is_none()) =>
        {
            let (topics, how) = (topics.as_deref(), if *force { " by force" } else { "" });
            format!("promote topics {} of the mirror {name}{how}", topics.unwrap_or(".*"))
        }
        MirrorRequest::Delete { name, validate_only: false } => format!("delete the mirror {name}"),
        MirrorRequest::EndWayBack { name, topics } => {
            let topics = topics.as_deref().unwrap_or(".*");
            format!("end the way back of topics {topics} of the mirror {name}")
        }
        _ => return,
    };
    let code = match result {
        Ok(_) => Some(ErrorCode::None),
        // The change may still take effect.
        Err(Rejection { code: ErrorCode::RequestTimedOut, .. }) => None,
        Err(rejected) => Some(rejected.code),
    };
    let address = context.client_address().ip();
    broker.audit.change(&context.identity(), address, "DescribeCluster", &description, code);
}

fn describe(
    MirrorDefinition { name, pattern, exclude, copies_acls, .. }: &MirrorDefinition,
) -> String {
    let except = exclude.as_ref().map_or(String::new(), |it| format!(" except {it}"));
    let acls = if *copies_acls { ", with ACLs and quotas" } else { "" };
    format!("the mirror {name} of topics {pattern}{except}{acls}")
}

/// Removes the names of the topics that the user may not describe.
fn hide_topics(
    mirror: &mut MirrorReport,
    may_see: impl Fn(&str) -> bool,
    may_see_all: impl Fn() -> bool,
) {
    let count = mirror.topics.len();
    mirror.topics.retain(|topic| may_see(&topic.name));
    if mirror.topics.len() < count {
        mirror.round_waits_for = mirror.round_waits_for.as_ref().map(|_| HIDDEN.to_owned());
    }
    mirror.groups.retain(|group| may_see(&group.topic));
    hide_in_findings(&mut mirror.problems, &mut mirror.differences, &may_see);
    if let Some(report) = mirror.way_back.as_mut().and_then(|way_back| way_back.report.as_mut()) {
        hide_in_findings(&mut report.problems, &mut report.differences, &may_see);
        // The way back also copies topics that are not the mirror's.
        if report.round_waits_for.is_some() && !may_see_all() {
            report.round_waits_for = Some(HIDDEN.to_owned());
        }
    }
}

fn hide_in_findings(
    problems: &mut [MirrorProblem],
    differences: &mut [Difference],
    may_see: impl Fn(&str) -> bool,
) {
    for difference in differences.iter_mut().filter(|it| it.are_topics) {
        difference.names.retain(|topic| may_see(topic));
    }
    for problem in problems {
        if problem.topic.take_if(|topic| !may_see(topic)).is_some() {
            let hidden = MirrorProblem::new(problem.kind, None, HIDDEN.to_owned());
            *problem = MirrorProblem { is_recorded_loss: problem.is_recorded_loss, ..hidden };
        }
    }
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::extensions::mirror::{MirrorProblemKind, WayBack, WayBackReport};

    use super::*;

    #[test]
    fn a_hidden_problem_names_no_topic_and_stays_a_recorded_loss() {
        let kind = MirrorProblemKind::SourceWritten;
        let problem = MirrorProblem::new(kind, Some("secret"), "secret-0".to_owned());
        let problem = MirrorProblem { is_recorded_loss: true, ..problem.with_remedy("secret") };
        let names = vec!["secret".to_owned()];
        let report = WayBackReport {
            problems: vec![problem.clone()],
            differences: vec![Difference { names, are_topics: true, ..Difference::default() }],
            round_waits_for: Some("secret-0 is behind".to_owned()),
            ..WayBackReport::default()
        };
        let way_back = Some(WayBack { report: Some(report), ..WayBack::default() });
        let mut mirror =
            MirrorReport { problems: vec![problem], way_back, ..MirrorReport::default() };
        hide_topics(&mut mirror, |_| false, || false);
        assert!(!format!("{mirror:?}").contains("secret"), "{mirror:?}");
        assert!(mirror.problems[0].is_recorded_loss);
    }
}
