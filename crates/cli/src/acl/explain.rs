//! `tidelog acl why` and `preview`, which query the authorizers of Tidelog's brokers.

use std::{collections::BTreeSet, time::Duration};

use kafka_protocol::messages::{DescribeAclsRequest, DescribeAclsResponse};
use serde::Serialize;
use tidelog_admin::{
    acl::{ACLS_VERSION, check},
    advice,
    advice::{SuggestedCommand, suggest},
    command_error::{Exit, Failure},
    text::{abbreviated_list, printable},
    transaction::show_age,
};
use tidelog_client::Cluster;
use tidelog_protocol::{
    acl_messages,
    extensions::authorizer::{
        AnonymousClient, AuthorizerQuery, AuthorizerReport, Decision, Question,
    },
};
use tidelog_types::{
    Groups, Principal,
    acl::{AclOperation, Resource, ResourceType, Rule},
    acl_filter::AclFilter,
};

use super::{PreviewArgs, WhyArgs, manage, remedy};
use crate::{
    cluster_connection::connect,
    common_args::Output,
    connection_flags::{self, for_this_cluster},
    output::{self, Align, format_table},
    security_level,
};

/// What the brokers remember, without duplicates and with the most recent first.
#[derive(Default)]
struct RecentActivity {
    refusals: Vec<Decision>,
    anonymous: Vec<(AnonymousClient, Duration)>,
    /// The ids of the brokers in observe mode.
    observing: Vec<i32>,
    /// Whether a broker sent no report.
    has_gaps: bool,
}

/// One request, and the rule that decides it.
#[derive(Serialize)]
struct DecisionRow<'a> {
    principal: &'a str,
    groups: Option<Vec<String>>,
    host: String,
    operation: &'static str,
    resource_type: &'static str,
    resource: Option<&'a str>,
    allowed: bool,
    rule: String,
    /// The commands that would allow the request.
    commands: Vec<SuggestedCommand>,
    refused: Option<RefusalRow<'a>>,
    #[serde(skip)]
    question: &'a Question,
}

#[derive(Serialize)]
struct RefusalRow<'a> {
    api: &'a str,
    seconds_ago: u64,
    enforced: bool,
    #[serde(skip)]
    age: Duration,
}

#[derive(Serialize)]
struct AnonymousRow<'a> {
    host: String,
    listener: &'a str,
    client_id: &'a str,
    seconds_ago: u64,
    #[serde(skip)]
    age: Duration,
}

/// What enforcing the ACLs would refuse.
#[derive(Serialize)]
struct EnforcementPreview<'a> {
    observing_brokers: &'a [i32],
    refusals: Vec<DecisionRow<'a>>,
    anonymous: Vec<AnonymousRow<'a>>,
}

pub(super) async fn why(args: &WhyArgs) -> Result<(), Failure> {
    if let Some(operation) = args.operation {
        return decide(args, operation).await;
    }
    let mut activity = recent_activity(&mut connect(&args.brokers).await?).await?;
    let (principals, resources) = (args.selection.all_principals(), args.selection.resources());
    activity.refusals.retain(|Decision { question, .. }| {
        let is_it = |it: &Resource<'_>| {
            it.resource_type == question.resource_type
                && question.resource_name.as_deref() == Some(it.name)
        };
        let mut own = question.groups.principals().iter().chain([&question.principal]);
        (principals.is_empty() || own.any(|it| principals.contains(it)))
            && (resources.is_empty() || resources.iter().any(is_it))
    });
    let rows = rows(&activity.refusals);
    match args.output {
        Output::Json => output::json(&rows)?,
        Output::Table if rows.is_empty() => {
            output::note("no broker has recorded a matching denied request since it started");
        }
        Output::Table => output::text(&refusals_text(&rows))?,
    }
    note_observing(&activity.observing);
    if activity.has_gaps { Err(Failure::Silent(Exit::Unavailable)) } else { Ok(()) }
}

/// Has one broker decide an operation for each of the named principals and resources.
async fn decide(args: &WhyArgs, operation: AclOperation) -> Result<(), Failure> {
    if operation == AclOperation::All {
        return Err(Failure::new(Exit::Usage, "name one operation, such as read or write"));
    }
    let resources = args.selection.resources();
    resources.iter().try_for_each(|it| manage::check_applies(operation, it.resource_type))?;
    let groups = match args.unknown_groups {
        true => Groups::UNKNOWN,
        false => Groups::named(&args.member_of).map_err(|text| Failure::new(Exit::Usage, text))?,
    };
    let cluster = connect(&args.brokers).await?;
    let (mut decisions, mut observing) = (Vec::new(), None);
    for principal in args.selection.all_principals() {
        for Resource { resource_type, name } in resources.iter().copied() {
            let principal = principal.clone();
            let groups = groups.clone();
            let address = args.host;
            let resource_name = Some(name.to_owned());
            let question =
                Question { principal, groups, address, operation, resource_type, resource_name };
            let request = to_request(&AuthorizerQuery::Explain(question));
            let report = to_report(&cluster.send(&request, ACLS_VERSION).await?)?;
            observing = report.is_observing.then_some(report.broker_id.0);
            decisions.extend(report.decisions);
        }
    }
    let rows = rows(&decisions);
    match args.output {
        Output::Json => output::json(&rows)?,
        Output::Table => {
            let verdicts: String = rows.iter().map(verdict).collect();
            output::text(&(verdicts + &commands_text(&rows)))?;
        }
    }
    note_observing(observing.as_slice());
    if groups != Groups::NONE || args.selection.principals.iter().any(Principal::is_group) {
        security_level::note_inactive_acls(&cluster).await?;
    }
    let is_allowed = decisions.iter().all(|decision| decision.rule.allows());
    if is_allowed { Ok(()) } else { Err(Failure::Silent(Exit::Failed)) }
}

pub(super) async fn preview(args: &PreviewArgs) -> Result<(), Failure> {
    let activity = recent_activity(&mut connect(&args.brokers).await?).await?;
    let RecentActivity { mut refusals, mut anonymous, observing, has_gaps } = activity;
    let is_recent = |age| args.since.is_none_or(|since| age <= since);
    refusals.retain(|decision| !decision.rule.allows() && is_recent(age_of(decision)));
    anonymous.retain(|(_, age)| is_recent(*age));
    let preview = EnforcementPreview {
        observing_brokers: &observing,
        refusals: rows(&refusals),
        anonymous: anonymous.iter().map(anonymous_row).collect(),
    };
    match args.output {
        Output::Json => output::json(&preview)?,
        Output::Table => {
            let refused = match refusals.is_empty() {
                true => "The ACLs allow every request that the brokers have seen.\n".to_owned(),
                false => format!("The ACLs refuse:\n{}", refusals_text(&preview.refusals)),
            };
            output::text(&format!("{refused}\n{}", anonymous_text(&preview.anonymous)))?;
            match observing.is_empty() {
                true => output::note(
                    "no broker is in observe mode (which only records denials): the ACLs are \
                     enforced already",
                ),
                false => note_observing(&observing),
            }
        }
    }
    match (has_gaps, refusals.is_empty() && anonymous.is_empty()) {
        (true, _) => Err(Failure::Silent(Exit::Unavailable)),
        (false, true) => Ok(()),
        (false, false) => Err(Failure::Silent(Exit::Unhealthy)),
    }
}

/// Merges the reports of all brokers, and notes those that send none.
///
/// # Errors
/// If no broker sends a report.
async fn recent_activity(cluster: &mut Cluster) -> Result<RecentActivity, Failure> {
    cluster.refresh(Some(&[])).await?;
    let ids: Vec<_> = cluster.metadata.brokers.iter().map(|broker| broker.node_id).collect();
    let (mut activity, mut failures) = (RecentActivity::default(), Vec::new());
    let request = to_request(&AuthorizerQuery::Recent);
    for &id in &ids {
        let mut query = async || {
            let response = cluster.broker(id).await?.call(&request, ACLS_VERSION).await;
            to_report(&response.map_err(|error| cluster.request_failure(id, &error))?)
        };
        match query().await {
            Ok(report) => {
                activity.observing.extend(report.is_observing.then_some(report.broker_id.0));
                activity.refusals.extend(report.decisions);
                activity.anonymous.extend(report.anonymous);
            }
            Err(failure) => failures.push((id, failure)),
        }
    }
    if failures.len() == ids.len() && !ids.is_empty() {
        return Err(failures.swap_remove(0).1);
    }
    activity.has_gaps = !failures.is_empty();
    for (id, failure) in failures {
        let failure =
            failure.context(&format!("the authorizer report of node {} is missing", id.0));
        output::note(failure.with_flags(&connection_flags::current()).to_string().trim_end());
    }
    let (mut questions, mut clients) = (BTreeSet::new(), BTreeSet::new());
    // Brokers may disagree, for example about super users. Keep a refusal that still applies.
    activity.refusals.sort_by_key(|decision| (decision.rule.allows(), age_of(decision)));
    activity.refusals.retain(|decision| questions.insert(decision.question.clone()));
    activity.anonymous.sort_by_key(|(_, age)| *age);
    activity.anonymous.retain(|(client, _)| clients.insert(client.clone()));
    Ok(activity)
}

fn to_request(query: &AuthorizerQuery) -> DescribeAclsRequest {
    // A broker that ignores the query must not send all of its ACLs.
    let nothing = AclFilter { resource_name: Some(String::new()), ..AclFilter::default() };
    acl_messages::to_describe_request(&nothing).with_unknown_tagged_fields(query.to_tagged_fields())
}

fn to_report(response: &DescribeAclsResponse) -> Result<AuthorizerReport, Failure> {
    match check(
        response.error_code,
        "cannot query the authorizer",
        response.error_message.as_deref(),
    ) {
        // The usual tip would suggest this very command.
        Err(Failure::Message { exit: exit @ Exit::Refused, message, .. }) => {
            let tip = Some("run the command as a user who has Describe on the cluster".into());
            return Err(Failure::Message { exit, message, tip, quotes_node: true });
        }
        checked => checked?,
    }
    match AuthorizerReport::from_tagged_fields(&response.unknown_tagged_fields) {
        Ok(Some(report)) => Ok(report),
        Ok(None) => {
            Err(Failure::new(Exit::Failed, "only Tidelog's brokers explain their decisions").tip(
                advice![suggest("acl list --topic NAME"), " shows the ACLs that cover a topic"],
            ))
        }
        Err(error) => Err(Failure::new(Exit::Failed, format!("unreadable report: {error}"))),
    }
}

fn age_of(decision: &Decision) -> Duration {
    decision.refused.as_ref().map_or(Duration::ZERO, |refused| refused.age)
}

fn note_observing(brokers: &[i32]) {
    if !brokers.is_empty() {
        let ids = abbreviated_list(brokers);
        output::note(&format!("brokers in observe mode, which refuse nothing: {ids}"));
    }
}

fn verdict(DecisionRow { question, rule, allowed, .. }: &DecisionRow<'_>) -> String {
    let Question { address, operation, .. } = question;
    let principal = client_text(question);
    let may = if *allowed { "may" } else { "may not" };
    let request = format!("{principal} at {address} {may} {operation} {}", resource_text(question));
    format!("{}\n  rule: {}\n", printable(&request), printable(rule))
}

fn client_text(Question { principal, groups, .. }: &Question) -> String {
    match groups.names() {
        None => format!("{principal} (unknown groups)"),
        Some(names) if names.is_empty() => principal.to_string(),
        Some(names) => {
            let quote = |name: String| if name.contains(',') { format!("{name:?}") } else { name };
            let names = Vec::from_iter(names.into_iter().map(quote));
            format!("{principal} (in {})", shorten(names.join(", ")))
        }
    }
}

fn resource_text(question: &Question) -> String {
    match &question.resource_name {
        Some(name) => format!("{} {name}", question.resource_type),
        None => format!("any {}", question.resource_type),
    }
}

fn rule_text(rule: &Rule) -> String {
    match rule {
        Rule::SuperUser => "a super user may do everything".to_owned(),
        Rule::Acl(acl) => acl.to_string(),
        Rule::NoAclFound => {
            "no ACL covers the resource, and allow.everyone.if.no.acl.found=true".to_owned()
        }
        Rule::DefaultDeny => "no ACL allows it".to_owned(),
    }
}

fn refusals_text(refusals: &[DecisionRow<'_>]) -> String {
    let columns = ["ago", "principal", "host", "api", "operation", "resource", "rule"];
    let cells = |row: &DecisionRow<'_>| {
        let prefix = if row.allowed { "now allowed: " } else { "" };
        let refused = row.refused.as_ref();
        vec![
            show_age(refused.map_or(Duration::ZERO, |refused| refused.age)),
            client_text(row.question),
            row.host.clone(),
            refused.map_or("", |refused| refused.api).to_owned(),
            row.operation.to_owned(),
            shorten(resource_text(row.question)),
            format!("{prefix}{}", row.rule),
        ]
    };
    let table = format_table(&columns.map(|name| (name, Align::Left)), refusals.iter().map(cells));
    table + &commands_text(refusals)
}

fn commands_text(decisions: &[DecisionRow<'_>]) -> String {
    let mut seen = BTreeSet::new();
    let commands = decisions.iter().flat_map(|row| &row.commands).map(ToString::to_string);
    let new = commands.filter(|command| seen.insert(command.clone()));
    let mut text: String = new.map(|command| format!("  {command}\n")).collect();
    if !text.is_empty() {
        text.insert_str(0, "\nTo allow these requests, if you trust their clients:\n");
    }
    let refused = || decisions.iter().filter(|it| !it.allowed).map(|it| it.question);
    let is_first_step = |it: &Question| {
        (it.operation, it.resource_type) == (AclOperation::Describe, ResourceType::Topic)
    };
    if refused().any(is_first_step) {
        text += &for_this_cluster(advice![
            "\nA client needs Describe first, and then Read or Write. ",
            suggest("acl add"),
            " with --producer or --consumer grants all that it needs.\n"
        ]);
    }
    if refused().any(|it| it.groups.is_unknown()) {
        text += "\nWith unknown groups, every group's Deny applies, and no group's Allow. The \
                 groups are unknown if the token lacks their claim, if the listener lacks \
                 sasl.oauthbearer.groups.claim.name, and for the dead letters of a user without a \
                 password. If your provider omits the claim only for users without groups, set \
                 sasl.oauthbearer.groups.claim.optional=true on every node.\n";
    }
    if refused().any(|it| it.principal.is_anonymous()) {
        text += "\nUser:ANONYMOUS is every client without a login. Give those clients a user.\n";
    }
    text
}

fn anonymous_text(clients: &[AnonymousRow<'_>]) -> String {
    if clients.is_empty() {
        return "The brokers have seen no anonymous clients.\n".to_owned();
    }
    let row = |client: &AnonymousRow<'_>| {
        let AnonymousRow { host, listener, client_id, age, .. } = client;
        vec![show_age(*age), host.clone(), (*listener).to_owned(), shorten((*client_id).to_owned())]
    };
    let columns = ["ago", "host", "listener", "client"].map(|name| (name, Align::Left));
    format!("Clients that have not logged in:\n{}", format_table(&columns, clients.iter().map(row)))
}

/// Truncates a client's text, which would otherwise widen every row of a table.
fn shorten(text: String) -> String {
    const BYTES_MAX: usize = 120;
    match text.len() > BYTES_MAX {
        true => format!("{}...", &text[..text.floor_char_boundary(BYTES_MAX)]),
        false => text,
    }
}

fn rows(decisions: &[Decision]) -> Vec<DecisionRow<'_>> {
    let flags = connection_flags::current();
    let rows = decisions.iter().map(|decision| {
        let Decision { question, rule, refused } = decision;
        let commands = remedy::commands(decision).into_iter();
        DecisionRow {
            principal: question.principal.as_str(),
            groups: question.groups.names(),
            host: question.address.to_string(),
            operation: question.operation.name(),
            resource_type: question.resource_type.name(),
            resource: question.resource_name.as_deref(),
            allowed: rule.allows(),
            rule: rule_text(rule),
            commands: commands.map(|command| command.with_flags(&flags)).collect(),
            refused: refused.as_ref().map(|refused| RefusalRow {
                api: &refused.api,
                seconds_ago: refused.age.as_secs(),
                enforced: refused.was_enforced,
                age: refused.age,
            }),
            question,
        }
    });
    rows.collect()
}

fn anonymous_row((client, age): &(AnonymousClient, Duration)) -> AnonymousRow<'_> {
    AnonymousRow {
        host: client.address.to_string(),
        listener: &client.listener,
        client_id: &client.client_id,
        seconds_ago: age.as_secs(),
        age: *age,
    }
}
