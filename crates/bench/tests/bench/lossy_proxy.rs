//! A TCP proxy between clients and a broker that drops requests or responses.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

/// The data that the proxy drops on each connection, after forwarding a few kilobytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Closes the connection in the middle of a request.
    Requests,
    /// Drops responses and then closes the connection: the broker has handled requests without the
    /// client knowing.
    Responses,
    /// Drops one chunk of response bytes but keeps the connection open.
    Silence,
}

/// The number of connections that lose data. Later connections are reliable, so that a response of
/// any size eventually gets through.
const LOSSES: usize = 100;
/// The read timeout, chosen to be longer than any test.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Starts a proxy for the broker at `upstream`, and returns its address.
pub fn start(upstream: SocketAddr, loss: Loss) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let address = listener.local_addr().expect("bound");
    thread::spawn(move || {
        // The byte limit differs per connection, but is the same in every run.
        for (client, number) in listener.incoming().zip(0..) {
            let client = client.expect("a connection");
            let broker = TcpStream::connect(upstream).expect("the broker listens");
            let bytes =
                if number < LOSSES { 2_000 + number * 7_919 % 20_000 } else { usize::MAX / 20 };
            thread::spawn(move || forward(&client, &broker, loss, bytes));
        }
    });
    address
}

fn forward(client: &TcpStream, broker: &TcpStream, loss: Loss, bytes: usize) {
    let (requests_max, responses_max) =
        if loss == Loss::Requests { (bytes * 20, usize::MAX) } else { (usize::MAX, bytes) };
    thread::scope(|scope| {
        scope.spawn(|| {
            // Forward only half of the last chunk, so the broker gets a partial request.
            let _ = copy(client, broker, requests_max, |piece| &piece[..piece.len() / 2]);
            close_both(client, broker);
        });
        let lost = copy(broker, client, responses_max, |_| &[]);
        if loss == Loss::Silence && lost.is_ok() {
            let _ = copy(broker, client, usize::MAX, |piece| piece);
        }
        close_both(client, broker);
    });
}

/// Copies bytes until `bytes_max` is exceeded. The chunk that exceeds it is passed through `last`
/// before it is written.
fn copy(
    mut from: &TcpStream,
    mut to: &TcpStream,
    bytes_max: usize,
    last: impl Fn(&[u8]) -> &[u8],
) -> io::Result<()> {
    from.set_read_timeout(Some(IDLE_MAX))?;
    let (mut buffer, mut carried) = (vec![0; 64 * 1024], 0);
    loop {
        let count = from.read(&mut buffer)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        carried += count;
        if carried > bytes_max {
            return to.write_all(last(&buffer[..count]));
        }
        to.write_all(&buffer[..count])?;
    }
}

fn close_both(client: &TcpStream, broker: &TcpStream) {
    // Ignore errors: either socket may already be closed.
    let _ = client.shutdown(Shutdown::Both);
    let _ = broker.shutdown(Shutdown::Both);
}
