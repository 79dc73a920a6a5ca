//! Collects the lines that child processes print.

use std::{
    io::{self, Read as _},
    os::fd::OwnedFd,
    sync::{Arc, Mutex, MutexGuard},
    thread::{self, JoinHandle},
};

use rustix::event::{PollFd, PollFlags, poll};

/// The output of a process, or of several that run one after the other.
#[derive(Default)]
pub struct ProcessLog(Arc<Mutex<Collected>>);

#[derive(Default)]
struct Collected {
    lines: Vec<String>,
    /// The open pipes, each with its unfinished line.
    pipes: Vec<(Arc<io::PipeReader>, Vec<u8>)>,
}

impl ProcessLog {
    /// Starts a thread that keeps `output` from filling up. It ends when the process closes it.
    pub fn collect(&self, output: impl Into<OwnedFd>) -> JoinHandle<()> {
        let pipe = Arc::new(io::PipeReader::from(output.into()));
        rustix::io::ioctl_fionbio(&pipe, true).expect("a pipe of ours");
        self.drain().pipes.push((Arc::clone(&pipe), Vec::new()));
        let log = ProcessLog(Arc::clone(&self.0));
        thread::spawn(move || {
            while log.drain().pipes.iter().any(|(open, _)| Arc::ptr_eq(open, &pipe)) {
                // After an interruption, the next round polls again.
                let _ = poll(&mut [PollFd::new(&pipe, PollFlags::IN)], None);
            }
        })
    }

    /// Returns every line that was printed before this call, however far the threads lag. So a
    /// test that has a response also has the lines that the broker logged before it.
    pub fn lines(&self) -> Vec<String> {
        self.drain().lines.clone()
    }

    fn drain(&self) -> MutexGuard<'_, Collected> {
        let mut collected = self.0.lock().expect("no reader panics");
        let Collected { lines, pipes } = &mut *collected;
        pipes.retain_mut(|(pipe, text)| {
            // An open pipe ends the read with `WouldBlock`, and `text` keeps what was read.
            let is_open = (&**pipe).read_to_end(text).is_err();
            let last_newline = text.iter().rposition(|byte| *byte == b'\n');
            let end = if is_open { last_newline.map_or(0, |at| at + 1) } else { text.len() };
            lines.extend(String::from_utf8_lossy(&text[..end]).lines().map(str::to_owned));
            text.drain(..end);
            is_open
        });
        collected
    }
}
