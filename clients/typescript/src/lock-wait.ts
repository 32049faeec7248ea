/**
 * Waits for a lock in the order of arrival.
 *
 * If waiters only poll, the holder that has just released a lock takes it again before they look. So each waiter draws
 * a ticket and enters a stored queue, as in Lamport's bakery algorithm. It takes the lock when that is free and no
 * earlier ticket is in the queue. For example, A holds the lock and B waits. A releases it and calls `lock` again,
 * finds B's ticket, and queues behind it. B's watch wakes it, and it takes the lock and leaves the queue in one batch.
 *
 * The cost of a handover must not grow with the number of waiters. So a waiter sleeps until half of those ahead of it
 * are done. One that is far back keeps its ticket to itself, and backs off, as does one whose writes keep conflicting.
 *
 * Invariants:
 *
 * 1. The queue only decides who tries next. Exclusion rests on the lock's key alone, so a caller that knows no queue,
 *    or is refused it, cannot break the lock.
 * 2. A waiter keeps its ticket. If it is missing from the queue, it enters again at its old place.
 * 3. So the queue can be discarded at any time, and nobody sends heartbeats. If the first waiter leaves a free lock
 *    alone for a second, another discards the queue, and only the living return.
 */

import { Batch } from './batch.js';
import { ConditionFailed, FirnError } from './errors.js';
import { get, multiGet } from './keys.js';
import type { LockLine } from './lock-line.js';
import { LockQueue, type LockTicket, queueKeyOf } from './lock-queue.js';
import { isRetried } from './policy.js';
import { Backoff, Notifier, sleep } from './time.js';
import { post, type Transport } from './transport.js';
import type { Key } from './values.js';

/** No watch reports that a lock has expired, or that the first waiter has died. */
const POLL_INTERVAL_MS = 250;
const DEAD_AFTER_MS = 1000;
const LONGEST_CONFLICT_PAUSE_MS = 20;
/** A few conflicts are normal, and a long pause would cost the waiter its turn. Conflicts for so long mean a crowd. */
const CROWDED_AFTER_MS = 1000;
/** A waiter with this many tickets before its own stays out of the queue, which all waiters read. */
const MOST_AHEAD = 32;
const LEAVING_TIMEOUT_MS = 1000;
const NO_REFUSALS = ['condition_failed', 'lock_lost'];

/** One caller's claim to a lock. */
export interface Claim<T> {
  readonly transport: Transport;
  readonly path: string;
  readonly key: Key;
  readonly holder: string;
  /** Creates the lock's key in one batch with these operations. Returns nothing if a condition has failed. */
  take(batch: Batch): Promise<T | undefined>;
}

/** The lock and its queue at one instant. */
interface Look {
  isFree: boolean;
  queue: LockQueue;
  /** The higher of their two versions. */
  version: number;
  /** That of the line, from before the read. */
  wakeups: number;
}

export class LockWait<T> {
  private readonly transport: Transport;
  private readonly time: Backoff;
  private readonly queueKey: Uint8Array;
  private readonly line: LockLine;
  private readonly notifier = new Notifier();
  private usesQueue = true;
  private mayBeInQueue = false;
  private conflictingSince: number | undefined;
  /** The waiter that every look since then has shown first in the queue of a free lock. */
  private idle: { holder: string; since: number } | undefined;

  constructor(
    private readonly claim: Claim<T>,
    waitMs: number,
  ) {
    this.transport = claim.transport;
    this.time = new Backoff(waitMs);
    this.queueKey = queueKeyOf(claim.key);
    this.line = this.transport.session.lockLines.of(claim.path, claim.key);
    this.line.join(this.notifier);
  }

  /** Returns nothing when the time is over. */
  async finish(): Promise<T | undefined> {
    let taken: T | undefined;
    try {
      taken = await this.wait();
      return taken;
    } finally {
      if (taken === undefined) await this.leaveQueue();
      this.line.leave(this.notifier);
    }
  }

  private async wait(): Promise<T | undefined> {
    const arrivalMs = Date.now();
    const wasFirst = this.line.isFirst(this.notifier);
    const arrival = await this.look();
    const ticket: LockTicket = [arrival.version, arrivalMs, this.claim.holder];
    let taken = wasFirst ? await this.step(arrival, ticket) : undefined;
    while (taken === undefined && this.time.timeLeftMs() > 0) {
      this.transport.signal?.throwIfAborted();
      if (this.line.isFirst(this.notifier)) taken = await this.step(await this.look(), ticket);
      else await this.notifier.wait(this.time.timeLeftMs(), this.transport.signal);
    }
    return taken;
  }

  /** Takes the lock, or returns nothing when the next look is due. */
  private async step(look: Look, ticket: LockTicket): Promise<T | undefined> {
    const { queue } = look;
    const first = queue.firstBefore(ticket);
    if (look.isFree && first === undefined) return this.take(queue);
    if (this.isDead(look.isFree ? first : undefined)) {
      this.idle = undefined;
      await this.enterQueue(queue.replace(new Batch(), [ticket]));
      return undefined;
    }
    const isMissing = this.usesQueue && !queue.has(this.claim.holder);
    const ahead = queue.countBefore(ticket);
    if (isMissing && ahead >= MOST_AHEAD) {
      await this.time.wait(this.transport.signal);
      return undefined;
    }
    this.line.watch(this.transport);
    if (isMissing && !(await this.enterQueue(queue.insert(new Batch(), ticket)))) return undefined;
    this.conflictingSince = undefined;
    await this.waitForWakeups(wakeupsAtNextLook(look.wakeups, ahead));
    return undefined;
  }

  private async waitForWakeups(total: number): Promise<void> {
    const poll = new Backoff(Math.min(POLL_INTERVAL_MS, this.time.timeLeftMs()));
    while (this.line.wakeups < total) {
      if (!(await this.notifier.wait(poll.timeLeftMs(), this.transport.signal))) return;
    }
  }

  private async pauseAfterConflict(): Promise<void> {
    const { signal } = this.transport;
    const now = performance.now();
    this.conflictingSince ??= now;
    if (now - this.conflictingSince >= CROWDED_AFTER_MS) await this.time.wait(signal);
    else await sleep(Math.random() * LONGEST_CONFLICT_PAUSE_MS, signal);
  }

  private async look(): Promise<Look> {
    const { wakeups } = this.line;
    const [lock, queue] = await this.readLockAndQueue();
    const version = Math.max(lock?.version ?? 0, queue?.version ?? 0);
    return { isFree: !lock, queue: new LockQueue(this.queueKey, queue), version, wakeups };
  }

  private async readLockAndQueue() {
    const { path, key } = this.claim;
    if (this.usesQueue) {
      try {
        return await multiGet(this.transport, path, [key, this.queueKey]);
      } catch (error) {
        // If the lock's own key is the reason, the next read fails too.
        if (!isRefusal(error)) throw error;
        this.usesQueue = false;
      }
    }
    return [await get(this.transport, path, key), undefined];
  }

  private async take(queue: LockQueue): Promise<T | undefined> {
    const { holder } = this.claim;
    this.idle = undefined;
    if (!queue.has(holder)) return this.claim.take(new Batch());
    try {
      return await this.claim.take(queue.remove(new Batch(), holder));
    } catch (error) {
      if (!isRefusal(error)) throw error;
      this.usesQueue = false;
      return undefined;
    }
  }

  /** Takes the waiter that keeps this one from a free lock, if there is one. */
  private isDead(holder: string | undefined): boolean {
    const now = performance.now();
    if (holder !== this.idle?.holder) this.idle = holder === undefined ? undefined : { holder, since: now };
    return this.idle !== undefined && now - this.idle.since >= DEAD_AFTER_MS;
  }

  /** Returns false, after a pause, if another waiter has changed the queue first. */
  private async enterQueue(batch: Batch): Promise<boolean> {
    this.mayBeInQueue = true;
    try {
      // If the write were cancelled, it could be applied after this waiter has left.
      await this.writeQueue(this.transport.withSignal(undefined), batch);
    } catch (error) {
      if (error instanceof ConditionFailed) {
        await this.pauseAfterConflict();
        return false;
      }
      // After any other failure, the next look shows whether the write was applied.
      if (isRefusal(error)) this.usesQueue = false;
    }
    return true;
  }

  /**
   * Empties the queue if a waiter has left the free lock alone, since callers that wait for less than a second would
   * never find it dead. Never throws. If it fails, the others take this waiter for dead.
   */
  private async leaveQueue(): Promise<void> {
    if (!this.mayBeInQueue) return;
    const { path, holder } = this.claim;
    const transport = this.transport.withSignal(AbortSignal.timeout(LEAVING_TIMEOUT_MS));
    const backoff = new Backoff(Infinity);
    for (;;) {
      try {
        const queue = new LockQueue(this.queueKey, await get(transport, path, this.queueKey, { isUrgent: true }));
        if (!queue.has(holder)) return;
        const batch = this.idle ? queue.replace(new Batch(), []) : queue.remove(new Batch(), holder);
        await this.writeQueue(transport, batch);
        return;
      } catch (error) {
        if (!(error instanceof ConditionFailed)) return;
        await backoff.wait(transport.signal);
      }
    }
  }

  /** One short attempt, so that a store that takes no writes does not lengthen the wait. */
  private async writeQueue(transport: Transport, { ops }: Batch): Promise<void> {
    await transport.attemptOnce(post(`${this.claim.path}/batch`, { ops }, true));
  }
}

/** Whether the server has refused a request for good, for example for a permission or for the length of a key. */
function isRefusal(error: unknown): boolean {
  return error instanceof FirnError && !isRetried(error.code) && !NO_REFUSALS.includes(error.code);
}

/** The first wakeup is the start of the watch. It can stand for any number of releases, so it is never skipped. */
function wakeupsAtNextLook(wakeups: number, ahead: number): number {
  return wakeups === 0 ? 1 : wakeups + Math.max(1, Math.floor(ahead / 2));
}
