//! Stress test with well-behaved and stalling clients under a small memory limit: no client hangs
//! and nothing leaks.

use std::time::Duration;

use tidelog_net::NetConfig;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{sleep, timeout},
};

use crate::common::{Action, NetTest, Peer, TIMEOUT, padded_request};

const CLIENTS: u64 = 60;
const REQUESTS: usize = 12;

/// A seeded random number generator (SplitMix64).
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }
}

/// The outcome of one client's run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientOutcome {
    Completed,
    Closed,
    Disconnected,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_clients_under_a_small_memory_limit_finish_and_leak_nothing() {
    let seed = tidelog_testkit::seed();
    let config = NetConfig {
        request_bytes_max: 1 << 20,
        queued_bytes_max: 600_000,
        request_stall_ms: 300,
        requests_in_flight_max: 3,
        output_bytes_max: 100_000,
        ..NetConfig::default()
    };
    let test = NetTest::start(config);
    let clients = (0..CLIENTS).map(|client| {
        let address = test.address;
        tokio::spawn(async move {
            let socket = tokio::net::TcpStream::connect(address).await.expect("a listener");
            let is_well_behaved = client % 3 > 0;
            run_client(Peer(socket), is_well_behaved, Rng(seed ^ (client << 32))).await
        })
    });
    let clients: Vec<_> = clients.collect();
    let mut ends = Vec::new();
    for client in clients {
        let ended = timeout(3 * TIMEOUT, client).await;
        ends.push(ended.expect("nobody waits for ever").expect("no panic"));
    }
    let answered = ends.iter().filter(|end| **end == ClientOutcome::Completed).count();
    assert!(answered > 0, "{ends:?}");
    for gauge in ["tidelog_connections", "tidelog_inflight_requests"] {
        test.until(gauge, |test| test.metric(gauge, "") == 0.0).await;
    }
    assert_eq!(test.limits.request_bytes(), 0);
    assert_eq!(test.metric("tidelog_inflight_request_bytes", ""), 0.0);
}

async fn run_client(peer: Peer, is_well_behaved: bool, mut rng: Rng) -> ClientOutcome {
    let (mut reader, mut writer) = peer.0.into_split();
    let leaves_after =
        if is_well_behaved { usize::MAX } else { rng.below(REQUESTS as u64) as usize };
    let sizes: Vec<usize> = (0..REQUESTS)
        .map(|_| [10, 11_000, 300_000, (1 << 20) - 100][rng.below(4) as usize])
        .collect();
    let sending = tokio::spawn(async move {
        for (id, size) in sizes.iter().enumerate() {
            let frame = padded_request(id as i32, Action::Respond(rng.below(50_000) as u32), *size);
            if id == leaves_after {
                // A misbehaving client stalls in the middle of a request, then disconnects.
                let _ = writer.write_all(&frame[..frame.len() / 2]).await;
                sleep(Duration::from_millis(rng.below(600))).await;
                return None;
            }
            for piece in frame.chunks(1 + rng.below(400_000) as usize) {
                if writer.write_all(piece).await.is_err() {
                    return None;
                }
                tokio::task::yield_now().await;
            }
        }
        // Keep the write half open until all responses are read.
        Some(writer)
    });
    for id in 0..REQUESTS.min(leaves_after) {
        let Ok(length) = reader.read_u32().await else { return ClientOutcome::Closed };
        let mut body = vec![0; length as usize];
        if reader.read_exact(&mut body).await.is_err() {
            return ClientOutcome::Closed;
        }
        assert_eq!(body[..4], (id as i32).to_be_bytes(), "replies in order");
    }
    drop(sending.await.expect("no panic"));
    if leaves_after < REQUESTS { ClientOutcome::Disconnected } else { ClientOutcome::Completed }
}
