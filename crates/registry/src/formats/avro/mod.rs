//! Parses an Avro schema by the rules of Java's library, which producers and consumers use.

mod compare;
mod print;

use std::collections::{BTreeMap, BTreeSet};

use self::print::Style;
use super::{
    DEPTH_MAX, Format, Problem,
    ordered_json::{Json, Members, as_double},
};
use crate::job::{Document, Sides};

const PRIMITIVES: [&str; 8] =
    ["null", "boolean", "int", "long", "float", "double", "bytes", "string"];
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
    /// The names that it uses before their definition, each with the place.
    undefined: Vec<(Name, String)>,
    /// The fields that lead to the current type.
    path: Vec<String>,
    is_reference: bool,
    validation_error: Option<String>,
}

impl Format for AvroSchema {
    fn parse(document: &Document) -> Result<AvroSchema, String> {
        let mut parser = Parser { is_reference: true, ..Parser::default() };
        for (name, text) in &document.references {
            parser.text(text).map_err(|why| format!("its reference {name}: {why}"))?;
        }
        parser.is_reference = false;
        parser.validation_error = None;
        let root = parser.text(&document.text)?;
        Ok(AvroSchema {
            root,
            definitions: parser.definitions,
            validation_error: parser.validation_error,
        })
    }

    fn validation_error(&self) -> Option<String> {
        let mut own = self.definitions.iter().filter(|(_, it)| !it.is_referenced);
        let wrong_default = |(name, definition): (&Name, &Definition)| {
            let Body::Record(fields) = &definition.body else { return None };
            fields.iter().find_map(|field| {
                let default = field.default.as_ref();
                let default = default.filter(|it| !self.accepts(&field.field_type, it, 0))?;
                let (record, field) = (&name.simple, &field.name);
                Some(format!("field {record}.{field}: its type has no value {default}"))
            })
        };
        self.validation_error.clone().or_else(|| own.find_map(wrong_default))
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
    /// Returns whether a value may be the default of a type.
    fn accepts(&self, expected: &Type, value: &Json, depth: usize) -> bool {
        let accepts =
            |expected, value| depth < DEPTH_MAX && self.accepts(expected, value, depth + 1);
        match (expected, value) {
            (Type::Union(branches), _) => branches.iter().any(|branch| accepts(branch, value)),
            (Type::Primitive("int", _), _) => value.number::<i32>().is_some(),
            (Type::Primitive("long", _), _) => value.number::<i64>().is_some(),
            (Type::Primitive("float" | "double", _), Json::String(text)) => {
                text.parse::<f64>().is_ok()
            }
            (Type::Primitive("float" | "double", _), Json::Number(_))
            | (Type::Primitive("string" | "bytes", _), Json::String(_))
            | (Type::Primitive("boolean", _), Json::Bool(_))
            | (Type::Primitive("null", _), Json::Null) => true,
            (Type::Array(item, _), Json::Array(items)) => items.iter().all(|it| accepts(item, it)),
            (Type::Map(item, _), Json::Object(map)) => map.values().all(|it| accepts(item, it)),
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
    fn text(&mut self, text: &str) -> Result<Type, String> {
        let root = self.any_type(&Json::parse(&without_comments(text), as_double)?, "")?;
        self.declared.clear();
        match self.undefined.drain(..).find(|(name, _)| !self.definitions.contains_key(name)) {
            None => Ok(root),
            Some((name, place)) => Err(format!(
                "{place}the type {} is not defined; define it, or add a reference that does",
                name.relative_to("")
            )),
        }
    }

    fn any_type(&mut self, json: &Json, namespace: &str) -> Result<Type, String> {
        let keyword = match json {
            Json::Array(branches) => return self.union(branches, namespace),
            Json::String(name) => name,
            Json::Object(_) => self.required(json, "type", "a string", Json::text)?,
            _ => return Err(self.error(format!("expected a type, not {json}"))),
        };
        if let Some(primitive) = PRIMITIVES.into_iter().find(|it| *it == keyword) {
            return Ok(Type::Primitive(primitive, other_members(json, &TYPE_MEMBERS)));
        }
        let mut inner = |member| {
            let inner = self.required(json, member, "a type", Some)?;
            self.any_type(inner, namespace).map(Box::new)
        };
        Ok(match keyword {
            _ if json.members().is_none() => self.mention(keyword, namespace),
            "array" => Type::Array(inner("items")?, other_members(json, &TYPE_MEMBERS)),
            "map" => Type::Map(inner("values")?, other_members(json, &TYPE_MEMBERS)),
            _ => match ["record", "error", "enum", "fixed"].into_iter().find(|it| *it == keyword) {
                Some(keyword) => self.define(json, keyword, namespace)?,
                None => self.mention(keyword, namespace),
            },
        })
    }

    fn union(&mut self, branches: &[Json], namespace: &str) -> Result<Type, String> {
        let (mut types, mut labels) = (Vec::new(), BTreeSet::new());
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

    fn mention(&mut self, text: &str, namespace: &str) -> Type {
        let is_known = |it: &Name| self.declared.contains(it) || self.definitions.contains_key(it);
        let nearest = Name::new(text, namespace);
        let known = [nearest.clone(), Name::new(text, "")].into_iter().find(is_known);
        Type::Named(known.unwrap_or_else(|| {
            self.undefined.push((nearest.clone(), self.error("")));
            nearest
        }))
    }

    fn define(&mut self, json: &Json, keyword: &'static str, outer: &str) -> Result<Type, String> {
        let namespace = json.get("namespace").and_then(Json::text).unwrap_or(outer);
        let name = Name::new(self.required(json, "name", "a string", Json::text)?, namespace);
        name.relative_to("").split('.').for_each(|part| self.check_name(part));
        if PRIMITIVES.contains(&&*name.relative_to("")) || !self.declared.insert(name.clone()) {
            let name = name.relative_to("");
            return Err(self.error(format!("{name} is defined already; use it by its name")));
        }
        let mut properties = other_members(json, &TYPE_MEMBERS);
        let body = match keyword {
            "fixed" => Body::Fixed(self.required(json, "size", "a length", Json::number)?),
            "enum" => self.enumeration(json, properties.shift_remove("default"))?,
            _ => Body::Record(self.fields(json, &name.namespace)?),
        };
        let aliases = self.aliases(json)?;
        let aliases = aliases.iter().map(|alias| Name::new(alias, &name.namespace)).collect();
        let (doc, is_referenced) = (doc_of(json), self.is_reference);
        let definition = Definition { keyword, body, doc, aliases, properties, is_referenced };
        self.definitions.insert(name.clone(), definition);
        Ok(Type::Named(name))
    }

    fn enumeration(&mut self, json: &Json, default: Option<Json>) -> Result<Body, String> {
        let symbols = self.required(json, "symbols", "an array of strings", Json::texts)?;
        let mut seen = BTreeSet::new();
        for symbol in &symbols {
            self.check_name(symbol);
            if !seen.insert(symbol) {
                return Err(self.error(format!("the enum has the symbol {symbol} twice")));
            }
        }
        let default = default.and_then(|it| it.text().map(str::to_owned));
        if let Some(default) = default.as_ref().filter(|it| !seen.contains(it)) {
            return Err(self.error(format!("the enum's default {default} is not a symbol")));
        }
        Ok(Body::Enum { symbols, default })
    }

    fn fields(&mut self, record: &Json, namespace: &str) -> Result<Vec<Field>, String> {
        let (mut fields, mut names) = (Vec::new(), BTreeSet::new());
        for json in self.required(record, "fields", "an array", Json::items)? {
            let name = self.required(json, "name", "a string in each field", Json::text)?;
            self.path.push(name.to_owned());
            self.check_name(name);
            if !names.insert(name) {
                return Err(self.error("the record has two fields with this name"));
            }
            let order = json.get("order").map(|it| it.text().unwrap_or("").to_ascii_lowercase());
            let order = order.filter(|it| it != "ascending");
            if order.as_ref().is_some_and(|it| it != "descending" && it != "ignore") {
                return Err(self.error("\"order\" must be ascending, descending or ignore"));
            }
            fields.push(Field {
                name: name.to_owned(),
                field_type: self
                    .any_type(self.required(json, "type", "a type", Some)?, namespace)?,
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

    fn aliases(&self, json: &Json) -> Result<Vec<String>, String> {
        let Some(_) = json.get("aliases") else { return Ok(Vec::new()) };
        let (mut aliases, mut seen) =
            (self.required(json, "aliases", "an array of strings", Json::texts)?, BTreeSet::new());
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
    json.get("doc")?.text().map(str::to_owned)
}

fn other_members(json: &Json, known: &[&str]) -> Members {
    let others = json.members().into_iter().flatten().filter(|it| !known.contains(&it.0.as_str()));
    others.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Replaces Java's comments with spaces, so that errors keep their line and column.
fn without_comments(text: &str) -> String {
    let (mut kept, mut rest) = (String::with_capacity(text.len()), text);
    while let Some(start) = rest.find(['"', '/']) {
        kept += &rest[..start];
        rest = &rest[start..];
        let comment = match rest.as_bytes() {
            [b'/', b'/', ..] => rest.lines().next(),
            [b'/', b'*', ..] => rest[2..].find("*/").map(|end| &rest[..end + 4]),
            _ => None,
        };
        let token = comment.or_else(|| tidelog_records::json::tokens(rest).next()).unwrap_or(rest);
        kept.extend(token.chars().map(|it| if comment.is_some() && it != '\n' { ' ' } else { it }));
        rest = &rest[token.len()..];
    }
    kept + rest
}
