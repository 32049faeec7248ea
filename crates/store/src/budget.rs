//! The server-wide memory budget, `limits.inflight_bytes`.
//!
//! Request bodies and HTTP replies have a known size, and reserve it at once. A Redis command learns its memory use
//! only as it runs, so it has an `Account` that grows:
//!
//! * An account with an [`Allowance`] uses its first [`UNCOUNTED_BYTES`] without reserving them, so that large commands
//!   cannot make ordinary ones fail. The number of allowances is limited. Without one, memory is reserved from
//!   [`COUNTED_REPLY_BYTES`] on. That lower threshold always applies to replies, because every connection may have a
//!   slow reader.
//! * Accounts leave a quarter of the budget free, so that a large command does not make the server reject small writes.
//! * One account at a time may exceed the budget, by up to the budget's size (the *overdraft*). So one of several large
//!   commands always finishes, and a script that runs alone has room for its heap, its writes and its reply.
//! * [Tables](Table), such as subscriptions and caches, outlive requests. Their memory reduces the overdraft instead of
//!   the budget. So they never cause a request body to be rejected, and a command that runs alone still gets the whole
//!   limit. Only subscriptions can raise the total above twice the limit.
//!
//! Allowances and connection buffers each have a separate pool as large as the limit, so that slow or numerous clients
//! cannot use up the memory for requests.
//!
//! # What counts
//!
//! * A page or an unsent reply counts from 64 KiB on, and a watch event from 256 KiB.
//! * A command counts what it collects: a script's heap, the data of `SORT`, `ZUNION` or a search, what a transaction
//!   fetches from other shards, and twice the payload of `DUMP` or of a collection in a range.
//! * A client's messages, invalidations and `MONITOR` lines count beyond the first 256 KiB, or beyond 32 KiB while its
//!   socket is full.
//!
//! If watches have no room, a stalled one is dropped after 1/30 of `limits.write_timeout`.

mod buffers;
mod connections;
mod tables;

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::limits::Limits;
use firn_common::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{Error, RETRY_LATER_MS, Result};
use crate::line::Slots;

pub use buffers::UNCOUNTED_BUFFER_BYTES;
pub use connections::{Connections, MAX_STALL};
pub use tables::{Charge, Table, Tables};

/// A reply of at least this many bytes is charged to the main budget. A smaller one is charged to the buffer pool.
pub const COUNTED_REPLY_BYTES: usize = 64 << 10;
/// The memory that a connection's commands may use without reserving it.
pub const UNCOUNTED_BYTES: usize = 1 << 20;
/// Accounts reserve memory in multiples of this.
const STEP_BYTES: usize = 64 << 10;
/// Estimated memory of a collected element besides its bytes: its vectors, and the allocator's headers and rounding.
const ELEMENT_OVERHEAD_BYTES: usize = 64;
/// Maximum replies that stream at a time. Each occupies a thread of the blocking pool for as long as its client reads.
const MAX_STREAMS: usize = 64;

/// The server has one allowance per this many bytes of the limit. It is about the average memory used under an
/// allowance.
const ALLOWANCE_BYTES: usize = 512 << 10;
const ALLOWANCE_WAIT: Duration = Duration::from_millis(100);

/// A permit to use up to `UNCOUNTED_BYTES` of memory without reserving it from the budget.
#[derive(Debug)]
pub struct Allowance {
    _permit: OwnedSemaphorePermit,
}

/// The memory that requests in flight and tables may use together.
#[derive(Clone, Debug)]
pub struct Budget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limit: u64,
    free: Arc<Semaphore>,
    /// One permit, for the account that exceeds the budget.
    overdraft: Arc<Semaphore>,
    /// One permit, which lets one large parsed request proceed when `buffers` has no room for it.
    large_request: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    allowances: Arc<Semaphore>,
    /// The free bytes of the pool for buffers.
    buffers: Arc<Semaphore>,
    /// Admission queues for the requests and the streams that wait for room in `buffers`. Only the head of a queue
    /// polls for room.
    waiting_requests: Slots,
    waiting_streams: Slots,
    connections: Connections,
    tables: Arc<Tables>,
}

impl Budget {
    /// An unused budget.
    pub fn new(limits: &Limits) -> Self {
        Self::with_memory(limits, u64::MAX)
    }

    /// Like `Budget::new`, with the server's `memory` setting, which also limits the caches.
    pub(crate) fn with_memory(limits: &Limits, memory_bytes: u64) -> Self {
        let memory_bytes = usize::try_from(memory_bytes).unwrap_or(usize::MAX);
        let limit = limits.inflight_bytes;
        let permits = usize::try_from(limit).unwrap_or(usize::MAX);
        let permits = permits.min(Semaphore::MAX_PERMITS);
        let tables = Arc::new(Tables::new(permits, memory_bytes));
        Self(Arc::new(Shared {
            limit,
            free: Arc::new(Semaphore::new(permits)),
            overdraft: Arc::new(Semaphore::new(1)),
            large_request: Arc::new(Semaphore::new(1)),
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
            allowances: Arc::new(Semaphore::new(tables.limit_bytes() / ALLOWANCE_BYTES)),
            buffers: Arc::new(Semaphore::new(tables.limit_bytes())),
            waiting_requests: Slots::new(1),
            waiting_streams: Slots::new(1),
            connections: Connections::new(tables.limit_bytes()),
            tables,
        }))
    }

    pub(crate) fn limit_bytes(&self) -> usize {
        usize::try_from(self.0.limit).unwrap_or(usize::MAX)
    }

    fn exhausted(&self) -> Error {
        let limit = self.0.limit;
        let detail = format!(
            "requests in flight have reached limits.inflight_bytes ({limit}): try again later"
        );
        Error {
            limit: Some(limit),
            ..Error::overloaded(detail, RETRY_LATER_MS)
        }
    }

    fn exceeded(&self) -> Error {
        let limit = self.0.limit;
        let detail = format!(
            "the command needs more memory than limits.inflight_bytes ({limit}): work on fewer elements at a time, or \
             raise the limit"
        );
        Error {
            limit: Some(limit),
            ..Error::new(Code::InvalidArgument, detail)
        }
    }

    /// Reserves `bytes` for a request body.
    ///
    /// # Errors
    /// Overloaded, if the budget is exhausted.
    #[inline]
    pub fn reserve_body(&self, bytes: usize) -> Result<OwnedSemaphorePermit> {
        let amount = u32::try_from(bytes).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.0.free).try_acquire_many_owned(amount);
        permit.map_err(|_| self.exhausted())
    }

    /// Reserves memory for a reply until it is sent. Returns `None` for small replies, which the connection limit
    /// already bounds. A value larger than the whole budget, which may have been lowered, can still be read when
    /// nothing else is in flight.
    ///
    /// # Errors
    /// Overloaded, if the budget is exhausted.
    #[inline]
    pub fn reserve_reply(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>> {
        if bytes < COUNTED_REPLY_BYTES {
            return self.reserve_buffer(bytes);
        }
        self.reserve_body(bytes.min(self.limit_bytes())).map(Some)
    }

    /// Reserves memory for a chunk of a streamed range that contains a value of `bytes`. At most a third of the budget
    /// is reserved. A stream holds at most two chunks, so on an idle server it can send values of any size.
    ///
    /// # Errors
    /// Overloaded, if the budget is exhausted.
    #[inline]
    pub fn reserve_chunk(&self, bytes: u64) -> Result<OwnedSemaphorePermit> {
        const MAX_SHARE_DIVISOR: u64 = 3;
        let bytes = bytes.min(self.0.limit / MAX_SHARE_DIVISOR);
        self.reserve_body(usize::try_from(bytes).unwrap_or(usize::MAX))
    }

    /// Reserves a thread for a streaming reply. `None`: too many replies stream already.
    #[inline]
    pub fn reserve_stream(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.0.streams).try_acquire_owned().ok()
    }

    /// Reserves memory for a message whose receiver lags. Such messages leave a quarter of the budget to requests.
    pub fn reserve_message(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        if self.used_bytes() + bytes as u64 > self.0.limit / 4 * 3 {
            return None;
        }
        self.reserve_body(bytes).ok()
    }

    /// An allowance, if one is free.
    pub fn try_allowance(&self) -> Option<Allowance> {
        let permit = Arc::clone(&self.0.allowances).try_acquire_owned().ok()?;
        Some(Allowance { _permit: permit })
    }

    /// Takes an allowance, waiting up to `ALLOWANCE_WAIT`. Stalled clients may hold all of them, so if none is free,
    /// the memory is reserved from the main budget instead, provided that it stays at most half full.
    ///
    /// # Errors
    /// Overloaded, if neither is available.
    pub fn allowance(&self) -> BoxFuture<'_, Result<Allowance>> {
        Box::pin(async move {
            if self.free_allowances() == 0 && self.fits_in_half(ALLOWANCE_BYTES) {
                let permit = self.reserve_body(ALLOWANCE_BYTES)?;
                return Ok(Allowance { _permit: permit });
            }
            let permit = Arc::clone(&self.0.allowances).acquire_owned();
            match tokio::time::timeout(ALLOWANCE_WAIT, permit).await {
                Ok(Ok(permit)) => Ok(Allowance { _permit: permit }),
                _ => Err(self.exhausted()),
            }
        })
    }

    /// The number of allowances that nobody has.
    pub fn free_allowances(&self) -> usize {
        self.0.allowances.available_permits()
    }

    /// Opens an empty charge for a table.
    pub fn charge(&self, table: Table) -> Charge {
        Charge::new(Arc::clone(&self.0.tables), table)
    }

    /// The memory of connections.
    pub fn connections(&self) -> &Connections {
        &self.0.connections
    }

    /// The memory of the tables.
    pub fn tables(&self) -> &Tables {
        &self.0.tables
    }

    /// Opens an empty account.
    pub fn account(&self) -> Account {
        self.account_from(UNCOUNTED_BYTES)
    }

    /// Opens an empty account whose first `uncounted` bytes are not reserved from the budget.
    pub fn account_from(&self, uncounted: usize) -> Account {
        Account(Arc::new(Mutex::new(Balance {
            budget: self.clone(),
            uncounted,
            allowance: None,
            bytes: [0; 4],
            counted: 0,
            reserved: Vec::new(),
            reserved_bytes: 0,
            overdraft: None,
        })))
    }

    /// Whether at most half of the budget would be reserved after reserving `bytes` more.
    #[inline]
    pub fn fits_in_half(&self, bytes: usize) -> bool {
        self.used_bytes() + bytes as u64 <= self.0.limit / 2
    }

    /// The bytes that requests and messages have reserved now.
    #[inline]
    pub fn used_bytes(&self) -> u64 {
        let free = self.0.free.available_permits() as u64;
        self.0.limit.saturating_sub(free)
    }
}

/// What memory is used for. Each use is released at a different time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    /// Intermediate results of the running command.
    Intermediate,
    /// The heap of the running script.
    ScriptHeap,
    /// The writes of the transaction, and the values that it has read.
    WriteSet,
    /// Replies that have not been sent.
    Replies,
}

/// The memory of one client's commands. Clones share the balance, and the last one releases it.
#[derive(Clone, Debug)]
pub struct Account(Arc<Mutex<Balance>>);

#[derive(Debug)]
struct Balance {
    budget: Budget,
    uncounted: usize,
    allowance: Option<Allowance>,
    /// Bytes per [`Usage`].
    bytes: [usize; 4],
    /// The part of `bytes` that counts, rounded up. The overdraft covers what `reserved` does not.
    counted: usize,
    reserved: Vec<OwnedSemaphorePermit>,
    reserved_bytes: usize,
    overdraft: Option<OwnedSemaphorePermit>,
}

impl Account {
    /// Counts `bytes` of intermediate results.
    ///
    /// # Errors
    /// Overloaded, if other requests use the budget. Invalid argument, if this account alone exceeds it.
    pub fn add(&self, bytes: usize) -> Result<()> {
        let mut balance = self.0.lock();
        let sum = balance.bytes[Usage::Intermediate as usize].saturating_add(bytes);
        balance.set(Usage::Intermediate, sum)
    }

    /// Takes back `bytes` of intermediate results.
    pub fn subtract(&self, bytes: usize) {
        let mut balance = self.0.lock();
        let rest = balance.bytes[Usage::Intermediate as usize].saturating_sub(bytes);
        // Only growth can fail.
        let _ = balance.set(Usage::Intermediate, rest);
    }

    /// Counts a collected element of `bytes`. Fails like [`Account::add`].
    #[inline]
    pub fn add_element(&self, bytes: usize) -> Result<()> {
        self.add(bytes + ELEMENT_OVERHEAD_BYTES)
    }

    /// Sets the bytes of one usage. Fails like [`Account::add`], and then changes nothing.
    pub fn set(&self, usage: Usage, bytes: usize) -> Result<()> {
        self.0.lock().set(usage, bytes)
    }

    /// Like [`Account::set`], but never lowers the bytes.
    pub fn raise(&self, usage: Usage, bytes: usize) -> Result<()> {
        let mut balance = self.0.lock();
        let bytes = bytes.max(balance.bytes[usage as usize]);
        balance.set(usage, bytes)
    }

    /// Releases the memory of one usage.
    #[inline]
    pub fn release(&self, usage: Usage) {
        // Only growth can fail.
        let _ = self.set(usage, 0);
    }
}

impl Balance {
    #[inline]
    fn set(&mut self, usage: Usage, bytes: usize) -> Result<()> {
        let mut all = self.bytes;
        all[usage as usize] = bytes;
        let sum = all.into_iter().fold(0, usize::saturating_add);
        let replies = all[Usage::Replies as usize].saturating_sub(COUNTED_REPLY_BYTES);
        let counted = sum
            .saturating_sub(self.uncounted_of(sum - all[Usage::Replies as usize]))
            .max(replies);
        let counted = counted.div_ceil(STEP_BYTES) * STEP_BYTES;
        if counted > self.counted {
            self.grow(counted)?;
        } else if counted < self.counted {
            self.shrink(counted);
        }
        self.bytes = all;
        self.counted = counted;
        Ok(())
    }

    /// How many bytes the account may use without reserving them, if it uses `bytes` for other things than replies.
    /// Takes or releases its allowance as needed.
    #[inline]
    fn uncounted_of(&mut self, bytes: usize) -> usize {
        if bytes <= COUNTED_REPLY_BYTES {
            self.allowance = None;
            return self.uncounted;
        }
        if self.allowance.is_none() {
            self.allowance = self.budget.try_allowance();
        }
        match self.allowance {
            Some(_) => self.uncounted,
            None => self.uncounted.min(COUNTED_REPLY_BYTES),
        }
    }

    #[cold]
    fn grow(&mut self, counted: usize) -> Result<()> {
        let shared = &self.budget.0;
        let limit = self.budget.limit_bytes();
        let available = shared.free.available_permits().saturating_sub(limit / 4);
        let missing = counted - self.reserved_bytes;
        let max_overdraft = limit
            .saturating_sub(shared.tables.total_bytes())
            .max(limit / 4);
        if missing.saturating_sub(available) > max_overdraft {
            return Err(self.budget.exceeded());
        }
        let permit = self.budget.reserve_body(missing.min(available)).ok();
        let gained = permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        if gained == missing {
            self.overdraft = None;
        } else if self.overdraft.is_none() {
            let overdraft = Arc::clone(&shared.overdraft).try_acquire_owned();
            self.overdraft = Some(overdraft.map_err(|_| self.budget.exhausted())?);
        }
        self.reserved.extend(permit.filter(|_| gained > 0));
        self.reserved_bytes += gained;
        Ok(())
    }

    #[cold]
    fn shrink(&mut self, counted: usize) {
        if counted <= self.reserved_bytes {
            self.overdraft = None;
        }
        while self.reserved_bytes > counted
            && let Some(mut last) = self.reserved.pop()
        {
            let surplus = last.num_permits().min(self.reserved_bytes - counted);
            drop(last.split(surplus));
            self.reserved_bytes -= surplus;
            if last.num_permits() > 0 {
                self.reserved.push(last);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn many_medium_accounts_are_counted() {
        let budget = Budget::new(&Limits {
            inflight_bytes: 16 << 20,
            ..Limits::default()
        });
        let allowances = budget.free_allowances();
        let accounts: Vec<_> = (0..1_000).map(|_| budget.account()).collect();
        let admitted = accounts
            .iter()
            .filter(|account| account.add(MIB / 2).is_ok());
        assert!((allowances + 1..2 * allowances).contains(&admitted.count()));
        assert!(budget.account().add(COUNTED_REPLY_BYTES).is_ok());
        for account in &accounts {
            account.release(Usage::Intermediate);
        }
        assert_eq!(
            (budget.free_allowances(), budget.used_bytes()),
            (allowances, 0)
        );
    }

    fn budget() -> Budget {
        Budget::new(&Limits {
            inflight_bytes: 8 << 20,
            ..Limits::default()
        })
    }

    #[test]
    fn usages_add_up_and_are_released_separately() {
        let budget = budget();
        let account = budget.account();
        account.add(UNCOUNTED_BYTES).unwrap();
        assert_eq!(budget.used_bytes(), 0);
        account.set(Usage::ScriptHeap, 3 * MIB).unwrap();
        account.raise(Usage::Replies, 2 * MIB).unwrap();
        account.raise(Usage::Replies, MIB).unwrap();
        assert_eq!(budget.used_bytes(), 5 << 20);
        account.release(Usage::ScriptHeap);
        assert_eq!(budget.used_bytes(), 2 << 20);
        drop(account);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn one_account_may_overdraw_and_request_bodies_still_fit() {
        let budget = budget();
        let first = budget.account();
        let second = budget.account();
        first.add(15 * MIB).unwrap();
        assert_eq!(first.add(1).unwrap_err().code, Code::InvalidArgument);
        assert_eq!(second.add(2 * MIB).unwrap_err().code, Code::Overloaded);
        second.add(MIB).unwrap();
        drop(budget.reserve_body(2 * MIB).unwrap());
        first.set(Usage::Intermediate, 7 * MIB).unwrap();
        second.add(8 * MIB).unwrap();
        drop((first, second));
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn tables_shrink_the_overdraft_and_leave_the_limit_to_requests() {
        let budget = budget();
        let mut charge = budget.charge(Table::Tracking);
        charge.set(6 * MIB).unwrap();
        drop(budget.reserve_body(8 * MIB).unwrap());
        let account = budget.account_from(0);
        account.add(8 * MIB).unwrap();
        account.add(1).unwrap_err();
        drop(charge);
        account.add(6 * MIB).unwrap();
        account.subtract(13 * MIB);
        assert_eq!(budget.used_bytes(), 1 << 20);
    }
}
