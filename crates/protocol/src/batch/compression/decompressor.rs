//! Decompresses the framings that clients usually write, into a buffer that is reused.
//!
//! It accepts nothing that [`decompress`](super::decompress) rejects, and leaves the verdict on all
//! other input to that function.

use std::io::Read as _;

use flate2::bufread::GzDecoder;
use lz4_flex::block::{DecompressError as Lz4Error, decompress_into};
use tidelog_types::Compression;
use twox_hash::XxHash32;
use zstd::zstd_safe::{
    DCtx, DParameter, InBuffer, OutBuffer, ResetDirective, get_frame_content_size,
    zstd_sys::ZSTD_ErrorCode,
};

use super::{
    DecompressError, FIRST_OUTPUT_BYTES, GzipMembers, LZ4_BLOCK_CHECKSUM_BIT,
    LZ4_CONTENT_CHECKSUM_BIT, LZ4_CONTENT_SIZE_BIT, LZ4_UNCOMPRESSED_BIT, check_start,
    for_each_snappy_block,
};

/// The largest window, as a power of two, that the zstd context keeps between batches.
const ZSTD_WINDOW_LOG_MAX: u32 = 23;
/// The zstd frame flag that says the window is the whole content.
const ZSTD_SINGLE_SEGMENT_BIT: u8 = 0b10_0000;
const ZSTD_HEADER_BYTES_MAX: usize = 18;
/// What zstd returns if the output doesn't fit.
const ZSTD_OUTPUT_FULL: usize =
    (ZSTD_ErrorCode::ZSTD_error_dstSize_tooSmall as usize).wrapping_neg();

/// The buffer and the decoder state of one thread. It allocates them at their first use.
#[derive(Default)]
pub struct Decompressor {
    buffer: Vec<u8>,
    zstd: Option<DCtx<'static>>,
}

/// Why the fast path has no result. Neither reason is a verdict on the batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FastPathMiss {
    /// The records don't fit into the buffer, or their framing says so.
    TooLarge,
    /// The batch is invalid, needs a correction, or has a rare framing.
    Unusual,
}

use FastPathMiss::{TooLarge, Unusual};

impl Decompressor {
    /// Returns the decompressed records.
    ///
    /// # Errors
    /// If they exceed `bytes_max`, or only the general decoder can judge the input.
    pub fn decompress(
        &mut self,
        codec: Compression,
        input: &[u8],
        bytes_max: usize,
    ) -> Result<&[u8], FastPathMiss> {
        check_start(codec, input).map_err(|_| Unusual)?;
        if self.buffer.len() < bytes_max {
            self.buffer = vec![0; bytes_max];
        }
        let output = &mut self.buffer[..bytes_max];
        let filled = match codec {
            Compression::None => Err(Unusual),
            Compression::Gzip => gzip(input, output),
            Compression::Snappy => snappy(input, output),
            Compression::Lz4 => lz4(input, output),
            Compression::Zstd => zstd(self.zstd.get_or_insert_with(zstd_context), input, output),
        }?;
        Ok(&output[..filled])
    }
}

fn gzip(input: &[u8], output: &mut [u8]) -> Result<usize, FastPathMiss> {
    // A member ends with its decompressed size.
    if input.last_chunk().is_some_and(|size| u32::from_le_bytes(*size) as usize > output.len()) {
        return Err(TooLarge);
    }
    let (mut decoder, mut filled) = (GzipMembers(GzDecoder::new(input)), 0);
    while filled < output.len() {
        match decoder.read(&mut output[filled..]).map_err(|_| Unusual)? {
            0 => return Ok(filled),
            count => filled += count,
        }
    }
    Err(TooLarge)
}

fn snappy(input: &[u8], output: &mut [u8]) -> Result<usize, FastPathMiss> {
    let decoded = for_each_snappy_block(input, output.len(), |block, range| {
        snap::raw::Decoder::new().decompress(block, &mut output[range])
    });
    decoded.map_err(|error| match error {
        DecompressError::TooLarge { .. } => TooLarge,
        DecompressError::Malformed { .. } => Unusual,
    })
}

/// Decodes a frame that has passed [`check_start`]. lz4_flex's frame decoder would allocate and
/// zero a whole block of up to 4 MiB for each batch.
fn lz4(frame: &[u8], output: &mut [u8]) -> Result<usize, FastPathMiss> {
    let has_flag = |flag: u8| frame[4] & flag != 0;
    let block_bytes_max = 1_usize << (8 + 2 * (frame[5] >> 4));
    let descriptor_bytes = if has_flag(LZ4_CONTENT_SIZE_BIT) { 10 } else { 2 };
    let (descriptor, rest) = frame[4..].split_at_checked(descriptor_bytes).ok_or(Unusual)?;
    let (checksum, mut rest) = rest.split_first().ok_or(Unusual)?;
    let is_header_intact = *checksum == (XxHash32::oneshot(0, descriptor) >> 8) as u8;
    if !is_header_intact || has_flag(LZ4_BLOCK_CHECKSUM_BIT) {
        return Err(Unusual);
    }
    let mut filled = 0;
    while let Some((header, after)) = rest.split_first_chunk()
        && let header @ 1.. = u32::from_le_bytes(*header)
    {
        let length = (header & !LZ4_UNCOMPRESSED_BIT) as usize;
        let (block, after) = after.split_at_checked(length).ok_or(Unusual)?;
        let count = lz4_block(block, header & LZ4_UNCOMPRESSED_BIT == 0, &mut output[filled..])?;
        if count == 0 || count.max(length) > block_bytes_max {
            return Err(Unusual);
        }
        (filled, rest) = (filled + count, after);
    }
    let trailer_bytes = if has_flag(LZ4_CONTENT_CHECKSUM_BIT) { 8 } else { 4 };
    let content_size = descriptor[2..].first_chunk().map(|size| u64::from_le_bytes(*size));
    let is_size_right = content_size.is_none_or(|size| size == filled as u64);
    if rest.len() == trailer_bytes && is_size_right { Ok(filled) } else { Err(Unusual) }
}

fn lz4_block(block: &[u8], is_compressed: bool, output: &mut [u8]) -> Result<usize, FastPathMiss> {
    if !is_compressed {
        output.get_mut(..block.len()).ok_or(TooLarge)?.copy_from_slice(block);
        return Ok(block.len());
    }
    decompress_into(block, output).map_err(|error| match error {
        Lz4Error::OutputTooSmall { .. } => TooLarge,
        _ => Unusual,
    })
}

fn zstd_context() -> DCtx<'static> {
    let mut context = DCtx::create();
    let window = DParameter::WindowLogMax(ZSTD_WINDOW_LOG_MAX);
    context.set_parameter(window).expect("zstd must accept the window size");
    context
}

/// Decodes one frame as a stream, as Java's consumers do. zstd's one-pass decoder accepts blocks
/// and distances that they reject.
fn zstd(reused: &mut DCtx<'_>, frame: &[u8], output: &mut [u8]) -> Result<usize, FastPathMiss> {
    let window_bytes = match frame {
        [0x28, _, _, _, flags, ..] if flags & ZSTD_SINGLE_SEGMENT_BIT != 0 => u64::MAX,
        [0x28, _, _, _, _, window, ..] => 1 << (10 + (window >> 3)),
        _ => return Err(Unusual),
    };
    let content_bytes = get_frame_content_size(frame).map_err(|_| Unusual)?;
    if content_bytes > Some(output.len() as u64) {
        return Err(TooLarge);
    }
    // A reused context may remember more than the window, which a consumer's doesn't.
    let may_exceed_window = content_bytes.unwrap_or(output.len() as u64) > window_bytes;
    let context = if may_exceed_window { &mut zstd_context() } else { reused };
    context.reset(ResetDirective::SessionOnly).map_err(|_| Unusual)?;
    // Otherwise the output can serve as the window, which saves a copy.
    context.set_parameter(DParameter::StableOutBuffer(!may_exceed_window)).map_err(|_| Unusual)?;
    // zstd decodes in one pass if its first call gets a whole frame that states its size. The
    // general decoder lets that happen only to small frames.
    let is_large = content_bytes > Some(FIRST_OUTPUT_BYTES as u64);
    let first_end = if is_large { ZSTD_HEADER_BYTES_MAX.min(frame.len() - 1) } else { frame.len() };
    let (mut input, mut output) = (InBuffer::around(frame), OutBuffer::around(output));
    for end in [first_end, frame.len()] {
        input.src = &frame[..end];
        match context.decompress_stream(&mut output, &mut input) {
            Ok(0) => {
                let is_exact = input.pos() == frame.len()
                    && content_bytes.is_none_or(|bytes| bytes == output.pos() as u64);
                return if is_exact { Ok(output.pos()) } else { Err(Unusual) };
            }
            Ok(_) => {}
            Err(ZSTD_OUTPUT_FULL) => return Err(TooLarge),
            Err(_) => return Err(Unusual),
        }
    }
    Err(if output.pos() == output.capacity() { TooLarge } else { Unusual })
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use bytes::Bytes;
    use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};

    use super::{
        super::{compress, decompress, tests::xerial},
        *,
    };

    const BYTES_MAX: usize = 1 << 20;

    fn text(bytes: usize) -> Vec<u8> {
        (0_u64..).flat_map(|number| (number * number % 23).to_le_bytes()).take(bytes).collect()
    }

    fn lz4_frame(info: FrameInfo, records: &[u8]) -> Vec<u8> {
        let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
        encoder.write_all(records).unwrap();
        encoder.finish().unwrap()
    }

    fn clients_framings(records: &[u8]) -> Vec<(Compression, Vec<u8>)> {
        use Compression::{Gzip, Lz4, Snappy, Zstd};
        let sized = FrameInfo::new().content_size(Some(records.len() as u64));
        let mut framings = vec![
            (Snappy, xerial(&records.chunks(4000).collect::<Vec<_>>()).to_vec()),
            (Lz4, lz4_frame(sized.content_checksum(true), records)),
            (Zstd, ::zstd::stream::encode_all(records, 3).unwrap()),
        ];
        framings.extend([Gzip, Snappy, Lz4, Zstd].map(|codec| (codec, compress(codec, records))));
        framings
    }

    #[test]
    fn the_framings_of_clients_take_the_fast_path_up_to_the_limit() {
        let mut decompressor = Decompressor::default();
        for records in [7, 4096, 200_000].map(text) {
            for (codec, input) in clients_framings(&records) {
                let missed = decompressor.decompress(codec, &input, records.len() - 1);
                assert_eq!(missed, Err(TooLarge), "{codec:?}");
                assert_eq!(decompressor.decompress(codec, &input, BYTES_MAX), Ok(&records[..]));
            }
        }
    }

    #[test]
    fn damaged_input_is_accepted_only_with_the_result_of_the_general_decoder() {
        let (mut decompressor, mut accepted) = (Decompressor::default(), 0);
        for (codec, valid) in clients_framings(&text(5000)) {
            let flipped = (0..8 * valid.len()).map(|bit| {
                let mut input = valid.clone();
                input[bit / 8] ^= 1 << (bit % 8);
                input
            });
            let resized = (0..=2 * valid.len()).map(|len| valid.repeat(2)[..len].to_vec());
            for input in flipped.chain(resized).map(Bytes::from) {
                if let Ok(records) = decompressor.decompress(codec, &input, BYTES_MAX) {
                    let general = decompress(codec, &input, BYTES_MAX);
                    assert_eq!(general.as_deref(), Ok(records), "{codec:?} {input:02x}");
                    accepted += 1;
                }
            }
        }
        assert!(accepted > 1000, "only {accepted} were accepted");
    }

    #[test]
    fn a_block_that_exceeds_its_frames_limit_is_not_accepted() {
        let records = text(200_000);
        let mut lz4 = lz4_frame(FrameInfo::new().block_size(BlockSize::Max4MB), &records);
        lz4[..7].copy_from_slice(&compress(Compression::Lz4, b"blocks of 64 KiB")[..7]);
        let (size, raw_block) = (200_000_u32.to_le_bytes(), (200_000_u32 << 3 | 1).to_le_bytes());
        let zstd = [&[0x28, 0xb5, 0x2f, 0xfd, 0xa0][..], &size, &raw_block[..3], &records].concat();
        for (codec, input) in [(Compression::Lz4, lz4), (Compression::Zstd, zstd)] {
            assert_eq!(Decompressor::default().decompress(codec, &input, BYTES_MAX), Err(Unusual));
            let malformed = Err(DecompressError::Malformed { codec });
            assert_eq!(decompress(codec, &input.into(), BYTES_MAX), malformed);
        }
    }
}
