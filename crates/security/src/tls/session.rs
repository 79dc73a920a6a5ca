//! One TLS connection over a non-blocking socket, for callers that are driven by readiness.
//!
//! The session hides no work from its caller. It passes on all plaintext as soon as it can decrypt
//! it, and it reports a write as complete only once the socket has all of it. So the socket's
//! readiness alone says when to call again.

use std::io::{self, BufRead as _, IoSlice, Write};

use rustls::{Connection, pki_types::CertificateDer};

/// The most plaintext that is encrypted for one write. It bounds the ciphertext that waits for a
/// slow reader.
const WRITE_BYTES_MAX: usize = 128 * 1024;

/// The TLS state of one connection. The caller owns the socket.
#[derive(Debug)]
pub struct TlsSession {
    connection: Connection,
    /// Plaintext bytes that are encrypted, and that [`TlsSession::write`] hasn't reported yet.
    unreported_bytes: usize,
    is_peer_closed: bool,
}

impl TlsSession {
    /// Wraps a new client or server connection.
    pub fn new(connection: impl Into<Connection>) -> TlsSession {
        let mut connection = connection.into();
        connection.set_buffer_limit(Some(WRITE_BYTES_MAX));
        TlsSession { connection, unreported_bytes: 0, is_peer_closed: false }
    }

    /// Returns whether the handshake needs more input. Call [`TlsSession::flush`] before each read
    /// of a handshake, and after its end.
    #[must_use]
    pub fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Returns whether the peer has sent `close_notify`, which ends its stream.
    #[must_use]
    pub fn is_peer_closed(&self) -> bool {
        self.is_peer_closed
    }

    /// Returns the peer's verified certificate chain, if it sent one.
    #[must_use]
    pub fn peer_certificates(&self) -> Option<&[CertificateDer<'static>]> {
        self.connection.peer_certificates()
    }

    /// Processes bytes from the socket, and passes the plaintext of each complete record to
    /// `on_plaintext`. Only an incomplete record stays in the session.
    ///
    /// # Errors
    /// If the handshake fails or a record is invalid. [`TlsSession::close`] then sends the alert.
    pub fn decrypt(
        &mut self,
        mut received: &[u8],
        mut on_plaintext: impl FnMut(&[u8]),
    ) -> Result<(), rustls::Error> {
        while !received.is_empty() && !self.is_peer_closed {
            // Reading from a slice fails only if a handshake message outgrows rustls's buffer.
            let too_large = |_| rustls::InvalidMessage::HandshakePayloadTooLarge;
            self.connection.read_tls(&mut received).map_err(too_large)?;
            self.is_peer_closed = self.connection.process_new_packets()?.peer_has_closed();
            let mut reader = self.connection.reader();
            while let Ok(plaintext @ [_, ..]) = reader.fill_buf() {
                let count = plaintext.len();
                on_plaintext(plaintext);
                reader.consume(count);
            }
        }
        Ok(())
    }

    /// Encrypts and writes the start of `plaintext`, and returns how many of its bytes are written.
    ///
    /// The session may have encrypted more than it reports, so the next call must continue with the
    /// first unreported byte, also after `WouldBlock`.
    ///
    /// # Errors
    /// `WouldBlock` if the socket is full. Any other error ends the connection.
    pub fn write(
        &mut self,
        socket: &mut impl Write,
        plaintext: &[IoSlice<'_>],
    ) -> io::Result<usize> {
        assert!(!self.is_handshaking(), "application data was written during the TLS handshake");
        if self.unreported_bytes == 0 {
            self.unreported_bytes = self.connection.writer().write_vectored(plaintext)?;
        }
        let mut sent = 0;
        let written = match self.send_records(socket, &mut sent) {
            Ok(()) => self.unreported_bytes,
            // The last byte stays unreported, so that the caller comes back for the rest.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                match sent.min(self.unreported_bytes.saturating_sub(1)) {
                    0 => return Err(error),
                    written => written,
                }
            }
            Err(error) => return Err(error),
        };
        self.unreported_bytes -= written;
        Ok(written)
    }

    /// Writes the pending handshake messages.
    ///
    /// # Errors
    /// `WouldBlock` if the socket is full. Any other error ends the connection.
    pub fn flush(&mut self, socket: &mut impl Write) -> io::Result<()> {
        self.send_records(socket, &mut 0)
    }

    /// Sends `close_notify`, or the alert of an earlier error, if the socket has room for it.
    pub fn close(&mut self, socket: &mut impl Write) {
        self.connection.send_close_notify();
        // The peer also notices the end of the stream.
        let _ = self.flush(socket);
    }

    /// Writes all pending records, and adds the bytes that the socket accepts to `sent`.
    fn send_records(&mut self, socket: &mut impl Write, sent: &mut usize) -> io::Result<()> {
        while self.connection.wants_write() {
            match self.connection.write_tls(socket) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => *sent += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
