//! A server with one CPU and one disk, and its clients, in simulated time.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use firn_common::cancellation::{Cancellation, has_given_up};
use firn_io::hangup::LastHeard;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::disk::Disk;
use crate::line::{Class, Id, Lane, Line, Pacer, Request, Stop, is_behind, record_user};

pub(super) const SECOND: Duration = Duration::from_secs(1);
/// The time slice of a job, and of the event loop. It is longer than the real one, so that there are fewer steps.
const SLICE: Duration = Duration::from_millis(4);
/// What the server pays for a new connection, for reading a request, and for refusing a connection.
const CONNECT_COST: Duration = Duration::from_micros(1_000);
const READ_COST: Duration = Duration::from_micros(100);
const REFUSAL_COST: Duration = Duration::from_micros(100);
/// How often a queued request checks whether its client has disconnected.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Where a request spends its cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Work {
    /// On the event loop, as a get does.
    Inline,
    /// In the line. It can be stopped at any time.
    Read,
    /// In the line. Once it has begun, it runs to its end.
    Script,
    /// On the disk.
    Write,
}

/// How a client behaves.
#[derive(Clone, Copy, Debug)]
pub(super) struct Habit {
    pub(super) user: u64,
    pub(super) class: &'static str,
    pub(super) work: Work,
    pub(super) cost: Duration,
    /// When it closes its connection, if ever.
    pub(super) timeout: Option<Duration>,
    pub(super) states_timeout: bool,
    /// How often it repeats a request that has failed. It does so at once, on a new connection.
    pub(super) retries: u32,
    /// Until this time, the client sends its next request as soon as the previous one has ended.
    pub(super) loops_until: Duration,
}

/// The rules of the [parent module](crate::line).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    DropUnawaited,
    NewestTurns,
    RefuseWrites,
    PaceConnections,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Send { client: usize },
    GiveUp { call: usize },
    Check { call: usize },
    Pause(Duration),
    Stall(Duration),
    Synced,
}

/// One attempt of a request.
pub(super) struct Call {
    pub(super) client: usize,
    pub(super) habit: Habit,
    pub(super) sent: Duration,
    /// Set if it was answered in time.
    pub(super) latency: Option<Duration>,
    work_done: Duration,
    request: Request,
    is_on_new_connection: bool,
    is_awaited: bool,
    /// Set while it is in the line.
    id: Option<Id>,
}

pub(super) struct World {
    /// A rule that the server does not follow, to show that it is needed.
    pub(super) without: Option<Rule>,
    origin: Instant,
    now: Duration,
    events: BinaryHeap<Reverse<(Duration, Event)>>,
    clients: Vec<Habit>,
    idle_connections: usize,
    acceptor: Lane<usize>,
    pacer: Pacer,
    event_loop: VecDeque<usize>,
    line: Line<usize>,
    disk: Disk,
    draws: u64,
    pub(super) calls: Vec<Call>,
}

impl World {
    pub(super) fn new() -> Self {
        let origin = Instant::now();
        Self {
            without: None,
            origin,
            now: Duration::ZERO,
            events: BinaryHeap::new(),
            clients: Vec::new(),
            idle_connections: 0,
            acceptor: Lane::default(),
            pacer: Pacer::new(1, origin),
            event_loop: VecDeque::new(),
            line: Line::new(),
            disk: Disk::default(),
            draws: 0,
            calls: Vec::new(),
        }
    }

    /// Adds a client, and returns its number.
    pub(super) fn add(&mut self, at: Duration, habit: Habit) -> usize {
        let client = self.clients.len();
        self.clients.push(habit);
        self.schedule(at, Event::Send { client });
        client
    }

    /// Adds clients that arrive at random, and together need `load` CPUs or disks.
    pub(super) fn add_arrivals(&mut self, times: Range<Duration>, load: f64, habit: Habit) {
        let mut at = times.start;
        while at < times.end {
            self.add(at, habit);
            self.draws += 1;
            let uniform = xxh3_64(&self.draws.to_le_bytes()) as f64 / u64::MAX as f64;
            at += habit.cost.mul_f64(-uniform.ln() / load);
        }
    }

    pub(super) fn pause(&mut self, at: Duration, length: Duration) {
        self.schedule(at, Event::Pause(length));
    }

    pub(super) fn stall_disk(&mut self, at: Duration, length: Duration) {
        self.schedule(at, Event::Stall(length));
    }

    fn schedule(&mut self, at: Duration, event: Event) {
        self.events.push(Reverse((at, event)));
    }

    fn instant(&self) -> Instant {
        self.origin + self.now
    }

    fn follows(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    /// Runs until all clients are done.
    pub(super) fn run(&mut self) {
        loop {
            while let Some(&Reverse((at, event))) = self.events.peek()
                && at <= self.now
            {
                self.events.pop();
                self.handle(at, event);
            }
            let began = self.now;
            self.accept();
            while self.now < began + SLICE
                && let Some(call) = self.event_loop.pop_front()
            {
                self.read(call);
            }
            if let Some(end) = self.disk.begin_sync(self.now) {
                self.schedule(end, Event::Synced);
            }
            if !self.serve_slice() && self.now == began {
                let Some(Reverse((at, _))) = self.events.peek() else {
                    return;
                };
                self.now = *at;
            }
        }
    }

    fn handle(&mut self, at: Duration, event: Event) {
        match event {
            Event::Send { client } => self.send(client, at),
            Event::GiveUp { call } if self.calls[call].is_awaited => self.end_call(call, at),
            Event::Check { call } if self.calls[call].id.is_some() => {
                if !self.refuse_if_hopeless(call) {
                    self.schedule_check(call);
                }
            }
            Event::Pause(length) => self.now += length,
            Event::Stall(length) => self.disk.stalled_until = at + length,
            Event::Synced => {
                for call in self.disk.end_sync(self.now) {
                    self.reply(call, true);
                }
            }
            Event::GiveUp { .. } | Event::Check { .. } => {}
        }
    }

    fn send(&mut self, client: usize, sent: Duration) {
        let habit = self.clients[client];
        let call = self.calls.len();
        if let Some(timeout) = habit.timeout {
            self.schedule(sent + timeout, Event::GiveUp { call });
        }
        let stated = habit.timeout.filter(|_| habit.states_timeout);
        let deadline = stated.map(|timeout| self.origin + sent + timeout);
        let connection = Cancellation::of_client(|| false).with_deadline(deadline);
        record_user(&connection, habit.user);
        let stop = match habit.work {
            Work::Script => Stop::Never,
            _ => Stop::WhenUnwanted,
        };
        let is_on_new_connection = self.idle_connections == 0;
        self.calls.push(Call {
            client,
            habit,
            sent,
            latency: None,
            work_done: Duration::ZERO,
            request: Request {
                client: connection,
                arrived: self.origin + sent,
                ..Request::current(Class::named(habit.class), stop)
            },
            is_on_new_connection,
            is_awaited: true,
            id: None,
        });
        if is_on_new_connection {
            self.acceptor.push(call);
        } else {
            self.idle_connections -= 1;
            self.event_loop.push_back(call);
        }
    }

    fn accept(&mut self) {
        loop {
            let calls = &self.calls;
            let now = self.now;
            let may_drop = self.follows(Rule::DropUnawaited);
            let has_left = |call: &usize| may_drop && has_given_up(calls[*call].last_heard(now));
            if self.acceptor.pop_oldest_if(has_left).is_none() {
                break;
            }
            self.now += REFUSAL_COST;
            self.acceptor.record_drop();
            self.record_departure();
        }
        while self
            .pacer
            .delay(self.instant(), self.acceptor.len())
            .is_zero()
            && let Some(call) = self.acceptor.pop()
        {
            self.pacer.begin_start(self.instant());
            self.event_loop.push_back(call);
        }
    }

    fn record_departure(&mut self) {
        if self.follows(Rule::PaceConnections) {
            self.pacer.record_departure(self.instant());
        }
    }

    /// The event loop reads a request.
    fn read(&mut self, number: usize) {
        let habit = self.calls[number].habit;
        self.now += READ_COST;
        if self.calls[number].is_on_new_connection {
            self.now += CONNECT_COST;
            self.pacer.end_start();
            self.pacer.record_cost(CONNECT_COST);
        }
        let call = &self.calls[number];
        if self.follows(Rule::DropUnawaited) && has_given_up(call.last_heard(self.now)) {
            return self.record_departure();
        }
        match habit.work {
            Work::Inline => {
                self.now += habit.cost;
                self.reply(number, true);
            }
            Work::Write => {
                let timeout = call.request.client.deadline().map(|at| at - self.instant());
                let waited = self.disk.longest_wait(self.now);
                let is_late = timeout.is_some_and(|timeout| is_behind(waited, timeout));
                if is_late && self.follows(Rule::RefuseWrites) {
                    self.reply(number, false);
                } else {
                    self.disk.append(number, habit.cost);
                }
            }
            Work::Read | Work::Script => {
                self.calls[number].id = Some(self.line.join(&call.request, number));
                self.schedule_check(number);
            }
        }
    }

    fn schedule_check(&mut self, call: usize) {
        let until_refusal = self.calls[call].request.refused_at() - self.instant();
        let delay = if until_refusal.is_zero() {
            CHECK_INTERVAL
        } else {
            until_refusal.min(CHECK_INTERVAL)
        };
        self.schedule(self.now + delay, Event::Check { call });
    }

    fn refuse_if_hopeless(&mut self, number: usize) -> bool {
        if !self.follows(Rule::DropUnawaited) {
            return false;
        }
        let call = &self.calls[number];
        let heard = || Some(call.last_heard(self.now));
        let refusal = call
            .request
            .refusal_with(self.instant(), !call.work_done.is_zero(), heard);
        let client = &call.request.client;
        let is_refused = refusal.is_some() || client.is_cancelled();
        if client.connection().unwrap().lock().has_left {
            self.record_departure();
        }
        if is_refused {
            self.reply(number, false);
        }
        is_refused
    }

    fn serve_slice(&mut self) -> bool {
        let Some((id, call)) = self.line.next(|_| true) else {
            return false;
        };
        if self.calls[call].work_done.is_zero() && self.refuse_if_hopeless(call) {
            return true;
        }
        let left = self.calls[call].habit.cost - self.calls[call].work_done;
        let slice = left.min(SLICE);
        self.now += slice;
        self.calls[call].work_done += slice;
        self.line.charge(id, slice);
        if slice == left {
            self.reply(call, true);
        } else {
            self.line.pause(id, call, self.instant());
        }
        true
    }

    fn reply(&mut self, number: usize, is_served: bool) {
        if let Some(id) = self.calls[number].id.take() {
            self.line
                .leave(id, !is_served && self.follows(Rule::NewestTurns));
        }
        let call = &mut self.calls[number];
        let latency = self.now - call.sent;
        if call.habit.timeout.is_some_and(|timeout| latency >= timeout) {
            return;
        }
        if is_served {
            call.latency = Some(latency);
            self.idle_connections += 1;
        }
        self.end_call(number, self.now);
    }

    /// Lets the client send its next request at `next`, if it has one.
    fn end_call(&mut self, call: usize, next: Duration) {
        let call = &mut self.calls[call];
        call.is_awaited = false;
        let client = call.client;
        let habit = &mut self.clients[client];
        let retries = call.latency.is_none() && habit.retries > 0;
        habit.retries -= u32::from(retries);
        if retries || next < habit.loops_until {
            self.schedule(next, Event::Send { client });
        }
    }
}

impl Call {
    /// What the kernel says about the socket while the request has no reply.
    fn last_heard(&self, now: Duration) -> LastHeard {
        let mut heard = LastHeard::default();
        heard.since_data = now - self.sent;
        heard.since_sent = heard.since_data;
        let timeout = self.habit.timeout;
        heard.since_close = timeout.and_then(|timeout| heard.since_data.checked_sub(timeout));
        heard
    }
}
