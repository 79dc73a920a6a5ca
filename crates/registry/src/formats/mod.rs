//! Parses, prints and compares schemas. In a node, only the child process runs this code.
//!
//! Architecture invariant: pure. A schema that names a URL or a file gets one of its references, a
//! built-in file or an error.

mod avro;
mod java_json;
mod json_schema;
mod protobuf;

use std::fmt::Display;

use md5::{Digest as _, Md5};

use self::{avro::AvroSchema, json_schema::JsonSchema, protobuf::ProtobufSchema};
use crate::job::{Document, Fingerprint, Job, Outcome, Output, SchemaType, Sides};

/// How deep the text of a schema may be nested.
const DEPTH_MAX: usize = 128;
/// How many problems one comparison reports.
const PROBLEMS_MAX: usize = 20;
/// The length at which a message is truncated. It may quote a schema.
const MESSAGE_BYTES_MAX: usize = 1000;

/// A parsed schema of one type.
trait Format: Sized {
    /// Fails only if the schema has no meaning.
    fn parse(document: &Document) -> Result<Self, String>;
    /// Returns the first broken rule that only a new schema must obey. Other registries store
    /// such schemas.
    fn validation_error(&self) -> Option<String>;
    /// Returns the text that the registry stores.
    fn canonical(&self) -> String;
    /// Returns the text that the registry stores with `normalize=true`.
    fn normalized(&self) -> String;
    /// Returns a text that is equal for the schemas that count as one version of a subject.
    fn identity(&self) -> String {
        self.canonical()
    }
    /// Returns an identity without the spellings that the normalized text keeps, if it keeps any.
    fn loose_identity(&self, _normalize: bool) -> Option<String> {
        None
    }
    /// Returns the text for `format=resolved` or `format=serialized`, whichever the type has.
    fn rendered(&self) -> Result<String, String> {
        Ok(self.canonical())
    }
    /// Returns why this schema can't read what `writer` has written.
    fn problems(&self, writer: &Self, sides: &Sides) -> Vec<Problem>;
}

/// One reason why a reader's schema doesn't fit a writer's.
#[derive(Debug, Clone)]
struct Problem {
    /// The names that lead to the field, innermost first.
    path: Vec<String>,
    /// A stable name for programs.
    rule: &'static str,
    text: String,
}

/// Runs one job.
pub(crate) fn run(job: &Job) -> Outcome {
    let outcome = match job.document().schema_type {
        SchemaType::Avro => run_as::<AvroSchema>(job),
        SchemaType::Protobuf => run_as::<ProtobufSchema>(job),
        SchemaType::Json => run_as::<JsonSchema>(job),
    };
    outcome.map_err(abbreviate)
}

fn run_as<F: Format>(job: &Job) -> Outcome {
    let schema = F::parse(job.document())?;
    Ok(match job {
        Job::Parse { document, normalize } => {
            let text = if *normalize { schema.normalized() } else { schema.canonical() };
            // Later requests are compared with the stored text, so it must parse too.
            let stored = F::parse(&Document { text: text.as_str().into(), ..document.clone() })?;
            let problems = Vec::from_iter(schema.validation_error().map(abbreviate));
            let loose = if *normalize { schema.loose_identity(true) } else { None };
            Output {
                text: text.as_str().into(),
                fingerprint: fingerprint(&stored, loose),
                problems,
            }
        }
        Job::Fingerprint(_) => {
            let fingerprint = fingerprint(&schema, schema.loose_identity(false));
            Output { fingerprint, ..Output::default() }
        }
        Job::Render(_) => Output { text: schema.rendered()?.as_str().into(), ..Output::default() },
        Job::Compare { writer, sides, .. } => {
            let problems = schema.problems(&F::parse(writer)?, sides);
            let problems = problems.into_iter().take(PROBLEMS_MAX).map(Problem::into_message);
            Output { problems: problems.collect(), ..Output::default() }
        }
    })
}

fn fingerprint(schema: &impl Format, loose_identity: Option<String>) -> Fingerprint {
    let strict = Md5::digest(schema.identity()).into();
    let loose = loose_identity.map_or(strict, |text| Md5::digest(text).into());
    Fingerprint { strict, loose }
}

impl Problem {
    fn new(rule: &'static str, text: impl Into<String>) -> Problem {
        Problem { path: Vec::new(), rule, text: abbreviate(text.into()) }
    }

    /// Returns the problem of a field whose type differs.
    fn type_changed(sides: &Sides, reader: impl Display, writer: impl Display) -> Problem {
        let Sides { reader: reads, writer: writes } = sides;
        Problem::new("TYPE_CHANGED", format!("{reads} has {reader}, but {writes} has {writer}"))
    }

    fn within(mut self, name: &str) -> Problem {
        self.path.push(name.to_owned());
        self
    }

    fn into_message(mut self) -> String {
        self.path.reverse();
        let place = if self.path.is_empty() { "the top level" } else { &self.path.join(".") };
        format!("{} at {}: {}", self.rule, abbreviate(place.to_owned()), self.text)
    }
}

/// Adds the name of a field to the first of the problems inside it.
fn within(name: &str, problems: Vec<Problem>) -> Vec<Problem> {
    problems.into_iter().take(PROBLEMS_MAX).map(|problem| problem.within(name)).collect()
}

fn abbreviate(mut text: String) -> String {
    if text.len() > MESSAGE_BYTES_MAX {
        // The place comes first and the cause last.
        let head_end = text.floor_char_boundary(MESSAGE_BYTES_MAX / 2);
        let tail_start = text.ceil_char_boundary(text.len() - MESSAGE_BYTES_MAX / 2);
        text.replace_range(head_end..tail_start, "...");
    }
    text
}
