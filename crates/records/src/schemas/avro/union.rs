//! Finds the branches of an Avro union that a value may fit, without trying each of its records.

use std::{cell::OnceCell, collections::BTreeMap};

use super::{AvroSchema, Type};
use crate::schemas::json_values::{Json, TYPE_MEMBER};

pub(super) struct Union {
    pub branches: Vec<Type>,
    /// It is built at its first use, because a branch may be defined after the union.
    index: OnceCell<Box<BranchIndex>>,
}

/// The indexes of a union's branches, each list in ascending order.
#[derive(Default)]
struct BranchIndex {
    records: Vec<usize>,
    others: Vec<usize>,
    has_map: bool,
    /// The records by their full name, and by its last part.
    by_name: BTreeMap<String, Vec<usize>>,
    /// The records by the names of their fields.
    by_field: BTreeMap<String, Vec<usize>>,
}

impl Union {
    pub fn new(branches: Vec<Type>) -> Union {
        Union { branches, index: OnceCell::new() }
    }

    /// Returns whether the JSON of several branches is an object, if one of them is a record.
    pub fn has_several_objects(&self, schema: &AvroSchema) -> bool {
        let index = self.index(schema);
        index.records.len() > 1 || index.has_map
    }

    /// Returns the branches that are not records, each after its index.
    pub fn others(&self, schema: &AvroSchema) -> impl Iterator<Item = (usize, &Type)> {
        self.index(schema).others.iter().map(|index| (*index, &self.branches[*index]))
    }

    /// Returns all records that the value may fit. If it can fit none, returns some that show why.
    pub fn records_for(
        &self,
        schema: &AvroSchema,
        json: &Json,
    ) -> impl Iterator<Item = (usize, &Type)> {
        let index = self.index(schema);
        let first = &index.records[..index.records.len().min(1)];
        let records = match json.as_object() {
            Some(members) if index.records.len() > 1 => match json.get(TYPE_MEMBER) {
                Some(name) => {
                    let named = name.as_str().and_then(|name| index.by_name.get(name));
                    named.map_or(first, Vec::as_slice)
                }
                None => {
                    // A record fits only if it has a field for each member.
                    let lists = members.keys().filter_map(|name| index.by_field.get(name));
                    lists.min_by_key(|list| list.len()).unwrap_or(&index.records)
                }
            },
            _ => first,
        };
        records.iter().map(|index| (*index, &self.branches[*index]))
    }

    fn index(&self, schema: &AvroSchema) -> &BranchIndex {
        self.index.get_or_init(|| Box::new(BranchIndex::new(schema, &self.branches)))
    }
}

impl BranchIndex {
    fn new(schema: &AvroSchema, branches: &[Type]) -> BranchIndex {
        let mut all = BranchIndex::default();
        for (index, branch) in branches.iter().enumerate() {
            match schema.record(branch) {
                Some(_) => all.records.push(index),
                None => all.others.push(index),
            }
            all.has_map |= matches!(branch, Type::Map(_));
        }
        // Many unions may each name the same wide record.
        if all.records.len() == 1 {
            return all;
        }
        for (index, branch) in branches.iter().enumerate() {
            let Some((full_name, fields)) = schema.record(branch) else { continue };
            let last_part = full_name.rsplit('.').next().unwrap_or(full_name);
            add(&mut all.by_name, full_name, index);
            add(&mut all.by_name, last_part, index);
            fields.iter().for_each(|field| add(&mut all.by_field, &field.name, index));
        }
        all
    }
}

fn add(lists: &mut BTreeMap<String, Vec<usize>>, name: &str, index: usize) {
    let list = lists.entry(name.to_owned()).or_default();
    if list.last() != Some(&index) {
        list.push(index);
    }
}
