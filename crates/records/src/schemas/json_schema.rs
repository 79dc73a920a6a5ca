//! Checks a value against a JSON Schema of the drafts 4 to 2020-12. It never fetches a `$ref`.

use std::{
    cell::{OnceCell, RefCell},
    cmp::Ordering,
    collections::{BTreeMap, HashSet},
};

use percent_encoding::percent_decode_str;
use regex_lite::Regex;

use super::json_values::{ByValue, Json, Members, SchemaMismatch, list};
use crate::{decimal::Digits, json::DEPTH_MAX, registry::References};

/// The keywords that can't be checked. Ignoring them would let a value through that doesn't fit.
const UNSUPPORTED: [&str; 4] =
    ["$dynamicRef", "$recursiveRef", "unevaluatedItems", "unevaluatedProperties"];
/// How many schemas may apply within each other. A `$ref` can lead to itself.
const NESTING_MAX: usize = 4 * DEPTH_MAX;

pub(super) struct JsonSchema {
    root: Json,
    /// The documents and subschemas by name, `$id` or anchor.
    targets: BTreeMap<String, Target>,
    /// The keyword for a URI, which draft 4 spells differently.
    id_keyword: &'static str,
    /// Whether a `$ref` replaces the keywords beside it, as it does up to draft 7.
    ref_is_exclusive: bool,
    patterns: RefCell<BTreeMap<String, Option<Regex>>>,
}

/// A schema that a `$ref` may name.
struct Target {
    schema: Json,
    /// The base URI of its parent.
    outer_base: String,
}

/// One member of a schema.
#[derive(Clone, Copy)]
struct Keyword<'a> {
    name: &'a str,
    operand: &'a Json,
    /// The whole schema. Some keywords depend on those beside them.
    schema: &'a Json,
}

/// What a pair of keywords such as `minItems` and `maxItems` counts.
struct Counted {
    /// What follows `min` or `max`.
    suffix: &'static str,
    /// The word in a message.
    unit: &'static str,
}

const CHARACTERS: Counted = Counted { suffix: "Length", unit: "characters" };
const ITEMS: Counted = Counted { suffix: "Items", unit: "items" };
const CONTAINED_ITEMS: Counted =
    Counted { suffix: "Contains", unit: "items that fit \"contains\"" };
const PROPERTIES: Counted = Counted { suffix: "Properties", unit: "fields" };

type Verdict = Result<(), SchemaMismatch>;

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
        let target = Target { schema: document.clone(), outer_base: name.to_owned() };
        self.targets.insert(name.to_owned(), target);
        self.add_targets(name, document);
    }

    fn add_targets(&mut self, outer: &str, schema: &Json) {
        let id = self.id_of(schema).map(|id| join(outer, id));
        let base = id.as_deref().map_or(outer, without_fragment);
        let anchor = schema.text_of("$anchor").map(|anchor| format!("{base}#{anchor}"));
        for name in id.iter().chain(&anchor) {
            let target = Target { schema: schema.clone(), outer_base: outer.to_owned() };
            self.targets.insert(name.trim_end_matches('#').to_owned(), target);
        }
        for (name, value) in schema.each_member() {
            // These have data, in which an `$id` means nothing.
            if !matches!(name.as_str(), "const" | "enum" | "examples") {
                self.add_targets(base, value);
            }
        }
        for item in schema.as_array().unwrap_or_default() {
            self.add_targets(base, item);
        }
    }

    fn id_of<'a>(&self, schema: &'a Json) -> Option<&'a str> {
        if self.ref_is_exclusive && schema.get("$ref").is_some() {
            return None;
        }
        schema.text_of(self.id_keyword)
    }

    /// Returns the schema that a `$ref` names, and the base URI around it.
    fn resolve(&self, base: &str, reference: &str) -> Option<(&Json, String)> {
        // A registry's reference is named as the `$ref` spells it, whatever the base.
        self.find(&join(base, reference)).or_else(|| self.find(&join("", reference)))
    }

    fn find(&self, uri: &str) -> Option<(&Json, String)> {
        let (name, pointer) = uri.split_at(uri.find("#/").unwrap_or(uri.len()));
        let target = self.targets.get(name.trim_end_matches('#'))?;
        let mut schema = &target.schema;
        let mut outer_base = target.outer_base.clone();
        // The steps of the JSON Pointer follow the `#`.
        for step in pointer.split('/').skip(1) {
            let step = percent_decode_str(step).decode_utf8_lossy();
            let step = step.replace("~1", "/").replace("~0", "~");
            if let Some(id) = self.id_of(schema) {
                outer_base = join(&outer_base, id);
            }
            schema = match schema {
                Json::Array(items) => items.get(step.parse::<usize>().ok()?)?,
                _ => schema.get(&step)?,
            };
        }
        Some((schema, outer_base))
    }
}

impl Scope<'_> {
    fn check(self, schema: &Json, value: &Json) -> Verdict {
        if self.nesting == NESTING_MAX || self.unchecked.get().is_some() {
            return Err(self.give_up("a $ref that leads to itself".to_owned()));
        }
        let keywords = match schema {
            Json::Object(keywords) => keywords,
            Json::Bool(false) => {
                return Err(SchemaMismatch::new("the schema allows no value here"));
            }
            _ => return Ok(()),
        };
        let own_base = self.document.id_of(schema).map(|id| join(self.base, id));
        let base = own_base.as_deref().unwrap_or(self.base);
        let scope = Scope { base, nesting: self.nesting + 1, ..self };
        if let Some(reference) = schema.text_of("$ref") {
            let Some((target, base)) = self.document.resolve(base, reference) else {
                return Err(self.give_up(format!("the $ref {reference}, which is not registered")));
            };
            Scope { base: &base, ..scope }.check(target, value)?;
            if self.document.ref_is_exclusive {
                return Ok(());
            }
        }
        for (name, operand) in keywords.iter() {
            let keyword = Keyword { name, operand, schema };
            scope.check_any(keyword, value)?;
            match value {
                Json::Number(_) => check_number(keyword, value)?,
                Json::String(text) => scope.check_string(keyword, value, text)?,
                Json::Array(items) => scope.check_array(keyword, items)?,
                Json::Object(members) => scope.check_object(keyword, value, members)?,
                Json::Null | Json::Bool(_) => {}
            }
        }
        Ok(())
    }

    /// Applies a keyword that concerns every type of value.
    fn check_any(self, keyword: Keyword<'_>, value: &Json) -> Verdict {
        let Keyword { name, operand, schema } = keyword;
        let operands = operand.as_array().unwrap_or(std::slice::from_ref(operand));
        match name {
            "type" if !operands.iter().any(|name| has_type(value, name)) => {
                let names = Vec::from_iter(operands.iter().filter_map(|name| name.text().ok()));
                Err(value.expected(format_args!("the type {}", names.join(" or "))))
            }
            "enum" if !operands.iter().any(|allowed| allowed.has_same_value(value)) => Err(value
                .expected(format_args!("one of {}", list(operands.iter().map(Json::describe))))),
            "const" if !operand.has_same_value(value) => {
                Err(value.expected(format_args!("the constant {}", operand.describe())))
            }
            "allOf" => operands.iter().try_for_each(|part| self.check(part, value)),
            "anyOf" | "oneOf" => {
                let fitting = self.count_fitting(operands, value)?;
                if name == "oneOf" && fitting > 1 {
                    return Err(SchemaMismatch::new(
                        "the value matches several schemas of a oneOf",
                    ));
                }
                Ok(())
            }
            "not" if self.check(operand, value).is_ok() => Err(SchemaMismatch::new(format!(
                "the schema's \"not\" excludes {}",
                value.describe()
            ))),
            "if" => {
                let branch = if self.check(operand, value).is_ok() { "then" } else { "else" };
                schema.get(branch).map_or(Ok(()), |branch| self.check(branch, value))
            }
            _ if UNSUPPORTED.contains(&name) && *operand != Json::Bool(true) => {
                Err(self.give_up(format!("the keyword {name}")))
            }
            _ => Ok(()),
        }
    }

    /// Returns how many of the alternatives a value fits. Fails if it fits none.
    fn count_fitting(self, alternatives: &[Json], value: &Json) -> Result<usize, SchemaMismatch> {
        let mut mismatches = Vec::new();
        for alternative in alternatives {
            if let Err(mismatch) = self.check(alternative, value) {
                mismatches.push(mismatch);
            }
        }
        if mismatches.len() < alternatives.len() {
            return Ok(alternatives.len() - mismatches.len());
        }
        // The deepest mismatch is that of the alternative which the user has meant.
        let deepest = mismatches.into_iter().max_by_key(SchemaMismatch::depth);
        Err(deepest.unwrap_or_else(|| SchemaMismatch::new("the schema's anyOf or oneOf is empty")))
    }

    fn check_string(self, keyword: Keyword<'_>, value: &Json, text: &str) -> Verdict {
        match (keyword.name, keyword.operand) {
            ("pattern", Json::String(pattern)) if !self.is_match(pattern, text) => {
                Err(value.expected(format_args!("a match of {pattern}")))
            }
            _ => CHARACTERS.check(keyword.name, keyword.operand, || text.chars().count()),
        }
    }

    fn check_array(self, keyword: Keyword<'_>, items: &[Json]) -> Verdict {
        let Keyword { name, operand, schema } = keyword;
        let tuple_length = |name| match schema.get(name) {
            Some(Json::Array(tuple)) => Some(tuple.len()),
            _ => None,
        };
        match (name, operand) {
            ("items" | "prefixItems", Json::Array(tuple)) => {
                for (index, (schema, item)) in tuple.iter().zip(items).enumerate() {
                    self.check_inner(schema, item, index)?;
                }
                Ok(())
            }
            ("items", _) => {
                self.check_items(operand, items, tuple_length("prefixItems").unwrap_or(0))
            }
            ("additionalItems", _) => match tuple_length("items") {
                Some(length) => self.check_items(operand, items, length),
                // Without a tuple, no item is additional.
                None => Ok(()),
            },
            ("contains", _) => self.check_contains(keyword, items),
            ("uniqueItems", Json::Bool(true)) => {
                let mut seen = HashSet::with_capacity(items.len());
                match items.iter().position(|item| !seen.insert(ByValue(item))) {
                    Some(index) => Err(SchemaMismatch::new("it repeats an item").within(index)),
                    None => Ok(()),
                }
            }
            _ => ITEMS.check(name, operand, || items.len()),
        }
    }

    fn check_items(self, schema: &Json, items: &[Json], first_index: usize) -> Verdict {
        for (index, item) in items.iter().enumerate().skip(first_index) {
            self.check_inner(schema, item, index)?;
        }
        Ok(())
    }

    fn check_contains(self, keyword: Keyword<'_>, items: &[Json]) -> Verdict {
        let Keyword { operand, schema, .. } = keyword;
        let count = items.iter().filter(|item| self.check(operand, item).is_ok()).count();
        let one = Json::Number("1".to_owned());
        CONTAINED_ITEMS
            .check("minContains", schema.get("minContains").unwrap_or(&one), || count)?;
        match schema.get("maxContains") {
            Some(limit) => CONTAINED_ITEMS.check("maxContains", limit, || count),
            None => Ok(()),
        }
    }

    fn check_object(self, keyword: Keyword<'_>, value: &Json, members: &Members) -> Verdict {
        let operand = keyword.operand;
        match keyword.name {
            "required" => require(operand.as_array().unwrap_or_default(), members)?,
            "properties" => {
                for (name, schema) in operand.each_member() {
                    let Some(member) = members.get(name) else { continue };
                    self.check_inner(schema, member, name)?;
                }
            }
            "patternProperties" => {
                for (pattern, schema) in operand.each_member() {
                    for (name, member) in members {
                        if self.is_match(pattern, name) {
                            self.check_inner(schema, member, name)?;
                        }
                    }
                }
            }
            "additionalProperties" => self.check_additional(keyword, members)?,
            "propertyNames" => {
                for name in members.keys() {
                    self.check_inner(operand, &Json::String(name.clone()), name)?;
                }
            }
            "dependencies" | "dependentRequired" | "dependentSchemas" => {
                for (name, dependency) in operand.each_member() {
                    match dependency {
                        _ if !members.contains_key(name) => {}
                        Json::Array(names) => require(names, members)?,
                        schema => self.check(schema, value)?,
                    }
                }
            }
            _ => PROPERTIES.check(keyword.name, operand, || members.len())?,
        }
        Ok(())
    }

    /// Checks the members that neither `properties` nor `patternProperties` covers.
    fn check_additional(self, keyword: Keyword<'_>, members: &Members) -> Verdict {
        let properties = keyword.schema.get("properties").unwrap_or(&Json::Null);
        let patterns = keyword.schema.get("patternProperties").unwrap_or(&Json::Null);
        for (name, member) in members {
            let is_declared = properties.get(name).is_some()
                || patterns.each_member().any(|(pattern, _)| self.is_match(pattern, name));
            if is_declared {
                continue;
            }
            if matches!(keyword.operand, Json::Bool(false)) {
                let known = properties.each_member().map(|(name, _)| name);
                return Err(SchemaMismatch::unknown(name, known));
            }
            self.check_inner(keyword.operand, member, name)?;
        }
        Ok(())
    }

    /// Checks an item or a member, and adds its index or name to a mismatch.
    fn check_inner(self, schema: &Json, value: &Json, place: impl ToString) -> Verdict {
        self.check(schema, value).map_err(|mismatch| mismatch.within(place))
    }

    fn is_match(self, pattern: &str, text: &str) -> bool {
        let mut patterns = self.document.patterns.borrow_mut();
        if !patterns.contains_key(pattern) {
            patterns.insert(pattern.to_owned(), Regex::new(&translate(pattern)).ok());
        }
        match &patterns[pattern] {
            Some(regex) => regex.is_match(text),
            None => {
                self.give_up(format!("the pattern {pattern}"));
                false
            }
        }
    }

    /// Makes the whole check fail, whatever the caller does with the mismatch.
    fn give_up(self, what: String) -> SchemaMismatch {
        SchemaMismatch::new(self.unchecked.get_or_init(|| what))
    }
}

impl Counted {
    /// Applies a keyword if it is this count's minimum or maximum. Only then is `count` called.
    fn check(&self, keyword: &str, operand: &Json, count: impl FnOnce() -> usize) -> Verdict {
        let (words, refused) = match keyword.strip_suffix(self.suffix) {
            Some("min") => ("at least", Ordering::Less),
            Some("max") => ("at most", Ordering::Greater),
            _ => return Ok(()),
        };
        // A limit that is not a count restricts nothing.
        let with_fraction = || usize::try_from(operand.number()?.unscaled_at(0)?).ok();
        let Some(limit) = operand.as_number().or_else(with_fraction) else { return Ok(()) };
        let count = count();
        if count.cmp(&limit) == refused {
            let why = format!("expected {words} {limit} {}, not {count}", self.unit);
            return Err(SchemaMismatch::new(why));
        }
        Ok(())
    }
}

fn require(names: &[Json], members: &Members) -> Verdict {
    for name in names {
        if let Json::String(name) = name
            && !members.contains_key(name)
        {
            return Err(SchemaMismatch::missing(name));
        }
    }
    Ok(())
}

/// Escapes what is literal in Java and JavaScript, but has a meaning in Rust's patterns.
fn translate(pattern: &str) -> String {
    let mut out = String::new();
    let mut letters = pattern.chars();
    let mut is_in_class = false;
    let mut is_dash_literal = false;
    while let Some(letter) = letters.next() {
        let escaped = if letter == '\\' { letters.next() } else { None };
        match (letter, escaped) {
            (_, Some(literal @ ('<' | '>'))) => out.push(literal),
            (_, Some(escaped)) => out.extend([letter, escaped]),
            ('-', _) if is_in_class && is_dash_literal => out += "\\-",
            _ => out.push(letter),
        }
        is_in_class = letter == '[' || (is_in_class && letter != ']');
        // No range begins with a dash or with a class such as `\d`.
        is_dash_literal =
            letter == '-' || escaped.is_some_and(|escaped| "dDsSwW".contains(escaped));
    }
    out
}

fn has_type(value: &Json, name: &Json) -> bool {
    match (name.as_str().unwrap_or_default(), value) {
        ("integer", _) => value.digits().is_some_and(Digits::is_integer),
        ("null", Json::Null)
        | ("boolean", Json::Bool(_))
        | ("number", Json::Number(_))
        | ("string", Json::String(_))
        | ("array", Json::Array(_))
        | ("object", Json::Object(_)) => true,
        _ => false,
    }
}

fn check_number(keyword: Keyword<'_>, value: &Json) -> Verdict {
    let Keyword { name, operand, schema } = keyword;
    // Draft 4 has a flag beside the limit.
    let is_exclusive = |flag| schema.get(flag) == Some(&Json::Bool(true));
    let (words, accepts): (_, fn(Ordering) -> bool) = match name {
        "minimum" if !is_exclusive("exclusiveMinimum") => ("at least", Ordering::is_ge),
        "maximum" if !is_exclusive("exclusiveMaximum") => ("at most", Ordering::is_le),
        "minimum" | "exclusiveMinimum" => ("more than", Ordering::is_gt),
        "maximum" | "exclusiveMaximum" => ("less than", Ordering::is_lt),
        "multipleOf" => ("a multiple of", |_| true),
        _ => return Ok(()),
    };
    let Some(limit) = operand.digits() else { return Ok(()) };
    let fits = match name {
        "multipleOf" => value
            .number()
            .zip(operand.number())
            .is_some_and(|(number, factor)| number.is_multiple_of(&factor)),
        _ => value.digits().is_some_and(|number| accepts(number.cmp(&limit))),
    };
    if fits { Ok(()) } else { Err(value.expected(format_args!("{words} {}", operand.describe()))) }
}

fn without_fragment(uri: &str) -> &str {
    uri.split('#').next().unwrap_or_default()
}

/// Resolves a URI reference against a base.
fn join(base: &str, reference: &str) -> String {
    let base = without_fragment(base);
    let path = without_fragment(reference);
    if path.is_empty() {
        return format!("{base}{reference}");
    }
    let has_scheme = path.split('/').next().is_some_and(|first| first.contains(':'));
    if has_scheme {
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
