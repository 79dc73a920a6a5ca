//! Queries about the authorizer's decisions, and their reports, as tagged fields of DescribeAcls.
//!
//! So `tidelog acl why` and `tidelog acl preview` need the same login and the same right as listing
//! the ACLs. Other brokers skip the unknown tag and send no report.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use bytes::Bytes;
use tidelog_types::{
    BrokerId, Groups, Principal,
    acl::{Acl, AclOperation, AclPermission, PatternType, ResourceType, Rule},
    identity::GROUPS_MAX,
};

use crate::{
    error::Malformed,
    primitive_types::{Reader, Writer as _},
};

/// The tag of both fields, chosen far above the tags that Kafka assigns. A new layout needs a new
/// tag.
const TAG: i32 = 10_000;
/// The tag of a further field, with the groups of each question.
const GROUPS_TAG: i32 = 10_001;

/// What a client requests from the authorizer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthorizerQuery {
    /// The decision of one question.
    Explain(Question),
    /// The refusals and the anonymous clients that the broker remembers.
    Recent,
}

/// Whether a principal at an address may perform an operation on a resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Question {
    /// The client's principal.
    pub principal: Principal,
    /// The client's groups.
    pub groups: Groups,
    /// The client's address.
    pub address: IpAddr,
    /// The operation.
    pub operation: AclOperation,
    /// The kind of resource.
    pub resource_type: ResourceType,
    /// The resource's name. `None` stands for any resource of the type.
    pub resource_name: Option<String>,
}

/// One broker's response to an [`AuthorizerQuery`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthorizerReport {
    /// The reporting broker.
    pub broker_id: BrokerId,
    /// Whether the broker is in observe mode.
    pub is_observing: bool,
    /// The decisions, the most recent first.
    pub decisions: Vec<Decision>,
    /// The clients that have not logged in, each with the age of its latest request.
    pub anonymous: Vec<(AnonymousClient, Duration)>,
}

/// A question and the rule that decides it now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    /// The question.
    pub question: Question,
    /// The deciding rule.
    pub rule: Rule,
    /// The refusal that raised the question, unless the query did.
    pub refused: Option<RefusedRequest>,
}

/// A refusal that a broker remembers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedRequest {
    /// The API of the first such request.
    pub api: String,
    /// The time since the latest such request, in whole seconds.
    pub age: Duration,
    /// False if observe mode let the request proceed.
    pub was_enforced: bool,
}

/// A client that sends requests without logging in.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AnonymousClient {
    /// The client's address.
    pub address: IpAddr,
    /// The listener that the client connects to.
    pub listener: String,
    /// The client's `client.id`.
    pub client_id: String,
}

impl AuthorizerQuery {
    /// Encodes the query as a request's tagged fields.
    #[must_use]
    pub fn to_tagged_fields(&self) -> BTreeMap<i32, Bytes> {
        let (mut out, mut groups) = (Vec::new(), Vec::new());
        match self {
            AuthorizerQuery::Recent => out.push(0),
            AuthorizerQuery::Explain(question) => {
                out.push(1);
                put_question(&mut out, question);
                put_groups(&mut groups, &question.groups);
            }
        }
        BTreeMap::from([(TAG, out.into()), (GROUPS_TAG, groups.into())])
    }

    /// Decodes the query of a request, if it has one.
    ///
    /// # Errors
    /// If the field is malformed.
    pub fn from_tagged_fields(fields: &BTreeMap<i32, Bytes>) -> Result<Option<AuthorizerQuery>> {
        decode(fields, |reader| match reader.int8()? {
            0 => Ok(AuthorizerQuery::Recent),
            1 => {
                let mut question = question(reader)?;
                read_groups(fields, [&mut question])?;
                Ok(AuthorizerQuery::Explain(question))
            }
            _ => Err(reader.malformed("a request of `tidelog acl` has an unknown type")),
        })
    }
}

impl AuthorizerReport {
    /// Encodes the report as a response's tagged fields.
    #[must_use]
    pub fn to_tagged_fields(&self) -> BTreeMap<i32, Bytes> {
        let (mut out, mut groups) = (Vec::new(), Vec::new());
        out.put_int32(self.broker_id.0);
        out.push(self.is_observing.into());
        out.put_count(true, Some(self.decisions.len()));
        for Decision { question, rule, refused } in &self.decisions {
            put_question(&mut out, question);
            put_groups(&mut groups, &question.groups);
            put_rule(&mut out, rule);
            out.push(refused.is_some().into());
            if let Some(RefusedRequest { api, age, was_enforced }) = refused {
                out.put_string(true, Some(api));
                put_age(&mut out, *age);
                out.push((*was_enforced).into());
            }
        }
        out.put_count(true, Some(self.anonymous.len()));
        for (AnonymousClient { address, listener, client_id }, age) in &self.anonymous {
            for text in [&address.to_string(), listener, client_id] {
                out.put_string(true, Some(text));
            }
            put_age(&mut out, *age);
        }
        BTreeMap::from([(TAG, out.into()), (GROUPS_TAG, groups.into())])
    }

    /// Decodes the report of a response, if it has one.
    ///
    /// # Errors
    /// If the field is malformed.
    pub fn from_tagged_fields(fields: &BTreeMap<i32, Bytes>) -> Result<Option<AuthorizerReport>> {
        decode(fields, |reader| {
            let mut report = AuthorizerReport {
                broker_id: BrokerId(reader.int32()?),
                is_observing: reader.int8()? != 0,
                decisions: reader.list(decision)?,
                anonymous: reader.list(|reader| {
                    let (address, listener) = (address(reader)?, reader.owned_text()?);
                    let client =
                        AnonymousClient { address, listener, client_id: reader.owned_text()? };
                    Ok((client, reader.seconds()?))
                })?,
            };
            read_groups(fields, report.decisions.iter_mut().map(|it| &mut it.question))?;
            Ok(report)
        })
    }
}

type Result<T> = std::result::Result<T, Malformed>;

fn put_question(out: &mut Vec<u8>, question: &Question) {
    out.put_string(true, Some(question.principal.as_str()));
    out.put_string(true, Some(&question.address.to_string()));
    out.extend([question.operation.code(), question.resource_type.code()].map(i8::cast_unsigned));
    out.put_string(true, question.resource_name.as_deref());
}

fn put_groups(out: &mut Vec<u8>, groups: &Groups) {
    out.push(groups.is_unknown().into());
    out.put_count(true, Some(groups.principals().len()));
    groups.principals().iter().for_each(|group| out.put_string(true, Some(group.name())));
}

fn put_rule(out: &mut Vec<u8>, rule: &Rule) {
    match rule {
        Rule::SuperUser => out.push(0),
        Rule::NoAclFound => out.push(1),
        Rule::DefaultDeny => out.push(2),
        Rule::Acl(acl) => {
            out.push(3);
            out.extend([acl.resource_type.code(), acl.pattern_type.code()].map(i8::cast_unsigned));
            for text in [&acl.resource_name, acl.principal.as_str(), &acl.host] {
                out.put_string(true, Some(text));
            }
            out.extend([acl.operation.code(), acl.permission.code()].map(i8::cast_unsigned));
        }
    }
}

fn put_age(out: &mut Vec<u8>, age: Duration) {
    out.put_unsigned_varint(age.as_secs().try_into().unwrap_or(u32::MAX));
}

fn decode<T>(
    fields: &BTreeMap<i32, Bytes>,
    read: impl FnOnce(&mut Reader<'_>) -> Result<T>,
) -> Result<Option<T>> {
    fields.get(&TAG).map(|bytes| read(&mut Reader::new(bytes))).transpose()
}

fn read_groups<'a>(
    fields: &BTreeMap<i32, Bytes>,
    questions: impl IntoIterator<Item = &'a mut Question>,
) -> Result<()> {
    let bytes = fields.get(&GROUPS_TAG).cloned().unwrap_or_default();
    let mut reader = Reader::new(&bytes);
    for question in questions {
        let is_unknown = reader.int8()? != 0;
        let count = reader.required_count(true)?;
        if count > GROUPS_MAX {
            return Err(reader.malformed("a question has too many groups"));
        }
        let names = (0..count).map(|_| reader.owned_text()).collect::<Result<Vec<_>>>()?;
        let named = Groups::named(names).map_err(|problem| reader.malformed(problem))?;
        question.groups = if is_unknown { Groups::UNKNOWN } else { named };
    }
    Ok(())
}

fn decision(reader: &mut Reader<'_>) -> Result<Decision> {
    let (question, rule) = (question(reader)?, rule(reader)?);
    let refused = match reader.int8()? {
        0 => None,
        _ => {
            let (api, age) = (reader.owned_text()?, reader.seconds()?);
            Some(RefusedRequest { api, age, was_enforced: reader.int8()? != 0 })
        }
    };
    Ok(Decision { question, rule, refused })
}

fn question(reader: &mut Reader<'_>) -> Result<Question> {
    Ok(Question {
        principal: principal(reader)?,
        groups: Groups::NONE,
        address: address(reader)?,
        operation: code(reader, AclOperation::from_code)?,
        resource_type: code(reader, ResourceType::from_code)?,
        resource_name: reader.text(true)?.map(str::to_owned),
    })
}

fn rule(reader: &mut Reader<'_>) -> Result<Rule> {
    Ok(match reader.int8()? {
        0 => Rule::SuperUser,
        1 => Rule::NoAclFound,
        2 => Rule::DefaultDeny,
        3 => Rule::Acl(Acl {
            resource_type: code(reader, ResourceType::from_code)?,
            pattern_type: code(reader, PatternType::from_code)?,
            resource_name: reader.owned_text()?,
            principal: principal(reader)?,
            host: reader.owned_text()?,
            operation: code(reader, AclOperation::from_code)?,
            permission: code(reader, AclPermission::from_code)?,
        }),
        _ => return Err(reader.malformed("the authorizer rule type is unknown")),
    })
}

fn code<T>(reader: &mut Reader<'_>, from_code: fn(i8) -> Option<T>) -> Result<T> {
    from_code(reader.int8()?).ok_or_else(|| reader.malformed("an ACL field has an unknown code"))
}

fn principal(reader: &mut Reader<'_>) -> Result<Principal> {
    Principal::parse(&reader.owned_text()?)
        .ok_or_else(|| reader.malformed("a principal has no type"))
}

fn address(reader: &mut Reader<'_>) -> Result<IpAddr> {
    reader.owned_text()?.parse().map_err(|_| reader.malformed("a field has an invalid IP address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn question() -> Question {
        Question {
            principal: Principal::user("ann"),
            groups: Groups::named(["a", "é"]).expect("valid names"),
            address: [10, 0, 0, 7].into(),
            operation: AclOperation::Write,
            resource_type: ResourceType::Topic,
            resource_name: None,
        }
    }

    /// Asserts that a value reads back, and that no part of its field does.
    fn assert_reads_back<T: PartialEq + std::fmt::Debug>(
        value: T,
        encode: fn(&T) -> BTreeMap<i32, Bytes>,
        decode: fn(&BTreeMap<i32, Bytes>) -> Result<Option<T>>,
    ) {
        let fields = encode(&value);
        assert_eq!(decode(&fields), Ok(Some(value)));
        assert_eq!(decode(&BTreeMap::new()), Ok(None));
        for (tag, field) in &fields {
            for length in 0..field.len() {
                let mut truncated = fields.clone();
                truncated.insert(*tag, field.slice(..length));
                assert!(decode(&truncated).is_err(), "{tag}: {length}");
            }
        }
    }

    #[test]
    fn a_query_reads_back_unless_it_is_truncated() {
        let named =
            Question {
                resource_name: Some("é".to_owned()), groups: Groups::UNKNOWN, ..question()
            };
        for query in [AuthorizerQuery::Recent, AuthorizerQuery::Explain(named)] {
            let decode = AuthorizerQuery::from_tagged_fields;
            assert_reads_back(query, AuthorizerQuery::to_tagged_fields, decode);
        }
    }

    #[test]
    fn a_report_reads_back_unless_it_is_truncated() {
        let acl = Acl {
            resource_type: ResourceType::Group,
            pattern_type: PatternType::Prefixed,
            resource_name: "g".to_owned(),
            principal: Principal::user("*"),
            host: "*".to_owned(),
            operation: AclOperation::All,
            permission: AclPermission::Deny,
        };
        let age = Duration::from_secs(300);
        let decision = |rule: Rule| {
            let refused = RefusedRequest { api: "Fetch".to_owned(), age, was_enforced: true };
            Decision { question: question(), refused: (!rule.allows()).then_some(refused), rule }
        };
        let rules = [Rule::SuperUser, Rule::NoAclFound, Rule::DefaultDeny, Rule::Acl(acl)];
        let (listener, client_id) = ("OLD".to_owned(), "app".to_owned());
        let client = AnonymousClient { address: [1_u16; 8].into(), listener, client_id };
        let report = AuthorizerReport {
            broker_id: BrokerId(3),
            is_observing: true,
            decisions: rules.map(decision).into(),
            anonymous: vec![(client, age)],
        };
        let decode = AuthorizerReport::from_tagged_fields;
        assert_reads_back(report, AuthorizerReport::to_tagged_fields, decode);
    }
}
