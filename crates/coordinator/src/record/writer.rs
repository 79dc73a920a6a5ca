//! Encodes primitive types and arrays in Kafka's non-flexible and flexible formats.

use bytes::{BufMut, BytesMut};

use super::STRING_BYTES_MAX;

/// Appends to a key or a value.
pub(crate) struct Writer<'a> {
    into: &'a mut BytesMut,
    flexible: bool,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(into: &'a mut BytesMut, flexible: bool) -> Writer<'a> {
        Writer { into, flexible }
    }

    /// Creates a writer for the versions without compact lengths and tagged fields.
    pub(crate) fn non_flexible(into: &'a mut BytesMut) -> Writer<'a> {
        Writer::new(into, false)
    }

    pub(crate) fn string(&mut self, text: &str) {
        assert!(
            text.len() <= STRING_BYTES_MAX,
            "a string of {} bytes exceeds the record format's limit of {STRING_BYTES_MAX}",
            text.len()
        );
        if self.flexible {
            self.uvarint(text.len() as u64 + 1);
        } else {
            self.into
                .put_i16(i16::try_from(text.len()).expect("a string's length must fit in i16"));
        }
        self.into.put_slice(text.as_bytes());
    }

    pub(crate) fn nullable_string(&mut self, text: Option<&str>) {
        match text {
            Some(text) => self.string(text),
            None if self.flexible => self.uvarint(0),
            None => self.into.put_i16(-1),
        }
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.length(bytes.len());
        self.raw(bytes);
    }

    pub(crate) fn raw(&mut self, bytes: &[u8]) {
        self.into.put_slice(bytes);
    }

    pub(crate) fn i32(&mut self, number: i32) {
        self.into.put_i32(number);
    }

    pub(crate) fn i64(&mut self, number: i64) {
        self.into.put_i64(number);
    }

    pub(crate) fn list<T>(
        &mut self,
        items: impl ExactSizeIterator<Item = T>,
        mut write: impl FnMut(&mut Self, T),
    ) {
        self.length(items.len());
        items.for_each(|item| write(self, item));
    }

    /// Ends a flexible struct that has no tagged fields.
    pub(crate) fn no_tags(&mut self) {
        assert!(self.flexible, "a tagged field was written in a non-flexible version");
        self.uvarint(0);
    }

    /// Ends a flexible struct whose only tagged field has tag 0.
    pub(crate) fn first_tag(&mut self, write: impl FnOnce(&mut Writer<'_>)) {
        assert!(self.flexible, "a tagged field was written in a non-flexible version");
        let mut field = BytesMut::new();
        write(&mut Writer::new(&mut field, true));
        [1, 0, field.len() as u64].into_iter().for_each(|number| self.uvarint(number));
        self.raw(&field);
    }

    /// Writes the length of an array or of bytes.
    fn length(&mut self, length: usize) {
        match self.flexible {
            true => self.uvarint(length as u64 + 1),
            false => {
                self.i32(i32::try_from(length).expect("a record field must be smaller than 2 GiB"))
            }
        }
    }

    pub(crate) fn uvarint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.into.put_u8((value as u8 & 0x7f) | 0x80);
            value >>= 7;
        }
        self.into.put_u8(value as u8);
    }
}
