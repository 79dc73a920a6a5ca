//! Detects deprecated group fields in a protobuf message before it is parsed.
//!
//! The protobuf parser recurses for each nested group, so a crafted message can overflow the stack
//! and abort the process (RUSTSEC-2024-0437). No Tidelog message uses groups.

/// The field numbers of a message that hold nested messages. The parser recurses only into these
/// fields.
#[derive(Debug, Clone, Copy)]
pub struct Shape(pub &'static [(u32, Shape)]);

/// The shape of a message without nested messages.
pub const FLAT: Shape = Shape(&[]);

const VARINT_BYTES_MAX: usize = 10;

/// Returns whether the bytes are safe to parse: they contain no groups, and every field ends within
/// its message. Field values are not validated.
#[must_use]
pub fn has_no_groups(mut message: &[u8], shape: Shape) -> bool {
    while !message.is_empty() {
        match skip_field(message, shape) {
            Some(rest) => message = rest,
            None => return false,
        }
    }
    true
}

/// Returns the bytes after the first field, or `None` if that field is a group, contains a group or
/// is truncated.
fn skip_field(message: &[u8], Shape(messages): Shape) -> Option<&[u8]> {
    // The parser truncates tags and lengths to 32 bits, so this check must do the same.
    let (tag, rest) = varint(message)?;
    match tag & 7 {
        0 => Some(varint(rest)?.1),
        1 => rest.get(8..),
        2 => {
            let (length, rest) = varint(rest)?;
            let (field, rest) = rest.split_at_checked(length as usize)?;
            let shape = messages.iter().find(|(number, _)| *number == tag >> 3);
            shape.is_none_or(|(_, shape)| has_no_groups(field, *shape)).then_some(rest)
        }
        5 => rest.get(4..),
        _ => None,
    }
}

fn varint(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let length = 1 + bytes.iter().take(VARINT_BYTES_MAX).position(|byte| byte & 0x80 == 0)?;
    let (varint, rest) = bytes.split_at(length);
    let value = varint.iter().rev().fold(0_u64, |value, byte| value << 7 | u64::from(byte & 0x7f));
    Some((value as u32, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_groups_that_the_parser_would_enter_are_detected() {
        const SHAPE: Shape = Shape(&[(1, Shape(&[(2, FLAT)]))]);
        let deep = [0x0b; 1_000_000];
        for (bytes, expected, what) in [
            (&[][..], true, "nothing"),
            (&[0x08, 0x96, 0x01, 0x19, 0, 0, 0, 0, 0, 0, 0, 0, 0x1d, 0, 0, 0, 0], true, "numbers"),
            (&[0x0b, 0x0c], false, "a group"),
            (&[0x0c], false, "the end of a group"),
            (&deep, false, "a million groups"),
            (&[0x0a, 4, 0x12, 2, 0x0b, 0x0c], false, "a group two messages deep"),
            (&[0x0a, 4, 0x1a, 2, 0x0b, 0x0c], true, "bytes that look like a group"),
            (&[0x8b, 0x80, 0x80, 0x80, 0x10], false, "a group behind a tag of 33 bits"),
            (&[0x12, 3, 0, 0], false, "a field that does not end"),
            (&[0x80; 11], false, "a number that does not end"),
            (&[0x0f], false, "a type that does not exist"),
        ] {
            assert_eq!(has_no_groups(bytes, SHAPE), expected, "{what}");
        }
    }
}
