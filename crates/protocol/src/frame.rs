//! Splits a byte stream into request frames and enforces size limits.

use bytes::{BufMut, Bytes, buf::Limit};

use crate::{api_versions::ApiKey, wrong_protocol_detection::ForeignProtocol};

/// The size of a frame's length prefix, alone and together with the API key and version.
const LENGTH_LEN: usize = 4;
const START_LEN: usize = 8;
/// The minimum frame size: API key, version and correlation id.
const FRAME_BYTES_MIN: usize = 8;
/// Frames up to this size are allocated at once. Larger frames grow as their bytes arrive, so a
/// large length prefix alone reserves little memory.
const EAGER_BYTES: usize = 64 * 1024;
/// The smallest buffer worth reusing. The allocator is fast enough for smaller frames.
const SPARE_BYTES_MIN: usize = 1024;
/// A reused buffer may exceed its frame's size by at most 1/16, because no memory limit counts the
/// excess.
const SPARE_DIVISOR: usize = 16;

/// An invalid start of a frame. The caller must close the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length is negative, or too small for a request.
    #[error("the request size of {length} bytes is too small for a request header")]
    TooSmall {
        /// The value of the length prefix.
        length: i32,
    },
    /// The length is over the listener's limit.
    #[error("the request size of {length} bytes exceeds the limit of {bytes_max}")]
    TooLarge {
        /// The value of the length prefix.
        length: i32,
        /// The listener's limit in bytes.
        bytes_max: usize,
    },
    /// The length exceeds this API's size limit.
    #[error(
        "the request size of {length} bytes exceeds the limit of {bytes_max} for API {api_key}"
    )]
    TooLargeForApi {
        /// The value of the length prefix.
        length: usize,
        /// The API key in the request.
        api_key: i16,
        /// The API's limit in bytes.
        bytes_max: usize,
    },
    /// The API, or this version of it, is not supported. The frame's body is not read.
    #[error("API {api_key} version {api_version} is not supported")]
    NotServed {
        /// The API key in the request.
        api_key: i16,
        /// The API version in the request.
        api_version: i16,
    },
    /// The connection's first bytes belong to another protocol, such as HTTP or TLS.
    #[error("the client speaks {0}")]
    Foreign(ForeignProtocol),
}

/// A sans-io decoder that turns received bytes into complete frames. It holds no buffer between
/// frames.
#[derive(Debug)]
pub struct FrameDecoder {
    bytes_max: usize,
    /// The received part of the length prefix, API key and version.
    start: [u8; START_LEN],
    start_filled: usize,
    /// Whether this is the connection's first frame.
    is_first: bool,
    expects_bare_tokens: bool,
    /// The partial frame, once its length and API have been validated.
    body: Option<Body>,
}

#[derive(Debug)]
struct Body {
    bytes: Vec<u8>,
    length: usize,
}

/// The buffer of a finished frame, kept for reuse. Most clients send frames of similar size, and
/// large allocations are slow.
#[derive(Debug, Default)]
pub struct SpareFrame(Vec<u8>);

impl SpareFrame {
    /// From this size on, a frame gets a buffer without excess capacity, so that a socket can be
    /// read directly into it.
    pub const BYTES_LIMIT: usize = 32 * 1024;

    /// Returns whether a frame's buffer has a size that is worth reusing.
    #[must_use]
    pub fn is_worth_reusing(frame: &Bytes) -> bool {
        (SPARE_BYTES_MIN..SpareFrame::BYTES_LIMIT).contains(&frame.len())
    }

    /// Keeps a frame's buffer for reuse, unless a slice of it is still referenced.
    pub fn offer(&mut self, frame: Bytes) {
        if let Ok(mut memory) = frame.try_into_mut() {
            memory.clear();
            self.0 = memory.into();
        }
    }

    fn take(&mut self, length: usize) -> Option<Vec<u8>> {
        let fits = (length..=length + length / SPARE_DIVISOR).contains(&self.0.capacity());
        (fits && length < SpareFrame::BYTES_LIMIT).then(|| std::mem::take(&mut self.0))
    }
}

impl FrameDecoder {
    /// Creates a decoder for frames of at most `bytes_max` (`socket.request.max.bytes`).
    #[must_use]
    pub fn new(bytes_max: usize) -> FrameDecoder {
        let start = [0; START_LEN];
        FrameDecoder {
            bytes_max,
            start,
            start_filled: 0,
            is_first: true,
            expects_bare_tokens: false,
            body: None,
        }
    }

    /// Changes the size limit for the following frames.
    pub fn set_bytes_max(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    /// Sets whether the following frames are SASL tokens, which have no request header and may be
    /// empty. Clients send them after SaslHandshake version 0.
    pub fn expect_bare_tokens(&mut self, is_expected: bool) {
        assert!(
            !self.is_mid_frame(),
            "the decoder switched between Kafka requests and raw SASL tokens in the middle of a \
             request"
        );
        self.expects_bare_tokens = is_expected;
    }

    /// Returns whether frames are SASL tokens instead of requests.
    #[must_use]
    pub fn expects_bare_tokens(&self) -> bool {
        self.expects_bare_tokens
    }

    /// Consumes the next frame's bytes from the front of `input` and returns the frame once it is
    /// complete. Returns `None` if more input is needed.
    ///
    /// # Errors
    /// If the frame is invalid. The caller must stop reading and close the connection.
    pub fn decode(&mut self, input: &mut &[u8]) -> Result<Option<Bytes>, FrameError> {
        self.decode_reusing(input, &mut SpareFrame::default())
    }

    /// Like [`FrameDecoder::decode`], but reuses an earlier frame's buffer if its size fits.
    ///
    /// # Errors
    /// If the frame is invalid. The caller must stop reading and close the connection.
    pub fn decode_reusing(
        &mut self,
        input: &mut &[u8],
        spare: &mut SpareFrame,
    ) -> Result<Option<Bytes>, FrameError> {
        if self.body.is_none()
            && !self.begin(input, spare).map_err(|error| self.detect_foreign_protocol(error))?
        {
            return Ok(None);
        }
        self.fill(input);
        Ok(self.take_frame())
    }

    /// Moves the bytes that a partial frame lacks from the front of `input` into the frame. Does
    /// nothing where [`FrameDecoder::body_mut`] returns `None`.
    pub fn fill(&mut self, input: &mut &[u8]) {
        while !input.is_empty() {
            let Some(mut buffer) = self.body_mut() else { break };
            let (taken, rest) = input.split_at(buffer.remaining_mut().min(input.len()));
            buffer.put_slice(taken);
            *input = rest;
        }
    }

    /// Returns a buffer to read the rest of a partial frame into, which avoids a copy. The buffer
    /// ends with the frame or with the memory allocated so far. Returns `None` between frames, and
    /// for a complete frame, which [`FrameDecoder::take_frame`] returns.
    pub fn body_mut(&mut self) -> Option<Limit<&mut Vec<u8>>> {
        let Body { bytes, length } = self.body.as_mut()?;
        if bytes.len() == *length {
            return None;
        }
        if bytes.len() == bytes.capacity() {
            let capacity = bytes.capacity().saturating_mul(2).clamp(EAGER_BYTES, *length);
            bytes.reserve_exact(capacity - bytes.len());
        }
        let free = bytes.capacity().min(*length) - bytes.len();
        assert!(free > 0, "the broker reserved too little memory for a request of {length} bytes");
        Some(bytes.limit(free))
    }

    /// Returns the frame if its last byte has been read into [`FrameDecoder::body_mut`].
    pub fn take_frame(&mut self) -> Option<Bytes> {
        let complete = self.body.take_if(|body| body.bytes.len() == body.length)?;
        self.start_filled = 0;
        self.is_first = false;
        Some(Bytes::from(complete.bytes))
    }

    /// Returns how many bytes the current frame still needs, as far as its length is known.
    #[must_use]
    pub fn missing_bytes(&self) -> usize {
        match &self.body {
            Some(body) => body.length - body.bytes.len(),
            None => self.start_len() - self.start_filled,
        }
    }

    /// Whether part of a frame has arrived.
    #[must_use]
    pub fn is_mid_frame(&self) -> bool {
        self.start_filled > 0
    }

    /// Returns the bytes allocated for the current partial frame.
    #[must_use]
    pub fn allocated_bytes(&self) -> usize {
        self.body.as_ref().map_or(0, |body| body.bytes.capacity())
    }

    fn start_len(&self) -> usize {
        if self.expects_bare_tokens { LENGTH_LEN } else { START_LEN }
    }

    /// Turns the error into `Foreign` if the connection's first bytes belong to another protocol.
    fn detect_foreign_protocol(&self, error: FrameError) -> FrameError {
        let start = &self.start[..self.start_filled];
        let protocol = self.is_first.then(|| ForeignProtocol::at_kafka_port(start)).flatten();
        protocol.map_or(error, FrameError::Foreign)
    }

    /// Reads the length, API key and version. Returns true once all three are present and valid.
    /// A bare token has only the length.
    fn begin(&mut self, input: &mut &[u8], spare: &mut SpareFrame) -> Result<bool, FrameError> {
        let count = (self.start_len() - self.start_filled).min(input.len());
        let (taken, rest) = input.split_at(count);
        *input = rest;
        self.start[self.start_filled..self.start_filled + count].copy_from_slice(taken);
        self.start_filled += count;
        if self.start_filled < LENGTH_LEN {
            return Ok(false);
        }
        let [a, b, c, d, api @ ..] = self.start;
        let length = self.check_length(i32::from_be_bytes([a, b, c, d]))?;
        if self.start_filled < self.start_len() {
            return Ok(false);
        }
        if !self.expects_bare_tokens {
            check_api(api, length)?;
        }
        let mut bytes =
            spare.take(length).unwrap_or_else(|| Vec::with_capacity(length.min(EAGER_BYTES)));
        bytes.extend_from_slice(&self.start[LENGTH_LEN..self.start_filled]);
        self.body = Some(Body { bytes, length });
        Ok(true)
    }

    fn check_length(&self, length: i32) -> Result<usize, FrameError> {
        match usize::try_from(length) {
            Ok(bytes) if bytes > self.bytes_max => {
                Err(FrameError::TooLarge { length, bytes_max: self.bytes_max })
            }
            Ok(bytes) if bytes >= FRAME_BYTES_MIN || self.expects_bare_tokens => Ok(bytes),
            _ => Err(FrameError::TooSmall { length }),
        }
    }
}

/// Checks that the API and version are served and that the frame is within the API's size limit.
fn check_api([a, b, c, d]: [u8; 4], length: usize) -> Result<(), FrameError> {
    let (api_key, api_version) = (i16::from_be_bytes([a, b]), i16::from_be_bytes([c, d]));
    // ApiVersions is accepted in any version, because clients use it to discover the supported
    // versions.
    let is_served = |key: &ApiKey| key.serves(api_version) || *key == ApiKey::ApiVersions;
    let Some(key) = ApiKey::from_wire(api_key).filter(is_served) else {
        return Err(FrameError::NotServed { api_key, api_version });
    };
    let bytes_max = key.api().frame_bytes_max;
    match length > bytes_max {
        true => Err(FrameError::TooLargeForApi { length, api_key, bytes_max }),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BYTES_MAX: usize = 100 * 1024 * 1024;

    fn framed(body: &[u8]) -> Vec<u8> {
        [&(body.len() as i32).to_be_bytes(), body].concat()
    }

    fn announced(length: i32, api_key: i16, api_version: i16) -> Vec<u8> {
        let api = [api_key.to_be_bytes(), api_version.to_be_bytes()].concat();
        [&length.to_be_bytes()[..], &api].concat()
    }

    #[test]
    fn a_frame_reuses_the_previous_buffer_if_it_is_unshared_and_of_similar_size() {
        let decode = |length: usize, tag: u8, spare: &mut SpareFrame| {
            let body = [&[0, 0, 0, 9][..], &vec![tag; length - 4]].concat();
            let frame = FrameDecoder::new(BYTES_MAX).decode_reusing(&mut &framed(&body)[..], spare);
            let frame = frame.unwrap().unwrap();
            assert!(frame == body);
            frame
        };
        for (length, is_shared, is_reused) in [
            (17_000, false, true),
            (16_000, false, true),
            (15_999, false, false),
            (17_001, false, false),
            (17_000, true, false),
        ] {
            let mut spare = SpareFrame::default();
            let first = decode(17_000, 1, &mut spare);
            let (address, part) = (first.as_ptr(), is_shared.then(|| first.slice(10..20)));
            spare.offer(first);
            assert_eq!(decode(length, 2, &mut spare).as_ptr() == address, is_reused, "{length}");
            assert!(part.is_none_or(|part| part == [1; 10][..]));
        }
    }

    #[test]
    fn bare_tokens_need_no_header_but_obey_the_size_limit() {
        let tokens: [&[u8]; 4] = [b"\0alice\0secret", b"", b"\x01", b"n,,n=alice,r=abc"];
        let stream: Vec<u8> = tokens.iter().flat_map(|token| framed(token)).collect();
        for step in 1..stream.len() {
            let mut decoder = FrameDecoder::new(20);
            decoder.expect_bare_tokens(true);
            let mut decoded = Vec::new();
            for mut input in stream.chunks(step) {
                while !input.is_empty() {
                    decoded.extend(decoder.decode(&mut input).unwrap());
                }
            }
            assert_eq!(decoded, tokens, "{step} bytes at a time");
            let too_large = FrameError::TooLarge { length: 21, bytes_max: 20 };
            assert_eq!(decoder.decode(&mut &framed(&[0; 21])[..]), Err(too_large));
        }
    }

    #[test]
    fn an_invalid_frame_start_is_rejected() {
        let bytes_max = BYTES_MAX;
        let over = BYTES_MAX as i32 + 1;
        let too_large =
            |length, api_key, bytes_max| FrameError::TooLargeForApi { length, api_key, bytes_max };
        let not_served = |api_key, api_version| FrameError::NotServed { api_key, api_version };
        let cases = [
            (announced(-1, 0, 9), FrameError::TooSmall { length: -1 }),
            (announced(i32::MIN, 0, 9), FrameError::TooSmall { length: i32::MIN }),
            (announced(0, 0, 9), FrameError::TooSmall { length: 0 }),
            (announced(7, 18, 3), FrameError::TooSmall { length: 7 }),
            (announced(over, 0, 9), FrameError::TooLarge { length: over, bytes_max }),
            (announced(i32::MAX, 0, 9), FrameError::TooLarge { length: i32::MAX, bytes_max }),
            (announced(2 << 20, 18, 3), too_large(2 << 20, 18, 1 << 20)),
            (announced(9 << 20, 1, 12), too_large(9 << 20, 1, 8 << 20)),
            (announced(9, 7, 0), not_served(7, 0)),
            (announced(9, 1, 3), not_served(1, 3)),
            (announced(9 << 20, 0, 2), not_served(0, 2)),
            (b"GET / HTTP".to_vec(), FrameError::Foreign(ForeignProtocol::Http)),
        ];
        for (bytes, error) in cases {
            let decoded = FrameDecoder::new(BYTES_MAX).decode(&mut &bytes[..]);
            assert_eq!(decoded, Err(error), "{bytes:?}");
        }
    }

    #[test]
    fn another_protocol_is_recognised_at_the_start_of_a_connection_whatever_the_limit() {
        let hello = [0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
        for bytes_max in [1000, BYTES_MAX, i32::MAX as usize] {
            for (bytes, protocol) in [
                (&b"GET /metrics HTTP/1.1\r\n"[..], ForeignProtocol::Http),
                (&hello, ForeignProtocol::Tls),
            ] {
                let decoded = FrameDecoder::new(bytes_max).decode(&mut &bytes[..]);
                assert_eq!(decoded, Err(FrameError::Foreign(protocol)), "{bytes_max}");
                let mut decoder = FrameDecoder::new(bytes_max);
                let mut request = &framed(&[0, 18, 0, 3, 0, 0, 0, 1])[..];
                assert!(decoder.decode(&mut request).unwrap().is_some());
                let later = decoder.decode(&mut &bytes[..]).unwrap_err();
                assert!(!matches!(later, FrameError::Foreign(_)), "{later}: a broken client's");
            }
        }
    }

    #[test]
    fn a_length_prefix_of_100_mb_allocates_little_memory() {
        let mut decoder = FrameDecoder::new(BYTES_MAX);
        let mut input = &announced(BYTES_MAX as i32, 0, 9)[..];
        assert_eq!(decoder.decode(&mut input), Ok(None));
        assert!(decoder.allocated_bytes() <= EAGER_BYTES, "{}", decoder.allocated_bytes());
        for arrived in [1000, 100_000, 1_000_000] {
            let mut input = &vec![0; arrived][..];
            assert_eq!(decoder.decode(&mut input), Ok(None));
            let here = BYTES_MAX - decoder.missing_bytes();
            assert!(decoder.allocated_bytes() <= EAGER_BYTES.max(2 * here), "{here} arrived");
        }
    }

    #[test]
    fn no_memory_is_allocated_between_frames() {
        let mut decoder = FrameDecoder::new(BYTES_MAX);
        assert!(decoder.body_mut().is_none());
        let frame = framed(&[&[0, 0, 0, 9][..], &[0; 100_000]].concat());
        assert!(decoder.decode(&mut &frame[..]).unwrap().is_some());
        assert_eq!((decoder.allocated_bytes(), decoder.is_mid_frame()), (0, false));
        assert_eq!(decoder.missing_bytes(), START_LEN);
    }

    #[test]
    fn a_frame_can_be_read_into_its_own_memory() {
        let body: Vec<u8> = (0..200_000_u32).map(|position| (position / 7) as u8).collect();
        let body = [&[0, 0, 0, 9][..], &body].concat();
        let frame = framed(&body);
        let mut decoder = FrameDecoder::new(BYTES_MAX);
        let mut input = &frame[..START_LEN];
        assert_eq!(decoder.decode(&mut input), Ok(None));
        let mut rest = &frame[START_LEN..];
        while let Some(mut buffer) = decoder.body_mut() {
            let (now, later) = rest.split_at(buffer.remaining_mut().min(rest.len()).min(30_000));
            buffer.put_slice(now);
            rest = later;
        }
        assert_eq!(decoder.take_frame().as_deref(), Some(&body[..]));
    }

    proptest! {
        #[test]
        fn frames_survive_arbitrary_splits_of_the_stream(
            bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 6..300), 0..8),
            cuts in prop::collection::vec(1_usize..100, 1..20),
        ) {
            let bodies: Vec<Vec<u8>> =
                bodies.into_iter().map(|body| [&[0, 18][..], &body].concat()).collect();
            let stream: Vec<u8> = bodies.iter().flat_map(|body| framed(body)).collect();
            let mut decoder = FrameDecoder::new(1000);
            let mut decoded = Vec::new();
            let mut rest = &stream[..];
            for cut in cuts.into_iter().cycle() {
                if rest.is_empty() {
                    break;
                }
                let (mut input, later) = rest.split_at(cut.min(rest.len()));
                rest = later;
                while !input.is_empty() {
                    decoded.extend(decoder.decode(&mut input).unwrap());
                }
            }
            prop_assert_eq!(decoded, bodies);
        }

        #[test]
        fn no_stream_panics(stream: Vec<u8>) {
            let mut decoder = FrameDecoder::new(100);
            let mut input = &stream[..];
            while !input.is_empty() {
                let before = input.len();
                match decoder.decode(&mut input) {
                    Ok(_) => prop_assert!(input.len() < before),
                    Err(_) => break,
                }
            }
        }
    }
}
