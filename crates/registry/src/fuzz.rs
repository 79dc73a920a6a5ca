//! The body of the fuzz target `registry`: schemas, requests and the records of the topic.

use bytes::Bytes;

use crate::{
    formats,
    job::{Document, Job, SchemaType, Sides},
    request::{HttpRequest, Request},
    state::{State, StoredRecord},
};

/// Runs one input. Its first byte chooses the parser, and zero bytes separate its texts.
pub fn run(input: &[u8]) {
    let Some((parser, rest)) = input.split_first() else { return };
    let rest = String::from_utf8_lossy(rest);
    let texts: Vec<&str> = rest.split('\0').collect();
    match parser {
        b'A' => check_schemas(SchemaType::Avro, &texts),
        b'P' => check_schemas(SchemaType::Protobuf, &texts),
        b'J' => check_schemas(SchemaType::Json, &texts),
        b'H' => parse_request(&texts),
        _ => replay(&texts),
    }
}

/// Takes a reader's schema, a writer's, and the name and the text of each reference.
fn check_schemas(schema_type: SchemaType, texts: &[&str]) {
    let [reader, writer, references @ ..] = texts else { return };
    // Each reference makes a run much slower.
    let references = &references[..references.len().min(4)];
    let document = |text: &str| Document {
        schema_type,
        text: text.into(),
        references: references
            .chunks_exact(2)
            .map(|pair| (pair[0].into(), pair[1].into()))
            .collect(),
    };
    for normalize in [false, true] {
        let parse = |text: &str| formats::run(&Job::Parse { document: document(text), normalize });
        let Ok(stored) = parse(reader) else { return };
        if stored.problems.is_empty() {
            let again = parse(&stored.text).expect("a stored schema must parse");
            assert_eq!(again.text, stored.text, "a stored schema must print the same again");
            assert_eq!(
                again.fingerprint.strict, stored.fingerprint.strict,
                "{stored:?} became {again:?}"
            );
        }
    }
    let sides = Sides { reader: "the reader".into(), writer: "the writer".into() };
    // These may fail, but must not panic.
    let _ = formats::run(&Job::Render(document(reader)));
    let _ =
        formats::run(&Job::Compare { reader: document(reader), writer: document(writer), sides });
}

fn parse_request(texts: &[&str]) {
    let &[method, target, body] = texts else { return };
    let http = HttpRequest {
        method: method.into(),
        target: target.into(),
        body: bytes(body),
        is_old_java: false,
    };
    if let Err(error) = Request::parse(&http) {
        assert!((400..500).contains(&error.status()), "{}", error.to_json());
    }
}

/// Takes keys and values in turn. An empty value is a tombstone.
fn replay(texts: &[&str]) {
    let mut state = State::default();
    for (offset, record) in (0..).zip(texts.chunks_exact(2)) {
        let value = Some(bytes(record[1])).filter(|value| !value.is_empty());
        let user =
            (offset % 3 > 0).then(|| tidelog_types::Principal::user(&(offset % 3).to_string()));
        state.replay(&StoredRecord { offset, timestamp_ms: 1, key: bytes(record[0]), value, user });
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

#[cfg(test)]
#[path = "../../../tests/fuzz/bodies/corpus.rs"]
mod corpus;

#[test]
fn every_input_of_the_corpus_passes() {
    corpus::replay("registry", run);
}
