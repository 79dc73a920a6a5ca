//! Decides whether a reader's JSON Schema accepts what a writer's does, by Confluent's rules.

use std::collections::{BTreeMap, BTreeSet};

use regex_lite::Regex;

use super::{
    ANYTHING, Array, Condition, JsonSchema, Kind, NOTHING, Node, NodeId, OPAQUE_OF_TYPE, Object,
};
use crate::{
    formats::{PROBLEMS_MAX, Problem, java_json::Json, within},
    job::Sides,
};

/// Compares the nodes of two schemas. Under `not`, the writer's node must accept the reader's.
struct Comparison<'a> {
    reader: &'a JsonSchema,
    writer: &'a JsonSchema,
    sides: &'a Sides,
    /// By the nodes' addresses. A pair has no problems while it is being compared.
    visited: BTreeMap<[*const Node; 2], Vec<Problem>>,
}

/// A subschema, with the node that its references lead to.
#[derive(Clone, Copy)]
struct Resolved<'a> {
    id: NodeId,
    node: &'a Node,
}

/// The subschemas of an `allOf`, `anyOf` or `oneOf`.
#[derive(Clone, Copy)]
struct Combination<'a> {
    keyword: &'a str,
    parts: &'a [NodeId],
}

/// A bipartite matching of the subschemas of two combinations.
struct Matching<'a> {
    reader: &'a [NodeId],
    writer: &'a [NodeId],
    /// For each of the reader's subschemas, the index of the writer's that it is paired with.
    partners: Vec<Option<usize>>,
}

pub(super) fn problems(reader: &JsonSchema, writer: &JsonSchema, sides: &Sides) -> Vec<Problem> {
    Comparison { reader, writer, sides, visited: BTreeMap::new() }.nodes(reader.root, writer.root)
}

impl JsonSchema {
    /// Follows references. A cycle of them restricts nothing.
    fn resolve(&self, id: NodeId) -> &Node {
        self.chain(id).find(|node| !node.is_alias()).unwrap_or(&self.nodes[ANYTHING])
    }

    fn has_default(&self, id: NodeId) -> bool {
        self.chain(id).any(|node| node.has_default)
    }

    fn chain(&self, id: NodeId) -> impl Iterator<Item = &Node> {
        let next = |node: &&Node| match node.kind {
            Kind::Reference(target) => Some(&self.nodes[target]),
            _ => None,
        };
        std::iter::successors(Some(&self.nodes[id]), next).take(self.nodes.len())
    }
}

impl Node {
    fn is_alias(&self) -> bool {
        matches!(self.kind, Kind::Reference(_)) && self.opaque.is_empty()
    }

    fn label(&self) -> &'static str {
        match self.kind {
            Kind::Anything => "any value",
            Kind::Nothing => "no value",
            Kind::Scalar(name) | Kind::Combined(name, _) => name,
            Kind::Object(_) => "object",
            Kind::Array(_) => "array",
            Kind::Enum(_) => "enum",
            Kind::Const(_) => "const",
            Kind::Not(_) => "not",
            Kind::Condition(_) => "if",
            Kind::Reference(_) => "$ref",
        }
    }
}

impl Comparison<'_> {
    fn nodes(&mut self, reader: NodeId, writer: NodeId) -> Vec<Problem> {
        let own = self.reader.resolve(reader);
        let other = self.writer.resolve(writer);
        let pair = [own, other].map(std::ptr::from_ref);
        if matches!(other.kind, Kind::Nothing) {
            return Vec::new();
        }
        if let Some(known) = self.visited.get(&pair) {
            return known.clone();
        }
        self.visited.insert(pair, Vec::new());
        let mut problems =
            self.kinds(Resolved { id: reader, node: own }, Resolved { id: writer, node: other });
        problems.extend(self.keywords(own, other));
        problems.truncate(PROBLEMS_MAX);
        self.visited.insert(pair, problems.clone());
        problems
    }

    /// Returns why the writer's subschema doesn't accept what the reader's does.
    fn reversed(&mut self, reader: NodeId, writer: NodeId) -> Vec<Problem> {
        std::mem::swap(&mut self.reader, &mut self.writer);
        let problems = self.nodes(writer, reader);
        std::mem::swap(&mut self.reader, &mut self.writer);
        problems
    }

    fn kinds(&mut self, own: Resolved<'_>, other: Resolved<'_>) -> Vec<Problem> {
        let sides = self.sides;
        let changed = || vec![Problem::type_changed(sides, own.node.label(), other.node.label())];
        match (&own.node.kind, &other.node.kind) {
            (Kind::Anything, _) | (Kind::Scalar("number"), Kind::Scalar("integer")) => Vec::new(),
            (Kind::Scalar(reader), Kind::Scalar(writer)) if reader == writer => Vec::new(),
            (Kind::Reference(reader), Kind::Reference(writer)) => self.nodes(*reader, *writer),
            (Kind::Object(reader), Kind::Object(writer)) => self.objects(reader, writer),
            (Kind::Array(reader), Kind::Array(writer)) => self.arrays(reader, writer),
            (Kind::Enum(reader), Kind::Enum(writer)) => self.values(reader, writer),
            (Kind::Const(reader), Kind::Const(writer)) => {
                self.values(std::slice::from_ref(reader), std::slice::from_ref(writer))
            }
            (Kind::Not(reader), Kind::Not(writer)) => {
                let problems = self.reversed(*reader, *writer);
                if problems.is_empty() { problems } else { vec![self.restricts("not")] }
            }
            (Kind::Condition(reader), Kind::Condition(writer)) => self.conditions(reader, writer),
            (Kind::Combined(keyword, reader), Kind::Combined(written, writer)) => self
                .combinations(
                    Combination { keyword, parts: reader },
                    Combination { keyword: written, parts: writer },
                ),
            // One of the reader's alternatives must accept the writer's schema.
            (Kind::Combined(keyword, parts), _) if *keyword != "allOf" || parts.len() == 1 => {
                self.any_pair(parts.iter().map(|part| (*part, other.id))).unwrap_or_else(changed)
            }
            // A written value fits all parts, so the reader needs to accept only one.
            (_, Kind::Combined(keyword, parts)) if *keyword == "allOf" || parts.len() == 1 => {
                self.any_pair(parts.iter().map(|part| (own.id, *part))).unwrap_or_else(changed)
            }
            _ => changed(),
        }
    }

    fn conditions(&mut self, reader: &Condition, writer: &Condition) -> Vec<Problem> {
        // Both must choose the same branch for a value, so `if` is compared in both directions.
        let mut problems = self.reversed(reader.if_schema, writer.if_schema);
        problems.extend(self.nodes(reader.if_schema, writer.if_schema));
        problems.extend(self.nodes(reader.then_schema, writer.then_schema));
        problems.extend(self.nodes(reader.else_schema, writer.else_schema));
        if problems.is_empty() { problems } else { vec![self.restricts("if")] }
    }

    fn combinations(&mut self, own: Combination<'_>, other: Combination<'_>) -> Vec<Problem> {
        let count = own.parts.len();
        let other_count = other.parts.len();
        // With a single subschema, all three keywords mean the same.
        let is_single = count == 1 || other_count == 1;
        if own.keyword != other.keyword && own.keyword != "anyOf" && !is_single {
            return vec![Problem::type_changed(self.sides, own.keyword, other.keyword)];
        }
        let adds_constraint = own.keyword == "allOf" && count > other_count;
        let lacks_alternative = other.keyword != "allOf" && count < other_count;
        if adds_constraint || lacks_alternative {
            let Sides { reader, writer } = self.sides;
            let text = format!(
                "{reader} has {count} schemas in {}, but {writer} has {other_count} in {}",
                own.keyword, other.keyword
            );
            return vec![Problem::new("COMBINATION_NARROWED", text)];
        }
        self.pair_up(own.parts, other.parts)
    }

    /// Returns no problems if one pair has none, and otherwise those of a pair of the same kind.
    fn any_pair(&mut self, pairs: impl Iterator<Item = (NodeId, NodeId)>) -> Option<Vec<Problem>> {
        let mut nearest = None;
        for (reader, writer) in pairs {
            let problems = self.nodes(reader, writer);
            if problems.is_empty() {
                return Some(problems);
            }
            if self.reader.resolve(reader).label() == self.writer.resolve(writer).label() {
                nearest.get_or_insert(problems);
            }
        }
        nearest
    }

    /// Gives each schema of the shorter list a compatible one of its own in the other list.
    fn pair_up(&mut self, reader: &[NodeId], writer: &[NodeId]) -> Vec<Problem> {
        let mut matching = Matching { reader, writer, partners: vec![None; reader.len()] };
        let mut unpaired = Vec::new();
        for (index, written) in writer.iter().enumerate() {
            if !self.find_partner(index, &mut matching, &mut BTreeSet::new()) {
                unpaired.push(*written);
            }
        }
        let paired_count = writer.len() - unpaired.len();
        if paired_count == reader.len().min(writer.len()) {
            return Vec::new();
        }
        // Two leftover schemas of the same kind explain the failure best.
        let free = (0..reader.len()).filter(|own| matching.partners[*own].is_none());
        let leftovers =
            free.flat_map(|own| unpaired.iter().map(move |written| (reader[own], *written)));
        if let Some(problems) = self.any_pair(leftovers)
            && !problems.is_empty()
        {
            return problems;
        }
        let Sides { reader, writer } = self.sides;
        let label = self.writer.resolve(unpaired[0]).label();
        let text = format!("no subschema of {reader} accepts the {label} of {writer}");
        vec![Problem::new("COMBINATION_NARROWED", text)]
    }

    /// Pairs the writer's subschema at `index`, if there is an augmenting path. Tries the reader's
    /// subschema at the same index first.
    fn find_partner(
        &mut self,
        index: usize,
        matching: &mut Matching<'_>,
        tried: &mut BTreeSet<usize>,
    ) -> bool {
        let count = matching.reader.len();
        for own in (0..count).map(|step| (index + step) % count) {
            let is_compatible = self.nodes(matching.reader[own], matching.writer[index]).is_empty();
            if !is_compatible || !tried.insert(own) {
                continue;
            }
            let is_free = match matching.partners[own] {
                None => true,
                // Its partner may move to another subschema.
                Some(partner) => self.find_partner(partner, matching, tried),
            };
            if is_free {
                matching.partners[own] = Some(index);
                return true;
            }
        }
        false
    }

    /// Compares the bounds, and the keywords that must be equal.
    fn keywords(&self, own: &Node, other: &Node) -> Vec<Problem> {
        // Under a combination, the matching subschema has been compared.
        let is_comparable = !matches!(other.kind, Kind::Combined(..));
        let mut problems = Vec::new();
        for (keyword, bound) in &own.bounds {
            if is_comparable && is_stricter(keyword, *bound, other.bounds.get(keyword).copied()) {
                problems.push(self.restricts(keyword));
            }
        }
        for (keyword, value) in &own.opaque {
            let applies = is_comparable || !OPAQUE_OF_TYPE.contains(keyword);
            if applies && other.opaque.get(keyword) != Some(value) {
                problems.push(self.restricts(keyword));
            }
        }
        problems
    }

    fn values(&self, reader: &[Json], writer: &[Json]) -> Vec<Problem> {
        // 1 and 1.0 are equal. A larger number could lose digits as a float.
        let spelling = |value: &Json| match value.as_number::<f64>() {
            Some(number) if number.abs() < 1e15 => number.to_string(),
            _ => value.sorted().to_string(),
        };
        let known = BTreeSet::from_iter(reader.iter().map(spelling));
        let Sides { reader, writer: writes } = self.sides;
        let missing = writer.iter().filter(|value| !known.contains(&spelling(value)));
        let text = |value| format!("{writes} allows {value}, but {reader} doesn't");
        missing.take(PROBLEMS_MAX).map(|value| Problem::new("VALUE_MISSING", text(value))).collect()
    }

    fn objects(&mut self, own: &Object, other: &Object) -> Vec<Problem> {
        let names = BTreeSet::from_iter(own.properties.keys().chain(other.properties.keys()));
        let mut problems = Vec::new();
        for name in names {
            problems.extend(within(name, self.property(name, own, other)));
        }
        let Sides { reader, writer } = self.sides;
        for name in own.required.difference(&other.required) {
            let schema = own.properties.get(name);
            if !schema.is_some_and(|schema| self.reader.has_default(*schema)) {
                let text = format!("{reader} requires it without a default, but {writer} doesn't");
                problems.push(Problem::new("PROPERTY_REQUIRED", text).within(name));
            }
        }
        for pattern in BTreeSet::from_iter(own.patterns.keys().chain(other.patterns.keys())) {
            let schema = *own.patterns.get(pattern).unwrap_or(&own.additional);
            let written = *other.patterns.get(pattern).unwrap_or(&other.additional);
            problems.extend(within(pattern, self.nodes(schema, written)));
        }
        problems.extend(self.others("additionalProperties", own.additional, other.additional));
        if !own.dependent_required.is_subset(&other.dependent_required) {
            problems.push(self.restricts("dependencies"));
        }
        for (name, schema) in &own.dependent_schemas {
            let written = *other.dependent_schemas.get(name).unwrap_or(&ANYTHING);
            if !self.nodes(*schema, written).is_empty() {
                problems.push(self.restricts("dependencies").within(name));
            }
        }
        problems
    }

    fn property(&mut self, name: &str, own: &Object, other: &Object) -> Vec<Problem> {
        let Sides { reader, writer } = self.sides;
        let (Some(schema), Some(written)) = (own.schema_of(name), other.schema_of(name)) else {
            let text = "the registry can't evaluate a pattern of patternProperties for this name";
            return vec![Problem::new("PATTERN_UNSUPPORTED", text)];
        };
        let problems = self.nodes(schema, written);
        if problems.is_empty() {
            return problems;
        }
        // Two causes have a message of their own.
        if written == ANYTHING && !other.properties.contains_key(name) {
            let text = format!(
                "{reader} restricts the property, but the object of {writer} is open and allows \
                 any value there. Only an object with \"additionalProperties\": false can gain a \
                 typed property"
            );
            return vec![Problem::new("PROPERTY_ADDED_TO_OPEN_OBJECT", text)];
        }
        if schema == NOTHING {
            let text = format!("{writer} has the property, but {reader} forbids it");
            return vec![Problem::new("PROPERTY_MISSING_IN_CLOSED_OBJECT", text)];
        }
        problems
    }

    fn arrays(&mut self, own: &Array, other: &Array) -> Vec<Problem> {
        let mut problems = Vec::new();
        for index in 0..own.tuple.len().max(other.tuple.len()) {
            let schema = *own.tuple.get(index).unwrap_or(&own.rest);
            let written = *other.tuple.get(index).unwrap_or(&other.rest);
            problems.extend(within(&index.to_string(), self.nodes(schema, written)));
        }
        problems.extend(self.others("items", own.rest, other.rest));
        if own.is_unique && !other.is_unique {
            problems.push(self.restricts("uniqueItems"));
        }
        problems
    }

    /// Compares the schemas of the properties or items that have none of their own.
    fn others(&mut self, keyword: &str, reader: NodeId, writer: NodeId) -> Vec<Problem> {
        match self.nodes(reader, writer) {
            problems if problems.is_empty() => problems,
            _ if reader == NOTHING || writer == ANYTHING => vec![self.restricts(keyword)],
            problems => within(keyword, problems),
        }
    }

    fn restricts(&self, keyword: &str) -> Problem {
        let Sides { reader, writer } = self.sides;
        let text = format!("\"{keyword}\" in {reader} may reject values that {writer} allows");
        Problem::new("CONSTRAINT_NARROWED", text)
    }
}

impl Object {
    /// Returns the schema that applies to a property, unless a pattern can't be compiled.
    fn schema_of(&self, name: &str) -> Option<NodeId> {
        if let Some(own) = self.properties.get(name) {
            return Some(*own);
        }
        for (pattern, schema) in &self.patterns {
            if Regex::new(pattern).ok()?.is_match(name) {
                return Some(*schema);
            }
        }
        Some(self.additional)
    }
}

/// Returns whether a reader's bound rejects a value that the writer's bound allows.
fn is_stricter(keyword: &str, bound: f64, written: Option<f64>) -> bool {
    let Some(written) = written else { return true };
    if keyword == "multipleOf" {
        // The writer's step must be a whole multiple of the reader's.
        let ratio = written / bound;
        (ratio - ratio.round()).abs() > 1e-9 || ratio.round() == 0.0
    } else if keyword.to_ascii_lowercase().contains("max") {
        bound < written
    } else {
        bound > written
    }
}
