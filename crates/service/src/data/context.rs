//! What commands run on: a client's database, what it wrote, and the replies.
//!
//! **Reads** see what the client wrote before, acknowledged or not.
//!
//! **Plain writes** (`SET` without conditions, `MSET`) are collected: one batch for as many as follow each other.
//! Whoever runs commands submits it before anything else runs.
//!
//! **Commands that decide** read with [`Context::fetch`] and write with [`Context::put`] and [`Context::delete`]. They
//! make a batch that depends on everything they read. If that has changed they run again ([`Context::decide`]). So a
//! command may run several times, and only what it wrote into the context at last counts.
//!
//! **In a transaction** commands see and change an [`Overlay`], which becomes one batch at the end
//! ([`crate::data::program`]).
//!
//! **A command that fails** leaves no writes, events or reply bytes: [`Context::run`] rolls back to a savepoint.
//!
//! As a database acknowledges in order, only the last ticket is kept. Replies wait for it.

mod savepoint;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use firn_api::code::Code;
use firn_api::limits::Limits;
use firn_engine::key::SeqNo;
use firn_engine::{Condition, Durability, formats};
use firn_replica::planted::{self, Bug};

use crate::access::Right;
use crate::data::ahead::Ahead;
use crate::data::args::Args;
use crate::data::command::{Command, DataCommand, Run, Table};
use crate::data::databases::{DATABASES, database_name};
use crate::data::event::{Event, notify};
use crate::data::overlay::Slot;
pub use crate::data::overlay::{Bytes, Found, Overlay};
use crate::data::reply::Out;
use crate::data::stop::{Done, Hold, Stop, WRONG_TYPE, refuse_with};
use crate::data::wrote::Wrote;
use crate::error::Error;
use crate::expiry::Expiry;
use crate::locks::stripe_of;
use crate::service::{Core, Service};
use crate::store::Place;
use crate::txn::{Batch, Frozen, Ticket};

/// A command whose condition fails so often in a row waits a moment.
pub(crate) const TRIES: usize = 32;

/// Bytes that the scripts of a command or a transaction tell others, by `PUBLISH` and to who looks on.
const MOST_TOLD: usize = 16 << 20;

/// What became of commands that read, decide and write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// They did what they decided.
    Done,
    /// One of the first conditions, which must hold, did not: nothing was done.
    Changed,
}

/// A watched key.
#[derive(Clone, Debug)]
pub struct Watched {
    /// Where it is.
    pub ns: Place,
    /// The key.
    pub key: Vec<u8>,
    /// Its version when it was watched.
    pub version: Option<SeqNo>,
    /// This client wrote it since, though it may be as it was.
    pub touched: bool,
}

/// Plain writes that were answered and not yet submitted.
#[derive(Debug, Default)]
struct PlainWrites {
    batch: Batch,
    stripes: u64,
    /// Where their replies begin, and how many came before.
    from: (usize, u64),
    commands: usize,
}

/// Longest argument.
pub fn max_bulk(limits: &Limits) -> usize {
    usize::try_from(limits.value_bytes.max(limits.key_bytes)).unwrap_or(usize::MAX)
}

/// Largest request, and largest reply. A batch of the engine has at most 512 MiB, which bounds the rest.
pub fn max_request(limits: &Limits) -> usize {
    let most = limits.body_bytes.max(limits.value_bytes) + (1 << 20);
    usize::try_from(most).unwrap_or(usize::MAX).min(500 << 20)
}

/// How often the commands of a row were run by scripts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ran {
    /// The row.
    pub row: u16,
    /// How often that went well.
    pub ok: u32,
    /// How often it did not.
    pub bad: u32,
    /// How often it was refused before.
    pub refused: u32,
}

/// How a command of a script ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    Well,
    Badly,
    /// It did not begin.
    Refused,
}

/// Errors that scripts were answered, by their codes, and the last one whole.
#[derive(Clone, Debug, Default)]
pub struct Errors {
    /// How many of each code.
    pub codes: BTreeMap<String, u64>,
    /// The last one.
    pub last: String,
}

/// What a script finds the same when it runs again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) time_ms: u64,
    pub(crate) seed: u64,
}

/// The next number of a series (SplitMix64).
pub(crate) fn next_random(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *seed;
    z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ z >> 31
}

/// What a command about strings makes of a key.
#[inline]
fn string(found: Option<Found>) -> Result<Option<Found>, Stop> {
    match found {
        Some(found) if found.is_typed => Err(WRONG_TYPE),
        found => Ok(found),
    }
}

/// See the module's page.
#[derive(Debug)]
pub struct Context {
    service: Service,
    /// The commands on data, for scripts.
    pub(crate) commands: &'static Table<Run>,
    /// The replies.
    pub out: Out,
    /// The number of the database.
    pub db: usize,
    /// Its namespace.
    pub ns: Place,
    /// When writes are acknowledged.
    pub durability: Durability,
    /// Within a transaction.
    pub overlay: Option<Overlay>,
    /// Keys that the next transaction depends on.
    pub watched: Vec<Watched>,
    /// Indexes in `watched` of the keys that the running command was the first to write.
    newly_touched: Vec<usize>,
    /// Which key events somebody wants, by the flags of [`crate::data::event::notify`].
    pub wanted: u32,
    /// Whether this thread may wait.
    pub on_thread: bool,
    /// Replies so far.
    pub replies: u64,
    /// What scripts have run.
    pub ran: Vec<Ran>,
    /// And what went wrong.
    pub errors: Errors,
    /// Bytes of what they tell others: commands, messages.
    told: [usize; 2],
    /// Where it is noted which versions this client writes, if somebody wants to know.
    pub wrote: Option<Arc<Wrote>>,
    /// Events of writes that are not acknowledged yet.
    pub(crate) events: Vec<Event>,
    /// Writes and conditions of the command that runs.
    pub(crate) batch: Batch,
    /// Keys that it has looked at, and whether they were there; only if somebody is told of new ones.
    looked: Vec<(u32, Vec<u8>, bool)>,
    /// Whether that command holds the locks of its keys.
    locked: bool,
    /// Whether what it answers tells of values that it changes.
    shows_values: bool,
    /// What a command reads from that reads more than a key.
    pub(crate) frozen: Option<Frozen>,
    /// When the scripts of this command or transaction run, however often they do.
    pub(crate) moment: Option<Moment>,
    /// Where the random numbers of a script come from.
    pub(crate) seed: Option<u64>,
    /// Whether others wait for keys while a command runs.
    pub(crate) holds_locks: bool,
    /// Whether the store may have collections.
    has_typed: bool,
    /// The database whose rows were looked for last, and where they are.
    pub(crate) rows: Option<(u32, Place)>,
    /// A bug on purpose: nothing depends on what is read.
    pub(crate) forgets: bool,
    /// Its reply is the version that it writes.
    answer_version: bool,
    /// It has read rows of a large collection, which are as its head says only if that is unchanged.
    pub(crate) reads_rows: bool,
    /// What it writes that somebody waits for: namespaces and keys.
    awaited: Vec<(String, Vec<u8>)>,
    plain: PlainWrites,
    ahead: Ahead,
    ticket: Option<Ticket>,
    /// What it makes of the database when it is acknowledged.
    last: SeqNo,
    /// Where the first reply is that waits for the ticket, and how many came before.
    unacked: (usize, u64),
}

impl Context {
    /// That of a client who has just come.
    pub fn new(service: Service, commands: &'static Table<Run>) -> Self {
        Self {
            ns: service.default_place(),
            durability: service.default_durability(),
            service,
            commands,
            out: Out::new(),
            db: 0,
            overlay: None,
            watched: Vec::new(),
            newly_touched: Vec::new(),
            wanted: 0,
            on_thread: false,
            replies: 0,
            ran: Vec::new(),
            errors: Errors::default(),
            told: [0; 2],
            wrote: None,
            events: Vec::new(),
            batch: Batch::default(),
            looked: Vec::new(),
            locked: false,
            shows_values: false,
            frozen: None,
            moment: None,
            seed: None,
            holds_locks: false,
            has_typed: false,
            rows: None,
            forgets: false,
            answer_version: false,
            reads_rows: false,
            awaited: Vec::new(),
            plain: PlainWrites::default(),
            ahead: Ahead::default(),
            ticket: None,
            last: SeqNo::ZERO,
            unacked: (0, 0),
        }
    }

    /// The service, as this client may use it.
    #[inline]
    pub fn service(&self) -> &Service {
        &self.service
    }

    /// From now on it is another caller's.
    pub fn serve(&mut self, service: Service) {
        self.service = service;
        self.ns = self.service.enter(&self.ns);
        self.forget_ahead();
    }

    /// The time by which values expire.
    #[inline]
    pub fn time_ms(&self) -> u64 {
        match self.moment {
            Some(moment) => moment.time_ms,
            None => self.service.time_ms(),
        }
    }

    /// The namespace of a database, if it is there.
    pub fn database(&self, index: usize) -> Option<Place> {
        self.service.place(&database_name(index)).ok()
    }

    /// Goes over to a database. `false`: it was never used.
    pub fn choose(&mut self, index: usize) -> bool {
        let Some(ns) = self.database(index) else {
            return false;
        };
        (self.ns, self.db) = (ns, index);
        true
    }

    /// Goes over to a namespace that is no database.
    pub(crate) fn choose_namespace(&mut self, name: &str) -> Done {
        self.ns = self.service.place(name)?;
        Ok(())
    }

    /// The databases that are there.
    pub fn databases(&self) -> impl Iterator<Item = Place> {
        (0..DATABASES).filter_map(|index| self.database(index))
    }

    /// The handle may be of a database that a snapshot replaced, or the namespace was made anew.
    pub fn look_up_namespace(&mut self) {
        if let Some(ns) = self.service.replaced(&self.ns) {
            self.ns = ns;
        }
    }

    // ---- needs ----------------------------------------------------------------------------------

    /// Goes on only with the keys locked.
    pub fn need_lock(&self) -> Done {
        if self.locked { Ok(()) } else { Err(Stop::Lock) }
    }

    /// Goes on only on a thread that may wait.
    pub fn need_thread(&self) -> Done {
        match self.on_thread {
            true => Ok(()),
            false => Err(Hold::Thread.into()),
        }
    }

    /// Goes on only when everything that was written is acknowledged.
    pub fn need_settled(&self) -> Done {
        match &self.ticket {
            None => Ok(()),
            Some(_) => Err(Hold::Settle.into()),
        }
    }

    // ---- data -----------------------------------------------------------------------------------

    /// Reads a key for an answer, whatever it holds.
    #[inline]
    pub fn view(&mut self, key: &[u8]) -> Result<Option<Found>, Stop> {
        if self.overlay.is_some() {
            return self.fetch(key);
        }
        if let Some(frozen) = &self.frozen {
            self.ns.need(Right::Read, key)?;
            return Ok(frozen.head(key)?.map(Found::from));
        }
        let entry = self.service.read(&self.ns, key, self.last)?;
        Ok(entry.map(Found::from))
    }

    /// The same for a string.
    #[inline]
    pub fn view_string(&mut self, key: &[u8]) -> Result<Option<Found>, Stop> {
        self.view(key).and_then(string)
    }

    /// Reads a string to decide; what is written depends on it from now on.
    pub fn fetch_string(&mut self, key: &[u8]) -> Result<Option<Found>, Stop> {
        self.fetch(key).and_then(string)
    }

    /// The same, whatever the key holds.
    pub fn fetch(&mut self, key: &[u8]) -> Result<Option<Found>, Stop> {
        let found = self.look(key)?;
        if self.wanted & notify::NEW != 0 {
            let id = self.ns.id();
            self.looked.push((id, key.to_vec(), found.is_some()));
        }
        Ok(found)
    }

    fn look(&mut self, key: &[u8]) -> Result<Option<Found>, Stop> {
        if self.ns.is_limited() && self.shows_values {
            self.ns.need(Right::Read, key)?;
        }
        if let Some(overlay) = &self.overlay {
            let now = self.time_ms();
            if let Some(known) = overlay.known(self.ns.id(), key, now) {
                return Ok(known);
            }
        }
        let entry = self.service.read_to_write(&self.ns, key)?;
        let condition = match &entry {
            Some(entry) => Condition::VersionEquals(entry.version),
            None => Condition::Absent,
        };
        if !self.forgets {
            self.batch.require(&self.ns, key, condition)?;
        }
        let found = entry.map(Found::from);
        if let Some(overlay) = &mut self.overlay {
            overlay.note(&self.ns, key, &found);
        }
        Ok(found)
    }

    /// Tells of a key that was not there, if somebody wants to know.
    fn note_new(&mut self, key: &[u8]) -> Done {
        let id = self.ns.id();
        let is_it = |(ns, looked, _): &&(u32, Vec<u8>, bool)| *ns == id && looked == key;
        let exists = match self.looked.iter().rfind(is_it) {
            Some((_, _, exists)) => *exists,
            None => self.look(key)?.is_some(),
        };
        if !exists {
            self.event(notify::NEW, "new", key);
        }
        self.looked.push((id, key.to_vec(), true));
        Ok(())
    }

    /// Writes a string.
    pub fn put(&mut self, key: &[u8], value: &[u8], expiry: Option<Expiry>) -> Done {
        self.put_as(key, value, expiry, false)
    }

    /// Writes a string or a collection.
    pub(crate) fn put_as(
        &mut self,
        key: &[u8],
        value: &[u8],
        expiry: Option<Expiry>,
        is_typed: bool,
    ) -> Done {
        self.check_size(key, value.len())?;
        if is_typed {
            self.need_typed()?;
        }
        if self.wanted & notify::NEW != 0 {
            self.note_new(key)?;
        }
        if let Some(overlay) = &mut self.overlay {
            let slot = Slot {
                value: Some(value.to_vec()),
                is_typed,
                expiry,
            };
            overlay.insert(&self.ns, key, slot);
            return self.check_overlay();
        }
        self.note_write(key);
        match is_typed {
            true => self.batch.put_typed(&self.ns, key, value, expiry)?,
            false => self.batch.put(&self.ns, key, value, expiry)?,
        }
        if is_typed && self.service.waiting_clients() > 0 {
            self.awaited.push((self.ns.name().to_owned(), key.to_vec()));
        }
        Ok(())
    }

    /// Refuses a transaction that writes too much.
    pub(crate) fn check_overlay(&self) -> Done {
        let most = max_request(self.service.limits());
        match &self.overlay {
            Some(overlay) if overlay.bytes > most => Err(refuse_with(format!(
                "ERR a transaction writes at most {most} bytes"
            ))),
            _ => Ok(()),
        }
    }

    /// Goes on only if collections may be stored.
    fn need_typed(&mut self) -> Done {
        if !self.has_typed {
            if self.service.engine().format_level() < formats::TYPED {
                self.need_thread()?;
                self.service.need_level(formats::TYPED)?;
            }
            self.has_typed = true;
        }
        Ok(())
    }

    /// Deletes a key.
    pub fn delete(&mut self, key: &[u8]) -> Done {
        if self.wanted & notify::NEW != 0 {
            self.looked.push((self.ns.id(), key.to_vec(), false));
        }
        if let Some(overlay) = &mut self.overlay {
            overlay.insert(&self.ns, key, Slot::DELETED);
            return Ok(());
        }
        self.note_write(key);
        Ok(self.batch.delete(&self.ns, key)?)
    }

    /// Deletes every key of a namespace.
    pub fn empty(&mut self, ns: &Place) -> Done {
        let rows = self.service.rows_of(ns);
        for place in std::iter::once(ns).chain(&rows) {
            match &mut self.overlay {
                Some(overlay) => overlay.empty(place),
                None => self.batch.delete_range(place, &[], None)?,
            }
        }
        Ok(())
    }

    fn note_write(&mut self, key: &[u8]) {
        for (at, watched) in self.watched.iter_mut().enumerate() {
            if !watched.touched && watched.key == key && watched.ns.id() == self.ns.id() {
                watched.touched = true;
                self.newly_touched.push(at);
            }
        }
    }

    /// Refuses a key or a value that is too large.
    pub fn check_size(&self, key: &[u8], value_len: usize) -> Done {
        Ok(self.service.check_size(key, value_len)?)
    }

    /// Tells those who listen to key events, once the write is acknowledged.
    #[inline]
    pub fn event(&mut self, class: u32, name: &'static str, key: &[u8]) {
        if self.wanted & class != 0 {
            self.events.push(Event {
                db: self.db,
                class,
                name: Cow::Borrowed(name),
                key: key.to_vec(),
            });
        }
    }

    /// The reply of the running command is the version that it writes.
    pub(crate) fn answers_version(&self) -> bool {
        self.answer_version
    }

    /// The reply is the version that the write gets.
    pub fn answer_version(&mut self) {
        self.answer_version = true;
    }

    /// Where reads go to disk, reads keys once before they are locked, so that nobody has to wait for the disk with
    /// them.
    pub fn warm<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>) -> Done {
        if self.service.reads_are_cheap() {
            return Ok(());
        }
        self.need_thread()?;
        for key in keys {
            // A key that is refused fails the command that names it, not the whole transaction.
            if let Err(error) = self.service.read_to_write(&self.ns, key)
                && error.code.http_status() >= 500
            {
                return Err(error.into());
            }
        }
        Ok(())
    }

    /// A random number.
    pub(crate) fn chance(&mut self) -> u64 {
        match &mut self.seed {
            // A script that runs again draws the same.
            Some(seed) => next_random(seed),
            None => self.service.chance(),
        }
    }

    /// Runs a command that reads what it wrote: as a transaction, if it is not within one.
    pub(crate) fn whole(&mut self, run: impl FnOnce(&mut Self) -> Done) -> Done {
        if self.overlay.is_some() {
            return run(self);
        }
        self.overlay = Some(Overlay::default());
        let done = run(self);
        match done {
            Ok(()) => self.collect(),
            Err(_) => {
                self.overlay = None;
                done
            }
        }
    }

    // ---- reading ahead --------------------------------------------------------------------------

    /// Whether nothing is on its way that reading ahead would have to wait for or miss.
    pub fn may_look_ahead(&self) -> bool {
        self.overlay.is_none()
            && self.ticket.is_none()
            && self.plain.commands == 0
            && self.ahead.is_empty()
    }

    /// Reads the keys of `GET`s that were received together. Each may be answered with what is true now.
    pub fn look_ahead(&mut self, keys: &[&[u8]]) {
        self.ahead.look(&self.service, &self.ns, keys);
    }

    /// Something else is next: what was read ahead is of no use, or no longer true.
    #[inline]
    pub fn forget_ahead(&mut self) {
        self.ahead.forget();
    }

    /// What [`Context::look_ahead`] found for the `GET` that runs.
    #[inline]
    pub(crate) fn found_ahead(&mut self, key: &[u8]) -> Option<Option<Found>> {
        Some(self.ahead.take(key)?.map(Found::from))
    }

    // ---- plain writes ---------------------------------------------------------------------------

    /// Adds a plain write, or one of the transaction. The command calls [`Context::joined_run`] after its last one.
    pub fn blind_put(&mut self, key: &[u8], value: &[u8], expiry: Option<Expiry>) -> Done {
        if self.overlay.is_some() || self.locked {
            return self.put(key, value, expiry);
        }
        if self.wanted & notify::NEW != 0 {
            // Whether it is new has to be found out.
            return self.need_lock();
        }
        self.check_size(key, value.len())?;
        self.note_write(key);
        self.plain.batch.put(&self.ns, key, value, expiry)?;
        self.plain.stripes |= stripe_of(key);
        Ok(())
    }

    /// The command's writes are all there; call before its reply is written.
    pub fn joined_run(&mut self) {
        if self.overlay.is_some() || self.locked {
            return;
        }
        if self.plain.commands == 0 {
            self.plain.from = (self.out.bytes.len(), self.replies);
        }
        self.plain.commands += 1;
    }

    /// Bytes of plain writes that wait; `None`: there is none.
    #[inline]
    pub fn plain_bytes(&self) -> Option<usize> {
        (self.plain.commands > 0).then(|| self.plain.batch.encoded_len())
    }

    /// Submits the plain writes.
    ///
    /// # Errors
    /// Nothing was submitted, and they are kept.
    pub fn submit_plain(&mut self) -> Result<(), Error> {
        let core = Core::clone(&self.service);
        let ticket = {
            let _locks = core.lock(self.plain.stripes);
            core.submit(&mut self.plain.batch, self.durability)?
        };
        let (from, replies) = self.plain.from;
        self.note_ticket(ticket, from, replies);
        self.clear_plain();
        Ok(())
    }

    /// Drops the plain writes: their replies become this error.
    pub fn refuse_plain(&mut self, error: &Error) {
        let (from, before) = self.plain.from;
        self.out.bytes.truncate(from);
        for _ in before..self.replies {
            self.write_failure(error);
        }
        self.events.clear();
        self.clear_plain();
    }

    fn clear_plain(&mut self) {
        self.plain.batch.clear();
        (self.plain.stripes, self.plain.commands) = (0, 0);
    }

    // ---- decisions ------------------------------------------------------------------------------

    /// Runs a command, within a transaction or with its keys locked. If the command fails it has changed nothing, but
    /// the keys that it read stay in the read set.
    #[inline]
    pub fn run<R>(&mut self, run: Run, command: &Command<R>, args: Args<'_>) -> Done {
        if self.ns.is_limited() {
            self.shows_values = command.shows_values(args);
            for (right, key) in command.uses(args) {
                self.ns.need(right, key)?;
            }
        }
        command.need_everywhere(self.service.caller())?;
        let savepoint = self.savepoint();
        let done = run(self, args);
        match done {
            Ok(()) => self.release(savepoint),
            Err(_) => self.rollback(savepoint),
        }
        self.frozen = None;
        done
    }

    /// Runs a command of a transaction. Its errors are replies. Those of the server are no command's: they end all of
    /// it.
    pub(crate) fn run_queued(&mut self, command: &DataCommand, args: Args<'_>) -> Done {
        match self.run(command.run, command, args) {
            Err(Stop::Hold(hold)) => Err(hold.into()),
            Err(Stop::Failed(error)) if error.code.http_status() >= 500 => Err(error.into()),
            Err(stop) => {
                self.write_stop(stop);
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Runs `decide` once, with a new batch.
    pub(crate) fn attempt(&mut self, mut decide: impl FnMut(&mut Self) -> Done) -> Done {
        self.batch.clear();
        self.looked.clear();
        self.answer_version = false;
        self.awaited.clear();
        self.ran.clear();
        self.told = [0; 2];
        if !self.errors.codes.is_empty() {
            self.errors = Errors::default();
        }
        self.reads_rows = false;
        self.locked = true;
        let decided = decide(self);
        self.locked = false;
        decided
    }

    /// On a server by itself: runs `decide` with stripes locked and submits what it wrote, on the condition of what it
    /// read; again if that has changed meanwhile. The first `musts` conditions are not tried again.
    pub fn decide(
        &mut self,
        stripes: u64,
        musts: usize,
        decide: impl FnMut(&mut Self) -> Done,
    ) -> Result<Verdict, Stop> {
        self.holds_locks = true;
        let verdict = self.decide_locked(stripes, musts, decide);
        self.holds_locks = false;
        self.moment = None;
        verdict
    }

    fn decide_locked(
        &mut self,
        stripes: u64,
        musts: usize,
        mut decide: impl FnMut(&mut Self) -> Done,
    ) -> Result<Verdict, Stop> {
        let core = Core::clone(&self.service);
        let (before, events) = (self.out.bytes.len(), self.events.len());
        for _ in 0..TRIES {
            let _locks = core.lock(stripes);
            if let Err(stop) = self.attempt(&mut decide) {
                self.events.truncate(events);
                if matches!(stop, Stop::Error(_)) {
                    // An error, too, may rest on what is not acknowledged yet.
                    self.batch.clear();
                    self.submit_batch(before)?;
                }
                return Err(stop);
            }
            let Err(error) = self.submit_batch(before) else {
                return Ok(Verdict::Done);
            };
            self.out.bytes.truncate(before);
            self.events.truncate(events);
            if error.code != Code::ConditionFailed {
                return Err(error.into());
            }
            if error.index.is_some_and(|index| (index as usize) < musts) {
                return Ok(Verdict::Changed);
            }
        }
        Err(Error::overloaded("the keys are changed all the time", 1).into())
    }

    fn submit_batch(&mut self, reply_at: usize) -> Result<(), Error> {
        let ticket = self.service.submit(&mut self.batch, self.durability)?;
        if let Some(commit) = ticket.commit() {
            self.write_version(commit.last);
        }
        self.note_ticket(ticket, reply_at, self.replies);
        self.wake_others();
        Ok(())
    }

    /// Wakes who waits for what was just written. The changefeed does so, too, but only when it is on the disk.
    pub(crate) fn wake_others(&mut self) {
        if !self.awaited.is_empty() {
            self.service.wake(&std::mem::take(&mut self.awaited));
        }
    }

    /// The reply of a command that asked for it.
    pub(crate) fn write_version(&mut self, version: SeqNo) {
        if self.answer_version {
            self.out.int(i64::try_from(version.0).unwrap_or(i64::MAX));
        }
    }

    /// What was watched must be as it was.
    pub(crate) fn require(&mut self, watched: &[Watched]) -> Done {
        for w in watched {
            let condition = w
                .version
                .map_or(Condition::Absent, Condition::VersionEquals);
            self.batch.require(&w.ns, &w.key, condition)?;
        }
        Ok(())
    }

    /// The end of a transaction: what it wrote becomes the batch.
    pub(crate) fn collect(&mut self) -> Done {
        let mut overlay = self.overlay.take().unwrap_or_default();
        // Who sees a collection before it is published must see its rows.
        overlay.spaces.sort_by_key(|space| !space.place.is_hidden());
        for space in overlay.spaces.iter().filter(|space| space.is_emptied) {
            self.batch.delete_range(&space.place, &[], None)?;
        }
        let mut most = match planted::is(Bug::HalfTransaction) {
            true => 1,
            false => usize::MAX,
        };
        for space in &overlay.spaces {
            let ns = &space.place;
            for (start, end) in &space.gone {
                self.batch.delete_range(ns, start, Some(end))?;
            }
            for (key, slot) in space.slots.iter().take(most) {
                match &slot.value {
                    Some(value) if slot.is_typed => {
                        self.batch.put_typed(ns, key, value, slot.expiry)?;
                        if self.service.waiting_clients() > 0 {
                            self.awaited.push((ns.name().to_owned(), key.clone()));
                        }
                    }
                    Some(value) => self.batch.put(ns, key, value, slot.expiry)?,
                    None => self.batch.delete(ns, key)?,
                }
            }
            most = most.saturating_sub(space.slots.len());
        }
        Ok(())
    }

    // ---- acknowledgements -----------------------------------------------------------------------

    /// Notes that a script has run a command of this row.
    pub(crate) fn note_run(&mut self, row: u16, ended: Ended) {
        let at = self.ran.iter().position(|ran| ran.row == row);
        let at = at.unwrap_or_else(|| {
            self.ran.push(Ran {
                row,
                ..Ran::default()
            });
            self.ran.len() - 1
        });
        let ran = &mut self.ran[at];
        match ended {
            Ended::Well => ran.ok += 1,
            Ended::Badly => ran.bad += 1,
            Ended::Refused => ran.refused += 1,
        }
    }

    /// Whether a script may tell others so much more: by a message, or as a command that somebody looks at.
    pub(crate) fn may_tell(&mut self, bytes: usize, is_message: bool) -> bool {
        let told = &mut self.told[usize::from(is_message)];
        *told = told.saturating_add(bytes + size_of::<Event>());
        *told <= MOST_TOLD
    }

    /// Notes an error that a script was answered.
    pub(crate) fn note_error(&mut self, text: &str) {
        let code = text.split(' ').next().unwrap_or_default();
        *self.errors.codes.entry(code.to_owned()).or_default() += 1;
        text.clone_into(&mut self.errors.last);
    }

    fn note_ticket(&mut self, ticket: Ticket, reply_at: usize, replies: u64) {
        if let (Some(wrote), Some(commit)) = (&self.wrote, ticket.commit()) {
            wrote.note(commit);
        }
        if ticket.is_acked() {
            // And so is everything before it.
            self.take_ticket();
            return;
        }
        if self.ticket.is_none() {
            self.unacked = (reply_at, replies);
        }
        self.last = ticket.commit().map_or(SeqNo::ZERO, |commit| commit.last);
        self.ticket = Some(ticket);
    }

    /// The ticket that replies wait for.
    pub fn take_ticket(&mut self) -> Option<Ticket> {
        self.last = SeqNo::ZERO;
        self.ticket.take()
    }

    /// Whether replies wait for a ticket.
    #[inline]
    pub fn is_settled(&self) -> bool {
        self.ticket.is_none()
    }

    /// The events of what was written; whoever takes them has seen it acknowledged.
    pub fn take_events(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.events)
    }

    /// Events of commands that ran elsewhere.
    pub fn add_events(&mut self, events: Vec<Event>) {
        self.events.extend(events);
    }

    /// Whether there are events.
    #[inline]
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Nothing is said of what was not acknowledged.
    pub fn forget_unacked(&mut self) {
        self.out.bytes.truncate(self.unacked.0);
        self.events.clear();
    }

    /// The log failed: replies that rest on it become errors.
    pub fn ack_failed(&mut self, error: &Error) {
        let (from, before) = self.unacked;
        self.out.bytes.truncate(from);
        for _ in before..self.replies {
            self.write_failure(error);
        }
        self.events.clear();
    }

    // ---- errors ---------------------------------------------------------------------------------

    /// Writes why a command did not write its reply.
    pub fn write_stop(&mut self, stop: Stop) {
        match stop {
            Stop::Error(text) => self.out.error(&text),
            Stop::Failed(error) => self.write_failure(&error),
            // Neither comes this far.
            Stop::Lock | Stop::Hold(_) => self.out.error("ERR internal"),
        }
    }

    /// Writes a refusal of the service.
    pub fn write_failure(&mut self, error: &Error) {
        error.log("command failed");
        self.out
            .error(&format!("{} {}", error.code.resp_prefix(), error.detail));
    }
}
