//! Waits for the user to press Enter, without blocking signal handling.

use std::{
    fs,
    io::{self, ErrorKind, IsTerminal as _},
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::time::sleep;

/// The interval for polling standard input, too short for a user to notice.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A listener for the Enter key on standard input, which may be a terminal or a pipe.
pub struct EnterKey {
    /// Whether Enter can still be pressed. False after end of input, as with `/dev/null`.
    pub is_possible: bool,
}

impl EnterKey {
    /// Checks whether standard input is open. Discards input that was typed earlier.
    pub fn detect() -> EnterKey {
        let is_possible = match read() {
            Ok(read) => read > 0,
            Err(error) => error.kind() == ErrorKind::WouldBlock,
        };
        EnterKey { is_possible }
    }

    /// Waits for Enter. Returns false if standard input ends instead.
    pub async fn pressed(&mut self) -> bool {
        while self.is_possible {
            match read() {
                Ok(1..) => return true,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    sleep(POLL_INTERVAL).await;
                }
                Ok(0) | Err(_) => self.is_possible = false,
            }
        }
        false
    }
}

/// Reads the available input without blocking.
fn read() -> io::Result<usize> {
    let stdin = io::stdin();
    let is_there = poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&Timespec::default()))? > 0;
    // The kernel stops a background process that reads from its terminal (SIGTTIN).
    if !is_there || stdin.is_terminal() && is_in_background() {
        return Err(ErrorKind::WouldBlock.into());
    }
    Ok(rustix::io::read(&stdin, &mut [0; 1024])?)
}

/// Returns whether this process is in the background, as after `tidelog dev &`.
fn is_in_background() -> bool {
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The fields after the process name, which may contain spaces: state, parent, process group,
    // session, terminal, and the terminal's foreground group.
    let fields = stat.rsplit_once(')').map(|(_, fields)| fields.split_whitespace());
    let fields: Vec<&str> = fields.into_iter().flatten().collect();
    fields.get(2) != fields.get(5)
}
