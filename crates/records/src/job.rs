//! The jobs that a parent sends to the child process, and the child's replies.
//!
//! A request is a session's number and a part with jobs. The child caches schemas for one session.
//! A job is an action and three parts: the subject, the schema id and the content. A reply is a tag
//! and two parts: a name and a body. A part is a length and its bytes. Numbers have four bytes,
//! big-endian.
//!
//! Before a reply, the child may ask for a path of the built-in registry. The parent then sends the
//! HTTP status as a number, and the body as a part.

use std::{
    io::{self, Read, Write},
    sync::Arc,
};

use bytes::Bytes;

use crate::schema_id::SchemaId;

/// The size limit of a key or value, both as bytes and as JSON.
pub(crate) const FIELD_BYTES_MAX: usize = 16 << 20;

/// A reply's tag is a [`SchemaType`] or one of these. With this one, the child asks for the path
/// in the name.
pub(crate) const REGISTRY_REQUEST_TAG: u8 = u8::MAX - 2;
const ABSENT: u8 = u8::MAX - 1;
const FAILED: u8 = u8::MAX;
/// The length at which a reason is truncated. It may quote a schema or a record.
const REASON_BYTES_MAX: usize = 600;

/// What the child does with a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Only compiles the schema.
    Load,
    /// Turns the content into JSON. The reply's name is the record's type.
    Decode,
    /// Decodes a key that may be a Java long. The reply is absent if it is one.
    DecodeShortKey,
    /// The same, in a record whose value has no schema.
    DecodeShortKeyOfPlainValue,
    /// Turns JSON into the bytes that follow the schema id.
    Encode,
    /// Returns the texts of the schema and its references, as JSON.
    Describe,
    /// Returns the id of the subject's version that the content names, then the subject as the
    /// registry spells it, and as the name the version. Absent if the subject doesn't exist.
    Resolve,
    /// Returns as the name a subject that may stand in for a topic's missing one.
    FindRelated,
    /// Compiles the unregistered schema in the content.
    Try,
}

#[derive(Debug, Clone)]
pub(crate) struct Job {
    pub action: Action,
    /// The registry finds the context of an id by the subject.
    pub subject: Arc<str>,
    /// The actions from [`Action::Resolve`] on have none.
    pub id: Option<SchemaId>,
    pub content: Bytes,
}

/// The result of a job, which may be absent, or the reason for its failure.
pub(crate) type Reply = Result<Option<Output>, String>;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Output {
    pub schema_type: SchemaType,
    pub name: String,
    pub body: Vec<u8>,
}

/// The tag of a reply that has an [`Output`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum SchemaType {
    #[default]
    Avro,
    Protobuf,
    Json,
}

impl SchemaType {
    const ALL: [SchemaType; 3] = [SchemaType::Avro, SchemaType::Protobuf, SchemaType::Json];

    /// Returns the name that users see.
    pub fn name(self) -> &'static str {
        match self {
            SchemaType::Avro => "Avro",
            SchemaType::Protobuf => "Protobuf",
            SchemaType::Json => "JSON Schema",
        }
    }
}

impl Action {
    const ALL: [Action; 9] = [
        Action::Load,
        Action::Decode,
        Action::DecodeShortKey,
        Action::DecodeShortKeyOfPlainValue,
        Action::Encode,
        Action::Describe,
        Action::Resolve,
        Action::FindRelated,
        Action::Try,
    ];
}

pub(crate) fn write_request(out: &mut Vec<u8>, session: u32, jobs: &[&Job]) -> io::Result<()> {
    out.extend(session.to_be_bytes());
    // The length of the jobs is filled in afterwards.
    out.extend([0; 4]);
    let start = out.len();
    for job in jobs {
        let id = job.id.map(SchemaId::prefix).unwrap_or_default();
        write_parts(out, job.action as u8, [job.subject.as_bytes(), &id, &job.content])?;
    }
    let length = (out.len() - start) as u32;
    out[start - 4..start].copy_from_slice(&length.to_be_bytes());
    Ok(())
}

/// Returns the session's number and the jobs.
pub(crate) fn read_request(input: &mut impl Read) -> io::Result<(u32, Vec<Job>)> {
    let session = u32::from_be_bytes(read_array(input)?);
    let request = Bytes::from(read_part(input)?);
    let mut rest = &request[..];
    let mut jobs = Vec::new();
    let mut subject = Arc::<str>::from("");
    while !rest.is_empty() {
        let [code] = read_array(&mut rest)?;
        let action = Action::ALL.into_iter().find(|action| *action as u8 == code);
        let subject_bytes = split_part(&mut rest)?;
        if subject.as_bytes() != subject_bytes {
            subject = String::from_utf8_lossy(subject_bytes).into();
        }
        jobs.push(Job {
            action: action.ok_or(io::ErrorKind::InvalidData)?,
            subject: Arc::clone(&subject),
            id: SchemaId::split(split_part(&mut rest)?).map(|(id, _)| id),
            content: request.slice_ref(split_part(&mut rest)?),
        });
    }
    Ok((session, jobs))
}

fn split_part<'a>(input: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    let length = u32::from_be_bytes(read_array(input)?) as usize;
    Ok(input.split_off(..length).ok_or(io::ErrorKind::InvalidData)?)
}

/// Returns the status and the body with which the parent's registry responds to a GET request.
pub(crate) fn ask_parent(
    out: &mut impl Write,
    input: &mut impl Read,
    path: &str,
) -> io::Result<(u16, Vec<u8>)> {
    write_parts(out, REGISTRY_REQUEST_TAG, [path.as_bytes(), &[]])?;
    out.flush()?;
    let status = u32::from_be_bytes(read_array(input)?) as u16;
    let body = read_part(input)?;
    Ok((status, body))
}

pub(crate) fn write_reply(out: &mut impl Write, reply: &Reply) -> io::Result<()> {
    match reply {
        Ok(Some(output)) => {
            write_parts(out, output.schema_type as u8, [output.name.as_bytes(), &output.body])
        }
        Ok(None) => write_parts(out, ABSENT, [&[], &[]]),
        Err(why) => {
            let why = &why[..why.floor_char_boundary(REASON_BYTES_MAX)];
            write_parts(out, FAILED, [why.as_bytes(), &[]])
        }
    }
}

/// Builds a reply from what [`write_reply`] has written.
pub(crate) fn reply_of(tag: u8, name: &[u8], body: Vec<u8>) -> Reply {
    if tag == ABSENT {
        return Ok(None);
    }
    let name = String::from_utf8_lossy(name).into_owned();
    match SchemaType::ALL.into_iter().find(|schema_type| *schema_type as u8 == tag) {
        Some(schema_type) => Ok(Some(Output { schema_type, name, body })),
        // A failure has its reason in place of the name.
        None => Err(name),
    }
}

fn write_parts<const N: usize>(out: &mut impl Write, tag: u8, parts: [&[u8]; N]) -> io::Result<()> {
    out.write_all(&[tag])?;
    parts.into_iter().try_for_each(|part| {
        out.write_all(&(part.len() as u32).to_be_bytes())?;
        out.write_all(part)
    })
}

fn read_array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

pub(crate) fn read_part(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut part = vec![0; u32::from_be_bytes(read_array(input)?) as usize];
    input.read_exact(&mut part)?;
    Ok(part)
}
