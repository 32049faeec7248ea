//! Thousands of clients on one thread.
//!
//! A request takes the connection that became idle last, or opens one. A client that has no whole reply at its timeout
//! closes the connection. One that is refused keeps it, and does not retry.

use std::collections::{HashMap, VecDeque};
use std::io::ErrorKind::{Interrupted, InvalidData, WouldBlock};
use std::ops::Range;
use std::time::{Duration, Instant};

use mio::{Events, Poll, Token};

use super::calls::Calls;
use super::reply::{Reader, Reply};
use super::socket::{Stream, Target};
use super::tally::{Outcome, SLOT, Tally, slots};
use crate::Result;

const TIMEOUT: Duration = Duration::from_secs(1);
/// A request that the generator cannot begin within this time is skipped.
const MAX_LAG: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// After so many new requests, the replies get a turn.
const MAX_BURST: usize = 128;
const MAX_EVENTS: usize = 512;
const READ_BYTES: usize = 64 << 10;

#[derive(Clone, Copy)]
pub(super) enum Pace {
    /// A closed loop, in which so many requests are in flight.
    Clients(usize),
    /// An open loop, in which requests are due at this interval.
    Every(Duration),
}

/// A request in flight, with its connection.
struct Exchange {
    stream: Box<dyn Stream>,
    number: u64,
    slot: usize,
    deadline: Instant,
    is_sent: bool,
    reader: Reader,
}

enum Progress {
    Waiting,
    Answered(Reply),
    Closed,
}

impl Exchange {
    /// A connection that is not yet established takes nothing. If it has failed, the next read says so.
    fn send(&mut self, calls: &Calls) -> Result {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let text = calls.encode(self.number, left);
        match self.stream.write(text.as_bytes()) {
            Ok(written) if written < text.len() => {
                return Err("a request exceeds the socket's buffer".into());
            }
            Ok(_) => self.is_sent = true,
            Err(_) => {}
        }
        Ok(())
    }

    fn receive(&mut self, buffer: &mut [u8]) -> Result<Progress> {
        loop {
            let len = match self.stream.read(buffer) {
                Err(error) if error.kind() == WouldBlock => return Ok(Progress::Waiting),
                Err(error) if error.kind() == InvalidData => {
                    return Err(format!("TLS failed: {error}").into());
                }
                Ok(0) | Err(_) => return Ok(Progress::Closed),
                Ok(len) => len,
            };
            if let Some(reply) = self.reader.push(&buffer[..len])? {
                return Ok(Progress::Answered(reply));
            }
        }
    }
}

pub(super) struct Generator {
    target: Target,
    calls: Calls,
    poll: Poll,
    buffer: Vec<u8>,
    busy: HashMap<Token, Exchange>,
    idle: HashMap<Token, Box<dyn Stream>>,
    /// The most recent is last. Includes connections that have closed since.
    idle_order: Vec<Token>,
    /// In rising order. Includes those of requests that have ended.
    deadlines: VecDeque<(Instant, Token)>,
    requests: u64,
    began: Instant,
    next_due: Instant,
    /// One for each slot so far.
    tallies: Vec<Tally>,
}

impl Generator {
    pub(super) fn new(target: Target, calls: Calls) -> Result<Self> {
        let now = Instant::now();
        Ok(Self {
            target,
            calls,
            poll: Poll::new()?,
            buffer: vec![0; READ_BYTES],
            busy: HashMap::new(),
            idle: HashMap::new(),
            idle_order: Vec::new(),
            deadlines: VecDeque::new(),
            requests: 0,
            began: now,
            next_due: now,
            tallies: Vec::new(),
        })
    }

    /// Continues for this time, and returns its slots. Requests stay in flight between calls.
    pub(super) fn run(&mut self, pace: Pace, time: Duration) -> Result<Range<usize>> {
        let first = self.tallies.len();
        for _ in 0..slots(time) {
            self.run_slot(pace)?;
        }
        Ok(first..self.tallies.len())
    }

    /// Continues until all requests of these slots have their outcomes, so that the last ones have no easier time.
    pub(super) fn complete(&mut self, pace: Pace, slots: Range<usize>) -> Result<Vec<Tally>> {
        loop {
            if let Some(tallies) = self.tallies.get(slots.clone())
                && tallies.iter().all(Tally::is_complete)
            {
                return Ok(tallies.to_vec());
            }
            self.run_slot(pace)?;
        }
    }

    fn run_slot(&mut self, pace: Pace) -> Result {
        let slot = self.tallies.len();
        self.tallies.push(Tally::default());
        let end = self.began + SLOT * self.tallies.len() as u32;
        let mut events = Events::with_capacity(MAX_EVENTS);
        while Instant::now() < end {
            self.abandon_late();
            match pace {
                Pace::Clients(clients) => {
                    self.next_due = end;
                    for _ in self.busy.len()..clients {
                        self.begin(slot)?;
                    }
                }
                Pace::Every(interval) => self.begin_due(slot, interval)?,
            }
            match self.poll.poll(&mut events, Some(POLL_INTERVAL)) {
                Err(error) if error.kind() == Interrupted => continue,
                result => result?,
            }
            for event in &events {
                self.advance(event.token())?;
                if event.is_read_closed() {
                    self.idle.remove(&event.token());
                }
            }
        }
        Ok(())
    }

    fn begin_due(&mut self, slot: usize, interval: Duration) -> Result {
        let now = Instant::now();
        while self.next_due + MAX_LAG < now {
            self.next_due += interval;
            self.tallies[slot].skipped += 1;
        }
        for _ in 0..MAX_BURST {
            if self.next_due > now {
                break;
            }
            self.next_due += interval;
            self.begin(slot)?;
        }
        Ok(())
    }

    fn take_connection(&mut self) -> Result<Option<(Token, Box<dyn Stream>)>> {
        while let Some(token) = self.idle_order.pop() {
            if let Some(stream) = self.idle.remove(&token) {
                return Ok(Some((token, stream)));
            }
        }
        let token = Token(self.requests as usize);
        let stream = self.target.connect(self.poll.registry(), token)?;
        Ok(stream.map(|stream| (token, stream)))
    }

    fn begin(&mut self, slot: usize) -> Result {
        self.requests += 1;
        let Some((token, stream)) = self.take_connection()? else {
            self.tallies[slot].skipped += 1;
            return Ok(());
        };
        let mut exchange = Exchange {
            stream,
            number: self.requests,
            slot,
            deadline: Instant::now() + TIMEOUT,
            is_sent: false,
            reader: Reader::default(),
        };
        exchange.send(&self.calls)?;
        self.tallies[slot].offered += 1;
        self.deadlines.push_back((exchange.deadline, token));
        self.busy.insert(token, exchange);
        Ok(())
    }

    fn advance(&mut self, token: Token) -> Result {
        let Some(exchange) = self.busy.get_mut(&token) else {
            return Ok(());
        };
        match exchange.receive(&mut self.buffer)? {
            _ if exchange.deadline <= Instant::now() => drop(self.end(token, Outcome::Abandoned)),
            Progress::Waiting if exchange.is_sent => {}
            Progress::Waiting => exchange.send(&self.calls)?,
            Progress::Closed => drop(self.end(token, Outcome::Dropped)),
            Progress::Answered(reply) => {
                let outcome = self.calls.judge(exchange.number, &reply)?;
                if let Some(stream) = self.end(token, outcome)
                    && !reply.head.closes
                {
                    self.idle.insert(token, stream);
                    self.idle_order.push(token);
                }
            }
        }
        Ok(())
    }

    fn abandon_late(&mut self) {
        let now = Instant::now();
        while let Some((_, token)) = self
            .deadlines
            .pop_front_if(|(deadline, _)| *deadline <= now)
        {
            if self
                .busy
                .get(&token)
                .is_some_and(|exchange| exchange.deadline <= now)
            {
                drop(self.end(token, Outcome::Abandoned));
            }
        }
    }

    /// Counts a request, and returns its connection.
    fn end(&mut self, token: Token, outcome: Outcome) -> Option<Box<dyn Stream>> {
        let exchange = self.busy.remove(&token)?;
        self.tallies[exchange.slot].add(outcome);
        Some(exchange.stream)
    }
}
