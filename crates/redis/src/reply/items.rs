//! Replies with any number of items, written while a scan visits them.
//!
//! RESP puts the number of items first, and only the scan knows it: fields expire, patterns filter, and the count of a
//! damaged collection is wrong. So items are encoded as they come, and the header is inserted afterwards. If the reply
//! grows too large and the client can be streamed to, the scan only counts the remaining items. A second scan of the
//! same snapshot then sends them.

use firn_api::code::Code;
use firn_store::budget::{Account, Budget, Usage};
use firn_store::cost;
use firn_store::error::Error;
use firn_store::pool::spend;
use tokio::sync::OwnedSemaphorePermit;

use crate::context::Context;
use crate::error::{CommandError, CommandResult, Wait};
use crate::reply::ReplyBuffer;

/// A reply that grows beyond this many bytes is streamed, if the connection allows that.
const MAX_BUFFERED_BYTES: usize = 512 << 10;
/// A streaming reply is sent in parts of about this size.
const PART_BYTES: usize = 128 << 10;
/// Copies of a part that can exist at once: the buffer's, the sender's, the channel's and the socket's.
const PART_COPIES: usize = 4;

#[derive(Debug)]
enum Mode {
    /// Items are appended to the buffer.
    Buffer,
    /// Items are only counted.
    Count { _thread: OwnedSemaphorePermit },
    /// Items are sent. The first `keep` bytes of the buffer stay in it.
    Send { keep: usize, expected: usize },
}

/// Receives the items of one reply.
#[derive(Debug)]
pub(crate) struct Items {
    out: ReplyBuffer,
    /// Offset of the first item in `out`.
    start: usize,
    count: usize,
    largest_bytes: usize,
    mode: Mode,
    memory: Account,
    /// Whether a large reply must start over, as the first command of a run on the blocking pool.
    must_rerun: bool,
    /// `Some` while streaming remains possible.
    budget: Option<Budget>,
}

impl Items {
    /// Adds an item of about `bytes`, which `write` encodes. Returns `true`, which tells a scan to continue.
    #[inline]
    pub(crate) fn push(
        &mut self,
        bytes: usize,
        write: impl FnOnce(&mut ReplyBuffer),
    ) -> Result<bool, CommandError> {
        spend(cost::bytes(bytes))?;
        self.count += 1;
        self.largest_bytes = self.largest_bytes.max(bytes);
        if matches!(self.mode, Mode::Buffer)
            && self.out.bytes.len() - self.start + bytes > MAX_BUFFERED_BYTES
        {
            self.reserve_for(bytes)?;
        }
        match self.mode {
            Mode::Buffer => write(&mut self.out),
            Mode::Count { .. } => {}
            Mode::Send { expected, .. } if self.count > expected => return Err(miscounted()),
            Mode::Send { keep, .. } => {
                write(&mut self.out);
                if self.out.bytes.len() - keep >= PART_BYTES {
                    self.out.send(keep, false)?;
                }
            }
        }
        Ok(true)
    }

    /// Adds a bulk string.
    #[inline]
    pub(crate) fn bulk(&mut self, bytes: &[u8]) -> Result<bool, CommandError> {
        self.push(bytes.len(), |out| out.bulk(bytes))
    }

    /// Handles a reply that has become large. If it can stream, switches to only counting the items. Otherwise reserves
    /// memory for `bytes` more.
    fn reserve_for(&mut self, bytes: usize) -> CommandResult {
        if self.must_rerun {
            return Err(Wait::BlockingPool.into());
        }
        if let Some(_thread) = self.budget.take().and_then(|b| b.reserve_stream()) {
            self.out.bytes.truncate(self.start);
            self.mode = Mode::Count { _thread };
            return Ok(());
        }
        let total = self.out.bytes.len() + bytes;
        Ok(self.memory.raise(Usage::Replies, total)?)
    }

    fn write(
        &mut self,
        s: &mut Context,
        header: impl FnOnce(&mut ReplyBuffer, usize),
        mut scan: impl FnMut(&mut Context, &mut Self) -> CommandResult,
    ) -> CommandResult {
        scan(s, self)?;
        let end = self.out.bytes.len();
        header(&mut self.out, self.count);
        let keep = self.out.bytes.len();
        if matches!(self.mode, Mode::Buffer) {
            self.out.bytes[self.start..].rotate_right(keep - end);
            return Ok(());
        }
        if s.has_met_overdue_key() {
            return Err(CommandError::NeedsTransaction);
        }
        // Reserve memory for all parts now: once a part is sent, an error can only close the connection.
        let parts = PART_COPIES * (PART_BYTES + self.largest_bytes);
        self.memory.raise(Usage::Replies, keep + parts)?;
        let expected = std::mem::take(&mut self.count);
        let _thread = std::mem::replace(&mut self.mode, Mode::Send { keep, expected });
        scan(s, self)?;
        if self.count == expected {
            Ok(self.out.send(keep, true)?)
        } else {
            Err(miscounted())
        }
    }
}

fn miscounted() -> CommandError {
    Error::new(Code::Internal, "two scans of one snapshot differ").into()
}

impl Context {
    /// Writes the items that `scan` visits, after the `header` for their number. `scan` may be called twice and must
    /// visit the same items both times. It must not use [`Context::out`].
    pub(crate) fn write_items(
        &mut self,
        header: impl FnOnce(&mut ReplyBuffer, usize),
        scan: impl FnMut(&mut Self, &mut Items) -> CommandResult,
    ) -> CommandResult {
        self.write_some_items(true, header, scan)
    }

    /// Like [`Context::write_items`]. `are_last` says whether the items end the reply. Only then can they be streamed.
    pub(crate) fn write_some_items(
        &mut self,
        are_last: bool,
        header: impl FnOnce(&mut ReplyBuffer, usize),
        scan: impl FnMut(&mut Self, &mut Items) -> CommandResult,
    ) -> CommandResult {
        // A snapshot implies that the client's writes are acknowledged, so the earlier replies may be sent too.
        let is_final = are_last && !self.txn.has_write_set() && self.snapshot.is_some();
        let stream = self.out.stream.as_ref().filter(|_| is_final);
        let can_stream = stream.is_some();
        let is_for_earlier_reply = stream.is_some_and(|stream| stream.reply != self.replies);
        let mut items = Items {
            start: self.out.bytes.len(),
            count: 0,
            largest_bytes: 0,
            mode: Mode::Buffer,
            memory: self.memory(),
            must_rerun: !self.may_block || is_for_earlier_reply,
            budget: can_stream.then(|| self.store().budget().clone()),
            out: std::mem::take(&mut self.out),
        };
        let done = items.write(self, header, scan);
        self.out = items.out;
        done
    }
}
