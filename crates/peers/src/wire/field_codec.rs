//! Encodes RPC messages as a sequence of plain fields.
//!
//! Numbers are big-endian. Lists and byte strings have a length prefix, and enum variants a numeric
//! tag. Large byte strings are copied neither when written nor when read.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use tidelog_types::{
    BATCH_HEADER_LEN, BrokerEpoch, BrokerId, ErrorCode, Groups, Identity, LeaderEpoch, Offset,
    PartitionEpoch, Principal, ProducerEpoch, ProducerId, TopicIdPartition, Uuid,
};

/// Byte strings below this size are copied, which is cheaper than a separate buffer: one system
/// call writes only 64 buffers.
const ZERO_COPY_BYTES_MIN: usize = 8 << 10;

/// The output of the encoder: a list of buffers, in which large byte strings are shared instead of
/// copied.
#[derive(Debug, Default)]
pub(crate) struct FieldWriter {
    done: Vec<Bytes>,
    last: BytesMut,
}

/// The bytes that remain to be read.
#[derive(Debug)]
pub(crate) struct FieldReader {
    pub(super) bytes: Bytes,
}

impl FieldWriter {
    fn push(&mut self, bytes: &Bytes) {
        if bytes.len() < ZERO_COPY_BYTES_MIN {
            return self.last.put_slice(bytes);
        }
        self.finish_buffer();
        self.done.push(bytes.clone());
    }

    fn finish_buffer(&mut self) {
        if !self.last.is_empty() {
            self.done.push(self.last.split().freeze());
        }
    }

    pub(crate) fn finish(mut self) -> Vec<Bytes> {
        self.finish_buffer();
        self.done
    }
}

/// A value that can be encoded in and decoded from the peer protocol.
pub(crate) trait Field: Sized {
    /// Appends the encoded value to `out`.
    fn write(&self, out: &mut FieldWriter);
    /// Decodes a value from the front of `from`. Returns `None` if the input is truncated or
    /// invalid.
    fn read(from: &mut FieldReader) -> Option<Self>;
    /// Decodes one element of a list.
    fn read_item(from: &mut FieldReader) -> Option<Self> {
        Self::read(from)
    }
}

macro_rules! numbers {
    ($($type:ty: $write:ident, $read:ident;)*) => {$(
        impl Field for $type {
            fn write(&self, out: &mut FieldWriter) {
                out.last.$write(*self);
            }

            fn read(from: &mut FieldReader) -> Option<$type> {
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

/// Implements `Field` for structs from a list of their fields, with tuple fields given by index.
macro_rules! structs {
    ($($type:ident { $($field:tt),* $(,)? })*) => {$(
        impl $crate::wire::field_codec::Field for $type {
            fn write(&self, out: &mut $crate::wire::field_codec::FieldWriter) {
                $($crate::wire::field_codec::Field::write(&self.$field, out);)*
            }

            fn read(from: &mut $crate::wire::field_codec::FieldReader) -> Option<$type> {
                Some($type { $($field: $crate::wire::field_codec::Field::read(from)?),* })
            }
        }
    )*};
}

/// Implements `Field` for enums from the tag and the fields of each variant.
macro_rules! enums {
    ($($type:ident {$(
        $number:literal => $choice:ident
            $(($inner:ident))? $({ $($field:ident),* $(,)? })?,
    )*})*) => {$(
        impl $crate::wire::field_codec::Field for $type {
            fn write(&self, out: &mut $crate::wire::field_codec::FieldWriter) {
                match self {$(
                    $type::$choice $(($inner))? $({ $($field),* })? => {
                        <u8 as $crate::wire::field_codec::Field>::write(&$number, out);
                        $($crate::wire::field_codec::Field::write($inner, out);)?
                        $($($crate::wire::field_codec::Field::write($field, out);)*)?
                    }
                )*}
            }

            fn read(from: &mut $crate::wire::field_codec::FieldReader) -> Option<$type> {
                match <u8 as $crate::wire::field_codec::Field>::read(from)? {
                    $($number => {
                        $(let $inner = $crate::wire::field_codec::Field::read(from)?;)?
                        $($(let $field = $crate::wire::field_codec::Field::read(from)?;)*)?
                        Some($type::$choice $(($inner))? $({ $($field),* })?)
                    })*
                    _ => None,
                }
            }
        }
    )*};
}

pub(super) use {enums, structs};

structs! {
    BrokerId { 0 }
    BrokerEpoch { 0 }
    LeaderEpoch { 0 }
    Offset { 0 }
    PartitionEpoch { 0 }
    ProducerEpoch { 0 }
    ProducerId { 0 }
    TopicIdPartition { topic_id, partition }
    Identity { principal, groups }
}

impl Field for () {
    fn write(&self, _: &mut FieldWriter) {}

    fn read(_: &mut FieldReader) -> Option<()> {
        Some(())
    }
}

impl Field for bool {
    fn write(&self, out: &mut FieldWriter) {
        u8::from(*self).write(out);
    }

    fn read(from: &mut FieldReader) -> Option<bool> {
        match u8::read(from)? {
            0 => Some(false),
            1 => Some(true),
            _ => None,
        }
    }
}

/// Microseconds, up to 71 minutes.
impl Field for Duration {
    fn write(&self, out: &mut FieldWriter) {
        u32::try_from(self.as_micros()).unwrap_or(u32::MAX).write(out);
    }

    fn read(from: &mut FieldReader) -> Option<Duration> {
        Some(Duration::from_micros(u32::read(from)?.into()))
    }
}

impl Field for Uuid {
    fn write(&self, out: &mut FieldWriter) {
        out.last.put_slice(&self.0);
    }

    fn read(from: &mut FieldReader) -> Option<Uuid> {
        let mut id = Uuid::ZERO;
        from.bytes.try_copy_to_slice(&mut id.0).ok().map(|()| id)
    }
}

impl Field for ErrorCode {
    fn write(&self, out: &mut FieldWriter) {
        self.code().write(out);
    }

    fn read(from: &mut FieldReader) -> Option<ErrorCode> {
        // A newer release may know more codes.
        i16::read(from)
            .map(|code| ErrorCode::from_wire(code).unwrap_or(ErrorCode::UnknownServerError))
    }
}

impl Field for Bytes {
    fn write(&self, out: &mut FieldWriter) {
        length(self.len()).write(out);
        out.push(self);
    }

    fn read(from: &mut FieldReader) -> Option<Bytes> {
        let bytes = u32::read(from)? as usize;
        (bytes <= from.bytes.len()).then(|| from.bytes.split_to(bytes))
    }

    /// Byte strings in lists are always record batches. Rejecting shorter ones keeps a list from
    /// using more memory than its encoding.
    fn read_item(from: &mut FieldReader) -> Option<Bytes> {
        Bytes::read(from).filter(|batch| batch.len() >= BATCH_HEADER_LEN)
    }
}

impl Field for String {
    fn write(&self, out: &mut FieldWriter) {
        length(self.len()).write(out);
        out.last.put_slice(self.as_bytes());
    }

    fn read(from: &mut FieldReader) -> Option<String> {
        String::from_utf8(Bytes::read(from)?.into()).ok()
    }
}

impl Field for Principal {
    fn write(&self, out: &mut FieldWriter) {
        self.to_string().write(out);
    }

    fn read(from: &mut FieldReader) -> Option<Principal> {
        Principal::parse(&String::read(from)?)
    }
}

impl Field for Groups {
    fn write(&self, out: &mut FieldWriter) {
        self.names().write(out);
    }

    fn read(from: &mut FieldReader) -> Option<Groups> {
        let Some(names) = Option::<Vec<String>>::read(from)? else { return Some(Groups::UNKNOWN) };
        Groups::named(&names).ok().filter(|groups| groups.names() == Some(names))
    }
}

impl Field for SocketAddr {
    fn write(&self, out: &mut FieldWriter) {
        match self.ip() {
            IpAddr::V4(ip) => ip.octets().to_vec().write(out),
            IpAddr::V6(ip) => ip.octets().to_vec().write(out),
        }
        self.port().write(out);
    }

    fn read(from: &mut FieldReader) -> Option<SocketAddr> {
        let ip = Bytes::read(from)?;
        let v4 = <[u8; 4]>::try_from(&ip[..]).map(IpAddr::from);
        let ip = v4.or_else(|_| <[u8; 16]>::try_from(&ip[..]).map(IpAddr::from));
        Some(SocketAddr::new(ip.ok()?, u16::read(from)?))
    }
}

impl<T: Field> Field for Vec<T> {
    fn write(&self, out: &mut FieldWriter) {
        length(self.len()).write(out);
        self.iter().for_each(|item| item.write(out));
    }

    fn read(from: &mut FieldReader) -> Option<Vec<T>> {
        // Don't preallocate from the announced count: the list grows only as elements are decoded.
        (0..u32::read(from)?).map(|_| T::read_item(from)).collect()
    }
}

impl<T: Field> Field for Option<T> {
    fn write(&self, out: &mut FieldWriter) {
        self.is_some().write(out);
        self.iter().for_each(|value| value.write(out));
    }

    fn read(from: &mut FieldReader) -> Option<Option<T>> {
        match bool::read(from)? {
            true => T::read(from).map(Some),
            false => Some(None),
        }
    }
}

impl<T: Field> Field for Result<T, ErrorCode> {
    fn write(&self, out: &mut FieldWriter) {
        self.is_ok().write(out);
        match self {
            Ok(value) => value.write(out),
            Err(code) => code.write(out),
        }
    }

    fn read(from: &mut FieldReader) -> Option<Result<T, ErrorCode>> {
        match bool::read(from)? {
            true => T::read(from).map(Ok),
            false => ErrorCode::read(from).map(Err),
        }
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn write(&self, out: &mut FieldWriter) {
        self.0.write(out);
        self.1.write(out);
    }

    fn read(from: &mut FieldReader) -> Option<(A, B)> {
        Some((A::read(from)?, B::read(from)?))
    }
}

impl<T: Field> Field for std::ops::Range<T> {
    fn write(&self, out: &mut FieldWriter) {
        self.start.write(out);
        self.end.write(out);
    }

    fn read(from: &mut FieldReader) -> Option<Self> {
        Some(T::read(from)?..T::read(from)?)
    }
}

fn length(length: usize) -> u32 {
    u32::try_from(length).expect("a field's length must fit in 32 bits")
}
