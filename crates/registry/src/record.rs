//! The records of the registry's topic, in Confluent's format.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Deserializer, Serialize, de::DeserializeOwned};
use serde_json::{Map, Value, json};

use crate::{job::Text, subject};

/// The name under which a NOOP record has a context's highest id. Confluent's registry ignores it.
const HIGHEST_ID: &str = "highest-id";
/// The same for the last gap in the ids.
const ID_GAP: &str = "id-gap";
/// The same for a deleted id. `ID/SUBJECT` follows.
const DELETED_ID: &str = "deleted-id/";
pub(crate) const RULE_SET: &str = "ruleSet";

/// A key. The scope of a setting is a subject or a context.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Schema(String, i32),
    Config(String),
    Mode(String),
    /// Soft-deletes the subject's versions up to the one in the value.
    DeleteSubject(String),
    /// Removes the soft-deleted versions in a scope.
    ClearSubject(String),
    Context(String),
    /// Keeps the highest id of a context after compaction has removed its schema.
    HighestId(String),
    /// Ends a gap in the ids of all contexts.
    Gap,
    /// Remembers that a subject outside the default context had this id.
    DeletedId(String, i32),
}

/// A record that a plan appends. A null value is a tombstone.
pub(crate) type Record = (Key, Value);
pub(crate) type Members = Map<String, Value>;

/// All that an id stands for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Schema {
    /// Another registry may have stored a type that this one doesn't know.
    pub schema_type: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub references: Vec<Reference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Metadata>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule_set: Option<Value>,
    #[serde(rename = "schema")]
    pub text: Text,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reference {
    pub name: String,
    /// Unless it names a context, it is in that of the referring schema.
    pub subject: String,
    pub version: i32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Metadata {
    #[serde(deserialize_with = "or_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: BTreeMap<String, BTreeSet<String>>,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "BTreeMap::is_empty")]
    pub properties: BTreeMap<String, String>,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "BTreeSet::is_empty")]
    pub sensitive: BTreeSet<String>,
}

#[derive(Deserialize)]
struct KeyMembers {
    keytype: String,
    subject: Option<String>,
    version: Option<i32>,
    context: Option<String>,
}

impl Key {
    /// Returns `None` for a kind of record that holds nothing which this registry serves.
    pub fn decode(bytes: &[u8]) -> Result<Option<Key>, String> {
        let key: KeyMembers =
            serde_json::from_slice(bytes).map_err(|why| format!("its key: {why}"))?;
        let scope = subject::qualify(subject::DEFAULT_CONTEXT, &key.subject.unwrap_or_default());
        Ok(Some(match (&*key.keytype, subject::split(&scope)) {
            ("SCHEMA", _) => Key::Schema(scope, key.version.ok_or("its key has no version")?),
            ("CONFIG", _) => Key::Config(scope),
            ("MODE", _) => Key::Mode(scope),
            ("DELETE_SUBJECT", _) => Key::DeleteSubject(scope),
            ("CLEAR_SUBJECT", _) => Key::ClearSubject(scope),
            ("CONTEXT", _) => Key::Context(key.context.ok_or("its key has no context")?),
            ("NOOP", (context, HIGHEST_ID)) => Key::HighestId(context.to_owned()),
            ("NOOP", (_, ID_GAP)) => Key::Gap,
            ("NOOP", (context, name)) => return Ok(Key::decode_deleted_id(context, name)),
            _ => return Ok(None),
        }))
    }

    fn decode_deleted_id(context: &str, name: &str) -> Option<Key> {
        let (id, name) = name.strip_prefix(DELETED_ID)?.split_once('/')?;
        Some(Key::DeletedId(format!(":{context}:{name}"), id.parse().ok()?))
    }

    /// Compaction compares bytes, so the members have Confluent's order.
    pub fn encode(&self) -> String {
        let of_scope = |scope: &str| match scope {
            "" => String::new(),
            _ => format!(r#","subject":{}"#, json!(scope)),
        };
        let (keytype, members) = match self {
            Key::Schema(subject, version) => {
                ("SCHEMA", format!(r#"{},"version":{version}"#, of_scope(subject)))
            }
            Key::Config(scope) => ("CONFIG", of_scope(scope)),
            Key::Mode(scope) => ("MODE", of_scope(scope)),
            Key::DeleteSubject(subject) => ("DELETE_SUBJECT", of_scope(subject)),
            Key::ClearSubject(scope) => ("CLEAR_SUBJECT", of_scope(scope)),
            Key::Context(name) => {
                ("CONTEXT", format!(r#","tenant":"default","context":{}"#, json!(name)))
            }
            Key::DeletedId(subject, id) => {
                let (context, name) = subject::split(subject);
                ("NOOP", of_scope(&format!(":{context}:{DELETED_ID}{id}/{name}")))
            }
            Key::Gap => ("NOOP", of_scope(&format!(":.:{ID_GAP}"))),
            Key::HighestId(context) => ("NOOP", of_scope(&format!(":{context}:{HIGHEST_ID}"))),
        };
        let magic = u8::from(matches!(self, Key::Schema(..)));
        format!(r#"{{"keytype":"{keytype}"{members},"magic":{magic}}}"#)
    }
}

impl Schema {
    /// Takes its members out of a record's value or a request. A rule set without rules stays.
    pub fn take_from(members: &mut Members) -> Result<Schema, String> {
        let rule_set = match take::<Value>(members, RULE_SET)? {
            Some(Value::Object(kinds)) if kinds.values().all(|rules| rules[0].is_null()) => {
                members.insert(RULE_SET.to_owned(), kinds.into());
                None
            }
            rule_set => rule_set,
        };
        Ok(Schema {
            schema_type: take(members, "schemaType")?.unwrap_or_else(|| "AVRO".to_owned()),
            references: take(members, "references")?.unwrap_or_default(),
            metadata: take(members, "metadata")?,
            rule_set,
            text: take(members, "schema")?.ok_or("the member \"schema\" is missing")?,
        })
    }

    /// Returns the record of a version with this schema. `others` are the unknown members.
    pub fn record(&self, subject: &str, version: i32, id: i32, others: &Members) -> Record {
        let mut value = json!(self);
        for (name, other) in others {
            value[name] = other.clone();
        }
        value["subject"] = subject.into();
        value["version"] = version.into();
        value["id"] = id.into();
        value["deleted"] = false.into();
        (Key::Schema(subject.to_owned(), version), value)
    }

    /// Estimates its memory. A tree takes a multiple of its text.
    pub fn bytes(&self) -> usize {
        let trees = json_bytes(&self.metadata) + json_bytes(&self.rule_set);
        self.text.len() + json_bytes(&self.references) + 8 * trees
    }
}

/// Removes a member, and reads it unless it is null.
pub(crate) fn take<T: DeserializeOwned>(
    members: &mut Members,
    name: &str,
) -> Result<Option<T>, String> {
    let value = members.remove(name).unwrap_or_default();
    serde_json::from_value(value).map_err(|why| format!("the member {name:?}: {why}"))
}

pub(crate) fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).map_or(0, |json| json.len())
}

fn or_default<'a, D: Deserializer<'a>, T: Deserialize<'a> + Default>(
    from: D,
) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}
