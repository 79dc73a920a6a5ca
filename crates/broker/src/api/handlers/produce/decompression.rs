//! Decides which produced batches the recompressor validates or recompresses, and limits its work
//! for one request.

use tidelog_protocol::{
    batch_validation::{BatchError, BatchRules, needs_timestamp_scan},
    recompression::{StoredCodec, validate_large_batch, validate_records},
};
use tidelog_types::{Compression, Entry};

use crate::{
    common::decompression_limits::{
        DECOMPRESSED_BYTES_MAX, DECOMPRESSION_FACTOR, decompressed_size_limit,
    },
    partition::replica_manager::Topic,
};

/// A larger batch is validated as a stream, if nothing else needs its records.
const IN_MEMORY_BYTES_MAX: usize = 8 << 20;
/// The decompressed bytes that are validated for even the smallest request.
const VALIDATED_BYTES_MIN: usize = 1 << 30;

/// The rules for validating a batch's decompressed records, and the codec to recompress them with,
/// if any.
#[derive(Clone, Copy)]
pub(super) struct Decompression {
    stored: Option<StoredCodec>,
    rules: BatchRules,
    decompressed_bytes_max: usize,
}

/// The bytes that may still be decompressed for one request.
pub(super) struct DecompressionBudget {
    /// For the batches that can't be stored without it, because of the topic's codec or its keys.
    required: usize,
    /// For the other batches. It is larger, because they need not fit into memory.
    optional: usize,
}

impl DecompressionBudget {
    /// Returns a budget that is large enough for realistic compression ratios.
    pub(super) fn for_frame(frame_bytes: usize) -> DecompressionBudget {
        let expanded = frame_bytes.saturating_mul(DECOMPRESSION_FACTOR);
        // Recompressed batches stay in memory until they are appended.
        let required = expanded.clamp(DECOMPRESSED_BYTES_MAX, 2 * DECOMPRESSED_BYTES_MAX);
        let optional = expanded.saturating_add(VALIDATED_BYTES_MIN);
        DecompressionBudget { required: required.max(frame_bytes), optional }
    }
}

impl Decompression {
    /// Returns how a batch must be decompressed, or `None` if it is ready to append.
    pub(super) fn of(
        entry: &Entry,
        topic: &Topic,
        rules: BatchRules,
        validates_compressed: bool,
    ) -> Option<Decompression> {
        let header = entry.batch_header();
        let sent = header.compression();
        let codec = topic.settings.codec().filter(|codec| sent != Some(*codec));
        let needs_validation = sent != Some(Compression::None)
            && (validates_compressed || rules.needs_keys || needs_timestamp_scan(&header, &rules));
        if codec.is_none() && !needs_validation {
            return None;
        }
        let level = topic.settings.compression_level();
        let stored = codec.map(|codec| StoredCodec { codec, level });
        let decompressed_bytes_max = decompressed_size_limit(topic.settings.max_message_bytes);
        Some(Decompression { stored, rules, decompressed_bytes_max })
    }

    pub(super) fn recompresses(&self) -> bool {
        self.stored.is_some()
    }

    /// Validates a batch's records and recompresses it if needed.
    pub(super) fn apply(
        &self,
        entry: &mut Entry,
        budget: &mut DecompressionBudget,
    ) -> Result<(), BatchError> {
        let is_required = self.recompresses() || self.rules.needs_keys;
        let left = if is_required { &mut budget.required } else { &mut budget.optional };
        let in_memory_max = if is_required { usize::MAX } else { IN_MEMORY_BYTES_MAX };
        let bytes_max = self.decompressed_bytes_max.min(in_memory_max).min(*left);
        match validate_records(entry, self.stored, &self.rules, bytes_max) {
            Err(BatchError::DecompressedTooLarge { .. }) if !is_required => {
                *left -= bytes_max;
                validate_large_batch(entry, &self.rules, left)
            }
            outcome => outcome.map(|used| *left -= used),
        }
    }
}
