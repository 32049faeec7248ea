//! The source's loop over the pieces of a job: their size, the rate, and the reasons to pause.
//!
//! The loop is a task of its own, because one piece may take longer than a call. Each [`SendCall`] extends its lease.
//! So it ends soon after the job is cancelled or the catalog shard stops asking.

use std::sync::Arc;
use std::time::Duration;

use firn_api::code::Code;
use firn_common::{Span, SpanMap, tasks};
use firn_replica::shard::{Piece, Step};
use firn_store::error::{Error, Result};
use tokio::time::{sleep, timeout};

use crate::agreement::clock::MAX_IGNORED_DIFFERENCE_MS;
use crate::catalog::jobs::{MoveProgress, Order};
use crate::mover::Mover;
use crate::mover::large::Round;
use crate::mover::piece::Moved;
use crate::mover::read::{NextPiece, Source};
use crate::mover::receive::ProbeCall;
use crate::mover::state::{LargeCollections, Sending, SourceStatus};
use crate::rpc::message::{Serve, call, kind};

/// How long after a [`SendCall`] the source begins new pieces.
const LEASE: Duration = Duration::from_secs(2);
/// How long a [`SendCall`] waits for the loop to end.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How often the target is asked whether it can take pieces.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The size limit of a piece with indexed keys. Searches must read such keys directly until the target has indexed
/// them. After half this many bytes the source probes the target again, which answers once its indexes have caught up.
const MAX_INDEXED_BYTES: u64 = 1 << 20;
/// How often a paused loop checks its lease.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The target for how long a piece blocks writes. `next_size` adapts the size of pieces to it.
const FROZEN_TIME: Duration = Duration::from_millis(50);
/// The first and the longest pause between pieces, while the move keeps making writes over several shards fail. The
/// pause doubles after each such piece.
const MIN_WRITER_PAUSE: Duration = Duration::from_millis(100);
const MAX_WRITER_PAUSE: Duration = Duration::from_millis(1_600);

/// The first and the smallest piece have `max_piece_bytes` divided by these.
const FIRST_PIECE_DIVISOR: u64 = 16;
const SMALLEST_PIECE_DIVISOR: u64 = 64;

call! {
    /// Asks a shard's leader to send its keys of a job's range, or to stop after the current piece.
    pub(crate) struct SendCall {
        pub(super) job: u64,
        pub(super) order: Order,
        pub(super) stops: bool,
    }
    kind: kind::MOVE_SEND,
    // The source's status, and what it has moved since the last reply. After `stops`, `Running` means that a piece is
    // still moving.
    reply: (SourceStatus, MoveProgress),
    is_repeatable: true,
    needs_leader: true,
}

impl Serve for SendCall {
    type Server = Mover;

    async fn serve(self, mover: &Arc<Mover>) -> Result<Self::Reply> {
        let moves = &mover;
        let ended = moves.sending_ended.notified();
        if mover.renew_lease(&self) {
            let _ = timeout(REPORT_INTERVAL, ended).await;
        }
        let mut sending = moves.sending.lock();
        let interrupted = |reason: &str| SourceStatus::Interrupted {
            reason: reason.to_owned(),
        };
        if sending.job != self.job {
            let status = interrupted("the source is still busy with another job");
            return Ok((status, MoveProgress::default()));
        }
        let status = match sending.result.take() {
            Some(result) => result,
            None if sending.is_active => SourceStatus::Running,
            None => interrupted("the source is not sending"),
        };
        Ok((status, std::mem::take(&mut sending.unreported)))
    }
}

/// The loop that sends the pieces of one job. Dropping it publishes the loop's result, even after a panic.
struct Sender {
    mover: Arc<Mover>,
    job: u64,
    order: Order,
    /// The piece that was accepted and is not closed yet.
    accepted: Option<u64>,
    /// How far the target's time was ahead of this shard's at the last probe, in milliseconds.
    shift_ms: i64,
    large: LargeCollections,
    result: Option<SourceStatus>,
}

impl Drop for Sender {
    fn drop(&mut self) {
        let moves = &self.mover;
        let mut sending = moves.sending.lock();
        sending.is_active = false;
        sending.result = self.result.take();
        let goes_on = matches!(
            sending.result,
            Some(SourceStatus::Interrupted { .. } | SourceStatus::Paused { .. })
        );
        if goes_on && !sending.lease_end.is_zero() {
            sending.large = std::mem::take(&mut self.large);
        }
        drop(sending);
        moves.sending_ended.notify_waiters();
    }
}

impl Mover {
    /// Starts, extends or ends the loop's lease. Returns whether the loop runs.
    fn renew_lease(self: &Arc<Self>, call: &SendCall) -> bool {
        let mut sending = self.sending.lock();
        if sending.job != call.job {
            if sending.is_active || call.stops {
                return sending.is_active && !call.stops;
            }
            *sending = Sending {
                job: call.job,
                piece_bytes: self.move_options().max_piece_bytes / FIRST_PIECE_DIVISOR,
                ..Sending::default()
            };
        }
        if call.stops {
            sending.lease_end = Duration::ZERO;
            sending.large = LargeCollections::default();
            return sending.is_active;
        }
        sending.lease_end = self.store.clock().monotonic() + LEASE;
        if sending.is_active || sending.result.is_some() {
            return sending.is_active;
        }
        sending.is_active = true;
        let large = std::mem::take(&mut sending.large);
        drop(sending);
        let mut sender = Sender {
            mover: Arc::clone(self),
            job: call.job,
            order: call.order.clone(),
            accepted: None,
            shift_ms: 0,
            large,
            result: None,
        };
        tasks::spawn(async move {
            let status = sender.run().await.unwrap_or_else(status_of);
            sender.result = Some(status);
            drop(sender);
        });
        true
    }
}

fn status_of(error: Error) -> SourceStatus {
    let reason = error.detail;
    match error.code {
        Code::LimitExceeded => SourceStatus::Failed { reason },
        // Only pause the job: usually only one node has the damage, and that node will be repaired, replaced or lose
        // its leadership.
        Code::Corruption => SourceStatus::Paused {
            reason: format!(
                "{reason}; the job continues when the shard's leader can read the keys"
            ),
        },
        Code::DiskFull => SourceStatus::Paused { reason },
        _ => SourceStatus::Interrupted { reason },
    }
}

/// How long `bytes` take at the rate of moves.
fn time_for(mover: &Mover, bytes: u64) -> Duration {
    let micros = bytes.saturating_mul(1_000_000);
    let micros = micros.checked_div(mover.move_options().move_rate);
    micros.map_or(Duration::ZERO, Duration::from_micros)
}

/// The size of the next piece, given that the last was limited to `size` bytes. It aims at `FROZEN_TIME`, and at most
/// doubles or halves.
fn next_size(size: u64, moved: &Moved) -> u64 {
    // The steps other than the copy take the same time for any size of piece. If they take more than half of
    // `FROZEN_TIME`, let the copy take as long as they do, so that pieces do not become tiny.
    let overhead = moved.frozen.saturating_sub(moved.copying);
    let wanted = FROZEN_TIME.saturating_sub(overhead).max(overhead);
    let fitting = u128::from(moved.progress.bytes) * wanted.as_micros();
    let fitting = u64::try_from(fitting / moved.copying.as_micros().max(1)).unwrap_or(u64::MAX);
    if moved.copying <= wanted {
        fitting.clamp(size, size.saturating_mul(2))
    } else {
        fitting.clamp(size / 2, size)
    }
}

impl Sender {
    fn state<T>(&self, with: impl FnOnce(&mut Sending) -> T) -> T {
        with(&mut self.mover.sending.lock())
    }

    async fn run(&mut self) -> Result<SourceStatus> {
        let mover = self.mover.clone();
        mover.store.backend.read_barrier(false, None).await?;
        if let Some(outgoing) = &mover.members.shard_state()?.outgoing {
            mover.end_outgoing(outgoing.piece.id).await?;
        }
        let status = self.send_pieces().await;
        self.close().await?;
        status
    }

    async fn close(&mut self) -> Result<()> {
        if let Some(id) = self.accepted.take() {
            let own = self.mover.members.shard_state()?.identity.shard;
            self.mover.committer.step(own, Step::Close { id }).await?;
        }
        Ok(())
    }

    /// Whether another piece may begin.
    fn has_lease(&self) -> Result<bool> {
        let mover = &self.mover;
        // Check the catalog too: a delayed `SendCall` may have renewed the lease after the job had ended.
        let is_finished = mover
            .catalog
            .stored_job(self.job)?
            .is_some_and(|(job, _)| job.is_finished());
        Ok(
            mover.store.clock().monotonic() < self.state(|sending| sending.lease_end)
                && mover.store.backend.is_leader()
                && !mover.store.is_draining()
                && !is_finished,
        )
    }

    async fn send_pieces(&mut self) -> Result<SourceStatus> {
        let mover = self.mover.clone();
        let starved = &mover.stats.starved_writes;
        let mut next_probe = Duration::ZERO;
        let mut indexed_bytes = 0;
        let mut writer_pause = Duration::ZERO;
        let mut starved_before = starved.get();
        loop {
            let (view, keys) = self.order.namespace.find(&mover.members)?;
            let first = self.first_range(view.state.ranges(keys.id()));
            drop(view);
            let Some((rest, epoch)) = first else {
                return Ok(match self.large.failure() {
                    Some(reason) => SourceStatus::Failed { reason },
                    None => SourceStatus::Finished,
                });
            };
            if !self.has_lease()? {
                let reason = "the source's leader has stopped sending".to_owned();
                return Ok(SourceStatus::Interrupted { reason });
            }
            let now = mover.store.clock().monotonic();
            let pause = self.state(|sending| sending.not_before).saturating_sub(now);
            if !pause.is_zero() {
                self.close().await?;
                self.keep_up().await?;
                let rest = (now + pause).saturating_sub(mover.store.clock().monotonic());
                sleep(rest.min(POLL_INTERVAL)).await;
                continue;
            }
            if now >= next_probe || indexed_bytes >= MAX_INDEXED_BYTES / 2 {
                indexed_bytes = 0;
                if let Some(reason) = self.probe().await? {
                    // A large collection's writes are not replayed during the pause, so its copy may fail. Reset its
                    // count of failed copies.
                    self.large.overtaken = None;
                    return Ok(SourceStatus::Paused { reason });
                }
                self.large.check_target(self.order.to, self.shift_ms);
                next_probe = mover.store.clock().monotonic() + PROBE_INTERVAL;
                // The probe may have outlasted the lease.
                continue;
            }
            let NextPiece { span, large_key } = self.choose_piece(rest).await?;
            match large_key {
                Some(key) if !self.large.is_ready(&key) => {
                    self.close().await?;
                    let bytes = self.stage(key, span, self.largest_step()).await?;
                    self.state(|sending| sending.not_before = now + time_for(&mover, bytes));
                    continue;
                }
                Some(_) => {}
                // The piece has no large collection. If a staged copy is in its span, that collection was deleted or
                // has shrunk, so drop the copy.
                None => drop(self.large.staged.take_if(|it| span.contains(&it.key))),
            }
            // Wait for intents before freezing. Otherwise an intent whose home is down would keep the piece's other
            // keys frozen.
            mover.wait_for_intents(keys.id(), &span).await?;
            let piece = Piece {
                id: mover.store.random(),
                namespace: keys.id(),
                span,
                peer: self.order.to,
                epoch: epoch + 1,
            };
            let moved = self.send_piece(&piece).await?;
            if mover.indexes.overlap(keys.name(), &piece.span) {
                indexed_bytes += moved.progress.bytes;
            }
            // A write to keys on both sides of the moving boundary fails if the boundary moves while the write is split
            // and prepared. If such writes were blocked, pause with exponential backoff.
            let starved_earlier = std::mem::replace(&mut starved_before, starved.get());
            writer_pause = if starved_before > starved_earlier {
                (writer_pause * 2).clamp(MIN_WRITER_PAUSE, MAX_WRITER_PAUSE)
            } else {
                Duration::ZERO
            };
            let for_rate = time_for(&mover, moved.progress.bytes);
            let not_before = (now + for_rate).max(mover.store.clock().monotonic() + writer_pause);
            self.state(|sending| sending.not_before = not_before);
        }
    }

    /// Returns why the target cannot take pieces.
    async fn probe(&mut self) -> Result<Option<String>> {
        let mover = &self.mover;
        let target = self.order.to;
        let namespace = self.order.namespace.clone();
        let is_lost = mover.agreement.would_lose_backups(target).await;
        if is_lost.map_err(|error| error.about(&format!("shard {target}")))? {
            return Ok(Some(format!(
                "shard {target} takes no keys because it has no backup.to, and they would no longer be backed up"
            )));
        }
        let obstacle = mover.agreement.format_obstacle(target).await;
        if let Some(obstacle) = obstacle.map_err(|error| error.about(&format!("shard {target}")))? {
            return Ok(Some(obstacle));
        }
        let before_ms = mover.store.time_ms();
        let answer = mover.rpc.try_shard(target, &ProbeCall { namespace }).await;
        let (_, reply) = answer.map_err(|error| error.about(&format!("shard {target}")))?;
        let behind_ms = (before_ms + reply.after_ms).saturating_sub(reply.time_ms);
        let difference_ms = behind_ms.max(reply.time_ms.saturating_sub(mover.store.time_ms()));
        self.shift_ms = 0;
        if difference_ms > MAX_IGNORED_DIFFERENCE_MS {
            // The times of the shards stay apart long after a wrong clock has been corrected.
            let clocks = mover.agreement.clocks_of(target).await?;
            let own_clocks = mover.agreement.own_clocks();
            if clocks.wall_ahead_of(&own_clocks) != 0 {
                let own = mover.members.shard_state()?.identity.shard;
                return Ok(Some(format!(
                    "the clocks of shards {own} and {target} differ by {difference_ms} ms, the limit is \
                     {MAX_IGNORED_DIFFERENCE_MS} ms; synchronize the clocks of their nodes"
                )));
            }
            self.shift_ms = clocks.time_origin_ms - own_clocks.time_origin_ms;
        }
        Ok(reply
            .obstacle
            .map(|reason| format!("shard {target} takes no keys because {reason}")))
    }

    /// The first of the `owned` ranges that the job has yet to move, with its epoch.
    fn first_range(&self, owned: &SpanMap<u64>) -> Option<(Span, u64)> {
        let mut left = owned.clone();
        for (span, ()) in self.large.left_behind.spans() {
            left.remove(span);
        }
        left.within(&self.order.span).next()
    }

    /// The most bytes that the rate allows at once.
    fn largest_step(&self) -> u64 {
        match self.mover.move_options().move_rate {
            0 => u64::MAX,
            rate => (rate / 4).max(1),
        }
    }

    /// The next piece of `rest`, which this shard owns.
    async fn choose_piece(&self, rest: Span) -> Result<NextPiece> {
        let mover = &self.mover;
        let (view, keys) = self.order.namespace.find(&mover.members)?;
        let namespace = keys.name().to_owned();
        let indexes = Arc::clone(&mover.indexes);
        let source = Source::new(view, keys, mover.move_options().largest_move)?;
        let bytes = self.state(|sending| sending.piece_bytes);
        let bytes = bytes.min(self.largest_step());
        let staged = self.large.staged_key().map(<[u8]>::to_vec);
        let choose = move || {
            let mut piece = source.first_piece(&rest, bytes, staged.as_deref())?;
            if bytes > MAX_INDEXED_BYTES && indexes.overlap(&namespace, &piece.span) {
                piece = source.first_piece(&rest, MAX_INDEXED_BYTES, staged.as_deref())?;
            }
            source.limit_results(piece, bytes)
        };
        mover.store.blocking(choose).await
    }

    /// Copies up to `max_bytes` more of the large collection at `key`, the only key in `span`. Returns the bytes
    /// copied.
    async fn stage(&mut self, key: Vec<u8>, span: Span, max_bytes: u64) -> Result<u64> {
        let round = Round {
            key,
            span,
            shift_ms: self.shift_ms,
            scan_bytes: usize::try_from(max_bytes).unwrap_or(usize::MAX),
        };
        let staged = self.mover.stage_round(&self.order, &mut self.large, round);
        let bytes = Box::pin(staged).await?;
        self.mover.stats.move_bytes.add(bytes);
        // Count the chunk as a piece, because the scheduler sees progress only in the number of pieces.
        let progress = MoveProgress {
            pieces: u64::from(bytes > 0),
            keys: 0,
            bytes,
        };
        self.state(|sending| sending.unreported.add(progress));
        Ok(bytes)
    }

    /// Replays the new writes to a large collection while the job waits, because the changefeed does not keep them for
    /// long.
    async fn keep_up(&mut self) -> Result<()> {
        let staged = self.large.staged.as_ref();
        if let Some(staged) = staged.filter(|staged| staged.target == self.order.to) {
            let key = staged.key.clone();
            let span = staged.span.clone();
            self.stage(key, span, 0).await?;
        }
        Ok(())
    }

    async fn send_piece(&mut self, piece: &Piece) -> Result<Moved> {
        let mover = &self.mover;
        let max = self.mover.move_options().max_piece_bytes;
        let moved = mover
            .move_piece(
                &self.order.namespace,
                piece,
                self.accepted,
                self.shift_ms,
                &mut self.large.staged,
            )
            .await;
        self.state(|sending| {
            let size = sending.piece_bytes;
            let size = moved.as_ref().map_or(size / 2, |m| next_size(size, m));
            sending.piece_bytes = size.clamp(max / SMALLEST_PIECE_DIVISOR, max).max(1);
        });
        let moved = match moved {
            Ok(moved) => moved,
            Err(error) => {
                mover.end_outgoing(piece.id).await?;
                return Err(error);
            }
        };
        let stats = &mover.stats;
        stats.moved_pieces.add(1);
        stats.move_bytes.add(moved.progress.bytes);
        stats
            .move_frozen_micros
            .add(moved.frozen.as_micros() as u64);
        self.state(|sending| sending.unreported.add(moved.progress));
        self.accepted = Some(piece.id);
        Ok(moved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The size at which pieces settle if a MiB takes `ms_per_mib` to copy, and the other steps take `overhead_ms`.
    fn settled_kib(ms_per_mib: u64, overhead_ms: u64) -> u64 {
        let settled = (0..20).fold(256 << 10, |bytes, _| {
            let copying = Duration::from_micros((bytes * ms_per_mib * 1_000) >> 20);
            let moved = Moved {
                progress: MoveProgress {
                    bytes,
                    ..MoveProgress::default()
                },
                frozen: copying + Duration::from_millis(overhead_ms),
                copying,
            };
            next_size(bytes, &moved)
        });
        (settled + 512) >> 10
    }

    #[test]
    fn pieces_fill_the_frozen_time_but_slow_steps_do_not_shrink_them() {
        assert_eq!(settled_kib(40, 10), 1_024);
        assert_eq!(settled_kib(320, 10), 128);
        assert_eq!(settled_kib(40, 80), 2_048);
    }
}
