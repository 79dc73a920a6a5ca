//! Questions to one node, many at a time over one connection, and their answers.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::{
    network::{
        link::{Hears, Traffic},
        outgoing::Cargo,
    },
    requests::request::{AskError, Request},
    shared::lock,
    wire::{Broken, Frame, PROTOCOL_VERSION, Question, Reply},
};

/// Most questions that may wait for a connection.
const QUEUE_MAX: usize = 64;
/// A question under way takes one place, and one more for each of these bytes.
const PLACE_BYTES: usize = 64 << 10;
/// Places of one connection.
pub(crate) const PLACES_MAX: usize = 512;

/// How many places a question of this length takes.
pub(crate) fn places(bytes: usize) -> usize {
    1 + bytes / PLACE_BYTES
}

/// Asks one node.
#[derive(Clone)]
pub(crate) struct Asker {
    queue: mpsc::Sender<Asked>,
    places: Arc<Semaphore>,
    answers: Answers,
}

struct Asked {
    number: u64,
    question: Question,
    /// The question in the newest protocol version.
    frame: Frame,
    waits: Waits,
}

/// Whoever waits for an answer, and the places that the question takes until it comes.
struct Waits {
    reply: oneshot::Sender<Result<Reply, AskError>>,
    _places: OwnedSemaphorePermit,
}

/// Hands questions to a connection.
pub(crate) struct AskedQuestions {
    queue: mpsc::Receiver<Asked>,
    /// Taken from the queue and not sent.
    first: Option<Asked>,
    answers: Answers,
}

/// Brings replies to those who wait, by the numbers of their questions.
#[derive(Clone, Default)]
pub(crate) struct Answers(Arc<Awaited>);

#[derive(Default)]
struct Awaited {
    numbers: AtomicU64,
    waiting: Mutex<HashMap<u64, Waits>>,
    /// Nobody waits for these any more, and the other node doesn't know it.
    given_up: Mutex<Vec<u64>>,
    gave_up: Notify,
}

pub(crate) fn asker() -> (Asker, AskedQuestions, Answers) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    let answers = Answers::default();
    let asked = AskedQuestions { queue: receiver, first: None, answers: answers.clone() };
    let places = Arc::new(Semaphore::new(PLACES_MAX));
    (Asker { queue: sender, places, answers: answers.clone() }, asked, answers)
}

impl Asker {
    pub(crate) async fn ask(&self, question: Question) -> Result<Reply, AskError> {
        let stopped = || AskError::NotAsked { why: "this node is stopping".to_owned() };
        let number = self.answers.0.numbers.fetch_add(1, Ordering::Relaxed);
        let frame = question.frame(number);
        let (bytes, limit) = (frame.body_bytes(), frame.kind.bytes_max());
        if bytes > limit {
            let why = format!("{bytes} bytes are too many for a request between nodes ({limit})");
            return Err(AskError::NotAsked { why });
        }
        let places = Arc::clone(&self.places).acquire_many_owned(places(bytes) as u32).await;
        let places = places.map_err(|_| stopped())?;
        let (reply, answer) = oneshot::channel();
        let waits = Waits { reply, _places: places };
        // What else is asked is done at once, or done though nobody waits.
        let is_long = matches!(question, Question::Request(Request::Fetch(_)));
        let asked = Asked { number, question, frame, waits };
        self.queue.send(asked).await.map_err(|_| stopped())?;
        let _patience = is_long.then(|| Patience { answers: &self.answers.0, number });
        answer
            .await
            .unwrap_or_else(|_| Err(AskError::NoAnswer { why: "this node is stopping".to_owned() }))
    }
}

/// Tells the other node when nobody waits for an answer any more.
struct Patience<'a> {
    answers: &'a Awaited,
    number: u64,
}

impl Drop for Patience<'_> {
    fn drop(&mut self) {
        if lock(&self.answers.waiting).contains_key(&self.number) {
            lock(&self.answers.given_up).push(self.number);
            self.answers.gave_up.notify_one();
        }
    }
}

impl Traffic for AskedQuestions {
    async fn next(&mut self, version: u32) -> Option<Frame> {
        let answers = Arc::clone(&self.answers.0);
        loop {
            if let Some(number) = lock(&answers.given_up).pop() {
                return Question::GiveUp.frame_in(version, number);
            }
            tokio::select! {
                is_there = self.wait() => if !is_there {
                    return None;
                },
                () = answers.gave_up.notified() => continue,
            }
            let Some(Asked { number, question, frame, waits }) = self.first.take() else {
                continue;
            };
            let frame = match version {
                PROTOCOL_VERSION => Some(frame),
                older => question.frame_in(older, number),
            };
            let Some(frame) = frame else {
                let _ = waits.reply.send(Err(AskError::Unsupported { version }));
                continue;
            };
            // Whoever gives up after this look finds the question among those that wait.
            let mut waiting = lock(&answers.waiting);
            if !waiting.entry(number).insert_entry(waits).get().reply.is_closed() {
                return Some(frame);
            }
            waiting.remove(&number);
        }
    }
}

impl Cargo for AskedQuestions {
    async fn wait(&mut self) -> bool {
        if self.first.is_none() {
            self.first = self.queue.recv().await;
        }
        self.first.is_some()
    }

    fn is_over(&self) -> bool {
        self.first.is_none() && self.queue.is_closed() && self.queue.is_empty()
    }

    fn give_up(&mut self, broken: &Broken, was_open: bool) -> u64 {
        let sent = std::mem::take(&mut *lock(&self.answers.0.waiting));
        lock(&self.answers.0.given_up).clear();
        for waits in sent.into_values() {
            let _ = waits.reply.send(Err(AskError::NoAnswer { why: broken.to_string() }));
        }
        if !was_open {
            let queued = std::iter::from_fn(|| self.queue.try_recv().ok());
            // Whoever hears of it may ask again at once. That question is for the next attempt.
            let unsent: Vec<Asked> = self.first.take().into_iter().chain(queued).collect();
            for asked in unsent {
                let why = broken.to_string();
                let _ = asked.waits.reply.send(Err(AskError::NotAsked { why }));
            }
        }
        0
    }
}

impl Hears for Answers {
    fn round_trip(&self, _round_trip: Duration) {}

    fn reply(&self, frame: Frame, version: u32) -> Result<(), Broken> {
        let (number, reply) = Reply::parse(&frame, version)?;
        let Some(waits) = lock(&self.0.waiting).remove(&number) else {
            return Err(Broken::Bad("answered a question that nobody asked".to_owned()));
        };
        let _ = waits.reply.send(Ok(reply)); // whoever asked may be gone
        Ok(())
    }
}
