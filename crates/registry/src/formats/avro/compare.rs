//! Applies Avro's rules of schema resolution. Namespaces and logical types don't count.

use std::collections::{BTreeMap, BTreeSet};

use super::{AvroSchema, Body, Field, Name, Type};
use crate::{
    formats::{PROBLEMS_MAX, Problem, within},
    job::Sides,
};

struct Comparison<'a> {
    reader: &'a AvroSchema,
    writer: &'a AvroSchema,
    sides: &'a Sides,
    /// A pair has no problems while it is being compared, which ends recursion.
    visited: BTreeMap<(&'a Name, &'a Name), Vec<Problem>>,
}

/// The branches of a reader's union, so that a writer's type is not compared with each.
#[derive(Default)]
struct Branches<'a> {
    unnamed: Vec<&'a Type>,
    by_full_name: BTreeMap<&'a Name, &'a Type>,
    /// The named branches, by the last part of their name and of each alias.
    by_simple_name: BTreeMap<&'a str, Vec<&'a Type>>,
}

pub(super) fn problems(reader: &AvroSchema, writer: &AvroSchema, sides: &Sides) -> Vec<Problem> {
    Comparison { reader, writer, sides, visited: BTreeMap::new() }.types(&reader.root, &writer.root)
}

impl<'a> Comparison<'a> {
    fn types(&mut self, reader: &'a Type, writer: &'a Type) -> Vec<Problem> {
        match (reader, writer) {
            // The writer may have chosen any of its branches.
            (Type::Union(branches), Type::Union(written)) => {
                let branches = Branches::new(self.reader, branches);
                let problems = written.iter().flat_map(|branch| self.any_branch(&branches, branch));
                problems.take(PROBLEMS_MAX).collect()
            }
            (_, Type::Union(written)) => {
                let problems = written.iter().flat_map(|branch| self.types(reader, branch));
                problems.take(PROBLEMS_MAX).collect()
            }
            (Type::Union(branches), _) => {
                self.any_branch(&Branches::new(self.reader, branches), writer)
            }
            (Type::Array(reader, _), Type::Array(writer, _))
            | (Type::Map(reader, _), Type::Map(writer, _)) => self.types(reader, writer),
            (Type::Primitive(reader, _), Type::Primitive(writer, _)) if reads(reader, writer) => {
                Vec::new()
            }
            (Type::Named(reader), Type::Named(writer)) => self.named(reader, writer),
            _ => vec![Problem::type_changed(self.sides, reader.label(), writer.label())],
        }
    }

    /// Returns no problems if a branch of the reader's union reads the type, and otherwise those of
    /// the first branch that may match.
    fn any_branch(&mut self, branches: &Branches<'a>, writer: &'a Type) -> Vec<Problem> {
        let candidates = match writer {
            Type::Named(name) => {
                // Many branches may differ only in their namespace.
                if let Some(same) = branches.by_full_name.get(name)
                    && self.types(same, writer).is_empty()
                {
                    return Vec::new();
                }
                branches.by_simple_name.get(name.simple.as_str()).map_or(&[][..], Vec::as_slice)
            }
            _ => &branches.unnamed,
        };
        let mut nearest = None;
        for branch in candidates {
            if !self.may_match(branch, writer) {
                continue;
            }
            let problems = self.types(branch, writer);
            if problems.is_empty() {
                return problems;
            }
            nearest.get_or_insert(problems);
        }
        if let Some(problems) = nearest {
            return problems;
        }
        let Sides { reader, writer: writes } = self.sides;
        let label = writer.label();
        let text = format!("{writes} has {label}, but the union of {reader} lacks it");
        vec![Problem::new("UNION_BRANCH_MISSING", text)]
    }

    fn may_match(&self, reader: &Type, writer: &Type) -> bool {
        match (reader, writer) {
            (Type::Primitive(reader, _), Type::Primitive(writer, _)) => reads(reader, writer),
            (Type::Named(reader), Type::Named(writer)) => self.has_name(reader, writer),
            (Type::Array(..), Type::Array(..)) | (Type::Map(..), Type::Map(..)) => true,
            _ => false,
        }
    }

    fn has_name(&self, reader: &Name, writer: &Name) -> bool {
        reader.simple == writer.simple || self.reader.definitions[reader].aliases.contains(writer)
    }

    fn named(&mut self, reader: &'a Name, writer: &'a Name) -> Vec<Problem> {
        let Sides { reader: reads, writer: writes } = self.sides;
        if !self.has_name(reader, writer) {
            let name = reader.relative_to("");
            let other = writer.relative_to("");
            let text = format!(
                "{reads} has {name}, but {writes} has {other}; keep the name, or add an alias"
            );
            return vec![Problem::new("NAME_CHANGED", text)];
        }
        if let Some(known) = self.visited.get(&(reader, writer)) {
            return known.clone();
        }
        self.visited.insert((reader, writer), Vec::new());
        let own = &self.reader.definitions[reader];
        let other = &self.writer.definitions[writer];
        let problems = match (&own.body, &other.body) {
            (Body::Record(fields), Body::Record(written)) => self.fields(fields, written),
            // The reader replaces an unknown symbol with its default.
            (Body::Enum { default: Some(_), .. }, Body::Enum { .. }) => Vec::new(),
            (Body::Enum { symbols, .. }, Body::Enum { symbols: written, .. }) => {
                self.symbols(symbols, written)
            }
            (Body::Fixed(size), Body::Fixed(written)) if size == written => Vec::new(),
            (Body::Fixed(size), Body::Fixed(written)) => {
                let text = format!("{reads} has {size} bytes, but {writes} has {written}");
                vec![Problem::new("FIXED_SIZE_CHANGED", text)]
            }
            _ => vec![Problem::type_changed(self.sides, own.keyword, other.keyword)],
        };
        self.visited.insert((reader, writer), problems.clone());
        problems
    }

    fn symbols(&self, symbols: &[String], written: &[String]) -> Vec<Problem> {
        let Sides { reader, writer } = self.sides;
        let known = BTreeSet::from_iter(symbols);
        let missing = written.iter().filter(|symbol| !known.contains(symbol));
        let mut problems = Vec::new();
        for symbol in missing.take(PROBLEMS_MAX) {
            let text = format!(
                "{writer} has the symbol {symbol}, but the enum of {reader} has neither it nor a \
                 default"
            );
            problems.push(Problem::new("ENUM_SYMBOL_MISSING", text));
        }
        problems
    }

    fn fields(&mut self, fields: &'a [Field], written: &'a [Field]) -> Vec<Problem> {
        let written = BTreeMap::from_iter(written.iter().map(|field| (&field.name, field)));
        let problems =
            fields.iter().flat_map(|field| within(&field.name, self.field(field, &written)));
        problems.take(PROBLEMS_MAX).collect()
    }

    /// Compares a reader's field with the writer's field that has its name or one of its aliases.
    fn field(&mut self, field: &'a Field, written: &BTreeMap<&String, &'a Field>) -> Vec<Problem> {
        let Sides { reader, writer } = self.sides;
        let names = [&field.name].into_iter().chain(&field.aliases);
        let mut matching = names.filter_map(|name| written.get(name).copied());
        let Some(first) = matching.next() else {
            if field.default.is_some() {
                return Vec::new();
            }
            let text = format!("{writer} lacks the field, and {reader} has no default for it");
            return vec![Problem::new("DEFAULT_MISSING", text)];
        };
        if matching.any(|other| other.name != first.name) {
            let text = format!("its name and aliases match several fields of {writer}");
            return vec![Problem::new("ALIAS_AMBIGUOUS", text)];
        }
        self.types(&field.field_type, &first.field_type)
    }
}

impl<'a> Branches<'a> {
    fn new(schema: &'a AvroSchema, branches: &'a [Type]) -> Branches<'a> {
        let mut all = Branches::default();
        for branch in branches {
            let Type::Named(name) = branch else {
                all.unnamed.push(branch);
                continue;
            };
            all.by_full_name.insert(name, branch);
            for known_as in [name].into_iter().chain(&schema.definitions[name].aliases) {
                all.by_simple_name.entry(&known_as.simple).or_default().push(branch);
            }
        }
        all
    }
}

/// Returns whether one primitive type is, or is a promotion of, the other.
fn reads(reader: &str, writer: &str) -> bool {
    reader == writer
        || matches!(
            (reader, writer),
            ("long", "int")
                | ("float", "int" | "long")
                | ("double", "int" | "long" | "float")
                | ("string", "bytes")
                | ("bytes", "string")
        )
}
