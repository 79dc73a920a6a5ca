//! Stands between clients and a broker, and loses what it should pass on.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    thread,
    time::Duration,
};

/// What is lost on each connection, once it has carried some kilobytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// The connection, in the middle of a request.
    Requests,
    /// Answers, and then the connection: the broker has done what nobody hears of.
    Answers,
    /// Answers only: the connection stays, and is silent.
    Silence,
}

/// Connections that lose something. Those that come after them are whole, so that an answer of any
/// size gets through in the end.
const LOSSES: usize = 100;
/// Longer than any test.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// Starts a proxy for the broker at `upstream`; gives its address.
pub fn start(upstream: SocketAddr, loss: Loss) -> SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let address = listener.local_addr().expect("bound");
    thread::spawn(move || {
        // Each connection carries another amount, the same in each run.
        for (client, number) in listener.incoming().zip(0..) {
            let client = client.expect("a connection");
            let broker = TcpStream::connect(upstream).expect("the broker listens");
            let bytes =
                if number < LOSSES { 2_000 + number * 7_919 % 20_000 } else { usize::MAX / 20 };
            thread::spawn(move || carry(&client, &broker, loss, bytes));
        }
    });
    address
}

fn carry(client: &TcpStream, broker: &TcpStream, loss: Loss, bytes: usize) {
    let (requests_max, answers_max) =
        if loss == Loss::Requests { (bytes * 20, usize::MAX) } else { (usize::MAX, bytes) };
    thread::scope(|scope| {
        scope.spawn(|| {
            // Half a request arrives.
            let _ = copy(client, broker, requests_max, |piece| &piece[..piece.len() / 2]);
            cut(client, broker);
        });
        let lost = copy(broker, client, answers_max, |_| &[]);
        if loss == Loss::Silence && lost.is_ok() {
            let _ = copy(broker, client, usize::MAX, |piece| piece);
        }
        cut(client, broker);
    });
}

/// Passes bytes on; the piece that goes beyond `bytes_max` is passed on as `last` makes it.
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

fn cut(client: &TcpStream, broker: &TcpStream) {
    // Whichever is closed already needs no closing.
    let _ = client.shutdown(Shutdown::Both);
    let _ = broker.shutdown(Shutdown::Both);
}
