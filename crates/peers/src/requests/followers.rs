//! Answers followers, on the runtime that serves clients.
//!
//! What a follower has on its disk counts at once: neither a fetch that waits for records nor the
//! records that are being sent keep this node from hearing it.

use std::{collections::HashMap, sync::Arc};

use futures_util::{
    StreamExt as _,
    future::{AbortHandle, Abortable, Aborted},
    stream::FuturesUnordered,
};
use tidelog_types::ErrorCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::{
    discovery::introduction::Introduction,
    network::{
        connection::{Reader, Writer},
        incoming::reply_frame,
    },
    requests::{
        questions::{PLACES_MAX, places},
        request::{Answer, PeerService, Request},
    },
    wire::{Broken, Frame, Kind, Question, Reply, Sending},
};

/// Most frames that wait to be written. With more, nothing is read.
const REPLIES_MAX: usize = 1024;
/// Most fetches of one follower that are answered at once, until the records are on their way. It
/// sends the next one when it has an answer, or gave up.
const FETCHES_MAX: usize = 2;

/// A frame to be written, and the place that it takes until then.
type Waiting = (Frame, Option<OwnedSemaphorePermit>);

/// An answer, and the place that it takes until it is written.
type Answered = (Answer, Option<OwnedSemaphorePermit>);

/// Answers one follower until its connection breaks.
pub(crate) async fn hear_follower(
    service: &Arc<dyn PeerService>,
    (reader, writer): (Reader, Writer),
    it: &Introduction,
) -> Result<(), Broken> {
    let (replies, queue) = mpsc::channel(REPLIES_MAX);
    tokio::select! {
        biased; // what was heard is answered in one go
        ended = hear(service, reader, it, replies) => ended,
        ended = write(writer, queue) => ended,
    }
}

async fn hear(
    service: &Arc<dyn PeerService>,
    mut reader: Reader,
    it: &Introduction,
    replies: mpsc::Sender<Waiting>,
) -> Result<(), Broken> {
    reader.accept(&[Kind::Ping, Kind::Question]);
    let version = reader.version;
    let fetches = Arc::new(Semaphore::new(FETCHES_MAX));
    let mut under_way = FuturesUnordered::new();
    let mut asked = Asked::default();
    loop {
        let waiting = tokio::select! {
            biased;
            Some((number, answered)) = under_way.next(), if !under_way.is_empty() => {
                asked.end(number);
                reply(version, number, answered)
            }
            frame = reader.read_from_living() => {
                let frame = frame?;
                if frame.kind == Kind::Question {
                    match Question::parse(&frame, version)? {
                        (number, Question::GiveUp) => asked.give_up(number),
                        (number, Question::Request(request)) => {
                            let gives_up = asked.begin(number, places(frame.body_bytes()))?;
                            let answer = answer(service, it, request, Arc::clone(&fetches));
                            let answer = Abortable::new(answer, gives_up);
                            under_way.push(async move { (number, answer.await) });
                        }
                        _ => return Err(Broken::Bad("sent a snapshot as a follower".to_owned())),
                    }
                }
                (Frame::ACK, None)
            }
        };
        if replies.send(waiting).await.is_err() {
            return Err(Broken::Closed);
        }
    }
}

async fn answer(
    service: &Arc<dyn PeerService>,
    it: &Introduction,
    request: Request,
    fetches: Arc<Semaphore>,
) -> Answered {
    let place = match request {
        Request::Fetch(_) => fetches.acquire_owned().await.ok(),
        _ => None,
    };
    (service.answer(it, request).await, place)
}

/// Every question has one reply, also where nobody waits for it.
fn reply(version: u32, number: u64, answered: Result<Answered, Aborted>) -> Waiting {
    let (answer, place) = answered.unwrap_or_else(|Aborted| {
        let message = "whoever asked has given up".to_owned();
        (Answer::Refused { code: ErrorCode::RequestTimedOut, message }, None)
    });
    (reply_frame(version, number, Reply::Answer(answer)), place)
}

/// Writes whatever has gathered in one go.
async fn write(mut writer: Writer, mut queue: mpsc::Receiver<Waiting>) -> Result<(), Broken> {
    while let Some((frame, place)) = queue.recv().await {
        let (mut sending, mut places) = (Sending::from(frame), vec![place]);
        while let Ok((frame, place)) = queue.try_recv() {
            sending.add(frame);
            places.push(place);
        }
        writer.write_to_living(sending).await?;
    }
    Err(Broken::Closed)
}

/// The questions that have no answer yet.
#[derive(Default)]
struct Asked {
    by_number: HashMap<u64, (AbortHandle, usize)>,
    places_taken: usize,
}

impl Asked {
    fn begin(
        &mut self,
        number: u64,
        places: usize,
    ) -> Result<futures_util::future::AbortRegistration, Broken> {
        let (gives_up, registration) = AbortHandle::new_pair();
        self.places_taken += places;
        if self.places_taken > PLACES_MAX {
            return Err(Broken::Bad("asked too much at once".to_owned()));
        }
        if self.by_number.insert(number, (gives_up, places)).is_some() {
            return Err(Broken::Bad(format!("asked two questions with the number {number}")));
        }
        Ok(registration)
    }

    fn end(&mut self, number: u64) {
        let (_, places) = self.by_number.remove(&number).expect("it began");
        self.places_taken -= places;
    }

    /// The reply may be on its way already.
    fn give_up(&self, number: u64) {
        self.by_number.get(&number).iter().for_each(|(gives_up, _)| gives_up.abort());
    }
}
