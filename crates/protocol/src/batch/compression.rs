//! Compresses records, and decompresses them up to a size limit (36 KB of zstd can expand to 1 GB).

mod decompressor;

use std::{
    io::{self, BufRead as _, Read, Write as _},
    ops::Range,
};

use bytes::Bytes;
use flate2::bufread::GzDecoder;
use lz4_flex::frame::{BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use tidelog_types::Compression;

pub use self::decompressor::{Decompressor, FastPathMiss};

/// The magic bytes of snappy-java's (xerial) framing. Two version numbers follow them.
const XERIAL_MAGIC: [u8; 8] = [0x82, b'S', b'N', b'A', b'P', b'P', b'Y', 0];
const XERIAL_HEADER_LEN: usize = 16;
/// The largest window, as a power of two, that zstd's own tools use by default.
const ZSTD_WINDOW_LOG_MAX: u32 = 27;
/// The memory for the decoder of a batch that is too large to decompress at once.
const STREAM_MEMORY_MAX: usize = 64 << 20;
/// The initial size of the decompression output buffer.
const FIRST_OUTPUT_BYTES: usize = 4096;

/// The gzip magic bytes, followed by the only compression method, deflate.
const GZIP_START: [u8; 3] = [0x1f, 0x8b, 8];
/// The LZ4 frame flag that says each block can be decompressed independently.
const LZ4_INDEPENDENT_BIT: u8 = 0b10_0000;
const LZ4_BLOCK_CHECKSUM_BIT: u8 = 0b1_0000;
const LZ4_CONTENT_SIZE_BIT: u8 = 0b1000;
const LZ4_CONTENT_CHECKSUM_BIT: u8 = 0b100;
/// The bit of an LZ4 block's length that says the block is stored as it is.
const LZ4_UNCOMPRESSED_BIT: u32 = 1 << 31;

/// The reason why Kafka clients would reject the framing of compressed records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// The data is in another codec, uncompressed, or in a variant that Kafka clients don't
    /// support.
    #[error("the compressed records lack the {codec:?} header that Kafka clients expect")]
    Unknown {
        /// The codec in the batch header.
        codec: Compression,
    },
    /// The LZ4 frame is valid but has dependent blocks, which Kafka clients don't support.
    #[error("the lz4 frame has dependent blocks, which Kafka clients can't read")]
    DependentBlocks,
    /// The LZ4 frame ends before its end mark, which the decoder wouldn't notice.
    #[error("the lz4 frame has no end mark")]
    NoEndMark,
}

/// An error from decompressing records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecompressError {
    /// The decompressed records would exceed the size limit.
    #[error("the decompressed records exceed {bytes_max} bytes")]
    TooLarge {
        /// The limit in bytes.
        bytes_max: usize,
    },
    /// The data is not valid for its compression codec.
    #[error("the records are not valid {codec:?}")]
    Malformed {
        /// The codec in the batch header.
        codec: Compression,
    },
}

/// Validates the first bytes of a batch's compressed records, and the end of an LZ4 frame.
///
/// # Errors
/// If Kafka's clients and broker would reject records that start with these bytes.
pub fn check_start(codec: Compression, input: &[u8]) -> Result<(), StartError> {
    let is_known = match (codec, input) {
        // Raw snappy has no magic bytes: it starts with an arbitrary length.
        (Compression::None | Compression::Snappy, _) => true,
        (Compression::Gzip, _) => input.starts_with(&GZIP_START),
        (Compression::Zstd, [0x28, 0xb5, 0x2f, 0xfd, ..]) => true,
        (Compression::Zstd, [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..]) => true, // a skippable frame
        (Compression::Lz4, [0x04, 0x22, 0x4d, 0x18, flags, blocks, _, ..]) => {
            if flags & LZ4_INDEPENDENT_BIT == 0 {
                return Err(StartError::DependentBlocks);
            }
            // Version 1, no dictionary; blocks of 64 KiB to 4 MiB.
            flags & 0b1100_0011 == 0b0100_0000 && matches!(blocks, 0x40 | 0x50 | 0x60 | 0x70)
        }
        (Compression::Zstd | Compression::Lz4, _) => false,
    };
    match is_known {
        false => Err(StartError::Unknown { codec }),
        true if codec == Compression::Lz4 => lz4_end_mark(input).ok_or(StartError::NoEndMark),
        true => Ok(()),
    }
}

/// Skips the blocks of an LZ4 frame. Returns `None` if no end mark follows them.
fn lz4_end_mark(frame: &[u8]) -> Option<()> {
    let bytes_if = |flag: u8, bytes: usize| if frame[4] & flag == 0 { 0 } else { bytes };
    let content_size_bytes = bytes_if(LZ4_CONTENT_SIZE_BIT, 8);
    let block_checksum_bytes = bytes_if(LZ4_BLOCK_CHECKSUM_BIT, 4);
    let mut rest = frame.get(7 + content_size_bytes..)?;
    loop {
        let (length, block) = rest.split_first_chunk()?;
        match (u32::from_le_bytes(*length) & !LZ4_UNCOMPRESSED_BIT) as usize {
            0 => return Some(()),
            length => rest = block.get(length + block_checksum_bytes..)?,
        }
    }
}

/// Decompresses what follows a batch's header. Never allocates for more than `bytes_max` of output.
///
/// # Errors
/// When the output would exceed `bytes_max`, or the input is not the codec's.
pub fn decompress(
    codec: Compression,
    input: &Bytes,
    bytes_max: usize,
) -> Result<Bytes, DecompressError> {
    let malformed = DecompressError::Malformed { codec };
    match codec {
        Compression::None if input.len() > bytes_max => {
            Err(DecompressError::TooLarge { bytes_max })
        }
        Compression::None => Ok(input.clone()),
        Compression::Gzip => read_all(GzipMembers(GzDecoder::new(input)), bytes_max, malformed),
        Compression::Snappy => snappy(input, bytes_max),
        Compression::Lz4 => read_all(Lz4Frame::new(input), bytes_max, malformed),
        Compression::Zstd => {
            let mut decoder =
                zstd::stream::read::Decoder::with_buffer(&input[..]).map_err(|_| malformed)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(|_| malformed)?;
            read_all(decoder, bytes_max, malformed)
        }
    }
}

/// Returns a reader of the decompressed records, which needs little memory for any size.
///
/// # Errors
/// If the decoder would need more than [`STREAM_MEMORY_MAX`], or the input is not the codec's.
pub(crate) fn decompressing(
    codec: Compression,
    input: &[u8],
) -> Result<Box<dyn Read + '_>, DecompressError> {
    Ok(match codec {
        Compression::None => Box::new(input),
        Compression::Gzip => Box::new(GzipMembers(GzDecoder::new(input))),
        // Raw snappy can't be read in parts. It expands at most 22 times.
        Compression::Snappy => {
            Box::new(io::Cursor::new(snappy(input, STREAM_MEMORY_MAX.max(8 * input.len()))?))
        }
        Compression::Lz4 => Box::new(Lz4Frame::new(input)),
        Compression::Zstd => {
            let too_large = |_| DecompressError::TooLarge { bytes_max: STREAM_MEMORY_MAX };
            let mut decoder = zstd::stream::read::Decoder::with_buffer(input).map_err(too_large)?;
            decoder.window_log_max(STREAM_MEMORY_MAX.ilog2()).map_err(too_large)?;
            // The first read checks the frame's window.
            let mut reader = io::BufReader::new(decoder);
            reader.fill_buf().map_err(too_large)?;
            Box::new(reader)
        }
    })
}

/// Compresses records as producers do, snappy without snappy-java's framing.
#[must_use]
pub fn compress(codec: Compression, records: &[u8]) -> Vec<u8> {
    compress_with_level(codec, None, records)
}

/// Compresses records at the given compression level, if the codec has levels.
///
/// # Panics
/// If a gzip level is outside 0 to 9.
#[must_use]
pub fn compress_with_level(codec: Compression, level: Option<i32>, records: &[u8]) -> Vec<u8> {
    let into_memory = "compressing into memory cannot fail";
    match codec {
        Compression::None => records.to_vec(),
        Compression::Gzip => {
            let level = level
                .map(|level| u32::try_from(level).expect("the gzip level must not be negative"));
            // Level 1 of zlib-rs has no Huffman tables of its own, and compresses far worse than
            // Kafka's. A batch that Kafka stores could then exceed `max.message.bytes`.
            let level = level.map(|level| if level == 1 { 2 } else { level });
            let level = level.map_or_else(flate2::Compression::default, flate2::Compression::new);
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), level);
            encoder.write_all(records).expect(into_memory);
            encoder.finish().expect(into_memory)
        }
        Compression::Snappy => snap::raw::Encoder::new().compress_vec(records).expect(into_memory),
        Compression::Lz4 => {
            // Use 64 KiB blocks like Kafka's clients: a consumer allocates a buffer of the block
            // size.
            let blocks = FrameInfo::new().block_size(BlockSize::Max64KB);
            let mut encoder = FrameEncoder::with_frame_info(blocks, Vec::new());
            encoder.write_all(records).expect(into_memory);
            encoder.finish().expect(into_memory)
        }
        Compression::Zstd => {
            let level = level.unwrap_or(zstd::DEFAULT_COMPRESSION_LEVEL);
            // One-shot compression sizes zstd's tables and window for the actual input, not for the
            // level's maximum. Consumers must allocate that window.
            zstd::bulk::compress(records, level).expect(into_memory)
        }
    }
}

/// Reads consecutive gzip members. Like Java, it ignores other bytes after a member.
struct GzipMembers<'a>(GzDecoder<&'a [u8]>);

impl Read for GzipMembers<'_> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.0.read(output)?;
            let rest = *self.0.get_ref();
            if count > 0 || !rest.starts_with(&GZIP_START) {
                return Ok(count);
            }
            self.0 = GzDecoder::new(rest);
        }
    }
}

/// Reads one LZ4 frame. Like Java, it ignores the content's checksum and any further frame.
struct Lz4Frame<'a>(Option<FrameDecoder<&'a [u8]>>);

impl Lz4Frame<'_> {
    fn new(input: &[u8]) -> Lz4Frame<'_> {
        Lz4Frame(Some(FrameDecoder::new(input)))
    }
}

impl Read for Lz4Frame<'_> {
    fn read(&mut self, output: &mut [u8]) -> io::Result<usize> {
        let Some(decoder) = &mut self.0 else { return Ok(0) };
        let count = decoder.read(output).or_else(|error| match error.downcast() {
            Ok(lz4_flex::frame::Error::ContentChecksumError) => Ok(0),
            Ok(other) => Err(io::Error::from(other)),
            Err(other) => Err(other),
        })?;
        if count == 0 {
            self.0 = None;
        }
        Ok(count)
    }
}

fn read_all(
    mut decoder: impl Read,
    bytes_max: usize,
    malformed: DecompressError,
) -> Result<Bytes, DecompressError> {
    let (mut output, mut filled) = (Vec::new(), 0);
    while filled < bytes_max {
        if filled == output.len() {
            let more = filled.max(FIRST_OUTPUT_BYTES).min(bytes_max - filled);
            output.reserve_exact(more);
            append_zeros(&mut output, more);
        }
        let count = decoder.read(&mut output[filled..]).map_err(|_| malformed)?;
        if count == 0 {
            output.truncate(filled);
            return Ok(Bytes::from(output));
        }
        filled += count;
    }
    match decoder.read(&mut [0]) {
        Ok(0) => Ok(Bytes::from(output)),
        Ok(_) => Err(DecompressError::TooLarge { bytes_max }),
        Err(_) => Err(malformed),
    }
}

fn snappy(input: &[u8], bytes_max: usize) -> Result<Bytes, DecompressError> {
    let mut output = Vec::new();
    for_each_snappy_block(input, bytes_max, |block, range| {
        append_zeros(&mut output, range.len());
        snap::raw::Decoder::new().decompress(block, &mut output[range])
    })?;
    Ok(Bytes::from(output))
}

/// In a debug build, `Vec::resize` would take several times as long as the decompression.
fn append_zeros(output: &mut Vec<u8>, count: usize) {
    static ZEROS: [u8; 4096] = [0; 4096];
    output.reserve(count);
    for appended in (0..count).step_by(ZEROS.len()) {
        output.extend_from_slice(&ZEROS[..ZEROS.len().min(count - appended)]);
    }
}

/// Calls `decode` with each block of raw snappy or of snappy-java's (xerial) framing, and with the
/// block's range in the output. Returns the size of the output.
fn for_each_snappy_block(
    input: &[u8],
    bytes_max: usize,
    mut decode: impl FnMut(&[u8], Range<usize>) -> Result<usize, snap::Error>,
) -> Result<usize, DecompressError> {
    let malformed = DecompressError::Malformed { codec: Compression::Snappy };
    let mut decode_at = |block: &[u8], start: usize| {
        let length = snap::raw::decompress_len(block).map_err(|_| malformed)?;
        if length > bytes_max - start {
            return Err(DecompressError::TooLarge { bytes_max });
        }
        let written = decode(block, start..start + length).map_err(|_| malformed)?;
        assert_eq!(written, length, "snappy's output differs from the length in its header");
        Ok(start + length)
    };
    if !input.starts_with(&XERIAL_MAGIC) {
        return decode_at(input, 0);
    }
    let (mut blocks, mut filled) = (input, 0);
    // Like Java, this reads concatenated streams, and ignores an incomplete length at the end.
    while let Some((length, rest)) = blocks.split_first_chunk() {
        if blocks.starts_with(&XERIAL_MAGIC) {
            blocks = blocks.get(XERIAL_HEADER_LEN..).ok_or(malformed)?;
            continue;
        }
        let length = usize::try_from(i32::from_be_bytes(*length)).map_err(|_| malformed)?;
        let (block, rest) = rest.split_at_checked(length).ok_or(malformed)?;
        (blocks, filled) = (rest, decode_at(block, filled)?);
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CODECS: [Compression; 5] = [
        Compression::None,
        Compression::Gzip,
        Compression::Snappy,
        Compression::Lz4,
        Compression::Zstd,
    ];

    pub(crate) fn xerial(pieces: &[&[u8]]) -> Bytes {
        let mut framed = [&XERIAL_MAGIC[..], &[0, 0, 0, 1, 0, 0, 0, 1]].concat();
        for piece in pieces {
            let block = compress(Compression::Snappy, piece);
            framed.extend((block.len() as i32).to_be_bytes());
            framed.extend(block);
        }
        framed.into()
    }

    /// Without the content size in the frame, the highest levels would need a 128 MiB window for
    /// every batch, in the broker and in consumers.
    #[test]
    fn zstd_takes_the_memory_that_the_records_need_at_any_level() {
        for level in [1, 3, 19, 22] {
            let packed = compress_with_level(Compression::Zstd, Some(level), b"records");
            let size = zstd::zstd_safe::get_frame_content_size(&packed).expect("a frame");
            assert_eq!(size, Some(7), "level {level}: who knows the size knows the window");
        }
    }

    #[test]
    fn the_fastest_gzip_level_compresses_as_well_as_zlibs() {
        let packed = compress_with_level(Compression::Gzip, Some(1), &vec![0; 1 << 20]);
        assert!(packed.len() < 5000, "{} bytes", packed.len());
    }

    /// The expected results are how Apache Kafka 4.3.1 responded to batches with these first bytes.
    #[test]
    fn records_with_a_codec_header_that_kafka_rejects_are_rejected() {
        let (lz4, zstd) = ([0x04, 0x22, 0x4d, 0x18], [0x28, 0xb5, 0x2f, 0xfd]);
        let frame = |flags, blocks| [&lz4[..], &[flags, blocks, 0x82, 0, 0, 0, 0]].concat();
        let unknown = |codec| Err(StartError::Unknown { codec });
        for codec in CODECS {
            assert_eq!(check_start(codec, &compress(codec, b"records")), Ok(()), "{codec:?}");
        }
        for (codec, start, expected) in [
            (Compression::Snappy, b"\x82SNAPPY\0".to_vec(), Ok(())),
            (Compression::Gzip, b"junk".to_vec(), unknown(Compression::Gzip)),
            (Compression::Zstd, [0x50, 0x2a, 0x4d, 0x18].to_vec(), Ok(())),
            (Compression::Zstd, zstd[..3].to_vec(), unknown(Compression::Zstd)),
            (Compression::Lz4, frame(0x60, 0x40), Ok(())),
            (Compression::Lz4, [frame(0x7c, 0x70), vec![0; 8]].concat(), Ok(())), // with a size
            (Compression::Lz4, frame(0x60, 0x40)[..10].to_vec(), Err(StartError::NoEndMark)),
            (Compression::Lz4, frame(0x40, 0x70), Err(StartError::DependentBlocks)), // lz4js
            (Compression::Lz4, frame(0x61, 0x40), unknown(Compression::Lz4)),
            (Compression::Lz4, frame(0xa0, 0x40), unknown(Compression::Lz4)),
            (Compression::Lz4, frame(0x60, 0x30), unknown(Compression::Lz4)),
            (Compression::Lz4, frame(0x60, 0x41), unknown(Compression::Lz4)),
            (Compression::Lz4, frame(0x60, 0x40)[..6].to_vec(), unknown(Compression::Lz4)),
            (Compression::Lz4, frame(0x60, 0x40)[1..].to_vec(), unknown(Compression::Lz4)),
        ] {
            assert_eq!(check_start(codec, &start), expected, "{codec:?} {start:02x?}");
        }
    }

    #[test]
    fn the_framing_of_snappy_java_is_read() {
        let framed = xerial(&[b"one ", b"", b"two"]);
        assert_eq!(decompress(Compression::Snappy, &framed, 7).as_deref(), Ok(&b"one two"[..]));
        let too_large = Err(DecompressError::TooLarge { bytes_max: 6 });
        assert_eq!(decompress(Compression::Snappy, &framed, 6), too_large);
        for cut in 0..framed.len() - 1 {
            let whole_blocks = [16, 16 + 4 + 6, 16 + 4 + 6 + 4 + 1]
                .iter()
                .any(|end| (*end..end + 4).contains(&cut));
            let read = decompress(Compression::Snappy, &framed.slice(..cut), 100);
            assert_eq!(read.is_ok(), whole_blocks, "{cut}: {read:?}");
        }
    }

    #[test]
    fn six_bytes_of_snappy_do_not_become_4_gb() {
        let bomb = Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0x0f, 0]);
        let bytes_max = 1 << 20;
        let rejected = decompress(Compression::Snappy, &bomb, bytes_max);
        assert_eq!(rejected, Err(DecompressError::TooLarge { bytes_max }));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn compressed_records_round_trip_up_to_the_limit(
            unit: Vec<u8>,
            repeats in 1_usize..400,
        ) {
            let records = unit.repeat(repeats);
            for codec in CODECS {
                let packed = Bytes::from(compress(codec, &records));
                let decompressed = decompress(codec, &packed, records.len());
                prop_assert_eq!(decompressed.as_deref(), Ok(&records[..]));
                if let Some(bytes_max) = records.len().checked_sub(1) {
                    let rejected = decompress(codec, &packed, bytes_max);
                    prop_assert_eq!(rejected, Err(DecompressError::TooLarge { bytes_max }));
                }
            }
        }

        #[test]
        fn no_bytes_panic(noise: Vec<u8>, cut: usize, position: usize) {
            for codec in CODECS {
                let _ = decompress(codec, &Bytes::from(noise.clone()), 1 << 16);
                let mut packed = compress(codec, &noise.repeat(3));
                if !packed.is_empty() {
                    let position = position % packed.len();
                    packed[position] ^= 0x55;
                    packed.truncate(packed.len() - cut % packed.len());
                }
                let _ = decompress(codec, &packed.into(), 1 << 16);
            }
        }
    }
}
