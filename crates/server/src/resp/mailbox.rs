//! Who is connected, and how others reach them.
//!
//! A [`Client`] is what others may see of a connection and how they reach it: its mailbox takes
//! messages of channels and the order to close. The connection itself reads the mailbox only while
//! it waits for its client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU16, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use firn_service::data::reply::Proto;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;

use crate::resp::changed::Changed;

/// Bytes of messages that may wait for a listener.
const MAX_QUEUED_BYTES: usize = 32 << 20;

/// What a connection finds in its mailbox.
#[derive(Debug)]
pub enum Mail {
    /// Bytes to send.
    Message(bytes::Bytes),
    /// Keys that it keeps.
    Changed(Changed),
    /// The server stops: finish what is there, then close.
    Drain,
    /// Close at once.
    Close,
    /// Users have changed: check the login and the subscriptions.
    CheckLogin,
    /// Wait no longer for an element; whether that is an error.
    Unblock(bool),
}

/// What a client said of itself.
#[derive(Clone, Debug, Default)]
pub(super) struct Names {
    pub(super) name: String,
    pub(super) library: String,
    pub(super) library_version: String,
    /// Who it has shown to be.
    pub(super) user: String,
}

/// A connection, seen from outside.
#[derive(Debug)]
pub struct Client {
    /// Its number.
    pub id: u64,
    /// The other end.
    pub address: String,
    /// This end.
    pub local: String,
    /// Who it is by the certificate that it showed.
    pub certified: Option<Arc<str>>,
    /// When it began, on the monotonic clock.
    pub since: Duration,
    mailbox: UnboundedSender<Mail>,
    queued_bytes: AtomicUsize,
    pub(super) names: Mutex<Names>,
    pub(super) db: AtomicUsize,
    /// When it was last active, in milliseconds of the same clock.
    last_ms: AtomicU64,
    command: AtomicU16,
    channels: AtomicUsize,
    patterns: AtomicUsize,
    queued_commands: AtomicI64,
    shards: AtomicUsize,
    is_blocked: AtomicBool,
    is_paused: AtomicBool,
    is_monitor: AtomicBool,
    /// Who is told of the keys that it keeps: 0: itself; -1: it keeps none.
    tracking: AtomicI64,
    /// Bytes that were received and not run.
    input: AtomicUsize,
    pub(super) v3: AtomicBool,
}

impl Client {
    /// A connection that was just opened.
    pub fn new(
        id: u64,
        (address, local): (String, String),
        certified: Option<Arc<str>>,
        since: Duration,
        mailbox: UnboundedSender<Mail>,
    ) -> Self {
        Self {
            id,
            address,
            local,
            certified,
            since,
            mailbox,
            queued_bytes: AtomicUsize::new(0),
            names: Mutex::default(),
            db: AtomicUsize::new(0),
            last_ms: AtomicU64::new(since.as_millis() as u64),
            command: AtomicU16::new(u16::MAX),
            channels: AtomicUsize::new(0),
            patterns: AtomicUsize::new(0),
            queued_commands: AtomicI64::new(-1),
            shards: AtomicUsize::new(0),
            is_blocked: AtomicBool::new(false),
            is_paused: AtomicBool::new(false),
            is_monitor: AtomicBool::new(false),
            tracking: AtomicI64::new(-1),
            input: AtomicUsize::new(0),
            v3: AtomicBool::new(false),
        }
    }

    /// Puts something into its mailbox. It may be gone already.
    pub fn send(&self, mail: Mail) {
        let _ = self.mailbox.send(mail);
    }

    /// Whether the connection has ended.
    pub fn is_gone(&self) -> bool {
        self.mailbox.is_closed()
    }

    /// Sends it a message of so many bytes, or the order to close if it takes them too slowly.
    pub fn tell(&self, mail: Mail, bytes: usize) {
        if self.queue_bytes(bytes) <= MAX_QUEUED_BYTES {
            return self.send(mail);
        }
        tracing::warn!(
            client = self.id,
            address = self.address,
            "too slow a listener"
        );
        self.send(Mail::Close);
    }

    /// Counts bytes into the mailbox; returns how many are there.
    pub fn queue_bytes(&self, more: usize) -> usize {
        self.queued_bytes.fetch_add(more, Ordering::Relaxed) + more
    }

    /// Counts bytes out of it.
    pub fn took_bytes(&self, bytes: usize) {
        self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Its name.
    pub fn name(&self) -> String {
        self.names.lock().name.clone()
    }

    /// The name of its user.
    pub fn user(&self) -> String {
        let user = self.names.lock().user.clone();
        match user.is_empty() {
            true => firn_service::access::DEFAULT_USER.to_owned(),
            false => user,
        }
    }

    /// The protocol that it speaks.
    pub fn proto(&self) -> Proto {
        if self.is_v3() { Proto::V3 } else { Proto::V2 }
    }

    /// Whether it speaks RESP3.
    pub fn is_v3(&self) -> bool {
        self.v3.load(Ordering::Relaxed)
    }

    /// Notes which command runs.
    #[inline]
    pub fn note_command(&self, row: u16) {
        self.command.store(row, Ordering::Relaxed);
    }

    /// Notes that it was active at this time of the monotonic clock.
    #[inline]
    pub fn note_active(&self, now: Duration) {
        self.last_ms
            .store(now.as_millis() as u64, Ordering::Relaxed);
    }

    /// Notes how many commands wait for `EXEC`; -1: there is no transaction.
    pub fn note_queued(&self, commands: i64) {
        self.queued_commands.store(commands, Ordering::Relaxed);
    }

    /// Notes whether it waits for an element.
    pub fn note_blocked(&self, is_blocked: bool) {
        self.is_blocked.store(is_blocked, Ordering::Relaxed);
    }

    /// Whether it waits for an element.
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    /// Notes whether `CLIENT PAUSE` holds it up.
    pub fn note_paused(&self, is_paused: bool) {
        self.is_paused.store(is_paused, Ordering::Relaxed);
    }

    /// Notes whether it is shown all commands.
    pub fn note_monitor(&self, is_monitor: bool) {
        self.is_monitor.store(is_monitor, Ordering::Relaxed);
    }

    /// Whether it is shown all commands.
    pub fn is_monitor(&self) -> bool {
        self.is_monitor.load(Ordering::Relaxed)
    }

    /// Notes whether it keeps keys, and which connection is told of them; 0: this one.
    pub fn note_tracking(&self, target: Option<u64>) {
        let target = target.map_or(-1, |id| i64::try_from(id).unwrap_or(i64::MAX));
        self.tracking.store(target, Ordering::Relaxed);
    }

    /// Notes how many bytes it has sent that were not run before.
    #[inline]
    pub fn note_input(&self, bytes: usize) {
        self.input.store(bytes, Ordering::Relaxed);
    }

    /// Notes how many channels, patterns and sharded channels it listens to.
    pub fn note_subscriptions(&self, channels: usize, patterns: usize, shards: usize) {
        self.channels.store(channels, Ordering::Relaxed);
        self.patterns.store(patterns, Ordering::Relaxed);
        self.shards.store(shards, Ordering::Relaxed);
    }

    /// Whether it listens to anything.
    pub fn listens(&self) -> bool {
        let all = [&self.channels, &self.patterns, &self.shards];
        all.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    pub(super) fn kind(&self) -> &'static str {
        if self.listens() { "pubsub" } else { "normal" }
    }

    /// The line of `CLIENT LIST`. `commands` are the names of all, by row.
    pub(super) fn line(&self, now: Duration, commands: &[&str]) -> String {
        let read = |number: &AtomicUsize| number.load(Ordering::Relaxed);
        let last = Duration::from_millis(self.last_ms.load(Ordering::Relaxed));
        let names = self.names.lock().clone();
        let row = usize::from(self.command.load(Ordering::Relaxed));
        let (channels, patterns) = (read(&self.channels), read(&self.patterns));
        let queued = self.queued_commands.load(Ordering::Relaxed);
        let tracking = self.tracking.load(Ordering::Relaxed);
        let is_paused = self.is_paused.load(Ordering::Relaxed);
        let mut flags: String = [
            (self.is_monitor(), 'O'),
            (self.listens(), 'P'),
            (queued >= 0, 'x'),
            (is_paused || self.is_blocked(), 'b'),
            (tracking >= 0, 't'),
        ]
        .iter()
        .filter_map(|(has, flag)| has.then_some(*flag))
        .collect();
        if flags.is_empty() {
            flags.push('N');
        }
        format!(
            "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={flags} db={} sub={channels} \
             psub={patterns} ssub={} multi={queued} qbuf={} qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 \
             rbp=0 obl=0 oll=0 omem={} tot-mem=0 events=r cmd={} user={} redir={tracking} resp={} \
             lib-name={} lib-ver={}\n",
            self.id,
            self.address,
            self.local,
            names.name,
            now.saturating_sub(self.since).as_secs(),
            now.saturating_sub(last).as_secs(),
            read(&self.db),
            read(&self.shards),
            read(&self.input),
            read(&self.queued_bytes),
            commands.get(row).unwrap_or(&"NULL"),
            self.user(),
            if self.is_v3() { 3 } else { 2 },
            names.library,
            names.library_version,
        )
    }
}
