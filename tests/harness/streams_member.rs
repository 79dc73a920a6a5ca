//! A member of a Streams group without Java. The codec lacks its requests.

use std::io::{self, Read, Write};

use bytes::{Buf as _, BufMut as _};

use crate::wire::Wire;

/// A member whose topology reads one topic, and has the changelog `GROUP-changelog`.
pub struct StreamsMember<'a> {
    /// The group id.
    pub group: &'a str,
    /// The topic that it reads.
    pub source: &'a str,
    /// The member epoch. Only 0, a join, is valid, because each heartbeat has the topology.
    pub epoch: i32,
    /// A repartition topic that it writes and reads.
    pub repartition: Option<&'a str>,
    /// The version of its requests.
    pub version: i16,
}

/// What tests need of a heartbeat's response.
#[derive(Debug)]
pub struct HeartbeatOutcome {
    /// The error code.
    pub error_code: i16,
    /// The heartbeat interval, unless there is an error.
    pub interval_ms: Option<i32>,
    /// The rest as text, which has the message and the statuses.
    pub text: String,
}

impl<'a> StreamsMember<'a> {
    /// Returns a member that joins.
    #[must_use]
    pub fn new(group: &'a str, source: &'a str) -> StreamsMember<'a> {
        StreamsMember { group, source, epoch: 0, repartition: None, version: 0 }
    }

    /// Sends a heartbeat, and waits for its response.
    ///
    /// # Errors
    /// If the connection closes.
    pub fn heartbeat(&self, wire: &mut Wire<impl Read + Write>) -> io::Result<HeartbeatOutcome> {
        wire.send_frame(&self.heartbeat_frame())?;
        let mut response = wire.receive_frame()?.slice(9..); // the header and the throttle time
        let error_code = response.get_i16();
        let interval_ms = (error_code == 0).then(|| response.slice(7..).get_i32());
        let text = String::from_utf8_lossy(&response).into_owned();
        Ok(HeartbeatOutcome { error_code, interval_ms, text })
    }

    /// Returns a StreamsGroupTopologyDescriptionUpdate request without its length.
    #[must_use]
    pub fn description_frame(&self) -> Vec<u8> {
        let mut frame = vec![0, 93, 0, 0, 0, 0, 0, 1, 0, 1, b'c', 0];
        put_texts(&mut frame, &[self.group, "m"]);
        frame.extend([0, 0, 0, 0, 1, 1, 0, 0]); // the topology's epoch, an empty description
        frame
    }

    /// Returns a heartbeat without its length.
    #[must_use]
    pub fn heartbeat_frame(&self) -> Vec<u8> {
        let mut frame = vec![0, 88, 0, self.version as u8, 0, 0, 0, 1, 0, 1, b'c', 0];
        put_texts(&mut frame, &[self.group, "m"]);
        frame.put_i32(self.epoch);
        frame.extend([0; 6]); // the endpoint epoch; no instance id or rack
        frame.put_i32(60_000); // the rebalance timeout
        frame.extend([1, 0, 0, 0, 0, 2, 2, b'0', 2]); // a topology: one subtopology, one source
        put_texts(&mut frame, &[self.source]);
        frame.extend([1, 2]); // no patterns, one changelog
        put_texts(&mut frame, &[&format!("{}-changelog", self.group)]);
        frame.extend([0, 0, 0, 0, 0, 0, 2]); // unset partitions and replicas, one setting
        put_texts(&mut frame, &["retention.ms", "60000"]);
        frame.extend([0, 0]);
        // The repartition sinks, then the sources, which have unset counts and no settings.
        for fields in [&[][..], &[0_u8, 0, 0, 0, 0, 0, 1, 0][..]] {
            frame.push(1 + u8::from(self.repartition.is_some()));
            if let Some(topic) = self.repartition {
                put_texts(&mut frame, &[topic]);
                frame.extend(fields);
            }
        }
        frame.extend([1, 0, 0]); // no copartition groups
        frame.extend([1, 1, 1, 2, b'p', 0xff, 0, 0, 0, 0, 0]); // no tasks, a process id, no more
        frame
    }
}

fn put_texts(frame: &mut Vec<u8>, texts: &[&str]) {
    for text in texts {
        frame.put_i8(i8::try_from(text.len() + 1).expect("a short text"));
        frame.extend(text.bytes());
    }
}
