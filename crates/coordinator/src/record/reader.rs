//! Decodes Kafka's primitive types from untrusted record bytes.

use bytes::{Buf, Bytes};
use tidelog_types::Uuid;

use super::{RecordError, STRING_BYTES_MAX};

/// A cursor over a record key or value. Byte fields are copied out, so that a few bytes do not keep
/// a whole log batch in memory.
pub(crate) struct Reader {
    rest: Bytes,
    flexible: bool,
}

impl Reader {
    /// Creates a reader for a key or a non-flexible value.
    pub(crate) fn new(bytes: &Bytes) -> Reader {
        Reader::with_flexible(bytes.clone(), false)
    }

    pub(crate) fn with_flexible(rest: Bytes, flexible: bool) -> Reader {
        Reader { rest, flexible }
    }

    /// The bytes that are not read yet.
    pub(crate) fn rest(&self) -> &[u8] {
        &self.rest
    }

    pub(crate) fn i8(&mut self, field: &'static str) -> Result<i8, RecordError> {
        self.rest.try_get_i8().map_err(|_| RecordError::Truncated { field })
    }

    pub(crate) fn i16(&mut self, field: &'static str) -> Result<i16, RecordError> {
        self.rest.try_get_i16().map_err(|_| RecordError::Truncated { field })
    }

    pub(crate) fn i32(&mut self, field: &'static str) -> Result<i32, RecordError> {
        self.rest.try_get_i32().map_err(|_| RecordError::Truncated { field })
    }

    pub(crate) fn i64(&mut self, field: &'static str) -> Result<i64, RecordError> {
        self.rest.try_get_i64().map_err(|_| RecordError::Truncated { field })
    }

    pub(crate) fn uuid(&mut self, field: &'static str) -> Result<Uuid, RecordError> {
        let number = self.rest.try_get_u128().map_err(|_| RecordError::Truncated { field })?;
        Ok(Uuid(number.to_be_bytes()))
    }

    pub(crate) fn string(&mut self, field: &'static str) -> Result<String, RecordError> {
        self.nullable_string(field)?.ok_or(RecordError::Invalid { field })
    }

    pub(crate) fn nullable_string(
        &mut self,
        field: &'static str,
    ) -> Result<Option<String>, RecordError> {
        let length =
            if self.flexible { self.compact_length(field)? } else { i64::from(self.i16(field)?) };
        let Some(bytes) = self.take(length, field)? else { return Ok(None) };
        // A loaded string may be written again in a version with an `i16` length.
        if bytes.len() > STRING_BYTES_MAX {
            return Err(RecordError::Invalid { field });
        }
        let text = std::str::from_utf8(&bytes).map_err(|_| RecordError::Invalid { field })?;
        Ok(Some(text.to_owned()))
    }

    pub(crate) fn bytes(&mut self, field: &'static str) -> Result<Bytes, RecordError> {
        self.nullable_bytes(field)?.ok_or(RecordError::Invalid { field })
    }

    pub(crate) fn nullable_bytes(
        &mut self,
        field: &'static str,
    ) -> Result<Option<Bytes>, RecordError> {
        let length =
            if self.flexible { self.compact_length(field)? } else { i64::from(self.i32(field)?) };
        Ok(self.take(length, field)?.map(|bytes| Bytes::copy_from_slice(&bytes)))
    }

    /// Reads an array. It allocates only for the elements that it has read.
    pub(crate) fn list<T, C: FromIterator<T>>(
        &mut self,
        field: &'static str,
        mut read: impl FnMut(&mut Reader) -> Result<T, RecordError>,
    ) -> Result<C, RecordError> {
        (0..self.count(field, 1)?).map(|_| read(self)).collect()
    }

    /// Reads the tagged fields, and returns the value of tag 0 if there is one.
    pub(crate) fn first_tag<T>(
        &mut self,
        read: impl FnOnce(&mut Reader) -> Result<T, RecordError>,
    ) -> Result<Option<T>, RecordError> {
        let mut first = None;
        self.tagged_fields(|tag, field| {
            if tag == 0 {
                first = Some(Reader::with_flexible(field, true));
            }
        })?;
        first.as_mut().map(read).transpose()
    }

    /// Reads an array length, and checks that the input can hold that many elements of `bytes_min`
    /// bytes.
    pub(crate) fn count(
        &mut self,
        field: &'static str,
        bytes_min: usize,
    ) -> Result<usize, RecordError> {
        self.nullable_count(field, bytes_min)?.ok_or(RecordError::Invalid { field })
    }

    /// Like [`Reader::count`], but returns `None` for a null array.
    pub(crate) fn nullable_count(
        &mut self,
        field: &'static str,
        bytes_min: usize,
    ) -> Result<Option<usize>, RecordError> {
        let count =
            if self.flexible { self.compact_length(field)? } else { i64::from(self.i32(field)?) };
        if count == -1 {
            return Ok(None);
        }
        let count = usize::try_from(count).map_err(|_| RecordError::Invalid { field })?;
        if count > self.rest.len() / bytes_min {
            return Err(RecordError::Truncated { field });
        }
        Ok(Some(count))
    }

    /// Passes each tagged field to `read`. Non-flexible versions have none.
    pub(crate) fn tagged_fields(
        &mut self,
        mut read: impl FnMut(u64, Bytes),
    ) -> Result<(), RecordError> {
        const FIELD: &str = "the tagged fields";
        if !self.flexible {
            return Ok(());
        }
        for _ in 0..self.uvarint(FIELD)? {
            let tag = self.uvarint(FIELD)?;
            let length = i64::try_from(self.uvarint(FIELD)?)
                .map_err(|_| RecordError::Invalid { field: FIELD })?;
            let field = self.take(length, FIELD)?.expect("a tagged field must not be null");
            read(tag, field);
        }
        Ok(())
    }

    /// Consumes `length` bytes. Returns `None` for length -1, which means null.
    fn take(&mut self, length: i64, field: &'static str) -> Result<Option<Bytes>, RecordError> {
        if length == -1 {
            return Ok(None);
        }
        let length = usize::try_from(length).map_err(|_| RecordError::Invalid { field })?;
        if length > self.rest.len() {
            return Err(RecordError::Truncated { field });
        }
        Ok(Some(self.rest.split_to(length)))
    }

    /// Reads a compact length. It is stored plus one, so that 0 can mean null.
    fn compact_length(&mut self, field: &'static str) -> Result<i64, RecordError> {
        let written =
            i64::try_from(self.uvarint(field)?).map_err(|_| RecordError::Invalid { field })?;
        Ok(written - 1)
    }

    fn uvarint(&mut self, field: &'static str) -> Result<u64, RecordError> {
        let mut value = 0;
        for shift in (0..35).step_by(7) {
            let byte = self.rest.try_get_u8().map_err(|_| RecordError::Truncated { field })?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(RecordError::Invalid { field })
    }
}
