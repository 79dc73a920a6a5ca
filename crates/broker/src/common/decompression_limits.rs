//! Limits on the decompressed size of a record batch.

/// The maximum decompressed size of a batch, as a multiple of the topic's maximum batch size.
pub(crate) const DECOMPRESSION_FACTOR: usize = 16;
/// The absolute limit on a batch's decompressed size.
pub(crate) const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;

/// Returns the limit on a batch's decompressed size. Producers size their batches before
/// compressing them, so legitimate ones stay far below it.
pub(crate) fn decompressed_size_limit(message_bytes_max: u32) -> usize {
    DECOMPRESSED_BYTES_MAX.min((message_bytes_max as usize).saturating_mul(DECOMPRESSION_FACTOR))
}
