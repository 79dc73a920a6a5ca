//! A listener's side of the TLS handshake.
//!
//! The connection's task moves the bytes. The cryptography runs on threads of its own, so that a
//! burst of new clients doesn't delay the requests of those that are connected.

use std::{
    future::Future,
    io,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, ready},
    thread,
};

use rustls::{ContentType, ServerConnection};
use tidelog_base::lock;
use tidelog_security::tls::{ServerTls, TlsError, TlsSession, remedy};
use tidelog_types::Principal;
use tokio::sync::{mpsc, oneshot};

use crate::{
    pending_logins::{LOGIN_BYTES_MAX, LOGIN_READ_BYTES},
    socket::Socket,
};

/// The maximum number of handshake threads. A node uses at most half of its cores for them.
const THREADS_MAX: usize = 4;
/// The maximum number of queued steps. Further connections wait for room, in order.
const QUEUED_MAX: usize = 64;

/// The handshake of one connection.
pub(crate) struct Handshake {
    tls: Arc<ServerTls>,
    threads: HandshakeThreads,
    received_bytes: usize,
    /// The step that a thread computes. It has the session meanwhile.
    in_flight: Option<Pin<Box<dyn Future<Output = Option<Step>> + Send>>>,
    /// The result, while the last messages wait to be written.
    established: Option<Established>,
}

/// The result of a successful handshake.
pub(crate) struct Established {
    /// The principal of the client's certificate, if it sent one.
    pub certificate: Option<Principal>,
    /// The start of the client's requests, which arrived with the end of the handshake.
    pub plaintext: Vec<u8>,
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The client left without sending anything, as a health check does.
    #[error("the client sent nothing")]
    Silent,
    #[error("the client doesn't speak TLS")]
    NotTls,
    #[error("the client closed the connection")]
    Abandoned,
    #[error("the client's handshake is longer than {LOGIN_BYTES_MAX} bytes")]
    TooLong,
    #[error(transparent)]
    Tls(#[from] rustls::Error),
    #[error(transparent)]
    Principal(#[from] TlsError),
}

/// The session after it has processed one read, and whether that completed the handshake.
struct Step {
    session: Option<Box<TlsSession>>,
    outcome: Result<Option<Established>, HandshakeError>,
}

/// The threads that compute the handshakes of all listeners. They end with the last clone.
#[derive(Debug, Clone)]
pub(crate) struct HandshakeThreads {
    jobs: mpsc::Sender<Box<dyn FnOnce() + Send>>,
}

impl Handshake {
    pub fn new(tls: Arc<ServerTls>, threads: HandshakeThreads) -> Handshake {
        Handshake { tls, threads, received_bytes: 0, in_flight: None, established: None }
    }

    /// Returns whether the client has sent anything.
    pub fn has_begun(&self) -> bool {
        self.received_bytes > 0
    }

    /// Advances the handshake. After a success, `socket` has the session.
    pub fn poll(
        &mut self,
        socket: &mut Socket,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Established, HandshakeError>> {
        loop {
            if let Some(in_flight) = &mut self.in_flight {
                let step = ready!(in_flight.as_mut().poll(cx)).ok_or(HandshakeError::Abandoned)?;
                self.in_flight = None;
                // After an error too, because the socket sends the session's alert when it closes.
                socket.tls = step.session;
                self.established = step.outcome?;
            }
            ready!(socket.poll_flush_handshake(cx)).map_err(|_| HandshakeError::Abandoned)?;
            if let Some(established) = self.established.take() {
                return Poll::Ready(Ok(established));
            }
            let received = ready!(self.poll_read(socket, cx))?;
            let (tls, session) = (Arc::clone(&self.tls), socket.tls.take());
            let step = self.threads.clone().run(move || Step::compute(&tls, session, &received));
            self.in_flight = Some(Box::pin(step));
        }
    }

    fn poll_read(
        &mut self,
        socket: &mut Socket,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Vec<u8>, HandshakeError>> {
        let mut buffer = [0; LOGIN_READ_BYTES];
        let count = loop {
            match ready!(socket.poll_read_ready(cx)).and_then(|()| socket.read(&mut buffer)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(0) | Err(_) if self.has_begun() => {
                    return Poll::Ready(Err(HandshakeError::Abandoned));
                }
                Ok(0) | Err(_) => return Poll::Ready(Err(HandshakeError::Silent)),
                Ok(count) => break count,
            }
        };
        // A plaintext client must get no alert: Java reads one as the length of a 352 MB response.
        if !self.has_begun() && ContentType::from(buffer[0]) != ContentType::Handshake {
            return Poll::Ready(Err(HandshakeError::NotTls));
        }
        self.received_bytes += count;
        if self.received_bytes > LOGIN_BYTES_MAX {
            return Poll::Ready(Err(HandshakeError::TooLong));
        }
        Poll::Ready(Ok(buffer[..count].to_vec()))
    }
}

impl HandshakeError {
    /// Returns what the operator can do about the failure, if that is known.
    pub fn remedy(&self) -> Option<&'static str> {
        match self {
            HandshakeError::Tls(error) => remedy(error),
            HandshakeError::Abandoned => Some(
                "check that the client trusts this listener's certificate, and that the \
                 certificate names the host that the client connects to",
            ),
            HandshakeError::Silent
            | HandshakeError::NotTls
            | HandshakeError::TooLong
            | HandshakeError::Principal(_) => None,
        }
    }
}

impl Step {
    /// Processes `received`. The first step creates the session, with the current certificate.
    fn compute(tls: &ServerTls, mut session: Option<Box<TlsSession>>, received: &[u8]) -> Step {
        let outcome = Step::advance(tls, &mut session, received);
        Step { session, outcome }
    }

    fn advance(
        tls: &ServerTls,
        session: &mut Option<Box<TlsSession>>,
        received: &[u8],
    ) -> Result<Option<Established>, HandshakeError> {
        let session = match session {
            Some(session) => session,
            None => session.insert(Box::new(TlsSession::new(ServerConnection::new(tls.config())?))),
        };
        let mut plaintext = Vec::new();
        session.decrypt(received, |record| plaintext.extend_from_slice(record))?;
        if session.is_handshaking() {
            return Ok(None);
        }
        let certificate = session.peer_certificates().map(|chain| tls.principal(chain));
        Ok(Some(Established { certificate: certificate.transpose()?, plaintext }))
    }
}

impl HandshakeThreads {
    pub fn start() -> io::Result<HandshakeThreads> {
        let (jobs, queue) = mpsc::channel::<Box<dyn FnOnce() + Send>>(QUEUED_MAX);
        let queue = Arc::new(Mutex::new(queue));
        let cores = thread::available_parallelism().map_or(1, std::num::NonZero::get);
        for _ in 0..(cores / 2).clamp(1, THREADS_MAX) {
            let queue = Arc::clone(&queue);
            thread::Builder::new().name("tls-handshake".to_owned()).spawn(move || {
                // The closure releases the lock before the job runs.
                std::iter::from_fn(|| lock(&queue).blocking_recv()).for_each(|job| job());
            })?;
        }
        Ok(HandshakeThreads { jobs })
    }

    /// Runs `compute` on a thread, unless the caller has left by then. Returns `None` if the
    /// threads have ended.
    async fn run(self, compute: impl FnOnce() -> Step + Send + 'static) -> Option<Step> {
        let (sender, receiver) = oneshot::channel();
        let job = move || {
            if !sender.is_closed() {
                let _ = sender.send(compute());
            }
        };
        self.jobs.send(Box::new(job)).await.ok()?;
        receiver.await.ok()
    }
}
