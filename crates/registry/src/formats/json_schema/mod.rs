//! Compiles a JSON Schema of the drafts 4 to 2020-12 into nodes that can be compared.
//!
//! A node has one kind. A schema with several, such as a type and an enum, is their `allOf`, and a
//! list of types is their `anyOf`. Confluent's verdicts depend on that.

mod compare;
mod resources;

use std::collections::{BTreeMap, BTreeSet};

use self::resources::{Place, Resources};
use super::{
    Format, Problem,
    java_json::{Json, as_decimal, parse_json},
};
use crate::job::{Document, Sides};

/// The keywords that imply a type, if a schema names none.
const TYPE_KEYWORDS: [(&str, &str); 4] = [
    (
        "object",
        "properties required additionalProperties patternProperties dependencies dependentRequired \
         dependentSchemas minProperties maxProperties propertyNames",
    ),
    ("array", "items prefixItems additionalItems minItems maxItems uniqueItems contains"),
    ("number", "minimum maximum exclusiveMinimum exclusiveMaximum multipleOf"),
    ("string", "minLength maxLength pattern"),
];
/// The keywords that restrict values, and for which there is no rule but equality: those of one
/// type, and those of a whole schema.
const OPAQUE_OF_TYPE: [&str; 5] =
    ["contains", "maxContains", "minContains", "pattern", "propertyNames"];
const OPAQUE_OF_SCHEMA: [&str; 4] =
    ["unevaluatedItems", "unevaluatedProperties", "$dynamicRef", "$recursiveRef"];
/// The nodes of the schemas `true` and `false`.
const ANYTHING: NodeId = 0;
const NOTHING: NodeId = 1;

pub(super) struct JsonSchema {
    json: Json,
    nodes: Vec<Node>,
    root: NodeId,
    validation_error: Option<String>,
}

/// An index in [`JsonSchema::nodes`].
type NodeId = usize;

#[derive(Default)]
struct Node {
    kind: Kind,
    has_default: bool,
    /// The values of keywords such as `maxLength`.
    bounds: BTreeMap<&'static str, f64>,
    opaque: BTreeMap<&'static str, Json>,
}

#[derive(Default)]
enum Kind {
    #[default]
    Anything,
    Nothing,
    /// `string`, `integer`, `number`, `boolean` or `null`.
    Scalar(&'static str),
    Object(Box<Object>),
    Array(Array),
    Enum(Vec<Json>),
    Const(Json),
    Not(NodeId),
    Condition(Condition),
    /// `allOf`, `anyOf` or `oneOf`.
    Combined(&'static str, Vec<NodeId>),
    Reference(NodeId),
}

struct Object {
    properties: BTreeMap<String, NodeId>,
    patterns: BTreeMap<String, NodeId>,
    additional: NodeId,
    required: BTreeSet<String>,
    dependent_required: BTreeSet<(String, String)>,
    dependent_schemas: BTreeMap<String, NodeId>,
}

struct Array {
    tuple: Vec<NodeId>,
    /// The schema of the items after the tuple.
    rest: NodeId,
    is_unique: bool,
}

struct Condition {
    if_schema: NodeId,
    then_schema: NodeId,
    else_schema: NodeId,
}

struct Compiler<'a> {
    resources: Resources<'a>,
    nodes: Vec<Node>,
    /// The targets of `$ref`, by their address.
    targets: BTreeMap<*const Json, NodeId>,
    /// The targets that are not compiled yet. A chain of them must not deepen the stack.
    queued: Vec<(NodeId, Place<'a>)>,
    /// Whether the draft applies the keywords beside `$ref`.
    has_ref_siblings: bool,
    validation_error: Option<String>,
}

impl Format for JsonSchema {
    fn parse(document: &Document) -> Result<JsonSchema, String> {
        let json = parse_json(&document.text, as_decimal)?;
        let mut references = Vec::new();
        for (name, text) in &document.references {
            let parsed = parse_json(text, as_decimal)
                .map_err(|why| format!("its reference {name}: {why}"))?;
            references.push((name.as_str(), parsed));
        }
        let draft = json.get("$schema").and_then(Json::as_str).unwrap_or_default();
        let mut compiler = Compiler {
            resources: Resources::new(&json, &references),
            nodes: vec![Node::default(), Node::of(Kind::Nothing)],
            targets: BTreeMap::new(),
            queued: Vec::new(),
            has_ref_siblings: draft.contains("/draft/20"),
            validation_error: None,
        };
        let root = compiler.target(Place::root(&json, ""));
        while let Some((id, place)) = compiler.queued.pop() {
            compiler.nodes[id].kind = Kind::Reference(compiler.schema(&place));
        }
        let Compiler { nodes, validation_error, .. } = compiler;
        Ok(JsonSchema { json, nodes, root, validation_error })
    }

    fn validation_error(&self) -> Option<String> {
        self.validation_error.clone()
    }

    fn canonical(&self) -> String {
        self.json.to_string()
    }

    fn normalized(&self) -> String {
        self.json.sorted().to_string()
    }

    fn problems(&self, writer: &JsonSchema, sides: &Sides) -> Vec<Problem> {
        compare::problems(self, writer, sides)
    }
}

impl Node {
    fn of(kind: Kind) -> Node {
        Node { kind, ..Node::default() }
    }
}

impl<'a> Compiler<'a> {
    /// Returns the node of a `$ref`'s target, and queues the target if it is new.
    fn target(&mut self, place: Place<'a>) -> NodeId {
        if let Some(known) = self.targets.get(&std::ptr::from_ref(place.json)) {
            return *known;
        }
        let id = self.add(Node::default());
        self.targets.insert(place.json, id);
        self.queued.push((id, place));
        id
    }

    fn schema(&mut self, place: &Place<'a>) -> NodeId {
        match place.json {
            Json::Object(_) => {}
            Json::Bool(false) => return NOTHING,
            Json::Bool(true) => return ANYTHING,
            _ => {
                self.reject(place, "a schema must be an object, true or false");
                return ANYTHING;
            }
        }
        let mut parts = Vec::from_iter(self.reference(place));
        if parts.is_empty() || self.has_ref_siblings {
            parts.extend(self.typed_parts(place));
            parts.extend(self.other_parts(place));
        }
        let mut node = match parts.len() {
            0 | 1 => parts.pop().unwrap_or_default(),
            _ => self.combine("allOf", parts),
        };
        node.has_default = place.json.get("default").is_some();
        for keyword in OPAQUE_OF_SCHEMA {
            if let Some(value) = place.json.get(keyword) {
                node.opaque.insert(keyword, value.clone());
            }
        }
        self.add(node)
    }

    fn reference(&mut self, place: &Place<'a>) -> Option<Node> {
        let uri = self.read(place, "$ref", "a string", Json::as_str)?;
        if let Some(target) = self.resources.find(place, uri) {
            return Some(Node::of(Kind::Reference(self.target(target))));
        }
        // A schema may name a draft's meta-schema without a reference.
        if !uri.contains("://json-schema.org/") {
            let why = format!(
                "$ref names {uri}, which is neither in the schema nor among its references. The \
                 registry fetches nothing"
            );
            self.reject(place, &why);
        }
        Some(Node { opaque: [("$ref", uri.into())].into(), ..Node::default() })
    }

    fn typed_parts(&mut self, place: &Place<'a>) -> Vec<Node> {
        let names = |json: &Json| match json {
            Json::String(name) => Some(vec![name.clone()]),
            _ => json.as_strings(),
        };
        let Some(names) = self.read(place, "type", "a name or an array of names", names) else {
            let has = |keyword| place.json.get(keyword).is_some();
            let implied = TYPE_KEYWORDS.iter().filter(|(_, keywords)| keywords.split(' ').any(has));
            return implied.map(|(name, _)| self.typed(place, name)).collect();
        };
        let types = Vec::from_iter(names.iter().map(|name| self.typed(place, name)));
        if types.len() == 1 { types } else { vec![self.combine("anyOf", types)] }
    }

    fn typed(&mut self, place: &Place<'a>, name: &str) -> Node {
        const NUMBER: &[&str] =
            &["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"];
        let (kind, keywords): (_, &[_]) = match name {
            "object" => (self.object(place), &["minProperties", "maxProperties", "propertyNames"]),
            "array" => (
                self.array(place),
                &["minItems", "maxItems", "contains", "minContains", "maxContains"],
            ),
            "string" => (Kind::Scalar("string"), &["minLength", "maxLength", "pattern"]),
            "integer" => (Kind::Scalar("integer"), NUMBER),
            "number" => (Kind::Scalar("number"), NUMBER),
            "boolean" => (Kind::Scalar("boolean"), &[]),
            "null" => (Kind::Scalar("null"), &[]),
            _ => {
                let types = "object, array, string, integer, number, boolean or null";
                self.reject(place, &format!("the type {name:?} is not {types}"));
                (Kind::Anything, &[])
            }
        };
        let mut node = Node::of(kind);
        for keyword in keywords {
            self.add_constraint(&mut node, place, keyword);
        }
        node
    }

    /// Adds the value of a keyword such as `maxLength`, if the schema has one.
    fn add_constraint(&mut self, node: &mut Node, place: &Place<'a>, keyword: &'static str) {
        let Some(value) = place.json.get(keyword) else { return };
        if OPAQUE_OF_TYPE.contains(&keyword) {
            node.opaque.insert(keyword, value.clone());
            return;
        }
        let bound = match (keyword, value) {
            // In draft 4, a switch makes the inclusive bound exclusive.
            ("exclusiveMinimum", Json::Bool(true)) => node.bounds.get("minimum").copied(),
            ("exclusiveMaximum", Json::Bool(true)) => node.bounds.get("maximum").copied(),
            ("exclusiveMinimum" | "exclusiveMaximum", Json::Bool(false)) => None,
            _ => self.read(place, keyword, "a number", Json::as_number),
        };
        if let Some(bound) = bound {
            node.bounds.insert(keyword, bound);
        }
    }

    fn object(&mut self, place: &Place<'a>) -> Kind {
        let required = self.read(place, "required", "an array of strings", Json::as_strings);
        let mut object = Object {
            properties: self.schemas_by_name(place, "properties"),
            patterns: self.schemas_by_name(place, "patternProperties"),
            additional: self.member(place, "additionalProperties"),
            required: required.into_iter().flatten().collect(),
            dependent_required: BTreeSet::new(),
            dependent_schemas: self.schemas_by_name(place, "dependentSchemas"),
        };
        for keyword in ["dependencies", "dependentRequired"] {
            let Some(dependencies) = self.read(place, keyword, "an object", Json::as_object) else {
                continue;
            };
            for (name, json) in dependencies {
                if let Some(others) = json.as_strings() {
                    for other in others {
                        object.dependent_required.insert((name.clone(), other));
                    }
                } else {
                    let schema = self.schema(&place.child(&[keyword, name], json));
                    object.dependent_schemas.insert(name.clone(), schema);
                }
            }
        }
        Kind::Object(Box::new(object))
    }

    fn array(&mut self, place: &Place<'a>) -> Kind {
        // Draft 2020-12 has renamed both keywords.
        let (tuple, rest) = match place.json.get("items") {
            Some(Json::Array(_)) => ("items", "additionalItems"),
            _ => ("prefixItems", "items"),
        };
        Kind::Array(Array {
            tuple: self.schemas(place, tuple).unwrap_or_default(),
            rest: self.member(place, rest),
            is_unique: place.json.get("uniqueItems") == Some(&Json::Bool(true)),
        })
    }

    /// Returns a node for each keyword that applies to values of any type.
    fn other_parts(&mut self, place: &Place<'a>) -> Vec<Node> {
        let mut kinds = Vec::new();
        if let Some(values) = self.read(place, "enum", "an array", Json::as_array) {
            kinds.push(Kind::Enum(values.to_vec()));
        }
        if let Some(value) = place.json.get("const") {
            kinds.push(Kind::Const(value.clone()));
        }
        if place.json.get("not").is_some() {
            kinds.push(Kind::Not(self.member(place, "not")));
        }
        if place.json.get("if").is_some() {
            kinds.push(Kind::Condition(Condition {
                if_schema: self.member(place, "if"),
                then_schema: self.member(place, "then"),
                else_schema: self.member(place, "else"),
            }));
        }
        for keyword in ["allOf", "anyOf", "oneOf"] {
            if let Some(parts) = self.schemas(place, keyword) {
                kinds.push(Kind::Combined(keyword, parts));
            }
        }
        kinds.into_iter().map(Node::of).collect()
    }

    /// Compiles the value of a keyword. Without one, anything is allowed.
    fn member(&mut self, place: &Place<'a>, keyword: &str) -> NodeId {
        place.json.get(keyword).map_or(ANYTHING, |json| self.schema(&place.child(&[keyword], json)))
    }

    fn schemas(&mut self, place: &Place<'a>, keyword: &str) -> Option<Vec<NodeId>> {
        let items = self.read(place, keyword, "an array", Json::as_array)?.iter().enumerate();
        let places = items.map(|(index, json)| place.child(&[keyword, &index.to_string()], json));
        Some(places.map(|place| self.schema(&place)).collect())
    }

    fn schemas_by_name(&mut self, place: &Place<'a>, keyword: &str) -> BTreeMap<String, NodeId> {
        let members = self.read(place, keyword, "an object", Json::as_object).into_iter().flatten();
        members
            .map(|(name, json)| (name.clone(), self.schema(&place.child(&[keyword, name], json))))
            .collect()
    }

    fn combine(&mut self, keyword: &'static str, parts: Vec<Node>) -> Node {
        Node::of(Kind::Combined(keyword, parts.into_iter().map(|part| self.add(part)).collect()))
    }

    fn add(&mut self, node: Node) -> NodeId {
        self.nodes.push(node);
        self.nodes.len() - 1
    }

    /// Reads the value of a keyword. One of the wrong type is invalid, and counts as absent.
    fn read<T>(
        &mut self,
        place: &Place<'a>,
        keyword: &str,
        expected: &str,
        read: impl FnOnce(&'a Json) -> Option<T>,
    ) -> Option<T> {
        let value = read(place.json.get(keyword)?);
        if value.is_none() {
            self.reject(place, &format!("\"{keyword}\" must be {expected}"));
        }
        value
    }

    fn reject(&mut self, place: &Place<'_>, why: &str) {
        self.validation_error.get_or_insert_with(|| format!("at {}: {why}", place.pointer));
    }
}
