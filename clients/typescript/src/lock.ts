/**
 * A lock is a key whose value is a random ID of its holder. Its token is the version at which the key was created.
 * The holder is recognized by the value, because a move between shards raises the version.
 * The holder counts its time from before each write, so it gives the lock up before the store does.
 * `lock-wait.ts` decides which waiter is next.
 */

import { Batch } from './batch.js';
import { ConditionFailed, FirnError } from './errors.js';
import { showKey } from './key-text.js';
import { get, writeKey } from './keys.js';
import { type Claim, LockWait } from './lock-wait.js';
import { keyOp, type Op, putOp } from './op.js';
import { uniqueId } from './random.js';
import { Backoff, Notifier, pauseAfter, Stopwatch } from './time.js';
import { traced } from './tracing.js';
import type { Transaction } from './transaction.js';
import { Transport } from './transport.js';
import { checkNames, checkOptions, type Entry, type Key, keyBytes, type KeyLike, toBinary } from './values.js';

/** Shares of the TTL. The store's clock may run faster than ours. */
const HELD_SHARE = 0.9;
const RENEWAL_SHARE = 1 / 3;
/** Timers stop while the machine sleeps, so a wait looks at the clocks this often. */
const LONGEST_WAIT_MS = 1000;
/** A lock could expire while its write waits for a transaction that has reserved the key. */
const WITHOUT_WAITING = { isUrgent: true, maxWaitMs: 0 };

export interface LockOptions {
  ttlMs: number;
  /** Waiters get the lock about in the order of their arrival. Default: 0, which is one attempt. */
  waitMs?: number;
  /** Extends the lock in the background, and keeps the process running, until it is released or lost. */
  renew?: boolean;
}

/** The time for which the holder can rely on its lock. Once that has ended, it never begins again. */
class Lease {
  start = new Stopwatch();
  readonly changed = new Notifier();
  private hasEnded = false;

  constructor(public ttlMs: number) {}

  msUntil(share: number): number {
    const elapsedMs = this.start.elapsedMs();
    this.hasEnded ||= elapsedMs >= this.ttlMs * HELD_SHARE;
    return this.hasEnded ? 0 : Math.max(0, this.ttlMs * share - elapsedMs);
  }

  restart(start: Stopwatch, ttlMs: number): void {
    if (this.msUntil(HELD_SHARE) === 0) return;
    this.start = start;
    this.ttlMs = ttlMs;
    this.changed.notify();
  }

  end(): void {
    this.hasEnded = true;
    this.changed.notify();
  }

  async waitUntil(share: number): Promise<void> {
    while (this.msUntil(share) > 0) await this.changed.wait(Math.min(this.msUntil(share), LONGEST_WAIT_MS));
  }
}

/** A lock that was taken. `check`, `extend` and `release` throw `lock_lost` once it has expired. */
export class Lock {
  /** Extensions take turns, so that the lease follows the one that the store has applied last. */
  private lastExtension: Promise<unknown> = Promise.resolve();
  private ending: Promise<void> | undefined;
  private isReleased = false;
  private controller: AbortController | undefined;

  private constructor(
    private readonly transport: Transport,
    private readonly path: string,
    private readonly key: Key,
    private readonly holder: string,
    private lease: Lease,
    /** The fencing token, which is higher for each later holder of the key. */
    readonly token: number,
  ) {}

  /** @internal */
  static async take(transport: Transport, path: string, key: KeyLike, options: LockOptions): Promise<Lock> {
    checkNames(options, ['ttlMs', 'waitMs', 'renew']);
    const { ttlMs, waitMs = 0 } = options;
    if (typeof waitMs !== 'number' || Number.isNaN(waitMs)) throw new TypeError('waitMs must be a number');
    if (!(ttlMs > 0)) throw new TypeError('a lock needs a positive ttlMs');
    // The caller may reuse its buffer or its array.
    const ownKey = typeof key === 'string' ? key : new Uint8Array(keyBytes(key));
    const holder = uniqueId();
    const take = (batch: Batch) => Lock.create(claim, batch, options);
    const claim: Claim<Lock> = { transport, path, key: ownKey, holder, take };
    let lock = waitMs > 0 ? await new LockWait(claim, waitMs).finish() : undefined;
    // Read first, since the server stores the result of each failed write.
    if (!lock && !(await get(transport, path, ownKey))) lock = await take(new Batch());
    if (!lock) throw new FirnError('lock_busy', `another holder has the lock ${nameOf(ownKey)}`);
    return lock;
  }

  private static async create(claim: Claim<Lock>, batch: Batch, options: LockOptions): Promise<Lock | undefined> {
    const { transport, path, key, holder } = claim;
    const { ttlMs } = options;
    // Last, so that the batch ends with an event that watches show.
    batch.put(key, holder, { ttlMs, ifAbsent: true });
    try {
      const lease = new Lease(ttlMs);
      const { versions } = await batch.send(transport, path, { isUrgent: true });
      const lock = new Lock(transport.withSignal(undefined), path, key, holder, lease, versions.at(-1) ?? 0);
      return await lock.begin(options);
    } catch (error) {
      if (error instanceof ConditionFailed) return undefined;
      throw error;
    }
  }

  /** Whether the holder can still rely on the lock. This sends no request, and never turns true again. */
  get isHeld(): boolean {
    return this.lease.msUntil(HELD_SHARE) > 0;
  }

  /** Resolves when the lock is lost or released. */
  get lost(): Promise<void> {
    this.ending ??= this.lease.waitUntil(HELD_SHARE);
    return this.ending;
  }

  /** Is aborted with `lock_lost` when the lock is lost or released. */
  get signal(): AbortSignal {
    const abort = () => this.controller?.abort(this.lostError());
    if (!this.controller) {
      this.controller = new AbortController();
      void this.lost.then(abort);
    }
    if (!this.isHeld) abort();
    return this.controller.signal;
  }

  /** Lets a transaction commit only while this lock is held. */
  async check(transaction: Transaction): Promise<void> {
    if (transaction.path !== this.path) throw new TypeError('the lock and the transaction are in different namespaces');
    const entry = await transaction.get(this.key);
    if (!this.isOwn(entry)) {
      // A snapshot may be older than the lock.
      if (!transaction.source.at) this.lease.end();
      throw this.lostError();
    }
    transaction.locks.set(toBinary(this.key), this.holder);
  }

  /** Makes the lock expire `ttlMs` from now. Later renewals use this TTL. */
  async extend(ttlMs: number): Promise<void> {
    checkOptions({ ttlMs }, ['ttlMs']);
    await this.traced('extend_lock', () => this.rewrite(this.transport, ttlMs));
  }

  release(): Promise<void> {
    this.isReleased = true;
    this.lease.end();
    const remove = (ifVersion: number) => keyOp('delete', this.key, { ifVersion });
    return this.traced('release_lock', () => this.ifHeld(this.transport, remove));
  }

  /** Releases the lock, unless `release` was called. So a block whose lock has expired ends with `lock_lost`. */
  async [Symbol.asyncDispose](): Promise<void> {
    if (!this.isReleased) await this.release();
  }

  private traced(name: string, run: () => Promise<void>): Promise<void> {
    return traced({ name, session: this.transport.session, path: this.path }, run);
  }

  private async begin({ ttlMs, renew }: LockOptions): Promise<this> {
    // A retry gets the first attempt's result, even if that lock has expired since.
    if (this.lease.msUntil(renew ? RENEWAL_SHARE : HELD_SHARE) === 0) {
      this.lease = new Lease(ttlMs);
      await this.rewrite(this.transport);
    }
    if (renew) void this.renew();
    return this;
  }

  private async renew(): Promise<void> {
    const { lease, transport } = this;
    for (;;) {
      await lease.waitUntil(RENEWAL_SHARE);
      if (!this.isHeld) return;
      const timeoutMs = Math.min(lease.msUntil(HELD_SHARE), transport.timeoutMs);
      try {
        await this.rewrite(new Transport(transport.session, timeoutMs, lease));
      } catch {
        if (this.isHeld) await lease.changed.wait(pauseAfter(lease.start.elapsedMs() - lease.ttlMs * RENEWAL_SHARE));
      }
    }
  }

  private rewrite(transport: Transport, newTtlMs?: number): Promise<void> {
    const extension = this.lastExtension.then(() => this.rewriteNow(transport, newTtlMs ?? this.lease.ttlMs));
    this.lastExtension = extension.catch(() => undefined);
    return extension;
  }

  private async rewriteNow(transport: Transport, ttlMs: number): Promise<void> {
    const start = new Stopwatch();
    // The store may apply a shorter TTL even if the call fails.
    if (ttlMs > 0 && ttlMs * HELD_SHARE < this.lease.msUntil(HELD_SHARE)) this.lease.restart(start, ttlMs);
    await this.ifHeld(transport, (ifVersion) => putOp(this.key, this.holder, { ttlMs, ifVersion }));
    this.lease.restart(start, ttlMs);
  }

  /**
   * A compare-and-swap loop. Both of its calls can travel in groups, so that the locks of a dead shard keep no
   * connection from those of a healthy one.
   */
  private async ifHeld(transport: Transport, write: (ifVersion: number) => Op): Promise<void> {
    const backoff = new Backoff(transport.timeoutMs);
    for (;;) {
      const entry = await get(transport, this.path, this.key, { isUrgent: true });
      if (!this.isOwn(entry)) {
        this.lease.end();
        throw this.lostError();
      }
      try {
        await writeKey(transport, this.path, write(entry.version), WITHOUT_WAITING);
        return;
      } catch (error) {
        if (!(error instanceof ConditionFailed) || backoff.timeLeftMs() === 0) throw error;
      }
    }
  }

  private isOwn(entry: Entry | undefined): entry is Entry {
    return entry !== undefined && toBinary(entry.value) === this.holder;
  }

  private lostError(): FirnError {
    return new FirnError('lock_lost', `the lock ${nameOf(this.key)} is no longer held`);
  }
}

function nameOf(key: Key): string {
  return typeof key === 'string' ? key : showKey(key);
}
