//! The two DER operations that the key and certificate libraries don't offer.

use pkcs8::der::{Decode as _, asn1::AnyRef};

pub const INTEGER: u8 = 0x02;
pub const BIT_STRING: u8 = 0x03;
pub const OCTET_STRING: u8 = 0x04;
pub const OBJECT_IDENTIFIER: u8 = 0x06;
pub const SEQUENCE: u8 = 0x30;
pub const EXPLICIT_0: u8 = 0xa0;
pub const EXPLICIT_1: u8 = 0xa1;

/// Encodes one value, whose content is the concatenation of `parts`.
pub fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = content.len().to_be_bytes();
    let significant = &length[content.len().leading_zeros() as usize / 8..];
    match content.len() {
        short @ 0..0x80 => [&[tag, short as u8][..], &content].concat(),
        _ => [&[tag, 0x80 | significant.len() as u8][..], significant, &content].concat(),
    }
}

/// Returns the contents of the first `N` fields of a sequence, without their tags and lengths.
pub fn fields<const N: usize>(sequence: &[u8]) -> Option<[&[u8]; N]> {
    let fields = Vec::<AnyRef<'_>>::from_der(sequence).ok()?;
    Some(fields.first_chunk::<N>()?.map(AnyRef::value))
}
