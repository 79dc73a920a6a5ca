//! `tidelog acl add`, `list` and `delete`, which work with any Kafka-compatible broker.

use std::collections::BTreeSet;

use kafka_protocol::messages::{CreateAclsRequest, DeleteAclsRequest};
use tidelog_admin::{
    acl::{ACLS_VERSION, AclRow, check, describe},
    advice,
    advice::suggest,
    cluster_facts::require_supported,
    command_error::{Exit, Failure},
    text::{count, printable},
};
use tidelog_protocol::acl_messages;
use tidelog_types::{
    Principal,
    acl::{Acl, AclOperation, AclPermission, PatternType, Resource, ResourceType, WILDCARD},
    acl_filter::{AclFilter, PatternFilter},
    principal::GROUP,
};

use super::{AclArgs, AddArgs, DeleteArgs, ListArgs, Selection};
use crate::{
    cluster_connection::connect,
    common_args::Output,
    connection_flags::for_this_cluster,
    output::{self, Align, format_table},
    prompt::{confirm, has_terminal},
    security_level,
};

/// How many ACLs one request deletes. So many of the longest fit into a frame.
const DELETIONS_MAX: usize = 400;

const GROUP_DENY_EFFECT: &str = "a group's Deny also stops every token without the groups claim, \
    unless the nodes have sasl.oauthbearer.groups.claim.optional=true, and the dead letters of \
    users without a password. It doesn't stop clients with a password or a certificate, who have \
    no groups";

pub(super) async fn add(args: &AddArgs) -> Result<(), Failure> {
    let acls = args.acls.to_acls()?;
    args.acls.selection.check_literal_names()?;
    let mut cluster = connect(&args.brokers).await?;
    if acls.iter().any(|acl| acl.principal.is_group()) {
        require_supported(&cluster).await?;
        security_level::note_inactive_acls(&cluster).await?;
    }
    for principal in args.acls.selection.principals.iter().filter(|it| is_misspelled(it)) {
        output::note(&format!(
            "warning: no client of Tidelog is {:?}; write User:NAME or Group:NAME",
            principal.as_str()
        ));
    }
    if acls.iter().any(|acl| acl.principal.is_group() && acl.permission == AclPermission::Deny) {
        output::note(GROUP_DENY_EFFECT);
        if !args.yes && has_terminal() {
            output::note(table(&acls).trim_end());
            confirm(&format!("Add {}?", count(acls.len() as u64, "ACL")), "nothing is added")?;
            cluster = connect(&args.brokers).await?;
        }
    }
    let creations = acls.iter().map(acl_messages::to_creation).collect();
    let request = CreateAclsRequest::default().with_creations(creations);
    let response = cluster.send(&request, ACLS_VERSION).await?;
    let (mut added, mut outcome) = (Vec::new(), Ok(()));
    for (index, acl) in acls.into_iter().enumerate() {
        let result = response.results.get(index);
        let (code, text) =
            result.map_or((-1, None), |it| (it.error_code, it.error_message.as_deref()));
        let what = format!("cannot add \"{}\"", printable(&acl.to_string()));
        added.extend((code == 0).then_some(acl));
        outcome = outcome.and(check(code, &what, text));
    }
    if !added.is_empty() {
        output::text(&format!("added {}:\n{}", count(added.len() as u64, "ACL"), table(&added)))?;
    }
    outcome
}

/// Kafka's plug-ins may know such a principal, so it is no error.
fn is_misspelled(principal: &Principal) -> bool {
    let name = principal.name();
    match principal.is_group() {
        true => name.is_empty() || name.trim_ascii() != name,
        false => *principal != Principal::user(name),
    }
}

pub(super) async fn list(args: &ListArgs) -> Result<(), Failure> {
    let cluster = connect(&args.brokers).await?;
    let filters = args.selection.to_filters(|_| PatternFilter::Match);
    let acls = describe(&cluster, &filters).await?;
    if acls.iter().any(|acl| acl.principal.is_group()) {
        security_level::note_inactive_acls(&cluster).await?;
    }
    match args.output {
        Output::Json => output::json(&Vec::from_iter(acls.iter().map(AclRow::from))),
        Output::Table if acls.is_empty() => {
            output::note(&for_this_cluster(advice![
                "found no ACL; ",
                suggest("acl add"),
                " creates one"
            ]));
            Ok(())
        }
        Output::Table => output::text(&table(&acls)),
    }
}

/// Deletes exactly the ACLs that it has shown, even if more match by then.
pub(super) async fn delete(args: &DeleteArgs) -> Result<(), Failure> {
    args.acls.check_operations()?;
    let mut cluster = connect(&args.brokers).await?;
    let pattern = |resource: Resource<'_>| PatternFilter::Only(args.acls.pattern_type(resource));
    let mut acls = describe(&cluster, &args.acls.selection.to_filters(pattern)).await?;
    acls.retain(|acl| args.acls.matches_entry(acl));
    if acls.is_empty() {
        return Err(Failure::new(Exit::NotFound, "no ACL matches").tip(advice![
            suggest("acl list"),
            " shows all ACLs. To delete a Deny or prefixed ACL, add --deny or --prefix"
        ]));
    }
    let number = count(acls.len() as u64, "ACL");
    if !args.yes {
        output::note(table(&acls).trim_end());
        confirm(&format!("Delete {number}?"), "nothing is deleted")?;
        cluster = connect(&args.brokers).await?;
    }
    for chunk in acls.chunks(DELETIONS_MAX) {
        let filters = chunk.iter().map(|acl| acl_messages::to_delete_filter(&AclFilter::only(acl)));
        let request = DeleteAclsRequest::default().with_filters(filters.collect());
        for result in cluster.send(&request, ACLS_VERSION).await?.filter_results {
            check(result.error_code, "cannot delete ACLs", result.error_message.as_deref())?;
            for it in result.matching_acls {
                check(it.error_code, "cannot delete an ACL", it.error_message.as_deref())?;
            }
        }
    }
    output::text(&format!("deleted {number}:\n{}", table(&acls)))
}

impl AclArgs {
    fn to_acls(&self) -> Result<Vec<Acl>, Failure> {
        self.check_operations()?;
        if self.selection.principals.iter().any(|it| it.is_group() && it.name() == WILDCARD) {
            let failure = Failure::new(Exit::Usage, "Group:* is not a wildcard");
            return Err(failure.tip("name each group, or use --user '*' for all users"));
        }
        let hosts = if self.hosts.is_empty() { &[WILDCARD.to_owned()][..] } else { &self.hosts };
        let mut acls = BTreeSet::new();
        for principal in self.selection.all_principals() {
            for resource in self.selection.resources() {
                for operation in self.operations_on(resource.resource_type) {
                    acls.extend(hosts.iter().map(|host| Acl {
                        resource_type: resource.resource_type,
                        pattern_type: self.pattern_type(resource),
                        resource_name: resource.name.to_owned(),
                        principal: principal.clone(),
                        host: host.clone(),
                        operation,
                        permission: self.permission(),
                    }));
                }
            }
        }
        Ok(acls.into_iter().collect())
    }

    /// Returns whether the flags select an ACL's operation, host and permission.
    fn matches_entry(&self, acl: &Acl) -> bool {
        let operations = self.operations_on(acl.resource_type);
        acl.permission == self.permission()
            && (self.hosts.is_empty() || self.hosts.contains(&acl.host))
            && (operations.is_empty() || operations.contains(&acl.operation))
    }

    /// Rejects flags that describe an ACL without effect.
    fn check_operations(&self) -> Result<(), Failure> {
        let usage = |text| Err(Failure::new(Exit::Usage, text));
        for Resource { resource_type, name } in self.selection.resources() {
            let operations = self.operations_on(resource_type);
            if self.prefix && name == WILDCARD {
                return usage("* is not a wildcard in a prefix: leave out --prefix".to_owned());
            }
            if operations.is_empty() && (self.producer || self.consumer) {
                return usage(format!(
                    "--producer or --consumer grants no operation on a {resource_type}"
                ));
            }
            operations.into_iter().try_for_each(|it| check_applies(it, resource_type))?;
        }
        Ok(())
    }

    fn operations_on(&self, resource_type: ResourceType) -> BTreeSet<AclOperation> {
        use AclOperation::{Create, Describe, Read, Write};
        let (producer, consumer): (&[_], &[_]) = match resource_type {
            ResourceType::Topic => (&[Write, Describe, Create], &[Read, Describe]),
            ResourceType::TransactionalId => (&[Write, Describe], &[]),
            ResourceType::Group => (&[], &[Read]),
            _ => (&[], &[]),
        };
        let producer = producer.iter().filter(|_| self.producer);
        let consumer = consumer.iter().filter(|_| self.consumer);
        self.operations.iter().chain(producer).chain(consumer).copied().collect()
    }

    fn pattern_type(&self, resource: Resource<'_>) -> PatternType {
        match self.prefix && resource != Resource::CLUSTER {
            true => PatternType::Prefixed,
            false => PatternType::Literal,
        }
    }

    fn permission(&self) -> AclPermission {
        if self.deny { AclPermission::Deny } else { AclPermission::Allow }
    }
}

/// Rejects an operation that no request performs on resources of this type.
pub(super) fn check_applies(operation: AclOperation, to: ResourceType) -> Result<(), Failure> {
    if operation == AclOperation::All || to.operations().contains(&operation) {
        return Ok(());
    }
    let names: Vec<&str> = to.operations().iter().map(|operation| operation.name()).collect();
    let text =
        format!("{operation} is not an operation on a {to}; expected one of {}", names.join(", "));
    Err(Failure::new(Exit::Usage, text))
}

impl Selection {
    /// Finds names that look like a pattern or a list. Their ACLs, above all denials, would match
    /// nothing. No topic can have such a name, but a group or a user can.
    fn check_literal_names(&self) -> Result<(), Failure> {
        const TIP: &str = "repeat the flag for each name; --prefix matches a resource's beginning";
        let is_doubtful = |name: &&String| *name != WILDCARD && name.contains(['*', ',']);
        if let Some(name) = self.topics.iter().find(is_doubtful) {
            return Err(Failure::new(Exit::Usage, format!("no topic can be named {name}")).tip(TIP));
        }
        for name in self.users.iter().filter(|name| name.starts_with(GROUP)) {
            let name = printable(name);
            output::note(&format!("warning: --user {name} is a user; a group needs --principal"));
        }
        // A certificate's subject has commas.
        let users = self.users.iter().filter(|name| !name.contains('='));
        for name in users.chain(&self.groups).chain(&self.transactional_ids).filter(is_doubtful) {
            output::note(&format!("warning: {} is one literal name; {TIP}", printable(name)));
        }
        Ok(())
    }

    /// Returns a filter for each pair of a principal and a resource.
    fn to_filters(&self, pattern: impl Fn(Resource<'_>) -> PatternFilter) -> Vec<AclFilter> {
        let mut filters = Vec::new();
        for principal in each_or_any(self.all_principals()) {
            filters.extend(each_or_any(self.resources()).into_iter().map(|resource| AclFilter {
                resource_type: resource.map(|it| it.resource_type),
                resource_name: resource.map(|it| it.name.to_owned()),
                pattern: resource.map_or(PatternFilter::Any, &pattern),
                principal: principal.as_ref().map(ToString::to_string),
                ..AclFilter::default()
            }));
        }
        filters
    }
}

fn each_or_any<T>(values: Vec<T>) -> Vec<Option<T>> {
    if values.is_empty() { vec![None] } else { values.into_iter().map(Some).collect() }
}

fn table(acls: &[Acl]) -> String {
    let columns = ["principal", "permission", "operation", "type", "name", "pattern", "host"];
    let row = |acl: &Acl| {
        let AclRow { principal, permission, operation, resource_type, resource, pattern, host } =
            AclRow::from(acl);
        let cells =
            [&*principal, permission, operation, resource_type, &*resource, pattern, &*host];
        cells.map(str::to_owned).to_vec()
    };
    format_table(&columns.map(|name| (name, Align::Left)), acls.iter().map(row))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct AddLine {
        #[command(flatten)]
        args: AddArgs,
    }

    fn added(line: &str) -> Result<Vec<String>, String> {
        let words = ["add"].into_iter().chain(line.split(' '));
        let parsed = AddLine::try_parse_from(words).map_err(|error| error.to_string())?;
        let acls = parsed.args.acls.to_acls().map_err(|failure| failure.to_string())?;
        Ok(acls.iter().map(|acl| acl.to_string().replace("Allow User:a from * to ", "")).collect())
    }

    #[test]
    fn flags_describe_the_same_acls_as_those_of_kafka_acls() {
        for (line, expected) in [
            (
                "-u a --producer -t t --transactional-id x",
                "Write Topic t, Create Topic t, Describe Topic t, Write TransactionalId x, \
                 Describe TransactionalId x",
            ),
            ("-u a --consumer -t t -g g", "Read Topic t, Describe Topic t, Read Group g"),
            (
                "-u a --operation ALTER_CONFIGS -t t --cluster --prefix",
                "AlterConfigs Topic prefix t, AlterConfigs Cluster kafka-cluster",
            ),
            (
                "--principal Team:CN=b,O=c --deny --operation all -g * --host ::1",
                "Deny Team:CN=b,O=c from 0:0:0:0:0:0:0:1 to All Group *",
            ),
        ] {
            assert_eq!(added(line).unwrap().join(", "), expected);
        }
    }

    #[test]
    fn flags_for_an_acl_without_effect_are_rejected() {
        for (line, expected) in [
            ("--producer -t t", "--user"),
            ("-u a --operation read", "--topic"),
            ("-u a -t t", "--operation"),
            ("--principal Group:* --producer -t t", "not a wildcard"),
            ("-u a --consumer -t t", "--group"),
            ("-u a --producer -t t -g g", "no operation on a Group"),
            ("-u a --operation write -g g", "expected one of Read, Delete"),
            ("-u a --operation fly -t t", "expected one of All, Read"),
            ("-u a --operation read -t * --prefix", "leave out --prefix"),
            ("-u a --operation read -t t --host 10.0.0.0/33", "expected an IP address"),
        ] {
            let error = added(line).unwrap_err();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
