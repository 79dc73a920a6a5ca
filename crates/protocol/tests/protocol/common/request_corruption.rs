//! Corrupts encoded requests at random, in particular with oversized lengths.

use super::Random;

/// Oversized and invalid lengths, in every length encoding of the protocol.
const BAD_LENGTHS: &[&[u8]] = &[
    &[0x7f, 0xff, 0xff, 0xff],
    &[0x00, 0xff, 0xff, 0xff],
    &[0xff, 0xff, 0xff, 0xfe],
    &[0x80, 0x00, 0x00, 0x00],
    &[0x7f, 0xff],
    &[0x80, 0x00],
    &[0xff, 0xff, 0xff, 0xff, 0x0f],
    &[0xff, 0xff, 0xff, 0xff, 0x7f],
    &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff],
    &[0x80, 0x80, 0x80, 0x80, 0x08],
    &[0xff, 0x7f],
    &[0x00],
    &[0xff],
];

/// Applies between one and four random mutations.
pub fn mutate(bytes: &mut Vec<u8>, random: &mut Random) {
    for _ in 0..=random.below(4) {
        let position = random.below(bytes.len() + 1);
        match random.below(6) {
            0 => bytes.truncate(position),
            1 => bytes.splice(position..position, random.bytes(16)).for_each(drop),
            2 => {
                let bad_length = BAD_LENGTHS[random.below(BAD_LENGTHS.len())];
                let end = (position + bad_length.len()).min(bytes.len());
                bytes.splice(position..end, bad_length.iter().copied()).for_each(drop);
            }
            3 => {
                let from = random.below(bytes.len() + 1).min(position);
                let repeated = bytes[from..position].repeat(random.below(8));
                bytes.splice(position..position, repeated).for_each(drop);
            }
            _ => {
                if let Some(byte) = bytes.get_mut(position) {
                    *byte ^= 1 << random.below(8);
                }
            }
        }
    }
}
