//! Parses the records of a batch while it is decompressed, for one that is too large for memory.

use std::io::{BufRead, BufReader, Read};

use tidelog_types::{BatchHeader, Compression, Offset};

use crate::{
    batch::{
        compression::DecompressError,
        record_iterator::{RecordInfo, RecordsError},
    },
    error::Malformed,
    primitive_types::Reader,
};

/// The most bytes of a varlong.
const VARLONG_BYTES_MAX: usize = 10;

/// An iterator over a batch's records that keeps none of their bytes. The caller must stop at the
/// first error.
pub(crate) struct RecordStream<R> {
    header: BatchHeader,
    codec: Compression,
    input: BufReader<R>,
    /// The decompressed bytes so far.
    position: usize,
    bytes_max: usize,
    left: i32,
}

impl<R: Read> RecordStream<R> {
    pub fn new(header: BatchHeader, codec: Compression, input: R, bytes_max: usize) -> Self {
        let (input, left) = (BufReader::new(input), header.records_count);
        RecordStream { header, codec, input, position: 0, bytes_max, left }
    }

    fn read_record(&mut self) -> Result<RecordInfo, RecordsError> {
        let length = self.varint()?;
        let start = self.position;
        self.skip(1)?;
        let (timestamp_delta, offset_delta) = (self.varlong()?, self.varint()?);
        let (has_key, has_value) = (self.skip_field()?, self.skip_field()?);
        let headers = self.varint()?;
        for _ in 0..headers {
            if !self.skip_field()? {
                return Err(self.malformed("a header has no key"));
            }
            self.skip_field()?;
        }
        if headers < 0 || usize::try_from(length) != Ok(self.position - start) {
            return Err(self.malformed("a record's length or header count is wrong"));
        }
        let timestamp_ms = match self.header.is_log_append_time() {
            true => self.header.max_timestamp,
            false => self.header.base_timestamp.saturating_add(timestamp_delta),
        };
        let offset = Offset(self.header.base_offset.0.saturating_add(offset_delta.into()));
        Ok(RecordInfo { offset, timestamp_ms, has_key, has_value, bytes: self.position - start })
    }

    /// Skips a field with a length prefix. Returns whether it is not null.
    fn skip_field(&mut self) -> Result<bool, RecordsError> {
        let Ok(length) = usize::try_from(self.varint()?) else { return Ok(false) };
        self.skip(length).map(|()| true)
    }

    fn varint(&mut self) -> Result<i32, RecordsError> {
        Reader::new(&self.number()?).varint().map_err(|error| self.malformed(error.reason))
    }

    fn varlong(&mut self) -> Result<i64, RecordsError> {
        Reader::new(&self.number()?).varlong().map_err(|error| self.malformed(error.reason))
    }

    /// Reads the bytes of a varint or a varlong.
    fn number(&mut self) -> Result<[u8; VARLONG_BYTES_MAX], RecordsError> {
        let mut bytes = [0; VARLONG_BYTES_MAX];
        for byte in &mut bytes {
            *byte = self.fill()?.first().copied().unwrap_or(0);
            self.skip(1)?;
            if *byte < 0x80 {
                break;
            }
        }
        Ok(bytes)
    }

    fn skip(&mut self, mut bytes: usize) -> Result<(), RecordsError> {
        while bytes > 0 {
            let step = self.fill()?.len().min(bytes);
            if step == 0 {
                return Err(self.malformed("the records end early"));
            }
            self.input.consume(step);
            (self.position, bytes) = (self.position + step, bytes - step);
            if self.position > self.bytes_max {
                return Err(DecompressError::TooLarge { bytes_max: self.bytes_max }.into());
            }
        }
        Ok(())
    }

    fn fill(&mut self) -> Result<&[u8], RecordsError> {
        let malformed = DecompressError::Malformed { codec: self.codec };
        self.input.fill_buf().map_err(|_| malformed.into())
    }

    fn malformed(&self, reason: &'static str) -> RecordsError {
        Malformed { reason, position: self.position }.into()
    }
}

impl<R: Read> Iterator for RecordStream<R> {
    type Item = Result<RecordInfo, RecordsError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left > 0 {
            self.left -= 1;
            return Some(self.read_record());
        }
        match self.fill().map(<[u8]>::is_empty) {
            Ok(true) => None,
            Ok(false) => Some(Err(self.malformed("bytes follow the last record"))),
            Err(error) => Some(Err(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::batch::{builder::BatchBuilder, record_iterator::Records};

    #[test]
    fn it_accepts_the_same_records_as_the_parser_of_whole_batches() {
        let mut builder = BatchBuilder::new(1000);
        builder.push(1200, Some(b"key"), None);
        builder.push(900, None, Some(&[7; 70]));
        let entry = builder.entry();
        let (header, mut valid) = (entry.batch_header(), entry.records.to_vec());
        // A third record has a header.
        valid.extend([20, 0, 0, 4, 1, 1, 2, 2, b'h', 2, b'v']);
        let header = BatchHeader { records_count: 3, ..header };
        let changed = (0..valid.len()).flat_map(|at| [0, 1, 2, 3, 0x7f, 0xff].map(|to| (at, to)));
        let changed = changed.map(|(at, to)| [&valid[..at], &[to], &valid[at + 1..]].concat());
        let resized = (0..=valid.len() + 1).map(|len| [&valid[..], &[0]].concat()[..len].to_vec());
        let mut accepted = 0;
        for records in changed.chain(resized) {
            let stream = RecordStream::new(header, Compression::None, &records[..], usize::MAX);
            let streamed = stream.collect::<Result<Vec<_>, _>>().ok();
            let whole = Records::of_decompressed(header, Bytes::from(records.clone()));
            assert_eq!(streamed, whole.collect::<Result<Vec<_>, _>>().ok(), "{records:?}");
            accepted += usize::from(streamed.is_some());
        }
        assert!(accepted > 400, "only {accepted} were valid");
    }
}
