//! Streams records from a file or standard input: as lines, as JSON lines, or as one record.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::Path,
    sync::{Arc, Once},
    thread,
};

use bytes::{Buf as _, Bytes, BytesMut};
use memchr::{memchr, memchr_iter, memmem::Finder, memrchr};
use tidelog_admin::{
    advice,
    advice::suggest,
    command_error::{Exit, Failure},
    produce::NewRecord,
};
use tidelog_records::json::open_brackets;
use tidelog_security::text_file::as_utf8;
use tokio::{
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
};

use super::{Input, json_input};
use crate::{connection_flags::for_this_cluster, output::note};

/// The maximum line length. No broker accepts a record this large by default.
const LINE_BYTES_MAX: usize = 100 << 20;
/// The memory and the number of the chunks that are queued for the writer, which takes them all
/// for one write. A larger record is queued alone.
pub(super) const QUEUED_BYTES_MAX: usize = 16 << 20;
const QUEUED_CHUNKS_MAX: usize = 1024;
const BUFFER_BYTES: usize = 128 << 10;

/// The options for parsing lines into records.
#[derive(Debug, Clone)]
pub(super) struct ParseOptions {
    pub input: Input,
    /// The separator between a line's key and its value.
    pub key_separator: Option<Finder<'static>>,
    /// The text that stands for a null key or value.
    pub null: Option<String>,
    /// The topic's number of partitions, if each record must name one of them.
    pub kept_partitions: Option<usize>,
    /// Whether `key_decoded` and `value_decoded` replace the bytes beside them.
    pub prefers_decoded: [bool; 2],
    /// The number of lines at the beginning that are left out.
    pub skipped_lines: u64,
}

/// The records of the lines that one read has returned.
pub(super) type Chunk = Vec<NewRecord>;

/// The parsed input.
pub(super) struct Chunks {
    queue: mpsc::Receiver<Result<(Chunk, OwnedSemaphorePermit), Failure>>,
    /// An error to return after the chunks that were read before it.
    failure: Option<Failure>,
}

impl Chunks {
    /// Waits for a chunk, and takes all that are queued. Returns none at the end of the input.
    pub async fn next(&mut self) -> Result<Vec<Chunk>, Failure> {
        let mut queued = Vec::new();
        // After an error, the queue is closed.
        self.queue.recv_many(&mut queued, QUEUED_CHUNKS_MAX).await;
        let mut chunks = Vec::new();
        for result in queued {
            match result {
                Ok((chunk, _permit)) => chunks.push(chunk),
                Err(failure) => self.failure = Some(failure),
            }
        }
        match self.failure.take_if(|_| chunks.is_empty()) {
            Some(failure) => Err(failure),
            None => Ok(chunks),
        }
    }
}

/// Returns about how much memory a chunk takes.
pub(super) fn memory_bytes(chunk: &[NewRecord]) -> usize {
    let own = |record: &NewRecord| {
        let headers = record.headers.iter().map(|(name, value)| {
            size_of::<[Vec<u8>; 2]>() + name.len() + value.as_ref().map_or(0, Vec::len)
        });
        let length = |field: &Option<Bytes>| field.as_ref().map_or(0, Bytes::len);
        length(&record.key) + length(&record.value) + headers.sum::<usize>()
    };
    size_of_val(chunk) + chunk.iter().map(own).sum::<usize>()
}

/// Opens the input and reads it on a dedicated thread, because reads may block indefinitely.
pub(super) fn read(path: Option<&Path>, options: ParseOptions) -> Result<Chunks, Failure> {
    let name = source_name(path);
    let input: Box<dyn Read + Send> = match path.filter(|path| *path != Path::new("-")) {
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
    let (chunks, queue) = mpsc::channel(QUEUED_CHUNKS_MAX);
    let memory = Arc::new(Semaphore::new(QUEUED_BYTES_MAX));
    let runtime = Handle::current();
    let reading = move || {
        let mut lines = match Lines::open(input, name.clone(), options) {
            Ok(lines) => lines,
            Err(error) => {
                let failure = Failure::new(Exit::Failed, format!("cannot read {name}: {error}"));
                return drop(chunks.blocking_send(Err(failure)));
            }
        };
        while let Some(chunk) = lines.next_chunk().transpose() {
            let is_last = chunk.is_err();
            let chunk = chunk.map(|chunk| {
                let bytes = memory_bytes(&chunk).min(QUEUED_BYTES_MAX) as u32;
                let permit = runtime.block_on(Arc::clone(&memory).acquire_many_owned(bytes));
                (chunk, permit.expect("the semaphore must stay open"))
            });
            // A closed channel means that the writer has stopped.
            if chunks.blocking_send(chunk).is_err() || is_last {
                return;
            }
        }
    };
    thread::Builder::new().name("input".to_owned()).spawn(reading)?;
    Ok(Chunks { queue, failure: None })
}

/// Names the input in messages.
pub(super) fn source_name(path: Option<&Path>) -> String {
    let path = path.filter(|path| *path != Path::new("-"));
    path.map_or("standard input".to_owned(), |path| path.display().to_string())
}

struct Lines<R> {
    input: BufReader<R>,
    /// Complete lines that were read but not parsed. Their records are slices of them.
    block: Bytes,
    /// Room for the keys and values of JSON lines.
    spare: BytesMut,
    name: String,
    options: ParseOptions,
    line: u64,
    /// Whether the input was converted from UTF-16. Other input may have any bytes.
    is_converted: bool,
    /// An error to return after the records that were read before it.
    failure: Option<Failure>,
}

impl Lines<Box<dyn Read>> {
    /// Blocks for the first byte.
    fn open(input: impl Read + 'static, name: String, options: ParseOptions) -> io::Result<Self> {
        let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
        let start = input.fill_buf()?;
        let is_text = options.input != Input::Whole;
        let is_converted = is_text && matches!(start, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
        let input: Box<dyn Read> = match start.first() {
            None => Box::new(io::empty()),
            // ASCII is no byte order mark, and the decoder would hold back a line of one letter.
            Some(first) if is_text && !first.is_ascii() => Box::new(as_utf8(input)),
            Some(_) => Box::new(input),
        };
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        Ok(Lines { is_converted, ..Lines::new(input, name, options) })
    }
}

impl<R: Read> Lines<R> {
    fn new(input: BufReader<R>, name: String, options: ParseOptions) -> Lines<R> {
        Lines {
            input,
            block: Bytes::new(),
            spare: BytesMut::new(),
            name,
            options,
            line: 0,
            is_converted: false,
            failure: None,
        }
    }

    /// Blocks for one line, then adds any further lines that are already buffered. Returns `None`
    /// at the end of the input.
    fn next_chunk(&mut self) -> Result<Option<Chunk>, Failure> {
        if let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        while self.line < self.options.skipped_lines && self.next_line()?.is_some() {}
        let mut records = Vec::new();
        // The last line of the block in which the first record ends.
        let mut last_line = u64::MAX;
        while self.line < last_line {
            match self.next_record() {
                Ok(Some(Some(record))) => {
                    if records.is_empty() {
                        let further_lines = memchr_iter(b'\n', &self.block).count();
                        last_line = self.line + further_lines as u64;
                        records.reserve_exact(1 + further_lines);
                    }
                    records.push(record);
                }
                Ok(Some(None)) => {}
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

    /// Reads the next record. Returns `Some(None)` for a blank line of JSON.
    fn next_record(&mut self) -> Result<Option<Option<NewRecord>>, Failure> {
        let Some(mut text) = self.next_line()? else { return Ok(None) };
        let (line, is_json) = (self.line, self.options.input == Input::Json);
        if is_json && text.trim_ascii() == b"{" {
            text = self.rest_of_object(text.to_vec())?;
        }
        let record = if text.len() > LINE_BYTES_MAX {
            Err(format!("the record is larger than {} MiB", LINE_BYTES_MAX >> 20))
        } else if is_json && text.trim_ascii().is_empty() {
            return Ok(Some(None));
        } else {
            self.options.record(text, &mut self.spare)
        };
        let invalid = |why| Failure::new(Exit::Usage, format!("{}, line {line}: {why}", self.name));
        let further_lines = self.line - line;
        let record = NewRecord { line, further_lines, ..record.map_err(invalid)? };
        if self.options.input == Input::Lines {
            note_if_split(&record);
        }
        Ok(Some(Some(record)))
    }

    /// Adds the lines of a pretty-printed object, up to its closing bracket.
    fn rest_of_object(&mut self, mut text: Vec<u8>) -> Result<Bytes, Failure> {
        let mut open = 1;
        while open > 0
            && text.len() <= LINE_BYTES_MAX
            && let Some(more) = self.next_line()?
        {
            open += open_brackets(&String::from_utf8_lossy(&more));
            text.push(b'\n');
            text.extend_from_slice(&more);
        }
        Ok(text.into())
    }

    /// Reads a line without its ending, or the whole input.
    fn next_line(&mut self) -> Result<Option<Bytes>, Failure> {
        self.line += 1;
        if self.block.is_empty() {
            self.block = self.read_block().map_err(|error| {
                let what = format!("cannot read {} from line {} on", self.name, self.line);
                Failure::new(Exit::Failed, format!("{what}: {error}"))
            })?;
        }
        if self.options.input == Input::Whole {
            return Ok((self.line == 1).then(|| std::mem::take(&mut self.block)));
        }
        if self.block.is_empty() {
            return Ok(None);
        }
        let length = memchr(b'\n', &self.block).map_or(self.block.len(), |end| end + 1);
        let mut line = self.block.split_to(length);
        if self.line == 1 && is_utf16(&line) {
            let message = format!(
                "{} is UTF-16 without a byte order mark; save it as UTF-8, or convert it with \
                 `iconv -f UTF-16 -t UTF-8`",
                self.name
            );
            return Err(Failure::new(Exit::Usage, message));
        }
        // The decoder replaces what is damaged, and turns UTF-32 into text with zeros.
        let invalid = ['\0', char::REPLACEMENT_CHARACTER];
        if self.is_converted && String::from_utf8_lossy(&line).contains(invalid) {
            let place = format!("{}, line {}", self.name, self.line);
            let message = format!("{place}: invalid UTF-16; save the file as UTF-8");
            return Err(Failure::new(Exit::Failed, message));
        }
        line.truncate(match line[..] {
            [.., b'\r', b'\n'] => length - 2,
            [.., b'\n'] => length - 1,
            _ => length,
        });
        Ok(Some(line))
    }

    /// Blocks for one line, and adds the complete lines that are buffered.
    fn read_block(&mut self) -> io::Result<Bytes> {
        let mut block = Vec::new();
        let mut input = (&mut self.input).take((LINE_BYTES_MAX + 2) as u64);
        match self.options.input {
            Input::Whole => input.read_to_end(&mut block)?,
            Input::Lines | Input::Json => input.read_until(b'\n', &mut block)?,
        };
        let buffered = self.input.buffer();
        let length = memrchr(b'\n', buffered).map_or(0, |last| last + 1);
        block.extend_from_slice(&buffered[..length]);
        self.input.consume(length);
        Ok(block.into())
    }
}

/// Notes the first line that begins a pretty-printed JSON document. The reading thread does this,
/// because its processor's cache still has the line.
fn note_if_split(record: &NewRecord) {
    static NOTED: Once = Once::new();
    let text = record.value.as_deref().unwrap_or_default().trim_ascii();
    if !NOTED.is_completed()
        && matches!(text, [b'{' | b'['] | [b'{' | b'[', .., b'{' | b'[' | b','])
        && open_brackets(&String::from_utf8_lossy(text)) > 0
    {
        NOTED.call_once(|| {
            note(&format!(
                "line {} begins a JSON document of several lines, but each line becomes a separate \
                 record; use --input whole to write the input as one record, or `jq -c .` to put \
                 each document on one line",
                record.line
            ));
        });
    }
}

/// Recognises UTF-16 by a zero beside each of several ASCII letters.
fn is_utf16(first_line: &[u8]) -> bool {
    let (units, _) = first_line.as_chunks::<2>();
    let is_letter = |byte: u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
    let has_zeros_at =
        |index: usize| units.iter().all(|it| it[index] == 0 && is_letter(it[1 - index]));
    units.len() > 2 && (has_zeros_at(0) || has_zeros_at(1))
}

impl ParseOptions {
    fn record(&self, mut line: Bytes, spare: &mut BytesMut) -> Result<NewRecord, String> {
        if self.input == Input::Json {
            let record = json_input::read(&line, self.prefers_decoded, spare)?;
            return match (self.kept_partitions, record.partition) {
                (Some(_), None) => Err("--keep-partitions needs a partition number".to_owned()),
                (Some(count), Some(partition)) if partition as usize >= count => {
                    Err(for_this_cluster(advice![
                        format!("the topic has no partition {partition}: "),
                        format!("its partition count is {count}. "),
                        suggest("topic alter TOPIC --partitions NUMBER"),
                        " adds more"
                    ]))
                }
                _ => Ok(record),
            };
        }
        let or_null = |bytes: Bytes| {
            let is_null = self.null.as_ref().is_some_and(|null| bytes == null.as_bytes());
            (!is_null).then_some(bytes)
        };
        let Some(separator) = &self.key_separator else {
            return Ok(NewRecord { value: or_null(line), ..NewRecord::default() });
        };
        let missing = || {
            format!(
                "the key separator {:?} is missing",
                String::from_utf8_lossy(separator.needle())
            )
        };
        let position = separator.find(&line).ok_or_else(missing)?;
        let key = line.split_to(position);
        line.advance(separator.needle().len());
        Ok(NewRecord { key: or_null(key), value: or_null(line), ..NewRecord::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(input: Input, key_separator: Option<&str>, null: Option<&str>) -> ParseOptions {
        ParseOptions {
            input,
            key_separator: key_separator.map(|text| Finder::new(text).into_owned()),
            null: null.map(str::to_owned),
            kept_partitions: None,
            prefers_decoded: [false; 2],
            skipped_lines: 0,
        }
    }

    /// Reads all records as `line key=value`, and returns them with the error that ended the input,
    /// if any.
    fn all(input: &[u8], options: ParseOptions) -> (Vec<String>, Option<String>) {
        drain(Lines::new(BufReader::with_capacity(64, input), "a file".to_owned(), options))
    }

    fn open(input: impl Read + 'static) -> Lines<Box<dyn Read>> {
        Lines::open(input, "a file".to_owned(), options(Input::Lines, None, None)).unwrap()
    }

    fn drain(mut lines: Lines<impl Read>) -> (Vec<String>, Option<String>) {
        let mut all = Vec::new();
        loop {
            match lines.next_chunk() {
                Ok(Some(records)) => all.extend(records.iter().map(|record| {
                    let text = |bytes: &Option<Bytes>| {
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
    fn skipped_lines_keep_their_numbers() {
        let skip = |input| ParseOptions { skipped_lines: 1, ..options(input, None, None) };
        assert_eq!(all(b"a\nb\n", skip(Input::Lines)).0, ["2 null=b"]);
        assert_eq!(all(b"a\nb\n", skip(Input::Whole)), (vec![], None));
    }

    #[test]
    fn the_whole_input_may_be_one_record() {
        let whole = options(Input::Whole, None, None);
        assert_eq!(all(b"a\r\nb\n", whole.clone()).0, ["1 null=a\r\nb\n"]);
        assert_eq!(all(b"", whole).0, ["1 null="]);
    }

    #[test]
    fn a_first_line_of_one_letter_does_not_wait_for_more_input() {
        let (reader, mut writer) = std::os::unix::net::UnixStream::pair().unwrap();
        io::Write::write_all(&mut writer, b"a\n").unwrap();
        reader.set_nonblocking(true).unwrap();
        assert_eq!(open(reader).next_line().unwrap(), Some("a".into()));
    }

    #[test]
    fn damaged_utf16_ends_the_input_at_its_line() {
        for (bytes, count, line) in [
            (&b"\xff\xfea\0\n\0b\0"[..], 2, None),
            (b"\xff\xfea\0\n\0b\x002", 1, Some(2)),
            (b"\xfe\xff\0a\0\n\xd8\0\0b", 1, Some(2)),
            (b"\xff\xfe\0\0a\0\0\0\n\0\0\0", 0, Some(1)),
            (b"\xff\xef\xbf\xbd\0", 1, None),
        ] {
            let (records, failure) = drain(open(bytes));
            assert_eq!(records.len(), count, "{bytes:x?}");
            let expected = line.map(|line| format!("line {line}: invalid UTF-16"));
            assert_eq!(failure.is_some(), expected.is_some(), "{bytes:x?}");
            assert!(failure.unwrap_or_default().contains(&expected.unwrap_or_default()));
        }
    }

    #[test]
    fn lines_in_utf16_without_a_byte_order_mark_are_refused() {
        for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let bytes = Vec::from_iter("hello\r\nü".encode_utf16().flat_map(to_bytes));
            let (records, failure) = all(&bytes, options(Input::Lines, None, None));
            assert!(records.is_empty() && failure.unwrap().contains("a file is UTF-16"));
            assert_eq!(all(&bytes, options(Input::Whole, None, None)).0.len(), 1);
        }
    }

    #[test]
    fn a_pretty_printed_object_is_one_record() {
        let input = b"{\n \"value\": {\n  \"a\": \"}\"\n }\n}\n{\"value\":\"b\"}\n{\n \"value\": 1";
        let (records, failure) = all(input, options(Input::Json, None, None));
        assert_eq!(records, [r#"1 null={"a":"}"}"#, "6 null=b"]);
        assert!(failure.unwrap().contains("line 7: expected a JSON object"));
    }
}
