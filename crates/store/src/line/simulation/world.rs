//! One CPU, its line and its clients, in simulated time.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::Duration;

use firn_common::cancellation::Cancellation;
use firn_io::hangup::LastHeard;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::line::request::wait_in;
use crate::line::{Class, Id, Line, Refusal, Request, Stop, record_user};

pub(super) const SECOND: Duration = Duration::from_secs(1);
/// The time slice. It is longer than the real one, so that the simulation takes fewer steps.
const SLICE: Duration = Duration::from_millis(4);
/// What the server pays for a new connection, and for reading a request.
const CONNECT_COST: Duration = Duration::from_micros(100);
const READ_COST: Duration = Duration::from_micros(50);
/// How often a queued request checks whether its client has disconnected.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// How a client behaves.
#[derive(Clone, Copy, Debug)]
pub(super) struct Habit {
    pub(super) user: u64,
    pub(super) class: &'static str,
    pub(super) cost: Duration,
    /// When it closes its connection, if ever.
    pub(super) timeout: Option<Duration>,
    pub(super) states_timeout: bool,
    /// Whether a proxy hides that it has left.
    pub(super) is_hidden: bool,
    /// How often it repeats a request that has failed.
    pub(super) retries: u32,
    pub(super) obeys_retry_after: bool,
    /// Until this time, the client sends its next request as soon as the previous one has ended.
    pub(super) loops_until: Duration,
    pub(super) always_reconnects: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    Line,
    /// FIFO order, except that requests of clients that have visibly disconnected are skipped.
    FirstComeFirstServed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Send { client: usize },
    GiveUp { call: usize },
    Check { call: usize },
    Pause(Duration),
}

struct Client {
    habit: Habit,
    connection: Option<Cancellation>,
}

/// One attempt of a request.
pub(super) struct Call {
    pub(super) client: usize,
    pub(super) sent: Duration,
    pub(super) cost: Duration,
    /// Set if it was answered in time.
    pub(super) latency: Option<Duration>,
    pub(super) work_done: Duration,
    pub(super) was_refused_at_once: bool,
    request: Request,
    is_awaited: bool,
    /// When its connection was visibly closed.
    closed_at: Option<Duration>,
    /// Set while it is in the line.
    id: Option<Id>,
}

pub(super) struct World {
    policy: Policy,
    origin: Instant,
    now: Duration,
    events: BinaryHeap<Reverse<(Duration, Event)>>,
    clients: Vec<Client>,
    /// Connections that have had their reply, for clients with a single request.
    idle_connections: Vec<Cancellation>,
    line: Line<usize>,
    first_come: VecDeque<usize>,
    draws: u64,
    pub(super) calls: Vec<Call>,
    /// The times at which nobody was waiting.
    pub(super) empty_at: Vec<Duration>,
}

impl World {
    pub(super) fn new(policy: Policy) -> Self {
        Self {
            policy,
            origin: Instant::now(),
            now: Duration::ZERO,
            events: BinaryHeap::new(),
            clients: Vec::new(),
            idle_connections: Vec::new(),
            line: Line::new(),
            first_come: VecDeque::new(),
            draws: 0,
            calls: Vec::new(),
            empty_at: Vec::new(),
        }
    }

    /// Adds a client, and returns its number.
    pub(super) fn add(&mut self, at: Duration, habit: Habit) -> usize {
        let client = self.clients.len();
        self.clients.push(Client {
            habit,
            connection: None,
        });
        self.schedule(at, Event::Send { client });
        client
    }

    /// Adds clients that arrive at random, and together need `load` CPUs.
    pub(super) fn add_arrivals(
        &mut self,
        times: std::ops::Range<Duration>,
        load: f64,
        habit: Habit,
    ) {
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

    fn schedule(&mut self, at: Duration, event: Event) {
        self.events.push(Reverse((at, event)));
    }

    fn instant(&self) -> Instant {
        self.origin + self.now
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
            let has_worked = match self.policy {
                Policy::Line => self.serve_slice(),
                Policy::FirstComeFirstServed => self.serve_first(),
            };
            if !has_worked {
                self.empty_at.push(self.now);
                let Some(Reverse((at, _))) = self.events.peek() else {
                    return;
                };
                self.now = *at;
            }
        }
    }

    fn handle(&mut self, at: Duration, event: Event) {
        match event {
            Event::Send { client } => self.receive(client, at),
            Event::GiveUp { call } if self.calls[call].is_awaited => {
                let client = &mut self.clients[self.calls[call].client];
                client.connection = None;
                if !client.habit.is_hidden {
                    self.calls[call].closed_at = Some(at);
                }
                self.end_call(call, at);
            }
            Event::Check { call } if self.calls[call].id.is_some() => {
                if !self.refuse_if_hopeless(call) {
                    self.schedule_check(call);
                }
            }
            Event::Pause(length) => self.now += length,
            Event::GiveUp { .. } | Event::Check { .. } => {}
        }
    }

    fn connect(&mut self, habit: Habit) -> Cancellation {
        if habit.loops_until.is_zero()
            && let Some(idle) = self.idle_connections.pop()
        {
            return idle;
        }
        self.now += CONNECT_COST;
        let client = Cancellation::of_client(|| false);
        client.connection().unwrap().lock().position = self.instant();
        client
    }

    /// What the kernel says about the socket of a request that was `sent`, and has no reply yet.
    fn last_heard(&self, sent: Duration, closed_at: Option<Duration>) -> LastHeard {
        let mut heard = LastHeard::default();
        heard.since_data = self.now - sent;
        heard.since_sent = heard.since_data;
        heard.since_close = closed_at.map(|at| self.now - at);
        heard
    }

    fn receive(&mut self, client: usize, sent: Duration) {
        let habit = self.clients[client].habit;
        let kept = self.clients[client].connection.take();
        let connection = kept.unwrap_or_else(|| self.connect(habit));
        self.clients[client].connection = Some(connection.clone());
        record_user(&connection, habit.user);
        self.now += READ_COST;
        let call = self.calls.len();
        let waited = wait_in(self.last_heard(sent, None));
        let mut deadline = None;
        if let Some(timeout) = habit.timeout {
            self.schedule(sent + timeout, Event::GiveUp { call });
            deadline = habit
                .states_timeout
                .then(|| self.instant() - waited + timeout);
        }
        let mut request = Request {
            client: connection.with_deadline(deadline),
            class: Class::named(habit.class),
            stop: Stop::WhenUnwanted,
            is_write: false,
            continues: false,
            arrived: self.instant(),
        };
        request.backdate(waited);
        self.calls.push(Call {
            client,
            sent,
            cost: habit.cost,
            latency: None,
            work_done: Duration::ZERO,
            was_refused_at_once: false,
            request,
            is_awaited: true,
            closed_at: None,
            id: None,
        });
        if self.policy == Policy::FirstComeFirstServed {
            self.first_come.push_back(call);
        } else if let Ok(id) = self.line.join(&self.calls[call].request, call) {
            self.calls[call].id = Some(id);
            self.schedule_check(call);
        } else {
            self.calls[call].was_refused_at_once = true;
            self.reply(call, Some(Refusal::TooLate));
        }
    }

    fn schedule_check(&mut self, call: usize) {
        // A check could find nothing new about a client that never leaves.
        let habit = self.clients[self.calls[call].client].habit;
        let is_silent = habit.timeout.is_none() || habit.is_hidden;
        let until_refusal = self.calls[call].request.refused_at() - self.instant();
        let delay = if until_refusal.is_zero() {
            CHECK_INTERVAL
        } else if is_silent {
            until_refusal
        } else {
            until_refusal.min(CHECK_INTERVAL)
        };
        self.schedule(self.now + delay, Event::Check { call });
    }

    fn refuse_if_hopeless(&mut self, call: usize) -> bool {
        let has_begun = !self.calls[call].work_done.is_zero();
        let heard = self.last_heard(self.calls[call].sent, self.calls[call].closed_at);
        let refusal = self.calls[call]
            .request
            .refusal_with(self.instant(), has_begun, || Some(heard));
        if refusal.is_some() {
            self.reply(call, refusal);
        }
        refusal.is_some()
    }

    fn serve_slice(&mut self) -> bool {
        let Some((id, call)) = self.line.next(self.instant(), |_| true) else {
            return false;
        };
        if self.calls[call].work_done.is_zero() && self.refuse_if_hopeless(call) {
            return true;
        }
        let left = self.calls[call].cost - self.calls[call].work_done;
        let slice = left.min(SLICE);
        self.now += slice;
        self.calls[call].work_done += slice;
        self.line.charge(id, slice);
        if slice == left {
            self.reply(call, None);
        } else {
            self.line.pause(id, call, self.instant());
        }
        true
    }

    fn serve_first(&mut self) -> bool {
        let Some(call) = self.first_come.pop_front() else {
            return false;
        };
        if self.calls[call].closed_at.is_none() {
            self.now += self.calls[call].cost;
            self.reply(call, None);
        }
        true
    }

    fn reply(&mut self, number: usize, refusal: Option<Refusal>) {
        if let Some(id) = self.calls[number].id.take() {
            self.line.leave(id, refusal, self.instant());
        }
        let call = &mut self.calls[number];
        let client = &mut self.clients[call.client];
        let latency = self.now - call.sent;
        if client
            .habit
            .timeout
            .is_some_and(|timeout| latency >= timeout)
        {
            return;
        }
        if client.habit.always_reconnects {
            client.connection = None;
        } else if client.habit.loops_until.is_zero() {
            self.idle_connections.extend(client.connection.take());
        }
        let mut next = self.now;
        if refusal.is_none() {
            call.latency = Some(latency);
        } else if client.habit.obeys_retry_after {
            next += SECOND;
        }
        self.end_call(number, next);
    }

    /// Lets the client send its next request at `next`, if it has one.
    fn end_call(&mut self, call: usize, next: Duration) {
        let call = &mut self.calls[call];
        call.is_awaited = false;
        let client = call.client;
        let habit = &mut self.clients[client].habit;
        let retries = call.latency.is_none() && habit.retries > 0;
        habit.retries -= u32::from(retries);
        if retries || next < habit.loops_until {
            self.schedule(next, Event::Send { client });
        }
    }
}
