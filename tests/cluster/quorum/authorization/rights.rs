//! Test users, each defined by its ACLs.
//!
//! A right is written as an operation and a letter: `Read T` for the topics whose names start with
//! `mine-`, `G` for such groups, `X` for such transactional ids, and `C` for the cluster.

use std::fmt;

use kafka_protocol::messages::create_acls_request::AclCreation;
use tidelog_tests::wire::text;

/// The operations in the order of their codes, which start at 2.
const OPERATIONS: [&str; 11] = [
    "All",
    "Read",
    "Write",
    "Create",
    "Delete",
    "Alter",
    "Describe",
    "ClusterAction",
    "DescribeConfigs",
    "AlterConfigs",
    "IdempotentWrite",
];
const DENY: i8 = 2;
const ALLOW: i8 = 3;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum User {
    /// Has only these rights.
    With(Vec<&'static str>),
    /// Has all rights, but is denied this one. It exposes a check for a weaker right, which the
    /// needed one would imply. Rights on the cluster can replace others, so this user has them only
    /// if the denied right is on the cluster too.
    AllBut(&'static str),
}

impl User {
    pub fn name(&self) -> String {
        self.to_string().replace(|letter: char| !letter.is_ascii_alphabetic(), "")
    }

    pub fn acls(&self) -> Vec<AclCreation> {
        match self {
            User::With(rights) => rights.iter().map(|right| self.acl(ALLOW, right)).collect(),
            User::AllBut(denied) => {
                let on_cluster = denied.ends_with(" C").then_some("All C");
                let all = ["All T", "All G", "All X"].into_iter().chain(on_cluster);
                all.map(|right| self.acl(ALLOW, right)).chain([self.acl(DENY, denied)]).collect()
            }
        }
    }

    fn acl(&self, permission: i8, right: &str) -> AclCreation {
        let (operation, resource) = right.split_once(' ').expect("an operation and a letter");
        let operation = (2..).zip(OPERATIONS).find(|(_, name)| *name == operation);
        let (resource_type, pattern_type, name) = match resource {
            "T" => (2, PREFIXED, "mine-"),
            "G" => (3, PREFIXED, "mine-"),
            "C" => (4, LITERAL, "kafka-cluster"),
            "X" => (5, PREFIXED, "mine-"),
            other => panic!("unknown resource {other}"),
        };
        AclCreation::default()
            .with_resource_type(resource_type)
            .with_resource_pattern_type(pattern_type)
            .with_resource_name(text(name))
            .with_principal(text(&format!("User:{}", self.name())))
            .with_host(text("*"))
            .with_operation(operation.expect("a known operation").0)
            .with_permission_type(permission)
    }
}

impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            User::With(rights) if rights.is_empty() => f.write_str("no rights"),
            User::With(rights) => f.write_str(&rights.join(", ")),
            User::AllBut(denied) => write!(f, "all but {denied}"),
        }
    }
}
