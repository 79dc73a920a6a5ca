//! Schedules requests at a fixed rate, and wakes each connection when its next request is due.

use std::{
    cell::RefCell,
    rc::Rc,
    task::{Context, Waker},
    time::{Duration, Instant},
};

use anyhow::Result;
use rustix::{
    fd::OwnedFd,
    time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    },
};
use tokio::{io::unix::AsyncFd, select};

use crate::{measure::thread_stats::Window, shutdown_signal};

/// A target request rate, spread evenly over the connections in round-robin order.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// The total requests per second of all connections.
    pub rate: f64,
    pub connections: usize,
}

impl Pace {
    /// Returns the scheduled time of a connection's `turn`th request.
    fn time(&self, window: &Window, connection: usize, turn: u64) -> Instant {
        let before = turn * self.connections as u64 + connection as u64;
        window.begin + Duration::from_secs_f64(before as f64 / self.rate)
    }
}

/// The send schedule of one connection.
#[derive(Debug)]
pub(crate) struct Schedule {
    window: Window,
    /// `None` in a closed loop, which sends whenever an in-flight slot is free.
    paced: Option<Paced>,
}

#[derive(Debug)]
struct Paced {
    pace: Pace,
    connection: usize,
    turn: u64,
    next: Instant,
    waker: Rc<ConnectionWaker>,
}

/// The waker with which the pacer wakes one connection.
#[derive(Debug, Default)]
pub(crate) struct ConnectionWaker(RefCell<Option<Waker>>);

impl Schedule {
    pub fn closed_loop(window: Window) -> Schedule {
        Schedule { window, paced: None }
    }

    pub fn open_loop(
        window: Window,
        pace: Pace,
        connection: usize,
        waker: Rc<ConnectionWaker>,
    ) -> Schedule {
        let next = pace.time(&window, connection, 0);
        Schedule { window, paced: Some(Paced { pace, connection, turn: 0, next, waker }) }
    }

    /// Returns the scheduled time of the next request if it is due. A request scheduled within the
    /// window is sent however late it is.
    pub fn due(&self, now: Instant) -> Option<Instant> {
        Some(self.next_time(now)).filter(|next| *next <= now && !self.is_over())
    }

    /// Returns the scheduled time of the next request, or `now` in a closed loop.
    pub fn next_time(&self, now: Instant) -> Instant {
        self.paced.as_ref().map_or(now, |paced| paced.next)
    }

    /// Advances to the next request after a send. Returns false in a closed loop, which has no
    /// schedule.
    pub fn advance(&mut self) -> bool {
        if let Some(paced) = &mut self.paced {
            paced.turn += 1;
            paced.next = paced.pace.time(&self.window, paced.connection, paced.turn);
        }
        self.paced.is_some()
    }

    /// Returns whether no more requests will become due.
    pub fn is_over(&self) -> bool {
        self.paced
            .as_ref()
            .is_some_and(|paced| paced.next >= self.window.end || shutdown_signal::is_requested())
    }

    /// Returns the scheduled times of the requests that were due before `now` but not sent.
    pub fn unsent(&self, now: Instant) -> impl Iterator<Item = Instant> {
        let until = now.min(self.window.end);
        self.paced.iter().flat_map(move |paced| {
            let time = |turn| paced.pace.time(&self.window, paced.connection, turn);
            (paced.turn..).map(time).take_while(move |time| *time < until)
        })
    }

    /// Returns whether the period in which requests can become due has ended. Always true in a
    /// closed loop.
    pub fn has_passed(&self, now: Instant) -> bool {
        self.paced.is_none() || now >= self.window.end || shutdown_signal::is_requested()
    }

    /// Registers the connection's waker, so that the pacer wakes it when a request is due.
    pub fn register(&self, cx: &Context<'_>) {
        let Some(paced) = &self.paced else { return };
        let mut waker = paced.waker.0.borrow_mut();
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
    }
}

impl ConnectionWaker {
    fn wake(&self) {
        if let Some(waker) = self.0.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }
}

/// Wakes a thread's connections whenever one of their requests is due, and at the end.
pub(crate) async fn run_pacer(
    wakers: Vec<(usize, Rc<ConnectionWaker>)>,
    pace: Pace,
    window: Window,
) -> Result<()> {
    let paced = select! {
        paced = wake_when_due(&wakers, pace, window) => paced,
        () = shutdown_signal::requested() => Ok(()),
    };
    wakers.iter().for_each(|(_, waker)| waker.wake());
    paced
}

/// Wakes each connection at its scheduled times. Uses a timerfd, because tokio's timer has only
/// millisecond resolution.
async fn wake_when_due(
    wakers: &[(usize, Rc<ConnectionWaker>)],
    pace: Pace,
    window: Window,
) -> Result<()> {
    let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
    #[expect(deprecated, reason = "what it could be misused for, an owned descriptor rules out")]
    let timer = AsyncFd::new(timerfd_create(TimerfdClockId::Monotonic, flags)?)?;
    for turn in 0.. {
        for (connection, waker) in wakers {
            let time = pace.time(&window, *connection, turn);
            if time >= window.end {
                return wait(&timer, window.end).await;
            }
            wait(&timer, time).await?;
            waker.wake();
        }
    }
    Ok(())
}

async fn wait(timer: &AsyncFd<OwnedFd>, until: Instant) -> Result<()> {
    let delay = until.saturating_duration_since(Instant::now());
    if delay.is_zero() {
        return Ok(());
    }
    let it_value = Timespec {
        tv_sec: i64::try_from(delay.as_secs())?,
        tv_nsec: i64::from(delay.subsec_nanos()),
    };
    let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
    let expiry = Itimerspec { it_interval, it_value };
    timerfd_settime(timer.get_ref(), TimerfdTimerFlags::empty(), &expiry)?;
    let mut ready = timer.readable().await?;
    let mut expirations = [0; 8];
    match rustix::io::read(timer.get_ref(), &mut expirations) {
        Ok(_) | Err(rustix::io::Errno::AGAIN) => {}
        Err(error) => return Err(error.into()),
    }
    ready.clear_ready();
    Ok(())
}
