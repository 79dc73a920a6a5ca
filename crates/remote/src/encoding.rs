//! The envelope of the store's objects, and the big-endian fields within it.
//!
//! An envelope is a magic number (4 bytes), a version (2), the object's id (12), the body, and the
//! CRC-32C of all that (4).

use bytes::{Buf, BufMut, Bytes, TryGetError};
use tidelog_types::{
    Offset,
    remote_log::{ObjectId, SweepEpoch},
};

const VERSION: u16 = 1;

/// The reason why an object can't be decoded. The text continues a sentence about the object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The bytes are not those that were written.
    #[error("is damaged: {0}")]
    Damaged(&'static str),
    /// A later release wrote the object.
    #[error("has format version {0}, which this release can't read; upgrade this node")]
    NewerVersion(u16),
}

impl From<TryGetError> for FormatError {
    fn from(_: TryGetError) -> FormatError {
        FormatError::Damaged("it ends within a field")
    }
}

/// Returns an envelope around the body that `write` produces.
pub(crate) fn seal(magic: &[u8; 4], id: ObjectId, write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    seal_in(VERSION, magic, id, write)
}

/// Like [`seal`], for an object that has several versions.
pub(crate) fn seal_in(
    version: u16,
    magic: &[u8; 4],
    id: ObjectId,
    write: impl FnOnce(&mut Vec<u8>),
) -> Bytes {
    let mut out = magic.to_vec();
    out.put_u16(version);
    put_id(&mut out, id);
    write(&mut out);
    out.put_u32(crc32c([&out[..]]));
    out.into()
}

/// Verifies an envelope, and decodes its whole body with `read`.
pub(crate) fn open<T>(
    magic: &[u8; 4],
    id: ObjectId,
    bytes: &[u8],
    read: impl FnOnce(&mut &[u8]) -> Result<T, FormatError>,
) -> Result<T, FormatError> {
    open_up_to(VERSION, magic, id, bytes, read)
}

/// Like [`open`], for an object whose versions up to `newest` have the same layout.
pub(crate) fn open_up_to<T>(
    newest: u16,
    magic: &[u8; 4],
    id: ObjectId,
    bytes: &[u8],
    read: impl FnOnce(&mut &[u8]) -> Result<T, FormatError>,
) -> Result<T, FormatError> {
    let (sealed, crc) = bytes.split_last_chunk().ok_or(FormatError::Damaged("it is too short"))?;
    check(crc32c([sealed]) == u32::from_be_bytes(*crc), "its checksum doesn't match")?;
    let mut input = sealed.strip_prefix(magic).ok_or(FormatError::Damaged("its type is wrong"))?;
    let version = input.try_get_u16()?;
    if !(VERSION..=newest).contains(&version) {
        return Err(FormatError::NewerVersion(version));
    }
    check(get_id(&mut input)? == id, "it has the contents of another object")?;
    let decoded = read(&mut input)?;
    check(input.is_empty(), "bytes follow its last field")?;
    Ok(decoded)
}

pub(crate) fn check(holds: bool, otherwise: &'static str) -> Result<(), FormatError> {
    if holds { Ok(()) } else { Err(FormatError::Damaged(otherwise)) }
}

pub(crate) fn crc32c<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    pieces.into_iter().for_each(|piece| digest.update(piece));
    digest.finalize() as u32
}

pub(crate) fn put_id(out: &mut Vec<u8>, id: ObjectId) {
    out.put_u32(id.epoch.0);
    out.put_u64(id.random);
}

pub(crate) fn get_id(input: &mut &[u8]) -> Result<ObjectId, FormatError> {
    Ok(ObjectId { epoch: SweepEpoch(input.try_get_u32()?), random: input.try_get_u64()? })
}

pub(crate) fn get_offset(input: &mut &[u8]) -> Result<Offset, FormatError> {
    let offset = input.try_get_i64()?;
    check(offset >= 0, "it has a negative offset")?;
    Ok(Offset(offset))
}

pub(crate) fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    out.put_u32(u32::try_from(items.len()).expect("a list must have fewer than 2^32 items"));
    items.iter().for_each(|item| put(out, item));
}

/// Reads a count and that many items. The count is untrusted, so nothing is preallocated.
pub(crate) fn get_list<T>(
    input: &mut &[u8],
    get: impl Fn(&mut &[u8]) -> Result<T, FormatError>,
) -> Result<Vec<T>, FormatError> {
    (0..input.try_get_u32()?).map(|_| get(input)).collect()
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32(u32::try_from(bytes.len()).expect("a field must be smaller than 4 GiB"));
    out.put_slice(bytes);
}

pub(crate) fn get_bytes(input: &mut &[u8]) -> Result<Bytes, FormatError> {
    let len = input.try_get_u32()? as usize;
    check(len <= input.len(), "it ends within a field")?;
    Ok(input.copy_to_bytes(len))
}

pub(crate) fn put_option<T>(out: &mut Vec<u8>, value: Option<&T>, put: impl Fn(&mut Vec<u8>, &T)) {
    out.put_u8(value.is_some().into());
    value.into_iter().for_each(|value| put(out, value));
}

pub(crate) fn get_option<T>(
    input: &mut &[u8],
    get: impl Fn(&mut &[u8]) -> Result<T, FormatError>,
) -> Result<Option<T>, FormatError> {
    (input.try_get_u8()? != 0).then(|| get(input)).transpose()
}

pub(crate) fn get_text(input: &mut &[u8]) -> Result<String, FormatError> {
    String::from_utf8(get_bytes(input)?.into()).or(Err(FormatError::Damaged("a name isn't UTF-8")))
}
