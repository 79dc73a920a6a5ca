//! Builds the commands that allow a refused request. Its names come from a client without rights.

use tidelog_admin::{
    advice::{SuggestedCommand, suggest},
    text::shell_flag,
};
use tidelog_protocol::extensions::authorizer::{Decision, Question};
use tidelog_types::{
    Principal,
    acl::{AclOperation, PatternType, ResourceType, Rule, WILDCARD},
};

/// Returns the commands that allow a decision's request, in order. There is no `add` for a name
/// that would make it grant more than the client requested, and clients without a login are
/// offered no right to alter anything.
pub(super) fn commands(decision: &Decision) -> Vec<SuggestedCommand> {
    let Question { principal, operation, resource_type, resource_name, .. } = &decision.question;
    let mut commands = Vec::new();
    let is_admin_right = matches!(
        operation,
        AclOperation::Alter | AclOperation::AlterConfigs | AclOperation::ClusterAction
    );
    if decision.rule.allows()
        || is_denied_for_unknown_groups(decision)
        || (principal.is_anonymous() && is_admin_right)
    {
        return commands;
    }
    if let Rule::Acl(deny) = &decision.rule
        && let Some(resource) = resource_flag(deny.resource_type, &deny.resource_name)
    {
        let delete = suggest("acl delete --deny").words(principal_flag(&deny.principal));
        let mut delete = delete.flag("operation", deny.operation).words(resource);
        if deny.pattern_type == PatternType::Prefixed {
            delete = delete.words("--prefix");
        }
        commands.push(delete.flag("host", &deny.host));
    }
    // A shell ends an argument at a NUL.
    let is_exact = |name: &&str| !name.is_empty() && *name != WILDCARD && !name.contains('\0');
    let name =
        resource_name.as_deref().filter(|name| is_exact(name) && is_exact(&principal.name()));
    if let Some(resource) = name.and_then(|name| resource_flag(*resource_type, name)) {
        let add = suggest("acl add").words(principal_flag(principal));
        commands.push(add.flag("operation", operation).words(resource));
    }
    commands
}

/// Returns whether a group's Deny applies only because the client may be a member. Deleting it
/// would admit the real members too.
fn is_denied_for_unknown_groups(decision: &Decision) -> bool {
    decision.question.groups.is_unknown()
        && matches!(&decision.rule, Rule::Acl(acl) if acl.principal.is_group())
}

fn principal_flag(principal: &Principal) -> String {
    match principal.as_str().strip_prefix("User:") {
        Some(name) if !name.starts_with("User:") => shell_flag("user", name),
        _ => shell_flag("principal", principal.as_str()),
    }
}

fn resource_flag(resource_type: ResourceType, name: &str) -> Option<String> {
    match resource_type {
        ResourceType::Topic => Some(shell_flag("topic", name)),
        ResourceType::Group => Some(shell_flag("group", name)),
        ResourceType::TransactionalId => Some(shell_flag("transactional-id", name)),
        ResourceType::Cluster => Some("--cluster".to_owned()),
        ResourceType::DelegationToken | ResourceType::User => None,
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{
        Groups,
        acl::{Acl, AclPermission},
    };

    use super::*;

    fn remedy(user: &str, group: &str, rule: Rule) -> Vec<String> {
        let question = Question {
            principal: Principal::user(user),
            groups: Groups::NONE,
            address: [10, 0, 0, 7].into(),
            operation: AclOperation::Read,
            resource_type: ResourceType::Group,
            resource_name: Some(group.to_owned()),
        };
        let commands = commands(&Decision { question, rule, refused: None });
        commands.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_clients_names_cannot_change_what_a_command_does() {
        for (user, group, expected) in [
            ("ann", "g", Some("--user ann --operation Read --group g")),
            ("CN=a b", "$(id)'", Some(r"--user 'CN=a b' --operation Read --group '$(id)'\'''")),
            ("-u", "--cluster", Some("--user=-u --operation Read --group=--cluster")),
            ("User:b", "g", Some("--principal User:User:b --operation Read --group g")),
            ("ann", "*", None),
            ("ann", "*\0x", None),
            ("ann", "", None),
            ("*", "g", None),
        ] {
            let expected = expected.map(|flags| format!("tidelog acl add {flags}"));
            assert_eq!(remedy(user, group, Rule::DefaultDeny), Vec::from_iter(expected));
        }
    }

    #[test]
    fn a_deny_is_deleted_before_an_allow_is_added() {
        let deny = Acl {
            resource_type: ResourceType::Group,
            pattern_type: PatternType::Prefixed,
            resource_name: "g".to_owned(),
            principal: Principal::user("*"),
            host: "*".to_owned(),
            operation: AclOperation::All,
            permission: AclPermission::Deny,
        };
        let expected = [
            "delete --deny --user '*' --operation All --group g --prefix --host '*'",
            "add --user ann --operation Read --group g1",
        ];
        let expected = expected.map(|command| format!("tidelog acl {command}"));
        assert_eq!(remedy("ann", "g1", Rule::Acl(deny)), expected);
        assert_eq!(remedy("ann", "g1", Rule::SuperUser), [""; 0]);
    }
}
