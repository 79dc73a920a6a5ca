//! Decodes a response without trusting its array lengths.
//!
//! The kafka-protocol crate allocates an array by its declared length, so four bytes could abort
//! the process. It reads lengths like other numbers. So a first pass replaces every 32-bit number
//! that is too large for a length by one that the crate rejects as a length. If that pass succeeds,
//! none of them was a length, and a second pass reads their values.

use std::ops::Range;

use bytes::{Buf, Bytes, TryGetError};
use kafka_protocol::protocol::{Decodable, buf::ByteBuf};

/// An array of this length is harmless. Tags, ports and most other numbers are smaller.
const SMALL_NUMBER_MAX: usize = 1 << 16;
const INVALID_LENGTH: i32 = -2;
const VARINT_BYTES_MAX: usize = 5;

/// Decodes a response's body. An error is the reason why it is malformed.
pub(crate) fn decode<T: Decodable>(body: Bytes, version: i16) -> Result<T, String> {
    let mut input = CheckedInput { rest: body.clone(), replaces: true, replaced_at: None };
    let checked = T::decode(&mut input, version).map_err(|error| {
        if input.replaced_at == Some(input.rest.len()) {
            return "it is shorter than its fields declare".to_owned();
        }
        error.to_string()
    })?;
    if input.replaced_at.is_none() {
        return Ok(checked);
    }
    drop(checked);
    let mut input = CheckedInput { rest: body, replaces: false, replaced_at: None };
    T::decode(&mut input, version).map_err(|error| error.to_string())
}

struct CheckedInput {
    rest: Bytes,
    /// Whether this is the first pass.
    replaces: bool,
    /// The bytes that remained after the last replaced number.
    replaced_at: Option<usize>,
}

impl CheckedInput {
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
        if self.replaces && usize::try_from(number).is_ok_and(|it| it > self.length_max()) {
            self.replaced_at = Some(self.rest.len());
            return Ok(INVALID_LENGTH);
        }
        Ok(number)
    }

    /// The crate reads only booleans and varints this way, and a varint is a length or a tag.
    fn try_get_u8(&mut self) -> Result<u8, TryGetError> {
        let mut varint = 0_u64;
        for (position, byte) in self.rest.iter().take(VARINT_BYTES_MAX).enumerate() {
            varint |= u64::from(byte & 0x7f) << (7 * position);
            if byte & 0x80 == 0 {
                break;
            }
        }
        let requested = usize::try_from(varint).unwrap_or(usize::MAX);
        if requested > self.length_max() {
            return Err(TryGetError { requested, available: self.rest.len() });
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
}
