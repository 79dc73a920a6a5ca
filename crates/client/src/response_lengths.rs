//! Decodes a response without trusting its array lengths.
//!
//! The kafka-protocol crate allocates an array by its declared length, so four bytes could abort
//! the process. It reads lengths like other numbers. So a first pass replaces every 32-bit number
//! that is too large for a length by one that the crate rejects as a length. If that pass succeeds,
//! none of them was a length, and a second pass reads their values.
//!
//! A decoded element is up to 100 times as large as its bytes, so a caller can also limit the
//! fields. Then only a byte string may have a larger compact length than that limit. The first pass
//! reads such a length as 1, and fails unless the crate takes a byte string next.

use std::ops::Range;

use bytes::{Buf, Bytes, TryGetError};
use kafka_protocol::protocol::{
    Decodable,
    buf::{ByteBuf, NotEnoughBytesError},
};

/// An array of this length is harmless. Tags, ports and most other numbers are smaller.
const SMALL_NUMBER_MAX: usize = 1 << 16;
const INVALID_LENGTH: i32 = -2;
const VARINT_BYTES_MAX: usize = 5;

/// Takes a response's header or body from `frame`. An error is the reason why it is malformed.
pub(crate) fn decode<T: Decodable>(
    frame: &mut Bytes,
    version: i16,
    fields_max: usize,
) -> Result<T, String> {
    let mut input = CheckedInput::new(frame.clone(), true, fields_max);
    let checked = T::decode(&mut input, version);
    if input.fields > fields_max || input.long_length.is_some() {
        return Err(format!("the response declares more than {fields_max} fields"));
    }
    let checked = checked.map_err(|error| {
        if input.replaced_at == Some(input.rest.len()) {
            return "the response is shorter than its fields declare".to_owned();
        }
        error.to_string()
    })?;
    let body = std::mem::replace(frame, input.rest);
    if input.replaced_at.is_none() {
        return Ok(checked);
    }
    drop(checked);
    let mut input = CheckedInput::new(body, false, usize::MAX);
    T::decode(&mut input, version).map_err(|error| error.to_string())
}

struct CheckedInput {
    rest: Bytes,
    /// Whether this is the first pass.
    replaces: bool,
    /// The bytes that remained after the last replaced number.
    replaced_at: Option<usize>,
    /// The bytes of varints so far. Each structure of a flexible version has at least one.
    fields: usize,
    fields_max: usize,
    /// A compact length that was read as 1, until its byte string is taken.
    long_length: Option<usize>,
}

impl CheckedInput {
    fn new(rest: Bytes, replaces: bool, fields_max: usize) -> CheckedInput {
        CheckedInput { rest, replaces, replaced_at: None, fields: 0, fields_max, long_length: None }
    }

    fn length_max(&self) -> usize {
        self.rest.len().max(SMALL_NUMBER_MAX)
    }
}

impl Buf for CheckedInput {
    fn remaining(&self) -> usize {
        self.rest.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.rest
    }

    fn advance(&mut self, count: usize) {
        self.rest.advance(count);
    }

    fn try_get_i32(&mut self) -> Result<i32, TryGetError> {
        let number = self.rest.try_get_i32()?;
        let length_max = self.length_max().min(self.fields_max);
        if self.replaces && usize::try_from(number).is_ok_and(|it| it > length_max) {
            self.replaced_at = Some(self.rest.len());
            return Ok(INVALID_LENGTH);
        }
        Ok(number)
    }

    /// The crate reads only booleans and varints this way, and a varint is a length or a tag.
    fn try_get_u8(&mut self) -> Result<u8, TryGetError> {
        let (mut varint, mut varint_bytes) = (0_u64, 0);
        for (position, byte) in self.rest.iter().take(VARINT_BYTES_MAX).enumerate() {
            varint |= u64::from(byte & 0x7f) << (7 * position);
            varint_bytes += 1;
            if byte & 0x80 == 0 {
                break;
            }
        }
        let requested = usize::try_from(varint).unwrap_or(usize::MAX);
        self.fields += 1;
        let is_too_many = self.fields > self.fields_max || self.long_length.is_some();
        if requested > self.length_max() || is_too_many {
            return Err(TryGetError { requested, available: self.rest.len() });
        }
        if requested > self.fields_max {
            self.rest.advance(varint_bytes);
            (self.long_length, self.replaced_at) = (Some(requested), Some(self.rest.len()));
            return Ok(1);
        }
        self.rest.try_get_u8()
    }
}

impl ByteBuf for CheckedInput {
    fn peek_bytes(&mut self, range: Range<usize>) -> Bytes {
        self.rest.slice(range)
    }

    fn get_bytes(&mut self, size: usize) -> Bytes {
        self.rest.split_to(size)
    }

    fn try_get_bytes(&mut self, size: usize) -> Result<Bytes, NotEnoughBytesError> {
        let follows_length = self.replaced_at == Some(self.rest.len());
        let hidden = self.long_length.take_if(|_| follows_length).map_or(0, |length| length - 1);
        self.rest.try_get_bytes(size + hidden)
    }
}
