//! Parses an Avro schema by the rules of Java's library, which producers and consumers use.

mod compare;
mod print;

use std::collections::{BTreeMap, BTreeSet};

use self::print::Style;
use super::{
    DEPTH_MAX, Format, Problem,
    java_json::{Json, Members, as_double, parse_json},
};
use crate::job::{Document, Sides};

const PRIMITIVES: [&str; 8] =
    ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];
const NAMED_TYPES: [&str; 4] = ["record", "error", "enum", "fixed"];
/// The members that are no custom properties of a type, and those of a field.
const TYPE_MEMBERS: [&str; 10] =
    ["aliases", "doc", "fields", "items", "name", "namespace", "size", "symbols", "type", "values"];
const FIELD_MEMBERS: [&str; 6] = ["aliases", "default", "doc", "name", "order", "type"];
const NAME_RULE: &str = "a name has only ASCII letters, digits and _, and begins with no digit";

pub(super) struct AvroSchema {
    root: Type,
    /// The named types of the schema and of its references.
    definitions: BTreeMap<Name, Definition>,
    validation_error: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    namespace: String,
    simple: String,
}

enum Type {
    Primitive(&'static str, Members),
    Array(Box<Type>, Members),
    Map(Box<Type>, Members),
    Union(Vec<Type>),
    Named(Name),
}

struct Definition {
    /// `record`, `error`, `enum` or `fixed`.
    keyword: &'static str,
    body: Body,
    doc: Option<String>,
    aliases: Vec<Name>,
    properties: Members,
    /// Whether a reference defines it, so that the stored text only names it.
    is_referenced: bool,
}

enum Body {
    Record(Vec<Field>),
    Enum { symbols: Vec<String>, default: Option<String> },
    Fixed(u32),
}

struct Field {
    name: String,
    field_type: Type,
    doc: Option<String>,
    default: Option<Json>,
    /// `None` is ascending.
    order: Option<String>,
    aliases: Vec<String>,
    properties: Members,
}

#[derive(Default)]
struct Parser {
    definitions: BTreeMap<Name, Definition>,
    /// The names that the current text has begun to define.
    declared: BTreeSet<Name>,
    undefined: Vec<ForwardUse>,
    /// The fields that lead to the current type.
    path: Vec<String>,
    is_reference: bool,
    validation_error: Option<String>,
}

/// A name that a text uses before its definition.
struct ForwardUse {
    name: Name,
    /// The beginning of an error message, which names the field.
    place: String,
}

impl Format for AvroSchema {
    fn parse(document: &Document) -> Result<AvroSchema, String> {
        let mut parser = Parser { is_reference: true, ..Parser::default() };
        for (name, text) in &document.references {
            parser.text(text).map_err(|why| format!("its reference {name}: {why}"))?;
        }
        parser.is_reference = false;
        // A reference is stored already, so the rules for new schemas don't apply to it.
        parser.validation_error = None;
        let root = parser.text(&document.text)?;
        Ok(AvroSchema {
            root,
            definitions: parser.definitions,
            validation_error: parser.validation_error,
        })
    }

    fn validation_error(&self) -> Option<String> {
        self.validation_error.clone().or_else(|| self.wrong_default())
    }

    fn canonical(&self) -> String {
        self.print(Style::Canonical)
    }

    fn normalized(&self) -> String {
        self.print(Style::Normalized)
    }

    fn identity(&self) -> String {
        self.print(Style::Identity)
    }

    fn rendered(&self) -> Result<String, String> {
        Ok(self.print(Style::Resolved))
    }

    fn problems(&self, writer: &AvroSchema, sides: &Sides) -> Vec<Problem> {
        compare::problems(self, writer, sides)
    }
}

impl AvroSchema {
    /// Describes the first field whose default doesn't fit its type. References don't count.
    fn wrong_default(&self) -> Option<String> {
        for (name, definition) in &self.definitions {
            if definition.is_referenced {
                continue;
            }
            let Body::Record(fields) = &definition.body else { continue };
            for field in fields {
                if let Some(default) = &field.default
                    && !self.accepts(&field.field_type, default, 0)
                {
                    let path = format!("{}.{}", name.simple, field.name);
                    return Some(format!("field {path}: its type has no value {default}"));
                }
            }
        }
        None
    }

    /// Returns whether a value may be the default of a type.
    fn accepts(&self, expected: &Type, value: &Json, depth: usize) -> bool {
        // A record's default may contain itself.
        let accepts =
            |expected, value| depth < DEPTH_MAX && self.accepts(expected, value, depth + 1);
        match (expected, value) {
            (Type::Union(branches), _) => branches.iter().any(|branch| accepts(branch, value)),
            (Type::Primitive("int", _), _) => value.as_number::<i32>().is_some(),
            (Type::Primitive("long", _), _) => value.as_number::<i64>().is_some(),
            (Type::Primitive("float" | "double", _), Json::String(text)) => {
                text.parse::<f64>().is_ok()
            }
            (Type::Primitive("float" | "double", _), Json::Number(_))
            | (Type::Primitive("string" | "bytes", _), Json::String(_))
            | (Type::Primitive("boolean", _), Json::Bool(_))
            | (Type::Primitive("null", _), Json::Null) => true,
            (Type::Array(item_type, _), Json::Array(items)) => {
                items.iter().all(|item| accepts(item_type, item))
            }
            (Type::Map(value_type, _), Json::Object(map)) => {
                map.values().all(|value| accepts(value_type, value))
            }
            (Type::Named(name), _) => match (&self.definitions[name].body, value) {
                (Body::Record(fields), Json::Object(members)) => fields.iter().all(|field| {
                    let value = members.get(&field.name).or(field.default.as_ref());
                    value.is_some_and(|value| accepts(&field.field_type, value))
                }),
                (Body::Enum { .. } | Body::Fixed(_), Json::String(_)) => true,
                _ => false,
            },
            _ => false,
        }
    }
}

impl Name {
    fn new(text: &str, namespace: &str) -> Name {
        let (namespace, simple) = text.rsplit_once('.').unwrap_or((namespace, text));
        Name { namespace: namespace.to_owned(), simple: simple.to_owned() }
    }

    /// Spells the name for a place in this namespace.
    fn relative_to(&self, namespace: &str) -> String {
        match self.namespace.is_empty() || self.namespace == namespace {
            true => self.simple.clone(),
            false => format!("{}.{}", self.namespace, self.simple),
        }
    }
}

impl Parser {
    /// Parses the text of the schema or of one reference.
    fn text(&mut self, text: &str) -> Result<Type, String> {
        let json = parse_json(&without_comments(text), as_double)?;
        let root = self.any_type(&json, "")?;
        self.declared.clear();
        for ForwardUse { name, place } in self.undefined.drain(..) {
            if !self.definitions.contains_key(&name) {
                return Err(format!(
                    "{place}the type {} is not defined; define it, or add a reference that does",
                    name.relative_to("")
                ));
            }
        }
        Ok(root)
    }

    fn any_type(&mut self, json: &Json, namespace: &str) -> Result<Type, String> {
        let keyword = match json {
            Json::Array(branches) => return self.union(branches, namespace),
            Json::String(name) => name,
            Json::Object(_) => self.required(json, "type", "a string", Json::as_str)?,
            _ => return Err(self.error(format!("expected a type, not {json}"))),
        };
        let properties = || other_members(json, &TYPE_MEMBERS);
        if let Some(primitive) = PRIMITIVES.into_iter().find(|name| *name == keyword) {
            return Ok(Type::Primitive(primitive, properties()));
        }
        // Only an object can define a type. A string such as "array" is a name.
        if json.as_object().is_none() {
            return Ok(self.mention(keyword, namespace));
        }
        if let Some(keyword) = NAMED_TYPES.into_iter().find(|name| *name == keyword) {
            return self.define(json, keyword, namespace);
        }
        Ok(match keyword {
            "array" => {
                Type::Array(self.member_type(json, "items", namespace)?.into(), properties())
            }
            "map" => Type::Map(self.member_type(json, "values", namespace)?.into(), properties()),
            _ => self.mention(keyword, namespace),
        })
    }

    fn member_type(&mut self, json: &Json, member: &str, namespace: &str) -> Result<Type, String> {
        let value = self.required(json, member, "a type", Some)?;
        self.any_type(value, namespace)
    }

    fn union(&mut self, branches: &[Json], namespace: &str) -> Result<Type, String> {
        let mut types = Vec::new();
        let mut labels = BTreeSet::new();
        for branch in branches {
            let branch = self.any_type(branch, namespace)?;
            if matches!(branch, Type::Union(_)) {
                return Err(self.error("a union has a union as a branch; merge the two"));
            }
            if !labels.insert(branch.label()) {
                return Err(self.error(format!("a union has {} twice", branch.label())));
            }
            types.push(branch);
        }
        Ok(Type::Union(types))
    }

    /// Resolves the use of a name: in this namespace first, and then without one.
    fn mention(&mut self, text: &str, namespace: &str) -> Type {
        let nearest = Name::new(text, namespace);
        for name in [nearest.clone(), Name::new(text, "")] {
            if self.declared.contains(&name) || self.definitions.contains_key(&name) {
                return Type::Named(name);
            }
        }
        // The definition may follow. The end of the text checks that.
        self.undefined.push(ForwardUse { name: nearest.clone(), place: self.error("") });
        Type::Named(nearest)
    }

    fn define(&mut self, json: &Json, keyword: &'static str, outer: &str) -> Result<Type, String> {
        let namespace = json.get("namespace").and_then(Json::as_str).unwrap_or(outer);
        let name = Name::new(self.required(json, "name", "a string", Json::as_str)?, namespace);
        let full_name = name.relative_to("");
        for part in full_name.split('.') {
            self.check_name(part);
        }
        if PRIMITIVES.contains(&full_name.as_str()) || !self.declared.insert(name.clone()) {
            return Err(self.error(format!("{full_name} is defined already; use it by its name")));
        }
        let mut properties = other_members(json, &TYPE_MEMBERS);
        let body = match keyword {
            "fixed" => Body::Fixed(self.required(json, "size", "a length", Json::as_number)?),
            "enum" => self.enumeration(json, properties.shift_remove("default"))?,
            _ => Body::Record(self.fields(json, &name.namespace)?),
        };
        let aliases = self.aliases(json)?;
        let aliases = aliases.iter().map(|alias| Name::new(alias, &name.namespace)).collect();
        let doc = doc_of(json);
        let is_referenced = self.is_reference;
        let definition = Definition { keyword, body, doc, aliases, properties, is_referenced };
        self.definitions.insert(name.clone(), definition);
        Ok(Type::Named(name))
    }

    fn enumeration(&mut self, json: &Json, default: Option<Json>) -> Result<Body, String> {
        let symbols = self.required(json, "symbols", "an array of strings", Json::as_strings)?;
        let mut seen = BTreeSet::new();
        for symbol in &symbols {
            self.check_name(symbol);
            if !seen.insert(symbol) {
                return Err(self.error(format!("the enum has the symbol {symbol} twice")));
            }
        }
        let default = default.as_ref().and_then(Json::as_str).map(str::to_owned);
        if let Some(default) = &default
            && !seen.contains(default)
        {
            return Err(self.error(format!("the enum's default {default} is not a symbol")));
        }
        Ok(Body::Enum { symbols, default })
    }

    fn fields(&mut self, record: &Json, namespace: &str) -> Result<Vec<Field>, String> {
        let mut fields = Vec::new();
        let mut names = BTreeSet::new();
        for json in self.required(record, "fields", "an array", Json::as_array)? {
            let name = self.required(json, "name", "a string in each field", Json::as_str)?;
            self.path.push(name.to_owned());
            self.check_name(name);
            if !names.insert(name) {
                return Err(self.error("the record has two fields with this name"));
            }
            let order = self.order(json)?;
            fields.push(Field {
                name: name.to_owned(),
                field_type: self.member_type(json, "type", namespace)?,
                doc: doc_of(json),
                default: json.get("default").cloned(),
                order,
                aliases: self.aliases(json)?,
                properties: other_members(json, &FIELD_MEMBERS),
            });
            self.path.pop();
        }
        Ok(fields)
    }

    /// Returns a field's sort order, unless it is the default one.
    fn order(&self, field: &Json) -> Result<Option<String>, String> {
        let Some(value) = field.get("order") else { return Ok(None) };
        let order = value.as_str().unwrap_or_default().to_ascii_lowercase();
        match order.as_str() {
            "ascending" => Ok(None),
            "descending" | "ignore" => Ok(Some(order)),
            _ => Err(self.error("\"order\" must be ascending, descending or ignore")),
        }
    }

    fn aliases(&self, json: &Json) -> Result<Vec<String>, String> {
        if json.get("aliases").is_none() {
            return Ok(Vec::new());
        }
        let mut aliases =
            self.required(json, "aliases", "an array of strings", Json::as_strings)?;
        let mut seen = BTreeSet::new();
        aliases.retain(|alias| seen.insert(alias.clone()));
        Ok(aliases)
    }

    fn required<'a, T>(
        &self,
        json: &'a Json,
        member: &str,
        expected: &str,
        read: impl FnOnce(&'a Json) -> Option<T>,
    ) -> Result<T, String> {
        let value = json.get(member).and_then(read);
        value.ok_or_else(|| self.error(format!("\"{member}\" must be {expected}")))
    }

    fn check_name(&mut self, name: &str) {
        let is_valid = name.starts_with(|first: char| !first.is_ascii_digit())
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
        if !is_valid && self.validation_error.is_none() {
            self.validation_error = Some(self.error(format!("{name:?} is invalid: {NAME_RULE}")));
        }
    }

    fn error(&self, why: impl Into<String>) -> String {
        match self.path.is_empty() {
            true => why.into(),
            false => format!("field {}: {}", self.path.join("."), why.into()),
        }
    }
}

impl Type {
    /// Names the type in a message. The branches of a union have different labels.
    fn label(&self) -> String {
        match self {
            Type::Primitive(name, _) => (*name).to_owned(),
            Type::Array(..) => "an array".to_owned(),
            Type::Map(..) => "a map".to_owned(),
            Type::Union(branches) => {
                format!("[{}]", Vec::from_iter(branches.iter().map(Type::label)).join(", "))
            }
            Type::Named(name) => name.relative_to(""),
        }
    }
}

fn doc_of(json: &Json) -> Option<String> {
    json.get("doc")?.as_str().map(str::to_owned)
}

fn other_members(json: &Json, known: &[&str]) -> Members {
    let others = json.each_member().filter(|(name, _)| !known.contains(&name.as_str()));
    others.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Replaces Java's comments with spaces, so that errors keep their line and column.
fn without_comments(text: &str) -> String {
    let mut kept = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find(['"', '/']) {
        kept += &rest[..start];
        rest = &rest[start..];
        let length = if let Some(comment) = leading_comment(rest) {
            kept.extend(comment.chars().map(|letter| if letter == '\n' { '\n' } else { ' ' }));
            comment.len()
        } else {
            // A string is one token, so a slash in it begins no comment.
            let token = tidelog_records::json::tokens(rest).next().unwrap_or(rest);
            kept += token;
            token.len()
        };
        rest = &rest[length..];
    }
    kept + rest
}

fn leading_comment(text: &str) -> Option<&str> {
    if text.starts_with("//") {
        return text.lines().next();
    }
    let inner_length = text.strip_prefix("/*")?.find("*/")?;
    Some(&text[..inner_length + "/**/".len()])
}
