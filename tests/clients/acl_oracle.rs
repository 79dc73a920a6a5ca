//! Compares the authorizer's decisions with those of Kafka's `StandardAuthorizer`, which runs from
//! its published jar. Kafka has no groups, so it gets their ACLs as ACLs of each member.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::IpAddr,
};

use tidelog_metadata::{
    Controller, MetadataImage, MetadataRecord,
    image::acls::{AuthorizerConfig, Requester},
};
use tidelog_testkit::sized;
use tidelog_tests::{
    external_programs::{java, run},
    seeded_random::Random,
};
use tidelog_types::{
    Groups, Principal, Uuid,
    acl::{Acl, AclOperation, AclPermission, PatternType, Resource, ResourceType},
};

const QUESTIONS_PER_ACL_SET: usize = 100;
/// Names are short words of these letters, so that many are prefixes of others. Kafka orders them
/// by UTF-16 units and Tidelog by bytes. With letters below `*`, Kafka's search may never end.
const LETTERS: &[&str] = &["a", "a", "a", "b", "b", "*", "é", "😀", "😁", "\u{ff21}"];
/// The wildcard, and the name that `authorizeByResourceType` tries, with one of its prefixes.
const SPECIAL_NAMES: &[&str] = &["*", "*", "*", "hardcode", "hard"];
/// The last appears only in ACLs: Kafka throws an exception for a user named `*`.
const PRINCIPALS: &[&str] =
    &["User:a", "User:a", "User:A", "User:a:b", "Team:a", "Team:*", "User:*"];
/// They resemble users, the wildcard and each other.
const GROUPS: &[&str] = &["a", "A", "a:b", "ab", "*", "é", "z"];
const CLIENTS: &[&str] = PRINCIPALS.split_at(PRINCIPALS.len() - 1).0;
const ADDRESSES: &[&str] = &["10.0.0.1", "10.0.0.10", "::ffff:10.0.0.1", "::1", "2001:db8::a0"];
const HOSTS: &[&str] = &["10.0.0.1", "::1", "0:0:0:0:0:0:0:1", "2001:db8:0:0:0:0:0:a0", ""];

/// The input for Kafka, and each of its questions with Tidelog's decision.
#[derive(Default)]
struct Comparison {
    input: String,
    decisions: Vec<(bool, String)>,
}

#[test]
fn random_questions_get_the_decisions_of_kafkas_authorizer() {
    let (mut random, mut comparison) = (Random::new("acl_oracle"), Comparison::default());
    let questions = sized(10_000, 100_000);
    for _ in 0..questions / QUESTIONS_PER_ACL_SET {
        comparison.add_acl_set(&mut random);
    }
    let output = run(java("java", "clients.AclOracle"), &comparison.input);
    assert_eq!(output.lines().count(), questions);
    for (kafkas, (is_allowed, question)) in output.lines().zip(&comparison.decisions) {
        assert_eq!(if *is_allowed { "ALLOWED" } else { "DENIED" }, kafkas, "{question}");
    }
    let allowed = comparison.decisions.iter().filter(|(is_allowed, _)| *is_allowed).count();
    eprintln!("Kafka and Tidelog both allow {allowed} of {questions} requests");
    assert!((questions / 5..questions * 4 / 5).contains(&allowed), "the sample is one-sided");
}

impl Comparison {
    fn add_acl_set(&mut self, random: &mut Random) {
        let super_user = (random.below(4) == 0).then(|| client(random));
        let allows_if_no_acl_found = random.below(3) == 0;
        let super_users = super_user.as_ref().map_or("", Principal::as_str);
        self.write(&[&"configure", &super_users, &allows_if_no_acl_found]);
        let config = AuthorizerConfig {
            super_users: super_user.into_iter().collect(),
            allows_if_no_acl_found,
        };
        // A set uses few types and operations, so that its ACLs interact.
        let types = [pick(random, ResourceType::ALL), pick(random, ResourceType::ALL)];
        let implied = pick(random, &[AclOperation::Describe, AclOperation::DescribeConfigs]);
        let mut operations = [(); 4].map(|()| pick(random, &AclOperation::ALL[1..]));
        (operations[0], operations[1]) = (AclOperation::All, implied);
        let count = pick(random, &[0, 5, 20, 50, 100, 200]);
        let acls: BTreeSet<Acl> = (0..count).map(|_| acl(random, &types, &operations)).collect();
        let groups = BTreeMap::from_iter(CLIENTS.iter().map(|it| (*it, groups(random))));
        for it in &with_user_acls(&acls, &groups) {
            let (operation, kind) = (it.operation.code(), it.resource_type.code());
            let (pattern, permission) = (it.pattern_type.code(), it.permission.code());
            let (user, name) = (&it.principal, &it.resource_name);
            self.write(&[&"acl", user, &it.host, &operation, &kind, name, &pattern, &permission]);
        }
        let image =
            image_with(acls, (0..count).map(|_| acl(random, &types, &operations)).collect());
        for _ in 0..QUESTIONS_PER_ACL_SET {
            let (operation, resource_type) = (pick(random, &operations[1..]), pick(random, &types));
            let (user, address) = (client(random), pick(random, ADDRESSES));
            let groups = &groups[user.as_str()];
            let requester =
                Requester::new(&user, groups, address.parse::<IpAddr>().expect("an address"));
            let name = if random.below(50) == 0 { String::new() } else { name(random, 4) };
            let (verb, rule) = match random.below(5) {
                0 => {
                    let rule =
                        image.acls().decide_any(&config, &requester, operation, resource_type);
                    ("decide-any", rule)
                }
                _ => {
                    let resource = Resource { resource_type, name: &name };
                    ("decide", image.acls().decide(&config, &requester, operation, resource))
                }
            };
            self.write(&[&verb, &user, &address, &operation.code(), &resource_type.code(), &name]);
            let question = format!("{verb} {user} {address} {operation} {resource_type} {name:?}");
            self.decisions.push((rule.allows(), format!("{question} {groups:?}: {rule:?}")));
        }
    }

    fn write(&mut self, fields: &[&dyn ToString]) {
        let fields: Vec<String> = fields.iter().map(|field| field.to_string()).collect();
        writeln!(self.input, "{}", fields.join("\t")).expect("a string can grow");
    }
}

/// Adds a copy of each group ACL for each client to which it applies. The original matches no
/// client in Kafka, but still covers its resources.
fn with_user_acls(acls: &BTreeSet<Acl>, clients: &BTreeMap<&str, Groups>) -> BTreeSet<Acl> {
    let mut all = acls.clone();
    for (client, groups) in clients {
        let applies = |acl: &&Acl| match groups.is_unknown() {
            true => acl.principal.is_group() && acl.permission == AclPermission::Deny,
            false => groups.principals().contains(&acl.principal),
        };
        let principal = Principal::parse(client).expect("a type and a name");
        let copy = |acl: &Acl| Acl { principal: principal.clone(), ..acl.clone() };
        all.extend(acls.iter().filter(applies).map(copy));
    }
    all
}

fn groups(random: &mut Random) -> Groups {
    match random.below(8) {
        7 => Groups::UNKNOWN,
        count => Groups::named((0..count).map(|_| pick(random, GROUPS))).expect("few groups"),
    }
}

/// Returns an image with `acls`, in which the others have existed and were deleted.
fn image_with(acls: BTreeSet<Acl>, others: BTreeSet<Acl>) -> MetadataImage {
    let mut controller = Controller::new(Default::default());
    controller.replay_all(&controller.bootstrap(Uuid([7; 16])).records);
    let all: Vec<Acl> = acls.union(&others).cloned().collect();
    let record = |acl: &Acl, is_present| MetadataRecord::Acl { acl: acl.clone(), is_present };
    let created = all.iter().map(|acl| record(acl, true));
    let deleted = others.difference(&acls).map(|acl| record(acl, false));
    controller.replay_all(&Vec::from_iter(created.chain(deleted)));
    controller.image().clone()
}

fn acl(random: &mut Random, types: &[ResourceType], operations: &[AclOperation]) -> Acl {
    Acl {
        resource_type: pick(random, types),
        pattern_type: pick(random, PatternType::ALL),
        resource_name: name(random, 3),
        principal: match random.below(3) {
            0 => Principal::group(pick(random, GROUPS)),
            _ => Principal::parse(pick(random, PRINCIPALS)).expect("a type and a name"),
        },
        host: if random.below(3) == 0 { pick(random, HOSTS) } else { "*" }.to_owned(),
        operation: pick(random, operations),
        permission: if random.below(4) == 0 { AclPermission::Deny } else { AclPermission::Allow },
    }
}

fn name(random: &mut Random, letters_max: u64) -> String {
    match random.below(8) {
        0 => pick(random, SPECIAL_NAMES).to_owned(),
        _ => (0..=random.below(letters_max)).map(|_| pick(random, LETTERS)).collect(),
    }
}

fn client(random: &mut Random) -> Principal {
    Principal::parse(pick(random, CLIENTS)).expect("a type and a name")
}

fn pick<T: Copy>(random: &mut Random, values: &[T]) -> T {
    values[random.index(values.len())]
}
