//! Cuts a byte stream into request frames, within limits.

use bytes::{BufMut, Bytes, buf::Limit};

use crate::{api_versions::ApiKey, stranger::Stranger};

/// Bytes of a frame's length, and of that with the API key and its version behind it.
const LENGTH_LEN: usize = 4;
const START_LEN: usize = 8;
/// The smallest frame that says what it wants: key, version and correlation id.
const FRAME_BYTES_MIN: usize = 8;
/// Up to here a frame gets all its memory at once; a larger one grows as its bytes arrive, so that
/// an announcement costs nothing.
const EAGER_BYTES: usize = 64 * 1024;
/// The allocator has smaller frames at hand.
const SPARE_BYTES_MIN: usize = 1024;
/// Memory that is used again is larger than its frame by at most this share: no bound counts that.
const SPARE_DIVISOR: usize = 16;

/// Bytes that no frame starts with. The connection is to be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length is negative, or too small for a request.
    #[error("a frame of {length} bytes cannot hold a request")]
    TooSmall {
        /// As announced.
        length: i32,
    },
    /// The length is over the listener's limit.
    #[error("a frame of {length} bytes is announced, at most {bytes_max} are read")]
    TooLarge {
        /// As announced.
        length: i32,
        /// The limit.
        bytes_max: usize,
    },
    /// The length is over what this API ever needs.
    #[error(
        "a frame of {length} bytes is announced for API {api_key}, at most {bytes_max} are read"
    )]
    TooLargeForApi {
        /// As announced.
        length: usize,
        /// As the client wrote it.
        api_key: i16,
        /// The limit.
        bytes_max: usize,
    },
    /// The table has no such API, or not in this version. Nothing is ever read for it.
    #[error("API {api_key} version {api_version} is not served")]
    NotServed {
        /// As the client wrote it.
        api_key: i16,
        /// As the client wrote it.
        api_version: i16,
    },
    /// The connection begins in another protocol.
    #[error("the client speaks {0}")]
    Foreign(Stranger),
}

/// Sans-io: told what arrived, it says which frames are complete. Between them it holds no memory.
#[derive(Debug)]
pub struct FrameDecoder {
    bytes_max: usize,
    /// Length, API key and version, as far as they have arrived.
    start: [u8; START_LEN],
    start_filled: usize,
    /// No frame was complete yet.
    is_first: bool,
    /// The frame so far, once its start has been checked.
    body: Option<Body>,
}

#[derive(Debug)]
struct Body {
    bytes: Vec<u8>,
    length: usize,
}

/// The memory of a frame that nobody needs any more. Most clients send frames of about one size,
/// and the allocator is slow to find room for large ones.
#[derive(Debug, Default)]
pub struct SpareFrame(Vec<u8>);

impl SpareFrame {
    /// Whether a frame's memory is worth keeping.
    #[must_use]
    pub fn is_worth(frame: &Bytes) -> bool {
        (SPARE_BYTES_MIN..=EAGER_BYTES).contains(&frame.len())
    }

    /// Keeps the memory of a frame, unless somebody else still has a part of it.
    pub fn offer(&mut self, frame: Bytes) {
        if let Ok(mut memory) = frame.try_into_mut() {
            memory.clear();
            self.0 = memory.into();
        }
    }

    fn take(&mut self, length: usize) -> Option<Vec<u8>> {
        let fits = (length..=length + length / SPARE_DIVISOR).contains(&self.0.capacity());
        // A larger frame is read straight into its memory, which must end where the frame does.
        (fits && length <= EAGER_BYTES).then(|| std::mem::take(&mut self.0))
    }
}

impl FrameDecoder {
    /// Reads frames of at most `bytes_max` (`socket.request.max.bytes`).
    #[must_use]
    pub fn new(bytes_max: usize) -> FrameDecoder {
        let start = [0; START_LEN];
        FrameDecoder { bytes_max, start, start_filled: 0, is_first: true, body: None }
    }

    /// Takes bytes from the front of `input`, as many as belong to the next frame, and returns it
    /// once it is complete. `None` asks for more input.
    ///
    /// # Errors
    /// The connection is to be closed; nothing more can be read from it.
    pub fn decode(&mut self, input: &mut &[u8]) -> Result<Option<Bytes>, FrameError> {
        self.decode_reusing(input, &mut SpareFrame::default())
    }

    /// Decodes as [`FrameDecoder::decode`] does, into the memory of an earlier frame if that fits.
    ///
    /// # Errors
    /// The connection is to be closed; nothing more can be read from it.
    pub fn decode_reusing(
        &mut self,
        input: &mut &[u8],
        spare: &mut SpareFrame,
    ) -> Result<Option<Bytes>, FrameError> {
        if self.body.is_none()
            && !self.begin(input, spare).map_err(|error| self.recognise(error))?
        {
            return Ok(None);
        }
        while !input.is_empty() {
            let Some(mut room) = self.body_mut() else { break };
            let (taken, rest) = input.split_at(room.remaining_mut().min(input.len()));
            room.put_slice(taken);
            *input = rest;
        }
        Ok(self.take_frame())
    }

    /// Where to read the rest of a begun frame without another copy: as much as belongs to it and
    /// is worth allocating now. `None` between frames and for a complete one, which
    /// [`FrameDecoder::take_frame`] hands out.
    pub fn body_mut(&mut self) -> Option<Limit<&mut Vec<u8>>> {
        let Body { bytes, length } = self.body.as_mut()?;
        if bytes.len() == *length {
            return None;
        }
        if bytes.len() == bytes.capacity() {
            let capacity = bytes.capacity().saturating_mul(2).clamp(EAGER_BYTES, *length);
            bytes.reserve_exact(capacity - bytes.len());
        }
        let room = bytes.capacity().min(*length) - bytes.len();
        assert!(room > 0, "a frame that misses bytes has room for some");
        Some(bytes.limit(room))
    }

    /// The frame, if its last byte has been read into [`FrameDecoder::body_mut`].
    pub fn take_frame(&mut self) -> Option<Bytes> {
        let complete = self.body.take_if(|body| body.bytes.len() == body.length)?;
        self.start_filled = 0;
        self.is_first = false;
        Some(Bytes::from(complete.bytes))
    }

    /// Bytes that the frame under way still misses, as far as is known.
    #[must_use]
    pub fn wanted(&self) -> usize {
        match &self.body {
            Some(body) => body.length - body.bytes.len(),
            None => START_LEN - self.start_filled,
        }
    }

    /// Whether part of a frame has arrived.
    #[must_use]
    pub fn is_mid_frame(&self) -> bool {
        self.start_filled > 0
    }

    /// Memory taken by the frame under way, in bytes.
    #[must_use]
    pub fn held_bytes(&self) -> usize {
        self.body.as_ref().map_or(0, |body| body.bytes.capacity())
    }

    /// What no frame starts with may be the start of something else.
    fn recognise(&self, error: FrameError) -> FrameError {
        let start = &self.start[..self.start_filled];
        let stranger = self.is_first.then(|| Stranger::at_kafka_port(start)).flatten();
        stranger.map_or(error, FrameError::Foreign)
    }

    /// Reads length, API key and version. True once all are there and lawful.
    fn begin(&mut self, input: &mut &[u8], spare: &mut SpareFrame) -> Result<bool, FrameError> {
        let count = (START_LEN - self.start_filled).min(input.len());
        let (taken, rest) = input.split_at(count);
        *input = rest;
        self.start[self.start_filled..self.start_filled + count].copy_from_slice(taken);
        self.start_filled += count;
        if self.start_filled < LENGTH_LEN {
            return Ok(false);
        }
        let [a, b, c, d, api @ ..] = self.start;
        let length = self.check_length(i32::from_be_bytes([a, b, c, d]))?;
        if self.start_filled < START_LEN {
            return Ok(false);
        }
        check_api(api, length)?;
        let mut bytes =
            spare.take(length).unwrap_or_else(|| Vec::with_capacity(length.min(EAGER_BYTES)));
        bytes.extend_from_slice(&api);
        self.body = Some(Body { bytes, length });
        Ok(true)
    }

    fn check_length(&self, length: i32) -> Result<usize, FrameError> {
        match usize::try_from(length) {
            Ok(bytes) if bytes > self.bytes_max => {
                Err(FrameError::TooLarge { length, bytes_max: self.bytes_max })
            }
            Ok(bytes) if bytes >= FRAME_BYTES_MIN => Ok(bytes),
            _ => Err(FrameError::TooSmall { length }),
        }
    }
}

/// Checks what a frame of this length says it is.
fn check_api([a, b, c, d]: [u8; 4], length: usize) -> Result<(), FrameError> {
    let (api_key, api_version) = (i16::from_be_bytes([a, b]), i16::from_be_bytes([c, d]));
    // ApiVersions is answered in any version: that is how clients learn what there is.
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
    fn a_frame_gets_the_memory_of_the_last_one_if_that_is_free_and_hardly_larger() {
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
    fn an_unlawful_start_is_refused() {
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
            (announced(9 << 20, 3, 12), too_large(9 << 20, 3, 8 << 20)),
            (announced(9, 7, 0), not_served(7, 0)),
            (announced(9, 1, 3), not_served(1, 3)),
            (announced(9 << 20, 0, 2), not_served(0, 2)),
            (b"GET / HTTP".to_vec(), FrameError::Foreign(Stranger::Http)),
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
            for (bytes, stranger) in
                [(&b"GET /metrics HTTP/1.1\r\n"[..], Stranger::Http), (&hello, Stranger::Tls)]
            {
                let decoded = FrameDecoder::new(bytes_max).decode(&mut &bytes[..]);
                assert_eq!(decoded, Err(FrameError::Foreign(stranger)), "{bytes_max}");
                let mut decoder = FrameDecoder::new(bytes_max);
                let mut request = &framed(&[0, 18, 0, 3, 0, 0, 0, 1])[..];
                assert!(decoder.decode(&mut request).unwrap().is_some());
                let later = decoder.decode(&mut &bytes[..]).unwrap_err();
                assert!(!matches!(later, FrameError::Foreign(_)), "{later}: a broken client's");
            }
        }
    }

    #[test]
    fn an_announcement_of_100_mb_holds_little_memory() {
        let mut decoder = FrameDecoder::new(BYTES_MAX);
        let mut input = &announced(BYTES_MAX as i32, 0, 9)[..];
        assert_eq!(decoder.decode(&mut input), Ok(None));
        assert!(decoder.held_bytes() <= EAGER_BYTES, "{}", decoder.held_bytes());
        for arrived in [1000, 100_000, 1_000_000] {
            let mut input = &vec![0; arrived][..];
            assert_eq!(decoder.decode(&mut input), Ok(None));
            let here = BYTES_MAX - decoder.wanted();
            assert!(decoder.held_bytes() <= EAGER_BYTES.max(2 * here), "{here} arrived");
        }
    }

    #[test]
    fn nothing_is_held_between_frames() {
        let mut decoder = FrameDecoder::new(BYTES_MAX);
        assert!(decoder.body_mut().is_none());
        let frame = framed(&[&[0, 0, 0, 9][..], &[0; 100_000]].concat());
        assert!(decoder.decode(&mut &frame[..]).unwrap().is_some());
        assert_eq!((decoder.held_bytes(), decoder.is_mid_frame()), (0, false));
        assert_eq!(decoder.wanted(), START_LEN);
    }

    #[test]
    fn a_frame_can_be_read_into_its_own_memory() {
        let body: Vec<u8> = (0..200_000_u32).map(|place| (place / 7) as u8).collect();
        let body = [&[0, 0, 0, 9][..], &body].concat();
        let frame = framed(&body);
        let mut decoder = FrameDecoder::new(BYTES_MAX);
        let mut input = &frame[..START_LEN];
        assert_eq!(decoder.decode(&mut input), Ok(None));
        let mut rest = &frame[START_LEN..];
        while let Some(mut room) = decoder.body_mut() {
            let (now, later) = rest.split_at(room.remaining_mut().min(rest.len()).min(30_000));
            room.put_slice(now);
            rest = later;
        }
        assert_eq!(decoder.take_frame().as_deref(), Some(&body[..]));
    }

    proptest! {
        #[test]
        fn frames_come_out_as_they_went_in(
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
