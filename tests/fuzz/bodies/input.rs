//! Reads values from the front of the fuzzer's input, and yields zeros once it is exhausted.

#![allow(dead_code, reason = "each target uses its part")]

pub struct Input<'a>(pub &'a [u8]);

impl<'a> Input<'a> {
    pub fn byte(&mut self) -> u8 {
        self.number(1) as u8
    }

    /// Reads a little-endian integer that is `bytes` bytes long.
    pub fn number(&mut self, bytes: usize) -> u64 {
        let taken = self.take(bytes);
        taken.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Takes at most `bytes` bytes from the input.
    pub fn take(&mut self, bytes: usize) -> &'a [u8] {
        let (taken, rest) = self.0.split_at(bytes.min(self.0.len()));
        self.0 = rest;
        taken
    }

    pub fn rest(self) -> &'a [u8] {
        self.0
    }
}
