//! Checks a value against a JSON Schema of the drafts 4 to 2020-12. It never fetches a `$ref`.

use std::{
    cell::{OnceCell, RefCell},
    cmp::Ordering,
    collections::BTreeMap,
};

use percent_encoding::percent_decode_str;
use regex_lite::Regex;

use super::json_tree::{Json, Members, SchemaMismatch, list};
use crate::{json::DEPTH_MAX, registry::References};

/// The keywords that can't be checked. Ignoring them would let a value through that doesn't fit.
const UNSUPPORTED: [&str; 4] =
    ["$dynamicRef", "$recursiveRef", "unevaluatedItems", "unevaluatedProperties"];
/// How many schemas may apply within each other. A `$ref` can lead to itself.
const NESTING_MAX: usize = 4 * DEPTH_MAX;

pub(super) struct JsonSchema {
    root: Json,
    /// The documents and subschemas by name, `$id` or anchor, each with its parent's base URI.
    targets: BTreeMap<String, (Json, String)>,
    /// The keyword for a URI, which draft 4 spells differently.
    id_keyword: &'static str,
    /// Whether a `$ref` replaces the keywords beside it, as it does up to draft 7.
    ref_is_exclusive: bool,
    patterns: RefCell<BTreeMap<String, Option<Regex>>>,
}

/// One schema being applied, and the URI against which its references are resolved.
#[derive(Clone, Copy)]
struct Scope<'a> {
    document: &'a JsonSchema,
    base: &'a str,
    nesting: usize,
    /// Why there is no verdict. It is apart from the mismatches, which `not` and `anyOf` swallow.
    unchecked: &'a OnceCell<String>,
}

impl JsonSchema {
    pub fn compile(text: &str, references: &References) -> Result<JsonSchema, String> {
        let root = Json::parse_schema(text)?;
        let draft = root.text_of("$schema").unwrap_or_default();
        let mut schema = JsonSchema {
            id_keyword: if draft.contains("draft-04") { "id" } else { "$id" },
            ref_is_exclusive: !draft.contains("/draft/"),
            root: root.clone(),
            targets: BTreeMap::new(),
            patterns: RefCell::default(),
        };
        for (name, text) in references {
            let parsed = Json::parse_schema(text).map_err(|why| format!("{name}: {why}"))?;
            schema.add_document(&join("", name), &parsed);
        }
        schema.add_document("", &root);
        Ok(schema)
    }

    pub fn check(&self, value: &Json) -> Result<(), String> {
        let unchecked = OnceCell::new();
        let scope = Scope { document: self, base: "", nesting: 0, unchecked: &unchecked };
        let verdict = scope.check(&self.root, value);
        match unchecked.into_inner() {
            Some(why) => Err(format!("Tidelog cannot check {why}")),
            None => Ok(verdict?),
        }
    }

    fn add_document(&mut self, name: &str, document: &Json) {
        self.targets.insert(name.to_owned(), (document.clone(), name.to_owned()));
        self.add_targets(name, document);
    }

    fn add_targets(&mut self, outer: &str, schema: &Json) {
        let id = self.id_of(schema).map(|id| join(outer, id));
        let base = id.as_deref().map_or(outer, without_fragment);
        let anchor = schema.text_of("$anchor").map(|anchor| format!("{base}#{anchor}"));
        for name in id.iter().chain(&anchor) {
            let name = name.trim_end_matches('#').to_owned();
            self.targets.insert(name, (schema.clone(), outer.to_owned()));
        }
        let members = schema.members().into_iter().flatten();
        let members = members.filter(|it| !matches!(&**it.0, "const" | "enum" | "examples"));
        for inner in members.map(|it| it.1).chain(schema.items().into_iter().flatten()) {
            self.add_targets(base, inner);
        }
    }

    fn id_of<'a>(&self, schema: &'a Json) -> Option<&'a str> {
        let is_ignored = self.ref_is_exclusive && schema.get("$ref").is_some();
        schema.text_of(self.id_keyword).filter(|_| !is_ignored)
    }

    /// Returns the schema that a `$ref` names, and the base URI around it.
    fn resolve(&self, base: &str, reference: &str) -> Option<(&Json, String)> {
        // A registry's reference is named as the `$ref` spells it, whatever the base.
        [join(base, reference), join("", reference)].iter().find_map(|uri| {
            let (name, pointer) =
                uri.split_once("#/").map_or((&**uri, None), |it| (it.0, Some(it.1)));
            let (target, outer) = self.targets.get(name.trim_end_matches('#'))?;
            let (mut target, mut outer) = (target, outer.clone());
            for step in pointer.into_iter().flat_map(|it| it.split('/')) {
                let step = percent_decode_str(step).decode_utf8_lossy();
                let step = step.replace("~1", "/").replace("~0", "~");
                outer = self.id_of(target).map_or(outer.clone(), |id| join(&outer, id));
                let by_index = || target.items().ok()?.get(step.parse::<usize>().ok()?);
                target = target.get(&step).or_else(by_index)?;
            }
            Some((target, outer))
        })
    }
}

impl Scope<'_> {
    fn check(self, schema: &Json, value: &Json) -> Result<(), SchemaMismatch> {
        if self.nesting == NESTING_MAX || self.unchecked.get().is_some() {
            return self.give_up("a $ref that leads to itself".to_owned());
        }
        let Ok(keywords) = schema.members() else {
            let is_false = matches!(schema, Json::Bool(false));
            return if is_false {
                Err(SchemaMismatch::new("the schema allows no value here"))
            } else {
                Ok(())
            };
        };
        let own_base = self.document.id_of(schema).map(|id| join(self.base, id));
        let base = own_base.as_deref().unwrap_or(self.base);
        let scope = Scope { base, nesting: self.nesting + 1, ..self };
        if let Some(reference) = schema.text_of("$ref") {
            let Some((target, base)) = self.document.resolve(base, reference) else {
                return self.give_up(format!("the $ref {reference}, which is not registered"));
            };
            Scope { base: &base, ..scope }.check(target, value)?;
            if self.document.ref_is_exclusive {
                return Ok(());
            }
        }
        keywords.iter().try_for_each(|(keyword, operand)| {
            scope.check_any(schema, (keyword, operand), value)?;
            match value {
                Json::Number(_) => check_number(schema, (keyword, operand), value),
                Json::String(text) => match (keyword.as_str(), operand.text()) {
                    ("pattern", Ok(pattern)) if !scope.is_match(pattern, text) => {
                        Err(value.expected(format_args!("a match of {pattern}")))
                    }
                    _ => check_count(("Length", "characters"), (keyword, operand), || {
                        text.chars().count()
                    }),
                },
                Json::Array(items) => scope.check_array(schema, (keyword, operand), items),
                Json::Object(members) => {
                    scope.check_object(schema, (keyword, operand), (value, members))
                }
                Json::Null | Json::Bool(_) => Ok(()),
            }
        })
    }

    /// Applies a keyword that concerns every type of value.
    fn check_any(
        self,
        schema: &Json,
        (keyword, operand): (&str, &Json),
        value: &Json,
    ) -> Result<(), SchemaMismatch> {
        let operands = operand.items().unwrap_or(std::slice::from_ref(operand));
        match keyword {
            "type" if !operands.iter().any(|name| has_type(value, name)) => {
                let names = Vec::from_iter(operands.iter().filter_map(|it| it.text().ok()));
                Err(value.expected(format_args!("the type {}", names.join(" or "))))
            }
            "enum" if !operands.contains(value) => {
                Err(value.expected(format_args!("one of {}", list(operands))))
            }
            "const" if operand != value => {
                Err(value.expected(format_args!("the constant {operand}")))
            }
            "allOf" => operands.iter().try_for_each(|it| self.check(it, value)),
            "anyOf" | "oneOf" => {
                let mismatches =
                    Vec::from_iter(operands.iter().filter_map(|it| self.check(it, value).err()));
                match operands.len() - mismatches.len() {
                    // The deepest mismatch is that of the alternative which the user has meant.
                    0 => Err(mismatches
                        .into_iter()
                        .max_by_key(SchemaMismatch::depth)
                        .unwrap_or_else(|| {
                            SchemaMismatch::new("the schema's anyOf or oneOf is empty")
                        })),
                    2.. if keyword == "oneOf" => {
                        Err(SchemaMismatch::new("the value matches several schemas of a oneOf"))
                    }
                    _ => Ok(()),
                }
            }
            "not" if self.check(operand, value).is_ok() => {
                Err(SchemaMismatch::new(format!("the schema's \"not\" excludes {value}")))
            }
            "if" => {
                let branch = if self.check(operand, value).is_ok() { "then" } else { "else" };
                schema.get(branch).map_or(Ok(()), |it| self.check(it, value))
            }
            _ if UNSUPPORTED.contains(&keyword) && *operand != Json::Bool(true) => {
                self.give_up(format!("the keyword {keyword}"))
            }
            _ => Ok(()),
        }
    }

    fn check_array(
        self,
        schema: &Json,
        (keyword, operand): (&str, &Json),
        items: &[Json],
    ) -> Result<(), SchemaMismatch> {
        let check_item =
            |(index, item), schema| self.check(schema, item).map_err(|it| it.within(index));
        let check_from =
            |start| items.iter().enumerate().skip(start).try_for_each(|it| check_item(it, operand));
        let length_of = |keyword| Some(schema.get(keyword)?.items().ok()?.len());
        match (keyword, operand) {
            ("items" | "prefixItems", Json::Array(schemas)) => items
                .iter()
                .enumerate()
                .zip(schemas.iter())
                .try_for_each(|(it, schema)| check_item(it, schema)),
            ("items", _) => check_from(length_of("prefixItems").unwrap_or(0)),
            ("additionalItems", _) => length_of("items").map_or(Ok(()), check_from),
            ("contains", _) => {
                let found = items.iter().filter(|item| self.check(operand, item).is_ok()).count();
                let one = Json::Number("1".to_owned());
                let limits = [("minContains", Some(&one)), ("maxContains", None)];
                limits.into_iter().try_for_each(|(keyword, default)| {
                    let limit = schema.get(keyword).or(default).unwrap_or(&Json::Null);
                    check_count(
                        ("Contains", "items that fit \"contains\""),
                        (keyword, limit),
                        || found,
                    )
                })
            }
            ("uniqueItems", Json::Bool(true)) => {
                let repeated =
                    (0..items.len()).find(|index| items[..*index].contains(&items[*index]));
                repeated
                    .map_or(Ok(()), |it| Err(SchemaMismatch::new("it repeats an item").within(it)))
            }
            _ => check_count(("Items", "items"), (keyword, operand), || items.len()),
        }
    }

    fn check_object(
        self,
        schema: &Json,
        (keyword, operand): (&str, &Json),
        (value, members): (&Json, &Members),
    ) -> Result<(), SchemaMismatch> {
        let check_member = |schema, name: &String| {
            self.check(schema, &members[name]).map_err(|it| it.within(name))
        };
        let require = |names: &[Json]| {
            let missing =
                names.iter().filter_map(|it| it.text().ok()).find(|it| !members.contains_key(*it));
            missing.map_or(Ok(()), |name| Err(SchemaMismatch::missing(name)))
        };
        let names_in = |keyword| {
            schema.get(keyword).and_then(|it| it.members().ok()).into_iter().flat_map(Members::keys)
        };
        let mut present =
            operand.members().into_iter().flatten().filter(|it| members.contains_key(it.0));
        match keyword {
            "required" => require(operand.items().unwrap_or_default()),
            "properties" => present.try_for_each(|(name, schema)| check_member(schema, name)),
            "patternProperties" => {
                operand.members().into_iter().flatten().try_for_each(|(pattern, schema)| {
                    let mut matching = members.keys().filter(|name| self.is_match(pattern, name));
                    matching.try_for_each(|name| check_member(schema, name))
                })
            }
            "additionalProperties" => members.keys().try_for_each(|name| {
                let is_declared = schema.get("properties").is_some_and(|it| it.get(name).is_some())
                    || names_in("patternProperties").any(|pattern| self.is_match(pattern, name));
                match operand {
                    _ if is_declared => Ok(()),
                    Json::Bool(false) => Err(SchemaMismatch::unknown(name, names_in("properties"))),
                    _ => check_member(operand, name),
                }
            }),
            "propertyNames" => members.keys().try_for_each(|name| {
                self.check(operand, &Json::String(name.clone())).map_err(|it| it.within(name))
            }),
            "dependencies" | "dependentRequired" | "dependentSchemas" => present
                .try_for_each(|(_, it)| it.items().map_or_else(|_| self.check(it, value), require)),
            _ => check_count(("Properties", "fields"), (keyword, operand), || members.len()),
        }
    }

    fn is_match(self, pattern: &str, text: &str) -> bool {
        let mut patterns = self.document.patterns.borrow_mut();
        match patterns
            .entry(pattern.to_owned())
            .or_insert_with(|| Regex::new(&translate(pattern)).ok())
        {
            Some(regex) => regex.is_match(text),
            None => self.give_up(format!("the pattern {pattern}")).is_ok(),
        }
    }

    fn give_up(self, what: String) -> Result<(), SchemaMismatch> {
        Err(SchemaMismatch::new(self.unchecked.get_or_init(|| what)))
    }
}

/// Escapes what is literal in Java and JavaScript, but has a meaning in Rust's patterns.
fn translate(pattern: &str) -> String {
    let (mut out, mut letters) = (String::new(), pattern.chars());
    let (mut is_in_class, mut is_dash_literal) = (false, false);
    while let Some(letter) = letters.next() {
        let escaped = if letter == '\\' { letters.next() } else { None };
        match (letter, escaped) {
            (_, Some(literal @ ('<' | '>'))) => out.push(literal),
            (_, Some(escaped)) => out.extend([letter, escaped]),
            ('-', _) if is_in_class && is_dash_literal => out += "\\-",
            _ => out.push(letter),
        }
        is_in_class = letter == '[' || is_in_class && letter != ']';
        is_dash_literal = letter == '-' || escaped.is_some_and(|it| "dDsSwW".contains(it));
    }
    out
}

fn has_type(value: &Json, name: &Json) -> bool {
    match (name.text().unwrap_or_default(), value) {
        ("integer", _) => value.number().is_some_and(|it| it.unscaled_at(0).is_some()),
        ("null", Json::Null)
        | ("boolean", Json::Bool(_))
        | ("number", Json::Number(_))
        | ("string", Json::String(_))
        | ("array", Json::Array(_))
        | ("object", Json::Object(_)) => true,
        _ => false,
    }
}

fn check_number(
    schema: &Json,
    (keyword, operand): (&str, &Json),
    value: &Json,
) -> Result<(), SchemaMismatch> {
    // Draft 4 has a flag beside the limit.
    let is_exclusive = |flag| schema.get(flag) == Some(&Json::Bool(true));
    let (words, accepts): (_, fn(Ordering) -> bool) = match keyword {
        "minimum" if !is_exclusive("exclusiveMinimum") => ("at least", Ordering::is_ge),
        "maximum" if !is_exclusive("exclusiveMaximum") => ("at most", Ordering::is_le),
        "minimum" | "exclusiveMinimum" => ("more than", Ordering::is_gt),
        "maximum" | "exclusiveMaximum" => ("less than", Ordering::is_lt),
        "multipleOf" => ("a multiple of", |_| true),
        _ => return Ok(()),
    };
    let Some(limit) = operand.number() else { return Ok(()) };
    let fits = value.number().is_some_and(|number| {
        accepts(number.compare(&limit))
            && (keyword != "multipleOf" || number.is_multiple_of(&limit))
    });
    if fits { Ok(()) } else { Err(value.expected(format_args!("{words} {operand}"))) }
}

/// Applies the keyword if it is `min` or `max` followed by `suffix`.
fn check_count(
    (suffix, unit): (&str, &str),
    (keyword, operand): (&str, &Json),
    count: impl FnOnce() -> usize,
) -> Result<(), SchemaMismatch> {
    let (words, refused) = match keyword.strip_suffix(suffix) {
        Some("min") => ("at least", Ordering::Less),
        Some("max") => ("at most", Ordering::Greater),
        _ => return Ok(()),
    };
    let (count, limit) = (count(), operand.number().and_then(|it| it.unscaled_at(0)));
    match limit.and_then(|it| usize::try_from(it).ok()).filter(|it| count.cmp(it) == refused) {
        Some(limit) => {
            Err(SchemaMismatch::new(format!("expected {words} {limit} {unit}, not {count}")))
        }
        None => Ok(()),
    }
}

fn without_fragment(uri: &str) -> &str {
    uri.split('#').next().unwrap_or_default()
}

/// Resolves a URI reference against a base.
fn join(base: &str, reference: &str) -> String {
    let (base, path) = (without_fragment(base), without_fragment(reference));
    if path.is_empty() {
        return format!("{base}{reference}");
    }
    if path.split('/').next().is_some_and(|first| first.contains(':')) {
        return reference.to_owned();
    }
    let mut segments = Vec::from_iter(base.split('/'));
    // The scheme and the host are three segments.
    let kept = if base.contains("://") { 3 } else { 0 };
    segments.truncate(if path.starts_with('/') { kept } else { kept.max(segments.len() - 1) });
    for segment in path.trim_start_matches('/').split('/') {
        match segment {
            "." => {}
            ".." => segments.truncate(kept.max(segments.len().saturating_sub(1))),
            _ => segments.push(segment),
        }
    }
    segments.join("/") + &reference[path.len()..]
}
