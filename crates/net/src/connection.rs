//! A client connection: reads requests while within its limits, and writes responses in order.
//!
//! Each wake-up collects completed responses, writes them in one call, reads once and dispatches
//! every complete request. An idle connection holds no read buffer. Reads go to a thread-local
//! buffer, and leftover bytes are copied to an allocation of exactly their size.
//!
//! A TLS handshake comes first. Until it and the login are complete, the connection reads little at
//! a time and handles one small request at a time.

mod deadline_checks;
mod eviction;

use std::{
    cell::RefCell,
    future::Future,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::{Duration, Instant},
};

use bytes::{BufMut, Bytes};
use tidelog_protocol::{
    frame::{FrameDecoder, FrameError, SpareFrame},
    wrong_protocol_detection::ForeignProtocol,
};

use self::eviction::trickles;
use crate::{
    config::milliseconds,
    connection_info::{ConnectionInfo, Transport},
    connection_registry::{ConnectionCommand, ConnectionHandle},
    connection_timeouts::{Alarm, Deadlines},
    http_tls_rejection,
    limits::{Limits, MemoryAccount},
    listener::ListenerState,
    muted_input::{MutedInput, READ_AHEAD_BYTES},
    pause_detection::PAUSE_MIN,
    pending_logins::{LOGIN_BYTES_MAX, LOGIN_READ_BYTES, LoginStage, PendingLogin},
    request_handler_trait::{CloseReason, Handled, Phase, Reply, Service},
    response_memory_budget::ReplyReservation,
    response_queue::{FrontState, InFlightRequest, PhaseTimer, RecordPhase, ResponseQueue},
    socket::Socket,
    tls_handshake::{Established, Handshake, HandshakeError},
    write_turns::{LARGE_BYTES_MIN, WriteTurns},
};

/// The maximum size of one read, except for direct reads into a request's buffer.
const SCRATCH_BYTES: usize = 256 * 1024;
/// A request that still lacks this many bytes is read directly into its own buffer.
const DIRECT_BYTES_MIN: usize = SpareFrame::BYTES_LIMIT;
/// The size of the read after such a request. The next one is probably large too, and only its
/// start is then copied.
const START_BYTES: usize = 1024;
/// A request whose handling allocates fewer bytes than this does not wait for memory.
const COSTLY_BYTES: u64 = 64 * 1024;
/// How long after its last response a drained connection waits for the client to close.
const LINGER_MAX: Duration = Duration::from_millis(250);
/// With this many unread bytes, a socket's receive window may be closed.
const BACKED_UP_BYTES: u64 = 16 * 1024;
/// The maximum number of read/write rounds before the task yields.
const ROUNDS_MAX: usize = 8;
/// The API key recorded for a non-Kafka request or a bare SASL token.
const NO_API: i16 = -1;

thread_local! {
    /// The read buffer. Its contents are consumed before any other task runs on this thread.
    static SCRATCH: RefCell<Vec<u8>> = RefCell::new(vec![0; SCRATCH_BYTES]);
    /// The decrypted requests of one TLS read. It is consumed like `SCRATCH`.
    static PLAINTEXT: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
    /// The last request's buffer, kept for reuse if the handler retained no reference to it.
    static SPARE: RefCell<SpareFrame> = RefCell::default();
}

type BlockingRequest = Pin<Box<dyn Future<Output = Handled> + Send>>;

/// The future that serves one connection until it closes.
pub(crate) struct Connection<S: Service> {
    socket: Socket,
    /// Set until the TLS handshake is complete.
    handshake: Option<Box<Handshake>>,
    /// Set until the TLS handshake and the login are complete.
    login: Option<PendingLogin>,
    info: Arc<ConnectionInfo>,
    service: Arc<S>,
    state: Arc<S::ConnectionState>,
    listener: Arc<ListenerState>,
    handle: Arc<ConnectionHandle>,
    account: MemoryAccount,
    muted_input: MutedInput,
    decoder: FrameDecoder,
    /// The time at which the unhandled input was read.
    arrived: Instant,
    /// Input that was read and charged to the account, but not handled because a limit was reached.
    leftover: Bytes,
    /// The size of the allocation behind `leftover`, which stays alive until all of it is consumed.
    leftover_bytes: u64,
    was_last_request_large: bool,
    /// A request that blocks the handling of all later requests until it resolves.
    waiting: Option<(BlockingRequest, InFlightRequest)>,
    /// A request that waits for the memory needed to handle it, and that amount in bytes.
    costly: Option<(Bytes, u64)>,
    replies: ResponseQueue,
    write_turns: WriteTurns,
    /// The memory reserved for completed responses that are not written yet.
    reply_room: ReplyReservation,
    /// Whether the connection has stopped reading and handling requests.
    input_ended: bool,
    closing: Option<CloseReason>,
    waker: Option<Waker>,
    deadlines: Deadlines,
    /// Set while the connection is overdue: the reason to report if a new connection displaces it.
    overdue: Option<CloseReason>,
    alarm: Alarm,
    /// The time of the last check for a client disconnect while reads are paused.
    last_liveness_check: Instant,
    local_metrics: LocalMetrics,
}

/// Per-connection counters that are published to the listener's metrics in batches.
#[derive(Default)]
struct LocalMetrics {
    requests: u64,
    received: u64,
    in_flight: usize,
}

impl<S: Service> Connection<S> {
    pub fn new(
        socket: Socket,
        info: ConnectionInfo,
        service: Arc<S>,
        listener: Arc<ListenerState>,
        handle: Arc<ConnectionHandle>,
    ) -> Connection<S> {
        let limits = &listener.limits;
        let handshake = listener.handshake();
        let awaits_login = handshake.is_some() || listener.security.requires_login;
        let login = awaits_login.then(|| limits.begin_login(info.peer.ip(), &handle));
        let bytes_max = if awaits_login { LOGIN_BYTES_MAX } else { usize::MAX };
        let decoder = FrameDecoder::new(bytes_max.min(limits.config.request_bytes_max as usize));
        let account = MemoryAccount::new(Arc::clone(limits), Arc::clone(&handle));
        let reply_room = ReplyReservation::new(&limits.replies, handle.id);
        let now = Instant::now();
        listener.opened();
        Connection {
            socket,
            handshake,
            login,
            info: Arc::new(info),
            service,
            state: Arc::default(),
            listener,
            handle,
            account,
            muted_input: MutedInput::default(),
            decoder,
            arrived: now,
            leftover: Bytes::new(),
            leftover_bytes: 0,
            was_last_request_large: false,
            waiting: None,
            costly: None,
            replies: ResponseQueue::default(),
            write_turns: WriteTurns::default(),
            reply_room,
            input_ended: false,
            closing: None,
            waker: None,
            deadlines: Deadlines::new(now),
            overdue: None,
            alarm: Alarm::new(now),
            last_liveness_check: now,
            local_metrics: LocalMetrics::default(),
        }
    }

    /// Makes as much progress as possible without blocking.
    fn advance(&mut self, cx: &mut Context<'_>, now: Instant) -> Result<(), CloseReason> {
        self.apply_command(cx, now)?;
        self.replies.woken();
        for _ in 0..ROUNDS_MAX {
            self.send_responses(cx, now)?;
            let progressed = self.process_input(cx, now)?;
            self.update_accounting();
            if !progressed {
                return self.check_deadlines(cx, now);
            }
        }
        cx.waker().wake_by_ref();
        // These states must also change for a client that never falls silent.
        if self.login.is_some() || self.overdue.is_some() {
            return self.check_deadlines(cx, now);
        }
        Ok(())
    }

    /// Registers the task's waker with its handle, and applies any pending command.
    fn apply_command(&mut self, cx: &Context<'_>, now: Instant) -> Result<(), CloseReason> {
        if !self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            self.handle.set_waker(cx.waker());
            self.waker = Some(cx.waker().clone());
        }
        match self.handle.pending_command() {
            ConnectionCommand::None => {}
            ConnectionCommand::Evict => self.evict_if_stalled(now),
            ConnectionCommand::Drain => {
                self.end_input();
                self.info.mark_draining();
                self.replies.on_shutdown();
            }
            ConnectionCommand::Displace => {
                return Err(self.overdue.unwrap_or(CloseReason::Displaced));
            }
            ConnectionCommand::Abort => return Err(CloseReason::Shutdown),
        }
        Ok(())
    }

    /// Writes completed responses in order, and charges the unwritten ones to the response budget.
    fn send_responses(&mut self, cx: &mut Context<'_>, now: Instant) -> Result<(), CloseReason> {
        let blocked = self.write_replies(cx, now)?;
        self.reply_room.charge_unwritten(self.replies.output_bytes() as u64);
        let drained = self.input_ended && self.replies.is_empty() && self.waiting.is_none();
        match self.closing {
            _ if blocked => Ok(()),
            Some(reason @ CloseReason::ProduceFailed) => self.linger(cx, now, reason),
            Some(reason) => Err(reason),
            None if drained => self.linger(cx, now, CloseReason::Shutdown),
            None => Ok(()),
        }
    }

    /// Lets the client read its last responses. Closing a socket with unread requests resets it,
    /// and a producer would then send acknowledged batches again.
    fn linger(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        reason: CloseReason,
    ) -> Result<(), CloseReason> {
        let drain_timeout = milliseconds(self.limits().config.drain_ms).unwrap_or_default();
        let until = self.deadlines.last_active() + LINGER_MAX.min(drain_timeout / 2);
        if self.login.is_some()
            || now >= until
            || SCRATCH.with_borrow_mut(|scratch| self.socket.poll_close(cx, scratch)).is_ready()
        {
            return Err(reason);
        }
        self.alarm.arm(Some(until), cx, now);
        Ok(())
    }

    /// Writes responses until none is ready. Returns true if the rest must wait for the socket or
    /// for a turn.
    fn write_replies(&mut self, cx: &mut Context<'_>, now: Instant) -> Result<bool, CloseReason> {
        loop {
            self.complete_replies(cx, now);
            let needs_turn = match self.replies.writable_bytes() {
                0 => return Ok(false),
                bytes => bytes >= LARGE_BYTES_MIN && self.socket.poll_write_ready(cx).is_ready(),
            };
            if needs_turn && self.write_turns.poll_begin(cx).is_pending() {
                return Ok(true);
            }
            let turn_started = needs_turn.then(Instant::now);
            let spent: RecordPhase<'_> =
                &|key, phase, time| self.service.record_phase(key, phase, time);
            let written = self.replies.flush(&mut self.socket, cx, spent);
            if let Some(started) = turn_started {
                self.write_turns.end(started.elapsed());
            }
            let written = written.map_err(|_| CloseReason::Disconnected)?;
            self.listener.metrics.sent_bytes.inc_by(written.bytes as u64);
            self.deadlines.on_written(now, written.bytes as u64, written.blocked);
            if written.blocked {
                return Ok(true);
            }
        }
    }

    fn complete_replies(&mut self, cx: &mut Context<'_>, now: Instant) {
        if self.closing.is_some() {
            return;
        }
        let bytes_max = self.output_bytes_max();
        let spent: RecordPhase<'_> =
            &|key, phase, time| self.service.record_phase(key, phase, time);
        if let FrontState::Closing(reason) = self.replies.complete(cx, now, bytes_max, spent) {
            self.end_input();
            self.closing = Some(reason);
        }
    }

    fn check_abandoned(&self, now: Instant) {
        if self.listener.pauses.has_client_given_up(&self.socket, self.arrived, now) {
            self.info.mark_abandoned();
        }
    }

    /// Reports to the service what a request holds up once it has waited for long.
    fn report_pressure(&self, now: Instant) {
        let is_delayed = now >= self.arrived + PAUSE_MIN;
        self.info.set_backed_up(is_delayed && self.socket.unread_bytes() >= BACKED_UP_BYTES);
        self.info.set_blocks_others(is_delayed && self.limits().is_exhausted());
    }

    /// Dispatches requests from leftover input or from one read. Returns whether it made progress,
    /// in which case another round may find more work.
    fn process_input(&mut self, cx: &mut Context<'_>, now: Instant) -> Result<bool, CloseReason> {
        self.update_login();
        self.update_mute(now);
        if self.waiting.is_some() {
            self.check_abandoned(now);
            self.report_pressure(now);
        }
        if let Some((waiting, request)) = &mut self.waiting {
            let Poll::Ready(handled) = waiting.as_mut().poll(cx) else { return Ok(false) };
            let mut request = *request;
            self.waiting = None;
            if let Handled::Reply(Reply::Ready(_)) | Handled::NoReply = handled {
                let service = &self.service;
                request.timer.end(Phase::Wait, now, &|k, p, time| service.record_phase(k, p, time));
            }
            self.accept(handled, request);
            return Ok(true);
        }
        if self.is_muted() {
            return Ok(false);
        }
        if self.handshake.is_some() {
            return self.advance_handshake(cx, now);
        }
        if let Some((frame, cost)) = self.costly.take() {
            self.handle_request(frame, cost);
            return Ok(self.costly.is_none());
        }
        if !self.may_handle() {
            return Ok(false);
        }
        if self.leftover.is_empty() {
            return self.read(cx, now);
        }
        let leftover = std::mem::take(&mut self.leftover);
        let mut rest = leftover.as_ref();
        self.handle_requests(&mut rest);
        if self.input_ended {
            rest = &[];
        }
        self.leftover = leftover.slice(leftover.len() - rest.len()..);
        Ok(true)
    }

    /// Returns whether the handshake has completed.
    fn advance_handshake(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
    ) -> Result<bool, CloseReason> {
        let handshake = self.handshake.as_mut().expect("a TLS handshake must be in progress");
        let Poll::Ready(outcome) = handshake.poll(&mut self.socket, cx) else {
            if handshake.has_begun() {
                self.advance_login(LoginStage::Sending);
            }
            return Ok(false);
        };
        let Established { certificate, plaintext } =
            outcome.map_err(|error| self.reject_handshake(&error, now))?;
        self.handshake = None;
        self.advance_login(LoginStage::Sending);
        let info = Arc::get_mut(&mut self.info)
            .expect("connection info must not be shared before the handshake ends");
        info.transport = Transport::Tls { certificate };
        self.arrived = now;
        self.keep_leftover(&plaintext);
        Ok(true)
    }

    fn reject_handshake(&self, error: &HandshakeError, now: Instant) -> CloseReason {
        let ListenerState { rejection_log, security, .. } = &*self.listener;
        match error {
            HandshakeError::Silent => CloseReason::Disconnected,
            HandshakeError::NotTls => {
                rejection_log.log_mismatch(&self.info, security, ForeignProtocol::Kafka, now);
                CloseReason::Malformed
            }
            HandshakeError::Abandoned
            | HandshakeError::TooLong
            | HandshakeError::Tls(_)
            | HandshakeError::Principal(_) => {
                rejection_log.log_handshake(&self.info, error, now);
                CloseReason::HandshakeFailed
            }
        }
    }

    fn advance_login(&mut self, stage: LoginStage) {
        if let Some(login) = &mut self.login {
            login.advance(stage);
        }
    }

    /// Applies what the service has reported about the login to the next frame.
    fn update_login(&mut self) {
        if self.login.is_none() || self.handshake.is_some() || self.decoder.is_mid_frame() {
            return;
        }
        if self.listener.security.requires_login && !self.info.is_logged_in() {
            return self.decoder.expect_bare_tokens(self.info.expects_bare_tokens());
        }
        self.login = None;
        self.decoder.expect_bare_tokens(false);
        self.decoder.set_bytes_max(self.limits().config.request_bytes_max as usize);
    }

    /// Accounts for the input of a muted connection, or ends a mute that has expired. The client
    /// isn't at fault for a mute, so its time counts neither as idle nor as stalled.
    fn update_mute(&mut self, now: Instant) {
        let Some(until) = self.info.muted_until() else { return };
        let bytes = if until > now { self.unhandled_bytes() } else { 0 };
        self.listener.limits.muted_input.resize(&mut self.muted_input, bytes);
        if self.muted_input.overflows {
            if self.unfinished_bytes() > 0 && self.handle.stalled_since().is_none() {
                self.handle.set_stalled_since(self.limits().clock(now));
            }
            return;
        }
        if until > now {
            self.account.stop_waiting();
            return self.handle.set_stalled_since(0);
        }
        self.info.unmute(until);
        self.deadlines.on_unmuted(now);
        if self.unfinished_bytes() > 0 {
            self.handle.set_stalled_since(self.limits().clock(now));
        }
    }

    fn is_muted(&self) -> bool {
        self.info.muted_until().is_some() && !self.muted_input.overflows
    }

    fn may_handle(&self) -> bool {
        let in_flight_max = match self.login {
            Some(_) => 1,
            None => self.limits().config.requests_in_flight_max as usize,
        };
        !self.input_ended
            && !self.is_muted()
            && self.waiting.is_none()
            && self.costly.is_none()
            && self.replies.len() < in_flight_max
            && self.replies.output_bytes() < self.output_bytes_max()
    }

    fn read(&mut self, cx: &mut Context<'_>, now: Instant) -> Result<bool, CloseReason> {
        // Wait for memory only if there are bytes to read. A connection whose client has stopped
        // sending leaves the wait queue, so that it can be evicted.
        match self.socket.poll_read_ready(cx) {
            Poll::Pending => {
                self.account.stop_waiting();
                return Ok(false);
            }
            Poll::Ready(ready) => ready.map_err(|_| CloseReason::Disconnected)?,
        }
        let Connection { socket, decoder, account, listener, .. } = self;
        let config = &listener.limits.config;
        let trickles =
            || decoder.allocated_bytes() > 0 && trickles(socket, decoder.missing_bytes(), config);
        if !account.may_use_reserve(|| socket.unread_bytes()) && !account.may_read(trickles) {
            // If the client left in mid-request, the request never completes, so do not wait for
            // memory.
            let is_over = trickles() && socket.is_peer_closed();
            return if is_over { Err(CloseReason::Disconnected) } else { Ok(false) };
        }
        self.arrived = now;
        // During a mute, this read may complete the partial request, but must not begin another.
        self.muted_input.overflows = false;
        let bytes_max = self.read_bytes_max();
        let read = if self.socket.tls.is_some() {
            self.read_tls(bytes_max)
        } else if self.decoder.missing_bytes() >= DIRECT_BYTES_MIN {
            self.read_direct()
        } else {
            self.read_scratch(bytes_max)
        };
        let count = match read {
            Ok(0) => return Err(CloseReason::Disconnected),
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(true),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(CloseReason::Malformed);
            }
            Err(_) => return Err(CloseReason::Disconnected),
        };
        self.advance_login(LoginStage::Sending);
        self.local_metrics.received += count as u64;
        self.deadlines.on_received(now, count as u64);
        if self.unfinished_bytes() == 0 {
            self.handle.set_stalled_since(0);
        } else if self.deadlines.has_progressed() {
            self.handle.set_stalled_since(self.limits().clock(now));
        }
        Ok(true)
    }

    fn read_bytes_max(&self) -> usize {
        if self.login.is_some() {
            LOGIN_READ_BYTES
        } else if self.muted_input.has_overflowed {
            SCRATCH_BYTES.min(self.decoder.missing_bytes() + READ_AHEAD_BYTES)
        } else if self.was_last_request_large && self.socket.tls.is_none() {
            self.decoder.missing_bytes() + START_BYTES
        } else {
            SCRATCH_BYTES
        }
    }

    fn read_direct(&mut self) -> io::Result<usize> {
        let mut buffer =
            self.decoder.body_mut().expect("a partially read request must have a buffer");
        let requested = buffer.remaining_mut();
        let count = self.socket.read_spare(buffer.get_mut(), requested)?;
        if let Some(frame) = self.decoder.take_frame() {
            self.handle_frame(frame);
        }
        Ok(count)
    }

    fn read_scratch(&mut self, bytes_max: usize) -> io::Result<usize> {
        SCRATCH.with_borrow_mut(|scratch| {
            let count = self.socket.read(&mut scratch[..bytes_max])?;
            let mut input = &scratch[..count];
            if self.is_muted() {
                self.decoder.fill(&mut input);
                if let Some(frame) = self.decoder.take_frame() {
                    self.handle_frame(frame);
                }
            }
            self.handle_input(input);
            Ok(count)
        })
    }

    /// Reads once and decrypts every complete record, so that no request waits inside the session
    /// while the socket is empty. A partial request receives its bytes directly.
    fn read_tls(&mut self, bytes_max: usize) -> io::Result<usize> {
        PLAINTEXT.with_borrow_mut(|plaintext| {
            plaintext.clear();
            let count = SCRATCH.with_borrow_mut(|scratch| {
                self.socket.read_tls(&mut scratch[..bytes_max], |mut record| {
                    self.decoder.fill(&mut record);
                    plaintext.extend_from_slice(record);
                })
            })?;
            if let Some(frame) = self.decoder.take_frame() {
                self.handle_frame(frame);
            }
            self.handle_input(plaintext);
            Ok(count)
        })
    }

    /// Handles the requests in a thread-local buffer, and copies those that must wait.
    fn handle_input(&mut self, mut input: &[u8]) {
        self.handle_requests(&mut input);
        self.keep_leftover(input);
    }

    fn keep_leftover(&mut self, rest: &[u8]) {
        if !rest.is_empty() && !self.input_ended {
            self.leftover = Bytes::copy_from_slice(rest);
            self.leftover_bytes = rest.len() as u64;
        }
    }

    /// Handles complete requests until a limit is reached or the input runs out.
    fn handle_requests(&mut self, rest: &mut &[u8]) {
        while !rest.is_empty() && self.may_handle() {
            match SPARE.with_borrow_mut(|spare| self.decoder.decode_reusing(rest, spare)) {
                Ok(Some(frame)) => {
                    let kept = SpareFrame::is_worth_reusing(&frame).then(|| frame.clone());
                    self.handle_frame(frame);
                    if let Some(frame) = kept {
                        SPARE.with_borrow_mut(|spare| spare.offer(frame));
                    }
                }
                Ok(None) => {
                    assert!(rest.is_empty(), "the request decoder left {} bytes unread", rest.len())
                }
                Err(error) => self.reject_frame(&error, rest),
            }
        }
    }

    /// Closes the connection after an invalid frame header. An HTTP client first gets an error
    /// page.
    fn reject_frame(&mut self, error: &FrameError, rest: &[u8]) {
        let now = Instant::now();
        let ListenerState { rejection_log, security, .. } = &*self.listener;
        rejection_log.log_rejected(&self.info, security, error, rest, now);
        if matches!(error, FrameError::TooLargeForApi { .. }) {
            self.listener.metrics.recent_refusals.too_large_for_api.record();
        }
        if *error == FrameError::Foreign(ForeignProtocol::Http) {
            let response = http_tls_rejection::http_error_response(self.service.http_address());
            let request =
                InFlightRequest { timer: PhaseTimer { api_key: NO_API, since: now }, bytes: 0 };
            self.replies.push(Reply::Ready(response), request);
        }
        self.close(reason_of(error));
    }

    fn handle_frame(&mut self, frame: Bytes) {
        self.advance_login(LoginStage::Requesting);
        self.was_last_request_large = frame.len() >= DIRECT_BYTES_MIN + START_BYTES;
        let cost = if self.decoder.expects_bare_tokens() { 0 } else { self.service.cost(&frame) };
        self.handle_request(frame, cost);
        self.update_login();
    }

    fn handle_request(&mut self, frame: Bytes, cost: u64) {
        self.deadlines.on_request();
        if cost >= COSTLY_BYTES && !self.account.may_decode(cost) {
            self.costly = Some((frame, cost));
            return;
        }
        let bytes = frame.len() as u64 + cost;
        let api_key = if self.decoder.expects_bare_tokens() { NO_API } else { api_key_of(&frame) };
        self.local_metrics.requests += 1;
        let spent: RecordPhase<'_> =
            &|key, phase, time| self.service.record_phase(key, phase, time);
        let mut timer = PhaseTimer { api_key, since: self.arrived };
        let now = Instant::now();
        timer.end(Phase::Queue, now, spent);
        self.check_abandoned(now);
        let handled = self.service.handle(&self.info, &self.state, frame, now);
        timer.end(Phase::Handle, Instant::now(), spent);
        self.account.decoded();
        self.accept(handled, InFlightRequest { timer, bytes });
    }

    fn accept(&mut self, handled: Handled, request: InFlightRequest) {
        match handled {
            Handled::Reply(reply) => self.replies.push(reply, request),
            Handled::ReplyAndClose(outgoing, reason) => {
                self.replies.push(Reply::Ready(outgoing), request);
                self.close(reason);
            }
            Handled::NoReply => {}
            Handled::Close(reason) => self.close(reason),
            Handled::Wait(waiting) => self.waiting = Some((waiting, request)),
        }
    }

    /// Closes the connection once the responses to earlier requests are written.
    fn close(&mut self, reason: CloseReason) {
        self.end_input();
        self.replies.push_close(reason);
    }

    fn end_input(&mut self) {
        if !self.input_ended {
            self.input_ended = true;
            self.leftover.clear();
            self.costly = None;
            let request_bytes_max = self.limits().config.request_bytes_max;
            self.decoder = FrameDecoder::new(request_bytes_max as usize);
            self.handle.set_stalled_since(0);
        }
    }

    /// Updates the connection's memory account and the listener's metrics.
    fn update_accounting(&mut self) {
        let waiting = self.waiting.as_ref().map_or(0, |(_, request)| request.bytes);
        let (unhandled, unfinished) = match self.muted_input.bytes {
            0 => (self.unhandled_bytes(), self.unfinished_bytes()),
            _ => (0, 0),
        };
        self.account.set_usage(self.replies.request_bytes() + waiting + unhandled, unfinished);
        let metrics = &self.listener.metrics;
        if self.local_metrics.received > 0 {
            metrics.received_bytes.inc_by(std::mem::take(&mut self.local_metrics.received));
        }
        if self.local_metrics.requests > 0 {
            metrics.requests.inc_by(std::mem::take(&mut self.local_metrics.requests));
        }
        self.local_metrics.in_flight(&self.listener, self.replies.len());
    }

    /// Returns the memory held by all input that no handler has received.
    fn unhandled_bytes(&self) -> u64 {
        let leftover = if self.leftover.is_empty() { 0 } else { self.leftover_bytes };
        let costly = self.costly.as_ref().map_or(0, |(frame, _)| frame.len() as u64);
        leftover + costly + self.unfinished_bytes()
    }

    /// Returns the memory held by the partially received request.
    fn unfinished_bytes(&self) -> u64 {
        self.decoder.allocated_bytes() as u64
    }

    fn limits(&self) -> &Limits {
        &self.listener.limits
    }

    fn output_bytes_max(&self) -> usize {
        self.limits().config.output_bytes_max as usize
    }
}

impl<S: Service> Future for Connection<S> {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let connection = self.get_mut();
        match connection.advance(cx, Instant::now()) {
            Ok(()) => Poll::Pending,
            Err(reason) => {
                connection.closing = Some(reason);
                Poll::Ready(())
            }
        }
    }
}

impl<S: Service> Drop for Connection<S> {
    fn drop(&mut self) {
        // The task is dropped without a close reason only when the runtime shuts down.
        let reason = self.closing.unwrap_or(CloseReason::Shutdown);
        self.local_metrics.in_flight(&self.listener, 0);
        self.account.release();
        self.listener.limits.muted_input.resize(&mut self.muted_input, 0);
        self.listener.closed(self.info.peer, reason);
    }
}

impl LocalMetrics {
    fn in_flight(&mut self, listener: &ListenerState, in_flight: usize) {
        if in_flight != self.in_flight {
            listener.metrics.in_flight.add(in_flight as i64 - self.in_flight as i64);
            self.in_flight = in_flight;
        }
    }
}

/// Returns the API key, which is the first field of a request frame.
fn api_key_of(frame: &Bytes) -> i16 {
    let key = frame.first_chunk().expect("a request frame must start with an API key");
    i16::from_be_bytes(*key)
}

fn reason_of(error: &FrameError) -> CloseReason {
    match error {
        FrameError::TooSmall { .. } | FrameError::Foreign(_) => CloseReason::Malformed,
        FrameError::NotServed { .. } => CloseReason::Unsupported,
        FrameError::TooLarge { .. } | FrameError::TooLargeForApi { .. } => CloseReason::Oversized,
    }
}
