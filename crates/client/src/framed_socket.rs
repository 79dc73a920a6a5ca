//! A client socket that sends and receives frames, with no task or allocation of its own.

use std::{
    cell::RefCell,
    collections::VecDeque,
    io::{self, IoSlice},
    net::SocketAddr,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tokio::{io::Interest, net::TcpStream};

/// The maximum size of one read, except for direct reads into a response's buffer.
const SCRATCH_BYTES: usize = 256 * 1024;
/// A response that still lacks this many bytes is read directly into its own buffer.
const DIRECT_BYTES_MIN: usize = 64 * 1024;
/// The maximum number of slices in one vectored write.
const SLICES_MAX: usize = 128;
/// The size of a frame's length prefix.
const LENGTH_LEN: usize = 4;

thread_local! {
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH_BYTES]);
}

/// One connection to a broker. Frames are sent unchanged and received without their length prefix.
#[derive(Debug)]
pub struct Wire {
    socket: TcpStream,
    outgoing: VecDeque<Bytes>,
    /// The number of bytes already written from the first outgoing buffer.
    position: usize,
    incoming: Incoming,
}

/// A partly received response. Its buffer never exceeds the length in its prefix.
#[derive(Debug)]
struct Incoming {
    bytes_max: usize,
    length: [u8; LENGTH_LEN],
    length_filled: usize,
    body: Vec<u8>,
    body_len: usize,
}

impl Wire {
    /// Connects to `address`. Responses larger than `response_bytes_max` are rejected.
    ///
    /// # Errors
    /// If the TCP connection fails.
    pub async fn connect(address: SocketAddr, response_bytes_max: usize) -> io::Result<Wire> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let incoming = Incoming::new(response_bytes_max);
        Ok(Wire { socket, outgoing: VecDeque::new(), position: 0, incoming })
    }

    /// Returns the underlying socket, for access to its options.
    #[must_use]
    pub(crate) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Queues a frame, or part of one, for sending.
    pub fn push(&mut self, piece: Bytes) {
        if !piece.is_empty() {
            self.outgoing.push_back(piece);
        }
    }

    /// Returns the number of queued buffers that are not fully sent.
    #[must_use]
    pub fn unsent(&self) -> usize {
        self.outgoing.len()
    }

    /// Writes the queued buffers with vectored writes. Ready once the kernel has accepted them all.
    ///
    /// # Errors
    /// If a write fails. The connection is then unusable.
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.outgoing.is_empty() {
            match self.write() {
                Ok(count) => self.sent(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    ready!(self.socket.poll_write_ready(cx))?;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Reads once, passes each complete response to `on_frame`, and returns their count. Pending if
    /// the socket has no data.
    ///
    /// # Errors
    /// `UnexpectedEof` if the broker closed the connection, `InvalidData` for an invalid length
    /// prefix, or any other I/O error.
    pub fn poll_frames(
        &mut self,
        cx: &mut Context<'_>,
        mut on_frame: impl FnMut(&[u8]),
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.socket.poll_read_ready(cx))?;
            match self.read(&mut on_frame) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                read => return Poll::Ready(read),
            }
        }
    }

    fn write(&self) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let mut filled = 0;
        for (slice, piece) in slices.iter_mut().zip(&self.outgoing) {
            *slice = IoSlice::new(if filled == 0 { &piece[self.position..] } else { piece });
            filled += 1;
        }
        self.socket.try_write_vectored(&slices[..filled])
    }

    fn sent(&mut self, count: usize) {
        self.position += count;
        while let Some(front) = self.outgoing.front() {
            if self.position < front.len() {
                break;
            }
            self.position -= front.len();
            self.outgoing.pop_front();
        }
    }

    fn read(&mut self, on_frame: &mut impl FnMut(&[u8])) -> io::Result<usize> {
        if self.incoming.missing() >= DIRECT_BYTES_MIN {
            return self.read_direct(on_frame);
        }
        SCRATCH.with_borrow_mut(|scratch| {
            let (mut count, requested) = (0, scratch.len());
            let result = self.socket.try_io(Interest::READABLE, || {
                count = rustix::io::read(&self.socket, scratch.as_mut_slice())?;
                would_block_if_drained(count, requested)
            });
            if count == 0 {
                return Err(result.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()));
            }
            self.incoming.take(&scratch[..count], on_frame)
        })
    }

    fn read_direct(&mut self, on_frame: &mut impl FnMut(&[u8])) -> io::Result<usize> {
        let (filled, missing) = (self.incoming.body.len(), self.incoming.missing());
        let step = missing.min(4 * SCRATCH_BYTES);
        self.incoming.body.resize(filled + step, 0);
        let mut count = 0;
        let body = &mut self.incoming.body;
        let result = self.socket.try_io(Interest::READABLE, || {
            count = rustix::io::read(&self.socket, &mut body[filled..])?;
            would_block_if_drained(count, step)
        });
        self.incoming.body.truncate(filled + count);
        if count == 0 {
            return Err(result.err().unwrap_or_else(|| io::ErrorKind::UnexpectedEof.into()));
        }
        Ok(self.incoming.deliver(on_frame))
    }
}

/// Maps a short read to `WouldBlock`. The socket is drained, so tokio can skip the next read.
fn would_block_if_drained(count: usize, requested: usize) -> io::Result<()> {
    let more = count == 0 || count == requested;
    if more { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
}

impl Incoming {
    fn new(bytes_max: usize) -> Incoming {
        Incoming { bytes_max, length: [0; 4], length_filled: 0, body: Vec::new(), body_len: 0 }
    }

    /// Returns the bytes still missing from the current response, or 0 if its length is not known
    /// yet.
    fn missing(&self) -> usize {
        if self.length_filled < LENGTH_LEN { 0 } else { self.body_len - self.body.len() }
    }

    fn take(&mut self, mut input: &[u8], on_frame: &mut impl FnMut(&[u8])) -> io::Result<usize> {
        let mut frames = 0;
        while !input.is_empty() {
            if self.length_filled < LENGTH_LEN {
                self.take_length(&mut input)?;
                if self.length_filled < LENGTH_LEN {
                    break;
                }
            }
            let missing = self.missing();
            if self.body.is_empty() && input.len() >= missing {
                // The read contains the whole response, so no copy is needed.
                on_frame(&input[..missing]);
                input = &input[missing..];
                self.length_filled = 0;
                frames += 1;
                continue;
            }
            let (part, rest) = input.split_at(missing.min(input.len()));
            self.body.extend_from_slice(part);
            input = rest;
            frames += self.deliver(on_frame);
        }
        Ok(frames)
    }

    fn take_length(&mut self, input: &mut &[u8]) -> io::Result<()> {
        let (part, rest) = input.split_at((LENGTH_LEN - self.length_filled).min(input.len()));
        self.length[self.length_filled..][..part.len()].copy_from_slice(part);
        self.length_filled += part.len();
        *input = rest;
        if self.length_filled == LENGTH_LEN {
            let length = i32::from_be_bytes(self.length);
            self.body_len = usize::try_from(length)
                .ok()
                .filter(|length| (1..=self.bytes_max).contains(length))
                .ok_or_else(|| {
                    let message = match &self.length {
                        b"HTTP" => "it speaks HTTP, not Kafka's protocol".to_owned(),
                        // A TLS record header (such as an alert) of any version.
                        [20..=23, 3, ..] => "it speaks TLS".to_owned(),
                        _ => format!(
                            "it does not speak Kafka's protocol: a response of {length} bytes"
                        ),
                    };
                    io::Error::new(io::ErrorKind::InvalidData, message)
                })?;
        }
        Ok(())
    }

    /// Passes the body to `on_frame` if it is complete. Returns the number of responses delivered.
    fn deliver(&mut self, on_frame: &mut impl FnMut(&[u8])) -> usize {
        if self.body.len() < self.body_len {
            return 0;
        }
        on_frame(&self.body);
        self.body.clear();
        self.length_filled = 0;
        1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_are_framed_however_the_stream_is_split() {
        let sent: Vec<Vec<u8>> = vec![b"a".to_vec(), vec![7; 300], b"xyz".to_vec()];
        let mut stream = Vec::new();
        for frame in &sent {
            stream.extend_from_slice(&(frame.len() as u32).to_be_bytes());
            stream.extend_from_slice(frame);
        }
        for step in 1..stream.len() {
            let mut incoming = Incoming::new(1000);
            let mut received: Vec<Vec<u8>> = Vec::new();
            for piece in stream.chunks(step) {
                let mut on_frame = |frame: &[u8]| received.push(frame.to_vec());
                incoming.take(piece, &mut on_frame).expect("lengths within bounds");
            }
            assert_eq!(received, sent, "cut every {step} bytes");
        }
    }

    #[test]
    fn foreign_protocols_are_detected_by_their_first_bytes() {
        for (said, expected) in [(b"HTTP", "HTTP"), (&[21, 3, 3, 0], "TLS"), (b"SSH-", "Kafka's")] {
            let taken = Incoming::new(1000).take(said, &mut |_| {});
            let error = taken.expect_err("no length").to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_length_out_of_bounds_is_an_error() {
        for length in [-1_i32, 0, 1001] {
            let taken = Incoming::new(1000).take(&length.to_be_bytes(), &mut |_| {});
            assert_eq!(taken.map_err(|e| e.kind()), Err(io::ErrorKind::InvalidData), "{length}");
        }
    }
}
