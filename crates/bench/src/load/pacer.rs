//! Sends on schedule: says when each request is due, and wakes its connection then.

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

use crate::{measure::stats::Window, stop};

/// The times at which all connections together send: one after the other, evenly.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// Requests a second of all connections.
    pub rate: f64,
    pub connections: usize,
}

impl Pace {
    /// When a connection sends its `turn`th request.
    fn time(&self, window: &Window, connection: usize, turn: u64) -> Instant {
        let before = turn * self.connections as u64 + connection as u64;
        window.begin + Duration::from_secs_f64(before as f64 / self.rate)
    }
}

/// When one connection may send.
#[derive(Debug)]
pub(crate) struct Schedule {
    window: Window,
    /// `None` in a closed loop: whenever there is room.
    paced: Option<Paced>,
}

#[derive(Debug)]
struct Paced {
    pace: Pace,
    connection: usize,
    turn: u64,
    next: Instant,
    bell: Rc<Bell>,
}

/// Wakes one connection.
#[derive(Debug, Default)]
pub(crate) struct Bell(RefCell<Option<Waker>>);

impl Schedule {
    pub fn closed_loop(window: Window) -> Schedule {
        Schedule { window, paced: None }
    }

    pub fn open_loop(window: Window, pace: Pace, connection: usize, bell: Rc<Bell>) -> Schedule {
        let next = pace.time(&window, connection, 0);
        Schedule { window, paced: Some(Paced { pace, connection, turn: 0, next, bell }) }
    }

    /// The intended time of the next request, if that may be sent now. What was due within the
    /// window is sent, however late.
    pub fn due(&self, now: Instant) -> Option<Instant> {
        Some(self.next_time(now)).filter(|next| *next <= now && !self.is_over())
    }

    /// The intended time of the next request: without a schedule, now.
    pub fn next_time(&self, now: Instant) -> Instant {
        self.paced.as_ref().map_or(now, |paced| paced.next)
    }

    /// The request that was due has been sent. Says whether there is a schedule at all.
    pub fn advance(&mut self) -> bool {
        if let Some(paced) = &mut self.paced {
            paced.turn += 1;
            paced.next = paced.pace.time(&self.window, paced.connection, paced.turn);
        }
        self.paced.is_some()
    }

    /// Whether nothing will ever be due any more.
    pub fn is_over(&self) -> bool {
        self.paced.as_ref().is_some_and(|paced| paced.next >= self.window.end || stop::is_asked())
    }

    /// When requests were due that have not been sent by `now`.
    pub fn left(&self, now: Instant) -> impl Iterator<Item = Instant> {
        let until = now.min(self.window.end);
        self.paced.iter().flat_map(move |paced| {
            let time = |turn| paced.pace.time(&self.window, paced.connection, turn);
            (paced.turn..).map(time).take_while(move |time| *time < until)
        })
    }

    /// Whether all the time has passed in which anything could be due.
    pub fn has_passed(&self, now: Instant) -> bool {
        self.paced.is_none() || now >= self.window.end || stop::is_asked()
    }

    /// Has the connection woken when something is due.
    pub fn register(&self, cx: &Context<'_>) {
        let Some(paced) = &self.paced else { return };
        let mut waker = paced.bell.0.borrow_mut();
        if !waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            *waker = Some(cx.waker().clone());
        }
    }
}

impl Bell {
    fn ring(&self) {
        if let Some(waker) = self.0.borrow().as_ref() {
            waker.wake_by_ref();
        }
    }
}

/// Wakes a thread's connections whenever one of their requests is due, and at the end.
pub(crate) async fn run_pacer(
    bells: Vec<(usize, Rc<Bell>)>,
    pace: Pace,
    window: Window,
) -> Result<()> {
    let paced = select! {
        paced = ring_when_due(&bells, pace, window) => paced,
        () = stop::asked() => Ok(()),
    };
    bells.iter().for_each(|(_, bell)| bell.ring());
    paced
}

/// The runtime's own timer is a millisecond coarse; the kernel's is not.
async fn ring_when_due(bells: &[(usize, Rc<Bell>)], pace: Pace, window: Window) -> Result<()> {
    let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
    #[expect(deprecated, reason = "what it could be misused for, an owned descriptor rules out")]
    let timer = AsyncFd::new(timerfd_create(TimerfdClockId::Monotonic, flags)?)?;
    for turn in 0.. {
        for (connection, bell) in bells {
            let time = pace.time(&window, *connection, turn);
            if time >= window.end {
                return wait(&timer, window.end).await;
            }
            wait(&timer, time).await?;
            bell.ring();
        }
    }
    Ok(())
}

async fn wait(timer: &AsyncFd<OwnedFd>, until: Instant) -> Result<()> {
    let pause = until.saturating_duration_since(Instant::now());
    if pause.is_zero() {
        return Ok(());
    }
    let it_value = Timespec {
        tv_sec: i64::try_from(pause.as_secs())?,
        tv_nsec: i64::from(pause.subsec_nanos()),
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
