//! A connection's response queue, kept in request order and flushed with vectored writes.

use std::{
    collections::VecDeque,
    io::{self, IoSlice},
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tidelog_protocol::encoded_response::Outgoing;

use crate::{
    request_handler_trait::{CloseReason, PendingReply, Phase, Reply},
    socket::Socket,
    write_turns::TURN_BYTES,
};

/// The maximum number of slices in one vectored write.
const SLICES_MAX: usize = 128;
/// The queue capacity that an idle connection keeps.
const IDLE_SLOTS: usize = 16;

/// The responses waiting to be written, oldest first.
#[derive(Default)]
pub(crate) struct ResponseQueue {
    slots: VecDeque<Slot>,
    /// The number of completed responses at the front of the queue, and their size in bytes.
    front: usize,
    front_bytes: usize,
    /// Bytes of all complete replies, those behind a pending one included.
    output_bytes: usize,
    /// The memory held by requests whose responses are pending.
    request_bytes: u64,
    /// Whether the first pending response has the task's waker and no wake-up has occurred since.
    registered: bool,
}

enum Slot {
    Ready(Outgoing, PhaseTimer),
    Pending { reply: Box<dyn PendingReply>, request: InFlightRequest },
    Close(CloseReason),
}

/// The timing and memory usage of a request that was passed to the service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InFlightRequest {
    pub timer: PhaseTimer,
    /// The frame size plus the memory allocated to handle it.
    pub bytes: u64,
}

/// Measures the time that a request spends in its current phase.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PhaseTimer {
    pub api_key: i16,
    /// When the phase began.
    pub since: Instant,
}

/// A callback that receives the API key, phase and duration when a request finishes a phase.
pub(crate) type RecordPhase<'a> = &'a dyn Fn(i16, Phase, Duration);

impl PhaseTimer {
    /// Records the duration of `phase` and starts timing the next phase.
    pub fn end(&mut self, phase: Phase, now: Instant, record_phase: RecordPhase<'_>) {
        record_phase(self.api_key, phase, now.saturating_duration_since(self.since));
        self.since = now;
    }
}

/// The state of the front of the response queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrontState {
    /// The completed responses are ready to write, up to the output limit.
    Writable,
    /// The connection closes after the completed responses are written.
    Closing(CloseReason),
}

/// The outcome of a flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Written {
    pub bytes: usize,
    /// Whether the send buffer is full. The task is woken when the socket is writable again.
    pub blocked: bool,
}

impl ResponseQueue {
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub fn output_bytes(&self) -> usize {
        self.output_bytes
    }

    pub fn request_bytes(&self) -> u64 {
        self.request_bytes
    }

    /// Returns the bytes that can be written now.
    pub fn writable_bytes(&self) -> usize {
        self.front_bytes
    }

    /// Appends the response to a request.
    pub fn push(&mut self, reply: Reply, request: InFlightRequest) {
        let slot = match reply {
            Reply::Ready(outgoing) => {
                self.output_bytes += outgoing.remaining();
                Slot::Ready(outgoing, request.timer)
            }
            Reply::Pending(reply) => {
                self.request_bytes += request.bytes;
                Slot::Pending { reply, request }
            }
        };
        self.slots.push_back(slot);
    }

    /// Queues a close of the connection after all earlier responses.
    pub fn push_close(&mut self, reason: CloseReason) {
        self.slots.push_back(Slot::Close(reason));
    }

    /// Records a task wake-up, so that the first pending response is polled again.
    pub fn woken(&mut self) {
        self.registered = false;
    }

    /// Notifies all pending responses that the process is shutting down.
    pub fn on_shutdown(&mut self) {
        for slot in &mut self.slots {
            if let Slot::Pending { reply, .. } = slot {
                reply.on_shutdown();
            }
        }
    }

    /// Polls responses in order and marks the completed ones writable, up to `bytes_max` bytes.
    pub fn complete(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        bytes_max: usize,
        record_phase: RecordPhase<'_>,
    ) -> FrontState {
        while self.front_bytes < bytes_max {
            let Some(slot) = self.slots.get_mut(self.front) else { break };
            let bytes = match slot {
                Slot::Ready(outgoing, _) => outgoing.remaining(),
                Slot::Close(reason) => return FrontState::Closing(*reason),
                Slot::Pending { .. } if self.registered => break,
                Slot::Pending { reply, request } => {
                    let Poll::Ready(result) = poll_pending(reply.as_mut(), cx, now) else {
                        self.registered = true;
                        break;
                    };
                    self.request_bytes -= request.bytes;
                    match result {
                        Ok(outgoing) => {
                            let bytes = outgoing.remaining();
                            self.output_bytes += bytes;
                            request.timer.end(Phase::Wait, now, record_phase);
                            *slot = Slot::Ready(outgoing, request.timer);
                            bytes
                        }
                        Err(reason) => {
                            *slot = Slot::Close(reason);
                            return FrontState::Closing(reason);
                        }
                    }
                }
            };
            self.front += 1;
            self.front_bytes += bytes;
        }
        FrontState::Writable
    }

    /// Returns the deadline of the first pending response. An expired response that is still
    /// pending has none.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        match self.slots.get(self.front) {
            Some(Slot::Pending { reply, .. }) => reply.deadline().filter(|due| *due > now),
            _ => None,
        }
    }

    /// Writes the completed responses at the front of the queue until none is left, the socket
    /// blocks, or one turn's bytes are written.
    ///
    /// # Errors
    /// If a write fails. The connection is then unusable.
    pub fn flush(
        &mut self,
        socket: &mut Socket,
        cx: &mut Context<'_>,
        record_phase: RecordPhase<'_>,
    ) -> io::Result<Written> {
        let mut written = Written { bytes: 0, blocked: false };
        while self.front > 0 && !written.blocked && written.bytes < TURN_BYTES {
            match self.write(socket) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => {
                    self.advance(count, Instant::now(), record_phase);
                    written.bytes += count;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    match socket.poll_write_ready(cx) {
                        Poll::Ready(ready) => ready?,
                        Poll::Pending => written.blocked = true,
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if self.slots.is_empty() && self.slots.capacity() > 4 * IDLE_SLOTS {
            self.slots.shrink_to(IDLE_SLOTS);
        }
        Ok(written)
    }

    fn write(&self, socket: &mut Socket) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let (mut filled, mut is_all) = (0, true);
        for slot in self.slots.iter().take(self.front) {
            let Slot::Ready(outgoing, _) = slot else {
                unreachable!("a response was being written before it was ready")
            };
            if filled == 0
                && let Some(file) = outgoing.next_file()
            {
                return socket.send_file(&file);
            }
            let more = outgoing.fill_io_slices(&mut slices[filled..]);
            filled += more.slices;
            is_all = more.is_all;
            if !is_all {
                break;
            }
        }
        let slices = &slices[..filled];
        if is_all { socket.write(slices) } else { socket.write_more(slices) }
    }

    /// Consumes `count` written bytes and removes the responses that are fully written.
    fn advance(&mut self, count: usize, now: Instant, record_phase: RecordPhase<'_>) {
        assert!(
            count <= self.front_bytes,
            "wrote {count} response bytes, but only {} were ready",
            self.front_bytes
        );
        self.front_bytes -= count;
        self.output_bytes -= count;
        let mut left = count;
        while self.front > 0 {
            let Some(Slot::Ready(outgoing, timer)) = self.slots.front_mut() else {
                unreachable!("a response was being written before it was ready")
            };
            let step = left.min(outgoing.remaining());
            outgoing.advance(step);
            left -= step;
            if !outgoing.is_done() {
                break;
            }
            timer.end(Phase::Write, now, record_phase);
            self.slots.pop_front();
            self.front -= 1;
        }
        assert!(left == 0, "wrote {left} bytes more than the queued responses have");
    }
}

fn poll_pending(
    reply: &mut dyn PendingReply,
    cx: &mut Context<'_>,
    now: Instant,
) -> Poll<Result<Outgoing, CloseReason>> {
    let polled = reply.poll_reply(cx);
    let due = polled.is_pending() && reply.deadline().is_some_and(|deadline| deadline <= now);
    if due { reply.expire() } else { polled }
}
