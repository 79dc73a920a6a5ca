//! Computes the GUID by which a record's header names a schema, as Confluent's registry does.

use std::collections::BTreeSet;

use md5::{Digest as _, Md5};
use serde_json::Value;
use uuid::Uuid;

use crate::record::{Members, Metadata, RULE_SET, Reference, Schema};

/// The lists of a rule set, in the order in which they are hashed.
const RULE_LISTS: [&str; 3] = ["migrationRules", "domainRules", "encodingRules"];
/// The members of a rule in that order, each with its default.
const RULE_MEMBERS: [(&str, &str); 11] = [
    ("name", ""),
    ("doc", ""),
    ("kind", "TRANSFORM"),
    ("mode", "WRITEREAD"),
    ("type", ""),
    ("tags", ""),
    ("params", ""),
    ("expr", ""),
    ("onSuccess", ""),
    ("onFailure", ""),
    ("disabled", ""),
];

impl Schema {
    pub fn guid(&self) -> Uuid {
        self.guid_in_record(&Members::new())
    }

    /// `others` are the record's other members. They may have the GUID, or an empty rule set.
    pub fn guid_in_record(&self, others: &Members) -> Uuid {
        if let Some(stored) = others.get("guid").and_then(|guid| guid.as_str()?.parse().ok()) {
            return stored;
        }
        let rule_set = self.rule_set.as_ref().or(others.get(RULE_SET));
        self.hash_with(&rule_set.map(hashed_rule_set).unwrap_or_default())
    }

    /// Returns the GUID that release 0.3.0 served for a schema with a rule set.
    pub fn earlier_guid(&self, others: &Members) -> Option<Uuid> {
        let rules = self.rule_set.as_ref().map(Value::to_string);
        let rules = rules.or_else(|| others.get(RULE_SET).map(|_| String::new()))?;
        Some(self.hash_with(&rules))
    }

    fn hash_with(&self, rules: &str) -> Uuid {
        let mut hash = Md5::new_with_prefix(self.text.as_bytes());
        for Reference { name, subject, version } in &self.references {
            hash.update([name.as_bytes(), subject.as_bytes(), &version.to_be_bytes()].concat());
        }
        if let Some(Metadata { tags, properties, sensitive }) = &self.metadata {
            hash.update([1]);
            let tags = tags.iter().flat_map(|(path, tags)| [path].into_iter().chain(tags));
            let properties = properties.iter().flat_map(|(key, value)| [key, value]);
            tags.chain(properties).chain(sensitive).for_each(|text| hash.update(text));
        }
        hash.update(rules);
        Uuid::from_bytes(hash.finalize().into())
    }
}

fn hashed_rule_set(set: &Value) -> String {
    let rules = RULE_LISTS.iter().filter_map(|list| set[*list].as_array()).flatten();
    let members =
        rules.flat_map(|rule| RULE_MEMBERS.map(|(name, default)| hashed(&rule[name], default)));
    format!("\u{1}{}{}", String::from_iter(members), hashed(&set["enableAt"], ""))
}

/// Tags and parameters are hashed in sorted order.
fn hashed(value: &Value, default: &str) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Bool(true) => "\u{1}".to_owned(),
        Value::Array(tags) => {
            BTreeSet::from_iter(tags.iter().filter_map(Value::as_str)).into_iter().collect()
        }
        Value::Object(params) => {
            params.iter().map(|(key, value)| key.clone() + &hashed(value, "")).collect()
        }
        Value::Null | Value::Bool(false) | Value::Number(_) => default.to_owned(),
    }
}
