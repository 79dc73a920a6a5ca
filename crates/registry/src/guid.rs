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

    /// Returns the GUID that release 0.3.0 served for a schema with a rule set. Records that were
    /// produced then have it in their headers.
    pub fn earlier_guid(&self, others: &Members) -> Option<Uuid> {
        let rules = match &self.rule_set {
            Some(rule_set) => rule_set.to_string(),
            // A rule set without rules added nothing to the hash.
            None if others.contains_key(RULE_SET) => String::new(),
            None => return None,
        };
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
    let mut text = String::from('\u{1}');
    for list in RULE_LISTS {
        let Some(rules) = set[list].as_array() else { continue };
        for rule in rules {
            for (name, default) in RULE_MEMBERS {
                text += &hashed(&rule[name], default);
            }
        }
    }
    text + &hashed(&set["enableAt"], "")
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
