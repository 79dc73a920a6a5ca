//! Streams records from a file or standard input: as lines, as JSON lines, or as one record.

use std::{
    fmt,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::{Path, PathBuf},
    thread,
};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Value};
use tidelog_admin::{
    command_error::{Exit, Failure},
    produce::NewRecord,
};
use tokio::sync::mpsc;

use super::Input;

/// The maximum line length. No broker accepts a record this large by default.
const LINE_BYTES_MAX: usize = 100 << 20;
/// The target size of a chunk of lines, when that much input is already available.
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum number of chunks queued for the writer.
const CHUNKS_MAX: usize = 2;
const BUFFER_BYTES: usize = 256 << 10;
/// What Windows programs write at the start of UTF-8 text.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The options for parsing lines into records.
#[derive(Debug, Clone)]
pub(super) struct ParseOptions {
    pub input: Input,
    /// The separator between a line's key and its value.
    pub key_separator: Option<String>,
    /// The text that stands for a null key or value.
    pub null: Option<String>,
    /// The topic's number of partitions, if each record must name one of them.
    pub kept_partitions: Option<usize>,
}

/// A chunk of parsed records, or the error that ended the input.
pub(super) type Chunk = Result<Vec<NewRecord>, Failure>;

/// Opens the input and reads it on a dedicated thread, because reads may block indefinitely.
pub(super) fn read(
    path: Option<&Path>,
    options: ParseOptions,
) -> Result<mpsc::Receiver<Chunk>, Failure> {
    let path = path.filter(|path| *path != Path::new("-")).map(PathBuf::from);
    let name = path.as_ref().map_or("standard input".to_owned(), |path| path.display().to_string());
    let input: Box<dyn Read + Send> = match &path {
        None => Box::new(io::stdin()),
        Some(path) => {
            let opened = File::open(path).and_then(|file| match file.metadata()?.is_dir() {
                true => Err(io::ErrorKind::IsADirectory.into()),
                false => Ok(file),
            });
            let usage_error =
                |error| Failure::new(Exit::Usage, format!("cannot read {name}: {error}"));
            Box::new(opened.map_err(usage_error)?)
        }
    };
    let (chunks, read) = mpsc::channel(CHUNKS_MAX);
    let reading = move || {
        let mut lines = Lines::new(BufReader::with_capacity(BUFFER_BYTES, input), name, options);
        while let Some(chunk) = lines.next_chunk().transpose() {
            let is_last = chunk.is_err();
            // A closed channel means that the writer has stopped.
            if chunks.blocking_send(chunk).is_err() || is_last {
                return;
            }
        }
    };
    thread::Builder::new().name("input".to_owned()).spawn(reading)?;
    Ok(read)
}

struct Lines<R> {
    input: BufReader<R>,
    name: String,
    options: ParseOptions,
    line: u64,
    /// An error to return after the records that were read before it.
    failure: Option<Failure>,
}

impl<R: Read> Lines<R> {
    fn new(input: BufReader<R>, name: String, options: ParseOptions) -> Lines<R> {
        Lines { input, name, options, line: 0, failure: None }
    }

    /// Blocks for one line, then adds any further lines that are already buffered. Returns `None`
    /// at the end of the input.
    fn next_chunk(&mut self) -> Result<Option<Vec<NewRecord>>, Failure> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        let (mut records, mut bytes) = (Vec::new(), 0);
        while records.is_empty() || bytes < CHUNK_BYTES && self.input.buffer().contains(&b'\n') {
            match self.next_record() {
                Ok(Some((record, length))) => {
                    records.extend(record);
                    bytes += length;
                }
                Ok(None) => break,
                Err(failure) if records.is_empty() => return Err(failure),
                Err(failure) => {
                    self.failure = Some(failure);
                    break;
                }
            }
        }
        Ok((!records.is_empty()).then_some(records))
    }

    /// Reads the next line, and returns its record and length. A blank JSON line has no record.
    fn next_record(&mut self) -> Result<Option<(Option<NewRecord>, usize)>, Failure> {
        let mut line = Vec::new();
        let mut input = (&mut self.input).take((BYTE_ORDER_MARK.len() + LINE_BYTES_MAX + 2) as u64);
        let read = match self.options.input {
            Input::Whole => input.read_to_end(&mut line),
            Input::Lines | Input::Json => input.read_until(b'\n', &mut line),
        };
        self.line += 1;
        let is_text = self.options.input != Input::Whole;
        if is_text && self.line == 1 && line.starts_with(BYTE_ORDER_MARK) {
            line.drain(..BYTE_ORDER_MARK.len());
        }
        let length = match read.map(|_| line.len()) {
            Ok(0) if self.line > 1 || is_text => return Ok(None),
            Ok(length) => length,
            Err(error) => {
                let what = format!("cannot read {} from line {} on", self.name, self.line);
                return Err(Failure::new(Exit::Failed, format!("{what}: {error}")));
            }
        };
        if is_text && line.last() == Some(&b'\n') {
            line.pop();
            line.pop_if(|last| *last == b'\r');
        }
        if line.len() > LINE_BYTES_MAX {
            let what = format!("the record is larger than {} MiB", LINE_BYTES_MAX >> 20);
            return Err(self.invalid_line(&what));
        }
        if self.options.input == Input::Json && line.trim_ascii().is_empty() {
            return Ok(Some((None, length)));
        }
        let record = self.options.record(line).map_err(|what| self.invalid_line(&what))?;
        Ok(Some((Some(NewRecord { line: self.line, ..record }), length)))
    }

    fn invalid_line(&self, what: &str) -> Failure {
        Failure::new(Exit::Usage, format!("{}, line {}: {what}", self.name, self.line))
    }
}

impl ParseOptions {
    fn record(&self, line: Vec<u8>) -> Result<NewRecord, String> {
        if self.input == Input::Json {
            let record = read_json(&line)?;
            return match (self.kept_partitions, record.partition) {
                (Some(_), None) => Err("--keep-partitions needs a partition number".to_owned()),
                (Some(count), Some(partition)) if partition as usize >= count => Err(format!(
                    "the topic has no partition {partition}: its partition count is {count}. \
                     `tidelog topic alter --partitions` adds more"
                )),
                _ => Ok(record),
            };
        }
        let or_null = |bytes: Vec<u8>| {
            let is_null = self.null.as_ref().is_some_and(|null| null.as_bytes() == bytes);
            (!is_null).then_some(bytes)
        };
        let Some(separator) = &self.key_separator else {
            return Ok(NewRecord { value: or_null(line), ..NewRecord::default() });
        };
        let position = line.windows(separator.len()).position(|part| part == separator.as_bytes());
        let position =
            position.ok_or_else(|| format!("the key separator {separator:?} is missing"))?;
        let value = line[position + separator.len()..].to_vec();
        let key = line[..position].to_vec();
        Ok(NewRecord { key: or_null(key), value: or_null(value), ..NewRecord::default() })
    }
}

/// Parses a line printed by `consume -o json`. Ignores its topic and offset, which describe the
/// source, and what was decoded from its bytes.
fn read_json(line: &[u8]) -> Result<NewRecord, String> {
    let JsonFields(fields) =
        serde_json::from_slice(line).map_err(|error| format!("expected a JSON object: {error}"))?;
    let mut record = NewRecord::default();
    for (name, value) in fields {
        match name.as_str() {
            "topic" | "offset" | "key_error" | "value_error" => {}
            "partition" => record.partition = value.as_u64().and_then(|it| it.try_into().ok()),
            "key" | "key_base64" => record.key = read_bytes(&name, &value)?,
            "value" | "value_base64" => record.value = read_bytes(&name, &value)?,
            "timestamp" => {
                let time = value.as_i64().ok_or("timestamp: expected milliseconds since 1970")?;
                record.timestamp_ms = Some(time);
            }
            "headers" => {
                let headers = value.as_array().ok_or("headers: expected a list")?;
                record.headers = headers.iter().map(read_header).collect::<Result<_, _>>()?;
            }
            _ => {
                let known = "key, value, headers, timestamp, key_base64, value_base64";
                return Err(format!("unknown field {name:?}; expected one of {known}"));
            }
        }
    }
    Ok(record)
}

/// The fields of a line, without the decoded key and value. Those may be JSON that a [`Value`]
/// can't hold, such as a lone surrogate or deep nesting.
#[derive(Default)]
struct JsonFields(Map<String, Value>);

impl<'de> Deserialize<'de> for JsonFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<JsonFields, D::Error> {
        deserializer.deserialize_map(JsonFields::default())
    }
}

impl<'de> Visitor<'de> for JsonFields {
    type Value = JsonFields;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<JsonFields, A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            if matches!(name.as_str(), "key_decoded" | "value_decoded") {
                map.next_value::<IgnoredAny>()?;
            } else {
                self.0.insert(name, map.next_value()?);
            }
        }
        Ok(self)
    }
}

fn read_header(header: &Value) -> Result<(String, Option<Vec<u8>>), String> {
    const EXPECTED: &str = "headers: expected objects with a name and a value";
    let mut fields = header.as_object().ok_or(EXPECTED)?.clone();
    let Some(Value::String(name)) = fields.remove("name") else { return Err(EXPECTED.to_owned()) };
    match fields.into_iter().next() {
        None => Ok((name, None)),
        Some((field, value)) if field == "value" || field == "value_base64" => {
            Ok((name, read_bytes(&field, &value)?))
        }
        Some(_) => Err(EXPECTED.to_owned()),
    }
}

fn read_bytes(name: &str, value: &Value) -> Result<Option<Vec<u8>>, String> {
    match value {
        Value::Null => Ok(None),
        Value::String(text) if name.ends_with("_base64") => {
            let bytes = BASE64_STANDARD.decode(text);
            bytes.map(Some).map_err(|error| format!("{name}: invalid base64: {error}"))
        }
        Value::String(text) => Ok(Some(text.clone().into_bytes())),
        _ => Err(format!("{name}: expected text or null")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(input: Input, key_separator: Option<&str>, null: Option<&str>) -> ParseOptions {
        let owned = |text: Option<&str>| text.map(str::to_owned);
        ParseOptions {
            input,
            key_separator: owned(key_separator),
            null: owned(null),
            kept_partitions: None,
        }
    }

    /// Reads all records as `line key=value`, and returns them with the error that ended the input,
    /// if any.
    fn all(input: &[u8], options: ParseOptions) -> (Vec<String>, Option<String>) {
        let mut lines =
            Lines::new(BufReader::with_capacity(64, input), "a file".to_owned(), options);
        let mut all = Vec::new();
        loop {
            match lines.next_chunk() {
                Ok(Some(records)) => all.extend(records.iter().map(|record| {
                    let text = |bytes: &Option<Vec<u8>>| {
                        bytes
                            .as_ref()
                            .map_or("null".into(), |b| String::from_utf8_lossy(b).into_owned())
                    };
                    format!("{} {}={}", record.line, text(&record.key), text(&record.value))
                })),
                Ok(None) => return (all, None),
                Err(failure) => return (all, Some(failure.to_string())),
            }
        }
    }

    #[test]
    fn each_line_is_a_record_with_any_line_ending() {
        let plain = options(Input::Lines, None, None);
        for (input, expected) in [
            ("", &[][..]),
            ("a", &["1 null=a"]),
            ("a\nb\n", &["1 null=a", "2 null=b"]),
            ("a\r\nb\r", &["1 null=a", "2 null=b\r"]),
            ("\n\na", &["1 null=", "2 null=", "3 null=a"]),
        ] {
            assert_eq!(all(input.as_bytes(), plain.clone()).0, expected, "{input:?}");
        }
        let long = "x".repeat(1000);
        assert_eq!(all(long.as_bytes(), plain).0, [format!("1 null={long}")]);
    }

    #[test]
    fn keys_end_at_the_first_separator_and_a_line_without_one_is_rejected() {
        let keyed = options(Input::Lines, Some("::"), Some("-"));
        let (records, failure) = all(b"k::v::w\nk::-\n::v\nno key\nk::v", keyed);
        assert_eq!(records, ["1 k=v::w", "2 k=null", "3 =v"]);
        let expected = "tidelog: a file, line 4: the key separator \"::\" is missing\n";
        assert_eq!(failure.as_deref(), Some(expected));
    }

    #[test]
    fn the_whole_input_may_be_one_record() {
        let whole = options(Input::Whole, None, None);
        assert_eq!(all(b"a\r\nb\n", whole.clone()).0, ["1 null=a\r\nb\n"]);
        assert_eq!(all(b"", whole).0, ["1 null="]);
    }

    #[test]
    fn decoded_fields_may_be_any_json() {
        let deep = "[".repeat(1000) + &"]".repeat(1000);
        let line = format!(r#"{{"key_decoded":{deep},"value_decoded":"\ud800","value":"a"}}"#);
        let expected = NewRecord { value: Some(b"a".to_vec()), ..NewRecord::default() };
        assert_eq!(read_json(line.as_bytes()), Ok(expected));
    }

    #[test]
    fn json_is_read_as_it_is_printed() {
        let line = br#"{"topic":"t","offset":3,"timestamp":5,"key":null,"value_base64":"/wA=",
            "headers":[{"name":"a","value":"b"},{"name":"c","value":null}]}"#;
        let headers = vec![("a".to_owned(), Some(b"b".to_vec())), ("c".to_owned(), None)];
        let value = Some(vec![0xff, 0]);
        let expected = NewRecord { value, headers, timestamp_ms: Some(5), ..NewRecord::default() };
        assert_eq!(read_json(line), Ok(expected));
        for (line, why) in [
            ("{", "expected a JSON object"),
            ("[]", "expected a JSON object"),
            (r#"{"vlaue":"a"}"#, "unknown field \"vlaue\""),
            (r#"{"value":1}"#, "value: expected text or null"),
            (r#"{"key_base64":"?"}"#, "key_base64: invalid base64"),
            (r#"{"headers":{}}"#, "headers: expected a list"),
            (r#"{"headers":[{"value":"a"}]}"#, "with a name and a value"),
            (r#"{"timestamp":"noon"}"#, "milliseconds since 1970"),
        ] {
            let error = read_json(line.as_bytes()).expect_err(line);
            assert!(error.contains(why), "{line}: {error}");
        }
    }
}
