//! Turns the method, the URL and the body of an HTTP request into what it asks for.

use std::{borrow::Cow, ops::Range};

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::{
    error::{ApiError, Code},
    record::{Key, Members, Schema, take},
    subject::{DEFAULT_CONTEXT, qualify},
};

/// The members of a schema's request that change tags.
const TAG_MEMBERS: [&str; 2] = ["schemaTagsToAdd", "schemaTagsToRemove"];

/// A request to the REST API.
#[derive(Debug, Clone)]
pub struct HttpRequest {
    /// The method, such as `GET`.
    pub method: String,
    /// The path and the query, still percent-encoded.
    pub target: String,
    /// The body, which is JSON or empty.
    pub body: Bytes,
    /// Whether the client may fail on members of a response that it doesn't know.
    pub is_old_java: bool,
}

pub(crate) struct Request {
    pub endpoint: Endpoint,
    pub query: Query,
    pub is_old_java: bool,
}

pub(crate) enum Endpoint {
    Constant(Value),
    ClusterId,
    Contexts,
    Subjects,
    Schemas,
    Id(i32, IdView),
    Guid(Uuid),
    IdsOfGuid(Uuid),
    Subject(String, SubjectAction),
    /// The key is a config's or a mode's.
    Setting(Key, SettingAction),
}

#[derive(Clone, Copy)]
pub(crate) enum IdView {
    Schema(Shape),
    Subjects,
    Versions,
}

/// Whether a response is a schema's text alone.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    Object,
    Text,
}

pub(crate) enum SubjectAction {
    ListVersions,
    Get(Selector, Shape),
    GetByMetadata,
    ListReferrers(Selector),
    LookUp(Submission),
    Register(Submission),
    /// Without a version, the level decides which ones are compared.
    Check(Option<Selector>, Submission),
    DeleteVersion(Selector),
    Delete,
}

pub(crate) enum SettingAction {
    Get,
    Put(Members),
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selector {
    Latest,
    Number(i32),
}

/// A schema as a client has sent it.
pub(crate) struct Submission {
    pub schema: Schema,
    pub id: Option<i32>,
    /// The version that it must get.
    pub version: Option<Selector>,
}

pub(crate) struct Query {
    /// The context in the path, if there is one.
    pub context: Option<String>,
    fields: Vec<(String, String)>,
}

impl HttpRequest {
    /// Describes a change for the audit log: with a setting's value, but without a schema.
    pub(crate) fn describe(&self) -> String {
        let body = if self.method == "PUT" { &self.body[..] } else { &[] };
        format!("{} {} {}", self.method, self.target, String::from_utf8_lossy(body)).trim().into()
    }

    /// The size limit of a body.
    pub const BODY_BYTES_MAX: usize = 2 << 20;
}

impl Request {
    pub fn parse(http: &HttpRequest) -> Result<Request, ApiError> {
        let (path, query) = http.target.split_once('?').unwrap_or((&http.target, ""));
        let segments = decode_segments(path)?;
        let segments = Vec::from_iter(segments.iter().map(|segment| &**segment));
        let (context, path) = match &segments[..] {
            ["contexts", context, rest @ ..] if !rest.is_empty() => {
                // Clients write `team`, `.team` or `:.team:`.
                let name = context.trim_matches(':');
                (Some(format!(".{}", name.strip_prefix('.').unwrap_or(name))), rest)
            }
            path => (None, path),
        };
        let fields = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let query = Query { context, fields };
        let method = if http.method == "HEAD" { "GET" } else { &http.method };
        match route(method, path, &query, &http.body)? {
            Some(endpoint) => Ok(Request { endpoint, query, is_old_java: http.is_old_java }),
            None => Err(no_route(path, &query)),
        }
    }
}

fn decode_segments(path: &str) -> Result<Vec<Cow<'_, str>>, ApiError> {
    let mut segments = Vec::new();
    for encoded in path.split('/').filter(|segment| !segment.is_empty()) {
        let decoded = percent_decode_str(encoded).decode_utf8();
        segments.push(decoded.map_err(|_| Code::BadRequest.because("the path is not UTF-8"))?);
    }
    Ok(segments)
}

/// Says whether the path is unknown, or takes other methods.
fn no_route(path: &[&str], query: &Query) -> ApiError {
    let mut methods = vec!["GET", "POST", "PUT", "DELETE"];
    // An error, such as that for the empty body, shows that the route exists.
    methods.retain(|method| !matches!(route(method, path, query, &[]), Ok(None)));
    if methods.is_empty() {
        return Code::NoSuchPath.because("the registry has no such path");
    }
    Code::WrongMethod.because(format!("this path takes {}", methods.join(" or ")))
}

/// Returns `None` if no endpoint has this method and this path.
fn route(
    method: &str,
    path: &[&str],
    query: &Query,
    body: &[u8],
) -> Result<Option<Endpoint>, ApiError> {
    Ok(Some(match (method, path) {
        ("GET" | "POST", []) => Endpoint::Constant(json!({})),
        ("GET", ["schemas", "types"]) => Endpoint::Constant(json!(["AVRO", "JSON", "PROTOBUF"])),
        // Serializers ask for associations first, and Python's fails on most errors.
        ("GET", ["associations", "resources" | "subjects", ..]) => Endpoint::Constant(json!([])),
        ("GET", ["v1", "metadata", "id"]) => Endpoint::ClusterId,
        ("GET", ["contexts"]) => Endpoint::Contexts,
        ("GET", ["subjects"]) => Endpoint::Subjects,
        ("GET", ["schemas"]) => Endpoint::Schemas,
        ("GET", ["schemas", "ids", id, rest @ ..]) => {
            let view = match rest {
                [] => IdView::Schema(Shape::Object),
                ["schema"] => IdView::Schema(Shape::Text),
                ["subjects"] => IdView::Subjects,
                ["versions"] => IdView::Versions,
                _ => return Ok(None),
            };
            let id =
                id.parse().map_err(|_| Code::NoSuchPath.because("an id is a number of 32 bits"));
            Endpoint::Id(id?, view)
        }
        ("GET", ["schemas", "guids", guid]) => Endpoint::Guid(parse_guid(guid)?),
        ("GET", ["schemas", "guids", guid, "ids"]) => Endpoint::IdsOfGuid(parse_guid(guid)?),
        (_, ["subjects", subject, rest @ ..]) => match subject_action(method, rest, body)? {
            Some(action) => Endpoint::Subject(query.qualify(subject), action),
            None => return Ok(None),
        },
        ("POST", ["compatibility", "subjects", subject, "versions", version @ ..])
            if version.len() < 2 =>
        {
            let selector = match version.first() {
                Some(text) => Some(Selector::parse(text)?),
                None => None,
            };
            let action = SubjectAction::Check(selector, Submission::parse(body)?);
            Endpoint::Subject(query.qualify(subject), action)
        }
        (_, [kind @ ("config" | "mode"), scope @ ..]) if scope.len() < 2 => {
            let scope = query.qualify(scope.first().unwrap_or(&""));
            let key = if *kind == "config" { Key::Config(scope) } else { Key::Mode(scope) };
            match method {
                "GET" => Endpoint::Setting(key, SettingAction::Get),
                "PUT" => Endpoint::Setting(key, SettingAction::Put(parse_body(body)?)),
                "DELETE" => Endpoint::Setting(key, SettingAction::Delete),
                _ => return Ok(None),
            }
        }
        (_, ["exporters", ..]) => return Err(Code::NoSuchPath.unsupported("exporters")),
        (_, ["associations", ..]) => return Err(Code::NoSuchPath.unsupported("associations")),
        (_, ["dek-registry", ..]) => return Err(Code::NoSuchPath.unsupported("field encryption")),
        (_, ["contexts", _]) => return Err(Code::NoSuchPath.unsupported("deleting a context")),
        _ => return Ok(None),
    }))
}

fn subject_action(
    method: &str,
    path: &[&str],
    body: &[u8],
) -> Result<Option<SubjectAction>, ApiError> {
    let selector = Selector::parse;
    Ok(Some(match (method, path) {
        ("POST", []) => SubjectAction::LookUp(Submission::parse(body)?),
        ("DELETE", []) => SubjectAction::Delete,
        ("GET", ["metadata"]) => SubjectAction::GetByMetadata,
        ("GET", ["versions"]) => SubjectAction::ListVersions,
        ("POST", ["versions"]) => SubjectAction::Register(Submission::parse(body)?),
        ("GET", ["versions", version]) => SubjectAction::Get(selector(version)?, Shape::Object),
        ("GET", ["versions", version, "schema"]) => {
            SubjectAction::Get(selector(version)?, Shape::Text)
        }
        ("GET", ["versions", version, "referencedby"]) => {
            SubjectAction::ListReferrers(selector(version)?)
        }
        ("DELETE", ["versions", version]) => SubjectAction::DeleteVersion(selector(version)?),
        (_, ["versions", _, "tags"]) => return Err(Code::InvalidSchema.unsupported("tags")),
        _ => return Ok(None),
    }))
}

fn parse_guid(text: &str) -> Result<Uuid, ApiError> {
    text.parse().map_err(|_| Code::NoSchema.because("no schema has this GUID, which is not a UUID"))
}

fn parse_body(body: &[u8]) -> Result<Members, ApiError> {
    if matches!(body.trim_ascii(), b"" | b"null") {
        return Err(ApiError { code: 422, message: "the request has no body".to_owned() });
    }
    let parsed = serde_json::from_slice(body);
    parsed.map_err(|why| Code::BadRequest.because(format!("the body is not a JSON object: {why}")))
}

impl Submission {
    fn parse(body: &[u8]) -> Result<Submission, ApiError> {
        let mut members = parse_body(body)?;
        let has_items = |name| members.get(name).is_some_and(|list| !list[0].is_null());
        if TAG_MEMBERS.into_iter().any(has_items) {
            return Err(Code::InvalidSchema.unsupported("tags"));
        }
        if members.get("schema").is_some_and(|schema| schema.is_object() || schema.is_array()) {
            let why = "the member \"schema\" must be a string that has the schema's text";
            return Err(Code::BadRequest.because(why));
        }
        let invalid = |why| Code::InvalidSchema.because(why);
        let schema = Schema::take_from(&mut members).map_err(invalid)?;
        let id = take(&mut members, "id").map_err(invalid)?.filter(|id: &i32| *id >= 0);
        let version = match take(&mut members, "version").map_err(invalid)? {
            None | Some(0) => None,
            Some(number) => Some(Selector::parse(&i32::to_string(&number))?),
        };
        Ok(Submission { schema, id, version })
    }
}

impl Selector {
    fn parse(text: &str) -> Result<Selector, ApiError> {
        match text.parse() {
            Ok(number @ 1..) => Ok(Selector::Number(number)),
            _ if text == "-1" || text.eq_ignore_ascii_case("latest") => Ok(Selector::Latest),
            _ => Err(Code::InvalidVersion
                .because(format!("a version is latest or from 1 to {}, not {text}", i32::MAX))),
        }
    }
}

impl Query {
    pub fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.fields.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next()
    }

    /// Python writes `True`.
    pub fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| value.eq_ignore_ascii_case("true"))
    }

    pub fn qualify(&self, subject: &str) -> String {
        qualify(self.context.as_deref().unwrap_or(DEFAULT_CONTEXT), subject)
    }

    /// Returns the indexes that `offset` and `limit` select. A negative limit is none.
    pub fn page(&self) -> Result<Range<usize>, ApiError> {
        let offset = self.count("offset")?.unwrap_or(0);
        let limit = self.count("limit")?.unwrap_or(usize::MAX);
        Ok(offset..offset.saturating_add(limit))
    }

    /// Returns `None` if the field is absent or negative.
    fn count(&self, name: &str) -> Result<Option<usize>, ApiError> {
        let Some(text) = self.get(name) else { return Ok(None) };
        match text.parse::<i64>() {
            Ok(number) => Ok(usize::try_from(number).ok()),
            Err(_) => Err(Code::BadRequest.because(format!("{name} must be a number"))),
        }
    }
}
