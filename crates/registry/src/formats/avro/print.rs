//! Prints an Avro schema with the order of members that Java's library has.

use std::{collections::BTreeSet, rc::Rc};

use super::{AvroSchema, Body, Definition, Field, Name, Type};
use crate::formats::java_json::{Json, Members, as_double};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    Canonical,
    /// Sorts properties and aliases, and gives a default of `float` or `double` a fraction.
    Normalized,
    /// Defines the types of references in place.
    Resolved,
    /// Both resolves and sorts.
    Identity,
}

struct Printer<'a> {
    schema: &'a AvroSchema,
    style: Style,
    printed: BTreeSet<&'a Name>,
}

impl AvroSchema {
    pub(super) fn print(&self, style: Style) -> String {
        Printer { schema: self, style, printed: BTreeSet::new() }.tree(&self.root, "").to_string()
    }
}

impl<'a> Printer<'a> {
    fn tree(&mut self, avro_type: &'a Type, namespace: &str) -> Json {
        match avro_type {
            Type::Primitive(name, properties) if properties.is_empty() => (*name).into(),
            Type::Primitive(name, properties) => {
                self.object([("type", (*name).into())], properties)
            }
            Type::Array(items, properties) => {
                let items = self.tree(items, namespace);
                self.object([("type", "array".into()), ("items", items)], properties)
            }
            Type::Map(values, properties) => {
                let values = self.tree(values, namespace);
                self.object([("type", "map".into()), ("values", values)], properties)
            }
            Type::Union(branches) => {
                Json::Array(branches.iter().map(|branch| self.tree(branch, namespace)).collect())
            }
            Type::Named(name) => self.named(name, namespace),
        }
    }

    fn named(&mut self, name: &'a Name, namespace: &str) -> Json {
        let Definition { keyword, body, doc, aliases, properties, is_referenced } =
            &self.schema.definitions[name];
        let resolves = matches!(self.style, Style::Resolved | Style::Identity);
        // Only the first use of a name has its definition.
        if (*is_referenced && !resolves) || !self.printed.insert(name) {
            return Json::String(name.relative_to(namespace));
        }
        let mut members = vec![("type", (*keyword).into()), ("name", name.simple.as_str().into())];
        if name.namespace != namespace {
            members.push(("namespace", name.namespace.as_str().into()));
        }
        if let Some(doc) = doc {
            members.push(("doc", doc.as_str().into()));
        }
        match body {
            Body::Fixed(size) => members.push(("size", Json::Number(size.to_string()))),
            Body::Enum { symbols, default } => {
                members.push(("symbols", strings(symbols)));
                if let Some(default) = default {
                    members.push(("default", default.as_str().into()));
                }
            }
            Body::Record(fields) => {
                let fields = fields.iter().map(|field| self.field(field, &name.namespace));
                members.push(("fields", Json::Array(fields.collect())));
            }
        }
        let mut object = self.object(members, properties);
        let aliases = aliases.iter().map(|alias| match &*alias.namespace {
            // Without the dot, the alias would be in the type's namespace.
            "" if !name.namespace.is_empty() => format!(".{}", alias.simple),
            _ => alias.relative_to(&name.namespace),
        });
        // A type's aliases follow its custom properties.
        if let (Json::Object(members), Some(aliases)) = (&mut object, self.aliases(aliases)) {
            Rc::make_mut(members).insert("aliases".to_owned(), aliases);
        }
        object
    }

    fn field(&mut self, field: &'a Field, namespace: &str) -> Json {
        let default = field.default.as_ref().map(|default| match self.style {
            Style::Canonical | Style::Resolved => default.clone(),
            Style::Identity => default.sorted(),
            Style::Normalized => self.with_fractions(&field.field_type, default).sorted(),
        });
        let members = [
            ("name", Some(field.name.as_str().into())),
            ("type", Some(self.tree(&field.field_type, namespace))),
            ("doc", field.doc.as_deref().map(Json::from)),
            ("default", default),
            ("order", field.order.as_deref().map(Json::from)),
            ("aliases", self.aliases(field.aliases.iter().cloned())),
        ];
        let members = members.into_iter().filter_map(|(name, value)| Some((name, value?)));
        self.object(members, &field.properties)
    }

    fn with_fractions(&self, of: &Type, value: &Json) -> Json {
        match (of, value) {
            (Type::Primitive("float" | "double", _), Json::Number(text)) => {
                Json::Number(as_double(text))
            }
            (Type::Union(branches), _) if !branches.is_empty() => {
                self.with_fractions(&branches[0], value)
            }
            (Type::Array(item_type, _), Json::Array(items)) => {
                Json::Array(items.iter().map(|item| self.with_fractions(item_type, item)).collect())
            }
            (Type::Map(value_type, _), Json::Object(map)) => {
                let entries = map
                    .iter()
                    .map(|(key, value)| (key.clone(), self.with_fractions(value_type, value)));
                Json::Object(Rc::new(entries.collect()))
            }
            _ => value.clone(),
        }
    }

    fn aliases(&self, aliases: impl Iterator<Item = String>) -> Option<Json> {
        let mut aliases = Vec::from_iter(aliases);
        if self.sorts() {
            aliases.sort();
        }
        (!aliases.is_empty()).then(|| strings(&aliases))
    }

    fn object(
        &self,
        members: impl IntoIterator<Item = (&'static str, Json)>,
        properties: &Members,
    ) -> Json {
        let members = members.into_iter().map(|(name, value)| (name.to_owned(), value));
        let mut object = Members::from_iter(members);
        let mut properties = properties.clone();
        if self.sorts() {
            properties.sort_keys();
            properties.values_mut().for_each(|value| *value = value.sorted());
        }
        object.extend(properties);
        Json::Object(object.into())
    }

    fn sorts(&self) -> bool {
        matches!(self.style, Style::Normalized | Style::Identity)
    }
}

fn strings(texts: &[String]) -> Json {
    Json::Array(texts.iter().cloned().map(Json::String).collect())
}
