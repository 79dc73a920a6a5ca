//! Questions and replies as plain fields, one after the other, in the version of their connection.
//!
//! Numbers are big-endian, lists and bytes begin with their length, choices with a number. Long
//! bytes are neither copied when they are written nor when they are read.

use std::net::{IpAddr, SocketAddr};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tidelog_types::{
    BATCH_HEADER_LEN, BrokerEpoch, BrokerId, ErrorCode, LeaderEpoch, Offset, PartitionEpoch,
    ProducerId, TopicIdPartition, Uuid,
};

/// Shorter bytes are copied: that is cheaper than a piece of their own.
const PIECE_BYTES_MIN: usize = 1024;

/// Bytes on their way out. What is long stays where it was.
#[derive(Debug, Default)]
pub(crate) struct Pieces {
    done: Vec<Bytes>,
    last: BytesMut,
    /// The protocol version to write.
    pub(super) version: u32,
    /// Set when a value was written that this version does not have.
    pub(super) is_too_new: bool,
}

/// Bytes to read, and the protocol version in which they were written.
#[derive(Debug)]
pub(crate) struct Source {
    pub(super) bytes: Bytes,
    pub(super) version: u32,
}

impl Pieces {
    pub(super) fn new(version: u32) -> Pieces {
        Pieces { version, ..Pieces::default() }
    }

    fn push(&mut self, bytes: &Bytes) {
        if bytes.len() < PIECE_BYTES_MIN {
            return self.last.put_slice(bytes);
        }
        self.end_piece();
        self.done.push(bytes.clone());
    }

    fn end_piece(&mut self) {
        if !self.last.is_empty() {
            self.done.push(self.last.split().freeze());
        }
    }

    pub(crate) fn finish(mut self) -> Vec<Bytes> {
        self.end_piece();
        self.done
    }
}

/// What can be written and read.
pub(crate) trait Field: Sized {
    /// Writes it behind what is there.
    fn write(&self, out: &mut Pieces);
    /// Reads it off the front. `None` where the bytes end too soon or mean nothing.
    fn read(from: &mut Source) -> Option<Self>;
    /// Reads one of a list.
    fn read_item(from: &mut Source) -> Option<Self> {
        Self::read(from)
    }
}

macro_rules! numbers {
    ($($type:ty: $write:ident, $read:ident;)*) => {$(
        impl Field for $type {
            fn write(&self, out: &mut Pieces) {
                out.last.$write(*self);
            }

            fn read(from: &mut Source) -> Option<$type> {
                from.bytes.$read().ok()
            }
        }
    )*};
}

numbers! {
    u8: put_u8, try_get_u8;
    u16: put_u16, try_get_u16;
    u32: put_u32, try_get_u32;
    u64: put_u64, try_get_u64;
    i16: put_i16, try_get_i16;
    i32: put_i32, try_get_i32;
    i64: put_i64, try_get_i64;
}

/// Writes a field, unless it is newer than the connection.
macro_rules! write_field {
    ($value:expr, $out:ident $(, $since:literal)?) => {
        $(if $out.version >= $since)? {
            $crate::wire::fields::Field::write($value, $out);
        }
    };
}

/// Reads a field. One that is newer than the connection has its default value.
macro_rules! read_field {
    ($from:ident) => {
        $crate::wire::fields::Field::read($from)?
    };
    ($from:ident, $since:literal) => {
        match $from.version >= $since {
            true => $crate::wire::fields::Field::read($from)?,
            false => Default::default(),
        }
    };
}

/// Structs, by their fields. Those without names are numbered. `field @ 4` exists from protocol
/// version 4 on.
macro_rules! structs {
    ($($type:ident { $($field:tt $(@ $since:literal)?),* $(,)? })*) => {$(
        impl $crate::wire::fields::Field for $type {
            fn write(&self, out: &mut $crate::wire::fields::Pieces) {
                $($crate::wire::fields::write_field!(&self.$field, out $(, $since)?);)*
            }

            fn read(from: &mut $crate::wire::fields::Source) -> Option<$type> {
                Some($type { $($field: $crate::wire::fields::read_field!(from $(, $since)?)),* })
            }
        }
    )*};
}

/// Enums, by the number and the fields of each choice. `8 @ 4 => Choice` and `field @ 4` exist
/// from protocol version 4 on.
macro_rules! enums {
    ($($type:ident {$(
        $number:literal $(@ $added:literal)? => $choice:ident
            $(($inner:ident))? $({ $($field:ident $(@ $since:literal)?),* $(,)? })?,
    )*})*) => {$(
        impl $crate::wire::fields::Field for $type {
            fn write(&self, out: &mut $crate::wire::fields::Pieces) {
                match self {$(
                    $type::$choice $(($inner))? $({ $($field),* })? => {
                        $(out.is_too_new |= out.version < $added;)?
                        <u8 as $crate::wire::fields::Field>::write(&$number, out);
                        $($crate::wire::fields::Field::write($inner, out);)?
                        $($($crate::wire::fields::write_field!($field, out $(, $since)?);)*)?
                    }
                )*}
            }

            fn read(from: &mut $crate::wire::fields::Source) -> Option<$type> {
                match <u8 as $crate::wire::fields::Field>::read(from)? {
                    $($number $(if from.version >= $added)? => {
                        $(let $inner = $crate::wire::fields::Field::read(from)?;)?
                        $($(let $field = $crate::wire::fields::read_field!(from $(, $since)?);)*)?
                        Some($type::$choice $(($inner))? $({ $($field),* })?)
                    })*
                    _ => None,
                }
            }
        }
    )*};
}

pub(super) use {enums, read_field, structs, write_field};

structs! {
    BrokerId { 0 }
    BrokerEpoch { 0 }
    LeaderEpoch { 0 }
    Offset { 0 }
    PartitionEpoch { 0 }
    ProducerId { 0 }
    TopicIdPartition { topic_id, partition }
}

impl Field for bool {
    fn write(&self, out: &mut Pieces) {
        u8::from(*self).write(out);
    }

    fn read(from: &mut Source) -> Option<bool> {
        match u8::read(from)? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}

impl Field for Uuid {
    fn write(&self, out: &mut Pieces) {
        out.last.put_slice(&self.0);
    }

    fn read(from: &mut Source) -> Option<Uuid> {
        let mut id = Uuid::ZERO;
        from.bytes.try_copy_to_slice(&mut id.0).ok().map(|()| id)
    }
}

impl Field for ErrorCode {
    fn write(&self, out: &mut Pieces) {
        self.code().write(out);
    }

    fn read(from: &mut Source) -> Option<ErrorCode> {
        // A newer release may know more codes.
        i16::read(from)
            .map(|code| ErrorCode::from_wire(code).unwrap_or(ErrorCode::UnknownServerError))
    }
}

impl Field for Bytes {
    fn write(&self, out: &mut Pieces) {
        length(self.len()).write(out);
        out.push(self);
    }

    fn read(from: &mut Source) -> Option<Bytes> {
        let bytes = u32::read(from)? as usize;
        (bytes <= from.bytes.len()).then(|| from.bytes.split_to(bytes))
    }

    /// Only batches come in lists. Shorter ones would take more room in memory than on their way.
    fn read_item(from: &mut Source) -> Option<Bytes> {
        Bytes::read(from).filter(|batch| batch.len() >= BATCH_HEADER_LEN)
    }
}

impl Field for String {
    fn write(&self, out: &mut Pieces) {
        length(self.len()).write(out);
        out.last.put_slice(self.as_bytes());
    }

    fn read(from: &mut Source) -> Option<String> {
        String::from_utf8(Bytes::read(from)?.into()).ok()
    }
}

impl Field for SocketAddr {
    fn write(&self, out: &mut Pieces) {
        match self.ip() {
            IpAddr::V4(ip) => ip.octets().to_vec().write(out),
            IpAddr::V6(ip) => ip.octets().to_vec().write(out),
        }
        self.port().write(out);
    }

    fn read(from: &mut Source) -> Option<SocketAddr> {
        let ip = Bytes::read(from)?;
        let v4 = <[u8; 4]>::try_from(&ip[..]).map(IpAddr::from);
        let ip = v4.or_else(|_| <[u8; 16]>::try_from(&ip[..]).map(IpAddr::from));
        Some(SocketAddr::new(ip.ok()?, u16::read(from)?))
    }
}

impl<T: Field> Field for Vec<T> {
    fn write(&self, out: &mut Pieces) {
        length(self.len()).write(out);
        self.iter().for_each(|item| item.write(out));
    }

    fn read(from: &mut Source) -> Option<Vec<T>> {
        // Grows with what is read, whatever number was announced.
        (0..u32::read(from)?).map(|_| T::read_item(from)).collect()
    }
}

impl<T: Field> Field for Option<T> {
    fn write(&self, out: &mut Pieces) {
        self.is_some().write(out);
        self.iter().for_each(|it| it.write(out));
    }

    fn read(from: &mut Source) -> Option<Option<T>> {
        match bool::read(from)? {
            true => T::read(from).map(Some),
            false => Some(None),
        }
    }
}

impl<T: Field> Field for Result<T, ErrorCode> {
    fn write(&self, out: &mut Pieces) {
        self.is_ok().write(out);
        match self {
            Ok(it) => it.write(out),
            Err(code) => code.write(out),
        }
    }

    fn read(from: &mut Source) -> Option<Result<T, ErrorCode>> {
        match bool::read(from)? {
            true => T::read(from).map(Ok),
            false => ErrorCode::read(from).map(Err),
        }
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn write(&self, out: &mut Pieces) {
        self.0.write(out);
        self.1.write(out);
    }

    fn read(from: &mut Source) -> Option<(A, B)> {
        Some((A::read(from)?, B::read(from)?))
    }
}

fn length(length: usize) -> u32 {
    u32::try_from(length).expect("no frame holds that much")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq)]
    struct Extended {
        old: u8,
        new: u8,
    }

    #[derive(Debug, PartialEq)]
    enum Message {
        Old { inner: Extended, new: u8 },
        New,
    }

    structs! { Extended { old, new @ 4 } }
    enums! { Message { 1 => Old { inner, new @ 4 }, 2 @ 4 => New, } }

    fn old(inner_new: u8, new: u8) -> Message {
        Message::Old { inner: Extended { old: 7, new: inner_new }, new }
    }

    #[test]
    fn an_older_connection_carries_neither_new_fields_nor_new_choices() {
        for (message, version, bytes, read_back) in [
            (old(8, 9), 4, &[1, 7, 8, 9][..], Some(old(8, 9))),
            (old(8, 9), 3, &[1, 7], Some(old(0, 0))),
            (Message::New, 4, &[2], Some(Message::New)),
            (Message::New, 3, &[2], None),
        ] {
            let mut out = Pieces::new(version);
            message.write(&mut out);
            assert_eq!(out.is_too_new, read_back.is_none(), "{message:?} in {version}");
            assert_eq!(out.finish().concat(), bytes);
            let mut from = Source { bytes: Bytes::from_static(bytes), version };
            assert_eq!(Message::read(&mut from), read_back);
        }
    }
}
