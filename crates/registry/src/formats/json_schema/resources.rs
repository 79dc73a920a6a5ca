//! Finds the target of a `$ref` in a JSON Schema or in its references.

use std::{collections::BTreeMap, rc::Rc};

use percent_encoding::percent_decode_str;

use crate::formats::java_json::Json;

/// A subschema, and where it is.
#[derive(Clone)]
pub(super) struct Place<'a> {
    pub json: &'a Json,
    /// Names the place in a message.
    pub pointer: String,
    /// The URI against which its `$ref` resolves.
    base: Rc<str>,
}

/// The documents, and the subschemas that have an id or an anchor, by their URI.
pub(super) struct Resources<'a>(BTreeMap<String, Place<'a>>);

impl<'a> Place<'a> {
    pub fn root(json: &'a Json, name: &str) -> Place<'a> {
        let base = id_of(json).map_or_else(|| name.to_owned(), |id| join(name, id));
        Place { json, pointer: format!("{name}#"), base: base.into() }
    }

    pub fn child(&self, names: &[&str], json: &'a Json) -> Place<'a> {
        let base = match id_of(json) {
            Some(id) => join(&self.base, id).into(),
            None => Rc::clone(&self.base),
        };
        Place { json, pointer: format!("{}/{}", self.pointer, names.join("/")), base }
    }
}

impl<'a> Resources<'a> {
    pub fn new(root: &'a Json, references: &'a [(&str, Json)]) -> Resources<'a> {
        let mut resources = Resources(BTreeMap::new());
        let references = references.iter().map(|(name, json)| (*name, json));
        for (name, json) in [("", root)].into_iter().chain(references) {
            let place = Place::root(json, name);
            resources.0.entry(join("", name)).or_insert_with(|| place.clone());
            resources.add(&place);
        }
        resources
    }

    pub fn find(&self, from: &Place<'a>, uri: &str) -> Option<Place<'a>> {
        let (path, fragment) = uri.split_once('#').unwrap_or((uri, ""));
        let by_base = self.0.get(&join(&from.base, path));
        // A reference's name is usually the text of the `$ref`, whatever the base.
        let by_name = self.0.get(&join("", path));
        let mut place = by_base.or(by_name)?.clone();
        let fragment = percent_decode_str(fragment).decode_utf8_lossy();
        let is_anchor = !fragment.is_empty() && !fragment.starts_with('/');
        if is_anchor {
            return self.0.get(&format!("{}#{fragment}", place.base)).cloned();
        }
        // The fragment is a JSON Pointer.
        for name in fragment.split('/').skip(1) {
            let name = name.replace("~1", "/").replace("~0", "~");
            let child = match place.json {
                Json::Array(items) => items.get(name.parse::<usize>().ok()?)?,
                json => json.get(&name)?,
            };
            place = place.child(&[&name], child);
        }
        Some(place)
    }

    /// Indexes a schema and all its subschemas. The first one with a URI keeps it.
    fn add(&mut self, place: &Place<'a>) {
        if id_of(place.json).is_some() {
            self.0.entry(place.base.to_string()).or_insert_with(|| place.clone());
        }
        if let Some(anchor) = anchor_of(place.json) {
            self.0.entry(format!("{}#{anchor}", place.base)).or_insert_with(|| place.clone());
        }
        for (name, value) in place.json.each_member() {
            let children = value.as_array().unwrap_or(std::slice::from_ref(value));
            for child in children.iter().filter(|child| child.as_object().is_some()) {
                self.add(&place.child(&[name], child));
            }
        }
    }
}

/// Returns the URI that a schema gives itself, without a fragment.
fn id_of(json: &Json) -> Option<&str> {
    let id = json.get("$id").or(json.get("id"))?.as_str()?;
    id.split('#').next().filter(|uri| !uri.is_empty())
}

fn anchor_of(json: &Json) -> Option<&str> {
    let text = |keyword| json.get(keyword).and_then(Json::as_str);
    if let Some(anchor) = text("$anchor") {
        return Some(anchor);
    }
    // Up to draft 7, an anchor is an id that has only a fragment.
    let id = text("$id").or(text("id"))?;
    id.strip_prefix('#')
}

/// Resolves a URI against a base, which may be relative too.
fn join(base: &str, uri: &str) -> String {
    if uri.is_empty() {
        return base.to_owned();
    }
    let mut segments = Vec::from_iter(base.split('/'));
    segments.pop();
    let has_scheme = uri.split('/').next().is_some_and(|first| first.contains(':'));
    if has_scheme {
        segments.clear();
    } else if uri.starts_with('/') {
        // Keeps the scheme and the host.
        segments.truncate(if base.contains("://") { 3 } else { 0 });
    }
    for segment in uri.trim_start_matches('/').split('/') {
        match segment {
            "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    segments.join("/")
}
