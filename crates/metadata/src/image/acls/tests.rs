//! Tests of the ACL indexes, decisions and filters. `tests/clients/acl_oracle.rs` compares the
//! decisions with Kafka's.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tidelog_types::{
    Groups, Principal,
    acl::{AclOperation, AclPermission, Resource, Rule},
};

use super::*;

/// Parses `PERMISSION USER HOST OPERATION TOPIC`. A topic that ends in `+` is a prefix.
pub(crate) fn acl(text: &str) -> Acl {
    let words: Vec<&str> = text.split(' ').collect();
    let [permission, user, host, operation, topic] = words[..] else { panic!("{text}") };
    let prefix = topic.strip_suffix('+');
    Acl {
        resource_type: ResourceType::Topic,
        pattern_type: prefix.map_or(PatternType::Literal, |_| PatternType::Prefixed),
        resource_name: prefix.unwrap_or(topic).to_owned(),
        principal: Principal::user(user),
        host: host.to_owned(),
        operation: *AclOperation::ALL.iter().find(|it| it.name() == operation).expect("known"),
        permission: *AclPermission::ALL.iter().find(|it| it.name() == permission).expect("known"),
    }
}

fn image(acls: &[&str]) -> AclsImage {
    let mut image = AclsImage::default();
    acls.iter().for_each(|text| image.replay(&acl(text), true));
    image
}

fn describe_orders(image: &AclsImage, config: &AuthorizerConfig, principal: &Principal) -> Rule {
    let requester = Requester::new(principal, &Groups::NONE, [10, 0, 0, 7].into());
    image.decide(config, &requester, AclOperation::Describe, Resource::topic("orders")).cloned()
}

#[test]
fn a_decision_names_its_rule() {
    let config = AuthorizerConfig { allows_if_no_acl_found: true, ..AuthorizerConfig::default() };
    let by = |text| Rule::Acl(acl(text));
    for (acls, expected) in [
        (&["Allow ann * All order", "Allow ann * All orders1+"][..], Rule::NoAclFound),
        (&["Allow bob * All or+"], Rule::DefaultDeny),
        (&["Allow ann 10.0.0.8 All orders", "Allow ann * Create *"], Rule::DefaultDeny),
        (&["Allow * * All *", "Allow ann * Read orders"], by("Allow ann * Read orders")),
        (&["Allow ann * Write o+", "Deny ann * Write *"], by("Allow ann * Write o+")),
        (&["Allow ann * All orders", "Deny * 10.0.0.7 All o+"], by("Deny * 10.0.0.7 All o+")),
        (&["Allow ann * All *", "Deny * 10.0.0.0/8 All o+"], by("Deny * 10.0.0.0/8 All o+")),
        (
            &["Allow ann 10.0.0.0/29 All *", "Deny * 10.0.0.8/29 All *"],
            by("Allow ann 10.0.0.0/29 All *"),
        ),
    ] {
        let rule = describe_orders(&image(acls), &config, &Principal::user("ann"));
        assert_eq!(rule, expected, "{acls:?}");
    }
}

#[test]
fn no_deny_applies_to_super_users_or_to_the_operator_socket() {
    let (image, root) = (image(&["Deny * * All *"]), Principal::user("root"));
    let super_users = [root.clone()].into();
    let config = AuthorizerConfig { super_users, ..AuthorizerConfig::default() };
    for principal in [root, Principal::operator()] {
        assert_eq!(describe_orders(&image, &config, &principal), Rule::SuperUser);
    }
    assert!(!describe_orders(&image, &config, &Principal::user("Operator:socket")).allows());
}

#[test]
fn a_requester_may_write_to_some_topic_unless_every_allow_is_cancelled() {
    let (config, ann) = (AuthorizerConfig::default(), Principal::user("ann"));
    let requester = Requester::new(&ann, &Groups::NONE, [10, 0, 0, 7].into());
    for (acls, deciding) in [
        (&["Allow ann * Read a"][..], None),
        (&["Allow ann * Write a", "Deny * * All a"], Some(1)),
        (&["Allow ann * Write a", "Deny * 10.0.0.0/8 All a"], Some(1)),
        (&["Allow ann * Write a+", "Deny * * All a"], Some(0)),
        (&["Allow ann * Write ab+", "Deny ann * Write a+"], Some(1)),
        (&["Allow ann * Write a", "Deny ann * Write *"], Some(1)),
        (&["Allow * * Write *", "Deny ann * Write h+"], Some(0)),
    ] {
        let image = image(acls);
        let rule = image.decide_any(&config, &requester, AclOperation::Write, ResourceType::Topic);
        let expected = deciding.map_or(Rule::DefaultDeny, |index| Rule::Acl(acl(acls[index])));
        assert_eq!(rule.cloned(), expected, "{acls:?}");
    }
}

#[test]
fn a_filter_compares_names_according_to_its_pattern() {
    let acls = ["Allow a * Read *", "Allow b * Read or+", "Allow c * Read or", "Deny d * All ord"];
    let image = image(&acls);
    for (pattern, name, expected) in [
        (PatternFilter::Any, None, "abcd"),
        (PatternFilter::Any, Some("or"), "bc"),
        (PatternFilter::Any, Some("*"), "a"),
        (PatternFilter::Match, Some("ord"), "abd"),
        (PatternFilter::Only(PatternType::Literal), None, "acd"),
        (PatternFilter::Only(PatternType::Prefixed), Some("or"), "b"),
        (PatternFilter::Only(PatternType::Prefixed), Some("ord"), ""),
    ] {
        let (resource_type, resource_name) = (Some(ResourceType::Topic), name.map(str::to_owned));
        let filter = AclFilter { resource_type, resource_name, pattern, ..AclFilter::default() };
        let users: String = image.matching(&filter).map(|acl| acl.principal.name()).collect();
        assert_eq!(users, expected, "{filter:?}");
    }
}

#[test]
fn one_more_acl_copies_a_small_part_of_the_image() {
    let mut before = AclsImage::default();
    (0..10_000).for_each(|topic| before.replay(&acl(&format!("Allow a * Read {topic}")), true));
    let mut after = before.clone();
    after.replay(&acl("Allow a * Read 5x"), true);
    let lists = before.index(ResourceType::Topic, PatternType::Literal).0.iter();
    // Each ACL is in two indexes.
    let copied = lists.filter(|(_, it)| Arc::strong_count(it) > 1 || Arc::strong_count(&it[0]) > 2);
    assert!((1..1_024).contains(&copied.count()));
    assert_eq!((before.iter().count(), after.iter().count()), (10_000, 10_001));
}

proptest! {
    #[test]
    fn the_index_finds_exactly_the_prefixes_that_remain(
        changes in prop::collection::vec(("[abé]{1,3}", any::<bool>()), 0..40),
        name in "[abéè]{0,5}",
    ) {
        let (mut changed, mut present) = (AclsImage::default(), BTreeMap::new());
        for (prefix, is_present) in changes {
            let text = format!("Allow ann * Read {prefix}+");
            changed.replay(&acl(&text), is_present);
            present.insert(prefix, is_present.then_some(text));
        }
        present.retain(|_, text| text.is_some());
        let texts: Vec<&str> = present.values().flatten().map(String::as_str).collect();
        prop_assert_eq!(&changed, &image(&texts));
        let found = changed.index(ResourceType::Topic, PatternType::Prefixed).prefixes_of(&name);
        let found: Vec<&String> = found.map(|acls| &acls[0].resource_name).collect();
        let expected = present.keys().rev().filter(|prefix| name.starts_with(*prefix));
        prop_assert_eq!(found, expected.collect::<Vec<_>>());
    }
}

#[test]
fn a_groups_acl_applies_to_its_members_and_its_denial_also_if_the_groups_are_unknown() {
    let of_group =
        |text| Acl { principal: Principal::group(acl(text).principal.name()), ..acl(text) };
    let mut image = AclsImage { applies_groups: true, ..AclsImage::default() };
    let texts =
        ["Allow b * Read t", "Deny c 10.0.0.8 Read t", "Allow e * Read t", "Deny g * Read t"];
    let acls = texts.map(of_group);
    acls.iter().for_each(|acl| image.replay(acl, true));
    let named = |names: &str| Groups::named(names.split(' ')).expect("valid names");
    let (config, ann) = (AuthorizerConfig::default(), Principal::user("ann"));
    for (groups, deciding) in [
        (named("a c d z"), None),
        (named("a b"), Some(0)),
        (named("e"), Some(2)),
        (named("b f g"), Some(3)),
        (Groups::UNKNOWN, Some(3)),
    ] {
        let requester = Requester::new(&ann, &groups, [10, 0, 0, 7].into());
        let rule = image.decide(&config, &requester, AclOperation::Read, Resource::topic("t"));
        let expected = deciding.map_or(Rule::DefaultDeny, |index| Rule::Acl(&acls[index]));
        assert_eq!(rule, expected, "{groups:?}");
    }
}

#[test]
fn a_removed_acl_of_a_network_leaves_no_trace() {
    let texts = ["Deny ann 10.0.0.0/8 Read t", "Deny bob 10.0.0.0/8 Read t"];
    let mut changed = image(&texts);
    changed.replay(&acl(texts[1]), false);
    assert_eq!(changed, image(&texts[..1]));
}
