//! Opens batches on a thread of its own: a small one may take milliseconds, which no connection
//! and no other reader of the log shall wait for.

use std::{io, sync::Arc, thread};

use crossbeam::channel::{Receiver, Sender, bounded};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes of all batches that are on their way from the disk, wait to be opened or are.
const ROOM_BYTES: usize = 64 << 20;
/// Bytes that room is given in.
const SHARE_BYTES: usize = 64 << 10;
/// Searches that may have room: each has a share at least.
const SHARES: usize = ROOM_BYTES / SHARE_BYTES;

type Walk = (Box<dyn FnOnce() + Send>, WalkerRoom);

/// The way to the thread, which ends with the last of these.
#[derive(Clone)]
pub(crate) struct RecordWalker {
    walks: Sender<Walk>,
    room: Arc<Semaphore>,
}

/// Held for as long as there are batches in memory to be opened.
pub(crate) struct WalkerRoom {
    _permit: Option<OwnedSemaphorePermit>,
}

impl RecordWalker {
    /// Starts the thread.
    ///
    /// # Errors
    /// When the system gives none.
    pub fn start() -> io::Result<RecordWalker> {
        let (walks, queue): (Sender<Walk>, Receiver<Walk>) = bounded(SHARES);
        let run = move || queue.into_iter().for_each(|(walk, _room)| walk());
        thread::Builder::new().name("record-walker".to_owned()).spawn(run)?;
        Ok(RecordWalker { walks, room: Arc::new(Semaphore::new(SHARES)) })
    }

    /// Waits for room for so many bytes, first come first served. Batches that need more than there
    /// is have it alone.
    pub async fn enter(&self, bytes: usize) -> WalkerRoom {
        let shares = bytes.div_ceil(SHARE_BYTES).clamp(1, SHARES);
        let shares = u32::try_from(shares).expect("a thousand");
        // Nobody closes it.
        WalkerRoom { _permit: Arc::clone(&self.room).acquire_many_owned(shares).await.ok() }
    }

    /// Has `walk` called on the thread. Never waits.
    pub fn queue(&self, room: WalkerRoom, walk: impl FnOnce() + Send + 'static) {
        // Those with room are no more than the queue holds.
        let _ = self.walks.try_send((Box::new(walk), room));
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::mpsc,
        task::{Context, Poll, Waker},
        thread,
    };

    use super::*;

    #[test]
    fn who_finds_no_room_waits_until_others_are_done() {
        let walker = RecordWalker::start().expect("a thread");
        let mut context = Context::from_waker(Waker::noop());
        let mut enter = |bytes| match pin!(walker.enter(bytes)).poll(&mut context) {
            Poll::Ready(room) => Some(room),
            Poll::Pending => None,
        };
        let (go, wait) = mpsc::sync_channel::<()>(1);
        let most = enter(ROOM_BYTES - SHARE_BYTES).expect("there is room");
        walker.queue(most, move || {
            let _ = wait.recv();
        });
        let last = enter(1).expect("there is room");
        assert!(enter(1).is_none());
        let (told, heard) = mpsc::sync_channel(1);
        walker.queue(last, move || told.send("opened").expect("it is heard"));
        drop(go);
        assert_eq!(heard.recv(), Ok("opened"));
        let alone = loop {
            match enter(10 * ROOM_BYTES) {
                Some(room) => break room,
                None => thread::yield_now(),
            }
        };
        assert!(enter(1).is_none());
        drop(alone);
        assert!(enter(1).is_some());
    }
}
