//! Connections that other nodes open: who may speak, and what becomes of what they say.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tidelog_types::{ErrorCode, Uuid};
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    task::JoinHandle,
    time::{sleep, timeout},
};
use tracing::{error, warn};

use crate::{
    discovery::{book::Book, introduction::Introduction},
    network::{
        connection::{Heard, Reader, SILENCE_MAX, Writer, split, take_over},
        kafka_clients::{WRONG_LISTENER, is_kafka_client, offer_no_apis},
        link::PING_EVERY,
    },
    requests::{
        followers::hear_follower,
        questions::{PLACES_MAX, places},
        request::{Answer, Request},
    },
    shared::{PeersInner, lock},
    wire::{
        Broken, Frame, GROUP, Hello, Kind, Purpose, Question, Reply, Welcome, raft_messages,
        refusal,
    },
};

/// Most connections that have not said who they are.
const STRANGERS_MAX: usize = 64;
/// How long one may take to say it.
const HELLO_PATIENCE: Duration = Duration::from_secs(2);
/// Most connections of other nodes.
const CONNECTIONS_MAX: usize = 4096;
/// How long to rest when the system can't accept, mostly for lack of file descriptors.
const ACCEPT_REST: Duration = Duration::from_millis(100);
/// After so long without another piece the part of a snapshot is forgotten.
const SNAPSHOT_KEPT: Duration = Duration::from_secs(30);

/// The connections of other nodes: one for each node and purpose, because what comes later on an
/// old one must not mix with what comes on the new one.
#[derive(Default)]
pub(crate) struct Accepted {
    by_node: Mutex<BTreeMap<(u64, Purpose), AcceptedConnection>>,
}

struct AcceptedConnection {
    incarnation_id: Uuid,
    heard: Heard,
    task: JoinHandle<()>,
}

impl Accepted {
    /// Takes a connection in, and ends the one whose place it takes, as well as all of the process
    /// that ran before in the same directory. Returns the task of the former.
    fn insert(
        &self,
        it: &Introduction,
        purpose: Purpose,
        (heard, task): (Heard, JoinHandle<()>),
    ) -> Option<JoinHandle<()>> {
        let mut by_node = lock(&self.by_node);
        let of_node = (it.raft_id, Purpose::Greeting)..=(it.raft_id, Purpose::Records);
        for (_, older) in by_node.range(of_node) {
            if older.incarnation_id != it.incarnation_id {
                older.task.abort();
            }
        }
        let accepted = AcceptedConnection { incarnation_id: it.incarnation_id, heard, task };
        let older = by_node.insert((it.raft_id, purpose), accepted)?.task;
        older.abort();
        Some(older)
    }

    /// Ends the connections of directories that were put back. Whoever said hello before this node
    /// had read its metadata was let in; it calls again, and is told.
    pub(crate) fn end_forgetful(&self, book: &Book) {
        for ((raft_id, _), accepted) in &*lock(&self.by_node) {
            if book.is_forgetful(*raft_id, &accepted.incarnation_id) {
                accepted.task.abort();
            }
        }
    }

    pub(crate) fn end_all(&self) {
        lock(&self.by_node).values().for_each(|accepted| accepted.task.abort());
    }

    /// When something last came from a node.
    pub(crate) fn heard_at(&self, raft_id: u64) -> Option<tokio::time::Instant> {
        let of_node = (raft_id, Purpose::Greeting)..=(raft_id, Purpose::Records);
        lock(&self.by_node).range(of_node).map(|(_, accepted)| accepted.heard.at()).max()
    }

    /// Whether a node's connection for Raft heartbeats is open, and its pings arrive.
    pub(crate) fn is_up(&self, raft_id: u64) -> bool {
        lock(&self.by_node).get(&(raft_id, Purpose::Urgent)).is_some_and(|accepted| {
            !accepted.task.is_finished() && accepted.heard.at().elapsed() < PING_EVERY + SILENCE_MAX
        })
    }

    fn is_full(&self) -> bool {
        let mut by_node = lock(&self.by_node);
        by_node.retain(|_, accepted| !accepted.task.is_finished());
        by_node.len() >= CONNECTIONS_MAX
    }
}

/// Accepts connections until the node stops.
pub(crate) async fn listen(shared: Arc<PeersInner>, listener: TcpListener) {
    tokio::spawn(forget_lost_parts(Arc::clone(&shared)));
    let strangers = Arc::new(Semaphore::new(STRANGERS_MAX));
    loop {
        match listener.accept().await {
            Ok((socket, from)) => match Arc::clone(&strangers).try_acquire_owned() {
                Ok(place) => drop(tokio::spawn(meet(Arc::clone(&shared), socket, from, place))),
                Err(_) => complain(&shared, from, "too many connections say nothing"),
            },
            Err(error) => {
                warn!(%error, "can't accept a connection of another node");
                sleep(ACCEPT_REST).await;
            }
        }
    }
}

/// Frees the memory of snapshots whose sender does not come back. No connection can do that: it
/// ends when the next one takes its place.
async fn forget_lost_parts(shared: Arc<PeersInner>) {
    let mut seen = None;
    loop {
        sleep(SNAPSHOT_KEPT).await;
        seen = lock(&shared.arriving).forget_if_stuck(seen);
    }
}

/// Learns who opened a connection, and lets it speak if it may.
async fn meet(
    shared: Arc<PeersInner>,
    socket: TcpStream,
    from: SocketAddr,
    place: OwnedSemaphorePermit,
) {
    let mut is_client = false;
    let met = async {
        is_client = is_kafka_client(&socket).await;
        if is_client {
            complain(&shared, from, WRONG_LISTENER);
            offer_no_apis(socket).await?;
            return Err(Broken::Closed);
        }
        let (mut reader, mut writer) = split(socket, &[Kind::Hello], &shared.metrics)?;
        let hello = Hello::parse(&reader.read().await?)?;
        let purpose = admit(&shared, &hello, from, &mut writer).await?;
        reader.version = shared.me().version_with(&hello.me);
        Ok((reader, writer, hello.me, purpose))
    };
    let silent = Broken::Silent(HELLO_PATIENCE);
    match timeout(HELLO_PATIENCE, met).await.unwrap_or(Err(silent)) {
        Ok((_, _, _, Purpose::Greeting)) | Err(Broken::Closed) => {}
        Err(_) if is_client => {} // the log has said why
        Ok((reader, writer, it, purpose)) => {
            let runtime = match (purpose, shared.attached()) {
                (Purpose::Records, Some(attached)) => attached.runtime.clone(),
                _ => Handle::current(),
            };
            let heard = reader.heard();
            let talk = talk(Arc::clone(&shared), (reader, writer), it.clone(), purpose, from);
            let (older, ends) = oneshot::channel::<Option<JoinHandle<()>>>();
            let task = runtime.spawn(async move {
                // Nothing is read too early.
                if let Ok(Some(older)) = ends.await {
                    let _ = older.await;
                }
                talk.await;
            });
            let _ = older.send(shared.accepted.insert(&it, purpose, (heard, task)));
            // The metadata may have been read between the welcome and here.
            shared.accepted.end_forgetful(&shared.book());
        }
        Err(broken) => complain(&shared, from, &broken.to_string()),
    }
    drop(place);
}

/// Answers a hello. A node that looks for another one is told who is here, and no more.
async fn admit(
    shared: &Arc<PeersInner>,
    hello: &Hello,
    from: SocketAddr,
    writer: &mut Writer,
) -> Result<Purpose, Broken> {
    let me = shared.me();
    let mut judged = shared.book().judge(&me, hello);
    if shared.accepted.is_full() {
        judged = Err(format!("{} has too many connections of other nodes", me.address));
    }
    let purpose = match judged {
        Ok(_) if hello.wanted.is_some_and(|wanted| wanted != me.raft_id) => Purpose::Greeting,
        Ok(Purpose::Records) if shared.attached().is_none() => {
            let why = format!("node.id {} at {} has only begun to start", me.node_id, me.address);
            writer.write(refusal(&why)).await?;
            return Ok(Purpose::Greeting);
        }
        Ok(purpose) => purpose,
        Err(why) => {
            writer.write(refusal(&why)).await?;
            return Err(Broken::Refused(why));
        }
    };
    let has_forgotten = shared.book().has_forgotten(&hello.me);
    shared.learn(&hello.me, Vec::new());
    shared.book().comes_from(&hello.me, from.ip());
    shared.is_back(hello.me.raft_id);
    let known = shared.book().heard();
    let stored = shared.stored();
    writer.write(Welcome { me, known, has_forgotten, stored }.frame()).await?;
    Ok(purpose)
}

/// Counts a node as present while one of its connections is open.
struct Presence {
    shared: Arc<PeersInner>,
    raft_id: u64,
}

impl Presence {
    fn new(shared: Arc<PeersInner>, raft_id: u64) -> Presence {
        shared.book().count(raft_id, true);
        Presence { shared, raft_id }
    }
}

impl Drop for Presence {
    fn drop(&mut self) {
        self.shared.book().count(self.raft_id, false);
        self.shared.tell_if_dead(self.raft_id);
    }
}

async fn talk(
    shared: Arc<PeersInner>,
    connection: (Reader, Writer),
    it: Introduction,
    purpose: Purpose,
    from: SocketAddr,
) {
    let _present = Presence::new(Arc::clone(&shared), it.raft_id);
    let broken = match purpose {
        Purpose::Greeting => return,
        Purpose::Urgent | Purpose::Appends => hear_raft(&shared, connection, &it).await,
        Purpose::Questions | Purpose::Snapshots => hear_questions(&shared, connection, &it).await,
        Purpose::Records => {
            let heard = hear_records(&shared, connection, &it);
            shared.stopping.run_until_cancelled(heard).await.unwrap_or(Ok(()))
        }
    };
    if let Err(Broken::Bad(why)) = broken {
        complain(&shared, from, &why);
    }
}

/// Says once a minute what somebody does wrong.
fn complain(shared: &PeersInner, from: SocketAddr, why: &str) {
    shared.metrics.refused.inc();
    if shared.complaints.may_say(from.ip(), why, Instant::now()) {
        warn!(%from, why, "ended a connection to the controller listener");
    }
}

/// Hands Raft's messages on.
async fn hear_raft(
    shared: &PeersInner,
    (mut reader, mut writer): (Reader, Writer),
    it: &Introduction,
) -> Result<(), Broken> {
    let to = shared.me().raft_id;
    reader.accept(&[Kind::Ping, Kind::Raft]);
    loop {
        let frame = reader.read_from_living().await?;
        if frame.kind == Kind::Raft {
            let messages = raft_messages(&frame, it.raft_id, to)?;
            // Without a group they are lost, as on the way. Raft asks again.
            if let Some(attached) = shared.attached() {
                messages.into_iter().for_each(|message| attached.group.step(message));
            }
        }
        writer.write_to_living(Frame::ACK).await?;
    }
}

async fn hear_records(
    shared: &PeersInner,
    connection: (Reader, Writer),
    it: &Introduction,
) -> Result<(), Broken> {
    let attached = shared.attached().expect("others wait for it before they fetch");
    hear_follower(&attached.service, take_over(connection, &shared.metrics)?, it).await
}

/// Answers questions, many at a time, in the order in which their answers are ready.
async fn hear_questions(
    shared: &Arc<PeersInner>,
    (mut reader, mut writer): (Reader, Writer),
    it: &Introduction,
) -> Result<(), Broken> {
    reader.accept(&[Kind::Ping, Kind::Question]);
    let version = reader.version;
    let mut under_way = FuturesUnordered::new();
    let mut places_taken = 0;
    loop {
        let frame = tokio::select! {
            biased;
            Some((number, places, answer)) = under_way.next(), if !under_way.is_empty() => {
                places_taken -= places;
                let reply = reply_frame(version, number, Reply::Answer(answer));
                writer.write_to_living(reply).await?;
                continue;
            }
            frame = reader.read_from_living() => frame?,
        };
        writer.write_to_living(Frame::ACK).await?;
        if frame.kind == Kind::Ping {
            continue;
        }
        match Question::parse(&frame, version)? {
            (number, Question::Request(request)) => {
                let places = places(frame.body.len());
                places_taken += places;
                if places_taken > PLACES_MAX {
                    return Err(Broken::Bad("asked too much at once".to_owned()));
                }
                let answer = answer(Arc::clone(shared), it.clone(), request);
                // Spawned, so that what has begun is done even if the asker goes.
                let task = tokio::spawn(answer);
                under_way.push(async move { (number, places, finished(task.await)) });
            }
            (number, question) => {
                let reply = take_snapshot(shared, it.raft_id, question)?;
                writer.write_to_living(reply_frame(version, number, reply)).await?;
            }
        }
    }
}

/// Answers a request of another node, or of this one.
pub(crate) async fn answer(
    shared: Arc<PeersInner>,
    from: Introduction,
    request: Request,
) -> Answer {
    let Ok(_place) = shared.requests.try_acquire() else {
        let message = "too many requests of other nodes are under way".to_owned();
        return Answer::Refused { code: ErrorCode::ThrottlingQuotaExceeded, message };
    };
    match shared.attached() {
        Some(attached) => attached.service.answer(&from, request).await,
        None => Answer::NotLeader { leader: None },
    }
}

fn finished(answer: Result<Answer, tokio::task::JoinError>) -> Answer {
    answer.unwrap_or_else(|error| {
        error!(%error, "a request of another node was not answered");
        let message = "the node failed to answer; its log says more".to_owned();
        Answer::Refused { code: ErrorCode::UnknownServerError, message }
    })
}

/// A reply that can't be sent in this protocol version, or in one frame, becomes a refusal.
pub(crate) fn reply_frame(version: u32, number: u64, reply: Reply) -> Frame {
    let (code, message) = match reply.frame_in(version, number) {
        Some(frame) if frame.body_bytes() <= frame.kind.bytes_max() => return frame,
        Some(frame) => {
            let (bytes, limit) = (frame.body_bytes(), frame.kind.bytes_max());
            let text = format!("the answer has {bytes} bytes, too many between nodes ({limit})");
            (ErrorCode::MessageTooLarge, text)
        }
        None => {
            let text = format!("version {version} of the peer protocol lacks the response");
            (ErrorCode::UnsupportedVersion, text)
        }
    };
    let refusal = Reply::Answer(Answer::Refused { code, message });
    refusal.frame_in(version, number).expect("every version has refusals")
}

fn take_snapshot(shared: &PeersInner, from: u64, question: Question) -> Result<Reply, Broken> {
    let to = shared.me().raft_id;
    let mut arriving = lock(&shared.arriving);
    let (reply, message) = match question {
        Question::SnapshotBegin { group, .. } if group != GROUP => {
            return Err(Broken::Bad(format!("sent a snapshot of the group {group}")));
        }
        Question::SnapshotBegin { message, data_bytes, data_crc, .. } => {
            arriving.begin(&message, (from, to), (data_bytes, data_crc))?
        }
        Question::SnapshotPiece { position, data } => arriving.add(from, position, &data)?,
        Question::Request(_) | Question::GiveUp => {
            return Err(Broken::Bad("sent a request as a snapshot".to_owned()));
        }
    };
    drop(arriving);
    if let (Some(message), Some(attached)) = (message, shared.attached()) {
        attached.group.step(message);
    }
    Ok(reply)
}
