//! The rules that decide who owns a prefix, and which of its objects the sweep deletes.

use bytes::{Buf, BufMut, Bytes};
use tidelog_types::{
    Uuid,
    remote_log::{ObjectId, SweepEpoch},
};

use crate::{
    FormatError,
    encoding::{open, seal},
};

const CLAIM_MAGIC: &[u8; 4] = b"TLcl";

/// Encodes the claim with which the cluster that knows `token` owns a prefix in `epoch`.
#[must_use]
pub fn encode_claim(epoch: SweepEpoch, token: Uuid) -> Bytes {
    seal(CLAIM_MAGIC, ObjectId { epoch, random: 0 }, |out| out.put_slice(&token.0))
}

/// Returns the token in the claim of `epoch`.
///
/// # Errors
/// If the claim is damaged, or from a later release.
pub fn decode_claim(epoch: SweepEpoch, bytes: &[u8]) -> Result<Uuid, FormatError> {
    open(CLAIM_MAGIC, ObjectId { epoch, random: 0 }, bytes, |input| {
        Ok(Uuid(input.try_get_u128()?.to_be_bytes()))
    })
}
