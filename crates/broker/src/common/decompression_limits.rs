//! Limits on the decompressed size of a record batch.

/// How much larger than the topic's largest batch one may become while its records are open.
pub(crate) const OPENED_FACTOR: usize = 16;
/// Bytes that no compressed batch may exceed then.
pub(crate) const OPENED_BYTES_MAX: usize = 64 << 20;

/// What a compressed batch may become. Producers count a batch's size before they compress it, so
/// that honest ones stay far below.
pub(crate) fn opened_bytes_max(message_bytes_max: u32) -> usize {
    OPENED_BYTES_MAX.min((message_bytes_max as usize).saturating_mul(OPENED_FACTOR))
}
